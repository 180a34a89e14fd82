//! Switches the requests of a truncated namespace to its new ID, at one moment for all reachable nodes.
//!
//! ```text
//! a peer sends a schema with a new ID -> requests of this shard's own clients are held while it is stored
//! the schema has a new ID -> new requests are held -> ns.adopt to all reachable nodes
//!                            all have replied, or 0.5 s -> the held requests begin under the new ID
//! requests that began before  finish under the old ID, whose records are kept for 5 s more
//! ```
//! No request begins under the new ID until no reachable node begins one under the old ID. The truncation takes
//! effect in between, so every request is entirely before it or entirely after it.
//!
//! Invariant: a replica that has switched serves an old ID only to the nodes that switched with it. Nodes that missed
//! the truncation still serve the old ID to each other, so they must not be a quorum: `quorum.rs` checks that, and
//! requests are held for up to 2 s while they are one. Namespaces that are not being truncated pay checks for empty
//! lists.

pub(super) mod quorum;

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::rc::Rc;

use annulus_cluster::NodeId;
use annulus_cluster::coordinator::PeerStatus;
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, NamespaceId};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::frame::Opcode;
use annulus_net::wire::operation::Operation;
use annulus_net::wire::response::Failure;
use annulus_net::wire::scan::Scan;
use annulus_net::wire::status::Status;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::commands::error::AdminError;
use crate::context::answer::{Answer, Responder};
use crate::context::done::{Done, SwitchReply};
use crate::context::mesh::with_operation;
use crate::context::reply::Target;
use crate::context::truncation::{HeldRequest, Switch, Truncations};
use crate::context::{Context, no_namespace};
use crate::health::abilities::PRESENT;
use crate::metadata::member_commands::ADOPT;
use crate::metadata::namespaces::{FILE_NAME, Namespace, Schema};
use crate::replication::Replication;
use crate::replication::consensus::SPREAD_NANOS;
use crate::replication::coordinator::scan::read_page;

/// How long requests are held for a node that does not reply, in nanoseconds: half of the drivers' default timeout.
const SWITCH_NANOS: u64 = 500_000_000;
/// The same for a node in another data centre.
const SWITCH_FAR_NANOS: u64 = 700_000_000;
/// How long an old ID is served after the switch, in nanoseconds.
const RETIRE_NANOS: u64 = 5_000_000_000;
/// Allowance for the end of a switch, and for the loop iteration that retires its IDs, in nanoseconds.
const RETIRE_MARGIN_NANOS: u64 = 1_000_000_000;
/// Most finished switches that are remembered.
const SWITCHES_MAX: usize = 4096;
/// Most held requests of a shard.
const HELD_MAX: usize = 16_384;
/// Bytes of held requests at which no more are held.
const HELD_BYTES_MAX: usize = 64 << 20;

impl<D: Disk, R: Runtime> Context<D, R> {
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

    /// Whether a new request under this ID waits: for a switch, or behind a request that waited for its schema.
    #[inline]
    pub(crate) fn holds_requests_for(&self, id: NamespaceId) -> bool {
        self.is_switching_to(id) || self.network.truncations.future_ids.contains(&id)
    }

    /// Whether a schema that this node is still storing replaces this ID.
    #[inline]
    pub(crate) fn is_truncation_announced(&self, id: NamespaceId) -> bool {
        self.network.truncations.announced_ids.contains(&id)
    }

    /// Whether requests under this ID wait until the other nodes have switched to it.
    #[inline]
    fn is_switching_to(&self, id: NamespaceId) -> bool {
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
        let (origin, reply) = (request.origin, Err(AdminError::TooManyHeldRequests));
        return cx.spawn(std::future::ready(Done::Admin { origin, reply }));
    }
    truncations.wake_at(request.deadline);
    truncations.held_bytes += request.body.len();
    if cx.schema.is_future(request.namespace) {
        truncations.future_ids.insert(request.namespace);
    }
    truncations.held.push(request);
}

/// A peer has sent its schema. If that truncates namespaces, this shard's clients wait from now on: a slow disk may
/// take longer to store the schema than the other nodes serve the old IDs.
pub(super) fn note_announcement<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    generation: u64,
    bytes: &[u8],
) {
    let truncations = &mut cx.network.truncations;
    if generation > cx.schema.generation().max(truncations.announced_generation)
        && let Ok(newer) = Schema::decode(bytes, Path::new(FILE_NAME))
    {
        let replaced = cx.schema.iter().map(|it| it.id).filter(|id| newer.current_id(*id) != *id);
        truncations.announced_ids.extend(replaced);
        truncations.announced_generation = generation;
    }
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
    let Truncations { held, announced_ids, .. } = &mut cx.network.truncations;
    announced_ids.retain(|id| cx.schema.get(*id).is_some());
    for request in held.iter_mut().filter(|request| request.awaits_new_id) {
        request.awaits_new_id = announced_ids.contains(&request.namespace);
        request.namespace = cx.schema.current_id(request.namespace);
    }
    if !truncated.is_empty() {
        begin_switches(replication, cx, truncated);
    }
    cx.store.set_dropped_namespace_ranges(cx.network.truncations.dropped_ranges(&cx.schema));
    if !cx.network.truncations.held.is_empty() {
        cx.network.truncations.wake_at(cx.now);
    }
}

fn begin_switches<D: Disk, R: Runtime>(
    replication: &mut Replication,
    cx: &mut Context<D, R>,
    truncated: Vec<Range<NamespaceId>>,
) {
    let (generation, deadline) = (cx.schema.generation(), cx.now.after_nanos(SPREAD_NANOS));
    let peers: Vec<NodeId> =
        cx.network.peers.linked().filter(|it| cx.can(*it, PRESENT, None)).collect();
    let schema = STANDARD.encode(cx.schema.encode());
    let send = |node| {
        Some((node, replication.forwards.send_to_member(cx, node, deadline, ADOPT, &schema)?))
    };
    let replies: Vec<_> = peers.into_iter().filter_map(send).collect();
    let patience_nanos = |node| match cx.health().peer_status(node) {
        PeerStatus::Healthy if cx.health().is_far(node) => SWITCH_FAR_NANOS,
        PeerStatus::Healthy => SWITCH_NANOS,
        PeerStatus::Suspected | PeerStatus::Down => 0,
    };
    let awaited: BTreeMap<NodeId, Instant> = replies
        .iter()
        .map(|(node, _)| (*node, cx.now.after_nanos(patience_nanos(*node))))
        .collect();
    for old_ids in truncated {
        assert!(!old_ids.is_empty(), "the IDs of a namespace increase");
        let mut switch = Switch {
            generation,
            old_ids,
            nodes: awaited.keys().copied().chain([cx.network.topology.own()]).collect(),
            awaited: awaited.clone(),
            decide_at: None,
            until: None,
        };
        switch.plan_decision(cx.now);
        cx.network.truncations.switches.push_back(switch);
        cx.network.truncations.unfinished += 1;
    }
    cx.network.truncations.wake_at(cx.now);
    for (node, reply) in replies {
        cx.spawn(async move {
            let is_confirmed = matches!(reply.await, Ok((Status::OK, _)));
            Done::Switched(SwitchReply { generation, node, is_confirmed })
        });
    }
}

/// Records a reply. One that comes after the held requests have begun changes nothing.
pub(crate) fn note_switch_reply<D: Disk, R: Runtime>(cx: &mut Context<D, R>, reply: SwitchReply) {
    let truncations = &mut cx.network.truncations;
    for switch in truncations.switches.iter_mut().filter(|it| it.generation == reply.generation) {
        if switch.awaited.remove(&reply.node).is_some() {
            if !reply.is_confirmed {
                switch.nodes.remove(&reply.node);
            }
            switch.plan_decision(cx.now);
        }
    }
    truncations.wake_at(cx.now);
}

/// Ends the switches that need not wait for the outstanding replies any longer.
fn finish_switches<D: Disk, R: Runtime>(cx: &mut Context<D, R>) {
    let (topology, truncations) = (&cx.network.topology, &mut cx.network.truncations);
    let open = truncations.switches.iter_mut().rev().filter(|switch| switch.until.is_none());
    let mut next = None;
    for switch in open.take(truncations.unfinished) {
        // Its decision is not due yet.
        if switch.decide_at.take_if(|at| *at <= cx.now).is_none() {
            next = next.into_iter().chain(switch.decide_at).min();
            continue;
        }
        let mut confirmed = switch.nodes.clone();
        confirmed.retain(|node| !switch.awaited.contains_key(node));
        let lacks_quorum = |namespace| {
            let absent = quorum::absent_nodes(&cx.schema, topology, &confirmed);
            quorum::include_quorum(topology, namespace, &absent)
        };
        if switch.awaited.is_empty()
            || !cx.schema.resolve(switch.old_ids.end).is_some_and(lacks_quorum)
        {
            switch.awaited.clear();
            (switch.nodes, switch.until) = (confirmed, Some(cx.now.after_nanos(RETIRE_NANOS)));
            truncations.unfinished -= 1;
        }
    }
    debug_assert_eq!(
        truncations.unfinished,
        truncations.switches.iter().filter(|it| it.until.is_none()).count()
    );
    if let Some(at) = next {
        truncations.wake_at(at);
    }
}

/// Begins or refuses the held requests that need not wait any longer, in their order, and forgets old switches.
#[cold]
pub(crate) fn review_truncations<D: Disk, R: Runtime>(
    replication: &mut Replication,
    cx: &mut Context<D, R>,
    clients: &mut impl Responder,
) {
    (cx.network.truncations.due, cx.network.truncations.held_bytes) = (None, 0);
    cx.network.truncations.future_ids.clear();
    finish_switches(cx);
    for request in std::mem::take(&mut cx.network.truncations.held) {
        if request.deadline <= cx.now {
            let what = "the deadline passed while the nodes agreed on a change of the namespace";
            let failure = Failure::new(Status::EXPIRED, what);
            clients.answer(cx, request.origin, &Answer::Failure(failure));
        } else if request.awaits_new_id
            || cx.schema.is_future(request.namespace)
            || cx.is_switching_to(request.namespace)
        {
            hold(cx, request);
        } else {
            begin_held(replication, cx, request, clients);
        }
    }
    let Truncations { switches, held, held_bytes, .. } = &mut cx.network.truncations;
    assert!(held.len() <= HELD_MAX, "the number of held requests is bounded");
    debug_assert_eq!(*held_bytes, held.iter().map(|it| it.body.len()).sum::<usize>());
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
        cx.store.set_dropped_namespace_ranges(cx.network.truncations.dropped_ranges(&cx.schema));
    }
}

/// When the records of all recent truncations can be removed.
pub(crate) fn retired_at<D: Disk, R: Runtime>(cx: &Context<D, R>) -> Instant {
    let unfinished = cx.now.after_nanos(SWITCH_FAR_NANOS + RETIRE_NANOS);
    let ends = cx.network.truncations.switches.iter().map(|it| it.until.unwrap_or(unfinished));
    ends.max().map_or(cx.now, |end| end.after_nanos(RETIRE_MARGIN_NANOS))
}

/// Begins a get, a write or a scan that has waited.
pub(super) fn begin_held<D: Disk, R: Runtime>(
    replication: &mut Replication,
    cx: &mut Context<D, R>,
    HeldRequest { origin, deadline, hops, namespace, opcode, body, .. }: HeldRequest,
    clients: &mut impl Responder,
) {
    if opcode == Opcode::Scan {
        let body = body.value().side_by_side();
        let scan = Scan::decode(&body).expect("this shard has encoded it");
        let scan = Scan {
            namespace: cx.id_for_request(Some(cx.network.topology.own()), namespace),
            ..scan
        };
        let forwards = &mut replication.forwards;
        return read_page(cx, forwards, origin, deadline, hops, &scan);
    }
    let mut answer = None;
    with_operation(opcode, &body, &cx.server_info.decode_context(), |operation| {
        let target = Target::Held(&mut answer, origin);
        match operation {
            Ok(operation) => {
                let operation = operation.with_namespace(namespace);
                replication.coordinate(cx, target, deadline, hops, &operation);
            }
            Err(refusal) => target.answer(&Answer::Failure(refusal.into())),
        }
    });
    if let Some((origin, status, body)) = answer {
        clients.answer(cx, origin, &Answer::Raw(status, body.value()));
    }
}

/// Coordinates an operation that names no current ID, or one whose requests may have to wait.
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
    // A forwarded request keeps its ID, as the later ones from its forwarder do.
    let awaits_new_id = forwarder.is_none() && cx.is_truncation_announced(namespace);
    // A shard or node that forwards an ID from the future has a schema that is on its way here.
    if awaits_new_id
        || cx.holds_requests_for(namespace)
        || (forwarder.is_some() && cx.schema.is_future(namespace))
    {
        let (origin, opcode, body) = (target.defer(), request.opcode(), request.to_pieces());
        return hold(
            cx,
            HeldRequest { origin, deadline, hops, namespace, awaits_new_id, opcode, body },
        );
    }
    let schema = Rc::clone(&cx.schema);
    let Some(namespace) = schema.resolve(namespace) else {
        cx.watched.usage.get_mut().leave();
        return cx.refuse(target, no_namespace());
    };
    replication.coordinate_in(cx, target, deadline, hops, &request, namespace);
}
