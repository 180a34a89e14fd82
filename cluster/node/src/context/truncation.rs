//! The recent truncations of a shard. `membership/truncation.rs` describes and
//! runs the protocol.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use annulus_cluster::NodeId;
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, NamespaceId};
use annulus_engine::runtime::Runtime;

use crate::context::Context;
use crate::context::erasures::Erasures;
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

/// The recent truncations of a shard.
#[derive(Debug, Default)]
pub(crate) struct Truncations {
    /// The oldest first.
    pub(crate) switches: VecDeque<Switch>,
    /// How many of the switches hold requests.
    pub(crate) unfinished: usize,
    /// The generation of the newest schema that a peer has sent.
    pub(crate) announced_generation: u64,
    /// The current IDs that this schema replaces.
    pub(crate) announced_ids: BTreeSet<NamespaceId>,
    /// When a switch is decided or forgotten.
    pub(crate) due: Option<Instant>,
    /// The truncations and drops that idempotency keys may predate.
    pub(crate) erasures: Erasures,
}

impl Truncations {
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

    /// Whether `coordinator` uses this ID because it has missed a truncation.
    #[inline]
    pub(crate) fn has_missed_truncation(&self, coordinator: NodeId, id: NamespaceId) -> bool {
        self.schema.current_id(id) != id && self.served_namespace(coordinator, id).is_none()
    }

    /// The ID under which a request begins. A request that a shard of `forwarder` has routed keeps its ID if that is
    /// still served; every other request gets the current one.
    #[inline]
    pub(crate) fn id_for_request(&self, forwarder: Option<NodeId>, id: NamespaceId) -> NamespaceId {
        let current = self.schema.current_id(id);
        let is_served = |node| self.served_namespace(node, id).is_some();
        if current == id || forwarder.is_some_and(is_served) { id } else { current }
    }

    /// Whether requests under this ID wait until the other nodes have switched to it.
    #[inline]
    pub(crate) fn is_switching_to(&self, id: NamespaceId) -> bool {
        let Truncations { switches, unfinished, .. } = &self.network.truncations;
        let holds = |switch: &Switch| {
            switch.old_ids.start < id
                && self.schema.current_id(switch.old_ids.end) == self.schema.current_id(id)
        };
        *unfinished > 0
            && switches.iter().rev().filter(|it| it.until.is_none()).take(*unfinished).any(holds)
    }
}
