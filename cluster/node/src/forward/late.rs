//! Finds the forwarded requests that are late. Their node is then avoided, and a repeatable request becomes a [`Race`],
//! which `requests/hedge.rs` runs. The attempt that loses stays here, and keeps its node avoided until it is answered.
//!
//! A linearizable request that waits for another data centre is *distant*. Its latency varies by whole round trips, and a
//! second proposer would overrule the first. Its node is therefore late only if it also ignores a ping.
//!
//! Invariant: only the node that has the client hedges, and only a read or a linearizable write with an idempotency key.

use ahash::AHashSet;
use annulus_cluster::NodeId;
use annulus_cluster::coordinator::health::SILENT_NANOS;
use annulus_cluster::internal::KeyToken;
use annulus_engine::disk::Disk;
use annulus_engine::model::{Dot, Instant, NamespaceId, PartitionId};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::codec::Reader;
use annulus_net::wire::fields::Condition;
use annulus_net::wire::frame::Opcode;
use annulus_net::wire::operation::{Delete, Operation, Put};
use annulus_net::wire::status::{Class, Status};
use futures_channel::oneshot;

use super::{Destination, ForwardRequest, Forwards, PeerReply, PendingReply, Route, ping};
use crate::context::Context;
use crate::delivery::answer::Origin;
use crate::delivery::forwarded::Forwarded;
use crate::delivery::mesh::EXTENSION_WRITE;
use crate::health::abilities::TIMELY;
use crate::metadata::namespaces::Mode;
use crate::peers::PeerTable;
use crate::peers::lateness::LatencyClass;
use crate::timeouts::{
    HEDGE_NANOS_MIN, LONG_PAUSE_NANOS_MIN, PAGE_WAIT_NANOS, TRANSMIT_NANOS_PER_BYTE,
};

/// A larger request takes its time to transmit, and is watched only if it is distant.
const WATCHED_BYTES_MAX: usize = 256 << 10;
/// A request that cannot be repeated makes a node that sends other messages late after this many hedge delays.
const UNREPEATABLE_DELAYS: u64 = 4;
/// A distant request is hedged after this many hedge delays, or half of its time, even if its node answers pings.
const DISTANT_DELAYS: u64 = 2;
/// A busy node can take this long for a ping. A mistake costs more than the wait.
const PING_JITTER_NANOS: u64 = SILENT_NANOS / 2;
const NEVER: Instant = Instant(u64::MAX);

/// The part of a forwarded request that this module keeps.
#[derive(Debug, Default)]
pub(super) struct Watch {
    /// `None` unless it is watched.
    class: Option<LatencyClass>,
    due: Instant,
    /// A copy of a repeatable request, until its race begins.
    repeatable: Option<Vec<u8>>,
    written: Option<KeyToken>,
    is_raced: bool,
    /// When the node of a distant request was last pinged.
    pinged: Option<Instant>,
}

impl Watch {
    /// Whether the node has sent nothing since the last ping. Otherwise pings it if it has been quiet for `nanos`.
    fn probe<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        to: Route,
        nanos: u64,
    ) -> bool {
        let unheard_nanos = cx.network.peers.unheard_nanos(cx.now, to.node);
        let is_silent = self.pinged.is_some_and(|at| unheard_nanos > cx.now.nanos_since(at));
        if !is_silent && unheard_nanos >= nanos {
            ping(cx, to);
            self.pinged = Some(cx.now);
        }
        is_silent
    }

    pub(super) fn is_raced(&self) -> bool {
        self.is_raced
    }

    /// The attempt of a race that is sent again must not begin a second race.
    pub(super) fn resent(&self, request: ForwardRequest) -> ForwardRequest {
        ForwardRequest { hops: request.hops.max(self.is_raced.into()), ..request }
    }
}

/// A request with attempts on several replicas.
#[derive(Debug)]
pub(crate) struct Race {
    pub(crate) origin: Origin,
    pub(crate) began: Instant,
    pub(crate) deadline: Instant,
    pub(crate) partition: PartitionId,
    pub(crate) opcode: Opcode,
    pub(crate) body: Vec<u8>,
    /// In the order in which they began.
    pub(crate) attempts: Vec<RaceAttempt>,
    /// When the next one begins, and the time after which the first one was late.
    pub(crate) due: Instant,
    pub(crate) delay_nanos: u64,
    pub(crate) written: Option<KeyToken>,
}

#[derive(Debug)]
pub(crate) struct RaceAttempt {
    pub(crate) node: NodeId,
    pub(crate) receiver: PendingReply,
    pub(crate) reply: Option<PeerReply>,
}

/// The races of a shard's forwarded requests.
#[derive(Debug, Default)]
pub(crate) struct Lateness {
    pub(crate) next_check: Instant,
    pub(crate) races: Vec<Race>,
    /// The keys of repeatable writes under way. Only speed depends on it.
    pub(crate) written: AHashSet<KeyToken>,
}

/// Whether another attempt has answered the client.
pub(super) fn is_abandoned(origin: &Origin) -> bool {
    matches!(origin, Origin::Task(sender) if sender.is_canceled())
}

/// Whether another replica may succeed at once after this status.
pub(crate) fn is_fault(status: Status) -> bool {
    matches!(
        status,
        Status::UNAVAILABLE | Status::SHUTTING_DOWN | Status::CLOCK_SKEW | Status::MAY_BE_APPLIED
    )
}

/// The time within which a running node answers a ping.
fn ping_nanos<D: Disk, R: Runtime>(cx: &Context<D, R>, node: NodeId) -> u64 {
    PING_JITTER_NANOS + cx.network.peers.round_trip_nanos(node) / 4 * 5
}

impl Lateness {
    /// A request is being sent to a node.
    #[inline]
    pub(super) fn watch<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        Route { node, partition }: Route,
        request: &ForwardRequest,
        deadline: Instant,
    ) -> Watch {
        let is_distant = || {
            cx.is_consensus_distant(cx.network.topology.replicas(partition))
                && is_linearizable(cx, &request.body)
        };
        let class = match request.opcode {
            Opcode::Get if is_distant() => LatencyClass::DistantGet,
            Opcode::Get => LatencyClass::Get,
            Opcode::Scan => LatencyClass::Page,
            Opcode::Put | Opcode::Delete if is_distant() => LatencyClass::DistantWrite,
            Opcode::Put | Opcode::Delete => LatencyClass::Write,
            EXTENSION_WRITE => LatencyClass::Change,
            _ => return Watch::default(),
        };
        let is_first = request.hops == 0 && cx.may_hedge();
        let written = (is_first && matches!(request.opcode, Opcode::Put | Opcode::Delete))
            .then(|| repeatable_key(cx, &request.body))
            .flatten();
        self.written.extend(written);
        let is_read = matches!(request.opcode, Opcode::Get | Opcode::Scan);
        let is_distant_write = class == LatencyClass::DistantWrite;
        let is_timed = request.body.len() <= WATCHED_BYTES_MAX || is_distant_write;
        let repeatable = (is_timed && ((is_first && is_read) || written.is_some())).then(|| {
            let mut copy = cx.network.buffers.take();
            copy.extend_from_slice(&request.body);
            copy
        });
        let due = cx.now.after_nanos(match class.is_distant() {
            true => {
                // Another proposer must still have time after the ping.
                let nanos_max = deadline.nanos_since(cx.now).min(LONG_PAUSE_NANOS_MIN) / 4;
                ping_nanos(cx, node)
                    + nanos_max.min(request.body.len() as u64 * TRANSMIT_NANOS_PER_BYTE)
            }
            false => cx.network.peers.delay_nanos(class),
        });
        self.next_check = self.next_check.min(due);
        // A read that has left its data centre can race only with this node's own replica.
        let topology = &cx.network.topology;
        let has_rival = !cx.health().is_far(node)
            || is_distant_write
            || (class.is_distant() && topology.replicas(partition).contains(&topology.own()));
        let class = (is_timed && has_rival).then_some(class);
        Watch { class, due, repeatable, written, is_raced: false, pinged: None }
    }

    /// A request has ended with this status. Returns where its answer goes, which is a race after a fault.
    #[inline]
    pub(super) fn end<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        mut origin: Origin,
        deadline: Instant,
        to: &mut Destination,
        status: Status,
    ) -> Origin {
        // A read that was sent to another data centre has no near replica to race with.
        if is_fault(status) && (to.watch.class.is_some() || to.read.is_none()) {
            self.begin_race(&cx.network.peers, &mut origin, deadline, to);
        } else if let Some(class) = to.watch.class
            && status.class() == Class::Answered
            && !is_abandoned(&origin)
        {
            cx.network.peers.note_latency(class, cx.now.nanos_since(to.sent));
            cx.health_mut().earn_hedge();
        }
        if let Some(copy) = to.watch.repeatable.take() {
            cx.network.buffers.recycle(copy);
        }
        if let Some(token) = to.watch.written.take() {
            self.written.remove(&token);
        }
        origin
    }

    /// Makes a repeatable request the first attempt of a race.
    #[cold]
    fn begin_race(
        &mut self,
        peers: &PeerTable,
        origin: &mut Origin,
        deadline: Instant,
        to: &mut Destination,
    ) {
        let Some(body) = to.watch.repeatable.take() else { return };
        let (sender, receiver) = oneshot::channel();
        to.watch.is_raced = true;
        self.races.push(Race {
            origin: std::mem::replace(origin, Origin::Task(sender)),
            began: to.sent,
            deadline,
            partition: to.route.partition,
            opcode: to.opcode,
            body,
            attempts: vec![RaceAttempt { node: to.route.node, receiver, reply: None }],
            due: to.sent,
            delay_nanos: to.watch.class.map_or(PAGE_WAIT_NANOS, |it| peers.delay_nanos(it)),
            written: to.watch.written.take(),
        });
    }
}

impl Forwards {
    /// Whether a repeatable write of this key is under way.
    #[inline]
    pub(crate) fn is_writing(&self, token: KeyToken) -> bool {
        self.lateness.written.contains(&token)
    }

    #[inline]
    pub(crate) fn find_late<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>) {
        if cx.now >= self.lateness.next_check {
            self.check_all(cx);
        }
    }

    #[cold]
    fn check_all<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>) {
        let (now, mut next, lateness) = (cx.now, NEVER, &mut self.lateness);
        for Forwarded { origin, deadline, to } in self.requests.iter_mut() {
            let Some(class) = to.watch.class else { continue };
            if to.watch.due <= now {
                let (node, age, delay) =
                    (to.route.node, now.nanos_since(to.sent), cx.network.peers.delay_nanos(class));
                let is_stuck = to.read.is_none()
                    && to.watch.repeatable.is_none()
                    && age >= UNREPEATABLE_DELAYS * delay;
                let (is_silent, is_overdue, pause) = if class.is_distant() {
                    let pause = ping_nanos(cx, node);
                    let is_silent = to.watch.probe(cx, to.route, pause);
                    let patience = (DISTANT_DELAYS * delay).min(deadline.nanos_since(to.sent) / 2);
                    (is_silent, is_silent || age >= patience, pause)
                } else {
                    let is_silent = cx.network.peers.unheard_nanos(now, node) >= delay;
                    (is_silent, true, age.min(SILENT_NANOS))
                };
                if is_stuck || is_silent || is_abandoned(origin) {
                    cx.health_mut().note_late(now, node, age);
                }
                let is_free = !cx.can(node, TIMELY, None);
                if is_overdue
                    && to.watch.repeatable.is_some()
                    && (is_free || cx.health().can_pay_for_hedge())
                {
                    if !is_free {
                        cx.health_mut().pay_for_hedge();
                    }
                    lateness.begin_race(&cx.network.peers, origin, *deadline, to);
                }
                to.watch.due = now.after_nanos(pause);
            }
            next = next.min(to.watch.due);
        }
        lateness.next_check = next.max(now.after_nanos(HEDGE_NANOS_MIN / 4));
    }
}

/// For an encoded get or write.
fn is_linearizable<D: Disk, R: Runtime>(cx: &Context<D, R>, body: &[u8]) -> bool {
    let namespace = Reader::new(body).u32().ok().and_then(|id| cx.schema.resolve(NamespaceId(id)));
    namespace.is_some_and(|it| it.mode == Mode::Linearizable)
}

/// The key of an encoded write, if a second attempt is harmless.
fn repeatable_key<D: Disk, R: Runtime>(cx: &Context<D, R>, body: &[u8]) -> Option<KeyToken> {
    if !is_linearizable(cx, body) {
        return None;
    }
    let (Operation::Put(Put { token, namespace, key, options, .. })
    | Operation::Delete(Delete { token, namespace, key, options, .. })) =
        Operation::decode_body(body, &cx.server_info.decode_context()).ok()?
    else {
        return None;
    };
    // That condition can become true again, and no fence covers it.
    let is_watch = matches!(options.condition, Condition::IfVersion(it) if it.dot == Dot::ABSENT);
    (options.once.is_some() && !is_watch).then(|| KeyToken::new(token, namespace, key))
}
