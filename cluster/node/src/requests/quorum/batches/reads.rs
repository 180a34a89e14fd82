//! The followers of an `lww` read (`local_reads.rs`). Whenever the leader requests a digest from a replica, one more
//! message requests the digests of all followers.
//!
//! The followers that still wait when the leader ends continue by themselves. The leader therefore provides timers,
//! hedging and failover, and a replica may ignore the followers' message for any reason.

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::Basis;
use annulus_cluster::coordinator::{OpId, ReadRequest, Scope};
use annulus_cluster::message::Want;
use annulus_cluster::message::batch::{DigestsDone, KeyDigest};
use annulus_engine::disk::Disk;
use annulus_engine::model::causality::KeyState;
use annulus_engine::model::{Instant, PartitionId, Token};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::{Found, Probe};
use annulus_net::wire::operation::Get;
use annulus_net::wire::response::ReadInfo;

use super::{FallbackUse, OpenBatch};
use crate::accounting::timing::{Label, TrackingId};
use crate::context::done::Reader;
use crate::context::responder::Responder;
use crate::context::view::ReplicaStatus;
use crate::context::{Context, TASKS_MAX};
use crate::delivery::answer::Origin;
use crate::delivery::reply::{ReadKey, Target, with_read_answer};
use crate::membership::rebalance::split::is_any_splitting;
use crate::metrics::Stage;
use crate::replica::{Replica, basis};
use crate::requests::local_reads::{ContinuedRead, LocalReads};
use crate::requests::quorum::{Operation, OperationKind, Quorums};

/// The reads that have joined an operation.
#[derive(Debug, Default)]
pub(crate) struct ReadFollowers {
    /// The batch as it was when the first of them joined.
    batch: Option<OpenBatch>,
    pub(crate) reads: LocalReads,
}

impl OpenBatch {
    /// The partition and the replicas of a follower.
    fn place(&self, token: Token) -> (PartitionId, &[NodeId]) {
        let partition = token.partition(self.topology.partition_bits());
        (partition, self.topology.replicas(partition))
    }
}

impl ReadFollowers {
    pub(crate) fn epoch(&self) -> u32 {
        self.batch.as_ref().map_or(u32::MAX, |it| it.kind.epoch)
    }

    #[inline]
    fn split(&mut self) -> (&OpenBatch, &mut LocalReads) {
        (self.batch.as_ref().expect("it has a follower"), &mut self.reads)
    }
}

impl AsMut<LocalReads> for Box<ReadFollowers> {
    fn as_mut(&mut self) -> &mut LocalReads {
        &mut self.reads
    }
}

/// A read that is admitted, and needs an operation of its own.
struct LoneRead<'a> {
    origin: Origin,
    began: Instant,
    deadline: Instant,
    token: Token,
    key: &'a [u8],
    known: Option<(NodeId, KeyDigest)>,
}

impl Quorums {
    /// Reads a key here, and adds the read to the open batch with the index `at`. A read continues by itself if it
    /// finds a large value, or if the other replicas would need their disks too.
    #[inline]
    pub(super) fn follow_read<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &Replica,
        at: usize,
        target: Target<'_, '_>,
        deadline: Instant,
        get: &Get<'_>,
    ) {
        let Get { token, namespace, key, .. } = *get;
        cx.metrics.borrow_mut().counters.gets += 1;
        let as_of = cx.as_of(&replica.tracking, token.partition(cx.map.partition_bits()));
        let (mut target, status) = (Some(target), ReplicaStatus { as_of, is_primary: true });
        let basis = basis::take(cx, &replica.tracking);
        let continue_alone =
            |this: &mut Quorums, cx: &mut Context<D, R>, target: Target<'_, '_>| {
                let origin =
                    cx.timings.defer(target, Stage::Replicas, Label::new("get", namespace, key));
                let read = LoneRead { origin, began: cx.now, deadline, token, key, known: None };
                let open = std::mem::take(&mut this.batches.open);
                let op = this.continue_read(cx, &open[at], read);
                this.batches.open = open;
                this.set_basis(op, basis);
                op
            };
        let probe = cx.store.clone().probe(token, namespace, key, |found| {
            let target = target.take().expect("a probe visits the key once");
            let record = found.as_ref();
            if !LocalReads::admits(record) {
                let op = continue_alone(self, cx, target);
                return self.take_local(cx, op, status, record);
            }
            let (reads, bytes) = self.join_reads(cx, at, deadline, basis);
            reads.push(cx, target, deadline, get, as_of, record);
            *bytes = reads.bytes();
        });
        let (Probe::Pending(read), Some(target)) = (probe, target) else { return };
        if basis.is_some() && cx.tasks.len() < TASKS_MAX {
            let (reads, bytes) = self.join_reads(cx, at, deadline, basis);
            reads.push(cx, target, deadline, get, as_of, None);
            *bytes = reads.bytes();
            return reads.read_last(cx, read);
        }
        let op = continue_alone(self, cx, target);
        cx.timings.enter(self.origin_of(op), Stage::Disk);
        let base = cx.read_base(namespace, token);
        cx.tasks.read(&cx.store, read, Reader::Coordinator { op, status, base });
    }

    /// Counts one more read in an open batch. Returns the batch's followers and its size.
    #[inline(always)]
    fn join_reads<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        at: usize,
        deadline: Instant,
        basis: Option<Basis>,
    ) -> (&mut LocalReads, &mut usize) {
        let batch = &mut self.batches.open[at];
        let step = self.coordinator.step(&mut cx.network.peers.health);
        let leader = step.join(cx.now, batch.op, deadline, 0);
        let OperationKind::Read { followers, .. } = &mut leader.what else {
            unreachable!("the requests of a batch have one opcode");
        };
        let followers = followers.get_or_insert_with(|| {
            let mut followers = self.batches.spare_reads.take();
            followers.batch = Some(batch.clone());
            followers.reads.begin(cx.now, batch.op.0, batch.kind.epoch, batch.kind.namespace);
            (followers.reads.timed, followers.reads.basis) =
                (TrackingId::of(&leader.origin), basis);
            followers
        });
        batch.requests += 1;
        (&mut followers.reads, &mut batch.bytes)
    }

    fn continue_read<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        batch: &OpenBatch,
        LoneRead { origin, began, deadline, token, key, known }: LoneRead<'_>,
    ) -> OpId {
        let (partition, primaries) = batch.place(token);
        let fallbacks = match batch.fallbacks {
            FallbackUse::Never => &[],
            _ if is_any_splitting(cx, primaries) => &[],
            _ => self.batches.fallbacks.of(&batch.topology, partition, Scope::All),
        };
        let request = ReadRequest {
            requirement: batch.requirement,
            primaries,
            others: &[],
            fallbacks,
            freshness: None,
            deadline,
        };
        let operation = Operation {
            origin,
            token,
            namespace: batch.kind.namespace,
            epoch: batch.kind.epoch,
            what: OperationKind::read(key, batch.kind.flags, began),
            trace: None,
        };
        let (moment, mut step) = (cx.moment(), self.coordinator.step(cx.health_mut()));
        step.continue_read(moment, &request, Some(batch.op), known, operation, &mut self.actions)
    }

    fn continue_follower<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &Replica,
        plan: &OpenBatch,
        ContinuedRead { origin, batch, read, found, known }: ContinuedRead<'_>,
    ) {
        let (began, deadline, key) = (batch.began, read.deadline, batch.key(read));
        let alone = LoneRead { origin, began, deadline, token: read.token, key, known };
        let op = self.continue_read(cx, plan, alone);
        let Some(record) = found else {
            return self.send_read(cx, replica, cx.network.topology.own(), op, Want::Full);
        };
        self.set_basis(op, batch.basis);
        let status = ReplicaStatus { as_of: read.as_of, is_primary: true };
        self.take_local(cx, op, status, record.as_ref());
    }

    /// The leader is about to be answered: its remaining followers continue by themselves.
    pub(crate) fn release_followers<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &Replica,
        op: OpId,
    ) {
        if let Some(mut followers) = self.followers_of(op).and_then(Option::take) {
            let (batch, reads) = followers.split();
            reads.release(cx, |cx, read| self.continue_follower(cx, replica, batch, read));
            self.detach(cx, followers);
        }
    }

    /// The followers need no further reply.
    #[inline]
    fn detach<D: Disk, R: Runtime>(&mut self, cx: &Context<D, R>, followers: Box<ReadFollowers>) {
        if let Some(ended) = self.batches.reading.keep(cx, followers) {
            self.batches.spare_reads.give_back(ended);
        }
    }

    pub(crate) fn follower_read<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &Replica,
        op: OpId,
        at: usize,
        found: Option<&Found>,
    ) {
        let mut attached = self.followers_of(op).and_then(Option::take);
        let mut reading = std::mem::take(&mut self.batches.reading);
        if let Some(followers) = attached.as_mut().or_else(|| reading.wake(cx.now, op.0)) {
            let (batch, reads) = followers.split();
            reads.read_done(cx, &replica.tracking, at, found, |cx, it| {
                self.continue_follower(cx, replica, batch, it)
            });
        }
        self.batches.reading = reading;
        if attached.is_some() {
            *self.followers_of(op).expect("the leader is not finished") = attached;
        }
    }

    /// Answers the followers whose records have arrived after their quorum.
    pub(crate) fn turn_reading<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &Replica,
        clients: &mut impl Responder,
    ) {
        let mut reading = std::mem::take(&mut self.batches.reading);
        let mut spares = std::mem::take(&mut self.batches.spare_reads);
        let advance = |cx: &mut Context<D, R>, followers: &mut Box<ReadFollowers>, is_stalled| {
            let (batch, reads) = followers.split();
            answer_reads(cx, reads, clients);
            if is_stalled {
                reads.abandon(cx, |cx, it| self.continue_follower(cx, replica, batch, it));
            }
        };
        reading.turn(cx, advance, |ended| spares.give_back(ended));
        (self.batches.reading, self.batches.spare_reads) = (reading, spares);
    }

    fn followers_of(&mut self, op: OpId) -> Option<&mut Option<Box<ReadFollowers>>> {
        match &mut self.coordinator.payload_mut(op)?.what {
            OperationKind::Read { followers, .. } => Some(followers),
            OperationKind::Write { .. } => None,
        }
    }

    /// A replica has sent the digests of a read's followers.
    pub(crate) fn digests_done<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &Replica,
        from: NodeId,
        reply: &DigestsDone<'_>,
        clients: &mut impl Responder,
    ) {
        let op = OpId(reply.id);
        let is_sent = self.batches.open.iter().all(|it| it.op != op);
        let counts = |it: &mut Box<ReadFollowers>| {
            let is_replica = it
                .batch
                .as_ref()
                .is_some_and(|it| it.topology.replicas(it.partition).contains(&from));
            is_sent && is_replica && it.reads.awaits(from, reply)
        };
        let Some(mut followers) = self.followers_of(op).and_then(|it| it.take_if(counts)) else {
            return;
        };
        let (batch, reads) = followers.split();
        // The leader may have hedged with a node that is not a replica of every follower.
        let is_common = batch.nodes.contains(&from);
        let is_replica = |token| is_common || batch.place(token).1.contains(&from);
        reads.compare(cx, &replica.tracking, from, reply, is_replica, |cx, it| {
            self.continue_follower(cx, replica, batch, it)
        });
        let answers = reads.answers();
        if !batch.requirement.may_be_met(answers, answers) {
            *self.followers_of(op).expect("the leader is not finished") = Some(followers);
            return;
        }
        answer_reads(cx, reads, clients);
        self.detach(cx, followers);
    }
}

fn answer_reads<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    reads: &mut LocalReads,
    clients: &mut impl Responder,
) {
    let (namespace, answers, mut hits) = (reads.namespace, reads.answers(), 0);
    reads.answer(cx, |cx, origin, read, record| {
        let key = ReadKey::new(cx, namespace, read.token, read.flags);
        let as_of = read.as_of;
        let info = ReadInfo { as_of, answers, primaries: answers, context: &[], trace: &[] };
        let context = |state: &KeyState<'_>| state.context();
        with_read_answer(key, record, cx.wall, info, context, |answer| {
            hits += u64::from(answer.is_hit());
            clients.answer(cx, origin, answer);
        });
    });
    cx.metrics.borrow_mut().counters.get_hits += hits;
}
