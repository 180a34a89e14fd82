//! Suggestions for commands of other databases that Annulus does not have.

use clap::error::{ContextKind, ContextValue};

/// The message for an unknown command or subcommand, if its equivalent is known. `words` is the command
/// line without the program name.
pub(super) fn for_error(error: &clap::Error, words: &[impl AsRef<str>]) -> Option<String> {
    let Some(ContextValue::String(typed)) = error.get(ContextKind::InvalidSubcommand) else {
        return None;
    };
    match words.iter().map(AsRef::as_ref).find(|word| *word != "help")? {
        first if first == typed => for_command(typed),
        parent => for_subcommand(parent, typed),
    }
}

fn for_subcommand(parent: &str, typed: &str) -> Option<String> {
    let here = match (parent, typed.to_lowercase().as_str()) {
        ("ns", "delete" | "del" | "rm" | "remove" | "destroy") => {
            "`annulus ns drop NAME` deletes a namespace and its keys"
        }
        ("ns", "add" | "new") => "`annulus ns create NAME` creates a namespace",
        ("ns", "clear" | "flush") => "`annulus ns truncate NAME` deletes all keys of a namespace",
        ("ns", "ls" | "show") => "`annulus ns list` lists the namespaces",
        ("user", "create" | "new") => "`annulus user add NAME` creates a user",
        ("user", "delete" | "del" | "rm" | "remove") => "`annulus user drop NAME` deletes a user",
        ("user", "ls" | "show") => "`annulus user list` lists the users",
        _ => return None,
    };
    Some(format!("unknown command `{parent} {}`: {here}", typed.escape_debug()))
}

fn for_command(typed: &str) -> Option<String> {
    let here = match typed.to_lowercase().as_str() {
        "set" | "setex" | "setnx" | "mset" | "insert" | "write" | "store" => {
            "`annulus put KEY VALUE` stores a value (--ttl 30s, --if-absent)"
        }
        "keys" | "ls" | "list" | "dbsize" => "`annulus scan PREFIX` lists keys",
        "zrange" | "zrangebylex" | "zrevrange" | "lrange" | "query" => {
            "`annulus range GROUP` prints the items of a group in order (`ns create NAME --items`)"
        }
        "mget" | "read" | "fetch" | "exists" | "strlen" => "`annulus get KEY` prints a value",
        "unlink" | "rm" | "remove" | "delete" | "unset" => "`annulus del KEY` deletes a key",
        "expire" | "pexpire" | "ttl" => {
            "`annulus put KEY VALUE --ttl 30s` stores a value that expires"
        }
        "flushall" | "flushdb" | "truncate" => {
            "`annulus ns truncate NAME` deletes all keys of a namespace"
        }
        "incr" | "decr" | "incrby" => {
            "`annulus add KEY DELTA` changes a counter in a linearizable namespace"
        }
        "append" | "getset" | "cas" => {
            "read the version with `annulus get KEY --json`, then write with `annulus put KEY \
             VALUE --if-version V`"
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
    fn tip_for_a_subcommand_depends_on_its_parent() {
        let tip = |line: &str| {
            let words: Vec<&str> = line.split(' ').collect();
            let parser = Arguments::command().no_binary_name(true);
            for_error(&parser.try_get_matches_from(&words).unwrap_err(), &words)
        };
        for (line, advice) in [
            ("ns delete x", "`annulus ns drop NAME`"),
            ("ns rm x", "`annulus ns drop NAME`"),
            ("user create x", "`annulus user add NAME`"),
            ("rm x", "`annulus del KEY`"),
        ] {
            assert!(tip(line).unwrap().contains(advice), "{line}");
        }
        assert_eq!(tip("user unset x"), None);
    }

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
