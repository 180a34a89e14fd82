//! Options of the commands that watch and configure nodes.

use std::ffi::OsString;
use std::path::PathBuf;

use annulus_node::units::{Size, Span};
use clap::{Args, Subcommand};

use crate::cluster::StatusArguments;
use crate::common::{Expected, Server};

#[derive(Debug, Args)]
pub struct CheckedStatusArguments {
    /// Exit with code 1 unless the cluster is in this state.
    #[arg(long, value_name = "STATE", value_enum, num_args = 0..=1, default_missing_value = "healthy")]
    pub check: Option<RequiredHealth>,
    /// With --wait, also wait until every node that is down has returned or has been replaced.
    #[arg(long, requires = "wait")]
    pub all_up: bool,
    #[command(flatten)]
    pub status: StatusArguments,
}

#[derive(Debug, Args)]
pub struct TopArguments {
    /// Refresh interval.
    #[arg(long, value_name = "TIME", default_value = "2s")]
    pub interval: Span,
    #[command(flatten)]
    pub server: Server,
}

#[derive(Debug, Args)]
pub struct ExtrasArguments {
    /// Directory to write to.
    pub dir: PathBuf,
    /// Write only the pages of `docs/reference`.
    #[cfg(feature = "uring")]
    #[arg(long, hide = true)]
    pub reference: bool,
}

#[derive(Debug, Args)]
pub struct ConformanceArguments {
    /// Run only this scenario.
    #[arg(long, value_name = "NAME")]
    pub only: Option<String>,
    /// The test program and its arguments.
    #[arg(last = true, required = true, value_name = "PROGRAM")]
    pub program: Vec<OsString>,
}

#[derive(Debug, Args)]
pub struct CompletionsArguments {
    /// The shell to generate the script for.
    #[arg(value_enum)]
    pub shell: clap_complete::Shell,
}

#[derive(Debug, Args)]
pub struct HotArguments {
    /// Number of keys and of partitions to show.
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub limit: u32,
    /// Repeat every 10 seconds.
    #[arg(long)]
    pub watch: bool,
    #[command(flatten)]
    pub server: Server,
}

#[derive(Debug, Args)]
pub struct SlowArguments {
    /// Show only what dominates the time above the 99th percentile, and what to try.
    #[arg(long)]
    pub why: bool,
    /// Number of requests and of stalls to show.
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=128))]
    pub limit: u32,
    /// Then clear the log on all nodes, so that the next call covers only later requests.
    #[arg(long)]
    pub reset: bool,
    /// Show all columns, even if the terminal is too narrow.
    #[arg(long)]
    pub wide: bool,
    #[command(flatten)]
    pub server: Server,
}

#[derive(Debug, Args)]
pub struct CompactArguments {
    /// Compact only this node, as shown by `annulus status`. By default, all nodes compact at the
    /// same time.
    #[arg(long, value_name = "ID")]
    pub node: Option<u32>,
    /// Rewrite only the tables that contain such data of this namespace, or data of a dropped or
    /// truncated one.
    #[arg(long, value_name = "NS")]
    pub ns: Option<String>,
    #[command(flatten)]
    pub server: Server,
}

#[derive(Debug, Args)]
pub struct ConfigArguments {
    #[command(subcommand)]
    pub command: ConfigCommand,
}

#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    /// Show the options of a node, and which of them can be changed at run time.
    #[command(after_help = "Examples:\n  annulus config show\n  annulus config show log-level")]
    Show(ConfigShowArguments),
    /// Change an option of a running node until its next restart or reload.
    #[command(
        after_help = "Examples:\n  annulus config set log-level debug\n  annulus config set replace-after 2h --all\n\nTo \
        make a change permanent, also add it to the configuration file."
    )]
    Set(ConfigSetArguments),
}

#[derive(Debug, Args)]
pub struct ConfigShowArguments {
    /// Print only the value of this option.
    pub name: Option<String>,
    #[command(flatten)]
    pub server: Server,
}

#[derive(Debug, Args)]
pub struct ConfigSetArguments {
    /// Name of the option.
    pub name: String,
    /// The new value, in the same form as for `annulus serve`.
    pub value: String,
    /// Change the option on all nodes, instead of only the connected node.
    #[arg(long)]
    pub all: bool,
    #[command(flatten)]
    pub server: Server,
}

/// A number such as 250k, 10M or 1200.
#[derive(Clone, Copy, Debug)]
pub struct Count(pub u64);

impl std::str::FromStr for Count {
    type Err = Expected;

    fn from_str(text: &str) -> Result<Count, Expected> {
        let units = [('k', 1_000), ('M', 1_000_000), ('G', 1_000_000_000)];
        let unit =
            units.iter().find_map(|(unit, factor)| Some((text.strip_suffix(*unit)?, *factor)));
        let (number, factor) = unit.unwrap_or((text, 1));
        let number = number.trim().parse::<u64>().ok().and_then(|it| it.checked_mul(factor));
        number.map(Count).ok_or(Expected("a number such as 250k or 10M"))
    }
}

/// The workload of a planned cluster, and the hardware of its nodes.
#[derive(Debug, Args)]
pub struct PlanArguments {
    /// Estimate how many nodes a workload needs, instead of checking this host.
    #[arg(long)]
    pub plan: bool,
    /// Total reads per second.
    #[arg(long, value_name = "N", requires = "plan", default_value = "100k")]
    pub reads: Count,
    /// Total writes per second.
    #[arg(long, value_name = "N", requires = "plan", default_value = "10k")]
    pub writes: Count,
    /// Total size of all keys and values, before replication.
    #[arg(long, value_name = "SIZE", requires = "plan", default_value = "1TB")]
    pub data: Size,
    /// Average size of a key and its value.
    #[arg(long, value_name = "SIZE", requires = "plan", default_value = "1KiB")]
    pub record: Size,
    /// Number of replicas of each key.
    #[arg(long, value_name = "N", requires = "plan", default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=16))]
    pub copies: u8,
    /// Assume that clients pipeline their requests.
    #[arg(long, requires = "plan")]
    pub pipelined: bool,
    /// CPU cores per node.
    #[arg(long, value_name = "N", requires = "plan", default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..))]
    pub node_cores: u32,
    /// Value of the `memory` option on each node, usually 3/4 of its RAM.
    #[arg(long, value_name = "SIZE", requires = "plan", default_value = "64GiB")]
    pub node_memory: Size,
    /// Disk capacity per node.
    #[arg(long, value_name = "SIZE", requires = "plan", default_value = "4TB")]
    pub node_disk: Size,
    /// Logical sector size of the disks, 512 or 4096.
    #[arg(long, value_name = "SIZE", requires = "plan", default_value = "512")]
    pub node_sector_size: Size,
    /// Random 4 KiB disk reads per second per node.
    #[arg(long, value_name = "N", requires = "plan", default_value = "500k")]
    pub node_disk_reads: Count,
    /// Disk writes per node in bytes per second, sustained over the lifetime of the disks.
    #[arg(long, value_name = "SIZE", requires = "plan", default_value = "1GB")]
    pub node_disk_writes: Size,
    /// Outgoing network bandwidth per node, in bytes per second.
    #[arg(long, value_name = "SIZE", requires = "plan", default_value = "1200MB")]
    pub node_network: Size,
}

/// What `status --check` requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum RequiredHealth {
    /// All nodes work. This is the default.
    Healthy,
    /// The cluster is healthy or degraded, so requests succeed.
    Available,
    /// The scheduled backups and the archive are up to date, and fail on no node.
    Backups,
}
