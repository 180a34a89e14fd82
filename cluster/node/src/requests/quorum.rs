//! Operations over replicas that are in progress, and the coordinator's decisions about them: envelopes to
//! replicas and replies to clients.
//!
//! Invariant: called at the end of a loop iteration. A replica that cannot be sent an envelope counts as
//! failed at once.

mod batches;
mod read;
pub(crate) mod reading_writes;
pub(crate) mod relay;
mod shared_messages;
mod staleness;
pub(crate) mod write;

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::Basis;
use annulus_cluster::coordinator::{
    Acks, Action, Failure as Lack, Finished, Moment, OpId, Outcome as Ended,
};
use annulus_cluster::internal::InFlight;
use annulus_cluster::message::{PeerMessage, Want};
use annulus_engine::disk::Disk;
use annulus_engine::model::causality::KeyState;
use annulus_engine::model::{Instant, NamespaceId, Record, Token};
use annulus_engine::runtime::Runtime;
use annulus_net::server_connection::Charge;
use annulus_net::wire::fields::{OperationFlags, Version};
use annulus_net::wire::response::{Failure, ReadInfo, WriteInfo};
use annulus_net::wire::status::Status;
use smallvec::SmallVec;

use self::batches::{Batches, ReadFollowers};
use self::shared_messages::SharedMessages;
use crate::accounting::trace::{Subject, Trace};
use crate::context::admission::WaitStage;
use crate::context::responder::Responder;
use crate::context::writes::WriteSample;
use crate::context::{Context, Network};
use crate::delivery::answer::{Answer, Origin};
use crate::delivery::reply::{ReadKey, with_read_answer};
use crate::forward::micros_until;
use crate::peers::links::Lane;
use crate::replica::Replica;
use crate::replica::basis::has_merged;
use crate::requests::quorum::reading_writes::ReadingWrites;
use crate::requests::quorum::relay::RelayedWrites;

pub(super) use self::batches::WriteFollowers;

/// The payload of an operation that other nodes take part in.
#[derive(Debug)]
pub(crate) struct Operation {
    pub(crate) origin: Origin,
    pub(crate) token: Token,
    pub(crate) namespace: NamespaceId,
    /// The topology generation by which its replicas were chosen.
    pub(crate) epoch: u32,
    pub(crate) what: OperationKind,
    /// The steps so far, if the client wants a trace.
    pub(crate) trace: Option<Box<Trace>>,
}

#[derive(Debug)]
pub(crate) enum OperationKind {
    Write {
        /// The message to every replica.
        envelope: Vec<u8>,
        /// Whether a replica may be sent its records together with those of other operations.
        may_share_message: bool,
        version: Version,
        context: Vec<u8>,
        /// Of all its writes.
        sample: WriteSample,
        followers: Option<Box<WriteFollowers>>,
    },
    Read {
        key: SmallVec<u8, 32>,
        flags: OperationFlags,
        /// The memory of a large value that has been read.
        value: Charge,
        /// Earlier than the operation if the read began in a batch.
        began: Instant,
        /// From before this replica's own read, if that has begun.
        basis: Option<Basis>,
        followers: Option<Box<ReadFollowers>>,
    },
}

impl OperationKind {
    #[inline]
    pub(crate) fn read(key: &[u8], flags: OperationFlags, began: Instant) -> OperationKind {
        let (key, value) = (SmallVec::from(key), Charge::default());
        OperationKind::Read { key, flags, value, began, basis: None, followers: None }
    }
}

/// Operations over replicas that are in progress.
pub(crate) struct Quorums {
    pub(crate) coordinator: InFlight<Operation>,
    pub(crate) batches: Batches,
    shared: SharedMessages,
    /// Writes on their way to other data centres.
    pub(crate) relays: RelayedWrites,
    /// Decisions of the coordinator, to be carried out at the end of the loop iteration.
    pub(crate) actions: Vec<Action>,
    /// Those that are being carried out.
    acting: Vec<Action>,
    /// Writes that are being applied here in a task. No window counts them yet.
    pub(crate) own_writes: ReadingWrites,
}

impl Quorums {
    pub(crate) fn new(coordinator: InFlight<Operation>) -> Quorums {
        Quorums {
            coordinator,
            batches: Batches::default(),
            shared: SharedMessages::default(),
            relays: RelayedWrites::default(),
            actions: Vec::new(),
            acting: Vec::new(),
            own_writes: ReadingWrites::default(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.actions.is_empty()
            && self.coordinator.is_empty()
            && self.batches.reading.next_timeout().is_none()
    }

    pub(crate) fn next_timeout(&mut self) -> Option<Instant> {
        self.coordinator.next_timeout().into_iter().chain(self.batches.reading.next_timeout()).min()
    }

    /// Whether a client waits for a request that was planned before this topology generation.
    pub(crate) fn has_older(&self, generation: u32) -> bool {
        self.own_writes.first_epoch().is_some_and(|epoch| epoch < generation)
            || self.batches.reading.iter().any(|it| it.epoch() < generation)
            || self.coordinator.payloads().any(|operation| operation.epoch < generation)
    }

    /// Where the answer of an operation goes, while a client waits for it.
    pub(crate) fn origin_of(&self, op: OpId) -> Option<&Origin> {
        self.coordinator.payload(op).map(|operation| &operation.origin)
    }

    /// Adds a step to the operation's trace, if the client wants one.
    pub(crate) fn note(&mut self, op: OpId, note: impl FnOnce(&mut Trace)) {
        if let Some(operation) = self.coordinator.payload_mut(op)
            && let Some(trace) = &mut operation.trace
        {
            note(trace);
        }
    }

    /// A request of the operation to a node has failed.
    pub(crate) fn fail<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        op: OpId,
        node: NodeId,
        lack: Lack,
    ) {
        let moment = cx.moment();
        self.coordinator.step(cx.health_mut()).failed(moment, op, node, lack, &mut self.actions);
    }

    /// A node cannot be reached: operations stop waiting for it.
    pub(crate) fn peer_down(&mut self, network: &mut Network, moment: Moment, node: NodeId) {
        self.batches.close();
        let Quorums { coordinator, relays, actions, .. } = self;
        coordinator.step(&mut network.peers.health).peer_down(moment, node, actions);
        relays.peer_down(network, moment.now, node);
    }

    /// Carries out the coordinator's decisions. Returns whether there were any.
    pub(crate) fn act<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &mut Replica,
        clients: &mut impl Responder,
    ) -> bool {
        self.batches.close();
        let moment = cx.moment();
        if self.coordinator.next_timeout().is_some_and(|at| at <= moment.now) {
            let actions = &mut self.actions;
            self.coordinator.step(cx.health_mut()).handle_timeout(moment, actions);
        }
        self.relays.turn(&mut cx.network, moment.now);
        let mut any = self.batches.reading.next_timeout().is_some_and(|at| at <= moment.now);
        if any {
            self.turn_reading(cx, replica, clients);
        }
        // The two lists change places, so that both keep their memory.
        let mut acting = std::mem::take(&mut self.acting);
        while !self.actions.is_empty() {
            any = true;
            std::mem::swap(&mut acting, &mut self.actions);
            self.send_writes(cx, &acting);
            for action in acting.drain(..) {
                match action {
                    Action::SendWrite { .. } => {}
                    Action::SendRead { to, op, want } => self.send_read(cx, replica, to, op, want),
                    Action::Repair { to, op } => self.send_repair(cx, replica, to, op),
                    Action::Answer { op, outcome } => {
                        self.answer_operation(cx, replica, op, outcome, clients)
                    }
                }
            }
        }
        self.acting = acting;
        any
    }

    pub(crate) fn send_read<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &Replica,
        to: NodeId,
        op: OpId,
        want: Want,
    ) {
        let moment = cx.moment();
        let requested = if want == Want::Full { Subject::State } else { Subject::Digest };
        self.note(op, |trace| trace.request_sent(moment.now, to, requested));
        let deadline = self.coordinator.deadline(op).unwrap_or(moment.now);
        // The client has its answer already.
        let Some(Operation {
            token,
            namespace,
            epoch,
            what: OperationKind::Read { key, basis, followers, .. },
            ..
        }) = self.coordinator.payload(op)
        else {
            return;
        };
        let (token, namespace, epoch) = (*token, *namespace, *epoch);
        if to == cx.network.topology.own() && epoch < cx.network.fence.confirmed {
            let actions = &mut self.actions;
            return self.coordinator.step(cx.health_mut()).misrouted(moment, op, to, actions);
        }
        if to == cx.network.topology.own() {
            let key = key.clone();
            return self.read_here(cx, replica, op, token, namespace, &key);
        }
        cx.timings.enter(self.origin_of(op), to);
        let message = PeerMessage::Read {
            id: op.0,
            deadline_us: micros_until(moment.now, deadline),
            epoch,
            token,
            namespace,
            key,
            want,
        };
        let bits = cx.network.topology.partition_bits();
        match cx.network.peer_shard(to, token.partition(bits)) {
            Some(to) => {
                // First, so that its reply arrives before the leader ends.
                if let Some(followers) = followers.as_ref().filter(|_| want == Want::Digest) {
                    followers.reads.post(cx, to);
                }
                cx.network
                    .outbox
                    .post_read(to, basis.map(|it| it.version), |out| message.encode(out));
            }
            None => self.fail(cx, op, to, Lack::Lost),
        }
    }

    #[inline(never)]
    fn send_repair<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &mut Replica,
        to: NodeId,
        op: OpId,
    ) {
        // No replica has a record, or the operation has ended.
        let Some(record) = self.coordinator.merged(op) else { return };
        let (tracking, partition) =
            (&replica.tracking, record.token.partition(cx.map.partition_bits()));
        // A replica that has reported "nothing new" usually has the record, and would ignore it.
        let is_announced = |dot| tracking.was_announced(tracking.basis(), to, partition, dot);
        if is_announced(record.dot) && has_merged(&record.as_ref(), is_announced) {
            return;
        }
        let record = record.clone();
        let record = record.as_ref();
        cx.metrics.borrow_mut().counters.read_repairs += 1;
        let (now, own) = (cx.now, cx.network.topology.own());
        self.note(op, |trace| trace.request_sent(now, to, Subject::Repair));
        if to == own {
            return replica.merge_here(cx, &record);
        }
        if let Some(to) = cx.network.peer_shard(to, partition) {
            let epoch = cx.network.topology.generation();
            let message = PeerMessage::Write { id: 0, deadline_us: 1, epoch, record };
            cx.network.post(to, Lane::Background, &message);
        }
    }

    fn answer_operation<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &Replica,
        op: OpId,
        outcome: Ended,
        clients: &mut impl Responder,
    ) {
        self.release_followers(cx, replica, op);
        let finished = self.coordinator.finish(op);
        debug_assert!(finished.is_some(), "an operation is answered once");
        let Some(finished) = finished else { return };
        let Finished { payload, state, began } = finished;
        let Operation { origin, token, namespace, what, trace, .. } = payload;
        let count = if let OperationKind::Write { sample, .. } = &what { sample.count } else { 1 };
        cx.admission.record_waits(WaitStage::Replicas, cx.now.nanos_since(began), count);
        let trace = trace.map_or_else(String::new, |trace| trace.end(cx.now));
        cx.watched.usage.get_mut().enter(namespace);
        match (outcome, what) {
            (
                Ended::Written(acks) | Ended::MayBeApplied(acks),
                OperationKind::Write { mut envelope, version, context, sample, followers, .. },
            ) => {
                let Acks { total, primary, durable } = acks;
                let answer = if matches!(outcome, Ended::Written(_)) {
                    cx.count_write(sample);
                    Answer::Written(WriteInfo {
                        version,
                        acks: total,
                        primary,
                        durable,
                        window_ms: cx.store.durability_window_ms(),
                        context: &context,
                        trace: trace.as_bytes(),
                    })
                } else {
                    let message = "too few replicas have acknowledged the write in time";
                    let failure = Failure::new(Status::MAY_BE_APPLIED, message);
                    Answer::Failure(Failure { acks: total, primary, durable, ..failure })
                };
                if let Some(followers) = followers {
                    self.answer_followers(cx, followers, &mut envelope, &origin, &answer, clients);
                }
                self.coordinator.buffers.give_back(envelope);
                clients.answer(cx, origin, &answer);
            }
            (Ended::Read(info), OperationKind::Read { flags, began, .. }) => {
                let nanos = cx.now.nanos_since(began);
                cx.count_read(nanos);
                let record = state.as_ref().map(Record::as_ref);
                let key = ReadKey::new(cx, namespace, token, flags);
                let info = ReadInfo {
                    as_of: info.as_of,
                    answers: info.answers,
                    primaries: info.primaries,
                    context: &[],
                    trace: trace.as_bytes(),
                };
                let context = |state: &KeyState<'_>| state.context();
                with_read_answer(key, record.as_ref(), cx.wall, info, context, |answer| {
                    cx.metrics.borrow_mut().counters.get_hits += u64::from(answer.is_hit());
                    clients.answer(cx, origin, answer);
                });
                if let Some(record) = state {
                    self.coordinator.buffers.give_back_record(record);
                }
            }
            (outcome, _) => {
                debug_assert!(
                    !matches!(outcome, Ended::Written(_) | Ended::MayBeApplied(_) | Ended::Read(_)),
                    "the outcome is of the operation's kind"
                );
                let status = outcome.error().unwrap_or(Status::UNAVAILABLE);
                let message = match outcome {
                    Ended::Corrupt => "the key is in a damaged range on every replica",
                    Ended::Stale(read) => &staleness::message(cx, &replica.tracking, read.as_of),
                    Ended::Expired => "the replicas did not answer in time",
                    _ => "too few replicas of the key can answer",
                };
                clients.answer(cx, origin, &Answer::Failure(Failure::new(status, message)));
            }
        }
    }
}
