//! Arguments of `annulus ns`.

use annulus_node::metadata::namespaces::{self, Availability, Mode};
use annulus_node::units::{Size, Span};
use clap::{Args, Subcommand};

use crate::common::{ListArguments, Server};
use annulus_config::Compression;

#[derive(Debug, Args)]
pub struct NsArguments {
    #[command(subcommand)]
    pub command: NsCommand,
}

#[derive(Debug, Subcommand)]
pub enum NsCommand {
    /// Create a namespace.
    #[command(after_help = "Examples:\n  \
        annulus ns create orders\n  \
        annulus ns create chat --items\n  \
        annulus ns create carts --mode siblings --ttl 30d\n\n\
        Defaults: `--mode linearizable --w quorum --r quorum --availability cp --ttl 0s`. Without \
        --mode, `--availability ap` or a --w or --r below a majority selects `lww`. If --dc names \
        several data centres, --mode is required. If you give neither --n nor --dc, both are \
        copied from the namespace `default`. --compression defaults to the node's option.")]
    Create(NsCreateArguments),
    /// List all namespaces.
    #[command(after_help = "Example:\n  \
        annulus ns list --json")]
    List(ListArguments),
    /// Change the settings of one or more namespaces.
    #[command(after_help = "Examples:\n  \
        annulus ns set carts --ttl 60d\n  \
        annulus ns set orders --changes 24h\n  \
        annulus ns set carts --max-requests-per-second 5000\n  \
        annulus ns set default,carts --dc dc1=3,dc2=3\n\n\
        Separate several names with commas. Settings that you omit keep their current values. \
        Changing a quota requires the `admin` permission.\n\n\
        After a change of --n or --dc, data moves in the background, and `annulus status` shows \
        the progress. Namespaces that share their partitions must change together.")]
    #[command(mut_arg("mode", |mode| {
        mode.help("Accepted only if it is the current mode; `annulus ns truncate` changes it").long_help(None)
    }))]
    #[command(mut_arg("items", |items| items.hide(true)))]
    Set(NsChangeArguments),
    /// Delete all keys of one or more namespaces, but keep their settings and permissions.
    #[command(after_help = "Examples:\n  \
        annulus ns truncate carts\n  \
        annulus ns truncate default --mode linearizable\n\n\
        Separate several names with commas. The keys are deleted in one step, and clients \
        stay connected. Requires the `govern` permission.")]
    Truncate(NsTruncateArguments),
    /// Delete a namespace and all its keys.
    #[command(after_help = "Example:\n  \
        annulus ns drop carts")]
    Drop(NsRemoveArguments),
}

#[derive(Debug, Args)]
pub struct NsRemoveArguments {
    /// Name of the namespace.
    pub name: String,
    /// Do not ask for confirmation. The command asks only when it runs on a terminal.
    #[arg(long, short)]
    pub yes: bool,
    #[command(flatten)]
    pub server: Server,
}

#[derive(Debug, Args)]
pub struct NsTruncateArguments {
    #[command(flatten)]
    pub removal: NsRemoveArguments,
    /// Also change the mode. To keep the keys, export them first and import them afterwards.
    #[arg(long, value_enum)]
    pub mode: Option<Mode>,
}

#[derive(Debug, Args)]
pub struct NsCreateArguments {
    /// Give the namespace its own set of partitions, so that its --n and --dc can change without
    /// changing other namespaces. This uses one of the cluster's eight sets.
    #[arg(long)]
    pub separate: bool,
    #[command(flatten)]
    pub change: NsChangeArguments,
}

#[derive(Debug, Args)]
pub struct NsChangeArguments {
    /// Name of the namespace: 1 to 64 letters, digits, `-`, `_` or `.`.
    pub name: String,
    /// Number of replicas of each key, 1 to 16.
    #[arg(long)]
    pub n: Option<u8>,
    /// Write consistency level: a number of replicas, one, quorum, all, local or each.
    #[arg(long, value_name = "LEVEL")]
    pub w: Option<namespaces::Level>,
    /// Read consistency level: a number of replicas, one, quorum, all, local or each.
    #[arg(long, value_name = "LEVEL")]
    pub r: Option<namespaces::Level>,
    /// How concurrent writes are resolved. In a cluster, writes to a linearizable namespace
    /// are synced to disk even with `--durability periodic`.
    #[arg(long, value_enum)]
    pub mode: Option<Mode>,
    /// Store groups of ordered items, for `annulus range`. This cannot be changed later.
    #[arg(long)]
    pub items: bool,
    /// Behaviour during a network partition.
    #[arg(long, value_enum)]
    pub availability: Option<Availability>,
    /// Compression of data on disk.
    #[arg(long, value_enum)]
    pub compression: Option<Compression>,
    /// Time to live (TTL) of keys that are written without one; 0s means no expiry.
    #[arg(long, value_name = "TIME")]
    pub ttl: Option<Span>,
    /// Turn on the change feed, and keep deletes for this long, at least 10s. 0s turns it off.
    /// Not for mode siblings.
    #[arg(long, value_name = "TIME")]
    pub changes: Option<Span>,
    /// Number of replicas in each data centre. If you also give --n, it must be their sum.
    #[arg(long, value_name = "NAME=N,...", value_delimiter = ',')]
    pub dc: Vec<String>,
    /// Quota: requests per second that each node accepts from its clients; 0 means no limit.
    #[arg(long, value_name = "N")]
    pub max_requests_per_second: Option<u64>,
    /// Quota: bytes per second that the clients of each node read and write; 0 means no limit.
    #[arg(long, value_name = "SIZE")]
    pub max_bytes_per_second: Option<Size>,
    /// Quota: size of all keys and values, before replication and compression; 0 means no limit.
    #[arg(long, value_name = "SIZE")]
    pub max_stored_bytes: Option<Size>,
    #[command(flatten)]
    pub server: Server,
}
