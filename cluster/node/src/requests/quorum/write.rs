//! Writes over the replicas of their keys: appended here, sent to the others meanwhile, acknowledged.
//!
//! Invariant: a record has its version here before it is sent to another replica. A write of siblings is sent
//! with the key's resulting state, once that is visible. Other writes do not wait for this shard's log.

use annulus_cluster::NodeId;
use annulus_cluster::coordinator::{Failure as Lack, OpId, WriteOp};
use annulus_cluster::hints::size_of;
use annulus_cluster::message::{PeerMessage, Reason, WriteResult};
use annulus_engine::disk::Disk;
use annulus_engine::model::causality::KeyState;
use annulus_engine::model::{Instant, Kind, NamespaceId, Record, RecordRef};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::{Applied, Merge, Mutation, Outcome, Probe};
use annulus_net::wire::fields::{OperationFlags, Version};
use annulus_net::wire::operation::Operation as Request;
use annulus_net::wire::response::Failure;
use annulus_net::wire::status::Status;

use crate::accounting::timing::Label;
use crate::accounting::trace::{Step, Subject, Trace};
use crate::context::admission::WaitStage;
use crate::context::done::{Done, OwnWrite};
use crate::context::local::{Appended, OwnedMutation, record_of};
use crate::context::responder::Responder;
use crate::context::wait_queue::Blocked;
use crate::context::writes::{Waiting, WriteOrigin, WriteSample};
use crate::context::{Context, TASKS_MAX};
use crate::delivery::answer::{Answer, Origin};
use crate::delivery::reply::{Target, WriteError, client_message, context_after_write, sign};
use crate::forward::micros_until;
use crate::ids::WriteId;
use crate::metadata::namespaces::Mode;
use crate::metrics::Stage;
use crate::replica::Replica;
use crate::replica::hints::QuotaFull;
use crate::requests::coordinator::QuorumPlan;
use crate::requests::levels::is_conditional;
use crate::requests::quorum::{Operation, OperationKind, Quorums, WriteFollowers};
use crate::timeouts::NO_HINTS_RETRY_MS;

/// Most writes that read their key first at a time. They may exceed the windows, and become tasks on each replica.
const OWN_WRITES_MAX: usize = TASKS_MAX / 8;

/// Bytes that suffice for a write's message besides its key and value.
const WRITE_FIELDS_SIZE: usize = 96;

/// A write that is in this shard's log, and is about to be sent to the other replicas.
struct LoggedWrite {
    origin: Origin,
    deadline: Instant,
    plan: WriteOp,
    /// The topology generation by which it was planned.
    epoch: u32,
    /// Siblings: the context to return, encoded.
    context: Vec<u8>,
    sample: WriteSample,
    trace: Option<Box<Trace>>,
}

impl Quorums {
    /// Whether this shard's log and disk have room for the request's own part.
    #[inline(always)]
    pub(crate) fn has_local_room<D: Disk, R: Runtime>(
        &self,
        cx: &Context<D, R>,
        request: &Request<'_>,
        mode: Mode,
        deadline: Instant,
    ) -> bool {
        let reads_first =
            || mode == Mode::Siblings || (mode == Mode::Lww && is_conditional(request));
        let is_in_memory = || {
            let (namespace, key) = request.key();
            matches!(cx.store.probe(request.token(), namespace, key, |_| ()), Probe::Done(()))
        };
        let may_read = || {
            self.own_writes.count() < OWN_WRITES_MAX
                && (cx.has_room_to_read(deadline) || (mode == Mode::Lww && is_in_memory()))
        };
        matches!(request, Request::Get(_))
            || (!cx.store.has_write_backlog()
                && !cx.would_miss_deadline(WaitStage::Log, deadline)
                && (!reads_first() || may_read()))
    }

    /// Begins a write. Returns its operation if the write is in the log already, and small enough to lead a batch.
    #[expect(clippy::too_many_arguments, reason = "all of it is one request's")]
    pub(crate) fn write_replicas<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &mut Replica,
        target: Target<'_, '_>,
        deadline: Instant,
        mutation: &Mutation<'_>,
        QuorumPlan { requirement, replicas, others, data_centres, fallbacks }: QuorumPlan<'_>,
        flags: OperationFlags,
    ) -> Result<Option<OpId>, Blocked> {
        if self.would_miss_deadline(cx, deadline) {
            return Err(Blocked::no_room(target));
        }
        let mut step = self.coordinator.step(&mut cx.network.peers.health);
        match step.plan_write_to_all(cx.now, requirement, replicas, others, fallbacks) {
            Ok(mut plan) => {
                plan.set_data_centres(data_centres);
                let op =
                    self.write_as_planned(cx, replica, target, deadline, mutation, plan, flags);
                Ok(op.filter(|_| WriteFollowers::fits(mutation)))
            }
            Err(refusal) if refusal.status == Status::BUSY => Err(Blocked::no_room(target)),
            Err(refusal) => {
                cx.refuse(target, refusal.into());
                Ok(None)
            }
        }
    }

    #[inline]
    #[expect(clippy::too_many_arguments, reason = "all of it is one request's")]
    fn write_as_planned<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &mut Replica,
        target: Target<'_, '_>,
        deadline: Instant,
        mutation: &Mutation<'_>,
        plan: WriteOp,
        flags: OperationFlags,
    ) -> Option<OpId> {
        // This write is a hint only if no replica of the key can be reached.
        let bytes = size_of(mutation.key, mutation.value.unwrap_or_default());
        let hint = match replica.hints.admit(
            &cx.network.topology,
            &replica.tracking,
            mutation.token,
            bytes,
        ) {
            Ok(hint) => hint,
            Err(QuotaFull) => {
                let what =
                    "no replica of the key is reachable, and this node cannot store more hints";
                let failure =
                    Failure::new(Status::UNAVAILABLE, what).retry_after(NO_HINTS_RETRY_MS);
                cx.refuse(target, failure);
                return None;
            }
        };
        let (target, applied) = match cx.append(target, deadline, mutation) {
            Appended::Logged(target, applied) => (target, applied),
            Appended::NeedsRead(target) => {
                replica.hints.keep(hint);
                self.write_replicas_after_read(cx, target, deadline, mutation, plan, flags);
                return None;
            }
            Appended::ConditionFalse | Appended::Refused => return None,
        };
        replica.hints.keep(hint);
        let record = record_of(mutation, &applied);
        let sample = WriteSample::of_mutation(cx.now, mutation);
        let write = LoggedWrite {
            origin: cx.timings.defer(target, Stage::Replicas, Label::of_mutation(mutation)),
            deadline,
            plan,
            epoch: cx.network.topology.generation(),
            context: Vec::new(),
            sample,
            trace: Trace::wanted(flags, cx.now),
        };
        debug_assert!(applied.lsn <= cx.store.appended(), "a write is logged before it is sent");
        let op = self.begin_write(cx, write, &record);
        await_own_log(cx, op, applied, deadline, sample, mutation.namespace);
        Some(op)
    }

    /// Registers a write that was appended here, and prepares its message to the other replicas.
    fn begin_write<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        write: LoggedWrite,
        record: &RecordRef<'_>,
    ) -> OpId {
        let LoggedWrite { origin, deadline, plan, epoch, context, sample, mut trace } = write;
        if let Some(trace) = &mut trace {
            trace.stamped(cx.now, record);
        }
        let moment = cx.moment();
        let version = Version { timestamp: record.timestamp, dot: record.dot };
        let bytes = record.key.len() + record.value.len();
        let envelope = self.coordinator.buffers.take(WRITE_FIELDS_SIZE + bytes);
        let operation = Operation {
            origin,
            token: record.token,
            namespace: record.namespace,
            epoch,
            what: OperationKind::Write {
                envelope,
                may_share_message: false,
                version,
                context,
                sample,
                followers: None,
            },
            trace,
        };
        let actions = &mut self.actions;
        let op = self
            .coordinator
            .step(cx.health_mut())
            .begin_write(moment, plan, deadline, bytes, operation, actions);
        assert!(
            op.0 != 0 && WriteId::decode(op.0) == WriteId::Replicated(op),
            "replies find the operation by its ID"
        );
        let message = PeerMessage::Write {
            id: op.0,
            deadline_us: micros_until(moment.now, deadline),
            epoch,
            record: *record,
        };
        let Some(Operation { what: OperationKind::Write { envelope, .. }, .. }) =
            self.coordinator.payload_mut(op)
        else {
            unreachable!("the write has just begun");
        };
        message.encode(envelope);
        let relayed = self.relays.begin(cx, op, record, epoch, deadline);
        for node in relayed {
            self.note(op, |trace| trace.request_sent(moment.now, node, Subject::Relay));
        }
        op
    }

    fn write_replicas_after_read<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        target: Target<'_, '_>,
        deadline: Instant,
        mutation: &Mutation<'_>,
        plan: WriteOp,
        flags: OperationFlags,
    ) {
        let (origin, logged) = cx.timings.defer_until_read(target, mutation);
        let task = cx.waiting.add(origin, deadline, Status::MAY_BE_APPLIED);
        self.own_writes.add(task, cx.now, cx.network.topology.generation(), mutation.token);
        let own = OwnWrite {
            task,
            plan,
            epoch: cx.network.topology.generation(),
            deadline,
            token: mutation.token,
            merge: mutation.merge,
            namespace: mutation.namespace,
            sample: WriteSample::of_mutation(cx.now, mutation),
            traced: flags.has(OperationFlags::TRACE),
        };
        let (shard, writes) = (cx.store.clone(), self.own_writes.clone());
        let (mutation, is_late) = (OwnedMutation::of(mutation), cx.lateness_check(deadline));
        let gives_up = move || is_late() || !writes.try_log(task);
        cx.spawn(async move {
            if own.merge == Merge::LastWriteWins {
                // The task ends with the append, so the write joins the queue in the order of the log.
                let mutation = &mutation.as_ref();
                let outcome = shard.apply_after_read_unless(mutation, gives_up).await;
                let record = match &outcome {
                    Ok(Outcome::Applied(applied)) => Some(record_of(mutation, applied).to_owned()),
                    _ => None,
                };
                let outcome = outcome.map_err(WriteError::NotStarted);
                return Done::OwnWrite { own: Box::new(own), outcome, record };
            }
            let mut outcome = mutation.apply(&shard, gives_up, logged).await;
            let mut record = None;
            if matches!(outcome, Ok(Outcome::Applied(_))) {
                let written = async {
                    let base = shard.base(own.token);
                    let found = shard.get(own.token, own.namespace, &mutation.key).await?;
                    found.map(|record| shard.filled_by(&record, &base)).transpose()
                };
                match written.await {
                    Ok(found) => record = found,
                    Err(error) => outcome = Err(WriteError::MayBeApplied(error)),
                }
            }
            Done::OwnWrite { own: Box::new(own), outcome, record }
        });
    }

    /// A write that had to read the key first is done here; it is sent to the other replicas.
    pub(crate) fn own_write_done<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        own: &OwnWrite,
        outcome: Result<Outcome, WriteError>,
        record: Option<Record>,
        clients: &mut impl Responder,
    ) {
        self.own_writes.remove(own.task);
        let nanos = cx.now.nanos_since(own.sample.began);
        cx.metrics.borrow_mut().own_writes.record(nanos);
        // It was withdrawn, or answered at its deadline. If it is logged, the other replicas get it by catch-up.
        let Some(origin) = cx.waiting.take(own.task) else { return };
        match outcome {
            Ok(Outcome::Applied(applied)) => {
                let Some(record) = record else {
                    let failure = Failure::new(Status::MAY_BE_APPLIED, "the key was dropped");
                    return clients.answer(cx, origin, &Answer::Failure(failure));
                };
                let mut context = Vec::new();
                if record.kind == Kind::Siblings
                    && let Ok(state) = KeyState::of_record(&record.as_ref())
                {
                    let covered = context_after_write(&state, applied.dot, cx.wall);
                    context = sign(covered, &state, cx.secret, own.namespace, own.token);
                }
                let record = record.as_ref();
                cx.note_write(applied.timestamp);
                if own.merge == Merge::Siblings && own.sample.is_put {
                    let key = (own.namespace, own.token.for_key(own.namespace, record.key));
                    cx.earlier_writes.note_sibling(cx.now, key, applied.dot);
                }
                cx.timings.enter(Some(&origin), Stage::Replicas);
                let trace = own.traced.then(|| Trace::begun(own.sample.began));
                let OwnWrite { deadline, plan, epoch, sample, .. } = *own;
                let write = LoggedWrite { origin, deadline, plan, epoch, context, sample, trace };
                let op = self.begin_write(cx, write, &record);
                match own.merge {
                    Merge::LastWriteWins => {
                        await_own_log(cx, op, applied, deadline, sample, own.namespace)
                    }
                    Merge::Siblings => {
                        self.set_version(op, &applied);
                        self.own_ack(cx, op);
                    }
                }
            }
            Ok(Outcome::ConditionFalse(version)) => {
                clients.answer(cx, origin, &Answer::condition_false(version));
            }
            Err(WriteError::NotStarted(error @ annulus_engine::Error::Corrupt { .. })) => {
                let message = client_message(&error);
                let failure = cx.own_read_failure(own.token, &error, &message);
                clients.answer(cx, origin, &Answer::Failure(failure));
            }
            Err(error) => error.with_answer(|answer| clients.answer(cx, origin, answer)),
        }
    }

    /// Sets the version of the write itself; the state that was sent may contain a newer one.
    fn set_version(&mut self, op: OpId, applied: &Applied) {
        let Some(Operation { what: OperationKind::Write { version, .. }, .. }) =
            self.coordinator.payload_mut(op)
        else {
            unreachable!("the write has just begun");
        };
        *version = Version { timestamp: applied.timestamp, dot: applied.dot };
    }

    fn own_ack<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>, op: OpId) {
        let (moment, is_durable) = (cx.moment(), cx.store.durability_window_ms() == 0);
        let own = cx.network.topology.own();
        self.note(op, |trace| trace.acked(moment.now, own, is_durable));
        let actions = &mut self.actions;
        self.coordinator.step(cx.health_mut()).acked(moment, op, own, is_durable, actions);
    }

    /// This shard's own part of a write has ended.
    pub(crate) fn own_part_done<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        op: OpId,
        answer: &Answer<'_>,
    ) {
        self.batches.close();
        if !matches!(answer, Answer::Failure(_)) {
            return self.own_ack(cx, op);
        }
        let moment = cx.moment();
        let own = cx.network.topology.own();
        self.note(op, |trace| trace.add(moment.now, Step::Refused { node: own.0 }));
        self.fail(cx, op, own, Lack::Refused);
    }

    /// A replica has replied to the message with this ID.
    pub(crate) fn write_done<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        from: NodeId,
        mut op: OpId,
        result: WriteResult,
    ) {
        self.count_reply(cx, from, op, result);
        while let Some(next) = self.shared.take_next(from, op) {
            op = next;
            cx.timings.waited(self.origin_of(op), from);
            self.count_reply(cx, from, op, result);
        }
    }

    fn count_reply<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        from: NodeId,
        op: OpId,
        result: WriteResult,
    ) {
        let moment = cx.moment();
        self.note(op, |trace| match result {
            WriteResult::Durable => trace.acked(moment.now, from, true),
            WriteResult::Accepted(_) => trace.acked(moment.now, from, false),
            WriteResult::Refused(..) => trace.add(moment.now, Step::Refused { node: from.0 }),
        });
        let Quorums { coordinator, relays, actions, .. } = self;
        relays.answered(&mut cx.network, moment.now, op, from, &result);
        if matches!(result, WriteResult::Refused(status, _) if status == Status::FULL.0) {
            cx.health_mut().set_room(moment.now, from, false);
        }
        let mut step = coordinator.step(cx.health_mut());
        match result {
            WriteResult::Durable => step.acked(moment, op, from, true, actions),
            WriteResult::Accepted(_) => step.acked(moment, op, from, false, actions),
            WriteResult::Refused(_, Reason::Epoch) => step.misrouted(moment, op, from, actions),
            WriteResult::Refused(status, _) => {
                let lack = if status == Status::BUSY.0 { Lack::Busy } else { Lack::Refused };
                step.failed(moment, op, from, lack, actions);
            }
        }
    }
}

/// Lets the operation count this shard's acknowledgement once the write that was just appended is visible.
#[inline]
fn await_own_log<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    op: OpId,
    applied: Applied,
    deadline: Instant,
    sample: WriteSample,
    namespace: NamespaceId,
) {
    let (not_before, origin) = (cx.throttle(sample.bytes), Some(WriteOrigin::Operation(op)));
    cx.writes.push(Waiting {
        applied,
        deadline,
        not_before,
        sample,
        namespace,
        origin,
        trace: false,
    });
}
