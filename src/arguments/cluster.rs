//! Arguments of the commands that show and change the state of the cluster, and of `annulus snapshot`.

use std::ffi::OsString;

use annulus_node::units::{Size, Span};
use clap::{Args, Subcommand};

use crate::common::{InNamespace, ListArguments, NameArguments, Server};

#[derive(Debug, Args)]
pub struct RingArguments {
    /// Show only this partition.
    #[arg(long, value_name = "P", conflicts_with = "key")]
    pub partition: Option<u32>,
    /// Show only the partition of this key.
    #[arg(long)]
    pub key: Option<OsString>,
    /// Show all partitions and columns, even if they do not fit the terminal.
    #[arg(long)]
    pub wide: bool,
    #[command(flatten)]
    pub namespace: InNamespace,
    #[command(flatten)]
    pub server: Server,
}

#[derive(Debug, Args)]
pub struct StatsArguments {
    /// Address of the node, instead of --addr.
    #[arg(long, value_name = "H:P")]
    pub node: Option<String>,
    /// Show all columns, even if the terminal is too narrow.
    #[arg(long)]
    pub wide: bool,
    #[command(flatten)]
    pub server: Server,
}

#[derive(Debug, Args)]
pub struct StatusArguments {
    /// Wait until all partitions have moved and all running nodes have caught up, and show the progress.
    #[arg(long)]
    pub wait: bool,
    /// Show all columns, even if the terminal is too narrow.
    #[arg(long)]
    pub wide: bool,
    #[command(flatten)]
    pub server: Server,
}

#[derive(Debug, Args)]
pub struct FinalizeArguments {
    /// Do not ask for confirmation. The command asks only on a terminal, if namespaces will refuse conditions.
    #[arg(long, short)]
    pub yes: bool,
    #[command(flatten)]
    pub status: StatusArguments,
}

#[derive(Debug, Args)]
pub struct RepairArguments {
    /// Repair only the partitions of this namespace. Other namespaces may share them.
    #[arg(long, value_name = "NS", conflicts_with = "status")]
    pub ns: Option<String>,
    /// Show the repair status without starting a repair.
    #[arg(long)]
    pub status: bool,
    /// Also read and verify all records.
    #[arg(long, conflicts_with = "status")]
    pub scrub: bool,
    #[command(flatten)]
    pub server: Server,
}

#[derive(Debug, Args)]
pub struct MemberArguments {
    /// ID of the node, as shown by `annulus status`.
    pub node: u32,
    /// Wait until the node has left the cluster, and show the progress. With this option, the
    /// command can be repeated: it waits for a removal in progress, and succeeds if the node was
    /// already removed.
    #[arg(long)]
    pub wait: bool,
    #[command(flatten)]
    pub server: Server,
}

#[derive(Debug, Args)]
pub struct DecommissionArguments {
    /// Cancel the node's decommissioning. The partitions that it has handed over move back.
    #[arg(long, conflicts_with = "wait")]
    pub cancel: bool,
    #[command(flatten)]
    pub member: MemberArguments,
}

#[derive(Debug, Args)]
pub struct ReplaceArguments {
    /// Host or client address of the new node, as `annulus status` shows it. The command first
    /// waits until that node has joined [default: the remaining nodes take over].
    #[arg(long, value_name = "HOST")]
    pub with: Option<String>,
    #[command(flatten)]
    pub member: MemberArguments,
}

#[derive(Debug, Args)]
pub struct MovesArguments {
    #[command(subcommand)]
    pub command: MovesCommand,
}

#[derive(Debug, Subcommand)]
pub enum MovesCommand {
    /// Stop moving partitions, and remove no node automatically.
    #[command(after_help = "Example:\n  annulus moves pause\n\n\
        Partitions that are being copied stay on their old replicas, and are copied again later. \
        The pause does not apply while the replicas of a replaced node are rebuilt.")]
    Pause(Server),
    /// End the pause.
    #[command(after_help = "Example:\n  annulus moves resume")]
    Resume(Server),
    /// Limit the rate at which each node receives partitions.
    #[command(after_help = "Examples:\n  annulus moves limit 50MiB\n  annulus moves limit 0")]
    Limit(MovesLimitArguments),
}

#[derive(Debug, Args)]
pub struct MovesLimitArguments {
    /// Bytes per second, or 0 for no limit.
    pub rate: Size,
    #[command(flatten)]
    pub server: Server,
}

#[derive(Debug, Args)]
pub struct MetadataArguments {
    /// Keep the majority of the metadata nodes in this data centre.
    #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub dc: Option<String>,
    /// Spread the metadata nodes evenly over the data centres, as a new cluster does.
    #[arg(long, conflicts_with = "dc")]
    pub spread: bool,
    #[command(flatten)]
    pub server: Server,
}

#[derive(Debug, Args)]
pub struct RecoverArguments {
    /// IDs of the lost nodes, as shown by `annulus status` [default: all nodes that are down].
    #[arg(value_name = "NODE")]
    pub nodes: Vec<u32>,
    /// Do not ask for confirmation. Required if stdin is not a terminal.
    #[arg(long, short)]
    pub yes: bool,
    /// Accept a recorded loss, incomplete data on a surviving node, or that linearizable keys revert
    /// while a majority of the nodes is up.
    #[arg(long)]
    pub force: bool,
    #[command(flatten)]
    pub server: Server,
}

#[derive(Debug, Args)]
pub struct WeightArguments {
    /// ID of the node, as shown by `annulus status`.
    pub node: u32,
    /// Share of the data relative to other nodes, 1 to 1000.
    #[arg(value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub weight: u32,
    /// Wait until all partitions have moved, and show the progress.
    #[arg(long)]
    pub wait: bool,
    #[command(flatten)]
    pub server: Server,
}

#[derive(Debug, Args)]
pub struct RebalanceArguments {
    /// Wait until all partitions have moved, and show the progress.
    #[arg(long)]
    pub wait: bool,
    #[command(flatten)]
    pub server: Server,
}

#[derive(Debug, Args)]
pub struct DrainArguments {
    /// ID of the node, as shown by `annulus status`.
    pub node: u32,
    /// Planned downtime. The `replace-after` timer for automatic removal starts only after this
    /// time.
    #[arg(long = "for", value_name = "TIME", required_unless_present_any = ["check", "cancel"])]
    pub time: Option<Span>,
    /// Announce the downtime, but do not stop the node.
    #[arg(long)]
    pub keep_running: bool,
    /// Drain the node even if a namespace or the metadata would lose its quorum.
    #[arg(long)]
    pub force: bool,
    /// Change nothing. Exit with code 0 if the node can be stopped safely, and with code 1 otherwise.
    #[arg(long, conflicts_with_all = ["force", "keep_running"])]
    pub check: bool,
    /// End the announced downtime of a node that was not restarted.
    #[arg(long, conflicts_with_all = ["time", "force", "keep_running", "check"])]
    pub cancel: bool,
    #[command(flatten)]
    pub server: Server,
}

#[derive(Debug, Args)]
pub struct SnapshotArguments {
    #[command(subcommand)]
    pub command: SnapshotCommand,
}

#[derive(Debug, Subcommand)]
pub enum SnapshotCommand {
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
pub struct SnapshotCreateArguments {
    /// Name of the snapshot [default: the current time, such as 2026-01-31T12-00-00Z].
    pub name: Option<String>,
    #[command(flatten)]
    pub server: Server,
}
