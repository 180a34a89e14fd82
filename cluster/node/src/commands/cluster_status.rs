//! The complete reply of `status`: [`StatusReply`], whose fields are fixed, and further details of each node.
//!
//! In JSON the details are fields of the node's row, so either type can be read from the same document.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;

use annulus_cluster::NodeId;
use serde::{Deserialize, Serialize};

use crate::commands::recovery::Membership;
use crate::commands::{MemberInfo, MemberStatus, MovesRow, NodeRow, NodeState, StatusReply};
use crate::health::{Assessment, ClusterHealth, Fault, Faults, NodeCondition, Reach};

/// The reply of `status`, with the details of each node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(from = "Document", into = "Document")]
#[non_exhaustive]
pub struct ClusterStatus {
    /// The rows and the state of the cluster.
    pub reply: StatusReply,
    /// The details, by node ID.
    pub details: BTreeMap<u32, NodeDetails>,
    /// The health of the cluster. Earlier releases do not report it.
    pub health: Option<ClusterHealth>,
    /// Whether all nodes that replied have finished every change of the topology. Earlier releases do not report it.
    pub settled: Option<bool>,
}

/// The fields of a node's row that are not in [`NodeRow`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NodeDetails {
    /// Why its configured backups fail; absent if they do not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_error: Option<String>,
    /// Its `backup` target. Earlier releases do not report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupDetails>,
    /// What a backup program that recently contacted it is too old to store; absent if there was none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outdated_backup: Option<String>,
    /// The series and the number of the last journal that the archive has stored since the node started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub archived: Option<(String, u64)>,
    /// The limits of quotas at which it refuses requests, by namespace; absent if there are none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub quotas_reached: BTreeMap<String, BTreeSet<crate::metrics::QuotaLimit>>,
    /// Its `value-size-max`, in bytes. Earlier releases do not report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value_size_max: Option<u32>,
    /// Its values of other options that should be the same on all nodes. Earlier releases do not report them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub common_options: BTreeMap<String, String>,
    /// When its data directory was created, in microseconds since 2024.
    #[serde(default)]
    pub created_us: Option<u64>,
    /// The commit from which its program was built; absent if that is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commit: Option<String>,
    /// Its I/O back end: `uring` or `threads`. Earlier releases do not report it, and use io_uring.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub io: Option<String>,
    /// Why it does not use io_uring, and how to enable it; absent if it does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub io_fallback: Option<String>,
    /// It is a copy that was opened with `serve --standalone`; absent otherwise.
    #[serde(default, rename = "standalone", skip_serializing_if = "std::ops::Not::not")]
    pub is_standalone: bool,
    /// The faults that it reports; absent if there are none.
    #[serde(default, skip_serializing_if = "Faults::is_empty")]
    pub faults: Faults,
    /// Its drives; absent unless it has several.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub drives: Vec<crate::metrics::DriveStatus>,
    /// Its downtime was announced with `annulus drain`; absent otherwise.
    #[serde(default, rename = "drained", skip_serializing_if = "std::ops::Not::not")]
    pub is_drained: bool,
    /// The quorum that stopping it would break; absent if it can be stopped safely.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_blocker: Option<String>,
    /// Why it is not removed automatically, although it has been down or broken for `replace-after`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub removal_blocker: Option<String>,
    /// Some partitions cannot move until it works again or is removed; absent otherwise.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub blocks_moves: bool,
    /// An address that accepts connections until its process exits after `members.stop`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer_address: Option<String>,
    /// Its view of its membership; absent in the replies of earlier releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub membership: Option<Membership>,
    /// The greatest lag of its change feeds; absent if it serves none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub changes: Option<crate::metrics::CursorLag>,
    /// Its recent CPU use, in percent of its cores. Earlier releases do not report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_percent: Option<u64>,
    /// The p99 latency of its requests of the last seconds, in microseconds; absent if there were none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recent_p99_us: Option<u64>,
    /// It has reached `connections-max`; absent otherwise.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_connections: bool,
}

/// A node's `backup` target, and what the node found there at its last check.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BackupDetails {
    /// The target's name, without a password; absent if the option is not set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// Its `backup-archive`; absent if that is off.
    #[serde(default, rename = "archive", skip_serializing_if = "std::ops::Not::not")]
    pub has_archive: bool,
    /// The node has started, and the archive does not include it yet; absent otherwise.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_archive: bool,
    /// Its `backup-users`; absent if that is off.
    #[serde(default, rename = "users", skip_serializing_if = "std::ops::Not::not")]
    pub has_users: bool,
    /// When the cluster's newest complete backup was begun, in microseconds since 2024; absent if none was found.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub newest_us: Option<u64>,
    /// The age of that backup by the node's clock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub age_seconds: Option<u64>,
    /// Its `backup-every`. Earlier releases report neither this nor the following fields.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub every_seconds: Option<u64>,
    /// The time since any process has stored a step of the archive; absent if none has since the node started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub archive_age_seconds: Option<u64>,
    /// The node cannot use its target; absent otherwise.
    #[serde(default, rename = "unusable", skip_serializing_if = "std::ops::Not::not")]
    pub is_unusable: bool,
    /// When the node last left the backups to others after repeated failures, in microseconds since 2024.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub yielded_us: Option<u64>,
}

/// A node's reply to another node that collects the status: [`MemberStatus`] with the details.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct MemberReport {
    row: DetailedRow,
    reaches: BTreeSet<u32>,
    /// The generation of its topology. Earlier releases do not report it.
    #[serde(default)]
    generation: Option<u32>,
    /// It is new, and waits for the change that completes the bootstrap. Earlier releases do not report it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) may_be_new: bool,
    /// If it is the planner: why it does not remove nodes, by node ID.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) kept: BTreeMap<u32, String>,
}

#[derive(Debug, Serialize, Deserialize)]
struct DetailedRow {
    #[serde(flatten)]
    row: NodeRow,
    #[serde(flatten)]
    details: NodeDetails,
    /// The column `STATE`: see [`ClusterStatus::state_of`].
    #[serde(skip_deserializing)]
    display_state: String,
}

fn display_state<'a>(row: &'a NodeRow, details: Option<&NodeDetails>) -> &'a str {
    match details {
        Some(details) if details.is_drained && row.state() != NodeState::Replaced => "drained",
        Some(details) if details.faults.contains(Fault::ShardStalled) => "stalled",
        _ => &row.state,
    }
}

/// The JSON form of [`ClusterStatus`].
#[derive(Serialize, Deserialize)]
struct Document {
    cluster: String,
    nodes: Vec<DetailedRow>,
    #[serde(default)]
    partitions: u32,
    #[serde(flatten)]
    moves: MovesRow,
    #[serde(default)]
    scale_wanted: i32,
    #[serde(default)]
    level: u16,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    health: Option<ClusterHealth>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    settled: Option<bool>,
}

impl ClusterStatus {
    /// The status of a single node.
    #[must_use]
    pub fn of_one(reply: StatusReply, details: &NodeDetails) -> ClusterStatus {
        let details = reply.nodes.iter().map(|row| (row.id, details.clone())).collect();
        ClusterStatus { reply, details, health: None, settled: None }
    }

    /// Whether no partition moves and no node joins or leaves, according to all nodes that replied.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.settled.unwrap_or_else(|| self.reply.is_settled())
    }

    /// The state of a node for people: that of its row, unless it is drained or stalled.
    #[must_use]
    pub fn state_of<'a>(&self, row: &'a NodeRow) -> &'a str {
        display_state(row, self.details.get(&row.id))
    }

    /// The state of a node's disk for people: its space level, unless it is stalled or has failed.
    #[must_use]
    pub fn disk_of<'a>(&self, row: &'a NodeRow) -> Option<&'a str> {
        match self.details.get(&row.id).map(|details| details.faults) {
            Some(faults) if faults.contains(Fault::DiskStalled) => Some("stalled"),
            Some(faults) if faults.contains(Fault::DiskFailed) => Some("failed"),
            _ => row.disk_level.as_deref(),
        }
    }

    /// The report of a single node that reaches these others. `None` if the status has no row.
    pub(crate) fn into_report(
        self,
        reaches: BTreeSet<u32>,
        generation: u32,
        may_be_new: bool,
    ) -> Option<MemberReport> {
        let row = Document::from(self).nodes.into_iter().next()?;
        Some(MemberReport {
            row,
            reaches,
            generation: Some(generation),
            may_be_new,
            kept: BTreeMap::new(),
        })
    }

    /// The status of the whole cluster, from a node's own status and the reports of the others.
    pub(crate) fn with_reports(
        mut self,
        members: &[MemberInfo],
        reports: Vec<MemberReport>,
    ) -> ClusterStatus {
        let mut others = Vec::new();
        for MemberReport { row: DetailedRow { row, details, .. }, reaches, .. } in reports {
            self.details.insert(row.id, details);
            others.push(MemberStatus { row, reaches });
        }
        ClusterStatus { reply: self.reply.with_members(members, &others), ..self }
    }

    /// Copies the faults of the nodes that replied into `nodes`, where they replace older ones from gossip. Copies
    /// from `nodes` which nodes are drained or slow.
    pub(crate) fn exchange_conditions(&mut self, nodes: &mut [NodeCondition]) {
        for (row, condition) in self.reply.nodes.iter_mut().zip(nodes) {
            assert_eq!(row.id, condition.node.0, "both list the members of one topology");
            let details = self.details.entry(row.id).or_default();
            details.is_drained = condition.is_drained;
            if let Some(level) = row.disk_level.as_deref() {
                // Earlier releases report only the fields of the row.
                details.faults = (details.faults)
                    .with(Fault::DiskLow, level == "pace")
                    .with(Fault::DiskFull, matches!(level, "refuse" | "reserve"))
                    .with(Fault::ClockWrong, row.clock_off_us.is_some_and(|off| off != 0));
                condition.faults = details.faults.confined_like(condition.faults);
            } else if condition.reach == Reach::Slow && row.state() != NodeState::Starting {
                (row.state, details.faults) = ("slow".to_owned(), condition.faults);
            }
        }
    }

    /// Records the nodes that moves wait for, and withdraws the estimate if the moves cannot end.
    /// To be called after the assessment is set.
    pub(crate) fn set_move_blockers(&mut self, nodes: &BTreeSet<NodeId>) {
        nodes.iter().for_each(|node| self.details.entry(node.0).or_default().blocks_moves = true);
        let lacks_quorum = self.health.as_ref().is_some_and(|it| !it.metadata_quorum);
        if !nodes.is_empty() || lacks_quorum || self.are_moves_paused() {
            self.reply.moves.seconds_left = None;
        }
    }

    /// Records why the planner keeps nodes, unless they have returned without a breakdown since.
    pub(crate) fn set_removal_blockers(&mut self, kept: BTreeMap<u32, String>) {
        for (node, why) in kept {
            let is_down = self.is_down(node);
            let details = self.details.get_mut(&node);
            if let Some(details) = details.filter(|it| is_down || it.faults.breakdown().is_some()) {
                details.removal_blocker = Some(why);
            }
        }
    }

    pub(crate) fn set_assessment(&mut self, assessment: Assessment) {
        self.health = Some(assessment.health);
        for (node, blocker) in assessment.stop_blockers {
            self.details.entry(node.0).or_default().stop_blocker = Some(blocker);
        }
    }
}

impl MemberReport {
    /// The ID of the node that the report describes.
    pub(crate) fn node(&self) -> u32 {
        self.row.row.id
    }

    /// Whether the node has this generation of the topology, or an older one that its disk keeps it from replacing.
    pub(crate) fn agrees_with(&self, generation: u32) -> bool {
        let faults = self.row.details.faults;
        let is_stuck = faults.breakdown().is_some() || faults.contains(Fault::DiskFull);
        self.generation.is_none_or(|own| own == generation || (own < generation && is_stuck))
    }
}

impl Deref for ClusterStatus {
    type Target = StatusReply;

    fn deref(&self) -> &StatusReply {
        &self.reply
    }
}

impl From<Document> for ClusterStatus {
    fn from(document: Document) -> ClusterStatus {
        let Document { cluster, nodes, partitions, moves, scale_wanted, level, health, settled } =
            document;
        let split = |DetailedRow { row, details, .. }| {
            let id = row.id;
            (row, (id, details))
        };
        let (nodes, details) = nodes.into_iter().map(split).unzip();
        let reply = StatusReply { cluster, nodes, partitions, moves, scale_wanted, level };
        ClusterStatus { reply, details, health, settled }
    }
}

impl From<ClusterStatus> for Document {
    fn from(ClusterStatus { reply, mut details, health, settled }: ClusterStatus) -> Document {
        let StatusReply { cluster, nodes, partitions, moves, scale_wanted, level } = reply;
        let join = |row: NodeRow| {
            let details = details.remove(&row.id).unwrap_or_default();
            let display_state = display_state(&row, Some(&details)).to_owned();
            DetailedRow { row, details, display_state }
        };
        let nodes = nodes.into_iter().map(join).collect();
        Document { cluster, nodes, partitions, moves, scale_wanted, level, health, settled }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn details_are_fields_of_the_rows_in_json() {
        let row = |id: u32| {
            json!({ "id": id, "dc": "dc1", "rack": "r", "state": "up", "weight": 100, "partitions": 8,
                "p99_us": 1.5, "incarnation": u64::MAX })
        };
        let mut document = json!({ "cluster": "c", "nodes": [row(1), row(2)], "level": 3 });
        document["nodes"][0]["backup_error"] = json!("no space");
        document["nodes"][0]["created_us"] = json!(7);
        document["nodes"][1]["drained"] = json!(true);
        let status: ClusterStatus = serde_json::from_str(&document.to_string()).unwrap();
        assert_eq!(status.reply, serde_json::from_value(document).unwrap());

        let mut expected = json!(status.reply);
        expected["nodes"][0]["backup_error"] = json!("no space");
        expected["nodes"][0]["created_us"] = json!(7);
        expected["nodes"][0]["display_state"] = json!("up");
        expected["nodes"][1]["created_us"] = json!(null);
        expected["nodes"][1]["drained"] = json!(true);
        expected["nodes"][1]["display_state"] = json!("drained");
        assert_eq!(json!(status), expected);

        let report = json!(status.clone().into_report([2].into(), 5, false).unwrap());
        assert_eq!(report, json!({ "row": expected["nodes"][0], "reaches": [2], "generation": 5 }));
        assert_eq!(serde_json::from_value::<MemberStatus>(report).unwrap().row, status.nodes[0]);
    }
}
