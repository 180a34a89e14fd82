//! The recent truncations of a shard, and the requests that wait for them. `replication/truncation.rs` describes and
//! runs the protocol.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use annulus_cluster::NodeId;
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, NamespaceId, Pieces};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::frame::Opcode;

use crate::context::Context;
use crate::context::answer::Origin;
use crate::metadata::namespaces::{Namespace, Schema};

/// One namespace's change to a new ID.
#[derive(Debug)]
pub(crate) struct Switch {
    /// The generation of the schema that brought the new ID.
    pub(crate) generation: u64,
    /// From the ID that this shard used before up to the new one. The IDs of other namespaces lie in between.
    pub(crate) old_ids: Range<NamespaceId>,
    /// The nodes that may finish requests under the old IDs.
    pub(crate) nodes: BTreeSet<NodeId>,
    /// The nodes whose reply is outstanding, and until when requests are held for each.
    pub(crate) awaited: BTreeMap<NodeId, Instant>,
    /// When to decide whether the held requests begin; `None` if that takes another reply.
    pub(crate) decide_at: Option<Instant>,
    /// When it is forgotten; `None` while requests are held.
    pub(crate) until: Option<Instant>,
}

impl Switch {
    /// Plans the decision for the time at which no node is worth waiting for.
    pub(crate) fn plan_decision(&mut self, now: Instant) {
        self.decide_at = Some(self.awaited.values().copied().max().unwrap_or(now));
    }
}

/// A request that has not begun.
#[derive(Debug)]
pub(crate) struct HeldRequest {
    pub(crate) origin: Origin,
    pub(crate) deadline: Instant,
    pub(crate) hops: u8,
    /// The ID under which it will begin.
    pub(crate) namespace: NamespaceId,
    /// The ID is being replaced by a schema that this node is still storing.
    pub(crate) awaits_new_id: bool,
    pub(crate) opcode: Opcode,
    pub(crate) body: Pieces,
}

impl HeldRequest {
    /// A client's request that no other node has forwarded.
    pub(crate) fn of_client(
        origin: Origin,
        deadline: Instant,
        namespace: NamespaceId,
        opcode: Opcode,
        body: Pieces,
    ) -> HeldRequest {
        HeldRequest { origin, deadline, hops: 0, namespace, awaits_new_id: false, opcode, body }
    }
}

/// The recent truncations of a shard, and the requests that wait for them.
#[derive(Debug, Default)]
pub(crate) struct Truncations {
    /// The oldest first.
    pub(crate) switches: VecDeque<Switch>,
    /// How many of the switches hold requests.
    pub(crate) unfinished: usize,
    pub(crate) held: Vec<HeldRequest>,
    pub(crate) held_bytes: usize,
    /// IDs that were unknown when a request was held for them. Later requests must not overtake that one.
    pub(crate) future_ids: BTreeSet<NamespaceId>,
    /// The generation of the newest schema that a peer has sent.
    pub(crate) announced_generation: u64,
    /// The current IDs that this schema replaces.
    pub(crate) announced_ids: BTreeSet<NamespaceId>,
    /// When a held request expires or may begin, or a switch is forgotten.
    pub(crate) due: Option<Instant>,
}

impl Truncations {
    /// Whether no request is held.
    pub(crate) fn is_idle(&self) -> bool {
        self.held.is_empty()
    }

    #[inline]
    pub(crate) fn next_timeout(&self) -> Option<Instant> {
        self.due
    }

    /// The IDs whose records may be deleted.
    pub(crate) fn dropped_ranges(&self, schema: &Schema) -> Vec<Range<NamespaceId>> {
        schema.dropped_ranges(self.switches.iter().map(|switch| switch.old_ids.clone()))
    }

    pub(crate) fn wake_at(&mut self, at: Instant) {
        self.due = Some(self.due.map_or(at, |due| due.min(at)));
    }
}

impl<D: Disk, R: Runtime> Context<D, R> {
    /// The namespace of a request that `coordinator` has begun under this ID, if it may be served.
    #[inline]
    pub(crate) fn served_namespace(
        &self,
        coordinator: NodeId,
        id: NamespaceId,
    ) -> Option<&Namespace> {
        let namespace = self.schema.resolve(id)?;
        let allows = |switch: &Switch| {
            switch.old_ids.contains(&id)
                && switch.nodes.contains(&coordinator)
                && self.schema.current_id(switch.old_ids.end) == namespace.id
        };
        (namespace.id == id || self.network.truncations.switches.iter().rev().any(allows))
            .then_some(namespace)
    }
}
