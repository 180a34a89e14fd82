//! The reply of `status`: one row per node, and the progress of partition moves.
//!
//! Invariant: what is not known of a node is null.

use std::collections::BTreeSet;

use annulus_cluster::membership::{MemberView, Status};
use annulus_cluster::rebalance::progress::Progress;
use annulus_engine::model::Instant;
use serde::{Deserialize, Serialize, de::value};
use serde_json::json;

use crate::metrics::NodeSnapshot;

/// One row of `annulus status`. What is not known of the node is null. Programs build this struct, so new fields go
/// into [`NodeDetails`](crate::commands::NodeDetails).
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct NodeRow {
    /// The node's id.
    pub id: u32,
    /// Its client address.
    pub address: Option<String>,
    /// Its data centre.
    pub dc: String,
    /// Its rack.
    pub rack: String,
    /// `up`, `draining`; `joining`, `leaving`, `replaced` during a change of the topology; `unreachable`: the
    /// queried node cannot reach it, but another one can; `down`: none of the nodes that replied can reach
    /// it; `starting`: it has just begun to send gossip, and has not replied so far; `slow`: it answers probes, but
    /// did not report its status in time.
    pub state: String,
    /// Its share of the data.
    pub weight: u32,
    /// Number of shards.
    pub shards: Option<u32>,
    /// Partitions of which it is a replica.
    pub partitions: u32,
    /// Size of its tables and logs in bytes.
    pub bytes: Option<u64>,
    /// `ok`, `pace`, `refuse`, `reserve`.
    pub disk_level: Option<String>,
    /// The greater p99 of gets and writes since its start, in microseconds.
    pub p99_us: Option<f64>,
    /// Hints that some replica has not acknowledged.
    pub hints_owed: Option<u64>,
    /// Size of its hints in bytes.
    pub hint_bytes: Option<u64>,
    /// Its hint quota in bytes.
    pub hint_bytes_max: Option<u64>,
    /// How far its data may lag behind, in milliseconds; the greatest lag of its partitions.
    pub as_of_lag_ms: Option<u64>,
    /// Its gossip status at the queried node: `alive`, `suspect`, `unreachable`, `down`. Null on a single
    /// node.
    pub gossip: Option<String>,
    /// Number of its starts (high half) and of its refutations since the last one (low half).
    pub incarnation: Option<u64>,
    /// The last heartbeat counter received from it.
    pub heartbeat: Option<u64>,
    /// Its version of Annulus.
    #[serde(default)]
    pub version: Option<String>,
    /// The highest level of formats and messages that it supports.
    #[serde(default)]
    pub level: Option<u16>,
    /// How far its host's clock is ahead of those of other nodes, in microseconds. It accepts no writes until
    /// this is 0, which stands for every offset within the limit.
    #[serde(default)]
    pub clock_off_us: Option<i64>,
    /// What it does, of what it can, as other nodes have last heard.
    #[serde(default)]
    pub load: Option<f64>,
    /// Free bytes of its disk.
    #[serde(default)]
    pub disk_free_bytes: Option<u64>,
}

/// The values of the field `state` of a [`NodeRow`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field describes them")]
pub enum NodeState {
    Up,
    Draining,
    Joining,
    Leaving,
    Replaced,
    Unreachable,
    Down,
    Starting,
    Slow,
    Unknown,
}

impl NodeRow {
    /// The field `state`, which is `Unknown` if only a later release defines it.
    #[must_use]
    pub fn state(&self) -> NodeState {
        let name = value::StrDeserializer::<value::Error>::new(&self.state);
        NodeState::deserialize(name).unwrap_or(NodeState::Unknown)
    }
}

/// The reply of `status`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StatusReply {
    /// Id of the cluster, in hex.
    pub cluster: String,
    /// One row per node.
    pub nodes: Vec<NodeRow>,
    /// Number of partitions of the ring.
    #[serde(default)]
    pub partitions: u32,
    /// Partitions that move because the topology has changed.
    #[serde(flatten)]
    pub moves: MovesRow,
    /// Recommended number of nodes to add, or to remove if negative, as the queried node sees it.
    #[serde(default)]
    pub scale_wanted: i32,
    /// The level of formats and messages in use: `annulus finalize` raises it.
    #[serde(default)]
    pub level: u16,
}

/// Progress of partition moves, as seen by the queried node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MovesRow {
    /// Partitions that still have to move.
    pub partitions_left: usize,
    /// Partitions that have moved since this began.
    pub partitions_moved: usize,
    /// Partitions moved per second; null until one has.
    pub partitions_per_second: Option<f64>,
    /// Estimated time for the rest, in seconds; null while the moves are blocked.
    pub seconds_left: Option<u64>,
}

impl MovesRow {
    /// The progress at this time.
    #[must_use]
    pub fn of(progress: &Progress, now: Instant) -> MovesRow {
        let nanos = progress.nanos(now);
        MovesRow {
            partitions_left: progress.left,
            partitions_moved: progress.moved,
            partitions_per_second: nanos
                .map(|(taken, _)| progress.moved as f64 * 1e9 / taken.max(1) as f64),
            seconds_left: nanos
                .filter(|_| !progress.is_stalled(now))
                .map(|(_, left)| left.div_ceil(1_000_000_000)),
        }
    }
}

/// Properties of a node that are not in its metrics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    /// Its client address.
    pub address: String,
    /// Its data centre.
    pub dc: String,
    /// Its rack.
    pub rack: String,
    /// `up` or `draining`.
    pub state: &'static str,
    /// Its share of the data.
    pub weight: u32,
    /// Number of partitions.
    pub partitions: u32,
    /// The highest level that it supports.
    pub level_done: u16,
    /// The level in use by the cluster.
    pub level: u16,
}

impl StatusReply {
    /// The status of a single node.
    #[must_use]
    pub fn of_one(placement: &Placement, node: &NodeSnapshot) -> StatusReply {
        let gauges = node.gauges();
        let p99 = node
            .shards
            .iter()
            .flat_map(|s| [&s.metrics.read_latency, &s.metrics.write_latency])
            .map(|latency| latency.quantile_nanos(0.99))
            .max()
            .unwrap_or(0);
        let level = json!(node.disk_level);
        let replication_lags = || node.shards.iter().map(|shard| shard.standing);
        let sum =
            replication_lags().try_fold(0u64, |sum, it| Some(sum.saturating_add(it.hints_owed?)));
        let lags: Option<Vec<u64>> = replication_lags().map(|it| it.as_of_lag_ms).collect();
        let lag = lags.map(|lags| lags.into_iter().max().unwrap_or(0));
        let row = NodeRow {
            id: node.node,
            address: Some(placement.address.clone()),
            dc: placement.dc.clone(),
            rack: placement.rack.clone(),
            state: placement.state.to_owned(),
            weight: placement.weight,
            shards: Some(u32::try_from(node.shards.len()).unwrap_or(u32::MAX)),
            partitions: placement.partitions,
            bytes: Some(gauges.table_bytes + gauges.log_replay_bytes),
            disk_level: level.as_str().map(str::to_owned),
            p99_us: Some(p99 as f64 / 1000.0),
            hints_owed: sum,
            hint_bytes: Some(gauges.hint_bytes),
            hint_bytes_max: Some(gauges.hint_bytes_max),
            as_of_lag_ms: lag,
            gossip: None,
            incarnation: None,
            heartbeat: None,
            version: Some(node.version.clone()),
            level: Some(placement.level_done),
            clock_off_us: Some(node.clock_off_us),
            load: Some(node.load_milli as f64 / 1000.0),
            disk_free_bytes: Some(node.disk_free_bytes),
        };
        StatusReply {
            cluster: node.cluster.clone(),
            partitions: row.partitions,
            nodes: vec![row],
            moves: MovesRow::default(),
            scale_wanted: node.scale_wanted,
            level: placement.level,
        }
    }
}

/// What every node knows of another without a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberInfo {
    /// The node's id.
    pub id: u32,
    /// Its client address, if it has reported one.
    pub address: Option<String>,
    /// Number of shards, if it has reported it.
    pub shards: Option<u32>,
    /// Its data centre.
    pub dc: String,
    /// Its rack.
    pub rack: String,
    /// Its share of the data.
    pub weight: u32,
    /// Partitions of which it is a replica.
    pub partitions: u32,
    /// The change that it is part of, if any: `joining`, `leaving`, `replaced`.
    pub changing: Option<&'static str>,
    /// Its state in gossip.
    pub gossip: Option<MemberView>,
}

/// What a node reports of itself when another one is queried for the status.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MemberStatus {
    /// Its own row.
    pub row: NodeRow,
    /// Nodes that it can reach.
    pub reaches: BTreeSet<u32>,
}

impl StatusReply {
    /// Whether no partition moves, and no node joins or leaves.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        use NodeState::{Joining, Leaving, Replaced};
        let is_changing = |row: &NodeRow| matches!(row.state(), Joining | Leaving | Replaced);
        self.moves.partitions_left == 0 && !self.nodes.iter().any(is_changing)
    }

    /// The status of the whole cluster: `self` is a node's own, `reported` are the replies of the others.
    #[must_use]
    pub fn with_members(
        mut self,
        members: &[MemberInfo],
        reported: &[MemberStatus],
    ) -> StatusReply {
        let mut known = std::mem::take(&mut self.nodes);
        known.extend(reported.iter().map(|status| status.row.clone()));
        let has_begun = |view: MemberView| view.status == Status::Alive && view.heartbeat > 0;
        let row = |member: &MemberInfo| {
            let own = known.iter().find(|row| row.id == member.id);
            let state = match own {
                Some(own) => member.changing.unwrap_or(&own.state),
                None if reported.iter().any(|it| it.reaches.contains(&member.id)) => "unreachable",
                None if member.shards.is_none() && member.gossip.is_some_and(has_begun) => {
                    "starting"
                }
                None => "down",
            };
            // The values that placement uses, whatever the node's configuration is.
            let MemberInfo { id, address, shards, dc, rack, weight, partitions, .. } =
                member.clone();
            let row = NodeRow {
                state: state.to_owned(),
                gossip: member.gossip.map(|view| view.status.name().to_owned()),
                incarnation: member.gossip.map(|view| view.incarnation),
                heartbeat: member.gossip.map(|view| view.heartbeat),
                ..own.cloned().unwrap_or(NodeRow { id, address, shards, ..NodeRow::default() })
            };
            NodeRow { dc, rack, weight, partitions, ..row }
        };
        self.nodes = members.iter().map(row).collect();
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gossiping_node_without_introduction_is_starting() {
        let state = |shards, heartbeat| {
            let (status, node) = (Status::Alive, annulus_cluster::NodeId(2));
            let (incarnation, heartbeat_age_nanos, clock_ahead_us) = (1, 0, None);
            let gossip = Some(MemberView {
                node,
                status,
                incarnation,
                heartbeat,
                heartbeat_age_nanos,
                health: Default::default(),
                clock_ahead_us,
            });
            let (dc, rack) = (String::new(), String::new());
            let member = MemberInfo {
                id: 2,
                address: None,
                shards,
                dc,
                rack,
                weight: 100,
                partitions: 0,
                changing: None,
                gossip,
            };
            let reply = StatusReply {
                cluster: String::new(),
                partitions: 0,
                nodes: Vec::new(),
                moves: MovesRow::default(),
                scale_wanted: 0,
                level: 1,
            };
            reply.with_members(&[member], &[]).nodes[0].state()
        };
        assert_eq!(
            [state(None, 3), state(None, 0), state(Some(1), 3)],
            [NodeState::Starting, NodeState::Down, NodeState::Down]
        );
    }
}
