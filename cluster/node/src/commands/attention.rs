//! What of a cluster needs an operator, and what mends it: for `annulus status`, `annulus top` and the console.
//!
//! Invariant: pure; each line names the cause and a remedy.

mod drives;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::commands::feed::stalled_feeds;
use crate::commands::quota::reached_quotas;
use crate::commands::recovery::{ADD_NODE, Membership};
use crate::commands::{ClusterStatus, NodeDetails, NodeRow, NodeState, StatusReply};
use crate::health::Fault;
use crate::metrics::NodeSnapshot;
use crate::units::{Size, off_by};

/// Something that needs an operator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attention {
    /// What is the matter.
    pub what: String,
    /// What to do, as a rule a command.
    pub remedy: String,
}

impl Attention {
    fn new(what: impl Into<String>, remedy: impl Into<String>) -> Attention {
        Attention { what: what.into(), remedy: remedy.into() }
    }
}

/// The remedy for a node that is down, if the nodes run a release that does not report what is possible.
fn earlier_remedy(node: &NodeRow) -> String {
    format!(
        "start it; if it will not come back and a majority of the nodes is up: annulus replace {}",
        node.id
    )
}

/// `None` for faults that need no operator, or that the node's row shows in more detail.
fn of_fault(id: u32, fault: Fault) -> Option<Attention> {
    let remedy = match fault {
        Fault::ShardStalled => "read its log, and restart it if the shard does not recover",
        Fault::DiskStalled => {
            "check its disk (dmesg), and stop the node if the disk does not recover"
        }
        Fault::DiskFailed => "read its log, and check its disk: dmesg, smartctl -a",
        Fault::DiskSlow => "check its disk and what else uses it: iostat -x 1, smartctl -a",
        Fault::Incomplete => {
            "keep all other nodes running, with correct clocks, until it has caught up"
        }
        Fault::Damaged => {
            "wait for the rebuild from other replicas, or restore a backup if there are none. The rebuild can require \
             that all nodes are up, and that `annulus finalize` has completed an upgrade"
        }
        Fault::MajorityLost => {
            "their linearizable keys are unavailable, because they could revert. Start any stopped node that still \
             has its data. One of several drives cannot return once its replacement has begun to copy; open a copy of \
             it to export its keys. An archive may also have older writes, and can be restored into a new cluster. To \
             continue with this cluster's data, accept the loss: annulus recover --force"
        }
        Fault::ReplicasLost => {
            "check the mounts of all nodes, and restart them with their original drives. If those drives are lost, \
             accept the loss of their keys: annulus recover --force"
        }
        Fault::MetadataOutdated => {
            "it refuses clients until it can write to its data directory; free space on its disk"
        }
        Fault::DiskFull
        | Fault::Behind
        | Fault::Conflict
        | Fault::AwaitingNodes
        | Fault::DiskLow
        | Fault::ClockWrong
        | Fault::Stopping
        | Fault::RebuildPending
        | Fault::NoMetadata => {
            return None;
        }
    };
    Some(Attention::new(format!("node {id} has {}", fault.description()), remedy))
}

fn of_node(
    node: &NodeRow,
    all_details: &BTreeMap<u32, NodeDetails>,
    remedy_for_down: impl Fn(&NodeRow) -> Option<String>,
) -> Vec<Attention> {
    let details = all_details.get(&node.id);
    let (id, faults) = (node.id, details.map(|it| it.faults).unwrap_or_default());
    let is_drained = details.is_some_and(|it| it.is_drained);
    // Such a node does not catch up by itself.
    let is_stuck = faults
        .iter()
        .any(|it| matches!(it, Fault::MajorityLost | Fault::ReplicasLost | Fault::AwaitingNodes));
    let others = all_details.iter().filter(|(other, _)| **other != id);
    let incomplete = details.filter(|_| faults.contains(Fault::Incomplete));
    let awaited = incomplete
        .and_then(|it| others.clone().find(|other| drives::needs_failed_drive(it, other.1)));
    let failed_drives = || details.into_iter().flat_map(|it| &it.drives).filter(|it| it.has_failed);
    let shown = faults.iter().filter(|fault| match fault {
        // The entry of a skipped drive has the exact reason.
        Fault::DiskFailed => {
            failed_drives().next().is_none() || failed_drives().any(|it| it.skip_reason.is_none())
        }
        Fault::Incomplete => !is_stuck && awaited.is_none() && !faults.contains(Fault::DiskFailed),
        // A single node waits for its drive instead.
        Fault::ReplicasLost | Fault::MajorityLost => {
            all_details.len() > 1
                || failed_drives().all(|it| it.skip_reason.is_none() || it.shards.is_empty())
        }
        // Nothing can be rebuilt on a failed disk.
        Fault::Damaged => !faults.contains(Fault::DiskFailed),
        // Its remedy is for a full disk.
        Fault::MetadataOutdated => faults.breakdown().is_none(),
        _ => true,
    });
    let mut found: Vec<Attention> = shown.filter_map(|it| of_fault(id, it)).collect();
    if let Some((other, _)) = awaited.filter(|_| !is_stuck) {
        found.push(Attention::new(
            format!("node {id} has {}", Fault::Incomplete.description()),
            format!("the failed drive of node {other} has some of the same partitions. Repair that drive if you can, \
                 because it may have the only copy of some writes; otherwise replace it"),
        ));
    }
    found.extend(details.into_iter().flat_map(|it| drives::of_failed(id, it, others.clone())));
    if details.and_then(|it| it.backup.as_ref()).is_some_and(|it| it.awaits_archive)
        && awaited.is_none()
    {
        found.push(Attention::new(
            format!("node {id} is not ready, because the archive does not include it yet"),
            "keep the other nodes running meanwhile, or the archive may have a gap",
        ));
    }
    if details.is_some_and(|it| it.lacks_connections) {
        found.push(Attention::new(
            format!("node {id} refuses new clients, because it has too many connections"),
            "find the application that leaks connections, set `idle-timeout`, or raise `connections-max`",
        ));
    }
    let blocker = details.and_then(|it| it.removal_blocker.as_ref());
    let kept = blocker.map(|why| format!("is not removed automatically: {why}"));
    if let Some(kept) = kept.as_ref().filter(|_| node.state() != NodeState::Down) {
        let remedy = format!("repair it; if its data is lost: annulus replace {id}");
        found.push(Attention::new(format!("node {id} {kept}"), remedy));
    }
    match node.state() {
        NodeState::Up if is_drained => found.push(Attention::new(
            format!("node {id} is drained, but still running"),
            format!("restart it, or cancel the downtime: annulus drain {id} --cancel"),
        )),
        NodeState::Down | NodeState::Unreachable if is_drained => found.push(Attention::new(
            format!("node {id} is drained"),
            "start it when the maintenance is done",
        )),
        NodeState::Slow => found.push(Attention::new(
            format!("node {id} did not report its status within 1 s"),
            "check its load and its log",
        )),
        NodeState::Down => found.push(Attention::new(
            format!(
                "node {id} is down{}",
                kept.map(|it| format!(", and {it}")).unwrap_or_default()
            ),
            remedy_for_down(node).unwrap_or_else(|| earlier_remedy(node)),
        )),
        NodeState::Unreachable => found.push(Attention::new(
            format!("node {id} cannot be reached from this node, but another node reaches it"),
            "check the network between the two nodes",
        )),
        _ => {}
    }
    if let Some(level) = node.disk_level.as_deref().filter(|level| *level != "ok") {
        let what = match level {
            "pace" => "is nearly full, writes are slowed down",
            _ => "is full, new data is refused",
        };
        let remedy = format!("delete data, free space, or add a node: {ADD_NODE}");
        let fullest = details.and_then(|it| {
            it.drives.iter().filter(|drive| !drive.has_failed).min_by_key(|drive| drive.free_bytes)
        });
        let disk =
            fullest.map_or("disk".to_owned(), |it| format!("drive {}", it.dir.escape_debug()));
        found.push(Attention::new(format!("the {disk} of node {id} {what}"), remedy));
    }
    if let Some(off) = node.clock_off_us.filter(|off| *off != 0) {
        found.push(Attention::new(
            format!(
                "the clock of node {id} is {}: the node refuses writes until the clock is corrected",
                off_by(off)
            ),
            "correct the clock on that host: chronyc makestep. If it is right, start the nodes that are down",
        ));
    }
    if let (Some(bytes), Some(most)) = (node.hint_bytes, node.hint_bytes_max)
        && most > 0
        && bytes > most / 2
    {
        found.push(Attention::new(
            format!("node {id} has used over half of its hint quota for nodes that are down"),
            "start or replace those nodes: annulus status",
        ));
    }
    found
}

/// `None` if all nodes accept values of the same size from clients.
fn of_value_limits(details: &BTreeMap<u32, NodeDetails>) -> Option<Attention> {
    let limits = || details.iter().filter_map(|(id, it)| Some((it.value_size_max?, id)));
    let ((low, low_node), (high, high_node)) = (limits().min()?, limits().max()?);
    let what = format!(
        "node {low_node} refuses values that other nodes accept, because `value-size-max` is {} there and {} on node \
         {high_node}",
        Size(low.into()),
        Size(high.into())
    );
    (low < high).then(|| Attention::new(what, "restart the nodes with the same value"))
}

/// One entry for each option whose value differs between the nodes that report it.
fn of_common_options(details: &BTreeMap<u32, NodeDetails>) -> Vec<Attention> {
    let mut first = BTreeMap::new();
    let mut found = BTreeMap::new();
    for (id, details) in details {
        for (option, value) in &details.common_options {
            let (first_id, first_value) = *first.entry(option).or_insert((id, value));
            if value != first_value {
                found.entry(option).or_insert_with(|| {
                    format!(
                        "`{option}` is {first_value} on node {first_id}, but {value} on node {id}"
                    )
                });
            }
        }
    }
    found
        .into_values()
        .map(|what| Attention::new(what, "set the same value on all nodes"))
        .collect()
}

impl ClusterStatus {
    /// What needs an operator, the most urgent first.
    #[must_use]
    pub fn attention(&self) -> Vec<Attention> {
        // All nodes usually have the same target, and so the same error.
        let mut errors = BTreeSet::new();
        let backups = self.details.iter().filter_map(|(id, details)| {
            let error = details.backup_error.as_ref().filter(|error| errors.insert(*error))?;
            Some(Attention::new(format!("backups fail on node {id}"), error))
        });
        let outdated = self.details.values().find_map(|it| it.outdated_backup.as_ref());
        let remedy = "upgrade `annulus` on the host that makes the backups";
        let backups = backups.chain(outdated.map(|what| Attention::new(what, remedy)));
        let quotas = reached_quotas(self).map(|(what, remedy)| Attention::new(what, remedy));
        let others = backups.chain(quotas).chain(of_value_limits(&self.details));
        let others = others.chain(of_common_options(&self.details));
        let conflicts = self.details.iter().filter_map(|(id, details)| {
            details.membership.as_ref().filter(|membership| membership.has_conflict)?;
            let what = format!("cluster conflict: node {id} {}", Membership::CONFLICT);
            Some(Attention::new(what, Membership::CONFLICT_REMEDY))
        });
        let losses = self.pending_losses().map(|it| Attention::new(it.to_string(), it.remedy()));
        conflicts
            .chain(losses)
            .chain(
                self.reply.attention_with(&self.details, others, |node| self.remedy_for_down(node)),
            )
            .chain(self.are_moves_paused().then(|| {
                Attention::new(
                    "partition moves and automatic removal are paused",
                    "annulus moves resume",
                )
            }))
            .chain(stalled_feeds(self).map(|(what, remedy)| Attention::new(what, remedy)))
            .collect()
    }
}

impl StatusReply {
    /// What needs an operator, the most urgent first. [`ClusterStatus::attention`] also reports failing backups.
    #[must_use]
    pub fn attention(&self) -> Vec<Attention> {
        self.attention_with(&BTreeMap::new(), std::iter::empty(), |_| None)
    }

    fn attention_with(
        &self,
        details: &BTreeMap<u32, NodeDetails>,
        others: impl Iterator<Item = Attention>,
        remedy_for_down: impl Fn(&NodeRow) -> Option<String>,
    ) -> Vec<Attention> {
        let of_nodes = self.nodes.iter().flat_map(|node| of_node(node, details, &remedy_for_down));
        let mut all: Vec<Attention> = of_nodes.chain(others).collect();
        if self.scale_wanted != 0 {
            let remedy = match self.scale_wanted > 0 {
                true => format!("add a node: {ADD_NODE}"),
                false => "annulus decommission ID".to_owned(),
            };
            let what = format!("the cluster should have {:+} nodes", self.scale_wanted);
            all.push(Attention::new(what, remedy));
        }
        let levels: Option<Vec<u16>> = self.nodes.iter().map(|node| node.level).collect();
        let common = levels.and_then(|levels| levels.into_iter().min());
        if common.is_some_and(|common| common > self.level) {
            let what = "all nodes support newer formats than those in use";
            all.push(Attention::new(what, "annulus finalize"));
        }
        all
    }
}

/// Age from which a certificate is to be renewed, in seconds before its end.
const CERTIFICATE_SECONDS: i64 = 14 * 86_400;
/// Age from which the newest backup is too old, in seconds.
const BACKUP_SECONDS: u64 = 2 * 86_400;

impl NodeSnapshot {
    /// What of the node itself needs an operator.
    #[must_use]
    pub fn attention(&self) -> Vec<Attention> {
        let mut found = Vec::new();
        let damaged = self.counters().corruptions.max(self.counters().scrub_damaged);
        if damaged > 0 {
            let what = format!("{damaged} damaged blocks were found on this node");
            found.push(Attention::new(what, "annulus repair --scrub; check the disk: smartctl -a"));
        }
        if let Some(left) = self.certificate_seconds.filter(|left| *left < CERTIFICATE_SECONDS) {
            let what =
                format!("the certificate in tls-cert expires in {} days", left.max(0) / 86_400);
            found.push(Attention::new(what, "replace the files; the node reloads them"));
        }
        if self.backup_age_seconds.is_some_and(|age| age > BACKUP_SECONDS) {
            let what = "no complete backup was made in the last two days";
            found.push(Attention::new(what, "search the logs of the nodes for `backup`"));
        }
        let files = (self.process.open_files, self.limits.open_files);
        if files.1 > 0 && files.0 * 10 > files.1 * 9 {
            let what = format!("{} of {} open files are in use", files.0, files.1);
            found.push(Attention::new(what, "raise LimitNOFILE= or `ulimit -n`"));
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::metrics::DriveStatus;

    fn status(changes: serde_json::Value) -> ClusterStatus {
        let mut node = json!({ "id": 2, "address": "a:1", "dc": "dc1", "rack": "r", "state": "up",
            "weight": 100, "partitions": 8, "disk_level": "ok", "level": 3, "clock_off_us": 0 });
        node.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        let reply = json!({ "cluster": "c", "nodes": [node], "level": 3, "partitions_left": 0,
            "partitions_moved": 0 });
        serde_json::from_value(reply).unwrap()
    }

    #[test]
    fn stalled_feed_names_the_down_node_that_a_working_one_waits_for() {
        let mut status = status(json!({ "changes": { "age_ms": 60_000, "slowest_node": 2 } }));
        assert!(stalled_feeds(&status).unwrap().0.starts_with("node 2 "));
        let down = NodeRow { id: 9, state: "down".to_owned(), ..status.nodes[0].clone() };
        status.reply.nodes.push(down);
        assert!(stalled_feeds(&status).unwrap().0.starts_with("node 9 "));
    }

    #[test]
    fn failed_drive_waits_only_for_nodes_that_can_catch_up_without_it() {
        let drives = |count: u32, chosen: u32, state: &str| {
            Vec::from_iter((0..count).map(|shard| {
                let mut drive =
                    json!(DriveStatus { shards: vec![shard], ..DriveStatus::default() });
                drive[state] = json!(shard == chosen);
                drive
            }))
        };
        for (shard, is_needed) in [(0, true), (1, true), (2, false)] {
            let mut status = status(json!({ "drives": drives(2, 0, "failed") }));
            assert!(status.attention()[0].remedy.contains("2h`, mount"));
            let other =
                json!({ "faults": ["incomplete"], "drives": drives(3, shard, "incomplete") });
            status.details.insert(3, serde_json::from_value(other).unwrap());
            let row = NodeRow { id: 3, ..status.nodes[0].clone() };
            status.reply.nodes.push(row);
            let [failed, incomplete] = &status.attention()[..] else { panic!("one for each node") };
            assert_eq!(failed.remedy.contains("have caught up"), !is_needed, "{failed:?}");
            assert_eq!(incomplete.remedy.contains("drive of node 2"), is_needed, "{incomplete:?}");
            let other = json!({ "drives": drives(3, shard, "failed") });
            status.details.insert(3, serde_json::from_value(other).unwrap());
            assert_eq!(status.attention()[0].remedy.contains("can lose writes"), is_needed);
        }
    }

    #[test]
    fn value_limits_need_attention_only_if_they_differ() {
        let found = |limits: [Option<u32>; 3]| {
            let details = |value_size_max| NodeDetails { value_size_max, ..NodeDetails::default() };
            of_value_limits(&(1..).zip(limits.map(details)).collect()).map(|it| it.what)
        };
        assert_eq!(found([Some(1 << 20), None, Some(1 << 20)]), None);
        let what = found([Some(2 << 20), Some(1 << 20), None]).unwrap();
        assert!(what.starts_with("node 2 ") && what.ends_with("2MiB on node 1"), "{what}");
    }

    #[test]
    fn common_options_need_attention_only_if_they_differ() {
        let found = |values: [Option<&str>; 3]| -> Vec<String> {
            let details = |value: Option<&str>| NodeDetails {
                common_options: value
                    .iter()
                    .map(|it| ("backup-keep".into(), (*it).into()))
                    .collect(),
                ..NodeDetails::default()
            };
            let details = (1..).zip(values.map(details)).collect();
            of_common_options(&details).into_iter().map(|it| it.what).collect()
        };
        assert!(found([Some("14d"), None, Some("14d")]).is_empty());
        assert_eq!(
            found([Some("14d"), Some("14m"), Some("14h")]),
            ["`backup-keep` is 14d on node 1, but 14m on node 2"]
        );
    }

    #[test]
    fn attention_list_names_a_remedy_for_each_problem() {
        assert_eq!(status(json!({})).attention(), []);
        for (change, what, remedy) in [
            (json!({ "disk_level": "refuse" }), "disk of node 2 is full", "annulus invite"),
            (json!({ "clock_off_us": 5_000_000 }), "clock of node 2", "chronyc"),
            (json!({ "backup_error": "run transfer" }), "backups fail on node 2", "transfer"),
            (json!({ "backup": { "awaits_archive": true } }), "node 2 is not ready", "gap"),
            (json!({ "outdated_backup": "too old" }), "too old", "upgrade `annulus`"),
            (
                json!({ "quotas_reached": { "a": ["stored_bytes"] } }),
                "`a` has reached its storage quota",
                "ns set a --max-stored-bytes",
            ),
            (json!({ "faults": ["disk_stalled"] }), "node 2 has a stalled disk", "dmesg"),
            (json!({ "faults": ["disk_failed", "damaged"] }), "a failed disk", "dmesg"),
            (json!({ "state": "down", "drained": true }), "node 2 is drained", "start it"),
            (json!({ "state": "down" }), "node 2 is down", "annulus replace 2"),
            (
                json!({ "state": "down", "removal_blocker": "a reason" }),
                "is not removed automatically: a reason",
                "annulus replace 2",
            ),
            (json!({ "membership": { "has_conflict": true } }), "cluster conflict", "`join`"),
            (json!({ "membership": { "settings": { "moves_paused": true } } }), "paused", "resume"),
            (json!({ "level": 4 }), "newer formats", "annulus finalize"),
            (
                json!({ "hint_bytes": 60, "hint_bytes_max": 100 }),
                "half of its hint quota",
                "status",
            ),
        ] {
            let found = status(change).attention();
            assert_eq!(found.len(), 1, "{found:?}");
            assert!(found[0].what.contains(what) && found[0].remedy.contains(remedy), "{found:?}");
        }
    }
}
