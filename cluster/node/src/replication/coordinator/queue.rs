//! Flow control: a get or a write that finds no room waits here, instead of being refused.
//!
//! ```text
//! gate -> earlier requests wait in its lane or for its key -> waits
//!      -> a window or a limit of this shard is full        -> waits
//!      -> a write, and the log or the memtables are full   -> waits
//!      -> the work in progress would outlast its deadline  -> waits
//!      -> begins, as it does almost always
//! each loop iteration: the lanes take turns until none has room; BUSY for requests that are out of time
//! ```
//! Waiting requests are charged to the shard's memory account. When that is used up, connections begin no further
//! batches and are not read.
//!
//! Invariant: a waiting request has had no effect and has no timestamp, so to the replicas it is a request that arrives
//! later. It is checked against the gate, the pauses of the shard and the topology again when it begins. No request
//! overtakes a waiting one for its key. A request keeps the namespace ID that it arrived under, like one that another
//! shard has forwarded: it was invoked before any later truncation ended, so it may take effect before that one.

use std::rc::Rc;

use annulus_cluster::NodeId;
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, Pieces};
use annulus_engine::runtime::Runtime;
use annulus_net::server_connection::Purpose;
use annulus_net::wire::fields::Level;
use annulus_net::wire::frame::Opcode;
use annulus_net::wire::operation::{Delete, Operation as Request, Put};
use annulus_net::wire::response::Failure;
use annulus_net::wire::status::Status;

use super::lanes::{LaneId, Lanes, QueuedRequest};
use super::{AdmittedRequest, NoRoom, check_obstacles};
use crate::context::Context;
use crate::context::answer::{Answer, Origin, Responder};
use crate::context::mesh::with_operation;
use crate::context::pause::WAS_PAUSED;
use crate::context::reply::{Target, deadline_overload};
use crate::context::serving::RequestKind;
use crate::context::timing::Label;
use crate::metrics::Stage;
use crate::replication::Replication;

/// A request begins only while it has a quarter of its time left, or this many nanoseconds. A write that began at its
/// deadline would end with an unknown outcome.
const RESERVE_NANOS_MAX: u64 = 250_000_000;

/// Whether a new request must wait behind earlier ones.
#[inline]
pub(super) fn is_behind_others<D: Disk, R: Runtime>(
    queue: &Lanes,
    cx: &Context<D, R>,
    request: &Request<'_>,
) -> bool {
    !queue.is_empty() && queue.has_earlier(lane_of(cx, request), request.key_token())
}

/// Lets a request wait, or refuses it at the end of the loop iteration if too many wait.
#[inline(never)]
pub(super) fn wait<D: Disk, R: Runtime>(
    replication: &mut Replication,
    cx: &Context<D, R>,
    origin: Origin,
    deadline: Instant,
    hops: u8,
    request: &Request<'_>,
) {
    let queue = &mut replication.operations.queue;
    if queue.is_full() {
        let what = "overloaded: too many requests are waiting for replicas or the disk";
        let failure = Failure::new(Status::BUSY, what).retry_after(5);
        return replication.forwards.refusals.push((origin, failure));
    }
    cx.timings.track(&origin, Stage::Queue, Label::of(request));
    let left_nanos = deadline.nanos_since(cx.now);
    let queued = QueuedRequest {
        origin,
        key: request.key_token(),
        arrived: cx.now,
        latest_begin: cx.now.after_nanos(left_nanos - RESERVE_NANOS_MAX.min(left_nanos / 4)),
        deadline,
        hops,
        opcode: request.opcode(),
        body: request.to_pieces(),
    };
    queue.push_back(cx.memory(), lane_of(cx, request), queued);
}

/// Begins the requests that have room now, and refuses those that are out of time. Returns whether there were any.
#[inline]
pub(in crate::replication) fn turn<D: Disk, R: Runtime>(
    replication: &mut Replication,
    cx: &mut Context<D, R>,
    clients: &mut impl Responder,
) -> bool {
    !replication.operations.queue.is_empty() && serve_lanes(replication, cx, clients)
}

#[inline(never)]
fn serve_lanes<D: Disk, R: Runtime>(
    replication: &mut Replication,
    cx: &mut Context<D, R>,
    clients: &mut impl Responder,
) -> bool {
    let late = replication.operations.queue.take_late(cx.memory(), cx.now);
    let mut worked = !late.is_empty();
    cx.watched.usage.get_mut().leave();
    for request in late {
        clients.answer(cx, request.origin, &Answer::Failure(deadline_overload()));
    }
    let mut lanes = replication.operations.queue.in_turn();
    while let Some(lane) = lanes.pop_front() {
        let Some(request) = replication.operations.queue.pop_front(cx.memory(), lane) else {
            continue;
        };
        match try_begin(replication, cx, clients, request) {
            Some(request) => replication.operations.queue.push_front(cx.memory(), lane, request),
            None => {
                worked = true;
                replication.operations.queue.note_served(lane);
                lanes.push_back(lane);
            }
        }
    }
    worked
}

/// Begins or refuses a request that has waited. Returns the request if there is still no room.
fn try_begin<D: Disk, R: Runtime>(
    replication: &mut Replication,
    cx: &mut Context<D, R>,
    clients: &mut impl Responder,
    queued: QueuedRequest,
) -> Option<QueuedRequest> {
    // Its reply was estimated before the reads under way found their values.
    if queued.opcode == Opcode::Get && cx.memory().used(Purpose::Values) > cx.memory().total() {
        return Some(queued);
    }
    let QueuedRequest { origin, arrived, latest_begin, deadline, hops, opcode, .. } = queued;
    let (schema, context) = (Rc::clone(&cx.schema), cx.server_info.decode_context());
    let mut answer: Option<(Origin, Status, Pieces)> = None;
    let outcome = with_operation(opcode, &queued.body, &context, |request| {
        let target = Target::Held(&mut answer, origin);
        let checked = request.map_err(Failure::from).and_then(|request| {
            let kind = RequestKind::of_operation(&request);
            if kind == RequestKind::Write && cx.pauses().has_interrupted(arrived, cx.now) {
                return Err(Failure::new(Status::EXPIRED, WAS_PAUSED));
            }
            if latest_begin <= cx.now {
                return Err(deadline_overload());
            }
            let (own, id) = (cx.network.topology.own(), request.namespace());
            let namespace = cx.served_namespace(own, id).and_then(|_| schema.resolve(id));
            let what = "the namespace was dropped or truncated while the request waited; retry";
            let namespace = namespace.ok_or(Failure::new(Status::UNAVAILABLE, what))?;
            Ok((request, namespace, check_obstacles(cx, kind, hops)?))
        });
        match checked {
            Ok((request, namespace, obstacle)) => {
                cx.watched.usage.get_mut().enter(namespace.id);
                let request = &request;
                let admitted = AdmittedRequest { request, namespace, deadline, hops, obstacle };
                replication.try_begin(cx, target, &admitted)
            }
            Err(failure) => {
                cx.watched.usage.get_mut().leave();
                cx.refuse(target, failure);
                Ok(())
            }
        }
    });
    if let Some((origin, status, body)) = answer {
        clients.answer(cx, origin, &Answer::Raw(status, body.value()));
    }
    outcome.err().map(|NoRoom(origin)| QueuedRequest { origin, ..queued })
}

fn lane_of<D: Disk, R: Runtime>(cx: &Context<D, R>, request: &Request<'_>) -> LaneId {
    let levels = match request {
        Request::Get(get) => [get.level, get.primary, Level::Default],
        Request::Put(Put { options, .. }) | Request::Delete(Delete { options, .. }) => {
            [options.level, options.primary, options.durable]
        }
    };
    let replicas = cx.network.topology.replicas(request.token().partition(cx.map.partition_bits()));
    let mix = |hash: u64, node: &NodeId| hash.wrapping_mul(1_000_003).wrapping_add(node.0.into());
    LaneId {
        replicas: replicas.iter().fold(0, mix),
        namespace: request.namespace(),
        levels: levels.map(Level::to_u8),
        is_get: request.opcode() == Opcode::Get,
    }
}
