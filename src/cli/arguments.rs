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

pub(crate) use crate::cli::arguments::backup::{
    BackupArguments, BackupCommand, RestoreArguments, StoredBackupArguments, TransferArguments,
};
pub(crate) use crate::cli::arguments::operate::{
    ConfigArguments, ConfigCommand, ConfigSetArguments, ConfigShowArguments, ExtrasArguments,
    HotArguments, PlanArguments, TopArguments,
};
use crate::config::{Compression, Flags, LISTEN_DEFAULT};

/// A distributed key-value store for NVMe hosts: server and tools in one program.
#[derive(Debug, Parser)]
#[command(name = "annulus", version, max_term_width = 100)]
#[command(
    after_help = "Start one node and use it:\n  annulus serve &\n  annulus put greeting hello\n  \
    annulus get greeting\n\nExit codes: 0 success, 1 not found or condition false, 2 bad usage or \
    input,\n3 no server reached, 4 refused and not started, 5 may have been applied."
)]
pub(crate) struct Arguments {
    /// The command to run.
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// The commands.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a node. Every option can also be set in the environment or in a configuration file.
    #[cfg(feature = "uring")]
    #[command(after_help = "Examples:\n  annulus serve\n  annulus serve --data-dir /srv/annulus \
        --memory 8GiB --cores 2-7\n  annulus serve --config /etc/annulus.toml\n  ANNULUS_SPIN=0s \
        annulus serve\n\nPrints one line when it serves:\n  annulus ready client=... peer=... \
        admin=... shards=N data=...")]
    Serve(Box<ServeArguments>),
    /// Run a test cluster on this machine, one process per node.
    #[cfg(feature = "uring")]
    #[command(after_help = "Examples:\n  annulus dev --nodes 3\n  annulus dev --stop 2\n  \
        annulus put k v --addr 127.0.0.1:7401\n  annulus dev --start 2\n  annulus dev --add\n  annulus dev --remove\n\nNode I serves clients on \
        port 7401 + 10 (I - 1), peers on the next, HTTP on the one after. Options after -- go to \
        every node's `serve`.")]
    Dev(DevArguments),
    /// Check whether this host can run a node, and propose a configuration; or plan a cluster.
    #[command(
        after_help = "Examples:\n  annulus doctor --data-dir /srv/annulus\n  annulus doctor --plan --reads 9M --writes 1M \
        --data 100TB\n\nExits 0 when a node can serve here."
    )]
    Doctor(Box<DoctorArguments>),
    /// Store a value.
    #[command(after_help = "Examples:\n  annulus put user:7 '{\"name\":\"Ada\"}' --ttl 12h\n  \
        annulus put photo --file ada.jpg\n  date | annulus put now -\n  annulus ns create seats \
        --mode linearizable\n  annulus put 12A taken --ns seats --if-absent")]
    Put(PutArguments),
    /// Print a value.
    #[command(after_help = "Examples:\n  annulus get user:7\n  annulus get photo > ada.jpg\n  \
        annulus get user:7 --json")]
    Get(GetArguments),
    /// Delete a key.
    #[command(after_help = "Example:\n  annulus del user:7")]
    Del(DelArguments),
    /// List the keys that begin with a prefix, in no particular order.
    #[command(
        after_help = "Examples:\n  annulus scan user:\n  annulus scan --limit 10\n  annulus scan user: \
        --json\n\nLooks at every key of the namespace, so it takes long where there are many."
    )]
    Scan(ScanArguments),
    /// Run commands interactively, with history and completion.
    #[command(
        after_help = "Example:\n  annulus shell --ns users\n\nAt the prompt: put, get, del, scan and all \
        other commands without `annulus`; `use NAME` for\nanother namespace; `exit` or ^D to end."
    )]
    Shell(ShellArguments),
    /// Store the keys of a JSON, CSV or tab-separated file.
    #[command(
        after_help = "Examples:\n  annulus import data.jsonl\n  annulus import users.csv\n  zcat \
        data.tsv.gz | annulus import - --format tsv\n\nJSON: {\"key\":\"k\",\"value\":\"v\",\"ttl\":\"12h\"}, \
        one a line or in an array; or key_base64, value_base64,\nand instead of ttl \
        \"expires_at\":\"2026-01-31T12:00:00Z\"; \"hashed\":true for a key with the HASHED flag.\nCSV: two columns, or a header row that names key, value \
        and any other of those.\nTSV: key, tab, value; \\t \\n \\r \\\\ stand for tab, newline, return, \
        backslash.\n\nA file that import cannot read is refused before anything of it is stored."
    )]
    Import(ImportArguments),
    /// Print all keys of a namespace as JSON lines, in token order.
    #[command(
        after_help = "Example:\n  annulus export --ns users > users.jsonl\n\nImport restores values, expiry times and the \
        HASHED flag; versions are new.\nEach concurrent value of a key is one line."
    )]
    Export(ExportArguments),
    /// Create, list, change, truncate and drop namespaces.
    #[command(
        after_help = "Examples:\n  annulus ns create users --n 3 --mode siblings\n  annulus \
        ns list\n  annulus ns set users --ttl 30d\n  annulus ns drop users"
    )]
    Ns(NsArguments),
    /// Manage users, their permissions and their secrets. Without users nobody needs a login.
    #[command(after_help = "Example:\n  annulus user add shop --read prices --write carts")]
    User(UserArguments),
    /// Log in for later commands, with the line that `annulus user add` printed, from standard input.
    #[command(
        after_help = "Examples:\n  annulus login < login.txt\n  annulus login --data-dir annulus-data\n\nThe \
        login is kept in ~/.config/annulus/login and used for its own addresses. ANNULUS_LOGIN replaces it: \
        programs and `annulus serve --join` read that."
    )]
    Login(LoginArguments),
    /// Let one more node join, and print its invitation.
    #[command(
        after_help = "Example:\n  annulus invite > invitation\n\nOn the new host:\n  ANNULUS_JOIN=\"$(cat \
        invitation)\" annulus serve\n\nUntil it is over an invitation is worth the whole cluster: whoever has it \
        gets the data and the cluster's secret."
    )]
    Invite(InviteArguments),
    /// Show the certificate of the cluster's authority, or replace the secret from which it follows.
    #[command(after_help = "Example:\n  annulus cert ca > ca.pem")]
    Cert(CertArguments),
    /// Show the replicas of partitions, or of a key.
    #[command(after_help = "Examples:\n  annulus ring --key user:7\n  annulus ring --partition 17")]
    Ring(RingArguments),
    /// Show counters and latencies of a node.
    #[command(after_help = "Example:\n  annulus stats --json")]
    Stats(StatsArguments),
    /// Show the state of each node, and the progress of partition moves.
    #[command(after_help = "Examples:\n  annulus status\n  annulus status --wait")]
    Status(StatusArguments),
    /// Show the load of all nodes and namespaces, live.
    #[command(
        after_help = "Example:\n  annulus top\n\nq ends it. Into a file or a pipe it prints once."
    )]
    Top(TopArguments),
    /// Show the keys and partitions that get the most load.
    #[command(
        after_help = "Examples:\n  annulus hot\n  annulus hot --watch\n\nCounted over the last ten seconds, from a \
        sample when there are many requests."
    )]
    Hot(HotArguments),
    /// Show and change options of running nodes.
    #[command(
        after_help = "Examples:\n  annulus config show\n  annulus config set log-level debug"
    )]
    Config(ConfigArguments),
    /// Compare a node's partitions with their other replicas and repair differences, verify all its data, or
    /// show the progress. A single node can only verify its data: --scrub.
    #[command(after_help = "Examples:\n  annulus repair\n  annulus repair --status --json\n  \
        annulus repair --scrub\n\nExit code of --status: 0 when all replicas agree as far as \
        the node knows, else 1.")]
    Repair(RepairArguments),
    /// Remove a node from the cluster: its partitions move to the others, then its process ends with exit
    /// code 0.
    #[command(
        after_help = "Example:\n  annulus decommission 4 --wait\n\n`annulus status` has the \
        ids, and shows how many partitions are left."
    )]
    Decommission(MemberArguments),
    /// Remove a node that will not come back: the others rebuild its replicas.
    #[command(after_help = "Example:\n  annulus replace 2\n\nWhat only that node had is lost. It \
        cannot come back; a new node joins with a new --data-dir.")]
    Replace(MemberArguments),
    /// Stop a node for a while: its clients are sent to others first, and it is not replaced until it is back, or the
    /// time is over.
    #[command(
        after_help = "Example:\n  annulus drain 2 --for 2h\n\nStart the node again when you are done. \
        Without this command a node that is down for 30 minutes (--replace-after) is taken for dead."
    )]
    Drain(DrainArguments),
    /// Change a node's share of the data, while the cluster is in use.
    #[command(
        after_help = "Example:\n  annulus weight 4 200 --wait\n\n100 is ordinary. Partitions \
        move until the node has its share."
    )]
    Weight(WeightArguments),
    /// Finish an upgrade: enable the formats and messages of the newer version, once every node runs it.
    #[command(after_help = "Example:\n  annulus finalize\n\nRefused, with a name, while a member \
        runs an older version. Afterwards the older version cannot be started any more.")]
    Finalize(StatusArguments),
    /// Split every partition in two, so that more nodes can share the data evenly.
    #[command(
        after_help = "Example:\n  annulus split\n\nThe cluster goes on serving; some requests \
        are refused as not started for a moment. There is no way back. `annulus status --json` has \
        the number of partitions, and how many are left to move."
    )]
    Split(StatusArguments),
    /// Print the contents of a log segment, table, manifest, identity, namespaces or registers file, or of a
    /// directory of them.
    #[command(
        after_help = "Examples:\n  annulus inspect annulus-data/shard-000/IDENTITY\n  annulus \
        inspect annulus-data --verify\n  annulus inspect annulus-data --records --json\n\nReads \
        files only; a running node's files may be caught in the middle of a change."
    )]
    Inspect(InspectArguments),
    /// Write manual pages, completions for shells, and a configuration file that explains each option.
    #[command(
        after_help = "Example:\n  annulus extras /tmp/annulus\n  man -l /tmp/annulus/man/annulus.1"
    )]
    Extras(ExtrasArguments),
    /// Create, list and delete snapshots of a node.
    #[command(
        after_help = "Examples:\n  annulus snapshot create monday\n  annulus snapshot list\n  \
        annulus snapshot delete monday"
    )]
    Snapshot(SnapshotArguments),
    /// Copy the whole cluster as of one moment to a directory or a bucket.
    #[command(
        after_help = "Examples:\n  annulus backup /mnt/backups --keep 14d\n  annulus backup s3://bucket/annulus --every 6h \
        --keep 14d\n  annulus backup list /mnt/backups\n  annulus backup verify /mnt/backups"
    )]
    Backup(BackupArguments),
    /// Fill a cluster of any size from a backup.
    #[command(
        after_help = "Examples:\n  annulus restore /mnt/backups\n  annulus restore s3://bucket/annulus --ns users=users-old"
    )]
    Restore(RestoreArguments),
}

/// Options of `dev`.
#[cfg(feature = "uring")]
#[derive(Clone, Debug, Args)]
pub(crate) struct DevArguments {
    /// Number of nodes.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=16))]
    pub(crate) nodes: u32,
    /// Number of data centres to spread the nodes over: dc1, dc2, ...
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=8))]
    pub(crate) dcs: u32,
    /// Simulated round-trip time between data centres.
    #[arg(long, value_name = "TIME")]
    pub(crate) wan_delay: Option<Span>,
    /// Directory of the cluster's files.
    #[arg(long, value_name = "DIR", default_value = "./annulus-dev")]
    pub(crate) data_dir: PathBuf,
    /// First port of the first node.
    #[arg(long, value_name = "PORT", default_value_t = 7401)]
    pub(crate) base_port: u16,
    /// Stop node I of the running cluster.
    #[arg(long, value_name = "I", conflicts_with = "start")]
    pub(crate) stop: Option<u32>,
    /// Start node I of the running cluster again.
    #[arg(long, value_name = "I")]
    pub(crate) start: Option<u32>,
    /// Add nodes under load, up to this many in all, and remove them when they are idle.
    #[arg(long, value_name = "MOST")]
    pub(crate) scale: Option<u32>,
    /// Add a node to the running cluster.
    #[arg(long, conflicts_with_all = ["start", "stop", "remove"])]
    pub(crate) add: bool,
    /// Remove the node that was added last from the running cluster.
    #[arg(long, conflicts_with_all = ["start", "stop"])]
    pub(crate) remove: bool,
    /// More `serve` options for every node.
    #[arg(last = true, value_name = "SERVE OPTIONS")]
    pub(crate) serve: Vec<OsString>,
}

/// The node to connect to, and the timeout.
#[derive(Clone, Debug, Args)]
pub(crate) struct Server {
    /// Addresses of nodes; the first that replies is used.
    #[arg(long, env = "ANNULUS_ADDR", value_name = "H:P,...", value_delimiter = ',',
        default_value = LISTEN_DEFAULT)]
    pub(crate) addr: Vec<String>,
    /// Timeout of an operation [default: 1s; import, export and admin commands: 30s].
    #[arg(long, env = "ANNULUS_TIMEOUT", value_name = "TIME")]
    pub(crate) timeout: Option<Span>,
    /// Connect by TLS to nodes whose certificate an authority in this PEM file has signed.
    #[arg(long, env = "ANNULUS_TLS_CA", value_name = "FILE")]
    pub(crate) tls_ca: Option<PathBuf>,
    /// Print one JSON document.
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
    /// Configuration file (TOML); its keys are the names of the options below.
    #[arg(long, env = "ANNULUS_CONFIG", value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Start although acknowledged records of the commit log cannot be read; for this start only. Without
    /// this option the node refuses to start and names them. Readable records are kept, the others are logged
    /// and counted, and the damaged files stay as log/*.log.damaged. A single node may then return an older
    /// value of a key; a node of a cluster does not serve the affected data until the others have rebuilt it.
    #[arg(long)]
    pub(crate) accept_loss: bool,
    /// Open a copy of a node's data directory, such as a snapshot, as a separate single node: it has the
    /// data, never contacts the cluster, and no node can join it. This is permanent: never use it on the
    /// directory of a node that is to stay in its cluster.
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
    /// Print one JSON document.
    #[arg(long)]
    pub(crate) json: bool,
    #[command(flatten)]
    pub(crate) flags: Flags,
}

/// Consistency level and context of a write.
#[derive(Clone, Debug, Args)]
pub(crate) struct WriteLevel {
    /// Replicas that must acknowledge: a number, one, quorum, all [default: the namespace's].
    #[arg(long, env = "ANNULUS_W", value_name = "LEVEL")]
    pub(crate) w: Option<Level>,
    /// The `context` from an earlier `get --json`: this write replaces the values that it returned.
    #[arg(long, value_name = "HEX")]
    pub(crate) context: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct PutArguments {
    /// The key, 1 to 4096 bytes.
    pub(crate) key: OsString,
    /// The value; `-` reads it from stdin.
    #[arg(required_unless_present = "file", conflicts_with = "file")]
    pub(crate) value: Option<OsString>,
    /// Read the value from a file.
    #[arg(long, value_name = "FILE")]
    pub(crate) file: Option<PathBuf>,
    /// Time to live of the key; 0s never expires [default: the namespace's].
    #[arg(long, value_name = "TIME")]
    pub(crate) ttl: Option<Span>,
    /// Store only if the key has this version. In a last-write-wins namespace, such as `default`, a condition can lose updates
    /// when a node pauses: use a linearizable namespace.
    #[arg(long, value_name = "VERSION", conflicts_with = "if_absent")]
    pub(crate) if_version: Option<String>,
    /// Store only if the key has no value. In a last-write-wins namespace, such as `default`, a condition can lose updates
    /// when a node pauses: use a linearizable namespace.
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
    /// Replicas that must reply: a number, one, quorum, all [default: the namespace's].
    #[arg(long, env = "ANNULUS_R", value_name = "LEVEL")]
    pub(crate) r: Option<Level>,
    /// Accept a value that is out of date by up to this time.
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
    /// Delete only if the key has this version. In a last-write-wins namespace, such as `default`, a condition can lose updates
    /// when a node pauses: use a linearizable namespace.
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
    /// Addresses of nodes; the first that replies is used.
    #[arg(long, env = "ANNULUS_ADDR", value_name = "H:P,...", default_value = LISTEN_DEFAULT)]
    pub(crate) addr: String,
    /// Timeout of operations, unless a line sets its own.
    #[arg(long, env = "ANNULUS_TIMEOUT", value_name = "TIME")]
    pub(crate) timeout: Option<Span>,
    /// Connect by TLS to nodes whose certificate an authority in this PEM file has signed.
    #[arg(long, env = "ANNULUS_TLS_CA", value_name = "FILE")]
    pub(crate) tls_ca: Option<PathBuf>,
}

/// Format of a file to import.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Format {
    /// JSON objects, one per line or in an array.
    #[value(alias = "json")]
    Jsonl,
    /// Key, tab, value; quotes and header lines are data.
    Tsv,
    /// CSV as spreadsheets write it, also with semicolons or tabs: quoted fields, optional header line.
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

/// A field separator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Delimiter(pub(crate) u8);

impl std::str::FromStr for Delimiter {
    type Err = String;

    fn from_str(text: &str) -> Result<Delimiter, String> {
        match text.as_bytes() {
            b"tab" | b"\\t" => Ok(Delimiter(b'\t')),
            [byte]
                if byte.is_ascii()
                    && !byte.is_ascii_alphanumeric()
                    && !b"\"\r\n".contains(byte) =>
            {
                Ok(Delimiter(*byte))
            }
            _ => Err("write one character such as `;`, or tab".to_owned()),
        }
    }
}

/// A character encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TextEncoding(pub(crate) &'static encoding_rs::Encoding);

impl std::str::FromStr for TextEncoding {
    type Err = String;

    fn from_str(text: &str) -> Result<TextEncoding, String> {
        let found = encoding_rs::Encoding::for_label_no_replacement(text.as_bytes());
        found.map(TextEncoding).ok_or_else(|| {
            "no encoding has this name; write for example windows-1252, shift_jis or utf-16le"
                .to_owned()
        })
    }
}

#[derive(Debug, Args)]
pub(crate) struct ImportArguments {
    /// File to import: JSON lines, or TSV or CSV by its extension, also gzipped; `-` is stdin.
    pub(crate) file: PathBuf,
    /// Format of the file [default: by its extension, else JSON lines].
    #[arg(long, value_enum)]
    pub(crate) format: Option<Format>,
    /// Whether the first line of a CSV file names the columns [default: detected].
    #[arg(long, value_enum)]
    pub(crate) header: Option<Choice>,
    /// Field separator of a CSV file, such as `;` or tab [default: detected].
    #[arg(long, value_name = "CHARACTER")]
    pub(crate) delimiter: Option<Delimiter>,
    /// Character encoding, such as windows-1252 [default: UTF-8, or UTF-16 if detected].
    #[arg(long, value_name = "NAME")]
    pub(crate) encoding: Option<TextEncoding>,
    /// Maximum number of keys per second.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) rate: Option<u64>,
    /// Stop at the first bad line.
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
    /// Include versions, and deleted keys.
    #[arg(long)]
    pub(crate) versions: bool,
    /// For keys that expire, print the remaining time (`ttl`) instead of the expiry time (`expires_at`), for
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
    /// Add a user, and print the login, which nobody can show again.
    #[command(
        after_help = "Examples:\n  annulus user add shop --read prices --write carts,orders\n  annulus user add \
        monitor --observe\n  annulus user add ann --admin\n\nFrom the first user on every client needs a login."
    )]
    Add(UserAddArguments),
    /// List all users with their rights.
    #[command(after_help = "Example:\n  annulus user list --json")]
    List(ListArguments),
    /// Give a user another secret, and print the new login. The old one ends after a day.
    #[command(after_help = "Example:\n  annulus user rotate shop > login.txt")]
    Rotate(UserRotateArguments),
    /// Add permissions to a user. The login stays the same.
    #[command(after_help = "Example:\n  annulus user grant shop --read orders --write orders")]
    Grant(PermissionArguments),
    /// Remove permissions from a user, also on open connections. The login stays the same.
    #[command(
        after_help = "Example:\n  annulus user revoke shop --write orders\n\nRevoking '*' keeps the permissions that \
        were granted on single namespaces."
    )]
    Revoke(UserRevokeArguments),
    /// Remove a user, whose connections end.
    #[command(after_help = "Example:\n  annulus user drop shop")]
    Drop(NameArguments),
}

#[derive(Debug, Args)]
pub(crate) struct UserAddArguments {
    /// Name of the user.
    pub(crate) name: String,
    /// Namespaces in which the user reads; `*` for all.
    #[arg(long, value_name = "NS,...", value_delimiter = ',')]
    pub(crate) read: Vec<String>,
    /// Namespaces in which the user writes and deletes; `*` for all.
    #[arg(long, value_name = "NS,...", value_delimiter = ',')]
    pub(crate) write: Vec<String>,
    /// Namespaces that the user may change and drop; `*` for all.
    #[arg(long, value_name = "NS,...", value_delimiter = ',')]
    pub(crate) govern: Vec<String>,
    /// Let the user see status, placement and counters.
    #[arg(long)]
    pub(crate) observe: bool,
    /// Let the user add a node.
    #[arg(long)]
    pub(crate) join: bool,
    /// Let the user do everything, users included.
    #[arg(long)]
    pub(crate) admin: bool,
    /// Let the user in by a certificate in place of a secret: the PEM file has the certificate, the program its key.
    #[arg(long, value_name = "FILE")]
    pub(crate) certificate: Option<PathBuf>,
    /// How long the login is valid [default: until it is replaced].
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
    /// Print the authority's certificate, for programs that take a file with it.
    #[command(
        after_help = "Example:\n  annulus cert ca > ca.pem\n  curl --cacert ca.pem https://db1:7303/ready"
    )]
    Ca(Server),
    /// Replace the cluster's secret. Nodes and logins that know the old one are still accepted, until the next time.
    #[command(
        after_help = "Examples:\n  annulus cert rotate\n  annulus cert rotate --revoke\n\nUse --revoke after \
        a node, a backup or an invitation was lost to strangers, and stop or cut off what they hold first."
    )]
    Rotate(CertRotateArguments),
}

#[derive(Debug, Args)]
pub(crate) struct CertRotateArguments {
    /// Accept nothing any more that follows from the old secret: a node that is away now needs a new data
    /// directory, and clients on other hosts need new logins (`annulus user rotate`).
    #[arg(long)]
    pub(crate) revoke: bool,
    #[command(flatten)]
    pub(crate) server: Server,
}

#[derive(Debug, Args)]
pub(crate) struct LoginArguments {
    /// Log in as `operator`, who has all rights, by the data directory of a node.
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
    #[command(after_help = "Example:\n  annulus ns create carts --n 3 --mode siblings --ttl 30d")]
    Create(NsChangeArguments),
    /// List all namespaces.
    #[command(after_help = "Example:\n  annulus ns list --json")]
    List(ListArguments),
    /// Change settings of a namespace, or of several separated by commas. Settings that are not given stay.
    #[command(
        after_help = "Examples:\n  annulus ns set carts --ttl 60d\n  annulus ns set default,carts --dc \
        dc1=3,dc2=3\n\nRecords go where their copies are from now on, while they are read and written; \
        `annulus status` shows how far they are. For that all namespaces have to be named, and to have \
        the same copies."
    )]
    Set(NsChangeArguments),
    /// Delete all keys of a namespace, or of several separated by commas. Settings and permissions stay.
    #[command(
        after_help = "Example:\n  annulus ns truncate carts\n\nThe namespace is emptied in one step, and \
        connected clients continue without errors. Needs the permission `govern`."
    )]
    Truncate(NameArguments),
    /// Delete a namespace with all its records.
    #[command(after_help = "Example:\n  annulus ns drop carts")]
    Drop(NameArguments),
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
pub(crate) struct NsChangeArguments {
    /// Name: 1 to 64 letters, digits, `-`, `_`, `.`.
    pub(crate) name: String,
    /// Replicas of each record, 1 to 16 [default: as the namespace `default`].
    #[arg(long)]
    pub(crate) n: Option<u8>,
    /// Replicas that must acknowledge a write [default: quorum].
    #[arg(long, value_name = "LEVEL")]
    pub(crate) w: Option<namespaces::Level>,
    /// Replicas that must reply to a read [default: quorum].
    #[arg(long, value_name = "LEVEL")]
    pub(crate) r: Option<namespaces::Level>,
    /// How concurrent versions are resolved; fixed at creation [default: lww]. With `linearizable` there are
    /// none: each key is a register. In a cluster its writes are synced even with `--durability periodic`.
    #[arg(long, value_enum)]
    pub(crate) mode: Option<Mode>,
    /// Behaviour when replicas cannot reach each other [default: ap; linearizable: cp].
    #[arg(long, value_enum)]
    pub(crate) availability: Option<Availability>,
    /// Compression of blocks [default: the node's].
    #[arg(long, value_enum)]
    pub(crate) compression: Option<Compression>,
    /// Time to live of records that are written without one; 0s never expires [default: 0s].
    #[arg(long, value_name = "TIME")]
    pub(crate) ttl: Option<Span>,
    /// Replicas per data centre; their sum is n [default: as all other namespaces].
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
    /// Repair only the partitions of this namespace; namespaces with as many replicas share them.
    #[arg(long, value_name = "NS", conflicts_with = "status")]
    pub(crate) ns: Option<String>,
    /// Only show how far the replicas agree; exit with 1 if they differ.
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
    /// The node's id.
    pub(crate) node: u32,
    /// Wait until the node has left the cluster, and show the progress.
    #[arg(long)]
    pub(crate) wait: bool,
    #[command(flatten)]
    pub(crate) server: Server,
}

#[derive(Debug, Args)]
pub(crate) struct WeightArguments {
    /// The node's id.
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
    /// The node's id.
    pub(crate) node: u32,
    /// Maximum downtime.
    #[arg(long = "for", value_name = "TIME")]
    pub(crate) time: Span,
    /// Only announce it: you stop the node yourself.
    #[arg(long)]
    pub(crate) keep_running: bool,
    #[command(flatten)]
    pub(crate) server: Server,
}

#[derive(Debug, Args)]
pub(crate) struct InspectArguments {
    /// A file of a data directory, or a directory of such files.
    pub(crate) path: PathBuf,
    /// Verify every checksum; exit with 1 if damage is found.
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
    /// Create a snapshot. It consists of hard links, so it takes no space at first.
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
    /// The name [default: the time, such as 2026-01-31T12-00-00Z].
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
