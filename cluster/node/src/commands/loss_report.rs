//! Recorded losses as `status` and `recover` show them.
//!
//! Invariant: pure. A report names only namespaces that still exist.

use std::fmt;

use annulus_engine::model::timestamp::EPOCH_UNIX_MICROS;
use serde::{Deserialize, Serialize};

use crate::metadata::namespaces::Schema;
use crate::metadata::namespaces::losses::LossCause;

/// Most namespaces that the text of a report names.
const NAMED_MAX: usize = 8;

/// A part of the data in which acknowledged writes may have been lost.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LossReport {
    /// Why.
    pub cause: LossCause,
    /// The nodes that may have had the writes.
    pub nodes: Vec<u32>,
    /// The namespaces with keys in that part.
    pub namespaces: Vec<String>,
    /// When the loss was found, in milliseconds since the Unix epoch.
    pub found_at_ms: u64,
    /// The schema epoch in which its last part was recorded. Accepting the loss does not change it.
    #[serde(default)]
    pub epoch: u64,
    /// Whether an operator has accepted it.
    pub is_accepted: bool,
}

impl LossReport {
    pub(crate) fn all(schema: &Schema) -> Vec<LossReport> {
        let reports = schema.losses().iter().map(|loss| LossReport {
            cause: loss.cause,
            nodes: loss.nodes.iter().map(|it| it.0).collect(),
            namespaces: schema
                .iter()
                .filter(|it| loss.affects(it))
                .map(|it| it.name.clone())
                .collect(),
            found_at_ms: loss.found_at.0.saturating_add(EPOCH_UNIX_MICROS) / 1000,
            epoch: loss.epoch,
            is_accepted: loss.is_accepted,
        });
        reports.collect()
    }

    /// What an operator can do about it.
    pub(crate) fn remedy(&self) -> &'static str {
        match self.cause {
            LossCause::DamagedSoleReplica => {
                "restore a backup, or give up the unreadable keys and accept the loss: annulus recover --force"
            }
            _ => {
                "restore the last exact backup into a new cluster if you need those writes. To continue without them, \
                 start every node and accept the loss: annulus recover --force"
            }
        }
    }
}

impl fmt::Display for LossReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cause = match self.cause {
            LossCause::DamagedReplicas | LossCause::DamagedHints => {
                "their copies were damaged or lost"
            }
            LossCause::DamagedSoleReplica => "their only replica is damaged",
            LossCause::LostDrives => "a majority of their replicas was lost",
        };
        let mut names: Vec<String> =
            self.namespaces.iter().take(NAMED_MAX).map(|it| format!("`{it}`")).collect();
        if self.namespaces.len() > NAMED_MAX {
            names.push(format!("{} more", self.namespaces.len() - NAMED_MAX));
        }
        if names.is_empty() {
            names.push("dropped namespaces".to_owned());
        }
        let nodes: Vec<String> = self.nodes.iter().map(u32::to_string).collect();
        let subject = if nodes.len() == 1 { "node" } else { "nodes" };
        write!(
            f,
            "acknowledged writes to {} may be lost, because {cause} ({subject} {})",
            names.join(", "),
            nodes.join(", ")
        )
    }
}
