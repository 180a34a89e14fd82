//! Progress reports of partition moves, as shard 0 collects them: from the other shards of its node and, on the
//! planner, from other nodes.
//!
//! ```text
//! every shard -> shard 0 of its node -> one report for the node -> shard 0 of the planner
//! below format version 3:   every shard -> shard 0 of the planner
//! ```
//!
//! Invariant: the report of a node exists only with a recent report of each of its shards. It confirms no
//! topology that one of them has not confirmed, and has only what they reported about its own topology.

use std::collections::BTreeMap;

use annulus_cluster::anti_entropy::PeerShard;
use annulus_cluster::message::PeerMessage;
use annulus_cluster::rebalance::plan::MoveStatus;
use annulus_cluster::rebalance::{ClusterMap, Stage};
use annulus_cluster::{NodeId, Topology};
use annulus_engine::model::Instant;

use crate::delivery::mesh::MovesReport;
use crate::timeouts::{BELIEVED_NANOS, FORWARDED_NANOS};

/// Set in the generation of a `Moving` message that covers all shards of its sender.
const WHOLE_NODE: u32 = 1 << 31;

/// The shards that a report covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Scope {
    Shard(u32),
    Node,
}

/// The last report of each sender, with the time of its arrival.
#[derive(Debug, Default)]
pub(super) struct Reports {
    last: BTreeMap<(NodeId, Scope), (Instant, MovesReport)>,
    has_changed: bool,
}

impl Reports {
    pub(super) fn insert(&mut self, now: Instant, node: NodeId, scope: Scope, report: MovesReport) {
        let before = self.last.get(&(node, scope));
        self.has_changed |= before.is_none_or(|(_, before)| *before != report);
        self.last.insert((node, scope), (now, report));
    }

    /// Stores a `Moving` message.
    pub(super) fn receive(&mut self, now: Instant, from: PeerShard, message: &PeerMessage<'_>) {
        let PeerMessage::Moving { generation, confirmed, is_empty, ready } = message else {
            unreachable!("dispatched by its kind");
        };
        let scope =
            if generation & WHOLE_NODE == 0 { Scope::Shard(from.shard) } else { Scope::Node };
        let report = MovesReport {
            generation: generation & !WHOLE_NODE,
            confirmed: *confirmed,
            is_empty: *is_empty,
            ready: ready.iter().copied().collect(),
        };
        self.insert(now, from.node, scope, report);
    }

    /// Whether a report has changed since [`Reports::mark_reviewed`].
    pub(super) fn has_changed(&self) -> bool {
        self.has_changed
    }

    pub(super) fn mark_reviewed(&mut self) {
        self.has_changed = false;
    }

    /// The report that this node sends for all its shards, about the topology `generation`.
    pub(super) fn of_own_node(
        &self,
        now: Instant,
        own: NodeId,
        shard_count: u32,
        generation: u32,
    ) -> Option<MovesReport> {
        let recent = |shard| self.recent(now, FORWARDED_NANOS, own, Scope::Shard(shard));
        combine((0..shard_count).map(recent), generation)
    }

    /// The status of a node in the topology `generation`, from its own report or from those of all its shards.
    pub(super) fn status(
        &self,
        now: Instant,
        node: NodeId,
        shard_count: u32,
        generation: u32,
    ) -> Option<MoveStatus> {
        let recent = |scope| self.recent(now, BELIEVED_NANOS, node, scope);
        let MovesReport { confirmed, is_empty, ready, .. } =
            combine([recent(Scope::Node)], generation)
                .or_else(|| combine((0..shard_count).map(Scope::Shard).map(recent), generation))?;
        Some(MoveStatus { confirmed, ready, is_empty })
    }

    fn recent(
        &self,
        now: Instant,
        age_nanos_max: u64,
        node: NodeId,
        scope: Scope,
    ) -> Option<&MovesReport> {
        let (at, report) = self.last.get(&(node, scope))?;
        (now.nanos_since(*at) < age_nanos_max).then_some(report)
    }
}

/// The `Moving` message of a report.
pub(super) fn message(report: MovesReport, scope: Scope) -> PeerMessage<'static> {
    let MovesReport { generation, confirmed, is_empty, ready } = report;
    let generation = if scope == Scope::Node { generation | WHOLE_NODE } else { generation };
    PeerMessage::Moving { generation, confirmed, is_empty, ready: ready.into_iter().collect() }
}

/// Converts the reports of remaining replicas, which list the partitions that are *not* ready, to what the planner
/// expects. Nodes of earlier releases list nothing as remaining replicas, and must not block a move for ever.
///
/// An absent entry proves readiness only in a report about this topology. A node with an older topology has not
/// confirmed this one, and if a node has a newer one, the register refuses the step.
pub(super) fn invert_remaining(
    statuses: &mut BTreeMap<NodeId, MoveStatus>,
    map: &ClusterMap,
    topology: &Topology,
) {
    for partition in map.partitions().filter(|it| topology.stage(*it) == Stage::Both) {
        for node in topology.remaining_replicas(partition, map.placement(partition)) {
            if let Some(status) = statuses.get_mut(&node)
                && !status.ready.remove(&partition)
            {
                status.ready.insert(partition);
            }
        }
    }
}

/// One report about the topology `generation` for all of these. `None` if one is missing.
fn combine<'a>(
    reports: impl IntoIterator<Item = Option<&'a MovesReport>>,
    generation: u32,
) -> Option<MovesReport> {
    let mut reports = reports.into_iter();
    let first = reports.next()??;
    let mut combined = MovesReport {
        generation,
        confirmed: first.confirmed,
        is_empty: true,
        ..MovesReport::default()
    };
    for report in [Some(first)].into_iter().chain(reports) {
        let report = report?;
        let is_current = report.generation == generation;
        combined.confirmed = combined.confirmed.min(report.confirmed);
        combined.is_empty &= report.is_empty && is_current;
        if is_current {
            combined.ready.extend(&report.ready);
        }
    }
    Some(combined)
}

#[cfg(test)]
mod tests {
    use annulus_engine::model::PartitionId;

    use super::*;

    const NODE: NodeId = NodeId(2);
    const FIRST: PeerShard = PeerShard { node: NODE, shard: 0 };

    fn report(generation: u32, confirmed: u32, ready: u32) -> MovesReport {
        MovesReport { generation, confirmed, is_empty: true, ready: [PartitionId(ready)].into() }
    }

    #[test]
    fn node_report_requires_all_shards_and_follows_the_slowest() {
        let (mut reports, now) = (Reports::default(), Instant(0));
        reports.insert(now, NODE, Scope::Shard(0), report(5, 5, 0));
        assert_eq!(reports.of_own_node(now, NODE, 2, 5), None);
        reports.insert(now, NODE, Scope::Shard(1), report(4, 4, 9));
        let behind = MovesReport { is_empty: false, ..report(5, 4, 0) };
        assert_eq!(reports.of_own_node(now, NODE, 2, 5), Some(behind));
        let later = now.after_nanos(FORWARDED_NANOS);
        reports.insert(later, NODE, Scope::Shard(1), report(5, 5, 9));
        let both = MovesReport { ready: [0, 9].map(PartitionId).into(), ..report(5, 5, 0) };
        assert_eq!(reports.of_own_node(later, NODE, 2, 5), None, "shard 0 is silent");
        reports.insert(later, NODE, Scope::Shard(0), report(5, 5, 0));
        assert_eq!(reports.of_own_node(later, NODE, 2, 5), Some(both));
    }

    /// Shard 0 of the previous release reports only for itself.
    #[test]
    fn report_of_one_shard_never_counts_for_its_node() {
        let (mut reports, now) = (Reports::default(), Instant(0));
        reports.receive(now, FIRST, &message(report(5, 5, 0), Scope::Shard(0)));
        assert_eq!(reports.status(now, NODE, 192, 5), None);
        reports.receive(now, FIRST, &message(report(5, 5, 0), Scope::Node));
        let status = MoveStatus { confirmed: 5, ready: [PartitionId(0)].into(), is_empty: true };
        assert_eq!(reports.status(now, NODE, 192, 5), Some(status));
        let outdated = MoveStatus { confirmed: 5, ..MoveStatus::default() };
        assert_eq!(reports.status(now, NODE, 192, 6), Some(outdated));
        assert_eq!(reports.status(now.after_nanos(BELIEVED_NANOS), NODE, 192, 5), None);
    }
}
