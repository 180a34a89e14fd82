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
    /// A node that has stopped cleanly and has not returned; absent if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stopped_node: Option<u32>,
    /// A member that does not know of that stop; absent if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unaware_node: Option<u32>,
}

impl CursorLag {
    /// The greatest lag of all change feeds of a node; `None` if it serves none.
    #[must_use]
    pub fn of(node: &NodeSnapshot) -> Option<CursorLag> {
        let rows = node.shards.iter().flat_map(|shard| &shard.namespaces);
        rows.filter_map(|row| row.cursor_lag).max()
    }

    /// Adds the lags of a shard to its rows, and a row for each namespace that has none.
    pub(crate) fn add_to(rows: &mut Vec<NamespaceNumbers>, lags: BTreeMap<NamespaceId, CursorLag>) {
        for (id, lag) in lags {
            NamespaceNumbers::row_of(rows, id).cursor_lag = Some(lag);
        }
    }
}
