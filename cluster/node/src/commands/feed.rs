//! What `ns.list` and `status` report about change feeds.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::commands::ClusterStatus;
use crate::health::Fault;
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
    let lags = || status.details.values().filter_map(|details| details.changes);
    let lag = lags().max().filter(|lag| lag.age_ms >= STALLED_MS)?;
    // A node that has crashed or is new promises nothing until all members have replied, so it may only pass on a wait.
    let is_wait =
        |fault| matches!(fault, Fault::Incomplete | Fault::AwaitingNodes | Fault::NoMetadata);
    let is_working = !status.is_down(lag.slowest_node)
        && status.details.get(&lag.slowest_node).is_some_and(|it| it.faults.iter().all(is_wait));
    let down = status.nodes.iter().map(|row| row.id).find(|id| is_working && status.is_down(*id));
    let node = down.unwrap_or(lag.slowest_node);
    let stopped = lags().filter(|it| it.stopped_node == Some(node)).map(|it| it.unaware_node).max();
    let cause = match stopped {
        None => String::new(),
        Some(Some(other)) => {
            format!(": it was stopped cleanly, but node {other} has crashed or joined since")
        }
        Some(None) => {
            ": it was stopped cleanly, but the members or the partitions have changed since"
                .to_owned()
        }
    };
    let age = Span(std::time::Duration::from_secs(lag.age_ms / 1000));
    let what =
        format!("node {node} holds back the cursor of change feeds, which is {age} old{cause}");
    let remedy = if status.is_down(node) {
        format!("start node {node}; if it is lost: annulus replace {node}")
    } else if status.details.get(&node).is_some_and(|it| it.faults.breakdown().is_some()) {
        format!("correct the fault of node {node}")
    } else {
        format!(
            "after a restart of any node, wait a minute; otherwise check the log of node {node}"
        )
    };
    Some((
        what,
        format!("{remedy}. To read an lww feed without it: annulus changes --allow-missing-nodes"),
    ))
}

impl ClusterStatus {
    /// The warning for a join, a split, or the removal of the node `removed`, if cursors pass another node only
    /// because that node has stopped cleanly.
    #[doc(hidden)]
    #[must_use]
    pub fn feed_warning(&self, removed: Option<u32>) -> Option<String> {
        let stopped = self.details.values().filter_map(|details| details.changes?.stopped_node);
        let node = stopped.filter(|node| Some(*node) != removed).min()?;
        Some(format!(
            "warning: node {node} is stopped, so a change of the members or a split makes the cursors of change feeds \
             and `as_of` wait until it returns; start node {node}"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Node 3 is down. Node 1 reports this lag, and node 2 is incomplete.
    fn status(lag: &Value) -> ClusterStatus {
        let row = |id: u32, state: &str| json!({ "id": id, "dc": "", "rack": "", "state": state, "weight": 100, "partitions": 8 });
        let nodes = [row(1, "up"), row(2, "up"), row(3, "down")];
        let reply = json!({ "cluster": "c", "nodes": nodes, "level": 4, "partitions_left": 0, "partitions_moved": 0 });
        let mut status: ClusterStatus = serde_json::from_value(reply).unwrap();
        status.details.entry(1).or_default().changes = serde_json::from_value(lag.clone()).unwrap();
        let faults = &mut status.details.entry(2).or_default().faults;
        *faults = faults.with(Fault::Incomplete, true);
        status
    }

    #[test]
    fn stall_after_a_clean_stop_names_the_stopped_node_and_the_cause() {
        let mut lag = json!({ "age_ms": 60_000, "slowest_node": 2, "stopped_node": 3 });
        let (what, remedy) = stalled_feeds(&status(&lag)).unwrap();
        assert!(what.starts_with("node 3 ") && what.ends_with("have changed since"), "{what}");
        assert!(remedy.starts_with("start node 3;"), "{remedy}");
        lag["unaware_node"] = json!(2);
        let (what, _) = stalled_feeds(&status(&lag)).unwrap();
        assert!(what.ends_with("node 2 has crashed or joined since"), "{what}");
    }

    #[test]
    fn stall_does_not_advise_replacing_a_running_node() {
        let mut status = status(&json!({ "age_ms": 13_000, "slowest_node": 2 }));
        status.reply.nodes.pop();
        let (what, remedy) = stalled_feeds(&status).unwrap();
        assert!(what.starts_with("node 2 ") && !remedy.contains("replace"), "{what}: {remedy}");
    }

    #[test]
    fn change_of_the_members_warns_while_another_node_is_stopped() {
        let stopped = status(&json!({ "age_ms": 0, "slowest_node": 2, "stopped_node": 3 }));
        assert!(stopped.feed_warning(Some(2)).unwrap().ends_with("start node 3"));
        assert_eq!(stopped.feed_warning(Some(3)), None);
        assert_eq!(status(&json!({ "age_ms": 0, "slowest_node": 2 })).feed_warning(None), None);
    }
}
