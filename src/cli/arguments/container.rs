//! Arguments of the commands that a container engine or Kubernetes runs.

use std::path::PathBuf;

use annulus_node::units::Span;
use clap::{Args, ValueEnum};

use crate::cli::arguments::Server;
use crate::cli::pre_stop::PodName;

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Probe {
    /// The node can serve clients.
    Ready,
    /// The node's shards and disk work.
    Health,
    /// The cluster keeps its quorums without the node.
    SafeToStop,
}

#[derive(Debug, Args)]
pub(crate) struct ProbeArguments {
    /// What to check.
    #[arg(value_enum, default_value = "ready")]
    pub(crate) probe: Probe,
    /// The node's option `admin-listen` [default: 127.0.0.1:7303].
    #[arg(long, env = "ANNULUS_ADMIN_LISTEN", value_name = "H:P")]
    pub(crate) admin_listen: Option<String>,
    /// The node's configuration file, if that sets `admin-listen`.
    #[arg(long, env = "ANNULUS_CONFIG", value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct PreStopArguments {
    /// Name of the pod.
    #[arg(long, env = "POD_NAME", value_name = "NAME")]
    pub(crate) pod: PodName,
    /// Data directory of the pod's node.
    #[arg(long, env = "ANNULUS_DATA_DIR", value_name = "DIR", value_parser = super::primary_dir())]
    pub(crate) data_dir: PathBuf,
    /// Planned downtime of a restart, as for `annulus drain`.
    #[arg(long = "for", value_name = "TIME", default_value = "10m")]
    pub(crate) time: Span,
    /// How long to wait until the cluster permits the stop or the decommissioning. Moving the data
    /// has no time limit.
    #[arg(long, value_name = "TIME", default_value = "1h")]
    pub(crate) wait: Span,
    #[command(flatten)]
    pub(crate) server: Server,
}
