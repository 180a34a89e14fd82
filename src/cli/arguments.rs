//! Definition of the command line, with its help texts. `config/flags.rs` has those of node options.
//!
//! Invariant: pure. Commands receive the parsed structs. Every command has an example.

mod backup;
mod operate;

use std::ffi::OsString;
use std::path::PathBuf;

use annulus_net::wire::Level;
use annulus_node::metadata::namespaces::{self, Availability, Mode};
use annulus_node::units::Span;
use clap::{Args, Parser, Subcommand};

use crate::cli::Exit;
pub(crate) use crate::cli::arguments::backup::{
    BackupArguments, BackupCommand, RestoreArguments, StoredBackupArguments, TransferArguments,
};
pub(crate) use crate::cli::arguments::operate::{
    CompletionsArguments, ConfigArguments, ConfigCommand, ConfigSetArguments, ConfigShowArguments,
    ExtrasArguments, HotArguments, PlanArguments, TopArguments,
};
use crate::config::{Compression, Flags, LISTEN_DEFAULT};

/// A distributed key-value store for NVMe hosts.
#[derive(Debug, Parser)]
// `help.rs` wraps the lines, so clap lays them out for an unlimited width.
#[command(name = "annulus", version, term_width = 0, after_help = overview())]
pub(crate) struct Arguments {
    /// The command to run.
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// The end of `annulus --help`.
fn overview() -> String {
    let exits = Exit::MEANINGS.map(|(exit, meaning)| format!("\n  {}  {meaning}", exit as u8));
    format!(
        "Example:\n  annulus serve &\n  annulus put greeting hello\n  annulus get greeting\n\n\
         Exit codes:{}\n\nRun `annulus COMMAND --help` for the options of a command.",
        exits.concat()
    )
}

/// The commands. `help.rs` assigns them to groups.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a node.
    #[cfg(feature = "uring")]
    #[command(after_help = "Examples:\n  \
        annulus serve\n  \
        annulus serve --data-dir /srv/annulus --memory 8GiB --cores 2-7\n  \
        annulus serve --config /etc/annulus.toml\n  \
        ANNULUS_SPIN=0s annulus serve\n\n\
        Node options can also be set in the environment or in a configuration file. A flag \
        overrides the environment, which overrides the file.\n\n\
        When the node is ready, it prints one line to stdout: `annulus ready client=... peer=... \
        admin=... shards=N data=...`")]
    Serve(Box<ServeArguments>),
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
        further node are 10 higher. Options after `--` are passed to `annulus serve` on every \
        node.")]
    Dev(DevArguments),
    /// Check this host and propose a configuration, or size a cluster.
    #[command(after_help = "Examples:\n  \
        annulus doctor --data-dir /srv/annulus\n  \
        annulus doctor --plan --reads 9M --writes 1M --data 100TB\n\n\
        The exit code is 0 if this host can run a node, and 1 if it cannot.")]
    Doctor(Box<DoctorArguments>),
    /// Store a value.
    #[command(after_help = "Examples:\n  \
        annulus put user:7 '{\"name\":\"Ada\"}' --ttl 12h\n  \
        annulus put photo --file ada.jpg\n  \
        date | annulus put now -\n  \
        annulus ns create seats --mode linearizable\n  \
        annulus put 12A taken --ns seats --if-absent")]
    Put(PutArguments),
    /// Print a value.
    #[command(after_help = "Examples:\n  \
        annulus get user:7\n  \
        annulus get photo > ada.jpg\n  \
        annulus get user:7 --json\n\n\
        On a terminal, control characters are escaped. A pipe or a file receives the exact bytes.")]
    Get(GetArguments),
    /// Delete a key.
    #[command(after_help = "Example:\n  \
        annulus del user:7")]
    Del(DelArguments),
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
    /// Import keys from a JSON, CSV or TSV file.
    #[command(after_help = "Examples:\n  \
        annulus import data.jsonl\n  \
        annulus import users.csv\n  \
        zcat data.tsv.gz | annulus import - --format tsv\n\n\
        JSON: objects such as `{\"key\":\"k\",\"value\":\"v\",\"ttl\":\"12h\"}`, one per line or \
        in an array. Use `key_base64` and `value_base64` for binary data, `expires_at` (such as \
        2026-01-31T12:00:00Z) instead of `ttl` for a fixed expiry time, and `\"hashed\":true` for \
        a key with the HASHED flag.\n\n\
        CSV: two columns, or a header row that names `key`, `value` and any of the other JSON \
        fields.\n\n\
        TSV: a key, a tab and a value on each line. Write tab, newline, carriage return and \
        backslash as `\\t`, `\\n`, `\\r` and `\\\\`.\n\n\
        A file in an unsupported format is refused before anything is stored.")]
    Import(ImportArguments),
    /// Print all keys and values of a namespace as JSON lines.
    #[command(after_help = "Example:\n  \
        annulus export --ns users > users.jsonl\n\n\
        Keys are printed in token order. A key with concurrent values has one line per value. \
        `annulus import` restores values, expiry times and the HASHED flag, and assigns new \
        versions.")]
    Export(ExportArguments),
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
        annulus login --data-dir annulus-data\n\n\
        Reads the login that `annulus user add` printed from stdin, and saves it in \
        ~/.config/annulus/login. The saved login is used only for the addresses that it contains. \
        The environment variable ANNULUS_LOGIN overrides it, and is also read by client programs \
        and by `annulus serve --join`.")]
    Login(LoginArguments),
    /// Print an invitation that lets a new node join.
    #[command(after_help = "Examples:\n  \
        annulus invite > invitation\n  \
        ANNULUS_JOIN=\"$(cat invitation)\" annulus serve    # on the new host\n\n\
        Treat the invitation as a secret. Until it expires, it gives access to all data and to \
        the cluster secret.")]
    Invite(InviteArguments),
    /// Print the CA certificate, or rotate the cluster secret.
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
    /// Show the state of each node and the progress of partition moves.
    #[command(after_help = "Examples:\n  \
        annulus status\n  \
        annulus status --wait")]
    Status(StatusArguments),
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
        With --status, the exit code is 0 if the node knows of no differences, and 1 otherwise.")]
    Repair(RepairArguments),
    /// Remove a running node from the cluster.
    #[command(after_help = "Example:\n  \
        annulus decommission 4 --wait\n\n\
        The node moves its partitions to the other nodes, then exits with code 0. `annulus \
        status` shows node IDs and the number of partitions left to move.")]
    Decommission(MemberArguments),
    /// Remove a lost node and rebuild its replicas on the other nodes.
    #[command(after_help = "Example:\n  \
        annulus replace 2\n\n\
        Data that only the lost node stored is lost. The node cannot rejoin; start a new node \
        with an empty data directory instead.\n\n\
        This command requires a majority of the metadata nodes. If that majority is lost, restore \
        a backup into a new cluster, or open a copy of a remaining node's data directory with \
        `annulus serve --standalone`.")]
    Replace(MemberArguments),
    /// Stop a node for maintenance.
    #[command(after_help = "Example:\n  \
        annulus drain 2 --for 2h\n\n\
        The node sends its clients to other nodes, then stops. It is not replaced during the time \
        given with --for. Start it again when you are done. Without this command, a node that is \
        down for 30 minutes (`replace-after`) is replaced automatically.")]
    Drain(DrainArguments),
    /// Change a node's share of the data.
    #[command(after_help = "Example:\n  \
        annulus weight 4 200 --wait\n\n\
        The default weight is 100. Partitions move in the background while the cluster serves \
        requests.")]
    Weight(WeightArguments),
    /// Finish an upgrade by enabling the new formats.
    #[command(after_help = "Example:\n  \
        annulus finalize\n\n\
        The command is refused while a node runs an older version, and the error names that node. \
        After finalizing, you cannot downgrade.")]
    Finalize(StatusArguments),
    /// Double the number of partitions.
    #[command(after_help = "Example:\n  \
        annulus split\n\n\
        More partitions let more nodes share the data evenly. A split cannot be undone. The \
        cluster keeps serving, but briefly refuses some requests as not started. `annulus status \
        --json` shows the number of partitions and how many are left to move.")]
    Split(StatusArguments),
    /// Print or verify the files of a data directory.
    #[command(after_help = "Examples:\n  \
        annulus inspect annulus-data/shard-000/IDENTITY\n  \
        annulus inspect annulus-data --verify\n  \
        annulus inspect annulus-data --records --json\n\n\
        Supports log segments, tables, manifests, and the identity, namespaces and registers \
        files. The command only reads. If the node is running, it may see a file that is partly \
        written.")]
    Inspect(InspectArguments),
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
        annulus restore s3://bucket/annulus --ns users=users-old")]
    Restore(RestoreArguments),
}

/// Options of `dev`.
#[cfg(feature = "uring")]
#[derive(Clone, Debug, Args)]
pub(crate) struct DevArguments {
    /// Number of nodes.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=16))]
    pub(crate) nodes: u32,
    /// Number of data centres to spread the nodes over. They are named dc1, dc2, and so on.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=8))]
    pub(crate) dcs: u32,
    /// Simulated round-trip time between data centres.
    #[arg(long, value_name = "TIME")]
    pub(crate) wan_delay: Option<Span>,
    /// Directory for the data and logs of all nodes.
    #[arg(long, value_name = "DIR", default_value = "./annulus-dev")]
    pub(crate) data_dir: PathBuf,
    /// First port of the first node.
    #[arg(long, value_name = "PORT", default_value_t = 7401)]
    pub(crate) base_port: u16,
    /// Stop node I of the running cluster.
    #[arg(long, value_name = "I", conflicts_with = "start")]
    pub(crate) stop: Option<u32>,
    /// Restart node I of the running cluster.
    #[arg(long, value_name = "I")]
    pub(crate) start: Option<u32>,
    /// Add nodes under load, up to this total, and remove them when they are idle.
    #[arg(long, value_name = "MOST")]
    pub(crate) scale: Option<u32>,
    /// Add a node to the running cluster.
    #[arg(long, conflicts_with_all = ["start", "stop", "remove"])]
    pub(crate) add: bool,
    /// Remove the node that was added last from the running cluster.
    #[arg(long, conflicts_with_all = ["start", "stop"])]
    pub(crate) remove: bool,
    /// Additional `serve` options for every node.
    #[arg(last = true, value_name = "SERVE OPTIONS")]
    pub(crate) serve: Vec<OsString>,
}

/// The node to connect to, and the timeout.
#[derive(Clone, Debug, Args)]
pub(crate) struct Server {
    /// Addresses of nodes. The first node that replies is used.
    #[arg(long, env = "ANNULUS_ADDR", value_name = "H:P,...", value_delimiter = ',',
        default_value = LISTEN_DEFAULT)]
    pub(crate) addr: Vec<String>,
    /// Timeout of each request [default: 1s for put, get, del and login; 30s for other commands].
    #[arg(long, env = "ANNULUS_TIMEOUT", value_name = "TIME")]
    pub(crate) timeout: Option<Span>,
    /// Connect with TLS, and trust the certificate authorities in this PEM file.
    #[arg(long, env = "ANNULUS_TLS_CA", value_name = "FILE")]
    pub(crate) tls_ca: Option<PathBuf>,
    /// Print the result as JSON.
    #[arg(long)]
    pub(crate) json: bool,
}

/// The namespace of a command.
#[derive(Clone, Debug, Args)]
pub(crate) struct InNamespace {
    /// Namespace of the keys.
    #[arg(long, env = "ANNULUS_NS", value_name = "NAME", default_value = "default")]
    pub(crate) ns: String,
}

#[derive(Debug, Args)]
pub(crate) struct ServeArguments {
    /// Configuration file in TOML format. Its keys are the names of the node options.
    #[arg(long, env = "ANNULUS_CONFIG", value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Start even if acknowledged records in the commit log are unreadable. Applies to this start
    /// only.
    ///
    /// Without this option, the node refuses to start and lists the records. With it, the node
    /// keeps the readable records, logs and counts the others, and saves the damaged files as
    /// `log/*.log.damaged`. A single node may then return an older value of a key. A node in a
    /// cluster does not serve the affected data until the other nodes have rebuilt it.
    #[arg(long)]
    pub(crate) accept_loss: bool,
    /// Open a copy of a data directory, such as a snapshot, as a standalone node.
    ///
    /// The node serves the copied data and never contacts the original cluster. No other node can
    /// join it. The change is permanent: never use this option on the directory of a node that
    /// should stay in its cluster.
    #[arg(long)]
    pub(crate) standalone: bool,
    /// Also support the next version of the protocols, as the next release would: to test upgrades of a
    /// cluster with two versions.
    #[arg(long, env = "ANNULUS_SPEAK_NEXT", value_parser = clap::builder::FalseyValueParser::new(),
        hide = true)]
    pub(crate) speak_next: bool,
    #[command(flatten)]
    pub(crate) flags: Flags,
}

#[derive(Debug, Args)]
pub(crate) struct DoctorArguments {
    #[command(flatten)]
    pub(crate) plan: PlanArguments,
    /// Configuration file (TOML), as for `serve`.
    #[arg(long, env = "ANNULUS_CONFIG", value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Print the result as JSON.
    #[arg(long)]
    pub(crate) json: bool,
    #[command(flatten)]
    pub(crate) flags: Flags,
}

/// Consistency level and context of a write.
#[derive(Clone, Debug, Args)]
pub(crate) struct WriteLevel {
    /// Write consistency level: a number of replicas, one, quorum, all, local (a quorum in the
    /// coordinator's data centre) or each (a quorum in every data centre) [default: the namespace's
    /// setting].
    #[arg(long, env = "ANNULUS_W", value_name = "LEVEL")]
    pub(crate) w: Option<Level>,
    /// The `context` from an earlier `get --json`. The write replaces the values that this read
    /// returned.
    #[arg(long, value_name = "HEX")]
    pub(crate) context: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct PutArguments {
    /// The key, 1 to 4096 bytes.
    pub(crate) key: OsString,
    /// The value, or `-` to read it from stdin.
    #[arg(required_unless_present = "file", conflicts_with = "file")]
    pub(crate) value: Option<OsString>,
    /// Read the value from a file.
    #[arg(long, value_name = "FILE")]
    pub(crate) file: Option<PathBuf>,
    /// Time to live (TTL); 0s means no expiry [default: the namespace's setting].
    #[arg(long, value_name = "TIME")]
    pub(crate) ttl: Option<Span>,
    /// Store only if the key has this version. Use a linearizable namespace: in a last-write-wins
    /// namespace, such as `default`, a condition can lose updates when a node pauses.
    #[arg(long, value_name = "VERSION", conflicts_with = "if_absent")]
    pub(crate) if_version: Option<String>,
    /// Store only if the key does not exist. Use a linearizable namespace: in a last-write-wins
    /// namespace, such as `default`, a condition can lose updates when a node pauses.
    #[arg(long)]
    pub(crate) if_absent: bool,
    /// Print each step of the write to stderr.
    #[arg(long)]
    pub(crate) trace: bool,
    #[command(flatten)]
    pub(crate) write: WriteLevel,
    #[command(flatten)]
    pub(crate) namespace: InNamespace,
    #[command(flatten)]
    pub(crate) server: Server,
}

#[derive(Debug, Args)]
pub(crate) struct GetArguments {
    /// The key, 1 to 4096 bytes.
    pub(crate) key: OsString,
    /// Read consistency level: a number of replicas, one, quorum, all, local (a quorum in the
    /// coordinator's data centre) or each (a quorum in every data centre) [default: the namespace's
    /// setting].
    #[arg(long, env = "ANNULUS_R", value_name = "LEVEL")]
    pub(crate) r: Option<Level>,
    /// Require a result that is at most this far out of date. This is an additional requirement: it
    /// does not lower the consistency level, and the read fails if no replica is fresh enough.
    #[arg(long, value_name = "TIME")]
    pub(crate) max_staleness: Option<Span>,
    /// Print each step of the read to stderr.
    #[arg(long)]
    pub(crate) trace: bool,
    #[command(flatten)]
    pub(crate) namespace: InNamespace,
    #[command(flatten)]
    pub(crate) server: Server,
}

#[derive(Debug, Args)]
pub(crate) struct DelArguments {
    /// The key, 1 to 4096 bytes.
    pub(crate) key: OsString,
    /// Delete only if the key has this version. Use a linearizable namespace: in a last-write-wins
    /// namespace, such as `default`, a condition can lose updates when a node pauses.
    #[arg(long, value_name = "VERSION")]
    pub(crate) if_version: Option<String>,
    #[command(flatten)]
    pub(crate) write: WriteLevel,
    #[command(flatten)]
    pub(crate) namespace: InNamespace,
    #[command(flatten)]
    pub(crate) server: Server,
}

#[derive(Debug, Args)]
pub(crate) struct ScanArguments {
    /// Prefix of the keys [default: all keys].
    #[arg(default_value = "", hide_default_value = true)]
    pub(crate) prefix: OsString,
    /// Maximum number of keys to list.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) limit: Option<u64>,
    #[command(flatten)]
    pub(crate) replicas: ScanReplicas,
    #[command(flatten)]
    pub(crate) namespace: InNamespace,
    #[command(flatten)]
    pub(crate) server: Server,
}

/// Which replicas a scan reads.
#[derive(Debug, Args)]
pub(crate) struct ScanReplicas {
    /// Read each key from one replica instead of a read quorum. Works without a quorum, but can miss
    /// acknowledged writes.
    #[arg(long)]
    single_replica: bool,
}

impl ScanReplicas {
    /// The flags of the scan.
    pub(crate) fn flags(&self) -> u16 {
        if self.single_replica { annulus_net::wire::scan::SINGLE_REPLICA } else { 0 }
    }
}

#[derive(Debug, Args)]
pub(crate) struct ShellArguments {
    #[command(flatten)]
    pub(crate) namespace: InNamespace,
    /// Addresses of nodes. The first node that replies is used.
    #[arg(long, env = "ANNULUS_ADDR", value_name = "H:P,...", default_value = LISTEN_DEFAULT)]
    pub(crate) addr: String,
    /// Timeout of each request, unless a command sets its own.
    #[arg(long, env = "ANNULUS_TIMEOUT", value_name = "TIME")]
    pub(crate) timeout: Option<Span>,
    /// Connect with TLS, and trust the certificate authorities in this PEM file.
    #[arg(long, env = "ANNULUS_TLS_CA", value_name = "FILE")]
    pub(crate) tls_ca: Option<PathBuf>,
}

/// Format of a file to import.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Format {
    /// JSON objects, one per line or in an array.
    #[value(alias = "json")]
    Jsonl,
    /// A key, a tab and a value on each line. Quotes and header rows are treated as data.
    Tsv,
    /// CSV as written by spreadsheets, with quoted fields and an optional header row.
    Csv,
    /// Output of `redis-cli --csv`: keys and values alternate.
    Redis,
}

/// Yes or no, without a default.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Choice {
    Yes,
    No,
}

/// An option value that cannot be parsed. Clap prints the option and the value before this message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected {0}")]
pub(crate) struct Expected(&'static str);

/// A field separator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Delimiter(pub(crate) u8);

impl std::str::FromStr for Delimiter {
    type Err = Expected;

    fn from_str(text: &str) -> Result<Delimiter, Expected> {
        match text.as_bytes() {
            b"tab" | b"\\t" => Ok(Delimiter(b'\t')),
            [byte]
                if byte.is_ascii()
                    && !byte.is_ascii_alphanumeric()
                    && !b"\"\r\n".contains(byte) =>
            {
                Ok(Delimiter(*byte))
            }
            _ => Err(Expected("a single character such as `;`, or `tab`")),
        }
    }
}

/// A character encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TextEncoding(pub(crate) &'static encoding_rs::Encoding);

impl std::str::FromStr for TextEncoding {
    type Err = Expected;

    fn from_str(text: &str) -> Result<TextEncoding, Expected> {
        let found = encoding_rs::Encoding::for_label_no_replacement(text.as_bytes());
        found
            .map(TextEncoding)
            .ok_or(Expected("an encoding such as windows-1252, shift_jis or utf-16le"))
    }
}

#[derive(Debug, Args)]
pub(crate) struct ImportArguments {
    /// File to import, or `-` for stdin. The file may be compressed with gzip.
    pub(crate) file: PathBuf,
    /// Format of the file [default: from the file extension, otherwise jsonl].
    #[arg(long, value_enum)]
    pub(crate) format: Option<Format>,
    /// Whether the first row of a CSV file is a header [default: detected].
    #[arg(long, value_enum)]
    pub(crate) header: Option<Choice>,
    /// Field separator of a CSV file, such as `;` or tab [default: detected].
    #[arg(long, value_name = "CHARACTER")]
    pub(crate) delimiter: Option<Delimiter>,
    /// Ignore a space after each separator of a CSV file.
    #[arg(long)]
    pub(crate) skip_space: bool,
    /// Character encoding, such as windows-1252 [default: UTF-8, or UTF-16 if detected].
    #[arg(long, value_name = "NAME")]
    pub(crate) encoding: Option<TextEncoding>,
    /// Maximum number of keys per second.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) rate: Option<u64>,
    /// Stop at the first invalid line.
    #[arg(long)]
    pub(crate) strict: bool,
    #[command(flatten)]
    pub(crate) namespace: InNamespace,
    #[command(flatten)]
    pub(crate) server: Server,
}

#[derive(Debug, Args)]
pub(crate) struct ExportArguments {
    /// Export only this partition.
    #[arg(long, value_name = "P")]
    pub(crate) partition: Option<u32>,
    /// Include versions and deleted keys.
    #[arg(long)]
    pub(crate) versions: bool,
    /// Print only the remaining time (`ttl`), without the expiry time (`expires_at`). Use this for
    /// an older `import` that does not support `expires_at`.
    #[arg(long)]
    pub(crate) time_left: bool,
    #[command(flatten)]
    pub(crate) replicas: ScanReplicas,
    #[command(flatten)]
    pub(crate) namespace: InNamespace,
    #[command(flatten)]
    pub(crate) server: Server,
}

#[derive(Debug, Args)]
pub(crate) struct UserArguments {
    #[command(subcommand)]
    pub(crate) command: UserCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum UserCommand {
    /// Add a user and print its login.
    #[command(after_help = "Examples:\n  \
        annulus user add shop --read prices --write carts,orders\n  \
        annulus user add monitor --observe\n  \
        annulus user add ann --admin\n\n\
        Save the login: it cannot be shown again. Once the first user exists, every client needs \
        a login.")]
    Add(UserAddArguments),
    /// List all users and their permissions.
    #[command(after_help = "Example:\n  \
        annulus user list --json")]
    List(ListArguments),
    /// Replace a user's secret and print the new login.
    #[command(after_help = "Example:\n  \
        annulus user rotate shop > login.txt")]
    Rotate(UserRotateArguments),
    /// Add permissions to a user. The login does not change.
    #[command(after_help = "Example:\n  \
        annulus user grant shop --read orders --write orders")]
    Grant(PermissionArguments),
    /// Remove permissions from a user. The login does not change.
    #[command(after_help = "Example:\n  \
        annulus user revoke shop --write orders\n\n\
        The change also applies to open connections. Revoking `*` keeps permissions that were \
        granted on individual namespaces.")]
    Revoke(UserRevokeArguments),
    /// Remove a user and close its connections.
    #[command(after_help = "Example:\n  \
        annulus user drop shop")]
    Drop(NameArguments),
}

#[derive(Debug, Args)]
pub(crate) struct UserAddArguments {
    /// Name of the user.
    pub(crate) name: String,
    /// Permission to read in these namespaces; `*` for all.
    #[arg(long, value_name = "NS,...", value_delimiter = ',')]
    pub(crate) read: Vec<String>,
    /// Permission to write and delete in these namespaces; `*` for all.
    #[arg(long, value_name = "NS,...", value_delimiter = ',')]
    pub(crate) write: Vec<String>,
    /// Permission to change and drop these namespaces; `*` for all.
    #[arg(long, value_name = "NS,...", value_delimiter = ',')]
    pub(crate) govern: Vec<String>,
    /// Permission to see status, placement and counters.
    #[arg(long)]
    pub(crate) observe: bool,
    /// Permission to add a node.
    #[arg(long)]
    pub(crate) join: bool,
    /// Permission to do everything, including managing users.
    #[arg(long)]
    pub(crate) admin: bool,
    /// Authenticate the user with the client certificate in this PEM file instead of a secret.
    #[arg(long, value_name = "FILE")]
    pub(crate) certificate: Option<PathBuf>,
    /// How long the login is valid [default: until it is rotated].
    #[arg(long = "for", value_name = "TIME")]
    pub(crate) valid_for: Option<Span>,
    #[command(flatten)]
    pub(crate) server: Server,
}

#[derive(Debug, Args)]
pub(crate) struct PermissionArguments {
    /// Name of the user.
    pub(crate) name: String,
    /// Permission to read in these namespaces; `*` for all.
    #[arg(long, value_name = "NS,...", value_delimiter = ',')]
    pub(crate) read: Vec<String>,
    /// Permission to write and delete in these namespaces; `*` for all.
    #[arg(long, value_name = "NS,...", value_delimiter = ',')]
    pub(crate) write: Vec<String>,
    /// Permission to change and drop these namespaces; `*` for all.
    #[arg(long, value_name = "NS,...", value_delimiter = ',')]
    pub(crate) govern: Vec<String>,
    /// Permission to see status, placement and counters.
    #[arg(long)]
    pub(crate) observe: bool,
    /// Permission to add a node.
    #[arg(long)]
    pub(crate) join: bool,
    /// Permission to do everything, including managing users.
    #[arg(long)]
    pub(crate) admin: bool,
    #[command(flatten)]
    pub(crate) server: Server,
}

#[derive(Debug, Args)]
pub(crate) struct UserRevokeArguments {
    /// Revoke --admin even from the last administrator.
    #[arg(long, requires = "admin")]
    pub(crate) force: bool,
    #[command(flatten)]
    pub(crate) permissions: PermissionArguments,
}

#[derive(Debug, Args)]
pub(crate) struct UserRotateArguments {
    /// Name of the user.
    pub(crate) name: String,
    /// How long the old login stays valid.
    #[arg(long, value_name = "TIME", default_value = "24h")]
    pub(crate) old_for: Span,
    #[command(flatten)]
    pub(crate) server: Server,
}

#[derive(Debug, Args)]
pub(crate) struct InviteArguments {
    /// How long the invitation is valid.
    #[arg(long = "for", value_name = "TIME", default_value = "1h")]
    pub(crate) valid_for: Span,
    #[command(flatten)]
    pub(crate) server: Server,
}

#[derive(Debug, Args)]
pub(crate) struct CertArguments {
    #[command(subcommand)]
    pub(crate) command: CertCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum CertCommand {
    /// Print the certificate of the cluster's certificate authority (CA) in PEM format.
    #[command(after_help = "Examples:\n  \
        annulus cert ca > ca.pem\n  \
        curl --cacert ca.pem https://db1:7303/ready")]
    Ca(Server),
    /// Replace the cluster secret, from which the CA is derived.
    #[command(after_help = "Examples:\n  \
        annulus cert rotate\n  \
        annulus cert rotate --revoke\n\n\
        Without --revoke, nodes and logins that use the old CA are accepted until the next \
        rotation.\n\n\
        Use --revoke if a node, a copy of its data directory or an invitation is compromised. \
        First stop or isolate any compromised node. Backups do not contain the cluster secret, so \
        a leaked backup does not require a rotation.")]
    Rotate(CertRotateArguments),
}

#[derive(Debug, Args)]
pub(crate) struct CertRotateArguments {
    /// Stop accepting the old secret immediately. A node that is down during the rotation must
    /// rejoin with an empty data directory, and clients on other hosts need new logins (`annulus
    /// user rotate`).
    #[arg(long)]
    pub(crate) revoke: bool,
    #[command(flatten)]
    pub(crate) server: Server,
}

#[derive(Debug, Args)]
pub(crate) struct LoginArguments {
    /// Log in as `operator`, who has all permissions, using the data directory of a local node.
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) server: Server,
}

#[derive(Debug, Args)]
pub(crate) struct NsArguments {
    #[command(subcommand)]
    pub(crate) command: NsCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum NsCommand {
    /// Create a namespace.
    #[command(after_help = "Example:\n  \
        annulus ns create carts --n 3 --mode siblings --ttl 30d\n\n\
        Defaults: `--w quorum --r quorum --mode lww --ttl 0s`, and `--availability ap` (`cp` for \
        a linearizable namespace). --n defaults to that of the namespace `default`, --dc to that \
        of the other namespaces, and --compression to the node's option.")]
    Create(NsChangeArguments),
    /// List all namespaces.
    #[command(after_help = "Example:\n  \
        annulus ns list --json")]
    List(ListArguments),
    /// Change the settings of one or more namespaces.
    #[command(after_help = "Examples:\n  \
        annulus ns set carts --ttl 60d\n  \
        annulus ns set default,carts --dc dc1=3,dc2=3\n\n\
        Separate several names with commas. Settings that you omit keep their current values.\n\n\
        To change where replicas are placed, name all namespaces and give them the same replica \
        counts. Data then moves in the background, and `annulus status` shows the progress.")]
    Set(NsChangeArguments),
    /// Delete all keys of one or more namespaces, but keep their settings and permissions.
    #[command(after_help = "Example:\n  \
        annulus ns truncate carts\n\n\
        Separate several names with commas. The keys are deleted in one step, and connected \
        clients see no errors. Requires the `govern` permission.")]
    Truncate(NsRemoveArguments),
    /// Delete a namespace and all its keys.
    #[command(after_help = "Example:\n  \
        annulus ns drop carts")]
    Drop(NsRemoveArguments),
}

#[derive(Debug, Args)]
pub(crate) struct ListArguments {
    /// Show all columns, even if the terminal is too narrow.
    #[arg(long)]
    pub(crate) wide: bool,
    #[command(flatten)]
    pub(crate) server: Server,
}

#[derive(Debug, Args)]
pub(crate) struct NameArguments {
    /// The name.
    pub(crate) name: String,
    #[command(flatten)]
    pub(crate) server: Server,
}

#[derive(Debug, Args)]
pub(crate) struct NsRemoveArguments {
    /// Name of the namespace.
    pub(crate) name: String,
    /// Do not ask for confirmation. The command asks only when it runs on a terminal.
    #[arg(long, short)]
    pub(crate) yes: bool,
    #[command(flatten)]
    pub(crate) server: Server,
}

#[derive(Debug, Args)]
pub(crate) struct NsChangeArguments {
    /// Name of the namespace: 1 to 64 letters, digits, `-`, `_` or `.`.
    pub(crate) name: String,
    /// Number of replicas of each key, 1 to 16.
    #[arg(long)]
    pub(crate) n: Option<u8>,
    /// Write consistency level: a number of replicas, one, quorum, all, local or each.
    #[arg(long, value_name = "LEVEL")]
    pub(crate) w: Option<namespaces::Level>,
    /// Read consistency level: a number of replicas, one, quorum, all, local or each.
    #[arg(long, value_name = "LEVEL")]
    pub(crate) r: Option<namespaces::Level>,
    /// How concurrent writes are resolved. Cannot be changed after creation. In a cluster, writes
    /// to a linearizable namespace are synced to disk even with `--durability periodic`.
    #[arg(long, value_enum)]
    pub(crate) mode: Option<Mode>,
    /// Behaviour during a network partition.
    #[arg(long, value_enum)]
    pub(crate) availability: Option<Availability>,
    /// Compression of data on disk.
    #[arg(long, value_enum)]
    pub(crate) compression: Option<Compression>,
    /// Time to live (TTL) of keys that are written without one; 0s means no expiry.
    #[arg(long, value_name = "TIME")]
    pub(crate) ttl: Option<Span>,
    /// Number of replicas in each data centre. The numbers must add up to --n.
    #[arg(long, value_name = "NAME=N,...", value_delimiter = ',')]
    pub(crate) dc: Vec<String>,
    #[command(flatten)]
    pub(crate) server: Server,
}

#[derive(Debug, Args)]
pub(crate) struct RingArguments {
    /// Show only this partition.
    #[arg(long, value_name = "P", conflicts_with = "key")]
    pub(crate) partition: Option<u32>,
    /// Show only the partition of this key.
    #[arg(long)]
    pub(crate) key: Option<OsString>,
    /// Show all partitions and columns, even if they do not fit the terminal.
    #[arg(long)]
    pub(crate) wide: bool,
    #[command(flatten)]
    pub(crate) namespace: InNamespace,
    #[command(flatten)]
    pub(crate) server: Server,
}

#[derive(Debug, Args)]
pub(crate) struct StatsArguments {
    /// Address of the node, instead of --addr.
    #[arg(long, value_name = "H:P")]
    pub(crate) node: Option<String>,
    /// Show all columns, even if the terminal is too narrow.
    #[arg(long)]
    pub(crate) wide: bool,
    #[command(flatten)]
    pub(crate) server: Server,
}

#[derive(Debug, Args)]
pub(crate) struct StatusArguments {
    /// Wait until all partitions have moved, and show the progress.
    #[arg(long)]
    pub(crate) wait: bool,
    /// Show all columns, even if the terminal is too narrow.
    #[arg(long)]
    pub(crate) wide: bool,
    #[command(flatten)]
    pub(crate) server: Server,
}

#[derive(Debug, Args)]
pub(crate) struct RepairArguments {
    /// Repair only the partitions of this namespace. Namespaces with the same number of replicas
    /// share partitions.
    #[arg(long, value_name = "NS", conflicts_with = "status")]
    pub(crate) ns: Option<String>,
    /// Show the repair status without starting a repair.
    #[arg(long)]
    pub(crate) status: bool,
    /// Also read and verify all records.
    #[arg(long, conflicts_with = "status")]
    pub(crate) scrub: bool,
    #[command(flatten)]
    pub(crate) server: Server,
}

#[derive(Debug, Args)]
pub(crate) struct MemberArguments {
    /// ID of the node, as shown by `annulus status`.
    pub(crate) node: u32,
    /// Wait until the node has left the cluster, and show the progress.
    #[arg(long)]
    pub(crate) wait: bool,
    #[command(flatten)]
    pub(crate) server: Server,
}

#[derive(Debug, Args)]
pub(crate) struct WeightArguments {
    /// ID of the node, as shown by `annulus status`.
    pub(crate) node: u32,
    /// Share of the data relative to other nodes, 1 to 1000.
    #[arg(value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(crate) weight: u32,
    /// Wait until all partitions have moved, and show the progress.
    #[arg(long)]
    pub(crate) wait: bool,
    #[command(flatten)]
    pub(crate) server: Server,
}

#[derive(Debug, Args)]
pub(crate) struct DrainArguments {
    /// ID of the node, as shown by `annulus status`.
    pub(crate) node: u32,
    /// How long the node may be down before it can be replaced automatically.
    #[arg(long = "for", value_name = "TIME")]
    pub(crate) time: Span,
    /// Announce the downtime, but do not stop the node.
    #[arg(long)]
    pub(crate) keep_running: bool,
    #[command(flatten)]
    pub(crate) server: Server,
}

#[derive(Debug, Args)]
pub(crate) struct InspectArguments {
    /// A data directory, or a file or subdirectory in it.
    pub(crate) path: PathBuf,
    /// Verify every checksum. The exit code is 1 if damage is found.
    #[arg(long)]
    pub(crate) verify: bool,
    /// Print JSON, one document per line.
    #[arg(long)]
    pub(crate) json: bool,
    /// Also print records, even for directories.
    #[arg(long)]
    pub(crate) records: bool,
}

impl InspectArguments {
    pub(crate) fn options(&self) -> crate::inspect::Options {
        crate::inspect::Options { verify: self.verify, json: self.json, records: self.records }
    }
}

#[derive(Debug, Args)]
pub(crate) struct SnapshotArguments {
    #[command(subcommand)]
    pub(crate) command: SnapshotCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum SnapshotCommand {
    /// Create a snapshot. It consists of hard links, so it initially takes no extra space.
    #[command(after_help = "Example:\n  annulus snapshot create monday")]
    Create(SnapshotCreateArguments),
    /// List all snapshots.
    #[command(after_help = "Example:\n  annulus snapshot list --json")]
    List(ListArguments),
    /// Delete a snapshot.
    #[command(after_help = "Example:\n  annulus snapshot delete monday")]
    Delete(NameArguments),
}

#[derive(Debug, Args)]
pub(crate) struct SnapshotCreateArguments {
    /// Name of the snapshot [default: the current time, such as 2026-01-31T12-00-00Z].
    pub(crate) name: Option<String>,
    #[command(flatten)]
    pub(crate) server: Server,
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    fn parse(line: &str) -> Result<Command, String> {
        Arguments::try_parse_from(line.split_whitespace())
            .map(|arguments| arguments.command)
            .map_err(|error| error.to_string())
    }

    #[test]
    fn the_definition_holds_together() {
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
    fn a_value_comes_from_one_place() {
        assert!(parse("annulus put k v").is_ok());
        assert!(parse("annulus put k -").is_ok());
        assert!(parse("annulus put k --file f").is_ok());
        assert!(parse("annulus put k").is_err());
        assert!(parse("annulus put k v --file f").is_err());
        assert!(parse("annulus put k v --if-absent --if-version 1-1-1").is_err());
    }

    #[test]
    fn addresses_levels_and_times_are_read() {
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
