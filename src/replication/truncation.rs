//! Switches the requests of a truncated namespace to its new ID, at one moment for all reachable nodes.
//!
//! ```text
//! the schema has a new ID -> new requests are held -> ns.adopt to all reachable nodes
//!                            all have replied, or 1.5 s -> the held requests begin under the new ID
//! requests that began before  finish under the old ID, whose records are kept for 5 s more
//! ```
//! No request begins under the new ID until no reachable node begins one under the old ID. The truncation takes
//! effect in between, so every request is entirely before it or entirely after it.
//!
//! Invariant: a replica serves an old ID only to the nodes that switched with it. A node that missed the truncation
//! therefore gets no quorum for old values or for writes that would be lost. The time limits only bound waiting and
//! memory. Namespaces that are not being truncated pay one check for an empty list.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::rc::Rc;

use annulus_cluster::NodeId;
use annulus_cluster::coordinator::Standing;
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, NamespaceId, Pieces};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::frame::Opcode;
use annulus_net::wire::operation::Operation;
use annulus_net::wire::response::Failure;
use annulus_net::wire::scan::Scan;
use annulus_net::wire::status::Status;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::metadata::namespaces::{Namespace, Schema};
use crate::replication::Replication;
use crate::replication::coordinator::forward::ADOPT;
use crate::replication::coordinator::refuse;
use crate::replication::coordinator::scan::read_page;
use crate::shard::answer::Clients;
use crate::shard::context::{Context, no_namespace};
use crate::shard::execute::Target;
use crate::shard::forward::with_operation;
use crate::shard::{Answer, Done, Origin};

/// How long requests are held for a node that does not reply, in nanoseconds. Shorter than the wait of the command,
/// so that such a node is refused by the time the command returns.
const SWITCH_NANOS: u64 = 1_500_000_000;
/// How long an old ID is served after the switch, in nanoseconds.
const RETIRE_NANOS: u64 = 5_000_000_000;
/// Most finished switches that are remembered.
const SWITCHES_MAX: usize = 4096;
/// Most held requests of a shard.
const HELD_MAX: usize = 16_384;
/// Bytes of held requests at which no more are held.
const HELD_BYTES_MAX: usize = 64 << 20;

/// One namespace's change to a new ID.
#[derive(Debug)]
struct Switch {
    /// The generation of the schema that brought the new ID.
    generation: u64,
    /// From the ID that this shard used before up to the new one. The IDs of other namespaces lie in between.
    old_ids: Range<NamespaceId>,
    /// The nodes that may finish requests under the old IDs.
    nodes: BTreeSet<NodeId>,
    /// When it is forgotten; `None` while requests are held.
    until: Option<Instant>,
}

/// A request that has not begun.
#[derive(Debug)]
pub(crate) struct HeldRequest {
    pub(crate) origin: Origin,
    pub(crate) deadline: Instant,
    pub(crate) hops: u8,
    /// The ID under which it will begin.
    pub(crate) namespace: NamespaceId,
    pub(crate) opcode: Opcode,
    pub(crate) body: Pieces,
}

/// The recent truncations of a shard, and the requests that wait for them.
#[derive(Debug, Default)]
pub(crate) struct Truncations {
    /// The oldest first.
    switches: VecDeque<Switch>,
    /// How many of the switches hold requests.
    unfinished: usize,
    held: Vec<HeldRequest>,
    held_bytes: usize,
    /// When a held request expires or may begin, or a switch is forgotten.
    due: Option<Instant>,
}

impl Truncations {
    /// Whether no request is held.
    pub(crate) fn is_idle(&self) -> bool {
        self.held.is_empty()
    }

    pub(crate) fn next_timeout(&self) -> Option<Instant> {
        self.due
    }

    /// The IDs whose records may be deleted.
    pub(crate) fn dropped_ranges(&self, schema: &Schema) -> Vec<Range<NamespaceId>> {
        schema.dropped_ranges(self.switches.iter().map(|switch| switch.old_ids.clone()))
    }

    fn wake_at(&mut self, at: Instant) {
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
    fn id_for_request(&self, forwarder: Option<NodeId>, id: NamespaceId) -> NamespaceId {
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

/// Holds a request until its ID may be used, or refuses it at the end of the loop iteration if too many are held.
pub(crate) fn hold<D: Disk, R: Runtime>(cx: &mut Context<D, R>, request: HeldRequest) {
    let truncations = &mut cx.network.truncations;
    if truncations.held.len() >= HELD_MAX || truncations.held_bytes >= HELD_BYTES_MAX {
        let what = "overloaded: too many requests wait for a change of their namespace";
        let (origin, reply) = (request.origin, Err((Status::BUSY, what.to_owned())));
        return cx.spawn(std::future::ready(Done::Admin { origin, reply }));
    }
    truncations.wake_at(request.deadline);
    truncations.held_bytes += request.body.len();
    truncations.held.push(request);
}

/// The schema has changed: begins a switch for each namespace that was truncated since `before`.
pub(crate) fn follow_truncations<D: Disk, R: Runtime>(
    replication: &mut Replication,
    cx: &mut Context<D, R>,
    before: &Schema,
) {
    let old_ids = |namespace: &Namespace| {
        let old = before.current_id(cx.schema.first_id(namespace.id));
        (old < namespace.id).then_some(old..namespace.id)
    };
    let truncated: Vec<_> = cx.schema.iter().filter_map(old_ids).collect();
    if !truncated.is_empty() {
        begin_switches(replication, cx, truncated);
    }
    cx.shard.set_dropped_namespace_ranges(cx.network.truncations.dropped_ranges(&cx.schema));
    if !cx.network.truncations.held.is_empty() {
        cx.network.truncations.wake_at(cx.now);
    }
}

fn begin_switches<D: Disk, R: Runtime>(
    replication: &mut Replication,
    cx: &mut Context<D, R>,
    truncated: Vec<Range<NamespaceId>>,
) {
    let (generation, deadline) = (cx.schema.generation(), cx.now.after_nanos(SWITCH_NANOS));
    let health = replication.operations.health();
    let mut peers: Vec<NodeId> = cx.network.peers.keys().copied().collect();
    peers.retain(|node| health.standing(*node) != Standing::Down);
    let schema = STANDARD.encode(cx.schema.encode());
    let ask =
        |node| Some((node, replication.forwards.ask_member(cx, node, deadline, ADOPT, &schema)?));
    let replies: Vec<_> = peers.into_iter().filter_map(ask).collect();
    let own = cx.network.topology.own();
    let nodes: BTreeSet<NodeId> = replies.iter().map(|(node, _)| *node).chain([own]).collect();
    for old_ids in truncated {
        let switch = Switch { generation, old_ids, nodes: nodes.clone(), until: None };
        cx.network.truncations.switches.push_back(switch);
        cx.network.truncations.unfinished += 1;
    }
    cx.spawn(async move {
        let mut missed = Vec::new();
        for (node, reply) in replies {
            if !matches!(reply.await, Ok((Status::OK, _))) {
                missed.push(node);
            }
        }
        Done::Switched { generation, missed }
    });
}

/// All reachable nodes except `missed` have the schema of this generation: the held requests begin.
pub(crate) fn finish_switches<D: Disk, R: Runtime>(
    replication: &mut Replication,
    cx: &mut Context<D, R>,
    generation: u64,
    missed: &[NodeId],
    clients: &mut Clients<'_>,
) {
    let (truncations, until) = (&mut cx.network.truncations, cx.now.after_nanos(RETIRE_NANOS));
    for switch in truncations.switches.iter_mut().filter(|it| it.generation == generation) {
        switch.nodes.retain(|node| !missed.contains(node));
        switch.until = Some(until);
        truncations.unfinished -= 1;
    }
    review_truncations(replication, cx, clients);
}

/// Begins or refuses the held requests that need not wait any longer, in their order, and forgets old switches.
pub(crate) fn review_truncations<D: Disk, R: Runtime>(
    replication: &mut Replication,
    cx: &mut Context<D, R>,
    clients: &mut Clients<'_>,
) {
    (cx.network.truncations.due, cx.network.truncations.held_bytes) = (None, 0);
    for request in std::mem::take(&mut cx.network.truncations.held) {
        if request.deadline <= cx.now {
            let what = "the deadline passed while the nodes agreed on a change of the namespace";
            let failure = Failure::new(Status::EXPIRED, what);
            clients.answer(cx, request.origin, &Answer::Failure(failure));
        } else if cx.schema.is_future(request.namespace) || cx.is_switching_to(request.namespace) {
            hold(cx, request);
        } else {
            begin_held(replication, cx, request, clients);
        }
    }
    let Truncations { switches, .. } = &mut cx.network.truncations;
    let count = switches.len();
    while let Some(until) = switches.front().and_then(|switch| switch.until)
        && (until <= cx.now || switches.len() > SWITCHES_MAX)
    {
        switches.pop_front();
    }
    let (is_shorter, next) = (switches.len() < count, switches.front().and_then(|it| it.until));
    if let Some(until) = next {
        cx.network.truncations.wake_at(until);
    }
    if is_shorter {
        cx.shard.set_dropped_namespace_ranges(cx.network.truncations.dropped_ranges(&cx.schema));
    }
}

fn begin_held<D: Disk, R: Runtime>(
    replication: &mut Replication,
    cx: &mut Context<D, R>,
    HeldRequest { origin, deadline, hops, namespace, opcode, body }: HeldRequest,
    clients: &mut Clients<'_>,
) {
    if opcode == Opcode::Scan {
        let body = body.value().side_by_side();
        let scan = Scan::decode(&body).expect("this shard has encoded it");
        let scan = Scan {
            namespace: cx.id_for_request(Some(cx.network.topology.own()), namespace),
            ..scan
        };
        let (health, forwards) = (replication.operations.health(), &mut replication.forwards);
        return read_page(cx, health, forwards, origin, deadline, hops, &scan);
    }
    let mut answer = None;
    with_operation(opcode, &body, &cx.facts.decode_context(), |operation| {
        let target = Target::Held(&mut answer, origin);
        match operation {
            Ok(operation) => replication.coordinate(cx, target, deadline, hops, &operation),
            Err(refusal) => target.answer(&Answer::Failure(refusal.into())),
        }
    });
    if let Some((origin, status, body)) = answer {
        clients.answer(cx, origin, &Answer::Raw(status, body.value()));
    }
}

/// Coordinates an operation that names no current ID, or one that the nodes are switching to.
pub(super) fn coordinate_truncated<D: Disk, R: Runtime>(
    replication: &mut Replication,
    cx: &mut Context<D, R>,
    target: Target<'_, '_>,
    deadline: Instant,
    hops: u8,
    request: &Operation<'_>,
) {
    let forwarder = target.forwarder(cx.network.topology.own());
    let namespace = cx.id_for_request(forwarder, request.namespace());
    let request = request.with_namespace(namespace);
    // A shard or node that forwards an ID from the future has a schema that is on its way here.
    if cx.is_switching_to(namespace) || (forwarder.is_some() && cx.schema.is_future(namespace)) {
        let (origin, opcode, body) = (target.defer(), request.opcode(), request.to_pieces());
        return hold(cx, HeldRequest { origin, deadline, hops, namespace, opcode, body });
    }
    let schema = Rc::clone(&cx.schema);
    let Some(namespace) = schema.resolve(namespace) else {
        cx.watched.usage.get_mut().leave();
        return refuse(cx, target, no_namespace());
    };
    replication.coordinate_in(cx, target, deadline, hops, &request, namespace);
}
