//! Records in the histories what clients cannot see: topologies, removals, the nodes' clocks and completed rebuilds.
//!
//! Invariant: it changes nothing in the cluster. What a node reports of itself can end an excuse, but never begins one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use annulus_cluster::Topology;
use annulus_cluster::rebalance::MemberState;
use annulus_cluster::topology::KnownRings;
use annulus_engine::model::Token;
use annulus_engine::runtime::Runtime as _;

use super::SimCluster;
use super::host::{Host, node_id};
use crate::history::{ClockOffsets, Mark};

/// The format version from which a forwarded write keeps its deadline.
const TIMED_WRITES_VERSION: u16 = 4;
/// The format version from which promises carry clocks.
const PROMISE_CLOCKS_VERSION: u16 = 6;
/// The first format version that refuses inexact conditions.
const EXACT_CONDITIONS_VERSION: u16 = 7;

/// What has been recorded so far.
#[derive(Default)]
pub(super) struct Observer {
    schema_count: usize,
    topology: Option<Arc<Topology>>,
    pub(super) given_up: BTreeSet<u32>,
    /// The nodes whose forced removal an operator has requested.
    pub(super) replaced: BTreeSet<u32>,
    left: BTreeSet<u32>,
    /// By node, in microseconds.
    clock_offsets: BTreeMap<u32, i64>,
    mark_count: usize,
    /// By node and lost shard: whether the shard has opened without its data since.
    rebuilds: BTreeMap<u32, BTreeMap<usize, bool>>,
}

impl Observer {
    /// Whether reads of the token come from this node in the newest topology.
    pub(super) fn is_replica(&self, node: u32, token: Token) -> bool {
        self.topology.as_ref().is_some_and(|topology| {
            topology.replicas(token.partition(topology.partition_bits())).contains(&node_id(node))
        })
    }
}

impl SimCluster {
    /// Follows the start and each loop iteration of a node's shards.
    pub(super) fn observe(&mut self, node: u32) {
        self.observe_schema();
        self.observe_clock(node);
        self.observe_losses();
        self.observe_rebuild(node);
    }

    fn observe_schema(&mut self) {
        let (at, count) = (self.now().0, self.common.generations.borrow().count());
        let observer = &mut self.observer;
        if observer.schema_count == count {
            return;
        }
        observer.schema_count = count;
        let schema = self.common.generations.borrow().newest().expect("the nodes began with one");
        let (map, groups) =
            (schema.map().expect("each node is a member"), schema.placement_groups());
        let topology = match &observer.topology {
            Some(last) => last.follow(map, groups, KnownRings::default()),
            None => {
                // A node on a new disk starts with this schema again.
                self.history_log.has_timed_writes = schema.level() >= TIMED_WRITES_VERSION;
                self.history_log.refuses_conditions = schema.level() >= EXACT_CONDITIONS_VERSION;
                if schema.level() >= PROMISE_CLOCKS_VERSION {
                    self.history_log.note_clocks_in_promises();
                }
                Topology::of_map(node_id(0), map, groups)
            }
        };
        let topology = Arc::new(topology.expect("a few equal members have a ring"));
        self.history_log.note_topology(at, observer.topology.insert(topology));
        for node in (0..).take(self.nodes.len()) {
            let is_dead = map.member(node_id(node)).is_some_and(|it| it.state == MemberState::Dead);
            if is_dead && observer.given_up.insert(node) {
                if self.common.replace_after.is_some()
                    && !observer.replaced.contains(&node)
                    && self.recovery.operator.is_none()
                {
                    self.history_log.mark(Mark::RemovedAutomatically { node, at });
                }
                self.history_log.mark(Mark::GivenUp { node, at });
            }
            if map.is_removed(node_id(node)) && observer.left.insert(node) {
                self.history_log.mark(Mark::Left { node, at });
            }
        }
        self.observe_recorded_losses(&schema);
    }

    pub(super) fn observe_clock(&mut self, node: u32) {
        let (since, runtime) = (self.now().0, &self.nodes[node as usize].hosts[0].runtime);
        let offset_us = match self.is_down(node) {
            true => 0,
            false => runtime.wall().0.wrapping_sub(runtime.true_wall().0).cast_signed(),
        };
        let offsets = &mut self.observer.clock_offsets;
        if offsets.insert(node, offset_us) != Some(offset_us) {
            // Backups and restores use true time.
            let lowest_us = offsets.values().copied().fold(0, i64::min);
            let highest_us = offsets.values().copied().fold(0, i64::max);
            self.history_log.note_clocks(ClockOffsets { since, lowest_us, highest_us });
        }
    }

    fn observe_losses(&mut self) {
        let marks = self.history_log.marks();
        for mark in &marks[self.observer.mark_count..] {
            let (node, shards) = match *mark {
                Mark::DiskLost { node, .. } => (node, None),
                Mark::ShardsLost { node, shards, .. } => (node, Some(shards)),
                _ => continue,
            };
            let lost = (0..self.shard_count(node))
                .filter(|it| shards.is_none_or(|lost| lost.contains(*it)));
            self.observer
                .rebuilds
                .entry(node)
                .or_default()
                .extend(lost.map(|it| (it as usize, false)));
        }
        self.observer.mark_count = marks.len();
    }

    /// The shards of the node that have lost their disk, and not caught up yet.
    pub(super) fn rebuilding_shards(&self, node: u32) -> Vec<u32> {
        let shards = self.observer.rebuilds.get(&node).into_iter().flat_map(BTreeMap::keys);
        shards.map(|it| u32::try_from(*it).expect("a few shards")).collect()
    }

    fn observe_rebuild(&mut self, node: u32) {
        let Some(shards) = self.observer.rebuilds.get_mut(&node) else { return };
        shards.retain(|shard, has_begun| {
            let host = &self.nodes[node as usize].hosts[*shard];
            let is_incomplete = host.is_incomplete();
            *has_begun |= is_incomplete;
            !*has_begun || is_incomplete || !host.is_up()
        });
        if shards.is_empty() && !self.restored.contains(&node) {
            self.observer.rebuilds.remove(&node);
            self.history_log.mark(Mark::Rebuilt { node, at: self.now().0 });
        }
    }
}

impl Host {
    /// Whether the shard runs on a new disk, and has not caught up in every partition.
    pub(super) fn is_incomplete(&self) -> bool {
        self.shard().is_some_and(|shard| shard.gaps().into_iter().any(|it| !shard.is_founded(it)))
    }
}
