//! Holds the requests of clients while a shard that has just started is connecting to the other nodes.
//!
//! Each shard has its own links, and accepts requests before they are up. A request waits only for nodes that may be
//! running: once the first attempt to reach them has failed, the request is refused at once. Requests that other nodes
//! have forwarded wait for the same condition in `early.rs`.
//!
//! Invariant: no write overtakes a waiting request for its key. The wait, and the number and size of the waiting
//! requests, are bounded. A request begins only under the schema by which it was authorized.

use annulus_cluster::NodeId;
use annulus_cluster::member::majority;
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, Token};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::changes::ChangesRequest;
use annulus_net::wire::response::Failure;
use annulus_net::wire::status::Status;

use super::may_serve;
use crate::context::Context;
use crate::context::answer::{Answer, Responder};
use crate::context::done::Done;
use crate::context::pause::{LONG_PAUSE_NANOS_MIN, WAS_PAUSED};
use crate::context::serving::{RequestKind, WaitingRequest};
use crate::context::truncation::HeldRequest;
use crate::health::abilities::{MAY_RUN, TAKES_FORWARDS};
use crate::replication::coordinator::forward::Forwards;
use crate::replication::truncation::begin_held;
use crate::replication::{Replication, feed};

/// The longest wait, in nanoseconds. A request also waits for at most half of its time.
const WAIT_NANOS_MAX: u64 = 1_000_000_000;
/// Interval at which the waiting requests are checked, in nanoseconds.
const RETRY_NANOS: u64 = 2_000_000;
/// Most requests that wait, and most bytes from which on no more are accepted.
const REQUESTS_MAX: usize = 8 << 10;
const BYTES_MAX: usize = 16 << 20;

const _: () = assert!(WAIT_NANOS_MAX < LONG_PAUSE_NANOS_MIN, "no client gives up during the wait");

/// Whether the request would fail only because this shard has just started, and has not met nodes that may be running.
pub(in crate::replication) fn is_connecting<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    kind: RequestKind,
    token: Token,
) -> bool {
    if !cx.watched.serving.has_just_started(cx.now) || kind == RequestKind::ReplicaPage {
        return false;
    }
    let (topology, own) = (&cx.network.topology, cx.network.topology.own());
    let is_met = |node: &&NodeId| **node == own || cx.can(**node, TAKES_FORWARDS, None);
    let may_run = |node: &&NodeId| cx.can(**node, MAY_RUN, None);
    match may_serve(cx, kind) {
        Ok(()) => {
            let partition = token.partition(topology.partition_bits());
            let replicas = topology.replicas(partition);
            let (needed, running) =
                (majority(replicas.len()), replicas.iter().filter(may_run).count());
            // An incomplete replica counts for no read.
            let is_incomplete = replicas.contains(&own) && !cx.store.is_founded(partition);
            let awaited = running.min(needed + usize::from(is_incomplete));
            running >= needed && replicas.iter().filter(is_met).count() < awaited
        }
        Err(obstacle) => {
            obstacle.is_part_of_start()
                && topology.nodes().iter().any(|node| node.id != own && may_run(&&node.id))
        }
    }
}

/// Whether a request that has been forwarded `hops` times must be passed to [`wait`].
pub(in crate::replication) fn must_wait<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    kind: RequestKind,
    token: Token,
    hops: u8,
) -> bool {
    let waiting = &cx.watched.serving.waiting;
    let would_overtake = kind == RequestKind::Write && !waiting.requests.is_empty();
    hops == 0 && !waiting.is_releasing && (would_overtake || is_connecting(cx, kind, token))
}

/// Holds a request, or refuses it at the end of the loop iteration if too many wait.
pub(in crate::replication) fn wait<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    forwards: &mut Forwards,
    kind: RequestKind,
    token: Token,
    request: HeldRequest,
) {
    debug_assert!(!cx.watched.serving.is_open(), "later requests notice that this one waits");
    if cx.watched.serving.waiting.requests.is_empty() {
        retry_soon(cx);
    }
    let waiting = &mut cx.watched.serving.waiting;
    if waiting.requests.len() >= REQUESTS_MAX || waiting.bytes >= BYTES_MAX {
        let what = "overloaded: too many requests wait while this node connects to the others";
        return forwards.refuse_later(request.origin, Status::BUSY, what);
    }
    waiting.bytes += request.body.len();
    let (arrived, schema_epoch) = (cx.now, cx.schema.generation());
    waiting.requests.push(WaitingRequest { request, kind, token, arrived, schema_epoch });
}

/// Begins the requests that need not or cannot wait any longer, in their order.
pub(crate) fn retry<D: Disk, R: Runtime>(
    replication: &mut Replication,
    cx: &mut Context<D, R>,
    clients: &mut impl Responder,
) {
    let requests = std::mem::take(&mut cx.watched.serving.waiting.requests);
    // A request whose time is up takes the earlier ones with it, because it may not overtake them.
    let due = requests.iter().rposition(|it| end_of_wait(it) <= cx.now).map_or(0, |last| last + 1);
    let mut kept = Vec::new();
    cx.watched.serving.waiting.is_releasing = true;
    for (position, waiting) in requests.into_iter().enumerate() {
        if position >= due && is_connecting(cx, waiting.kind, waiting.token) {
            kept.push(waiting);
        } else {
            cx.watched.serving.waiting.bytes -= waiting.request.body.len();
            begin(replication, cx, clients, waiting);
        }
    }
    if !kept.is_empty() {
        retry_soon(cx);
    }
    let waiting = &mut cx.watched.serving.waiting;
    assert!(waiting.requests.is_empty(), "a request that has waited does not wait again");
    debug_assert_eq!(waiting.bytes, kept.iter().map(|it| it.request.body.len()).sum::<usize>());
    (waiting.requests, waiting.is_releasing) = (kept, false);
}

fn retry_soon<D: Disk, R: Runtime>(cx: &Context<D, R>) {
    let pause = cx.pause_for(RETRY_NANOS);
    cx.spawn(async move {
        pause.await;
        Done::WaitedAtGate
    });
}

fn end_of_wait(waiting: &WaitingRequest) -> Instant {
    let half = waiting.request.deadline.nanos_since(waiting.arrived) / 2;
    waiting.arrived.after_nanos(half.min(WAIT_NANOS_MAX))
}

fn begin<D: Disk, R: Runtime>(
    replication: &mut Replication,
    cx: &mut Context<D, R>,
    clients: &mut impl Responder,
    WaitingRequest { request, kind, arrived, schema_epoch, .. }: WaitingRequest,
) {
    let failure = if request.deadline <= cx.now {
        Failure::new(Status::EXPIRED, "the deadline had passed")
    } else if kind == RequestKind::Write && cx.now.nanos_since(arrived) >= LONG_PAUSE_NANOS_MIN {
        Failure::new(Status::BUSY, WAS_PAUSED)
    } else if schema_epoch != cx.schema.generation() {
        // Its user may have lost a permission, or its namespace may have been truncated, while this node was down.
        let what = "this node has just started and has received newer cluster metadata; retry";
        Failure::new(Status::UNAVAILABLE, what)
    } else if kind == RequestKind::Changes {
        let HeldRequest { origin, deadline, hops, body, .. } = request;
        let request = ChangesRequest::decode(&body.value().side_by_side())
            .expect("this shard has encoded it");
        return feed::begin(replication, cx, origin, deadline, hops, request);
    } else {
        return begin_held(replication, cx, request, clients);
    };
    cx.watched.usage.get_mut().leave();
    clients.answer(cx, request.origin, &Answer::Failure(failure));
}
