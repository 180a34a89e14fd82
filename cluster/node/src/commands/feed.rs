//! What `ns.list` and `status` report about change feeds.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::commands::ClusterStatus;
use crate::metadata::namespaces::Schema;
use crate::units::Span;

/// A cursor of this age needs an operator, in milliseconds. Announcements of a busy shard take up to 4 s each way.
const STALLED_MS: u64 = 10_000;

/// Adds the retentions to the reply of `ns.list`. Like quotas, they are not part of its rows.
pub(super) fn add_to_list(schema: &Schema, reply: &mut Value) {
    let retentions: BTreeMap<&str, u64> = schema
        .feeds()
        .map(|(namespace, feed)| (namespace.name.as_str(), feed.retention_ms()))
        .collect();
    if !retentions.is_empty() {
        reply["changes_ms"] = json!(retentions);
    }
}

/// The node that holds back the cursors of change feeds, and the remedy.
pub(super) fn stalled_feeds(status: &ClusterStatus) -> Option<(String, String)> {
    let lags = status.details.values().filter_map(|details| details.changes);
    let lag = lags.max().filter(|lag| lag.age_ms >= STALLED_MS)?;
    // A node that has restarted promises nothing until all members have replied, so it may only pass on a wait.
    let is_working = !status.is_down(lag.slowest_node)
        && status.details.get(&lag.slowest_node).is_some_and(|it| it.faults.is_empty());
    let down = status.nodes.iter().map(|row| row.id).find(|id| is_working && status.is_down(*id));
    let node = down.unwrap_or(lag.slowest_node);
    let age = Span(std::time::Duration::from_secs(lag.age_ms / 1000));
    let what = format!("node {node} holds back the cursor of change feeds, which is {age} old");
    Some((
        what,
        format!(
            "start node {node}, or correct its fault so that it can catch up; if it is lost: annulus replace {node}"
        ),
    ))
}
