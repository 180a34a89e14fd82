//! Exchange of schema and topology between nodes.
//!
//! Invariant: every node is sent the schema when its link comes up, and again until it has reported the same one. A
//! node that starts serves nothing on its own until then (`gate.rs`).
//!
//! A notice is not acknowledged, and is lost if its connection breaks or the receiving shard does not listen yet. The
//! cursor of a change feed waits for the notices of all nodes, so with a feed they are repeated soon after such events.
//! A repetition states only what a periodic notice would state.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::PeerShard;
use annulus_engine::disk::Disk;
use annulus_engine::model::Instant;
use annulus_engine::runtime::Runtime;

use crate::commands::change::{MetadataChange, SchemaChange};
use crate::commands::error::AdminError;
use crate::context::Context;
use crate::context::done::ServiceResult;
use crate::membership::MembershipResult;
use crate::membership::consensus::Registers;
use crate::membership::gossip::Gossip;
use crate::membership::rebalance::moves::PLANNER_SHARD;
use crate::metadata::member_commands::Readdress;
use crate::metadata::namespaces::{FILE_NAME, Schema};
use crate::timeouts::{REPEAT_NANOS, SETTINGS_NANOS};

/// Schema generations received since this start.
pub(crate) struct Settings {
    /// By node, the generation that it has sent last. It decreases if the node has lost its schema.
    generations: BTreeMap<NodeId, u64>,
    /// When the schema is sent to all nodes again.
    next: Instant,
    /// When the notice to a node is repeated before that.
    repeats: BTreeSet<(Instant, NodeId)>,
    /// Client addresses that arrived before the link to their node was up, which reports its number of shards.
    early: BTreeMap<NodeId, String>,
}

impl Settings {
    pub(crate) fn new(now: Instant) -> Settings {
        let (generations, early) = (BTreeMap::new(), BTreeMap::new());
        Settings { generations, next: now, repeats: BTreeSet::new(), early }
    }

    /// Whether another node is known to have the schema of this generation, or a newer one.
    pub(crate) fn has_reached(&self, node: NodeId, generation: u64) -> bool {
        self.generations.get(&node).is_some_and(|known| *known >= generation)
    }

    /// Whether another node has reported its schema, and that is not newer than this generation.
    pub(crate) fn is_current_with(&self, node: NodeId, generation: u64) -> bool {
        self.generations.get(&node).is_some_and(|known| *known <= generation)
    }

    /// Sends the notices that are due.
    pub(crate) fn turn<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>) {
        while let Some((_, node)) = self.repeats.first().copied().filter(|(at, _)| *at <= cx.now) {
            self.repeats.pop_first();
            let Some(shard_count) = cx.network.peers.link(node) else {
                continue;
            };
            let needs_schema =
                cx.map.own() == PLANNER_SHARD && !self.has_reached(node, cx.schema.generation());
            let schema = if needs_schema { cx.schema.encode() } else { Vec::new() };
            cx.send_settings_to_node(node, shard_count, &schema);
        }
        if cx.now >= self.next {
            self.next = cx.now.after_nanos(SETTINGS_NANOS);
            let (is_first, generation) = (cx.map.own() == PLANNER_SHARD, cx.schema.generation());
            // To issue cursors, every shard must know that all nodes have a change feed.
            if is_first || cx.schema.feeds().next().is_some() {
                cx.broadcast_settings(|node| is_first && !self.has_reached(node, generation));
            }
        }
    }

    /// Reports to all nodes that this shard has replaced the schema `before`. One copy of the schema is enough for
    /// a node, so only shard 0 sends it. New namespace IDs are the exception: on every link, they must arrive before
    /// the first request that uses them (`truncation.rs`).
    pub(crate) fn announce<D: Disk, R: Runtime>(&self, cx: &mut Context<D, R>, before: &Schema) {
        let has_new_ids = !cx.schema.iter().map(|it| it.id).eq(before.iter().map(|it| it.id));
        let (is_first, generation) = (cx.map.own() == PLANNER_SHARD, cx.schema.generation());
        cx.broadcast_settings(|node| {
            has_new_ids || (is_first && !self.has_reached(node, generation))
        });
    }

    /// The link to a node with this many shards is up.
    pub(crate) fn peer_up<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        node: NodeId,
        shard_count: u32,
    ) {
        if let Some(client) = self.early.remove(&node) {
            cx.services.note_client(node, &client, shard_count);
        }
        self.repeat_soon(cx, node);
    }

    /// The last notice to a node may be lost.
    pub(crate) fn repeat_soon<D: Disk, R: Runtime>(&mut self, cx: &Context<D, R>, node: NodeId) {
        if cx.schema.feeds().next().is_some() {
            self.repeats.retain(|(_, other)| *other != node);
            self.repeats.extend(REPEAT_NANOS.map(|nanos| (cx.now.after_nanos(nanos), node)));
        }
    }

    /// Another node has sent its client address and the generation of its schema. `bytes` is that schema, or empty.
    pub(crate) fn take<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        from: PeerShard,
        client: &[u8],
        generation: u64,
        bytes: &[u8],
    ) {
        let serving = &mut cx.watched.serving;
        if self.generations.insert(from.node, generation).is_none() {
            serving.schema_epoch_first_reported =
                serving.schema_epoch_first_reported.max(Some(generation));
        }
        serving.schema_epoch_reported = serving.schema_epoch_reported.max(generation);
        if let Ok(client) = std::str::from_utf8(client) {
            match cx.network.peers.link(from.node) {
                Some(count) => cx.services.note_client(from.node, client, count),
                None => drop(self.early.insert(from.node, client.to_owned())),
            }
        }
        if generation > cx.schema.generation() && !bytes.is_empty() {
            let job = cx.services.adopt_schema(bytes);
            cx.spawn(async move {
                MembershipResult::Adopted(job.await.map(drop).map_err(AdminError::from)).done()
            });
        }
    }
}

/// An undetected copy of a disk can make the register decide an epoch twice. Neither schema would replace the other.
/// Returns whether `bytes` is such a schema.
pub(crate) fn end_fork<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    registers: &mut Registers,
    epoch: u64,
    bytes: &[u8],
) -> bool {
    if epoch == cx.schema.epoch()
        && cx.map.own() == PLANNER_SHARD
        && !cx.schema.is_initial()
        && let Ok(other) = Schema::decode(bytes, Path::new(FILE_NAME))
        && let Some(map) = other.map().filter(|_| other.encode() != cx.schema.encode())
    {
        tracing::error!(
            epoch,
            "an old copy of a disk has undone changes; check namespaces and users"
        );
        registers.submit(cx, MetadataChange::Supersede { epoch, generation: map.generation });
        return true;
    }
    false
}

/// A member reports a peer address that differs from the topology's. It is used at once, and the planner
/// changes the topology. That change may need the member itself: in the first second of a cluster its
/// founders must reach each other before they can agree on anything.
pub(crate) fn follow_address<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    gossip: &Gossip,
    registers: &mut Registers,
    node: NodeId,
    peer: &[u8],
) {
    let Ok(address) = std::str::from_utf8(peer) else {
        cx.metrics.borrow_mut().counters.peer_refused += 1;
        return tracing::warn!(node = node.0, "ignored a peer address that is not UTF-8");
    };
    cx.services.note_moved(node, address);
    let own = cx.network.topology.own();
    let known = cx.schema.map().and_then(|map| map.member(node));
    let is_new = known.is_some_and(|it| !peer.is_empty() && it.info.peer.as_bytes() != peer);
    if is_new && cx.map.own() == PLANNER_SHARD && gossip.planner(&cx.network) == Some(own) {
        tracing::info!(node = node.0, address, "node address changed");
        let peer = address.to_owned();
        registers.submit(cx, SchemaChange::Readdress(Readdress { node: node.0, peer }));
    }
}
