//! Writes over the replicas of their keys: appended here, sent to the others meanwhile, acknowledged.
//!
//! Invariant: a record has its version here before it is sent to another replica. A write that must read the
//! key first is sent with the key's resulting state.

use annulus_cluster::NodeId;
use annulus_cluster::coordinator::{Failure as Lack, OpId, WriteOp};
use annulus_cluster::hints::size_of;
use annulus_cluster::message::{PeerMessage, WriteResult};
use annulus_engine::Error;
use annulus_engine::disk::Disk;
use annulus_engine::model::causality::KeyState;
use annulus_engine::model::{Instant, Kind, Record, RecordRef};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::{Applied, Mutation, Outcome};
use annulus_net::wire::fields::{OperationFlags, Version};
use annulus_net::wire::response::Failure;
use annulus_net::wire::status::Status;

use crate::context::admission::Place;
use crate::context::answer::{Answer, Origin, Responder};
use crate::context::done::{Done, OwnWrite};
use crate::context::local::OwnedMutation;
use crate::context::reply::{Target, failure_of, sign, told};
use crate::context::writes::{Waiting, WriteOrigin};
use crate::context::{Context, TASKS_MAX};
use crate::replication::coordinator::Plan;
use crate::replication::coordinator::forward::micros_until;
use crate::replication::coordinator::operations::{Operation, Operations, What};
use crate::replication::coordinator::trace::Trace;
use crate::replication::hints::QuotaFull;
use crate::replication::replica::Replica;

/// Retry delay for clients when the replicas of the key are busy, in milliseconds.
const BUSY_PAUSE_MS: u32 = 2;
/// Retry delay for clients when the hint quota is full, in milliseconds.
const FULL_PAUSE_MS: u32 = 1000;

/// Bytes that suffice for a write's message besides its key and value.
const WRITE_FIELDS_SIZE: usize = 96;

impl Operations {
    #[expect(clippy::too_many_arguments, reason = "all of it is one request's")]
    pub(super) fn write_replicas<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &mut Replica,
        target: Target<'_, '_>,
        deadline: Instant,
        mutation: &Mutation<'_>,
        Plan { requirement, replicas, others, data_centres, fallbacks }: Plan<'_>,
        flags: OperationFlags,
    ) {
        if self.is_in_vain(cx, deadline) || cx.is_in_vain(Place::Log, deadline) {
            return cx.refuse_in_vain(target);
        }
        let coordinator = &mut self.coordinator;
        let plan = coordinator.plan_write_to_all(cx.now, requirement, replicas, others, fallbacks);
        let mut plan = match plan {
            Ok(plan) => plan,
            Err(refusal) => {
                let failure = Failure::from(refusal);
                let pause = if failure.status == Status::BUSY { BUSY_PAUSE_MS } else { 0 };
                let answer = Answer::Failure(failure.retry_after(pause));
                cx.count_failure(&answer);
                return target.answer(&answer);
            }
        };
        plan.set_data_centres(data_centres);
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
                let what = "no replica of the key can be reached, and there is no room here";
                let failure = Failure::new(Status::UNAVAILABLE, what).retry_after(FULL_PAUSE_MS);
                let answer = Answer::Failure(failure);
                cx.count_failure(&answer);
                return target.answer(&answer);
            }
        };
        let applied = match cx.store.apply_from_memory(mutation, cx.wall) {
            Ok(Some(Outcome::Applied(applied))) => applied,
            Ok(Some(Outcome::ConditionFalse(version))) => {
                return target.answer(&Answer::condition_false(version));
            }
            Ok(None) => {
                replica.hints.keep(hint);
                return self.write_replicas_after_read(cx, target, deadline, mutation, plan, flags);
            }
            Err(error) => {
                let message = told(&error);
                let answer = Answer::Failure(failure_of(&error, &message));
                cx.count_failure(&answer);
                return target.answer(&answer);
            }
        };
        replica.hints.keep(hint);
        let record = RecordRef {
            token: mutation.token,
            namespace: mutation.namespace,
            incarnation: 0,
            kind: if mutation.value.is_some() { Kind::Put } else { Kind::Delete },
            dot: applied.dot,
            timestamp: applied.timestamp,
            expiry_ms: mutation.expiry_ms,
            key: mutation.key,
            value: mutation.value.unwrap_or_default(),
        };
        let origin = target.defer();
        let trace = Trace::wanted(flags, cx.now);
        let epoch = cx.network.topology.generation();
        let bytes = record.key.len() + record.value.len();
        let counted = (cx.now, bytes, mutation.value.is_some());
        let answer = (Vec::new(), counted);
        let op = self.begin_write(cx, origin, deadline, plan, &record, answer, epoch, trace);
        let delay = cx.store.write_delay_nanos(bytes, cx.now);
        cx.metrics.borrow_mut().counters.write_delay_nanos += delay;
        cx.writes.push(Waiting {
            applied,
            deadline,
            not_before: cx.now.after_nanos(delay),
            began: cx.now,
            bytes,
            is_put: mutation.value.is_some(),
            namespace: mutation.namespace,
            origin: op.map(WriteOrigin::Operation),
            trace: false,
        });
    }

    /// Registers a write that was appended here, and prepares its message to the other replicas.
    #[expect(clippy::too_many_arguments, reason = "all of it is one operation's")]
    fn begin_write<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        origin: Origin,
        deadline: Instant,
        plan: WriteOp,
        record: &RecordRef<'_>,
        (context, counted): (Vec<u8>, (Instant, usize, bool)),
        epoch: u32,
        mut trace: Option<Box<Trace>>,
    ) -> Option<OpId> {
        if let Some(trace) = &mut trace {
            trace.stamped(cx.now, record);
        }
        let moment = cx.moment();
        let version = Version { timestamp: record.timestamp, dot: record.dot };
        let bytes = record.key.len() + record.value.len();
        let envelope = self.coordinator.buffers().take(WRITE_FIELDS_SIZE + bytes);
        let operation = Operation {
            origin,
            token: record.token,
            namespace: record.namespace,
            epoch,
            what: What::Write { envelope, version, context, counted },
            trace,
        };
        let actions = &mut self.actions;
        let op = self.coordinator.begin_write(moment, plan, deadline, bytes, operation, actions);
        let message = PeerMessage::Write {
            id: op.0,
            deadline_us: micros_until(moment.now, deadline),
            epoch,
            record: *record,
        };
        if let Some(Operation { what: What::Write { envelope, .. }, .. }) =
            self.coordinator.payload_mut(op)
        {
            message.encode(envelope);
        }
        let Operations { coordinator, relays, .. } = self;
        let relayed = relays.begin(cx, coordinator.health_mut(), op, record, epoch, deadline);
        for node in relayed {
            self.note(op, |trace| trace.asked(moment.now, node, "relay"));
        }
        Some(op)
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
        if cx.tasks.len() >= TASKS_MAX {
            let failure = Failure::new(Status::BUSY, "too many writes wait for a read");
            return target.answer(&Answer::Failure(failure.retry_after(2)));
        }
        let task = cx.waiting.add(target.defer(), deadline, Status::MAY_BE_APPLIED);
        let own = OwnWrite {
            task,
            plan,
            epoch: cx.network.topology.generation(),
            deadline,
            token: mutation.token,
            namespace: mutation.namespace,
            bytes: mutation.key.len() + mutation.value.map_or(0, |value| value.len()),
            is_put: mutation.value.is_some(),
            began: cx.now,
            traced: flags.has(OperationFlags::TRACE),
        };
        let shard = cx.store.clone();
        let mutation = OwnedMutation::of(mutation);
        cx.spawn(async move {
            let mut outcome = shard.apply_after_read(&mutation.as_ref()).await;
            let (mut begun, mut record) = (false, None);
            if let Ok(Outcome::Applied(applied)) = outcome {
                begun = true;
                let written = async {
                    shard.wait_visible(applied.lsn).await?;
                    let base = shard.base(own.token);
                    let found = shard.get(own.token, own.namespace, &mutation.key).await?;
                    found.map(|record| shard.filled_by(&record, &base)).transpose()
                };
                match written.await {
                    Ok(found) => record = found,
                    Err(error) => outcome = Err(error),
                }
            }
            Done::OwnWrite { own: Box::new(own), outcome, begun, record }
        });
    }

    /// A write that had to read the key first is done here; it is sent to the other replicas.
    pub(crate) fn own_write_done<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        own: &OwnWrite,
        outcome: Result<Outcome, Error>,
        begun: bool,
        record: Option<Record>,
        clients: &mut impl Responder,
    ) {
        let nanos = cx.now.nanos_since(own.began);
        cx.metrics.borrow_mut().own_writes.record(nanos);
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
                    context = sign(state.context(), cx.secret, own.namespace, own.token);
                }
                let record = record.as_ref();
                let trace = own.traced.then(|| Trace::begun(own.began));
                let (deadline, plan, epoch) = (own.deadline, own.plan, own.epoch);
                let answer = (context, (own.began, own.bytes, own.is_put));
                let op =
                    self.begin_write(cx, origin, deadline, plan, &record, answer, epoch, trace);
                if let Some(op) = op {
                    self.set_version(op, &applied);
                    self.own_ack(cx, op);
                }
            }
            Ok(Outcome::ConditionFalse(version)) => {
                clients.answer(cx, origin, &Answer::condition_false(version));
            }
            Err(error) => {
                let message = told(&error);
                let mut failure = failure_of(&error, &message);
                if begun {
                    failure.status = Status::MAY_BE_APPLIED;
                }
                clients.answer(cx, origin, &Answer::Failure(failure));
            }
        }
    }

    /// Sets the version of the write itself; the state that was sent may contain a newer one.
    fn set_version(&mut self, op: OpId, applied: &Applied) {
        if let Some(Operation { what: What::Write { version, .. }, .. }) =
            self.coordinator.payload_mut(op)
        {
            *version = Version { timestamp: applied.timestamp, dot: applied.dot };
        }
    }

    fn own_ack<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>, op: OpId) {
        let (moment, is_durable) = (cx.moment(), cx.store.durability_window_ms() == 0);
        let own = cx.network.topology.own();
        self.note(op, |trace| trace.acked(moment.now, own, is_durable));
        let actions = &mut self.actions;
        self.coordinator.acked(moment, op, own, is_durable, actions);
    }

    /// This shard's own part of a write has ended.
    pub(crate) fn own_part_done<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        op: OpId,
        answer: &Answer<'_>,
    ) {
        if !matches!(answer, Answer::Failure(_)) {
            return self.own_ack(cx, op);
        }
        let moment = cx.moment();
        let own = cx.network.topology.own();
        self.note(op, |trace| trace.failed(moment.now, own, "refused"));
        let actions = &mut self.actions;
        self.coordinator.failed(moment, op, own, Lack::Refused, actions);
    }

    /// A replica has replied to a write.
    pub(in crate::replication) fn write_done<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        from: NodeId,
        id: u64,
        result: WriteResult,
    ) {
        let (moment, op) = (cx.moment(), OpId(id));
        self.note(op, |trace| match result {
            WriteResult::Durable => trace.acked(moment.now, from, true),
            WriteResult::Accepted(_) => trace.acked(moment.now, from, false),
            WriteResult::Refused(..) => trace.failed(moment.now, from, "refused"),
        });
        let Operations { coordinator, relays, actions, .. } = self;
        let health = coordinator.health_mut();
        relays.answered(&mut cx.network, health, moment.now, (op, from), &result);
        match result {
            WriteResult::Durable => coordinator.acked(moment, op, from, true, actions),
            WriteResult::Accepted(_) => coordinator.acked(moment, op, from, false, actions),
            WriteResult::Refused(status, _) => {
                if status == Status::FULL.0 {
                    coordinator.health_mut().set_room(moment.now, from, false);
                }
                let lack = if status == Status::BUSY.0 { Lack::Busy } else { Lack::Refused };
                coordinator.failed(moment, op, from, lack, actions);
            }
        }
    }
}
