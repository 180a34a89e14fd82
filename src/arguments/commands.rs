//! The commands, with their help texts.
//!
//! Invariant: every command has an example.

use clap::{Parser, Subcommand};

use crate::access::{CertArguments, InviteArguments, LoginArguments, UserArguments};
use crate::backup::{BackupArguments, RestoreArguments};
use crate::changes::ChangesArguments;
use crate::cluster::{
    DecommissionArguments, DrainArguments, FinalizeArguments, MetadataArguments, MovesArguments,
    RebalanceArguments, RecoverArguments, RepairArguments, ReplaceArguments, RingArguments,
    SnapshotArguments, StatsArguments, StatusArguments, WeightArguments,
};
use crate::container::{PreStopArguments, ProbeArguments};
use crate::coordination::{AddArguments, LockArguments, WatchArguments};
use crate::data::{
    DelArguments, ExportArguments, GetArguments, ImportArguments, PutArguments, RangeArguments,
    ScanArguments, ShellArguments,
};
use crate::namespace::NsArguments;
#[cfg(feature = "uring")]
use crate::node::{DevArguments, ServeArguments};
use crate::node::{DoctorArguments, InitArguments, InspectArguments};
use crate::operate::{
    CheckedStatusArguments, CompactArguments, CompletionsArguments, ConfigArguments,
    ConformanceArguments, ExtrasArguments, HotArguments, SlowArguments, TopArguments,
};

/// A distributed key-value store for NVMe hosts.
#[derive(Debug, Parser)]
// `help.rs` wraps the lines, so clap lays them out for an unlimited width.
#[command(name = "annulus", version, term_width = 0, after_help = FIRST_EXAMPLE)]
pub struct Arguments {
    /// Exit with this code instead of 4 if a retry can succeed, as after BUSY or UNAVAILABLE.
    #[arg(long, env = "ANNULUS_RETRY_EXIT_CODE", value_name = "6..125",
        value_parser = clap::value_parser!(u8).range(6..=125))]
    pub retry_exit_code: Option<u8>,
    /// The command to run.
    #[command(subcommand)]
    pub command: Command,
}

/// The example in the help of `annulus` itself.
pub const FIRST_EXAMPLE: &str =
    "Example:\n  annulus serve &\n  annulus put greeting hello\n  annulus get greeting";

/// The commands. `help.rs` assigns them to groups.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a node.
    #[cfg(feature = "uring")]
    #[command(after_help = "Examples:\n  \
        annulus serve\n  \
        annulus serve --data-dir /srv/annulus --memory 8GiB --cores 2-7\n  \
        annulus serve --config /etc/annulus.toml\n  \
        ANNULUS_SPIN=0s annulus serve\n\n\
        A flag overrides the environment, which overrides the configuration file.\n\n\
        When the node is ready, it prints one line to stdout: `annulus ready client=... peer=... \
        admin=... shards=N data=...`")]
    Serve(Box<ServeArguments>),
    /// Create a named cluster, once its nodes have started.
    #[command(after_help = "Examples:\n  \
        annulus init --config /etc/annulus.toml\n  \
        annulus init --data-dir /srv/annulus --replace\n\n\
        Run it on the host of the node that is listed first in `join`, as root or as the node's \
        user. It creates nothing unless every other node in `join` is running without data, and \
        changes nothing if the node already belongs to the cluster.")]
    Init(InitArguments),
    /// Run a test cluster on this machine, one process per node.
    #[cfg(feature = "uring")]
    #[command(after_help = "Examples:\n  \
        annulus dev --nodes 3\n  \
        annulus dev --stop 2\n  \
        annulus put k v --addr 127.0.0.1:7401\n  \
        annulus dev --start 2\n  \
        annulus dev --add\n  \
        annulus dev --remove\n\n\
        Node 1 uses port 7401 for clients, 7402 for peers and 7403 for HTTP. The ports of each \
        further node are 10 higher.")]
    Dev(DevArguments),
    /// Check this host and propose a configuration, or size a cluster.
    #[command(after_help = "Examples:\n  \
        annulus doctor --data-dir /srv/annulus\n  \
        sudo annulus doctor --config /etc/annulus.toml\n  \
        annulus doctor --plan --reads 9M --writes 1M --data 100TB\n\n\
        The exit code is 0 if this host can run a node, and 1 if it cannot.")]
    Doctor(Box<DoctorArguments>),
    /// Check whether the local node is ready, healthy or safe to stop.
    #[command(after_help = "Examples:\n  \
        annulus probe\n  \
        annulus probe health\n\n\
        Requests /ready, /health or /safe-to-stop from the admin port, and needs no login. The exit \
        code is 0 if the check passes, and 1 otherwise.")]
    Probe(ProbeArguments),
    /// Prepare the node of a Kubernetes pod for its stop.
    #[command(after_help = "Example:\n  \
        annulus pre-stop --pod annulus-3 --data-dir /var/lib/annulus/data\n\n\
        Run it as the preStop hook of a StatefulSet, with a service account that may read the \
        StatefulSet. Before a restart, it waits until the node can stop without breaking a quorum. \
        After a scale-down, it decommissions the node and waits until the data has moved.")]
    PreStop(PreStopArguments),
    /// Store a value.
    #[command(after_help = "Examples:\n  \
        annulus put user:7 '{\"name\":\"Ada\"}' --ttl 12h\n  \
        annulus put photo --file ada.jpg\n  \
        date | annulus put now -\n  \
        annulus put room:7 hello --item 2026-12-26T10:00:00Z --ns chat\n  \
        annulus ns create seats\n  \
        annulus put 12A taken --ns seats --if-absent")]
    Put(PutArguments),
    /// Print a value.
    #[command(after_help = "Examples:\n  \
        annulus get user:7\n  \
        annulus get photo > ada.jpg\n  \
        annulus get user:7 --json\n\n\
        On a terminal, control characters are escaped. A pipe or a file receives the exact bytes.")]
    Get(GetArguments),
    /// Delete a key, or items of a group.
    #[command(after_help = "Examples:\n  \
        annulus del user:7\n  \
        annulus del room:7 --item 2026-12-26T10:00:00Z --ns chat\n  \
        annulus del room:7 --to 2026-01-01 --ns chat\n  \
        annulus del room:7 --ns chat\n\n\
        In a namespace of ordered items, the command deletes all items of the group unless you \
        select some. The command is not atomic, so an item that is added meanwhile may remain. \
        After an error, run it again.")]
    Del(DelArguments),
    /// Add to a linearizable counter, and print the sum.
    #[command(after_help = "Example:\n  \
        annulus add visits --ns counters")]
    Add(AddArguments),
    /// Print a linearizable key whenever it changes.
    #[command(after_help = "Example:\n  \
        annulus watch leader --ns locks\n\n\
        Each line is a JSON object, or `null` if the key is absent.")]
    Watch(WatchArguments),
    /// Run a program while holding a lock.
    #[command(after_help = "Example:\n  \
        annulus lock report --ns locks -- ./report.sh\n\n\
        ANNULUS_LOCK_TOKEN contains the fencing token. The exit code is 1 if the program fails, 4 \
        if the lock stays taken, and 5 if the lock is lost, which kills the program. If this \
        command is paused or killed, so is the program.")]
    Lock(LockArguments),
    /// Print the items of a group in order.
    #[command(after_help = "Examples:\n  \
        annulus ns create chat --items\n  \
        annulus range room:7 --reverse --limit 50 --ns chat\n  \
        annulus range room:7 --from 2026-12-01 --to 2027-01-01 --ns chat\n  \
        annulus range room:7 --prefix 2026-12-26 --json --ns chat\n\n\
        Items are sorted bytewise. Each line contains an item, a tab and a value, with tab, \
        newline, carriage return and backslash written as `\\t`, `\\n`, `\\r` and `\\\\`. The exit \
        code is 1 if the range is empty.")]
    Range(RangeArguments),
    /// List the keys that start with a prefix, in no particular order.
    #[command(after_help = "Examples:\n  \
        annulus scan user:\n  \
        annulus scan --limit 10\n  \
        annulus scan user: --json\n\n\
        A scan reads every key of the namespace, even with a prefix, so it is slow on a large \
        namespace.")]
    Scan(ScanArguments),
    /// Run commands interactively, with history and completion.
    #[command(after_help = "Example:\n  \
        annulus shell --ns users\n\n\
        At the prompt, type commands without `annulus`. `use NAME` switches to another namespace. \
        `exit` or Ctrl-D quits.")]
    Shell(ShellArguments),
    /// Import keys from a JSON, CSV or TSV file, or from Redis, etcd or Consul.
    #[command(after_help = "Examples:\n  \
        annulus import data.jsonl\n  \
        annulus import users.csv\n  \
        annulus import dump.rdb\n  \
        annulus import redis://cache.example.com:6379\n  \
        etcdctl get '' --prefix -w json | annulus import - --format etcd\n  \
        zcat data.tsv.gz | annulus import - --format tsv\n\n\
        JSON: objects such as `{\"key\":\"k\",\"value\":\"v\",\"ttl\":\"12h\"}`, one per line or \
        in an array. Use `key_base64` and `value_base64` for binary data, and `item` for \
        an ordered item.\n\n\
        CSV: two columns, or a header row that names `key`, `value` and other JSON fields.\n\n\
        TSV: a key, a tab and a value on each line. Write tab, newline, carriage return and \
        backslash as `\\t`, `\\n`, `\\r` and `\\\\`.\n\n\
        Redis or Valkey: a snapshot (RDB file), or the URL \
        `redis://[USER@]HOST[:PORT][/DATABASE]` of a running server (`rediss://` for TLS). Set the \
        password in `ANNULUS_SOURCE_PASSWORD`. Strings, hashes and TTLs of database N are stored \
        in the namespace `redis-N`. Other keys are listed, and the exit code is then 1.\n\n\
        A file in an unsupported format is refused before anything is stored.")]
    Import(ImportArguments),
    /// Print all keys and values of a namespace as JSON lines.
    #[command(after_help = "Examples:\n  \
        annulus export --ns users > users.jsonl\n  \
        annulus export --ns redis-0 --format resp | redis-cli --pipe\n\n\
        Keys are printed in token order. A key with concurrent values has one line per value.")]
    Export(ExportArguments),
    /// Print the changes of a namespace as JSON lines, with cursors to continue from.
    #[command(after_help = "Examples:\n  \
        annulus ns set orders --changes 24h\n  \
        annulus changes --ns orders\n  \
        annulus changes --ns orders --since CURSOR --follow\n\n\
        Records are printed as by `annulus export --versions`. They may repeat and arrive out of \
        order, so keep the greatest version of each key. A line with a `cursor` follows all \
        records that it covers. Without --follow, the command prints every write that was \
        acknowledged before it started, and ends with a cursor.")]
    Changes(ChangesArguments),
    /// Create, list, change, truncate and drop namespaces.
    #[command(after_help = "Examples:\n  \
        annulus ns create users --n 3 --mode siblings\n  \
        annulus ns list\n  \
        annulus ns set users --ttl 30d\n  \
        annulus ns drop users")]
    Ns(NsArguments),
    /// Manage users, their permissions and their secrets.
    #[command(after_help = "Example:\n  \
        annulus user add shop --read prices --write carts\n\n\
        Once a user exists, every client needs a login.")]
    User(UserArguments),
    /// Save a login for later commands.
    #[command(after_help = "Examples:\n  \
        annulus login < login.txt\n  \
        annulus login --data-dir annulus-data\n  \
        annulus login --cluster-secret-file cluster-secret --addr db1\n\n\
        Reads the login that `annulus user add` printed from stdin, and saves it in \
        ~/.config/annulus/login. The saved login is used only for the addresses that it contains. \
        The environment variable ANNULUS_LOGIN overrides it, and is also read by the Python driver \
        and by `annulus serve --join`. Without either login, commands log in as `operator` if \
        ANNULUS_CLUSTER_SECRET_FILE is set.")]
    Login(LoginArguments),
    /// Delete the saved login.
    #[command(after_help = "Example:\n  \
        annulus logout\n\n\
        The login itself stays valid. To end it, use `annulus user rotate` or `annulus user drop`.")]
    Logout,
    /// Print an invitation that lets a new node join.
    #[command(after_help = "Examples:\n  \
        annulus invite > invitation\n  \
        ANNULUS_JOIN=\"$(cat invitation)\" annulus serve    # on the new host\n\n\
        Treat the invitation as a secret. Until it expires, it gives access to all data and to \
        the cluster secret.")]
    Invite(InviteArguments),
    /// Print the CA certificate, or print or rotate the cluster secret.
    #[command(after_help = "Example:\n  \
        annulus cert ca > ca.pem")]
    Cert(CertArguments),
    /// Show which nodes store each partition or a key.
    #[command(after_help = "Examples:\n  \
        annulus ring --key user:7\n  \
        annulus ring --partition 17")]
    Ring(RingArguments),
    /// Show the counters and latencies of a node.
    #[command(after_help = "Example:\n  \
        annulus stats --json")]
    Stats(StatsArguments),
    /// Show the health of the cluster, its nodes and partition moves.
    #[command(after_help = "Examples:\n  \
        annulus status\n  \
        annulus status --wait\n  \
        annulus status --check")]
    Status(CheckedStatusArguments),
    /// Show the live load of all nodes and namespaces.
    #[command(after_help = "Example:\n  \
        annulus top\n\n\
        Press q to quit. If stdout is not a terminal, the command prints one report and exits.")]
    Top(TopArguments),
    /// Show the busiest keys and partitions.
    #[command(after_help = "Examples:\n  \
        annulus hot\n  \
        annulus hot --watch\n\n\
        Rates cover the last 10 seconds. Under heavy load they are estimated from a sample.")]
    Hot(HotArguments),
    /// Show the slowest recent requests and their causes.
    #[command(after_help = "Examples:\n  \
        annulus slow\n  \
        annulus slow --why\n\n\
        Covers all nodes and the last 5 to 10 minutes. A key is shown only if you may read its namespace.")]
    Slow(SlowArguments),
    /// Show and change the options of running nodes.
    #[command(after_help = "Examples:\n  \
        annulus config show\n  \
        annulus config set log-level debug")]
    Config(ConfigArguments),
    /// Repair differences between replicas, or verify a node's data.
    #[command(after_help = "Examples:\n  \
        annulus repair\n  \
        annulus repair --status --json\n  \
        annulus repair --scrub\n\n\
        Compares the node's partitions with their other replicas. A single node has no other \
        replicas, so only --scrub applies to it.\n\n\
        The comparison continues in the background. The exit code is 1 if another node cannot be \
        reached, and with --status also if the node knows of differences.")]
    Repair(RepairArguments),
    /// Free the disk space of deleted, overwritten and expired data now.
    #[command(after_help = "Examples:\n  \
        annulus compact\n  \
        annulus compact --node 2 --ns orders\n\n\
        Reads all tables, rewrites those that contain such data, and waits until that is done. If the \
        command is interrupted, the nodes continue.\n\n\
        The exit code is 0 only if every selected node has completed the compaction.")]
    Compact(CompactArguments),
    /// Remove a running node from the cluster.
    #[command(after_help = "Example:\n  \
        annulus decommission 4 --wait\n\n\
        The node moves its partitions to the other nodes, then exits with code 0.")]
    Decommission(DecommissionArguments),
    /// Replace a lost node with a new node, or with the remaining ones.
    #[command(after_help = "Examples:\n  \
        annulus replace 2 --with db4\n  \
        annulus replace 2\n\n\
        Data that only the lost node stored is lost. The node cannot rejoin; start a new node \
        with an empty data directory instead.\n\n\
        This command requires a majority of the metadata nodes. If that majority is lost, use \
        `annulus recover`.")]
    Replace(ReplaceArguments),
    /// Continue with the remaining data after a majority of the nodes or disks is lost.
    #[command(after_help = "Examples:\n  \
        annulus recover\n  \
        annulus recover 2 3 --yes\n  \
        annulus recover --force\n\n\
        Removes the lost nodes, and waits until their partitions have moved. Acknowledged writes that \
        only those nodes had are lost, and they can never rejoin with their old data directories.\n\n\
        With --force, it also accepts the losses that `annulus status` reports after damage, even if no node is \
        down.\n\n\
        --force is also required if a surviving node has a new or damaged disk and has not caught up, if a node of a \
        bootstrap list never started, or if a linearizable namespace has lost a majority of its replicas \
        although a majority of the nodes is up.")]
    Recover(RecoverArguments),
    /// Stop a node for maintenance.
    #[command(override_usage = "annulus drain [OPTIONS] <NODE> --for <TIME>\n       \
        annulus drain [OPTIONS] <NODE> --check\n       \
        annulus drain [OPTIONS] <NODE> --cancel")]
    #[command(after_help = "Examples:\n  \
        annulus drain 2 --check\n  \
        annulus drain 2 --for 2h\n\n\
        The node sends native clients to other nodes, disconnects Redis clients, and stops. The \
        command returns when the node has exited.")]
    Drain(DrainArguments),
    /// Change a node's share of the data.
    #[command(after_help = "Example:\n  \
        annulus weight 4 200 --wait\n\n\
        The default weight is 100.")]
    Weight(WeightArguments),
    /// Pause, resume or throttle partition moves.
    #[command(after_help = "Examples:\n  \
        annulus moves pause\n  \
        annulus moves resume\n  \
        annulus moves limit 50MiB\n\n\
        The settings apply to the whole cluster and survive restarts. `annulus status` shows them.")]
    Moves(MovesArguments),
    /// List the metadata nodes, or choose the data centre of their majority.
    #[command(after_help = "Examples:\n  \
        annulus metadata\n  \
        annulus metadata --dc dc1\n\n\
        Changes of membership, namespaces and users require a majority of the metadata nodes. With \
        two data centres, choose the one that must keep working without the other. All nodes must \
        be up for a change.")]
    Metadata(MetadataArguments),
    /// Finish an upgrade by enabling the new formats.
    #[command(after_help = "Example:\n  \
        annulus finalize\n\n\
        The command first lists the namespaces that will refuse conditions. \
        It is refused while a node runs an older release. \
        If no node supports this program's newest format version, the command finalizes the \
        cluster at the nodes' newest format version and exits with code 1. After \
        finalizing, you cannot downgrade.")]
    Finalize(FinalizeArguments),
    /// Balance the data across shards and hosts.
    #[command(after_help = "Example:\n  \
        annulus rebalance --wait\n\n\
        Changes the cluster to the newest placement version, which cannot be undone. \
        `annulus ring` shows the placement version and the imbalance.")]
    Rebalance(RebalanceArguments),
    /// Double the number of partitions.
    #[command(after_help = "Example:\n  \
        annulus split\n\n\
        More partitions let more nodes share the data evenly. A split cannot be undone. The \
        cluster keeps serving, but briefly refuses some requests as not started.")]
    Split(StatusArguments),
    /// Print or verify the files of a data directory.
    #[command(after_help = "Examples:\n  \
        annulus inspect annulus-data/shard-000/IDENTITY\n  \
        annulus inspect annulus-data --verify\n  \
        annulus inspect annulus-data --records --json\n\n\
        The command only reads. If the node is running, it may see a file that is \
        partly written.")]
    Inspect(InspectArguments),
    /// Test a client driver against mock servers.
    #[command(after_help = "Examples:\n  \
        annulus conformance -- python3 my_driver.py\n  \
        annulus conformance --only 'key hash' -- java -cp classes MyDriver\n\n\
        The program wraps the driver, and reads commands from its standard input. The exit code is \
        0 if all scenarios pass, and 1 otherwise.")]
    Conformance(ConformanceArguments),
    /// Print a shell completion script.
    #[command(after_help = "Examples:\n  \
        annulus completions bash > ~/.local/share/bash-completion/completions/annulus\n  \
        annulus completions fish > ~/.config/fish/completions/annulus.fish")]
    Completions(CompletionsArguments),
    /// Write man pages, completions and a sample configuration file.
    #[command(after_help = "Examples:\n  \
        annulus extras /tmp/annulus\n  \
        man -l /tmp/annulus/man/annulus.1")]
    Extras(ExtrasArguments),
    /// Create, list and delete the local snapshots of a node.
    #[command(after_help = "Examples:\n  \
        annulus snapshot create monday\n  \
        annulus snapshot list\n  \
        annulus snapshot delete monday")]
    Snapshot(SnapshotArguments),
    /// Back up the whole cluster to a directory or a bucket.
    #[command(after_help = "Examples:\n  \
        annulus backup /mnt/backups --keep 14d\n  \
        annulus backup s3://bucket/annulus --every 6h --keep 14d\n  \
        annulus backup list /mnt/backups\n  \
        annulus backup verify /mnt/backups")]
    Backup(BackupArguments),
    /// Restore a backup into a cluster of any size.
    #[command(after_help = "Examples:\n  \
        annulus restore /mnt/backups\n  \
        annulus restore s3://bucket/annulus --ns users=users-old\n\n\
        A namespace that already exists keeps its settings, except `default` in a new cluster. \
        To resume an interrupted restore, run the same command again.")]
    Restore(RestoreArguments),
}

#[cfg(test)]
mod tests {
    use super::*;
    use annulus_net::wire::Level;
    use clap::CommandFactory;

    fn parse(line: &str) -> Result<Command, String> {
        Arguments::try_parse_from(line.split_whitespace())
            .map(|arguments| arguments.command)
            .map_err(|error| error.to_string())
    }

    #[test]
    fn argument_definition_is_consistent() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn every_command_shows_an_example() {
        fn check(command: &clap::Command) {
            let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            assert!(help.contains("annulus "), "{} has no example", command.get_name());
            command.get_subcommands().for_each(check);
        }
        check(&Arguments::command());
    }

    #[test]
    fn value_has_exactly_one_source() {
        assert!(parse("annulus put k v").is_ok());
        assert!(parse("annulus put k -").is_ok());
        assert!(parse("annulus put k --file f").is_ok());
        assert!(parse("annulus put k").is_err());
        assert!(parse("annulus put k v --file f").is_err());
        assert!(parse("annulus put k v --if-absent --if-version 1-1-1").is_err());
    }

    #[test]
    fn addresses_levels_and_times_are_parsed() {
        let Ok(Command::Get(get)) =
            parse("annulus get k --addr a:1,b:2 --r quorum --timeout 250ms --ns users")
        else {
            panic!("does not parse");
        };
        assert_eq!(get.server.addr, ["a:1", "b:2"]);
        assert_eq!(get.r, Some(Level::Quorum));
        assert_eq!(get.server.timeout.unwrap().as_millis(), 250);
        assert_eq!(get.namespace.ns, "users");
        for line in
            ["annulus get k --r most", "annulus get k --timeout 5", "annulus fly", "annulus"]
        {
            assert!(parse(line).is_err(), "{line}");
        }
    }
}
