//! Suggestions for commands of other databases that Annulus does not have.

/// The message for an unknown command, if its equivalent is known.
pub(super) fn for_command(typed: &str) -> Option<String> {
    let here = match typed.to_lowercase().as_str() {
        "set" | "setex" | "setnx" | "mset" | "insert" | "write" | "store" => {
            "`annulus put KEY VALUE` stores a value (--ttl 30s, --if-absent)"
        }
        "keys" | "ls" | "list" | "dbsize" => "`annulus scan PREFIX` lists keys",
        "mget" | "read" | "fetch" | "exists" | "strlen" => "`annulus get KEY` prints a value",
        "unlink" | "rm" | "remove" | "delete" | "unset" => "`annulus del KEY` deletes a key",
        "expire" | "pexpire" | "ttl" => {
            "`annulus put KEY VALUE --ttl 30s` stores a value that expires"
        }
        "flushall" | "flushdb" | "truncate" => {
            "`annulus ns truncate NAME` deletes all keys of a namespace"
        }
        "incr" | "decr" | "incrby" | "append" | "getset" | "cas" => {
            "read the version with `annulus get KEY --json`, then write with `annulus put KEY \
             VALUE --if-version V`. Use a linearizable namespace: in a last-write-wins namespace \
             a condition can lose updates when a node pauses"
        }
        "select" | "use" => "--ns NAME selects the namespace of a command",
        "ping" | "info" | "nodes" | "cluster" => "`annulus status` shows the nodes",
        "cli" | "repl" | "console" => "`annulus shell` runs commands interactively",
        "server" | "start" | "run" | "up" => "`annulus serve` runs a node",
        "bench" | "benchmark" => "`annulus-bench run` benchmarks a server",
        "backup" | "bgsave" | "save" => {
            "`annulus backup DIR` backs up the cluster, and `annulus snapshot create` creates a \
         snapshot of one node"
        }
        _ => return None,
    };
    Some(format!("unknown command `{}`: {here}", typed.escape_debug()))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::cli::arguments::Arguments;

    #[test]
    fn tips_map_unknown_commands_to_existing_ones() {
        let commands = Arguments::command();
        let is_command = |name: &str| commands.get_subcommands().any(|it| it.get_name() == name);
        for typed in
            ["set", "KEYS", "unlink", "expire", "flushall", "ping", "cli", "server", "save", "incr"]
        {
            assert!(!is_command(&typed.to_lowercase()), "{typed}");
            let tip = for_command(typed).unwrap();
            let named = tip.split("`annulus ").nth(1).unwrap().split([' ', '`']).next().unwrap();
            assert!(is_command(named), "{tip}");
        }
        assert_eq!(for_command("fly"), None);
    }
}
