//! The topology generations that this shard still accepts. `replica/fence.rs` refuses the requests of older ones.

use std::cell::Cell;
use std::collections::BTreeMap;

use annulus_cluster::Topology;
use annulus_cluster::rebalance::Stage;
use annulus_engine::model::{Instant, PartitionId};

/// Which topology generations are still accepted.
#[derive(Debug)]
pub(crate) struct Fence {
    /// Always true, except in a test that shows what the fence is for.
    pub(crate) is_on: bool,
    /// Requests below this topology generation are refused.
    pub(crate) confirmed: u32,
    /// Partitions that move here, with the topology generation since which coordinators write to this node.
    coming: BTreeMap<PartitionId, u32>,
    pub(crate) next_broadcast: Instant,
    /// When a request was last checked against the fence.
    pub(crate) last_request: Cell<Option<Instant>>,
    /// When a coordinator last reported that it still runs requests of an older topology.
    pub(crate) grace_extended_at: Instant,
}

impl Fence {
    /// For a start: no request of a topology older than `generation` is in progress.
    pub(crate) fn new(is_on: bool, generation: u32, now: Instant) -> Fence {
        Fence {
            is_on,
            confirmed: generation,
            coming: BTreeMap::new(),
            next_broadcast: now,
            last_request: Cell::new(None),
            grace_extended_at: now,
        }
    }

    /// The topology generation since which coordinators write a partition here that moves here.
    #[inline]
    pub(crate) fn written_since(&self, partition: PartitionId) -> Option<u32> {
        self.coming.get(&partition).copied()
    }

    /// Records the partitions that move here in a new topology.
    pub(crate) fn follow(&mut self, topology: &Topology, before: u32) {
        debug_assert!(before <= topology.generation(), "topology generations never decrease");
        let is_next = before + 1 == topology.generation();
        let is_coming = |partition: &PartitionId| {
            matches!(topology.stage(*partition), Stage::Both | Stage::New)
                && topology.moves_here_from(*partition).is_some()
        };
        // If a generation was skipped, the partition may have been in another state meanwhile.
        let since = |partition| self.written_since(partition).filter(|_| is_next);
        let coming = topology.partitions().filter(is_coming);
        self.coming = coming.map(|it| (it, since(it).unwrap_or(topology.generation()))).collect();
    }
}
