//! Reads over the replicas of their keys: which replicas they use, and the results of this replica and the
//! others.
//!
//! Invariant: a reply counts only if it is for the requested key.

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::Basis;
use annulus_cluster::coordinator::read::NOTHING_NEW;
use annulus_cluster::coordinator::{Action, Failure as Lack, Freshness, OpId, ReadRequest};
use annulus_cluster::internal::InFlight;
use annulus_cluster::message::{ReadResult, Want};
use annulus_engine::Error;
use annulus_engine::disk::Disk;
use annulus_engine::model::causality::KeyState;
use annulus_engine::model::{
    Instant, NamespaceId, RecordRef, Timestamp, Token, VersionVector, WallMicros,
};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::{Found, Probe};
use annulus_net::server_connection::{MemoryBudget, Purpose};
use annulus_net::wire::fields::OperationFlags;
use annulus_net::wire::operation::Get;
use annulus_net::wire::status::Status;

use crate::accounting::timing::Label;
use crate::accounting::trace::{Step, Subject, Trace};
use crate::context::Context;
use crate::context::admission::WaitStage;
use crate::context::done::Reader;
use crate::context::memory::UNCHARGED_VALUE_SIZE;
use crate::context::view::ReplicaStatus;
use crate::context::wait_queue::{Blocked, WaitReason};
use crate::delivery::reply::Target;
use crate::lifecycle::SafetyRule;
use crate::metrics::Stage;
use crate::replica::{self, Replica, basis};
use crate::requests::admission::admit_peer::MISROUTED_READ;
use crate::requests::coordinator::QuorumPlan;
use crate::requests::quorum::{Operation, OperationKind, Quorums};

impl Quorums {
    /// Whether a request that began now would only wait for other replicas until its deadline. The estimate comes from
    /// one short interval, so it lets the request wait for room instead of refusing it.
    pub(crate) fn would_miss_deadline<D: Disk, R: Runtime>(
        &self,
        cx: &Context<D, R>,
        deadline: Instant,
    ) -> bool {
        let left = deadline.nanos_since(cx.now);
        cx.admission.would_miss_deadline(WaitStage::Replicas, self.coordinator.unanswered, left)
    }

    /// Begins a read. This shard's own replica is read at once, while the prefetched record is in the core's cache.
    /// Returns the operation if it has begun with that replica.
    pub(crate) fn read_replicas<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &mut Replica,
        target: Target<'_, '_>,
        deadline: Instant,
        get: &Get<'_>,
        QuorumPlan { requirement, replicas, others, fallbacks, .. }: QuorumPlan<'_>,
    ) -> Result<Option<OpId>, Blocked> {
        if self.would_miss_deadline(cx, deadline) {
            return Err(Blocked::no_room(target));
        }
        let moment = cx.moment();
        let freshness = (get.max_staleness_ms > 0).then(|| {
            let micros = u64::from(get.max_staleness_ms) * 1000;
            // Timestamps that run far ahead of the clock do not show a reply's age: only the newest will do.
            let time = cx.store.clock_horizon(cx.wall);
            let micros = if time > cx.wall { 0 } else { micros };
            Freshness {
                at_least: Timestamp::new(WallMicros(time.0.saturating_sub(micros)), 0),
                stale_ok: get.flags.has(OperationFlags::STALE_OK),
            }
        });
        let primaries = replicas;
        let request =
            ReadRequest { requirement, primaries, others, fallbacks, freshness, deadline };
        let label = Label::new("get", get.namespace, get.key);
        let operation = Operation {
            origin: cx.timings.defer(target, Stage::Replicas, label),
            token: get.token,
            namespace: get.namespace,
            epoch: cx.network.topology.generation(),
            what: OperationKind::read(get.key, get.flags, cx.now),
            trace: Trace::wanted(get.flags, cx.now),
        };
        let (earlier, actions) = (self.actions.len(), &mut self.actions);
        let mut leader = None;
        match self.coordinator.step(cx.health_mut()).begin_read(
            moment,
            &request,
            |_| true,
            operation,
            actions,
        ) {
            Ok(op) => {
                let own = Action::SendRead { to: cx.network.topology.own(), op, want: Want::Full };
                if actions.get(earlier) == Some(&own) {
                    actions.remove(earlier);
                    self.send_read(cx, replica, cx.network.topology.own(), op, Want::Full);
                    leader = Some(op);
                }
            }
            Err((refusal, operation)) if refusal.status == Status::BUSY => {
                return Err(Blocked(operation.origin, WaitReason::Room));
            }
            Err((refusal, operation)) => cx.refuse_later(operation.origin, refusal.into()),
        }
        cx.metrics.borrow_mut().counters.gets += 1;
        Ok(leader)
    }

    /// A replica has replied to a read.
    pub(crate) fn read_done<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        from: NodeId,
        id: u64,
        result: &ReadResult<'_>,
    ) {
        let (moment, op) = (cx.moment(), OpId(id));
        self.note(op, |trace| match result {
            ReadResult::Full { as_of, record, .. } => {
                trace.replied(moment.now, from, Subject::State, *as_of, Some(record.is_some()));
            }
            ReadResult::Digest { as_of, digest, .. } => {
                let is_found = (*digest != NOTHING_NEW).then_some(*digest != 0);
                trace.replied(moment.now, from, Subject::Digest, *as_of, is_found);
            }
            ReadResult::Refused(_) => trace.add(moment.now, Step::Refused { node: from.0 }),
            ReadResult::Unknown => trace.add(moment.now, Step::Damaged { node: from.0 }),
        });
        let coordinator = &mut self.coordinator;
        let Some(Operation { token, namespace, what: OperationKind::Read { key, .. }, .. }) =
            coordinator.payload(op)
        else {
            // The client has its reply: only the latency is recorded. Unlike a digest, a state ends any request.
            return coordinator.step(cx.health_mut()).full(
                moment,
                op,
                from,
                Timestamp::ZERO,
                false,
                None,
                &mut self.actions,
            );
        };
        let is_of_key = |record: &RecordRef<'_>| {
            record.token == *token && record.namespace == *namespace && record.key == &key[..]
        };
        let actions = &mut self.actions;
        match result {
            ReadResult::Full { record: Some(record), .. } if !is_of_key(record) => {
                cx.metrics.borrow_mut().counters.peer_refused += 1;
                self.fail(cx, op, from, Lack::Refused);
            }
            ReadResult::Full { as_of, is_primary, record } => {
                let record = record.as_ref().filter(|it| *is_primary || !may_be_deleted(cx, it));
                charge_value(coordinator, cx.memory(), op, record);
                coordinator.step(cx.health_mut()).full(
                    moment,
                    op,
                    from,
                    *as_of,
                    *is_primary,
                    record,
                    actions,
                );
            }
            ReadResult::Digest { as_of, is_primary, digest } => {
                coordinator.step(cx.health_mut()).digest(
                    moment,
                    op,
                    from,
                    *as_of,
                    *is_primary,
                    *digest,
                    actions,
                );
            }
            ReadResult::Refused(MISROUTED_READ) => {
                coordinator.step(cx.health_mut()).misrouted(moment, op, from, actions)
            }
            ReadResult::Refused(status) => {
                let lack = if *status == Status::BUSY.0 { Lack::Busy } else { Lack::Refused };
                self.fail(cx, op, from, lack);
            }
            ReadResult::Unknown => self.fail(cx, op, from, Lack::Unknown),
        }
    }

    /// Reads from this shard's own replica.
    pub(crate) fn read_here<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &Replica,
        op: OpId,
        token: Token,
        namespace: NamespaceId,
        key: &[u8],
    ) {
        let partition = token.partition(cx.map.partition_bits());
        if cx.lacks_data_of(partition, namespace) {
            return self.fail(cx, op, cx.network.topology.own(), Lack::Refused);
        }
        let status = cx.replica_freshness(&replica.tracking, partition);
        self.set_basis(op, basis::take(cx, &replica.tracking).filter(|_| status.is_primary));
        let probe = cx.store.clone().probe(token, namespace, key, |found| {
            debug_assert!(found.is_none_or(|it| it.key == key), "only the requested key counts");
            self.take_local(cx, op, status, found.as_ref());
        });
        if let Probe::Pending(read) = probe {
            cx.timings.enter(self.origin_of(op), Stage::Disk);
            let base = cx.read_base(namespace, token);
            cx.tasks.read(&cx.store, read, Reader::Coordinator { op, status, base });
        }
    }

    /// Records the basis from before this shard's own read.
    #[inline]
    pub(crate) fn set_basis(&mut self, op: OpId, taken: Option<Basis>) {
        if taken.is_some()
            && let Some(Operation { what: OperationKind::Read { basis, .. }, .. }) =
                self.coordinator.payload_mut(op)
        {
            *basis = taken;
        }
    }

    /// Passes a read the record that this shard has found.
    pub(crate) fn take_local<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        op: OpId,
        ReplicaStatus { as_of, is_primary }: ReplicaStatus,
        found: Option<&RecordRef<'_>>,
    ) {
        let (moment, own) = (cx.moment(), cx.network.topology.own());
        let found = found.map(|record| replica::outgoing(&cx.store, record));
        let record = found.as_ref().map(|record| record.as_ref());
        let is_found = Some(record.is_some());
        self.note(op, |trace| trace.replied(moment.now, own, Subject::State, as_of, is_found));
        let Quorums { coordinator, actions, .. } = self;
        charge_value(coordinator, cx.memory(), op, record.as_ref());
        coordinator.step(cx.health_mut()).full(
            moment,
            op,
            own,
            as_of,
            is_primary,
            record.as_ref(),
            actions,
        );
    }

    /// This shard's own read from disk is done.
    pub(crate) fn own_read_done<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        op: OpId,
        ReplicaStatus { as_of, is_primary }: ReplicaStatus,
        base: &VersionVector,
        found: Result<Found, Error>,
    ) {
        let (moment, shard) = (cx.moment(), cx.store.clone());
        let own = cx.network.topology.own();
        self.note(op, |trace| match &found {
            Ok(found) => {
                let found = found.record().is_some();
                trace.replied(moment.now, own, Subject::State, as_of, Some(found));
            }
            Err(_) => trace.add(moment.now, Step::Unreadable { node: own.0 }),
        });
        let Quorums { coordinator, actions, .. } = self;
        match found {
            Ok(found) => {
                let found = found.record();
                let found = found.map(|record| replica::outgoing_with_base(&shard, base, &record));
                let record = found.as_ref().map(|record| record.as_ref());
                charge_value(coordinator, cx.memory(), op, record.as_ref());
                coordinator.step(cx.health_mut()).full(
                    moment,
                    op,
                    own,
                    as_of,
                    is_primary,
                    record.as_ref(),
                    actions,
                );
            }
            Err(error) => {
                tracing::error!(%error, "local read failed; using the other replicas");
                let damaged = matches!(error, Error::Corrupt { .. });
                let lack = if damaged { Lack::Unknown } else { Lack::Refused };
                self.fail(cx, op, own, lack);
            }
        }
    }
}

/// Whether a hint must be ignored. If this replica has seen its write, the replica has that write or a later one, which
/// may be a delete whose tombstone is purged. A replica that has lost its data cannot tell.
#[cold]
fn may_be_deleted<D: Disk, R: Runtime>(cx: &Context<D, R>, hint: &RecordRef<'_>) -> bool {
    let partition = hint.token.partition(cx.map.partition_bits());
    let is_seen = |state: KeyState<'_>| {
        state.siblings().iter().any(|it| cx.store.has_seen(hint.token, it.dot))
    };
    cx.network.topology.is_replica(partition)
        && (cx.lacks_data_of(partition, hint.namespace)
            || KeyState::of_record(hint).is_ok_and(is_seen))
        && cx.services.obeys(SafetyRule::DistrustHints)
}

/// Charges a large value that a read keeps until the other replicas have replied.
#[inline]
fn charge_value(
    coordinator: &mut InFlight<Operation>,
    budget: &MemoryBudget,
    op: OpId,
    record: Option<&RecordRef<'_>>,
) {
    if let Some(size) = record.map(|it| it.value.len()).filter(|it| *it > UNCHARGED_VALUE_SIZE)
        && let Some(Operation { what: OperationKind::Read { value, .. }, .. }) =
            coordinator.payload_mut(op)
    {
        value.set(budget, Purpose::Values, size.max(value.bytes()));
    }
}
