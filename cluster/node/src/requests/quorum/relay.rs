//! Writes to other data centres: one message to each, relayed to the other replicas there.
//!
//! ```text
//! coordinator -> Relay -> a replica there: merges it -> WriteDone to the coordinator
//!                              \-> Relay -> the other replicas there: the same
//! ```
//!
//! Invariant: a coordinator waits for these replies only as far as the request's level needs them; a write
//! that no replica received arrives by catch-up. In a cluster of one data centre this does nothing.

use annulus_cluster::anti_entropy::PeerShard;
use annulus_cluster::coordinator::scope::by_dc;
use annulus_cluster::coordinator::{OpId, Relays};
use annulus_cluster::message::{PeerMessage, WriteResult};
use annulus_cluster::{NodeId, Topology};
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, PartitionId, RecordRef};
use annulus_engine::runtime::Runtime;

use crate::context::{Context, Network};
use crate::forward::micros_until;
use crate::peers::links::Lane;
use crate::replica::Replica;

/// The message to another data centre, and the partition of its record.
type RelayEnvelope = (std::rc::Rc<[u8]>, PartitionId);

/// All replicas of a partition, including those that it moves to or from.
fn replicas_of(topology: &Topology, partition: PartitionId) -> Vec<NodeId> {
    let mut replicas = topology.replicas(partition).to_vec();
    let others = topology.other_replicas(partition).unwrap_or(&[]);
    replicas.extend(others.iter().filter(|node| !replicas.contains(node)).collect::<Vec<_>>());
    replicas
}

impl Replica {
    /// A write from a coordinator in another data centre: merged here and relayed to the other replicas here.
    pub(crate) fn take_relay<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        from: PeerShard,
        message: &PeerMessage<'_>,
    ) {
        let PeerMessage::Relay { origin, is_first, id, deadline_us, epoch, record } = message
        else {
            unreachable!("dispatched by its kind");
        };
        let is_member = cx.network.topology.node(origin.node).is_some();
        if !is_member || *id == 0 {
            return cx.count_peer_refusal(from);
        }
        if *is_first {
            let partition = record.token.partition(cx.map.partition_bits());
            let replicas = replicas_of(&cx.network.topology, partition);
            let topology = std::rc::Rc::clone(&cx.network.topology);
            let is_other = |node: &NodeId| {
                topology.is_near(*node) && *node != topology.own() && *node != origin.node
            };
            let message = PeerMessage::Relay {
                origin: *origin,
                is_first: false,
                id: *id,
                deadline_us: *deadline_us,
                epoch: *epoch,
                record: *record,
            };
            for replica in replicas.into_iter().filter(is_other) {
                if let Some(to) = cx.network.peer_shard(replica, partition) {
                    cx.network.post(to, Lane::Foreground, &message);
                }
            }
        }
        self.write(cx, *origin, *id, *deadline_us, [Ok(*record)]);
    }
}

/// Writes on their way to other data centres.
#[derive(Default)]
pub(crate) struct RelayedWrites(Relays<RelayEnvelope>);

/// Adds these envelopes to those that are sent at the end of the loop iteration.
fn post(network: &mut Network, sent: Vec<(NodeId, RelayEnvelope)>) {
    for (node, (bytes, partition)) in sent {
        // If the link has just gone down, the relay times out and is sent again.
        let Some(to) = network.peer_shard(node, partition) else { continue };
        network.outbox.post_bytes(to, Lane::Foreground, &bytes);
    }
}

impl RelayedWrites {
    pub(crate) fn next_timeout(&self) -> Option<Instant> {
        self.0.next_timeout()
    }

    /// A replica has replied to a write, possibly a relayed one.
    pub(crate) fn answered(
        &mut self,
        network: &mut Network,
        now: Instant,
        op: OpId,
        from: NodeId,
        result: &WriteResult,
    ) {
        let mut sent = Vec::new();
        match result {
            WriteResult::Refused(..) => {
                self.0.refused(now, op, from, &mut network.peers.health, &mut sent)
            }
            WriteResult::Durable | WriteResult::Accepted(_) => {
                self.0.acked(now, op, from, &mut network.peers.health)
            }
        }
        post(network, sent);
    }

    /// Sends writes again that were not acknowledged in time.
    pub(crate) fn turn(&mut self, network: &mut Network, now: Instant) {
        if self.0.next_timeout().is_some_and(|at| at <= now) {
            let mut sent = Vec::new();
            self.0.handle_timeout(now, &mut network.peers.health, &mut sent);
            post(network, sent);
        }
    }

    /// A node can no longer be reached.
    pub(crate) fn peer_down(&mut self, network: &mut Network, now: Instant, node: NodeId) {
        let mut sent = Vec::new();
        self.0.peer_down(now, node, &mut network.peers.health, &mut sent);
        post(network, sent);
    }

    /// Sends a write that was begun here to replicas in other data centres. Returns the addressed nodes.
    pub(crate) fn begin<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        op: OpId,
        record: &RecordRef<'_>,
        epoch: u32,
        deadline: Instant,
    ) -> Vec<NodeId> {
        let now = cx.now;
        if !cx.health().has_far() {
            return Vec::new();
        }
        let partition = record.token.partition(cx.map.partition_bits());
        let mut far = replicas_of(&cx.network.topology, partition);
        let own_shard = cx.map.own();
        let topology = std::rc::Rc::clone(&cx.network.topology);
        far.retain(|node| !topology.is_near(*node));
        if far.is_empty() {
            return Vec::new();
        }
        let message = PeerMessage::Relay {
            origin: PeerShard { node: topology.own(), shard: own_shard },
            is_first: true,
            id: op.0,
            deadline_us: micros_until(now, deadline),
            epoch,
            record: *record,
        };
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        let (size, envelope) = (bytes.len(), (std::rc::Rc::from(bytes), partition));
        let mut sent = Vec::new();
        for replicas in by_dc(&topology, &far) {
            let envelope = (RelayEnvelope::clone(&envelope), size);
            self.0.begin(now, op, replicas, envelope, cx.health_mut(), &mut sent);
        }
        let requested = sent.iter().map(|(node, _)| *node).collect();
        post(&mut cx.network, sent);
        requested
    }
}
