//! The `EXCLUDED` file: another node has reported that this node was removed, or that its data directory is a copy.
//!
//! Invariant: once the file exists, the directory opens only with `--standalone`. Several such directories could
//! otherwise form a majority and serve old data whenever the node that knows better is down.

use std::path::{Path, PathBuf};

use annulus_cluster::NodeId;

use crate::error::NodeError;
use annulus_config::durable;

/// Name of the file in the data directory.
pub(crate) const FILE_NAME: &str = "EXCLUDED";

/// Why a data directory may not take part in its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exclusion {
    Removed,
    /// This node has seen a later state than the directory has.
    Copy(NodeId),
}

impl Exclusion {
    /// The exclusion that an earlier start has stored.
    pub(crate) fn load(dir: &Path) -> Result<Option<Exclusion>, NodeError> {
        let path = dir.join(FILE_NAME);
        let text = match std::fs::read_to_string(&path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            read => read.map_err(NodeError::file(&path))?,
        };
        let by = text.trim().strip_prefix("copy ").and_then(|by| by.parse().ok());
        Ok(Some(by.map_or(Exclusion::Removed, |by| Exclusion::Copy(NodeId(by)))))
    }

    /// Stores the exclusion. A failure is only logged, because the process ends either way.
    pub(crate) fn record(self, dirs: &[&Path]) {
        let text = match self {
            Exclusion::Removed => "removed\n".to_owned(),
            Exclusion::Copy(by) => format!("copy {by}\n"),
        };
        for dir in dirs {
            if let Err(error) = durable::replace(dir, FILE_NAME, text.as_bytes(), durable::READABLE)
            {
                tracing::warn!(%error, "cannot mark the data directory as excluded from its cluster");
            }
        }
    }

    /// The error with which the node `own` ends. `dirs` are as for [`refusal`].
    pub(crate) fn error(self, dirs: &[PathBuf], own: NodeId) -> NodeError {
        match self {
            Exclusion::Removed => NodeError::Removed { dir: dirs[0].clone(), node: own },
            Exclusion::Copy(by) => {
                refusal(dirs, own, &format!("node {by} has seen a later state of the node"))
            }
        }
    }
}

/// The error for a copy. `dirs` is the drive of the shard that was refused, or all drives if that is unknown.
pub(crate) fn refusal(dirs: &[PathBuf], node: NodeId, reason: &str) -> NodeError {
    let list = Vec::from_iter(dirs.iter().map(|dir| dir.display().to_string())).join(", ");
    let dirs = if dirs.len() > 1 { format!("at least one of {list}") } else { list };
    NodeError::Copy { dirs, node, reason: reason.to_owned() }
}
