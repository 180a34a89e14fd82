//! Combines the estimates of several nodes for the stored bytes of a limited namespace.
//!
//! A node estimates the size of a namespace from its own replicas (`accounting/sizes.rs`). That is not enough in two cases:
//! the node has no replica, for example in another data centre, or the namespace has ordered items, of which a few groups
//! may be nearly all. The first shard then requests the estimates of the nodes that have replicas, a few at a time. Their
//! mean, weighted by the number of replicas, is the size of all replicas over the replication factor.
//!
//! The last report of a node that does not reply counts only if no other replica has the same data.
//!
//! Invariant: at most [`REQUESTS_MAX`] requests are in flight, and a node reports only what it has counted itself.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};

use annulus_cluster::{NodeId, Topology};
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, PlacementGroup};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::status::Status;

use crate::Replication;
use crate::accounting::quotas::{Account, StoredBytes};
use crate::context::Context;
use crate::forward::PendingReply;
use crate::metadata::member_commands::STORED_BYTES;
use crate::metadata::upgrade::Feature;
use crate::timeouts::POLL_NANOS;

/// Most requests of a round.
const REQUESTS_MAX: usize = 16;

/// Stored bytes by the current ID of each namespace, so that a truncation voids earlier reports.
type Report = BTreeMap<u32, Reported>;

/// The live bytes of a namespace, or those and the bytes of its tombstones.
#[derive(Clone, Copy, Debug, serde::Serialize, serde::Deserialize)]
#[serde(untagged)]
pub(crate) enum Reported {
    Live(u64),
    Both(u64, u64),
}

impl Reported {
    fn live(self) -> u64 {
        let (Reported::Live(live) | Reported::Both(live, _)) = self;
        live
    }

    fn tombstones(self) -> Option<u64> {
        match self {
            Reported::Live(_) => None,
            Reported::Both(_, tombstones) => Some(tombstones),
        }
    }
}

/// The reply to another node's request.
pub(crate) fn report<D: Disk, R: Runtime>(cx: &Context<D, R>) -> Report {
    let accounts = cx.watched.quotas.with_storage_limit();
    accounts.map(|it| (cx.schema.current_id(it.first_id).0, reported(cx, it))).collect()
}

fn reported<D: Disk, R: Runtime>(cx: &Context<D, R>, account: &Account) -> Reported {
    let StoredBytes { live, tombstones } = account.counted_bytes();
    match cx.schema.has(Feature::TombstoneSizes) {
        true => Reported::Both(live, tombstones),
        false => Reported::Live(live),
    }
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

    /// As [`ReplicaCounts::mean`], but without the nodes that are not current, unless they may have the only replica of a
    /// partition. Their last reports would keep deleted data in the estimate.
    fn mean_of_current(
        &self,
        is_current: impl Fn(NodeId) -> bool,
        estimate_of: impl Fn(NodeId) -> Option<u64>,
    ) -> Option<u64> {
        let replicas = self.by_node.values().sum::<u64>() / self.partitions.max(1);
        let outdated = self.by_node.keys().filter(|node| !is_current(**node)).count() as u64;
        self.mean(|node| estimate_of(node).filter(|_| outdated >= replicas || is_current(node)))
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

/// Periodically requests the stored bytes of limited namespaces from other nodes.
#[derive(Debug, Default)]
pub(crate) struct StoredBytesPoll {
    next: Instant,
    pending: Vec<(NodeId, PendingReply)>,
    /// The last report of each node. It remains while the node does not reply.
    reports: BTreeMap<NodeId, Report>,
    /// The nodes that have not replied to their last request.
    silent: BTreeSet<NodeId>,
    /// The next round begins after this node.
    last_polled: Option<NodeId>,
    counts: BTreeMap<PlacementGroup, ReplicaCounts>,
    /// The topology that `counts` describes.
    counted: Weak<Topology>,
}

impl StoredBytesPoll {
    /// Applies the replies that have arrived, and sends the next requests if they are due.
    #[inline(never)]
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
                self.silent.remove(&node);
            } else {
                self.silent.insert(node);
            }
        }
        let needed = self.combine(cx);
        self.reports.retain(|node, _| needed.contains(node));
        self.silent.retain(|node| needed.contains(node));
        let (before, after): (Vec<NodeId>, Vec<NodeId>) = (needed.into_iter())
            .filter(|node| cx.network.peers.is_linked(*node))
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
                account.set_combined_bytes(None, None);
                continue;
            }
            groups.insert(group);
            let report_of = |node| match node == topology.own() {
                true => Some(reported(cx, account)),
                false => self.reports.get(&node)?.get(&id.0).copied(),
            };
            let is_current = |node| {
                node == topology.own()
                    || cx.network.peers.is_linked(node) && !self.silent.contains(&node)
            };
            account.set_combined_bytes(
                counts.mean_of_current(is_current, |node| Some(report_of(node)?.live())),
                counts.mean_of_current(is_current, |node| report_of(node)?.tombstones()),
            );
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

    #[test]
    fn last_report_of_a_silent_node_counts_only_without_another_replica() {
        let by_node = [1, 2, 3, 4].map(|id| (NodeId(id), 48));
        let mean = |partitions| {
            let counts = ReplicaCounts { partitions, by_node: by_node.into() };
            counts.mean_of_current(|node| node.0 < 4, |node| Some(u64::from(node.0 / 4) * 4_000))
        };
        assert_eq!([64, 192].map(mean), [Some(0), Some(1_000)]);
    }

    #[test]
    fn report_of_an_earlier_release_is_read_and_written() {
        let report: Report = serde_json::from_str(r#"{"8":5,"16":[6,7]}"#).unwrap();
        assert!(
            report.values().map(|it| (it.live(), it.tombstones())).eq([(5, None), (6, Some(7))])
        );
        assert_eq!(serde_json::to_string(&report).unwrap(), r#"{"8":5,"16":[6,7]}"#);
    }
}
