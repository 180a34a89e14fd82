//! Arguments of the commands that a container engine or Kubernetes runs.

use std::path::PathBuf;

use annulus_node::units::Span;
use clap::{Args, ValueEnum};

use crate::common::Server;

#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum Probe {
    /// The node can serve clients.
    Ready,
    /// The node's shards and disk work.
    Health,
    /// The cluster keeps its quorums without the node.
    SafeToStop,
}

#[derive(Debug, Args)]
pub struct ProbeArguments {
    /// What to check.
    #[arg(value_enum, default_value = "ready")]
    pub probe: Probe,
    /// The node's option `admin-listen` [default: 127.0.0.1:7303].
    #[arg(long, env = "ANNULUS_ADMIN_LISTEN", value_name = "H:P")]
    pub admin_listen: Option<String>,
    /// The node's configuration file, if that sets `admin-listen`.
    #[arg(long, env = "ANNULUS_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct PreStopArguments {
    /// Name of the pod.
    #[arg(long, env = "POD_NAME", value_name = "NAME")]
    pub pod: PodName,
    /// Data directory of the pod's node.
    #[arg(long, env = "ANNULUS_DATA_DIR", value_name = "DIR", value_parser = crate::common::primary_dir())]
    pub data_dir: PathBuf,
    /// Planned downtime of a restart, as for `annulus drain`.
    #[arg(long = "for", value_name = "TIME", default_value = "10m")]
    pub time: Span,
    /// How long to wait until the cluster permits the stop or the decommissioning. Moving the data
    /// has no time limit.
    #[arg(long, value_name = "TIME", default_value = "1h")]
    pub wait: Span,
    #[command(flatten)]
    pub server: Server,
}

/// The name of a pod of a StatefulSet: `SET-ORDINAL`.
#[derive(Clone, Debug)]
pub struct PodName {
    pub set: String,
    pub ordinal: u64,
}

#[derive(Debug, thiserror::Error)]
#[error("expected the name of a StatefulSet's pod, such as annulus-0")]
pub struct InvalidPodName;

impl std::str::FromStr for PodName {
    type Err = InvalidPodName;

    fn from_str(text: &str) -> Result<PodName, InvalidPodName> {
        let is_plain = text.bytes().all(|it| it.is_ascii_alphanumeric() || b"-.".contains(&it));
        let (set, ordinal) = text.rsplit_once('-').filter(|_| is_plain).ok_or(InvalidPodName)?;
        Ok(PodName { set: set.to_owned(), ordinal: ordinal.parse().map_err(|_| InvalidPodName)? })
    }
}
