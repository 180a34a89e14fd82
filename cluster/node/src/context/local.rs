//! Operations that need no other replica: read from memory or disk, appended to the log.
//!
//! Invariant: a request is refused before anything is done, or it gets exactly one answer. The common cases
//! (a read, a blind write) neither allocate nor start a task.

use std::rc::Rc;

use annulus_engine::disk::Disk;
use annulus_engine::model::causality::{BoundContext, Context as Causality, KeyState};
use annulus_engine::model::context::BadContext;
use annulus_engine::model::{
    Instant, Kind, NamespaceId, Pieces, RecordRef, Timestamp, Token, Value,
};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::{Applied, Condition, Merge, Mutation, Outcome, Probe, Shard};
use annulus_net::wire::fields::{self, OperationFlags, Ttl};
use annulus_net::wire::operation::{Get, Operation, WriteOptions};
use annulus_net::wire::response::{Failure, ReadInfo};
use annulus_net::wire::status::Status;

use crate::accounting::timing::{Immediate, Label};
use crate::context::admission::WaitStage;
use crate::context::done::{Done, Reader};
use crate::context::writes::{Waiting, WriteOrigin, WriteSample};
use crate::context::{Context, TASKS_MAX};
use crate::delivery::answer::Answer;
use crate::delivery::reply::{
    ReadKey, Target, WriteError, client_message, context_after_write, context_of,
    deadline_overload, failure_of, sign, with_read_answer, with_record_of,
};
use crate::metadata::namespaces::{Mode, Namespace};
use crate::metrics::Stage;

/// Most earlier IDs of a truncated namespace against which the signature of a context is checked.
const CONTEXT_IDS_MAX: usize = 64;

/// A client's operation, with the defaults of its namespace.
pub(crate) enum ResolvedOperation<'a> {
    Read(&'a Get<'a>),
    Write(ClientWrite<'a>),
}

/// A put or a delete.
pub(crate) struct ClientWrite<'a> {
    pub(crate) token: Token,
    pub(crate) namespace: NamespaceId,
    pub(crate) key: &'a [u8],
    /// `None` deletes.
    pub(crate) value: Option<Value<'a>>,
    pub(crate) expiry_ms: u64,
    pub(crate) options: &'a WriteOptions<'a>,
}

/// The result of [`Context::append`]. The request is returned unless it was answered.
pub(crate) enum Appended<'r, 's> {
    /// The write is in the log.
    Logged(Target<'r, 's>, Applied),
    /// The key must be read first, and there is room for the task that does so.
    NeedsRead(Target<'r, 's>),
    ConditionFalse,
    Refused,
}

/// A mutation that outlives its request, because a task has to read the key first.
pub(crate) struct OwnedMutation {
    token: Token,
    namespace: NamespaceId,
    merge: Merge,
    pub(crate) key: Vec<u8>,
    value: Option<Pieces>,
    expiry_ms: u64,
    context: Option<Causality>,
    condition: Condition,
}

impl OwnedMutation {
    pub(crate) fn of(mutation: &Mutation<'_>) -> OwnedMutation {
        OwnedMutation {
            token: mutation.token,
            namespace: mutation.namespace,
            merge: mutation.merge,
            key: mutation.key.to_vec(),
            value: mutation.value.map(Pieces::of),
            expiry_ms: mutation.expiry_ms,
            context: mutation.context.cloned(),
            condition: mutation.condition,
        }
    }

    /// Reads the key, appends the write if its condition holds, and waits until it is visible. `is_late` is from
    /// [`Context::lateness_check`]. `logged` is called between the append and the wait.
    pub(crate) async fn apply<D: Disk, R: Runtime>(
        &self,
        shard: &Shard<D, R>,
        is_late: impl Fn() -> bool,
        logged: impl FnOnce(),
    ) -> Result<Outcome, WriteError> {
        let outcome = shard.apply_after_read_unless(&self.as_ref(), is_late).await;
        let outcome = outcome.map_err(WriteError::NotStarted)?;
        if let Outcome::Applied(applied) = &outcome {
            logged();
            shard.wait_visible(applied.lsn).await.map_err(WriteError::MayBeApplied)?;
        }
        Ok(outcome)
    }

    pub(crate) fn as_ref(&self) -> Mutation<'_> {
        Mutation {
            token: self.token,
            namespace: self.namespace,
            merge: self.merge,
            key: &self.key,
            value: self.value.as_ref().map(Pieces::value),
            expiry_ms: self.expiry_ms,
            context: self.context.as_ref(),
            condition: self.condition,
        }
    }
}

impl<D: Disk, R: Runtime> Context<D, R> {
    /// Completes an operation with the defaults of its namespace.
    #[inline]
    pub(crate) fn resolve_operation<'a>(
        &self,
        operation: &'a Operation<'a>,
    ) -> Result<ResolvedOperation<'a>, Failure<'static>> {
        let write = match operation {
            Operation::Get(get) => return Ok(ResolvedOperation::Read(get)),
            Operation::Put(put) => ClientWrite {
                token: put.token,
                namespace: put.namespace,
                key: put.key,
                value: Some(put.value),
                expiry_ms: self.expiry(put.namespace, put.ttl)?,
                options: &put.options,
            },
            Operation::Delete(delete) => ClientWrite {
                token: delete.token,
                namespace: delete.namespace,
                key: delete.key,
                value: None,
                expiry_ms: 0,
                options: &delete.options,
            },
        };
        if let Some(once) = write.options.once.filter(|_| write.options.bounds().is_none()) {
            self.check_idempotency_key(write.namespace, once)?;
        }
        Ok(ResolvedOperation::Write(write))
    }

    /// Executes an operation that needs no other replica.
    pub(crate) fn execute_single_replica(
        &mut self,
        target: Target<'_, '_>,
        deadline: Instant,
        operation: &Operation<'_>,
    ) {
        match self.resolve_operation(operation) {
            Ok(ResolvedOperation::Read(get)) => {
                let as_of = self.store.complete_up_to(self.wall);
                self.get(target, deadline, get, as_of);
            }
            Ok(ResolvedOperation::Write(write)) => self.write(target, deadline, &write),
            Err(failure) => target.answer(&Answer::Failure(failure)),
        }
    }

    /// When a value expires, in milliseconds since 2024-01-01; 0 is never.
    pub(crate) fn expiry(&self, namespace: NamespaceId, ttl: Ttl) -> Result<u64, Failure<'static>> {
        let now = self.wall.as_millis();
        let millis = match ttl {
            // A time in the past is kept: the value has expired, and the one that it replaces is gone.
            Ttl::At(moment) if moment <= now => return Ok(moment),
            Ttl::At(moment) => moment - now,
            Ttl::Never => 0,
            Ttl::Default => self.namespace(namespace)?.ttl_ms,
            Ttl::Millis(millis) => millis,
        };
        let longest = annulus_engine::model::limits::TTL_MS_MAX;
        if millis > longest {
            let what = "the TTL exceeds the maximum of about 1,100 years; write a value that never expires instead";
            return Err(Failure::new(Status::BAD_REQUEST, what).detail(longest));
        }
        match ttl {
            Ttl::At(moment) => Ok(moment),
            _ if millis == 0 => Ok(0),
            _ => Ok(self.ttl_start_ms(namespace)? + millis),
        }
    }

    pub(crate) fn get(
        &mut self,
        target: Target<'_, '_>,
        deadline: Instant,
        get: &Get<'_>,
        as_of: Timestamp,
    ) {
        let mode = match self.namespace(get.namespace) {
            Ok(namespace) => namespace.mode,
            Err(failure) => return target.answer(&Answer::Failure(failure)),
        };
        let wall = self.wall;
        let trace = if get.flags.has(OperationFlags::TRACE) {
            self.store.explain(get.token, get.namespace, get.key).into_bytes()
        } else {
            Vec::new()
        };
        let is_forwarded = target.is_forwarded();
        let mut target = Some(target);
        let shard = &self.store;
        let Get { namespace, token, flags, .. } = *get;
        let key = ReadKey::new(self, namespace, token, flags);
        let probe = shard.probe(token, namespace, get.key, |found| {
            let info = ReadInfo { as_of, answers: 1, primaries: 1, context: &[], trace: &trace };
            let context = |state: &KeyState<'_>| context_of(state, &shard.base(token));
            with_record_of(mode, found.as_ref(), |record| {
                with_read_answer(key, record, wall, info, context, |answer| {
                    target.take().expect("a probe visits the key once").answer(answer);
                    answer.is_hit()
                })
            })
        });
        let counters = &mut self.metrics.borrow_mut().counters;
        counters.gets += 1;
        match (probe, target) {
            (Probe::Done(hit), _) => {
                counters.get_hits += u64::from(hit);
                counters.get_memory_hits += u64::from(hit);
                self.watched.usage.get_mut().got_at_once();
                let kind = if is_forwarded { Immediate::Forwarded } else { Immediate::Read };
                self.timings.count_immediate(kind, || Label::new("get", namespace, get.key));
                self.admission.answered();
            }
            (Probe::Pending(_), Some(target)) if self.tasks.len() >= TASKS_MAX => {
                counters.refused_busy += 1;
                let failure = Failure::new(
                    Status::BUSY,
                    "overloaded: too many reads are waiting for the disk",
                );
                target.answer(&Answer::Failure(failure.retry_after(2)));
            }
            (Probe::Pending(_), Some(target))
                if self.admission.would_miss_deadline(
                    WaitStage::Read,
                    self.tasks.read_waits(),
                    deadline.nanos_since(self.now),
                ) =>
            {
                counters.refused_busy += 1;
                target.answer(&Answer::Failure(deadline_overload()));
            }
            (Probe::Pending(read), Some(target)) => {
                let origin =
                    self.timings.defer(target, Stage::Disk, Label::new("get", namespace, get.key));
                let task = self.waiting.add(origin, deadline, Status::EXPIRED);
                let (base, began) = (self.read_base(namespace, token), self.now);
                let reader = Reader::Client { task, key, mode, as_of, trace, base, began, wall };
                self.tasks.read(&self.store, read, reader);
            }
            (Probe::Pending(_), None) => unreachable!("a pending probe has not answered"),
        }
    }

    pub(crate) fn write(
        &mut self,
        target: Target<'_, '_>,
        deadline: Instant,
        write: &ClientWrite<'_>,
    ) {
        let (mutation, context) = match self.mutation(write) {
            Ok(mutation) => mutation,
            Err(failure) => return target.answer(&Answer::Failure(failure)),
        };
        let mutation = Mutation { context: context.as_ref(), ..mutation };
        let (target, applied) = match self.append(target, deadline, &mutation) {
            Appended::Logged(target, applied) => (target, applied),
            Appended::NeedsRead(target) => {
                return self.write_after_read(target, deadline, &mutation);
            }
            Appended::ConditionFalse => return self.admission.answered(),
            Appended::Refused => return,
        };
        let sample = WriteSample::of_mutation(self.now, &mutation);
        let not_before = self.throttle(sample.bytes);
        let trace = write.options.flags.has(OperationFlags::TRACE);
        let (namespace, origin) = (write.namespace, None);
        let logged = Waiting { applied, deadline, not_before, sample, namespace, origin, trace };
        self.answer_when_visible(target, logged, None, || Label::of_mutation(&mutation));
    }

    /// Answers a write that has just entered the log, at once or from the write queue. `sum` is the result of an ADD.
    #[inline(always)]
    pub(crate) fn answer_when_visible(
        &mut self,
        target: Target<'_, '_>,
        logged: Waiting,
        sum: Option<[u8; 8]>,
        label: impl FnOnce() -> Label,
    ) {
        let Waiting { applied, not_before, sample, trace, .. } = logged;
        let may_answer = not_before == self.now && !trace && self.writes.is_empty();
        if may_answer && self.store.visible() >= applied.lsn {
            self.count_write(sample);
            let kind = if target.is_forwarded() { Immediate::Forwarded } else { Immediate::Write };
            self.timings.count_immediate(kind, label);
            self.admission.answered();
            let info = self.write_info(&applied, sum.as_slice().as_flattened(), &[]);
            return target.answer(&Answer::Written(info));
        }
        let origin = match not_before == self.now {
            true => self.timings.defer_logged(target, label),
            false => self.timings.defer(target, Stage::LogSync, label()),
        };
        let origin = Some(match sum {
            Some(sum) => WriteOrigin::Add(origin, sum),
            None => WriteOrigin::Request(origin),
        });
        self.writes.push(Waiting { origin, ..logged });
    }

    /// Appends a client's write to the log, if that needs no read from the disk. Answers the request if its
    /// condition is false or the write is refused.
    #[inline]
    pub(crate) fn append<'r, 's>(
        &mut self,
        target: Target<'r, 's>,
        deadline: Instant,
        mutation: &Mutation<'_>,
    ) -> Appended<'r, 's> {
        if deadline <= self.now {
            self.refuse(target, Failure::new(Status::EXPIRED, "the deadline had passed"));
            return Appended::Refused;
        }
        match self.store.apply_from_memory(mutation, self.wall) {
            Ok(Some(Outcome::Applied(applied))) => {
                self.earlier_writes.last = applied.timestamp;
                return Appended::Logged(target, applied);
            }
            Ok(Some(Outcome::ConditionFalse(version))) => {
                target.answer(&Answer::condition_false(version));
                return Appended::ConditionFalse;
            }
            Ok(None) if self.tasks.len() >= TASKS_MAX => {
                let failure = Failure::new(
                    Status::BUSY,
                    "overloaded: too many writes are waiting for a disk read",
                );
                self.refuse(target, failure.retry_after(2));
            }
            Ok(None) => return Appended::NeedsRead(target),
            Err(error) => self.refuse(target, failure_of(&error, &client_message(&error))),
        }
        Appended::Refused
    }

    /// For a write that continues in a task: returns whether its client may have given up, so that the write must not
    /// get a timestamp any more.
    pub(crate) fn lateness_check(&self, deadline: Instant) -> impl Fn() -> bool + use<D, R> {
        let (runtime, pauses, began) = (self.runtime.clone(), Rc::clone(self.pauses()), self.now);
        move || {
            let now = runtime.now();
            deadline <= now || pauses.has_interrupted(began, now)
        }
    }

    /// The earliest time at which a write of this size may be answered: later than now while compaction is behind.
    #[inline]
    pub(crate) fn throttle(&self, bytes: usize) -> Instant {
        let delay = self.store.write_delay_nanos(bytes, self.now);
        if delay > 0 {
            self.metrics.borrow_mut().counters.write_delay_nanos += delay;
        }
        self.now.after_nanos(delay)
    }

    /// The mutation of a write, and the context that the client sent, which the caller adds to it.
    pub(crate) fn mutation<'a>(
        &self,
        write: &ClientWrite<'a>,
    ) -> Result<(Mutation<'a>, Option<Causality>), Failure<'static>> {
        let ClientWrite { token, namespace, key, value, expiry_ms, options } = *write;
        let merge = merge_of(self.namespace(namespace)?);
        let context = match options.context {
            Some(bytes) => self.open_context(namespace, token, bytes)?,
            None => None,
        };
        if options.flags.only(OperationFlags::HEDGING).0 != 0 {
            self.admit_attempt(write, context.as_ref().map_or(Timestamp::ZERO, |it| it.timestamp))?;
        }
        let condition = match options.condition {
            fields::Condition::Always => Condition::None,
            fields::Condition::IfAbsent => Condition::Absent,
            fields::Condition::IfVersion(version) => {
                Condition::Version(version.timestamp, version.dot)
            }
        };
        let mutation =
            Mutation { token, namespace, merge, key, value, expiry_ms, context: None, condition };
        Ok((mutation, context))
    }

    /// The context of a write; `None` if it is from before a truncation, so that it covers no existing value.
    fn open_context(
        &self,
        namespace: NamespaceId,
        token: Token,
        bytes: &[u8],
    ) -> Result<Option<Causality>, Failure<'static>> {
        let refuse = |what| Failure::new(Status::BAD_CONTEXT, what);
        let decode = |id| BoundContext::decode(self.secret, id, token, bytes);
        let bound = match decode(namespace) {
            Ok(bound) => bound,
            Err(error) => {
                let mut earlier = self.schema.earlier_ids(self.schema.current_id(namespace));
                // Older IDs are not tried: ignoring a context never replaces a value that its client has not read.
                let is_outdated = error == BadContext::NotOfThisKey
                    && (earlier.by_ref().take(CONTEXT_IDS_MAX).any(|id| decode(id).is_ok())
                        || earlier.next().is_some());
                let what = "invalid context: it was not issued for this key; read the key again";
                return if is_outdated { Ok(None) } else { Err(refuse(what)) };
            }
        };
        bound.check_issued(|origin| self.store.issued(token, origin)).map_err(|_| {
            refuse("invalid context: it refers to writes that do not exist; read the key again")
        })?;
        if !bound.is_usable(|dot| self.store.has_seen(token, dot)) {
            let what = "this replica has not yet received the values that were read; try again";
            return Err(Failure::new(Status::BUSY, what).retry_after(5));
        }
        Ok(Some(bound.context))
    }

    fn write_after_read(
        &mut self,
        target: Target<'_, '_>,
        deadline: Instant,
        mutation: &Mutation<'_>,
    ) {
        assert!(self.tasks.len() < TASKS_MAX, "`append` has checked for room");
        let (origin, logged) = self.timings.defer_until_read(target, mutation);
        let task = self.waiting.add(origin, deadline, Status::MAY_BE_APPLIED);
        let (shard, secret, wall) = (self.store.clone(), self.secret, self.wall);
        let sample = WriteSample::of_mutation(self.now, mutation);
        let Mutation { token, namespace, .. } = *mutation;
        let (mutation, is_late) = (OwnedMutation::of(mutation), self.lateness_check(deadline));
        let wait = self.tasks.begin_read_wait();
        self.spawn(async move {
            let _wait = wait;
            let outcome = mutation.apply(&shard, is_late, logged).await;
            let mut context = Vec::new();
            if let Ok(Outcome::Applied(applied)) = &outcome
                && mutation.merge == Merge::Siblings
                && let Ok(Some(record)) = shard.get(token, namespace, &mutation.key).await
                && let Ok(state) = KeyState::of_record(&record.as_ref())
            {
                let covered = context_after_write(&state, applied.dot, wall);
                context = sign(covered, &state, secret, namespace, token);
            }
            Done::Write { task, namespace, sample, outcome, context }
        });
    }

    /// Whether a request would only wait for this shard's disk until its deadline.
    pub(crate) fn would_miss_deadline(&self, place: WaitStage, deadline: Instant) -> bool {
        let waiting =
            if place == WaitStage::Log { self.writes.len() } else { self.tasks.read_waits() };
        self.admission.would_miss_deadline(place, waiting, deadline.nanos_since(self.now))
    }

    /// Whether a request may begin a task that reads from the disk.
    pub(crate) fn has_room_to_read(&self, deadline: Instant) -> bool {
        self.tasks.len() < TASKS_MAX && !self.would_miss_deadline(WaitStage::Read, deadline)
    }

    /// Refuses a request before any work was done for it.
    pub(crate) fn refuse(&self, target: Target<'_, '_>, failure: Failure<'_>) {
        let answer = Answer::Failure(failure);
        self.count_failure(&answer);
        target.answer(&answer);
    }
}

/// The record of a write that needed no read.
#[inline]
pub(crate) fn record_of<'a>(mutation: &Mutation<'a>, applied: &Applied) -> RecordRef<'a> {
    RecordRef {
        token: mutation.token,
        namespace: mutation.namespace,
        incarnation: 0,
        kind: if mutation.value.is_some() { Kind::Put } else { Kind::Delete },
        dot: applied.dot,
        timestamp: applied.timestamp,
        expiry_ms: mutation.expiry_ms,
        key: mutation.key,
        value: mutation.value.unwrap_or_default(),
    }
}

fn merge_of(namespace: &Namespace) -> Merge {
    match namespace.mode {
        Mode::Siblings => Merge::Siblings,
        Mode::Lww | Mode::Linearizable => Merge::LastWriteWins,
    }
}
