//! The tokens of a placement group for which this shard can serve a change feed, and their common watermark.
//!
//! Invariant: every write of any member to these tokens that is stamped at or below the watermark, or one that wins over it,
//! was visible here when the coverage was computed. That stays true, so a coverage is reused for a short time, unless the
//! topology has changed or the shard was reopened.

use std::collections::BTreeMap;
use std::rc::Rc;

use annulus_cluster::anti_entropy::Tracking;
use annulus_cluster::{NodeId, Topology};
use annulus_engine::disk::Disk;
use annulus_engine::model::placement_group::PlacementGroup;
use annulus_engine::model::{Instant, PartitionId, Timestamp, Token, TokenRange};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::changes::{Exceptions, push_range};

use super::bounds::{Bound, Bounds};
use super::{FeedRule, missing};
use crate::context::Context;
use crate::context::view::View;
use crate::metrics::CursorLag;
use crate::timeouts::SILENT_MS;

/// The token ranges of a placement group that this shard can serve to a feed's readers, and their watermark.
pub(super) struct Coverage {
    pub(super) served: Vec<TokenRange>,
    pub(super) watermark: Timestamp,
    /// The watermark of the members that are not missing.
    pub(super) exceptions: Exceptions,
    /// The greatest watermark so far. The current one is zero for a moment after each change of the topology.
    greatest_watermark: Timestamp,
    /// The member for which the watermark waits.
    pub(super) slowest_node: NodeId,
    /// A node that has handed over and is still down, and a member that does not vouch for it.
    stopped_node: Option<NodeId>,
    unaware_node: Option<NodeId>,
    /// The sum of the partition generations, which changes when a partition is dropped.
    pub(super) incarnations: u64,
    topology: Rc<Topology>,
    reopenings: u64,
    /// `None` if it is to be computed again.
    computed_at: Option<Instant>,
}

/// The coverages of the placement groups that have feeds.
pub(super) struct Coverages {
    by_group: BTreeMap<PlacementGroup, Coverage>,
    pub(super) bounds: Bounds,
    /// When the shard started.
    started: Instant,
}

impl Coverages {
    pub(super) fn new(now: Instant) -> Coverages {
        Coverages { by_group: BTreeMap::new(), bounds: Bounds::new(now), started: now }
    }

    /// The coverage of a placement group, computed less than `age_nanos_max` ago.
    pub(super) fn of<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        tracking: &Tracking,
        group: PlacementGroup,
        age_nanos_max: u64,
        disabled_rule: Option<FeedRule>,
    ) -> &Coverage {
        let is_valid = |known: &Coverage| {
            known.computed_at.is_some_and(|at| cx.now.nanos_since(at) < age_nanos_max)
                && Rc::ptr_eq(&known.topology, &cx.network.topology)
                && known.reopenings == cx.metrics.borrow().counters.log_reopened
        };
        if !self.by_group.get(&group).is_some_and(is_valid) {
            let mut coverage = self.compute(cx, tracking, group, disabled_rule);
            if let Some(earlier) = self.by_group.get(&group) {
                coverage.greatest_watermark = coverage.watermark.max(earlier.greatest_watermark);
                // Tracking forgets the handover when the partitions are split.
                let stopped = earlier.stopped_node.filter(|it| {
                    cx.network.topology.node(*it).is_some() && !cx.network.peers.is_linked(*it)
                });
                coverage.stopped_node = coverage.stopped_node.or(stopped);
            }
            self.by_group.insert(group, coverage);
        }
        &self.by_group[&group]
    }

    fn compute<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        tracking: &Tracking,
        group: PlacementGroup,
        disabled_rule: Option<FeedRule>,
    ) -> Coverage {
        let (topology, bits) = (Rc::clone(&cx.network.topology), cx.map.partition_bits());
        let view = View { shard: &cx.store, wall: cx.wall };
        let (first, end) = cx.map.partitioning().run_of(cx.map.own(), cx.map.count());
        let base = group.range().first.partition(bits).0;
        let is_reachable =
            |node: &NodeId| *node == topology.own() || cx.network.peers.is_linked(*node);
        let (mut served, mut watermark, mut incarnations) = (Vec::new(), Timestamp::MAX, 0);
        let (missing, mut reach) = (missing::nodes(cx, tracking), Timestamp::MAX);
        // These three include the partitions of which this node is a replica, but which it cannot serve now.
        let (mut held, mut complete_held, mut lacked_of_removed) =
            (vec![bits.to_le_bytes()], Timestamp::MAX, Timestamp::MAX);
        for partition in (base + first..base + end).map(PartitionId) {
            let incarnation = cx.store.incarnation(partition);
            incarnations += u64::from(incarnation);
            if !tracking.is_holder(partition) || !topology.is_replica(partition) {
                continue;
            }
            held.extend([partition.0, incarnation].map(u32::to_le_bytes));
            if !cx.store.is_founded(partition) {
                complete_held = Timestamp::ZERO;
                continue;
            }
            let complete = match disabled_rule {
                _ if topology.is_alone() => Timestamp::MAX,
                Some(FeedRule::AllMembers) => tracking.as_of(partition, &view),
                _ => tracking.complete(partition, &view),
            };
            complete_held = complete_held.min(complete);
            if topology.removed_at() > 0 {
                let lacked = tracking.lacks_of_removed(partition, &view);
                lacked_of_removed = lacked_of_removed.min(lacked.unwrap_or(Timestamp::MAX));
            }
            // A replica that is cut off receives no writes, so its readers must move to another one.
            let replicas = topology.replicas(partition);
            if 2 * replicas.iter().filter(|node| is_reachable(node)).count() < replicas.len() {
                continue;
            }
            push_range(&mut served, partition.range(bits));
            watermark = watermark.min(complete);
            if !missing.is_empty() {
                reach = reach.min(tracking.complete_without(&missing, partition, &view));
            }
        }
        if topology.is_alone() {
            watermark = cx.store.complete_up_to(cx.wall);
        } else if served.is_empty() || tracking.lacks_topology() {
            (watermark, reach) = (Timestamp::ZERO, Timestamp::ZERO);
        } else {
            let has_removed =
                lacked_of_removed == Timestamp::MAX && complete_held > Timestamp::ZERO;
            let bound = Bound {
                watermark: complete_held,
                removed_at: if has_removed { topology.removed_at() } else { 0 },
                partitions: Token::of_key(held.as_flattened(), 0).0,
            };
            let bound = self.bounds.raise(cx, group, bound);
            if bound.removed_at < topology.removed_at() {
                reach = reach.min(lacked_of_removed);
            }
            // The other replicas may refuse a cursor from before a long stop, and a newer one normally follows at once.
            if cx.now.nanos_since(self.started) > SILENT_MS * 1_000_000
                || !topology.nodes().iter().all(|node| is_reachable(&node.id))
            {
                watermark = watermark.max(bound.watermark);
            }
        }
        Coverage {
            served,
            watermark,
            exceptions: Exceptions::new(reach, missing.iter().map(|node| node.0)),
            greatest_watermark: watermark,
            slowest_node: tracking.slowest_member(watermark, &view),
            stopped_node: tracking.stopped_node(),
            unaware_node: tracking.member_without_handover(),
            incarnations,
            topology,
            reopenings: cx.metrics.borrow().counters.log_reopened,
            computed_at: Some(cx.now),
        }
    }

    pub(super) fn expire(&mut self) {
        self.by_group.values_mut().for_each(|coverage| coverage.computed_at = None);
    }

    /// The greatest watermark so far; `None` if this shard serves no token of the group.
    pub(super) fn greatest_watermark(&self, group: PlacementGroup) -> Option<Timestamp> {
        self.by_group.get(&group).filter(|it| !it.served.is_empty()).map(|it| it.greatest_watermark)
    }

    /// How far the watermark was behind when it was last computed; `None` if this shard serves no token of the group.
    pub(super) fn lag<D: Disk, R: Runtime>(
        &self,
        cx: &Context<D, R>,
        group: PlacementGroup,
    ) -> Option<CursorLag> {
        let age_ms = match self.greatest_watermark(group)? {
            // Some member has promised nothing, possibly since before this shard started.
            Timestamp::ZERO => cx.now.nanos_since(self.started) / 1_000_000,
            watermark => cx.wall.0.saturating_sub(watermark.wall().0) / 1000,
        };
        let Coverage { slowest_node, stopped_node, unaware_node, .. } = self.by_group[&group];
        let [stopped_node, unaware_node] = [stopped_node, unaware_node].map(|it| Some(it?.0));
        Some(CursorLag { age_ms, slowest_node: slowest_node.0, stopped_node, unaware_node })
    }
}
