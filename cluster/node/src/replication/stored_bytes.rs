//! Combines the estimates of several nodes for the stored bytes of a limited namespace.
//!
//! A node estimates the size of a namespace from its own replicas (`context/sizes.rs`). That is not enough in two cases:
//! the node has no replica, for example in another data centre, or the namespace has ordered items, of which a few groups
//! may be nearly all. The first shard then requests the estimates of the nodes that have replicas, a few at a time. Their
//! mean, weighted by the number of replicas, is the size of all replicas over the replication factor.
//!
//! Invariant: at most [`REQUESTS_MAX`] requests are in flight, and a node reports only what it has counted itself.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};

use annulus_cluster::{NodeId, Topology};
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, PlacementGroup};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::status::Status;

use crate::context::Context;
use crate::metadata::member_commands::STORED_BYTES;
use crate::replication::Replication;
use crate::replication::coordinator::forward::PendingReply;

/// Interval between two rounds of requests, and the timeout of each, in nanoseconds.
const POLL_NANOS: u64 = 1_000_000_000;
/// Most requests of a round.
const REQUESTS_MAX: usize = 16;

/// Stored bytes by the current ID of each namespace, so that a truncation voids earlier reports.
type Report = BTreeMap<u32, u64>;

/// The reply to another node's request.
pub(super) fn report<D: Disk, R: Runtime>(cx: &Context<D, R>) -> Report {
    let accounts = cx.watched.quotas.with_storage_limit();
    accounts.map(|it| (cx.schema.current_id(it.first_id).0, it.counted_bytes())).collect()
}

/// How many partitions of a placement group each node is a replica of.
#[derive(Debug, Default)]
struct ReplicaCounts {
    partitions: u64,
    by_node: BTreeMap<NodeId, u64>,
}

impl ReplicaCounts {
    fn of(topology: &Topology, group: PlacementGroup) -> ReplicaCounts {
        let mut counts = ReplicaCounts::default();
        for partition in topology.partitioning().partitions_of(group) {
            counts.partitions += 1;
            for node in topology.replicas(partition) {
                *counts.by_node.entry(*node).or_default() += 1;
            }
        }
        counts
    }

    /// The weighted mean of the estimates that are known.
    fn mean(&self, estimate_of: impl Fn(NodeId) -> Option<u64>) -> Option<u64> {
        let (mut sum, mut weight) = (0_u128, 0_u128);
        for (node, count) in &self.by_node {
            if let Some(bytes) = estimate_of(*node) {
                sum += u128::from(bytes) * u128::from(*count);
                weight += u128::from(*count);
            }
        }
        sum.checked_div(weight).and_then(|mean| u64::try_from(mean).ok())
    }
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct StoredBytesPoll {
    next: Instant,
    pending: Vec<(NodeId, PendingReply)>,
    /// The last report of each node. It remains while the node does not reply.
    reports: BTreeMap<NodeId, Report>,
    /// The next round begins after this node.
    last_polled: Option<NodeId>,
    counts: BTreeMap<PlacementGroup, ReplicaCounts>,
    /// The topology that `counts` describes.
    counted: Weak<Topology>,
}

impl StoredBytesPoll {
    /// Applies the replies that have arrived, and sends the next requests if they are due.
    pub(crate) fn turn<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replication: &mut Replication,
    ) {
        if cx.now < self.next || cx.map.own() != 0 {
            return;
        }
        self.next = cx.now.after_nanos(POLL_NANOS);
        for (node, mut pending) in self.pending.drain(..) {
            if let Ok(Some((Status::OK, body))) = pending.try_recv()
                && let Ok(report) = serde_json::from_slice(&body)
            {
                self.reports.insert(node, report);
            }
        }
        let needed = self.combine(cx);
        self.reports.retain(|node, _| needed.contains(node));
        let (before, after): (Vec<NodeId>, Vec<NodeId>) = (needed.into_iter())
            .filter(|node| cx.network.peers.contains_key(node))
            .partition(|node| Some(*node) <= self.last_polled);
        for node in after.into_iter().chain(before).take(REQUESTS_MAX) {
            let sent = replication.forwards.send_to_member(cx, node, self.next, STORED_BYTES, "{}");
            self.pending.extend(sent.map(|pending| (node, pending)));
            self.last_polled = Some(node);
        }
    }

    /// Updates the estimate of each limited namespace. Returns the nodes whose reports are needed.
    fn combine<D: Disk, R: Runtime>(&mut self, cx: &Context<D, R>) -> BTreeSet<NodeId> {
        let (topology, mut groups) = (&cx.network.topology, BTreeSet::new());
        if !std::ptr::eq(self.counted.as_ptr(), Rc::as_ptr(topology)) {
            (self.counted, self.counts) = (Rc::downgrade(topology), BTreeMap::new());
        }
        for account in cx.watched.quotas.with_storage_limit() {
            let (id, group) =
                (cx.schema.current_id(account.first_id), account.first_id.placement_group());
            let counts =
                self.counts.entry(group).or_insert_with(|| ReplicaCounts::of(topology, group));
            let own_count = counts.by_node.get(&topology.own()).copied().unwrap_or(0);
            if own_count >= if id.has_items() { counts.partitions } else { 1 } {
                account.set_combined_bytes(None);
                continue;
            }
            groups.insert(group);
            account.set_combined_bytes(counts.mean(|node| match node == topology.own() {
                true => Some(account.counted_bytes()),
                false => self.reports.get(&node)?.get(&id.0).copied(),
            }));
        }
        groups.iter().flat_map(|group| self.counts[group].by_node.keys().copied()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mean_counts_one_group_once_however_the_replicas_are_spread() {
        let by_node = [(1, 60), (2, 60), (3, 60), (4, 12)].map(|(id, count)| (NodeId(id), count));
        let counts = ReplicaCounts { partitions: 64, by_node: by_node.into() };
        for without_replica in 1..=4 {
            let stored = |node: NodeId| if node.0 == without_replica { 0 } else { 300_000 };
            let mean = counts.mean(|node| Some(stored(node) * 64 / counts.by_node[&node]));
            assert_eq!(mean, Some(300_000));
        }
        assert_eq!(counts.mean(|_| None), None);
    }
}
