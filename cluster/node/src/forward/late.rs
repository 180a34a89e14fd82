//! Finds the forwarded requests that are late. Their node is then avoided, and a repeatable request becomes a [`Race`],
//! which `requests/hedge.rs` runs. The attempt that loses stays here, and keeps its node avoided until it is answered.
//!
//! Invariant: only the node that has the client hedges, and only a read or a linearizable write with an idempotency key.

use ahash::AHashSet;
use annulus_cluster::NodeId;
use annulus_cluster::coordinator::health::SILENT_NANOS;
use annulus_engine::disk::Disk;
use annulus_engine::model::{Dot, Instant, NamespaceId, PartitionId, Token};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::codec::Reader;
use annulus_net::wire::fields::Condition;
use annulus_net::wire::frame::Opcode;
use annulus_net::wire::operation::{Delete, Operation, Put};
use annulus_net::wire::status::{Class, Status};
use futures_channel::oneshot;

use super::{Destination, ForwardRequest, Forwards, PeerReply, PendingReply};
use crate::context::Context;
use crate::delivery::answer::Origin;
use crate::delivery::forwarded::Forwarded;
use crate::delivery::mesh::EXTENSION_WRITE;
use crate::health::abilities::TIMELY;
use crate::metadata::namespaces::Mode;
use crate::peers::hedge_delay::HedgeDelay;
use crate::timeouts::{HEDGE_NANOS_MIN, PAGE_WAIT_NANOS};

/// Answered requests that pay for one hedge, and the most hedges that can be saved.
const REQUESTS_PER_HEDGE: u32 = 50;
const HEDGES_SAVED_MAX: u32 = 10;
/// A larger request takes its time to transmit, and is not watched.
const WATCHED_BYTES_MAX: usize = 256 << 10;
/// A request that cannot be repeated makes a node that sends other messages late after this many hedge delays.
const UNREPEATABLE_DELAYS: u64 = 4;
const NEVER: Instant = Instant(u64::MAX);

/// Requests with a similar latency.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LatencyClass {
    Get,
    Page,
    Write,
    Change,
}

/// The part of a forwarded request that this module keeps.
#[derive(Debug, Default)]
pub(super) struct Watch {
    /// `None` unless it is watched.
    class: Option<LatencyClass>,
    due: Instant,
    /// A copy of a repeatable request, until its race begins.
    repeatable: Option<Vec<u8>>,
    written: Option<Token>,
    is_raced: bool,
}

impl Watch {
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
    pub(crate) written: Option<Token>,
}

#[derive(Debug)]
pub(crate) struct RaceAttempt {
    pub(crate) node: NodeId,
    pub(crate) receiver: PendingReply,
    pub(crate) reply: Option<PeerReply>,
}

/// The latencies of a shard's forwarded requests, and its races.
#[derive(Debug, Default)]
pub(crate) struct Lateness {
    delays: [HedgeDelay; 4],
    /// The part of the budget that is used, in requests.
    spent: u32,
    pub(crate) next_check: Instant,
    pub(crate) races: Vec<Race>,
    /// The keys of repeatable writes under way. Only speed depends on it.
    pub(crate) written: AHashSet<Token>,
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

impl Lateness {
    pub(crate) fn delay_nanos(&self, class: LatencyClass) -> u64 {
        self.delays[class as usize].nanos()
    }

    /// A request is being sent to a node.
    #[inline]
    pub(super) fn watch<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        node: NodeId,
        request: &ForwardRequest,
    ) -> Watch {
        let class = match request.opcode {
            Opcode::Get => LatencyClass::Get,
            Opcode::Scan => LatencyClass::Page,
            Opcode::Put | Opcode::Delete => LatencyClass::Write,
            EXTENSION_WRITE => LatencyClass::Change,
            _ => return Watch::default(),
        };
        let is_first = request.hops == 0 && cx.may_hedge();
        let written = (is_first && class == LatencyClass::Write)
            .then(|| repeatable_key(cx, &request.body))
            .flatten();
        self.written.extend(written);
        let is_read = matches!(class, LatencyClass::Get | LatencyClass::Page);
        let is_small = request.body.len() <= WATCHED_BYTES_MAX;
        let repeatable = (is_small && ((is_first && is_read) || written.is_some())).then(|| {
            let mut copy = cx.network.buffers.take();
            copy.extend_from_slice(&request.body);
            copy
        });
        let due = cx.now.after_nanos(self.delay_nanos(class));
        self.next_check = self.next_check.min(due);
        let class = (is_small && !cx.health().is_far(node)).then_some(class);
        Watch { class, due, repeatable, written, is_raced: false }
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
            self.begin_race(&mut origin, deadline, to);
        } else if let Some(class) = to.watch.class
            && status.class() == Class::Answered
            && !is_abandoned(&origin)
        {
            self.delays[class as usize].add(cx.now.nanos_since(to.sent));
            self.spent = self.spent.saturating_sub(1);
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
    fn begin_race(&mut self, origin: &mut Origin, deadline: Instant, to: &mut Destination) {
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
            delay_nanos: to.watch.class.map_or(PAGE_WAIT_NANOS, |it| self.delay_nanos(it)),
            written: to.watch.written.take(),
        });
    }

    fn pay_for_hedge(&mut self) -> bool {
        let has_budget = self.spent <= (HEDGES_SAVED_MAX - 1) * REQUESTS_PER_HEDGE;
        self.spent += u32::from(has_budget) * REQUESTS_PER_HEDGE;
        has_budget
    }
}

impl Forwards {
    /// Whether a repeatable write of this key is under way.
    #[inline]
    pub(crate) fn is_writing(&self, token: Token) -> bool {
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
                    (to.route.node, now.nanos_since(to.sent), lateness.delay_nanos(class));
                let is_stuck = to.read.is_none()
                    && to.watch.repeatable.is_none()
                    && age >= UNREPEATABLE_DELAYS * delay;
                if is_stuck
                    || is_abandoned(origin)
                    || cx.network.peers.unheard_nanos(now, node) >= delay
                {
                    cx.health_mut().note_late(now, node, age);
                }
                if to.watch.repeatable.is_some()
                    && (!cx.can(node, TIMELY, None) || lateness.pay_for_hedge())
                {
                    lateness.begin_race(origin, *deadline, to);
                }
                to.watch.due = now.after_nanos(age.min(SILENT_NANOS));
            }
            next = next.min(to.watch.due);
        }
        lateness.next_check = next.max(now.after_nanos(HEDGE_NANOS_MIN / 4));
    }
}

/// The token of an encoded write, if a second attempt is harmless.
fn repeatable_key<D: Disk, R: Runtime>(cx: &Context<D, R>, body: &[u8]) -> Option<Token> {
    cx.schema
        .resolve(NamespaceId(Reader::new(body).u32().ok()?))
        .filter(|it| it.mode == Mode::Linearizable)?;
    let (Operation::Put(Put { token, options, .. })
    | Operation::Delete(Delete { token, options, .. })) =
        Operation::decode_body(body, &cx.server_info.decode_context()).ok()?
    else {
        return None;
    };
    // That condition can become true again, and no fence covers it.
    let is_watch = matches!(options.condition, Condition::IfVersion(it) if it.dot == Dot::ABSENT);
    (options.once.is_some() && !is_watch).then_some(token)
}
