//! Options of the commands that watch and configure nodes.

use std::path::PathBuf;

use annulus_node::units::{Size, Span};
use clap::{Args, Subcommand};

use crate::cli::arguments::Server;

#[derive(Debug, Args)]
pub(crate) struct TopArguments {
    /// Time between two looks.
    #[arg(long, value_name = "TIME", default_value = "2s")]
    pub(crate) interval: Span,
    #[command(flatten)]
    pub(crate) server: Server,
}

#[derive(Debug, Args)]
pub(crate) struct ExtrasArguments {
    /// Directory to write to.
    pub(crate) dir: PathBuf,
}

#[derive(Debug, Args)]
pub(crate) struct HotArguments {
    /// Number of keys and of partitions to show.
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub(crate) limit: u32,
    /// Show it again every ten seconds.
    #[arg(long)]
    pub(crate) watch: bool,
    #[command(flatten)]
    pub(crate) server: Server,
}

#[derive(Debug, Args)]
pub(crate) struct ConfigArguments {
    #[command(subcommand)]
    pub(crate) command: ConfigCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    /// Show the options of a node: their values, and which of them change while it runs.
    #[command(after_help = "Examples:\n  annulus config show\n  annulus config show log-level")]
    Show(ConfigShowArguments),
    /// Change an option of a running node, until its next start or reload.
    #[command(
        after_help = "Examples:\n  annulus config set log-level debug\n  annulus config set replace-after 2h --all\n\nTo \
        keep a change, write it into the configuration file too."
    )]
    Set(ConfigSetArguments),
}

#[derive(Debug, Args)]
pub(crate) struct ConfigShowArguments {
    /// Only this option: prints its value alone.
    pub(crate) name: Option<String>,
    #[command(flatten)]
    pub(crate) server: Server,
}

#[derive(Debug, Args)]
pub(crate) struct ConfigSetArguments {
    /// The option.
    pub(crate) name: String,
    /// Its value, as on the command line of `serve`.
    pub(crate) value: String,
    /// Change it on all nodes, not only on the one that is asked.
    #[arg(long)]
    pub(crate) all: bool,
    #[command(flatten)]
    pub(crate) server: Server,
}

/// A number such as 250k, 10M or 1200.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Count(pub(crate) u64);

impl std::str::FromStr for Count {
    type Err = String;

    fn from_str(text: &str) -> Result<Count, String> {
        let units = [('k', 1_000), ('M', 1_000_000), ('G', 1_000_000_000)];
        let unit =
            units.iter().find_map(|(unit, factor)| Some((text.strip_suffix(*unit)?, *factor)));
        let (number, factor) = unit.unwrap_or((text, 1));
        let number = number.trim().parse::<u64>().ok().and_then(|it| it.checked_mul(factor));
        number
            .map(Count)
            .ok_or_else(|| format!("`{text}` is no number; write for example 250k or 10M"))
    }
}

/// What a cluster is to do, and what its nodes have.
#[derive(Debug, Args)]
pub(crate) struct PlanArguments {
    /// Tell how many nodes a load needs instead of checking this host; the options below describe both.
    #[arg(long)]
    pub(crate) plan: bool,
    /// Reads a second of all clients.
    #[arg(long, value_name = "N", requires = "plan", default_value = "100k")]
    pub(crate) reads: Count,
    /// Writes a second of all clients.
    #[arg(long, value_name = "N", requires = "plan", default_value = "10k")]
    pub(crate) writes: Count,
    /// Size of all keys and values, one copy.
    #[arg(long, value_name = "SIZE", requires = "plan", default_value = "1TB")]
    pub(crate) data: Size,
    /// Size of a key with its value.
    #[arg(long, value_name = "SIZE", requires = "plan", default_value = "1KiB")]
    pub(crate) record: Size,
    /// Copies of each record.
    #[arg(long, value_name = "N", requires = "plan", default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=16))]
    pub(crate) copies: u8,
    /// Clients have many requests in flight on each connection.
    #[arg(long, requires = "plan")]
    pub(crate) pipelined: bool,
    /// Cores of a node.
    #[arg(long, value_name = "N", requires = "plan", default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) node_cores: u32,
    /// Memory of a node.
    #[arg(long, value_name = "SIZE", requires = "plan", default_value = "64GiB")]
    pub(crate) node_memory: Size,
    /// Size of a node's disks.
    #[arg(long, value_name = "SIZE", requires = "plan", default_value = "4TB")]
    pub(crate) node_disk: Size,
    /// Random reads of 4 KiB a second that a node's disks can do.
    #[arg(long, value_name = "N", requires = "plan", default_value = "500k")]
    pub(crate) node_disk_reads: Count,
    /// What a node's disks can write in a second, as long as they live.
    #[arg(long, value_name = "SIZE", requires = "plan", default_value = "1GB")]
    pub(crate) node_disk_writes: Size,
    /// What a node can send in a second.
    #[arg(long, value_name = "SIZE", requires = "plan", default_value = "1200MB")]
    pub(crate) node_network: Size,
}
