//! The queues of changes: each key that is being changed has one, on the shard that owns the key.
//!
//! ```text
//! changes wait -> one read -> all are applied to the value -> one write, if the version is the same -> all are answered
//!                    ^                    ^                        | conflict: pause     | written
//!                    |                    +------------------------|---------------------+ the next batch needs no read
//!                    +---------------------------------------------+
//! ```
//! Normally all changes of a key reach one queue in the cluster (`route.rs`). Correctness does not depend on that: a
//! write by anyone else makes the condition false. A batch that begins with a plain SET needs no read and no condition.
//! If this shard proposes the write of a linearizable key, it applies the batch again instead of failing (`reapply.rs`).
//!
//! Invariants: a queue has at most one operation in flight. Changes are applied in the order of their arrival. A batch
//! is applied again only if its write is known to have had no effect. A reply that no write confirms is computed from a
//! read that began after its change had arrived.

mod reapply;

use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;

use ahash::AHashMap;
use annulus_engine::disk::Disk;
use annulus_engine::model::rng::Rng;
use annulus_engine::model::{Instant, NamespaceId, Timestamp, Token, Value};
use annulus_engine::runtime::Runtime;
use annulus_net::server_connection::{Charge, MemoryBudget, Purpose};
use annulus_net::wire::fields::{Condition, OperationFlags, Version};
use annulus_net::wire::operation::{Get, Operation};
use annulus_net::wire::response::Failure;
use annulus_net::wire::status::Status;
use annulus_redis::change::{Data, Entry};
use annulus_redis::internal::script;
use annulus_redis::internal::started_ttl::StartedTtl;

use crate::context::Context;
use crate::context::idempotency::InternalWriter;
use crate::context::pause::WAS_PAUSED;
use crate::delivery::answer::{Answer, Origin, REDIS_QUEUES, RedisOperationId};
use crate::delivery::reply::Target;
use crate::metadata::namespaces::Mode;
use crate::metadata::upgrade::Feature;
use crate::redis::RedisHandler;
use crate::redis::changes::change::{Change, ReplyContext, entry_of, version_of};
use crate::redis::changes::operation::{
    Expected, UNEXPECTED, Write, condition_level, get, idempotency_key, is_exact, with_decoded,
};
use crate::redis::changes::route::FORWARDED_BYTES_MAX;
use crate::redis::changes::turns::{ScriptClient, Waiter};
use crate::redis::changes::{hold, ttl, watch};

/// Limits of all queues of a shard: changes, and bytes of their arguments.
const CHANGES_MAX: usize = 1 << 16;
const BYTES_MAX: usize = 64 << 20;
/// Most changes in a batch.
const BATCH_MAX: usize = 1024;
/// A batch ends when its replies have this many bytes.
const BATCH_REPLY_BYTES: usize = 1 << 20;
/// A command may copy the whole value, so a batch ends when its commands times the value's size reach this.
const BATCH_WORK_BYTES: usize = 32 << 20;
/// Upper bound of the random pause before a retry, in nanoseconds. It doubles up to the maximum.
const PAUSE_NANOS: u64 = 250_000;
const PAUSE_DOUBLINGS_MAX: u32 = 5;
/// An expiry time that has passed on every clock, in milliseconds since 2024-01-01.
const EXPIRED_MS: u64 = 1;

type QueueId = (Token, NamespaceId);

/// A change with its origin.
#[derive(Debug)]
struct Queued {
    change: Change,
    origin: Origin,
    arrived: Instant,
    deadline: Instant,
    /// A pause of the shard has ended it early.
    is_paused: bool,
    /// The replies if the current batch takes effect.
    reply: Vec<u8>,
}

/// A change that has left its queue.
#[derive(Debug)]
pub(crate) struct Finished {
    origin: Origin,
    /// Its replies, or an encoded failure.
    status: Status,
    body: Vec<u8>,
    size: usize,
}

impl Finished {
    pub(crate) fn deliver(self, send: impl FnOnce(Origin, &Answer<'_>)) {
        send(self.origin, &Answer::Raw(self.status, Value::Whole(&self.body)));
    }
}

/// The state of a key that a batch is applied to.
#[derive(Debug, Default)]
struct Base {
    entry: Entry,
    version: Version,
    /// That of the read; zero if there was none.
    as_of: Timestamp,
    /// Size of the stored value, in bytes.
    size: usize,
}

/// The operation in flight. `count` changes at the front of the queue depend on it.
#[derive(Debug)]
enum InFlight {
    Read { count: usize, has_value: bool },
    Write { count: usize, write: Write },
}

/// The result of an operation.
#[derive(Debug)]
enum Outcome {
    Found(Base),
    Written(Version),
    Conflict,
    /// Its idempotency key was refused, for being at or below this fence or for its age.
    Fenced(u64),
    Failed(Status, String),
}

impl Outcome {
    fn of(answer: &Answer<'_>, expected: Expected) -> Outcome {
        with_decoded(answer, expected, |answer| match answer {
            Answer::Read(info, values) => Outcome::Found(Base {
                entry: entry_of(values),
                version: version_of(info, values),
                as_of: info.as_of,
                size: values.first().map_or(0, |found| found.value.len()),
            }),
            Answer::Written(info) => Outcome::Written(info.version),
            Answer::ConditionFalse(_) => Outcome::Conflict,
            Answer::Failure(failure) if failure.status == Status::OLD_ID => {
                Outcome::Fenced(failure.detail)
            }
            Answer::Failure(failure) => Outcome::Failed(failure.status, failure.message.to_owned()),
            Answer::Raw(..) => Outcome::Failed(Status::MAY_BE_APPLIED, UNEXPECTED.to_owned()),
        })
    }
}

/// What became of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Batch {
    /// Its write is in flight.
    Writing,
    /// One change returned to its sender, and the others wait for the next batch.
    Discarded,
    /// It needs no write.
    Unchanged,
    /// Its result is larger than the memory that the queue could get, and was dropped.
    Starved,
}

/// What a queue waits for, other than an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Wait {
    Until(Instant),
    /// Other queues to give back their memory.
    Memory,
    /// This client's turn to run scripts.
    Turn(ScriptClient),
}

/// Where a queue stands in the line for memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Line {
    Empty,
    First,
    Behind,
}

/// The queues of a shard.
#[derive(Debug, Default)]
pub(crate) struct ChangeQueues {
    queues: AHashMap<QueueId, Queue>,
    /// Queues that can continue.
    ready: Vec<QueueId>,
    paused: BTreeSet<(Instant, QueueId)>,
    /// Queues that wait for memory, and hold none, in the order of their arrival.
    starved: VecDeque<QueueId>,
    count: usize,
    bytes: usize,
    /// The memory of the changes, whether or not their clients still wait.
    memory: Charge,
}

impl ChangeQueues {
    pub(crate) fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    /// Whether changes of this key are waiting.
    #[inline]
    pub(crate) fn contains(&self, token: Token, namespace: NamespaceId) -> bool {
        !self.queues.is_empty() && self.queues.contains_key(&(token, namespace))
    }

    pub(crate) fn next_timeout(&self, now: Instant) -> Option<Instant> {
        if self.ready.is_empty() { self.paused.first().map(|(until, _)| *until) } else { Some(now) }
    }

    /// Adds a change. It is answered in a later call of [`run`].
    ///
    /// # Errors
    /// Returns the origin if the queues are full.
    pub(crate) fn push(
        &mut self,
        token: Token,
        change: Change,
        origin: Origin,
        arrived: Instant,
        deadline: Instant,
    ) -> Result<(), Origin> {
        if self.count >= CHANGES_MAX || self.bytes >= BYTES_MAX {
            return Err(origin);
        }
        (self.count, self.bytes) = (self.count + 1, self.bytes + change.size());
        let id = (token, change.namespace);
        let queue = self.queues.entry(id).or_insert_with(|| {
            self.ready.push(id);
            Queue::new(id)
        });
        queue.changes.push_back(Queued {
            change,
            origin,
            arrived,
            deadline,
            is_paused: false,
            reply: Vec::new(),
        });
        Ok(())
    }

    /// After a long pause, lets the changes expire whose clients may have given up, and written through other nodes. The
    /// age of another node's change was checked when it arrived.
    pub(crate) fn expire_after_pause<D: Disk, R: Runtime>(&mut self, cx: &Context<D, R>) {
        if cx.pauses().is_after_long_pause() {
            let waiting = self.queues.values_mut().flat_map(|queue| &mut queue.changes);
            for queued in waiting.filter(|it| {
                !matches!(it.origin, Origin::Forward { .. })
                    || cx.pauses().has_interrupted(it.arrived, cx.now)
            }) {
                (queued.deadline, queued.is_paused) = (queued.deadline.min(cx.now), true);
            }
        }
    }

    /// Continues a queue that is not in the line for memory.
    fn resume<D: Disk, R: Runtime>(
        &mut self,
        id: QueueId,
        requests: &mut RedisHandler<'_, D, R>,
        finished: &mut Vec<Finished>,
    ) {
        let line = if self.starved.is_empty() { Line::Empty } else { Line::Behind };
        if self.advance(id, line, requests, finished) {
            self.starved.push_back(id);
        }
    }

    /// Stops counting these changes.
    fn release(&mut self, budget: &MemoryBudget, finished: &[Finished]) {
        self.count -= finished.len();
        self.bytes -= finished.iter().map(|it| it.size).sum::<usize>();
        self.memory.set(budget, Purpose::Writes, self.bytes);
        // Only a held queue exists without changes.
        debug_assert!(self.count > 0 || self.queues.len() == self.paused.len());
        debug_assert!(self.count == 0 || !self.queues.is_empty());
    }

    /// Continues a queue. Returns whether it waits for memory.
    fn advance<D: Disk, R: Runtime>(
        &mut self,
        id: QueueId,
        line: Line,
        requests: &mut RedisHandler<'_, D, R>,
        finished: &mut Vec<Finished>,
    ) -> bool {
        let queue = self.queues.get_mut(&id).expect("a queue is removed only here");
        match queue.advance(line, requests, finished) {
            Some(Wait::Memory) => return true,
            Some(Wait::Until(until)) => _ = self.paused.insert((until, id)),
            Some(Wait::Turn(client)) => {
                requests.connections.turns.push(client, Waiter::Queue(id));
            }
            None if queue.in_flight.is_some() => {}
            None => {
                assert!(queue.changes.is_empty(), "a queue with changes waits for something");
                self.queues.remove(&id);
            }
        }
        false
    }

    /// If `origin` is that of a queue's own operation, the origins of the changes that depend on the operation.
    #[inline]
    pub(crate) fn clients_of(
        &self,
        origin: &Origin,
    ) -> Option<impl Iterator<Item = &Origin> + use<'_>> {
        let Origin::Redis(REDIS_QUEUES, place) = origin else { return None };
        let queue = self.queues.get(&(Token(place.slot), NamespaceId(place.part)))?;
        let (InFlight::Read { count, .. } | InFlight::Write { count, .. }) =
            queue.in_flight.as_ref()?;
        Some(queue.changes.iter().take(*count).map(|it| &it.origin))
    }

    /// Takes the answer to an operation whose origin is [`REDIS_QUEUES`].
    pub(crate) fn answered(&mut self, place: RedisOperationId, answer: &Answer<'_>) {
        let id = (Token(place.slot), NamespaceId(place.part));
        let queue = self.queues.get_mut(&id).expect("a queue stays until its operation has ended");
        let expected = match queue.in_flight.as_ref().expect("an operation gets one answer") {
            InFlight::Read { .. } => Expected::Read,
            InFlight::Write { .. } => Expected::Write,
        };
        queue.outcome = Some(Outcome::of(answer, expected));
        self.ready.push(id);
    }
}

/// Continues the queues that are ready, and adds the changes that have ended to `finished`. Returns whether there were
/// such queues.
pub(crate) fn run<D: Disk, R: Runtime>(
    requests: &mut RedisHandler<'_, D, R>,
    finished: &mut Vec<Finished>,
) -> bool {
    if requests.connections.queues.is_empty() {
        return false;
    }
    // Operations that are answered at once do not come back through `answered`.
    let mut all = std::mem::take(&mut requests.connections.queues);
    all.expire_after_pause(requests.cx);
    while let Some((until, id)) = all.paused.first().copied()
        && until <= requests.cx.now
    {
        all.paused.pop_first();
        all.ready.push(id);
    }
    let (mut worked, before) = (!all.ready.is_empty(), finished.len());
    let mut ready = std::mem::take(&mut all.ready);
    for id in ready.drain(..) {
        all.resume(id, requests, finished);
    }
    all.ready = ready;
    // The first queue is admitted at the latest when the others have given back their memory, which they do above.
    while let Some(id) = all.starved.front().copied()
        && !all.advance(id, Line::First, requests, finished)
    {
        all.starved.pop_front();
        worked = true;
    }
    all.release(requests.cx.memory(), &finished[before..]);
    requests.connections.queues = all;
    worked
}

/// Continues a queue whose turn to run scripts has come, and adds the changes that have ended to `finished`.
pub(crate) fn take_turn<D: Disk, R: Runtime>(
    requests: &mut RedisHandler<'_, D, R>,
    id: QueueId,
    finished: &mut Vec<Finished>,
) {
    let (mut all, before) = (std::mem::take(&mut requests.connections.queues), finished.len());
    all.resume(id, requests, finished);
    all.release(requests.cx.memory(), &finished[before..]);
    requests.connections.queues = all;
}

/// The changes of one key. Different keys with the same token share a queue, but never a batch.
#[derive(Debug)]
struct Queue {
    id: QueueId,
    changes: VecDeque<Queued>,
    in_flight: Option<InFlight>,
    outcome: Option<Outcome>,
    /// Attempts for the first change that had no effect.
    retries: u32,
    /// That of the next write.
    writer: InternalWriter,
    /// The greatest size of the value before or after the current batch, in bytes, and the memory for changing it.
    value_size: usize,
    memory: Charge,
    /// The replies of the current batch are much larger than the value.
    has_large_replies: bool,
}

impl Queue {
    fn new(id: QueueId) -> Queue {
        let changes = VecDeque::new();
        let memory = Charge::default();
        Queue {
            id,
            changes,
            in_flight: None,
            outcome: None,
            retries: 0,
            writer: InternalWriter::Queue,
            value_size: 0,
            memory,
            has_large_replies: false,
        }
    }

    /// Takes the memory for changing a value of this size: the changed value, and its copy in the write.
    fn reserve(&mut self, budget: &MemoryBudget, value_size: usize, line: Line) -> bool {
        self.value_size = value_size;
        let bytes = if value_size > MemoryBudget::ALLOWANCE { 2 * value_size } else { 0 };
        let has_turn = line != Line::Behind || bytes == 0 || self.memory.bytes() > 0;
        let is_reserved = has_turn && self.memory.try_set(budget, Purpose::Changes, bytes);
        if !is_reserved {
            self.memory = Charge::default();
        }
        is_reserved
    }

    /// Continues until an operation is in flight, no change is left, or it has to wait.
    fn advance<D: Disk, R: Runtime>(
        &mut self,
        line: Line,
        requests: &mut RedisHandler<'_, D, R>,
        finished: &mut Vec<Finished>,
    ) -> Option<Wait> {
        let (now, namespace) = (requests.cx.now, self.id.1);
        loop {
            let is_waiting = self.in_flight.is_some() && self.outcome.is_none();
            // The reply of a script may have any size, and cannot be dropped once the script has written.
            let is_full = !requests.cx.memory().keeps_reply(0);
            let has_script = self.changes.front().is_some_and(|it| it.change.has_script());
            if !is_waiting
                && is_full
                && (has_script || (self.has_large_replies && self.in_flight.is_none()))
            {
                // The random pause lets the queues take turns.
                return Some(self.pause(requests.cx));
            }
            if matches!(self.outcome, Some(Outcome::Found(_)))
                && let Some(wait) = self.wait_for_turn()
            {
                return Some(wait);
            }
            let mut written = None;
            match (self.in_flight.take(), self.outcome.take()) {
                (None, _) => {}
                (in_flight, None) => {
                    self.in_flight = in_flight;
                    return None;
                }
                // A late change must not share the write of changes that still have time.
                (_, Some(Outcome::Found(_))) if self.changes[0].deadline <= now => {}
                // The value is dropped, and read again when there is memory for changing it.
                (_, Some(Outcome::Found(base)))
                    if !self.reserve(
                        requests.cx.memory(),
                        base.size.max(self.value_size),
                        line,
                    ) =>
                {
                    return Some(Wait::Memory);
                }
                (Some(InFlight::Read { count, has_value }), Some(Outcome::Found(base))) => {
                    let count_max = if has_value { BATCH_MAX } else { count };
                    match self.apply(requests, Some(base), (count, count_max), line, finished) {
                        Batch::Unchanged => {}
                        Batch::Starved => return Some(Wait::Memory),
                        Batch::Writing | Batch::Discarded => continue,
                    }
                }
                (Some(InFlight::Write { count, write }), Some(Outcome::Written(version))) => {
                    let key_of = |index: usize| self.changes.get(index).map(|it| &it.change.key);
                    if line == Line::Behind && self.memory.bytes() > 0 {
                        // A busy key must not keep the memory from the others.
                        self.memory = Charge::default();
                    } else if key_of(count) == key_of(0) && is_exact(requests.cx, namespace) {
                        // With last-write-wins, only a new read shows what other replicas have accepted meanwhile.
                        written = Some((write, version));
                    }
                    for queued in self.changes.iter().take(count) {
                        if let Origin::Forward { from, .. } = queued.origin
                            && !is_exact(requests.cx, namespace)
                        {
                            requests.cx.report_last_write(from);
                        }
                    }
                    self.finish(count, None, finished);
                }
                (_, Some(Outcome::Fenced(fence))) => {
                    self.writer = InternalWriter::Single { fence };
                    return Some(self.pause(requests.cx));
                }
                (_, Some(Outcome::Conflict)) if self.changes[0].change.yields => {
                    let count = self.changes.iter().take_while(|it| it.change.yields).count();
                    self.finish(
                        count,
                        Some(Failure::new(Status::UNSUPPORTED, "the key is busy")),
                        finished,
                    );
                }
                (Some(InFlight::Write { .. }), Some(Outcome::Conflict)) if self.retries == 0 => {
                    self.retries = 1;
                }
                (Some(InFlight::Write { .. }), Some(Outcome::Conflict))
                | (_, Some(Outcome::Failed(Status::BUSY, _))) => {
                    return Some(self.pause(requests.cx));
                }
                (
                    Some(InFlight::Read { count, .. } | InFlight::Write { count, .. }),
                    Some(other),
                ) => {
                    let failure = match &other {
                        Outcome::Failed(status, message) => Failure::new(*status, message),
                        _ => Failure::new(Status::MAY_BE_APPLIED, UNEXPECTED),
                    };
                    self.finish(count, Some(failure), finished);
                }
            }
            let late = self.changes.iter().take_while(|it| it.deadline <= now).count();
            if late > 0 {
                let what = match self.changes[0].is_paused {
                    true => WAS_PAUSED,
                    false => "the deadline passed while the command waited for its key",
                };
                self.finish(late, Some(Failure::new(Status::EXPIRED, what)), finished);
                written = None;
            }
            let Queued { change, origin, arrived, deadline, .. } = self.changes.front()?;
            if let Some(nanos) = hold::nanos_of(change) {
                if !matches!(origin, Origin::Forward { .. }) {
                    hold::spread(requests, self.id.0, change, *deadline);
                }
                let until = arrived.after_nanos(nanos);
                self.memory = Charge::default();
                self.finish(1, None, finished);
                return Some(Wait::Until(until));
            }
            let is_blind = change.is_blind;
            // The sender has a schema that is on its way here.
            if requests.cx.schema.is_future(namespace) {
                return Some(self.pause(requests.cx));
            }
            // Waiting before the read keeps no value in memory.
            if let Some(wait) = self.wait_for_turn() {
                return Some(wait);
            }
            let base = written.and_then(|(write, version)| {
                let is_live =
                    write.expiry_ms == 0 || write.expiry_ms > requests.cx.wall.as_millis();
                let value = write.value.filter(|_| is_live && write.ttl_ms == 0 && !is_blind)?;
                let size = value.len();
                let entry = Entry::stored(value, write.expiry_ms);
                Some(Base { entry, version, as_of: Timestamp::ZERO, size })
            });
            let batch = match base {
                // A queue that has waited for memory takes it before it repeats the work.
                _ if !self.reserve(requests.cx.memory(), self.value_size, line) => Batch::Starved,
                _ if is_blind => self.apply(requests, None, (1, BATCH_MAX), line, finished),
                Some(base) => self.apply(requests, Some(base), (0, BATCH_MAX), line, finished),
                None => Batch::Unchanged,
            };
            if batch == Batch::Starved {
                return Some(Wait::Memory);
            }
            if batch == Batch::Unchanged && !is_blind {
                let budget = requests.cx.memory();
                if budget.used(Purpose::Values) > budget.total() {
                    return Some(self.pause(requests.cx));
                }
                self.read(requests);
            }
        }
    }

    /// `None` unless the first change contains a script, and scripts have used up this loop iteration.
    fn wait_for_turn(&self) -> Option<Wait> {
        let Queued { change, origin, .. } =
            self.changes.front().filter(|_| script::must_yield())?;
        Some(Wait::Turn(ScriptClient::of(origin, change.first_script()?)))
    }

    fn pause<D: Disk, R: Runtime>(&mut self, cx: &Context<D, R>) -> Wait {
        let bound = PAUSE_NANOS << self.retries.min(PAUSE_DOUBLINGS_MAX);
        self.retries = self.retries.saturating_add(1);
        let seed = cx.now.0 ^ self.id.0.0 ^ u64::from(cx.network.topology.own().0);
        Wait::Until(cx.now.after_nanos(1 + Rng::new(seed).below(bound)))
    }

    /// The changes at the front that can share a batch.
    fn batch(&self, count_max: usize) -> impl Iterator<Item = &Queued> {
        let key = &self.changes[0].change.key;
        let fits =
            move |it: &&Queued| it.change.key == *key && hold::nanos_of(&it.change).is_none();
        self.changes.iter().take(count_max).take_while(fits)
    }

    fn read<D: Disk, R: Runtime>(&mut self, requests: &mut RedisHandler<'_, D, R>) {
        let (token, namespace) = self.id;
        let count = self.batch(BATCH_MAX).count();
        let has_value = self.batch(BATCH_MAX).any(|it| it.change.needs_value());
        let flags = OperationFlags::default().with_if(!has_value, OperationFlags::VERSION_ONLY);
        let level = condition_level(requests.cx, namespace);
        let read = Get { level, ..get(namespace, token, &self.changes[0].change.key, flags) };
        self.outcome = self.begin(requests, count, &Operation::Get(read));
        self.in_flight = Some(InFlight::Read { count, has_value });
    }

    /// Applies a batch to `base`, or to any value if that is `None`. If the batch needs no write, answers the changes
    /// among the first `valid`, for which `base` is recent enough.
    fn apply<D: Disk, R: Runtime>(
        &mut self,
        requests: &mut RedisHandler<'_, D, R>,
        base: Option<Base>,
        (valid, count_max): (usize, usize),
        line: Line,
        finished: &mut Vec<Finished>,
    ) -> Batch {
        let (token, namespace) = self.id;
        let schema = &requests.cx.schema;
        let is_absent = base.as_ref().is_some_and(|base| base.entry.data == Data::Absent);
        let is_watched = || self.batch(count_max).any(|it| it.change.watched.is_some());
        let condition = match &base {
            None => Condition::Always,
            Some(base) if is_absent && schema.has(Feature::Absence) && is_watched() => {
                Condition::IfVersion(watch::version_to_watch(base.version, base.as_of))
            }
            Some(_) if is_absent => Condition::IfAbsent,
            Some(base) => Condition::IfVersion(base.version),
        };
        let Base { mut entry, version, size, .. } = base.unwrap_or_default();
        let version =
            if schema.current_id(namespace) == namespace { version } else { watch::FLUSHED };
        let moment = match schema.resolve(namespace).map(|it| it.mode) {
            Some(Mode::Linearizable) => ReplyContext::of_linearizable(requests.cx, &entry),
            _ => ReplyContext::of(requests.cx),
        };
        let mut started = StartedTtl::default();
        let default_ttl_ms = requests.cx.schema.resolve(namespace).map_or(0, |it| it.ttl_ms);
        // Changes whose condition the database may refuse do not share a write with the others.
        let may_refuse = schema.has(Feature::ExactConditions) && !is_exact(requests.cx, namespace);
        let is_stale_ok = |it: &Queued| may_refuse && !it.change.needs_condition(moment);
        let stale_ok = is_stale_ok(&self.changes[0]);
        let alike = self.batch(count_max).take_while(|it| is_stale_ok(it) == stale_ok);
        let (count_max, mut count) = (alike.count(), 0);
        let (mut reply_bytes, mut work_bytes) = (0, 0);
        for Queued { change, reply, origin, .. } in self.changes.iter_mut().take(count_max) {
            if count > 0 && script::must_yield() && change.has_script() {
                break;
            }
            reply.clear();
            started.extend(change.apply(&mut entry, version, moment, default_ttl_ms, reply));
            if reply.len() > FORWARDED_BYTES_MAX && matches!(origin, Origin::Forward { .. }) {
                self.return_to_sender(count, finished);
                return Batch::Discarded;
            }
            count += 1;
            reply_bytes += reply.len();
            work_bytes += change.commands.len() * size;
            // If a plain SET is refused, the value is still unknown.
            let is_unknown = condition == Condition::Always && !entry.is_changed;
            let is_full = reply_bytes >= BATCH_REPLY_BYTES || work_bytes >= BATCH_WORK_BYTES;
            if is_unknown || is_full || (moment.horizon_ms.is_some() && moment.has_expired(&entry))
            {
                break;
            }
        }
        // A transaction or script can return the value many times, and its replies stay once it has written.
        if reply_bytes > 2 * BATCH_REPLY_BYTES.max(size) {
            let budget = requests.cx.memory();
            self.has_large_replies = true;
            if !budget.keeps_reply(0) || !self.reserve(budget, reply_bytes / 2, line) {
                self.memory = Charge::default();
                self.changes.iter_mut().take(count).for_each(|it| it.reply = Vec::new());
                return Batch::Starved;
            }
        }
        if !entry.is_changed {
            self.finish(count.min(valid), None, finished);
            return Batch::Unchanged;
        }
        let expiry_ms = entry.expiry_ms;
        let ttl_ms = ttl::carried_ms(started, requests.cx, namespace, moment.now_ms, expiry_ms);
        let write = match entry.into_stored() {
            // The batch has created the key and deleted it again. WATCH notices that only by a new version. A delete
            // cannot have this condition, so an expired value takes the place of the tombstone.
            None if is_absent => {
                Write { value: Some(Vec::new()), expiry_ms: EXPIRED_MS, ttl_ms: 0, condition }
            }
            value => Write { value, expiry_ms, ttl_ms, condition },
        };
        // A short command can create a large value. The arguments of a long one are charged already.
        let arguments: usize = self.batch(count).map(|it| it.change.size()).sum();
        let size = write.value.as_ref().map_or(0, Vec::len).saturating_sub(arguments);
        if size > self.value_size && !self.reserve(requests.cx.memory(), size, line) {
            return Batch::Starved;
        }
        let writer = std::mem::replace(&mut self.writer, InternalWriter::Queue);
        let once = idempotency_key(requests.cx, namespace, writer);
        let flags = OperationFlags::default()
            .with_if(stale_ok && condition != Condition::Always, OperationFlags::STALE_OK);
        let operation = write.operation(namespace, token, &self.changes[0].change.key, once, flags);
        self.outcome = self.begin(requests, count, &operation);
        self.in_flight = Some(InFlight::Write { count, write });
        Batch::Writing
    }

    /// Ends a change of another node without an effect, because its reply might not fit into a message. That node then
    /// executes the change itself.
    fn return_to_sender(&mut self, index: usize, finished: &mut Vec<Finished>) {
        let queued = self.changes.remove(index).expect("the change is part of the batch");
        self.changes.push_front(queued);
        let failure = Failure::new(Status::UNSUPPORTED, "the reply is too large to forward");
        self.finish(1, Some(failure), finished);
    }

    /// Begins an operation for the first `count` changes. Returns its outcome if there is one already.
    fn begin<D: Disk, R: Runtime>(
        &self,
        requests: &mut RedisHandler<'_, D, R>,
        count: usize,
        operation: &Operation<'_>,
    ) -> Option<Outcome> {
        assert!(self.in_flight.is_none(), "a queue has one operation in flight");
        let deadlines = self.changes.iter().take(count).map(|it| it.deadline);
        let deadline = deadlines.max().expect("a batch is not empty");
        let is_read = matches!(operation, Operation::Get(_));
        let expected = if is_read { Expected::Read } else { Expected::Write };
        let mut outcome = None;
        let mut take = |answer: &Answer<'_>| outcome = Some(Outcome::of(answer, expected));
        let place = RedisOperationId { slot: self.id.0.0, part: self.id.1.0 };
        requests.cx.admission.took();
        let target = Target::Redis(&mut take, REDIS_QUEUES, place);
        let timings = Rc::clone(&requests.cx.timings);
        timings.within_tracked(|| {
            requests.router().route_via_first_replica(target, deadline, operation)
        });
        outcome
    }

    /// Ends the first `count` changes, with their replies or with a failure.
    fn finish(&mut self, count: usize, failure: Option<Failure<'_>>, finished: &mut Vec<Finished>) {
        if count > 0 {
            (self.retries, self.has_large_replies) = (0, false);
        }
        finished.extend(self.changes.drain(..count).map(
            |Queued { change, origin, reply, .. }| {
                let (status, body) =
                    failure.map_or((Status::OK, reply), |it| Answer::Failure(it).to_bytes());
                Finished { origin, status, body, size: change.size() }
            },
        ));
    }
}
