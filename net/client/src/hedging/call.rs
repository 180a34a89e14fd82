//! The attempts of one request: an operation, a batch for one shard, a page, or a command.
//!
//! The driver sends each attempt with [`Call::plan`], [`Call::request`] and [`Call::note_sent`], and reports its end to
//! [`Call::receive`]. After that and at [`Call::wake_at`], it follows [`Call::step`]. It must end every call with
//! [`Call::finish`]. This file builds the attempts, `routing.rs` times and places them, and `replies.rs` reads replies.
//!
//! Invariant: every attempt carries all entries that are still open.

mod replies;
mod routing;

use annulus_model::{Instant, NamespaceId, OriginId, Timestamp};
use annulus_wire::fields::{Condition, Level, OnceId, OperationFlags, TimestampBounds};
use annulus_wire::frame::flag;
use annulus_wire::hello::{Mode, Replica};
use annulus_wire::operation::{Delete, Operation, Put};
use annulus_wire::request::Outgoing;
use annulus_wire::status::Status;

use super::bounds::advanced;
use super::delay::{LatencyClass, Work, doubled};
use super::entry::{Entries, Entry, Protection, Subject, write_options};
use super::retry::RetryWindow;
use super::slow::{SentRequest, Speed};
use super::{Answer, Connection, Hedger, MS};

pub use routing::Step;

/// A cap becomes the floor of the next attempt, and nodes refuse a floor that is far ahead of their clocks.
const MARGIN_NANOS_MAX: u64 = 100 * MS;
const MARGIN_NANOS_MIN: u64 = 2 * MS;

/// Where an attempt goes.
#[derive(Clone, Copy, Debug)]
pub struct Destination<'a> {
    /// It need not be a replica.
    pub node: OriginId,
    /// The connection has negotiated `HEDGE`.
    pub has_feature: bool,
    /// It has negotiated `ONCE`, and for an ADD also `COORDINATION`.
    pub has_idempotency_keys: bool,
    /// The replicas of the key, in order of preference. Empty if the request has no key.
    pub replicas: &'a [Replica],
    /// The first of them is down or avoided.
    pub is_first_impaired: bool,
}

/// An attempt that is about to be sent.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    replica: Replica,
    has_feature: bool,
    /// An earlier attempt is unanswered.
    is_hedge: bool,
    /// It is a hedge, and no node has refused an earlier one as too costly.
    is_marked: bool,
    flags: OperationFlags,
    floor: Option<Timestamp>,
    /// Removed when the attempt is refused.
    cap: Option<Timestamp>,
}

struct Attempt<C> {
    plan: Plan,
    sent: SentRequest<C>,
    /// The indexes of its entries, unless it has all.
    indexes: Option<Vec<usize>>,
    reply: Option<Answer>,
    counts_as_tried: bool,
    /// Its node gets no hedge before this time.
    retry_at: Instant,
}

/// Why the next attempt needs no pause and no budget.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Urgency {
    /// The refusal has shown what the next attempt must change.
    Corrected,
    /// The node cannot serve the request, but another replica may.
    Elsewhere,
}

/// One request, from its first attempt to its final reply.
pub struct Call<C> {
    is_lww: bool,
    class: LatencyClass,
    /// Of the request, in bytes.
    size: usize,
    deadline: Instant,
    entries: Entries,
    shared_id: Option<OnceId>,
    attempts: Vec<Attempt<C>>,
    /// The receiving replica checks a condition by itself, so slowness must not change the route.
    is_pinned: bool,
    /// It waits for every replica, so its latency is no measure of the node that has received it.
    needs_all: bool,
    watches_latency: bool,
    /// The delay of the first attempt.
    delay_nanos: u64,
    wake_at: Option<Instant>,
    urgency: Option<Urgency>,
    has_moved: bool,
    corrections: usize,
    late_arrivals: usize,
    passed_caps: usize,
    unavailable: Option<OriginId>,
    /// Set when a node has refused a hedge with `BUSY`. No other one is sent before this time.
    hedges_resume_at: Option<Instant>,
    /// The failure that has caused the last [`Step::Retry`]: its status and its `retry_after_ms`.
    refusal: Option<(Status, u32)>,
    retries: u32,
    window: RetryWindow,
    has_few_retries: bool,
    is_finished: bool,
}

impl<C: Connection> Call<C> {
    /// The writes of `request` have neither idempotency keys nor bounds.
    #[must_use]
    pub fn new(request: &Outgoing<'_>, subject: Subject, deadline: Instant) -> Call<C> {
        let operations = match request {
            Outgoing::Operation(one) => std::slice::from_ref(one),
            Outgoing::Batch(operations) => *operations,
            _ => &[],
        };
        let size = request.size();
        let class = match (request, subject) {
            (Outgoing::Scan(scan), _) => {
                let level = scan.selection().map_or(Level::Default, |it| it.level);
                LatencyClass::new(scan.namespace, Work::Page, level, size)
            }
            (Outgoing::Batch(_), Subject::Keys(mode)) => {
                class_of(operations, mode, size).of_batch()
            }
            (_, Subject::Keys(mode)) => class_of(operations, mode, size),
            _ => LatencyClass::new(NamespaceId(0), Work::Other, Level::Default, 0),
        };
        let mut writes = operations.iter().filter_map(write_options);
        Call {
            is_lww: subject == Subject::Keys(Mode::Lww),
            class,
            size,
            deadline,
            entries: Entries::of(request, subject),
            shared_id: None,
            attempts: Vec::with_capacity(1),
            is_pinned: class.work == Work::Write
                && writes.any(|it| it.condition != Condition::Always),
            needs_all: match request {
                Outgoing::Scan(scan) => scan.selection().is_some_and(|it| it.level == Level::All),
                _ => operations.iter().any(needs_all),
            },
            watches_latency: false,
            delay_nanos: 0,
            wake_at: None,
            urgency: None,
            has_moved: false,
            corrections: 0,
            late_arrivals: 0,
            passed_caps: 0,
            unavailable: None,
            hedges_resume_at: None,
            refusal: None,
            retries: 0,
            window: RetryWindow::default(),
            has_few_retries: matches!(request, Outgoing::Changes(_)),
            is_finished: false,
        }
    }

    /// Prepares an attempt that is sent now or never. Returns `None` if such an attempt would not be safe.
    pub fn plan(
        &mut self,
        hedger: &mut Hedger<C>,
        to: Destination<'_>,
        now: Instant,
    ) -> Option<Plan> {
        let Destination { node, has_feature, has_idempotency_keys, replicas, is_first_impaired } =
            to;
        if !self.may_send()
            || (!has_feature && self.highest_cap().is_some())
            || (!has_idempotency_keys && self.entries.open().any(|it| it.id.is_some()))
        {
            return None;
        }
        if self.attempts.is_empty() && self.class.work != Work::Other {
            self.delay_nanos = hedger.delays.nanos(self.class);
            self.watches_latency =
                hedger.options.percent > 0 && replicas.len() > 1 && !self.needs_all;
        }
        let replica = replicas
            .iter()
            .copied()
            .find(|it| it.node == node)
            .unwrap_or(Replica { node, shard: 0 });
        let skipped = replicas.first().filter(|first| first.node != node);
        let is_substitute = skipped.is_some_and(|first| {
            is_first_impaired
                || self.tried().next().is_some()
                || hedger.slow.speed(*first) != Speed::Normal
        });
        if is_substitute {
            hedger.timestamps.note_rerouting(now);
        }
        let (is_hedge, flags) = (self.awaited().is_some(), OperationFlags::default());
        let is_marked = is_hedge && self.hedges_resume_at.is_none();
        let mut plan =
            Plan { replica, has_feature, is_hedge, is_marked, flags, floor: None, cap: None };
        if self.class.work == Work::LinearizableWrite {
            self.take_ids(hedger, to, now);
            let is_repeated = is_hedge || self.entries.open().any(Entry::is_uncertain);
            plan.flags = (plan.flags)
                .with_if(has_feature && is_repeated, OperationFlags::REPEATED)
                .with_if(has_feature && is_substitute, OperationFlags::DIRECT);
        } else if self.class.work == Work::Write && self.is_lww {
            self.choose_bounds(hedger, &mut plan, replicas.len(), now);
        }
        Some(plan)
    }

    /// The request of an attempt. `original` is the request of [`Call::new`].
    pub fn request<'a, 'b>(
        &self,
        plan: &Plan,
        original: &Outgoing<'a>,
        buffer: &'b mut Vec<Operation<'a>>,
    ) -> Outgoing<'b> {
        let is_plain = self.class.work != Work::LinearizableWrite && plan.floor.is_none();
        match *original {
            Outgoing::Operation(one) => Outgoing::Operation(plan.apply(&self.entries[0], one)),
            Outgoing::Batch(operations) if !is_plain || !self.attempts.is_empty() => {
                let open = self.entries.iter().zip(operations).filter(|(entry, _)| entry.is_open);
                buffer.clear();
                buffer.reserve(operations.len());
                buffer.extend(open.map(|(entry, operation)| plan.apply(entry, *operation)));
                Outgoing::Batch(buffer)
            }
            unchanged => unchanged,
        }
    }

    /// Records that the attempt was sent, and returns its number.
    pub fn note_sent(&mut self, plan: Plan, connection: C, request_id: u32, now: Instant) -> usize {
        let open = (0..self.entries.len()).filter(|index| self.entries[*index].is_open);
        self.attempts.push(Attempt {
            plan,
            sent: SentRequest { connection, id: request_id, at: now },
            indexes: self.entries.iter().any(|it| !it.is_open).then(|| open.collect()),
            reply: None,
            counts_as_tried: true,
            retry_at: now,
        });
        self.urgency = None;
        self.wake_at = self.delay_nanos().map(|delay| now.after_nanos(delay));
        self.attempts.len() - 1
    }

    /// The delay of the last attempt, or of a planned first one; `None` if latency causes no further attempt.
    #[must_use]
    pub fn delay_nanos(&self) -> Option<u64> {
        self.watches_latency
            .then(|| doubled(self.delay_nanos, self.attempts.len().saturating_sub(1)))
    }

    /// Whether a healthy cluster may take this long for an attempt, as far as the client knows.
    #[must_use]
    pub fn may_take(&self, nanos: u64) -> bool {
        nanos < self.delay_nanos
    }

    /// Whether the request has a condition that the receiving replica checks by itself.
    #[must_use]
    pub fn is_pinned(&self) -> bool {
        self.is_pinned
    }

    /// Whether the request changes anything.
    #[must_use]
    pub fn has_effect(&self) -> bool {
        self.entries.iter().any(Entry::has_effect)
    }

    /// Whether another attempt would be safe now.
    #[must_use]
    pub fn may_send(&self) -> bool {
        let awaited = self.awaited();
        !self.is_finished
            && self.entries.open().all(|it| it.is_repeatable() || awaited < Some(it.first_attempt))
    }

    /// The last unanswered attempt, if an open entry depends on it.
    fn awaited(&self) -> Option<usize> {
        let last = self.attempts.iter().rposition(|it| it.reply.is_none())?;
        self.entries.open().any(|it| it.first_attempt <= last).then_some(last)
    }

    /// Of the attempts that were not refused.
    fn highest_cap(&self) -> Option<Timestamp> {
        self.attempts.iter().filter_map(|it| it.plan.cap).max()
    }

    fn take_ids(&mut self, hedger: &mut Hedger<C>, to: Destination<'_>, now: Instant) {
        let number = hedger.ids.next_number(hedger.timestamps.wall_us(now));
        for entry in
            self.entries.open_mut().filter(|it| it.protection == Protection::IdempotencyKey)
        {
            match entry.id {
                Some(_) => {}
                None if !to.has_idempotency_keys => entry.protection = Protection::Nothing,
                None if to.has_feature => entry.id = Some(hedger.ids.take(entry.key, number)),
                None => {
                    entry.id =
                        Some(*self.shared_id.get_or_insert_with(|| hedger.ids.take_shared(number)))
                }
            }
        }
    }

    fn choose_bounds(
        &mut self,
        hedger: &Hedger<C>,
        plan: &mut Plan,
        replica_count: usize,
        now: Instant,
    ) {
        let (timestamps, earlier_cap) = (&hedger.timestamps, self.highest_cap());
        let is_capped = earlier_cap.is_some()
            || (hedger.repeats_writes && plan.has_feature && replica_count > 1);
        for entry in self.entries.open_mut() {
            if let Protection::Cap | Protection::Uncapped = entry.protection {
                entry.protection = if is_capped { Protection::Cap } else { Protection::Uncapped };
            }
        }
        let floor = timestamps.floor(now).max(earlier_cap.unwrap_or_default());
        let needs_floor = is_capped
            || hedger.repeats_writes
            || (timestamps.is_rerouting(now) && floor != Timestamp::ZERO);
        plan.floor = (plan.has_feature && needs_floor).then_some(floor);
        if self.entries.open().any(|it| it.protection == Protection::Cap) {
            let margin = doubled(self.delay_nanos.min(MARGIN_NANOS_MAX), self.attempts.len());
            // A node that always stamps a write late must accept it in the end.
            let was_always_late = self.passed_caps > 0
                && self.passed_caps + self.late_arrivals == self.attempts.len();
            let limit = match was_always_late {
                true => self.deadline.nanos_since(now).max(MARGIN_NANOS_MAX),
                false => MARGIN_NANOS_MAX,
            };
            let estimate = timestamps.estimate(plan.replica, now);
            let cap = advanced(floor.max(estimate), margin).min(advanced(estimate, limit));
            plan.cap = Some(cap.max(advanced(floor, MARGIN_NANOS_MIN)));
        }
    }
}

impl Plan {
    /// The flags of the attempt's frames.
    #[must_use]
    pub fn frame_flags(&self) -> u8 {
        if self.is_marked { flag::HEDGED } else { 0 }
    }

    fn apply<'a>(&self, entry: &Entry, mut operation: Operation<'a>) -> Operation<'a> {
        if let Operation::Put(Put { options, .. }) | Operation::Delete(Delete { options, .. }) =
            &mut operation
        {
            options.once = entry.id;
            let allowed =
                OperationFlags::DIRECT.with_if(entry.id.is_some(), OperationFlags::REPEATED);
            options.flags = options.flags.with(self.flags.only(allowed));
            if let Some(floor) = self.floor {
                let cap = self.cap.filter(|_| entry.protection == Protection::Cap);
                options.set_bounds(TimestampBounds { floor, cap: cap.unwrap_or(Timestamp::MAX) });
            }
        }
        operation
    }
}

/// The first write stands for a batch, or else the first read.
fn class_of(operations: &[Operation<'_>], mode: Mode, size: usize) -> LatencyClass {
    let leader = operations.iter().find(|it| write_options(it).is_some()).unwrap_or(&operations[0]);
    let (work, level) = match leader {
        Operation::Get(get) => (Work::Read, get.level),
        Operation::Put(Put { options, .. }) | Operation::Delete(Delete { options, .. }) => {
            let is_linearizable = mode == Mode::Linearizable;
            (if is_linearizable { Work::LinearizableWrite } else { Work::Write }, options.level)
        }
    };
    LatencyClass::new(leader.namespace(), work, level, size)
}

fn needs_all(operation: &Operation<'_>) -> bool {
    match operation {
        Operation::Get(get) => [get.level, get.primary].contains(&Level::All),
        Operation::Put(Put { options, .. }) | Operation::Delete(Delete { options, .. }) => {
            [options.level, options.primary, options.durable].contains(&Level::All)
        }
    }
}
