//! How far the cursors of change feeds are behind the present.

use std::collections::BTreeMap;

use annulus_engine::model::NamespaceId;
use serde::{Deserialize, Serialize};

use crate::metrics::{NamespaceNumbers, NodeSnapshot};

/// The age of the newest cursor that a node can issue for all its partitions of a namespace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CursorLag {
    /// The age, in milliseconds.
    pub age_ms: u64,
    /// The node for which the cursor waits.
    pub slowest_node: u32,
}

impl CursorLag {
    /// Adds the lags of a shard to its rows, and a row for each namespace that has none.
    pub(crate) fn add_to(rows: &mut Vec<NamespaceNumbers>, lags: BTreeMap<NamespaceId, CursorLag>) {
        for (id, lag) in lags {
            let at = rows.iter().position(|row| row.id == id.0).unwrap_or_else(|| {
                rows.push(NamespaceNumbers::default());
                rows.len() - 1
            });
            (rows[at].id, rows[at].cursor_lag) = (id.0, Some(lag));
        }
    }
}

impl NodeSnapshot {
    /// The greatest lag of all change feeds; `None` if this node serves none.
    #[must_use]
    pub fn cursor_lag(&self) -> Option<CursorLag> {
        self.shards
            .iter()
            .flat_map(|shard| &shard.namespaces)
            .filter_map(|row| row.cursor_lag)
            .max()
    }
}
