//! Arguments of the commands that run, check or inspect a node.

#[cfg(feature = "uring")]
use std::ffi::OsString;
use std::path::PathBuf;

use annulus_node::units::Span;
use clap::Args;

use crate::operate::PlanArguments;
use annulus_config::Flags;

#[derive(Debug, Args)]
pub struct InitArguments {
    /// The node's data directory [default: ./annulus-data].
    #[arg(long, env = "ANNULUS_DATA_DIR", value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// The node's configuration file, if that sets `data-dir`.
    #[arg(long, env = "ANNULUS_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Do not create a cluster. Confirm instead that this node's data is lost, so that the node
    /// replaces itself. Only a data directory on the root file system requires this.
    #[arg(long)]
    pub replace: bool,
    /// How long to wait for this node and for the other nodes in `join`.
    #[arg(long, value_name = "TIME", default_value = "1m")]
    pub wait: Span,
}

/// Options of `dev`.
#[cfg(feature = "uring")]
#[derive(Clone, Debug, Args)]
pub struct DevArguments {
    /// Number of nodes.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=16))]
    pub nodes: u32,
    /// Number of data centres to spread the nodes over. They are named dc1, dc2, and so on.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=8))]
    pub dcs: u32,
    /// Simulated round-trip time between data centres.
    #[arg(long, value_name = "TIME")]
    pub wan_delay: Option<Span>,
    /// Directory for the data and logs of all nodes.
    #[arg(long, value_name = "DIR", default_value = "./annulus-dev")]
    pub data_dir: PathBuf,
    /// First port of the first node.
    #[arg(long, value_name = "PORT", default_value_t = 7401)]
    pub base_port: u16,
    /// Stop node I of the running cluster.
    #[arg(long, value_name = "I", conflicts_with = "start")]
    pub stop: Option<u32>,
    /// Restart node I of the running cluster.
    #[arg(long, value_name = "I")]
    pub start: Option<u32>,
    /// Add nodes under load, up to this total, and remove them when they are idle.
    #[arg(long, value_name = "NODES")]
    pub scale: Option<u32>,
    /// Add a node to the running cluster.
    #[arg(long, conflicts_with_all = ["start", "stop", "remove"])]
    pub add: bool,
    /// Remove the node that was added last from the running cluster.
    #[arg(long, conflicts_with_all = ["start", "stop"])]
    pub remove: bool,
    /// Additional `serve` options for every node, after `--`.
    #[arg(last = true, value_name = "SERVE OPTIONS")]
    pub serve: Vec<OsString>,
}

#[cfg(feature = "uring")]
#[derive(Debug, Args)]
pub struct ServeArguments {
    /// Configuration file in TOML format. Its keys are the names of the node options.
    #[arg(long, env = "ANNULUS_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Start even if acknowledged records in the commit log are unreadable. Applies to this start
    /// only.
    ///
    /// The node keeps the readable records, logs and counts the others, and saves the damaged files as
    /// `log/*.log.damaged`. A single node may then return an older value of a key. A node in a
    /// cluster does not serve the affected data until the other nodes have rebuilt it.
    /// The option also accepts an inexact repair of a manifest that an earlier release has damaged,
    /// and replaces the shards of a missing drive with empty ones.
    #[arg(long)]
    pub accept_loss: bool,
    /// Open a copy of a data directory, such as a snapshot, as a standalone node.
    ///
    /// The node serves the copied data and never contacts the original cluster. No other node can
    /// join it. The change is permanent: never use this option on the directory of a node that
    /// should stay in its cluster.
    #[arg(long)]
    pub standalone: bool,
    /// Also support the next version of the protocols, as the next release would: to test upgrades of a
    /// cluster with two versions.
    #[arg(long, env = "ANNULUS_SPEAK_NEXT", value_parser = clap::builder::FalseyValueParser::new(),
        hide = true)]
    pub speak_next: bool,
    #[command(flatten)]
    pub flags: Flags,
}

#[derive(Debug, Args)]
pub struct DoctorArguments {
    #[command(flatten)]
    pub plan: PlanArguments,
    /// Configuration file (TOML), as for `serve`.
    #[arg(long, env = "ANNULUS_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Print the result as JSON.
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub flags: Flags,
}

#[derive(Debug, Args)]
pub struct InspectArguments {
    /// A data directory, a file or subdirectory in it, or a list of drives as in `data-dir`.
    pub path: PathBuf,
    /// Verify every checksum. The exit code is 1 if damage is found.
    #[arg(long)]
    pub verify: bool,
    /// Print JSON, one document per line.
    #[arg(long)]
    pub json: bool,
    /// Also print records, even for directories.
    #[arg(long)]
    pub records: bool,
}
