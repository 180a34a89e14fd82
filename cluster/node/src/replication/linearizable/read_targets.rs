//! Chooses the replicas that a linearizable read contacts first, and when it contacts the others, its *spares*.
//!
//! A read begins with this replica and the first others in the key's list that make a majority. A replica is avoided
//! from the moment that a spare has replied before it. It is still sent an occasional probe: a read that does not
//! depend on it. It is used again once it replies to a probe in time, or wins a race itself.
//!
//! Invariant: the choice affects only cost and latency. A read needs the same majority whichever replicas it contacts.

use std::rc::{Rc, Weak};

use annulus_cluster::coordinator::quorum::majority;
use annulus_cluster::linearizable::KeyOp;
use annulus_cluster::{NodeId, Topology};
use annulus_engine::model::Instant;

/// Bounds of the hedge delay, which is twice the average latency of reads, in nanoseconds.
const HEDGE_NANOS_MIN: u64 = 2_000_000;
pub(super) const HEDGE_NANOS_MAX: u64 = 20_000_000;
/// Least time between two probes of a replica, in nanoseconds. It exceeds the hedge delay.
const PROBE_NANOS: u64 = 25_000_000;
/// About this many reads make up the average latency.
const LATENCY_SAMPLES: u64 = 128;

#[derive(Debug)]
struct AvoidedNode {
    node: NodeId,
    /// The ID of the read that was its latest probe.
    probe: Option<u64>,
    /// When that probe was sent, or when the node was first avoided.
    probed: Instant,
}

/// What a shard has learned from its reads about the other nodes.
#[derive(Debug, Default)]
pub(super) struct ReadTargets {
    avoided: Vec<AvoidedNode>,
    /// The nodes in other data centres according to `topology`, sorted.
    far: Vec<NodeId>,
    topology: Weak<Topology>,
    latency_nanos: u64,
    chosen: Vec<NodeId>,
}

impl ReadTargets {
    /// The other replicas with which the read `id` begins, and when it contacts the rest. `None` if it should contact
    /// all at once, because too few replicas are near and not avoided.
    pub(super) fn choose(
        &mut self,
        topology: &Rc<Topology>,
        replicas: &[NodeId],
        now: Instant,
        id: u64,
    ) -> Option<(&[NodeId], Instant)> {
        if !std::ptr::eq(self.topology.as_ptr(), Rc::as_ptr(topology)) {
            self.follow(topology);
        }
        let own = topology.own();
        let copies = u8::try_from(replicas.len()).ok()?;
        let mut missing = majority(copies) - u8::from(replicas.contains(&own));
        self.chosen.clear();
        for &node in replicas.iter().filter(|node| **node != own) {
            if let Some(avoided) = self.avoided.iter_mut().find(|it| it.node == node) {
                if now.nanos_since(avoided.probed) >= PROBE_NANOS {
                    (avoided.probe, avoided.probed) = (Some(id), now);
                    self.chosen.push(node);
                }
            } else if missing > 0 && self.far.binary_search(&node).is_err() {
                missing -= 1;
                self.chosen.push(node);
            }
        }
        (missing == 0).then(|| (self.chosen.as_slice(), now.after_nanos(self.hedge_nanos())))
    }

    /// A replica has returned its version to the operation `id`, which may have ended.
    #[inline]
    pub(super) fn replied(&mut self, now: Instant, node: NodeId, id: u64) {
        if let Some(at) = self.avoided.iter().position(|it| it.node == node && it.probe == Some(id))
            && now.nanos_since(self.avoided[at].probed) <= self.hedge_nanos()
        {
            self.avoided.remove(at);
        }
    }

    /// A read that began with the chosen replicas has ended in its first round.
    pub(super) fn read_ended(&mut self, now: Instant, began: Instant, read: &KeyOp) {
        let mut is_usual = true;
        if let Some(race) = read.race_with_spares() {
            for (node, has_replied) in race {
                is_usual &= has_replied;
                if has_replied {
                    self.avoided.retain(|it| it.node != node);
                } else if self.avoided.iter().all(|it| it.node != node) {
                    self.avoided.push(AvoidedNode { node, probe: None, probed: now });
                }
            }
        }
        // Otherwise a slow replica would raise the hedge delay until it counted as timely.
        if is_usual {
            let sample = now.nanos_since(began).min(HEDGE_NANOS_MAX);
            self.latency_nanos =
                (self.latency_nanos * (LATENCY_SAMPLES - 1) + sample) / LATENCY_SAMPLES;
        }
    }

    #[inline]
    fn hedge_nanos(&self) -> u64 {
        (2 * self.latency_nanos).clamp(HEDGE_NANOS_MIN, HEDGE_NANOS_MAX)
    }

    #[cold]
    fn follow(&mut self, topology: &Rc<Topology>) {
        self.topology = Rc::downgrade(topology);
        let nodes = topology.nodes().iter().map(|node| node.id);
        self.far = nodes.filter(|node| !topology.is_near(*node)).collect();
        self.avoided.retain(|it| topology.node(it.node).is_some());
    }
}
