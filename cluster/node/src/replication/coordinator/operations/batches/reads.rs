//! The followers of a read. Each is read here at once. Whenever the leader requests a digest from a replica, one more
//! message requests the digests of all followers.
//!
//! A follower is answered when enough replicas have sent the digest of its local record. It *continues* as a read of its
//! own if a digest differs, if a replica does not have the key in memory, or if the leader ends first. The leader
//! therefore provides timers, hedging and failover, and a replica may ignore the followers' message for any reason.
//!
//! Invariant: a follower that is still waiting has the digest of every replica in `replied`, and each of those was read
//! after the follower arrived.

use annulus_cluster::NodeId;
use annulus_cluster::coordinator::{OpId, ReadRequest};
use annulus_cluster::message::batch::{DigestsDone, KeyDigest};
use annulus_engine::disk::Disk;
use annulus_engine::model::causality::KeyState;
use annulus_engine::model::{Instant, RecordRef, Timestamp, Token};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::Probe;
use annulus_net::wire::operation::Get;
use annulus_net::wire::response::ReadInfo;
use smallvec::SmallVec;

use super::OpenBatch;
use crate::context::Context;
use crate::context::admission::WaitStage;
use crate::context::answer::{Origin, Responder};
use crate::context::done::Reader;
use crate::context::reply::{ReadKey, Target, with_read_answer};
use crate::context::timing::{Follower, Label};
use crate::context::view::ReplicaStatus;
use crate::metrics::Stage;
use crate::replication::coordinator::operations::{Operation, OperationKind, Operations};
use crate::replication::local_reads::{LocalRead, LocalReads};
use crate::replication::replica::Replica;

/// The reads that have joined an operation.
#[derive(Debug, Default)]
pub(in crate::replication) struct ReadFollowers {
    /// The batch as it was when the first of them joined.
    batch: Option<(OpenBatch, Instant)>,
    reads: Vec<FollowingRead>,
    local: LocalReads,
    replied: SmallVec<[NodeId; 4]>,
}

#[derive(Debug)]
struct FollowingRead {
    /// `None` once it is answered or continues by itself.
    follower: Option<Follower>,
    deadline: Instant,
    /// The greatest of the replicas that have the same digest.
    as_of: Timestamp,
    local: LocalRead,
}

impl ReadFollowers {
    /// The request for their digests.
    pub(in crate::replication::coordinator) fn message(&self) -> &[u8] {
        self.local.message()
    }
}

/// A read that is admitted, and needs an operation of its own.
struct ContinuedRead<'a> {
    origin: Origin,
    began: Instant,
    deadline: Instant,
    token: Token,
    key: &'a [u8],
    known: Option<(NodeId, KeyDigest)>,
}

impl Operations {
    /// Reads a key here, and adds the read to the open batch with the index `at`. A read that needs the disk or finds a
    /// large value continues by itself.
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
        let mut target = Some(target);
        let continue_alone = |this: &mut Operations,
                              cx: &mut Context<D, R>,
                              target: Target<'_, '_>| {
            let origin =
                cx.timings.defer(target, Stage::Replicas, Label::new("get", namespace, key));
            let read = ContinuedRead { origin, began: cx.now, deadline, token, key, known: None };
            let batch = this.batches.open[at].clone();
            this.continue_read(cx, &batch, read)
        };
        let probe = cx.store.clone().probe(token, namespace, key, |found| {
            let target = target.take().expect("a probe visits the key once");
            let record = found.as_ref();
            if !LocalReads::admits(record) {
                let op = continue_alone(self, cx, target);
                return self.take_local(cx, op, ReplicaStatus { as_of, is_primary: true }, record);
            }
            let follower = cx.timings.defer_follower(target, || Label::new("get", namespace, key));
            self.add_follower(cx, at, (follower, deadline), get, as_of, record);
        });
        if let (Probe::Pending(read), Some(target)) = (probe, target) {
            let op = continue_alone(self, cx, target);
            cx.timings.enter(self.origin_of(op), Stage::Disk);
            let (status, base) =
                (ReplicaStatus { as_of, is_primary: true }, cx.read_base(namespace, token));
            cx.tasks.read(&cx.store, read, Reader::Coordinator { op, status, base });
        }
    }

    #[inline]
    fn add_follower<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        at: usize,
        (follower, deadline): (Follower, Instant),
        get: &Get<'_>,
        as_of: Timestamp,
        record: Option<&RecordRef<'_>>,
    ) {
        let batch = &mut self.batches.open[at];
        let operation =
            self.coordinator.step(&mut cx.network.peers.health).join(cx.now, batch.op, deadline, 0);
        let OperationKind::Read { followers, .. } = &mut operation.what else {
            unreachable!("the requests of a batch have one opcode");
        };
        let followers = &mut **followers.get_or_insert_with(|| {
            let mut followers = self.batches.spare_reads.take();
            followers.batch = Some((batch.clone(), cx.now));
            followers.local.begin(batch.op.0, batch.kind.epoch, get.namespace);
            followers
        });
        let local = followers.local.push(&cx.watched.memory, get.token, get.key, record);
        followers.reads.push(FollowingRead { follower: Some(follower), deadline, as_of, local });
        (batch.requests, batch.bytes) = (batch.requests + 1, followers.local.bytes());
    }

    fn continue_read<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        batch: &OpenBatch,
        ContinuedRead { origin, began, deadline, token, key, known }: ContinuedRead<'_>,
    ) -> OpId {
        let request = ReadRequest {
            requirement: batch.requirement,
            primaries: &batch.replicas,
            others: &[],
            fallbacks: &batch.fallbacks,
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
        let moment = cx.moment();
        self.coordinator.step(cx.health_mut()).continue_read(
            moment,
            &request,
            known,
            operation,
            &mut self.actions,
        )
    }

    /// Lets the follower with the index `at` continue by itself, unless it has ended.
    fn continue_follower<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        followers: &mut ReadFollowers,
        at: usize,
        known: Option<(NodeId, KeyDigest)>,
    ) {
        let ReadFollowers { batch, reads, local, .. } = followers;
        let (read, (batch, began)) = (&mut reads[at], batch.as_ref().expect("it has a follower"));
        let Some(Follower { origin, .. }) = read.follower.take() else { return };
        let (key, namespace) = (local.key(&read.local), batch.kind.namespace);
        cx.timings.track_like(self.origin_of(batch.op), &origin, Label::new("get", namespace, key));
        let (deadline, token) = (read.deadline, read.local.token);
        let continued = ContinuedRead { origin, began: *began, deadline, token, key, known };
        let op = self.continue_read(cx, batch, continued);
        let status = ReplicaStatus { as_of: read.as_of, is_primary: true };
        self.take_local(cx, op, status, local.record(namespace, &read.local).as_ref());
    }

    /// The leader is about to be answered: its remaining followers continue by themselves.
    pub(in crate::replication::coordinator) fn release_followers<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        op: OpId,
    ) {
        if let Some(mut followers) = self.followers_of(op).and_then(Option::take) {
            (0..followers.reads.len())
                .for_each(|at| self.continue_follower(cx, &mut followers, at, None));
            self.recycle(followers);
        }
    }

    fn followers_of(&mut self, op: OpId) -> Option<&mut Option<Box<ReadFollowers>>> {
        match &mut self.coordinator.payload_mut(op)?.what {
            OperationKind::Read { followers, .. } => Some(followers),
            OperationKind::Write { .. } => None,
        }
    }

    fn recycle(&mut self, mut followers: Box<ReadFollowers>) {
        debug_assert!(followers.reads.iter().all(|it| it.follower.is_none()), "none is forgotten");
        followers.reads.clear();
        followers.local.clear();
        followers.replied.clear();
        self.batches.spare_reads.give_back(followers);
    }

    /// A replica has sent the digests of a read's followers.
    pub(in crate::replication) fn digests_done<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        from: NodeId,
        reply: &DigestsDone<'_>,
        clients: &mut impl Responder,
    ) {
        let op = OpId(reply.id);
        let counts = |it: &mut Box<ReadFollowers>| {
            it.batch.as_ref().is_some_and(|(batch, _)| batch.replicas.contains(&from))
                && !it.replied.contains(&from)
                && reply.has_count(it.reads.len())
        };
        let Some(mut followers) = self.followers_of(op).and_then(|it| it.take_if(counts)) else {
            return;
        };
        cx.timings.waited(self.origin_of(op), from);
        let mut digests = reply.digests();
        for at in 0..followers.reads.len() {
            let own = &mut followers.reads[at];
            match digests.next().and_then(Result::ok).flatten() {
                Some(theirs) if theirs.digest == own.local.digest => {
                    own.as_of = own.as_of.max(theirs.as_of)
                }
                theirs => {
                    self.continue_follower(cx, &mut followers, at, theirs.map(|it| (from, it)))
                }
            }
        }
        followers.replied.push(from);
        let answers = u8::try_from(followers.replied.len() + 1).expect("they are replicas");
        let (batch, _) = followers.batch.as_ref().expect("checked above");
        if batch.requirement.may_be_met(answers, answers) {
            self.answer_reads(cx, &mut followers, answers, clients);
            self.recycle(followers);
        } else {
            *self.followers_of(op).expect("the leader is not finished") = Some(followers);
        }
    }

    /// Answers the waiting followers with their local records, which this many replicas have.
    fn answer_reads<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        ReadFollowers { batch, reads, local, .. }: &mut ReadFollowers,
        answers: u8,
        clients: &mut impl Responder,
    ) {
        let (batch, began) = batch.as_ref().expect("it has a follower");
        let (namespace, flags) = (batch.kind.namespace, batch.kind.flags);
        let Some(first) = reads.iter().find(|it| it.follower.is_some()) else { return };
        if let Some(leader) = self.origin_of(batch.op) {
            let label = Label::new("get", namespace, local.key(&first.local));
            let waiting = reads.iter().filter_map(|it| it.follower.as_ref());
            cx.timings.finish_followers(leader, label, waiting, None);
        }
        cx.watched.usage.get_mut().enter(namespace);
        let (mut count, mut hits) = (0, 0);
        for read in reads {
            let Some(Follower { origin, .. }) = read.follower.take() else { continue };
            let (record, as_of) = (local.record(namespace, &read.local), read.as_of);
            let key = ReadKey::new(cx, namespace, read.local.token, flags);
            let info = ReadInfo { as_of, answers, primaries: answers, context: &[], trace: &[] };
            let context = |state: &KeyState<'_>| state.context();
            with_read_answer(key, record.as_ref(), cx.wall, info, context, |answer| {
                hits += u64::from(answer.is_hit());
                clients.answer(cx, origin, answer);
            });
            count += 1;
        }
        let nanos = cx.now.nanos_since(*began);
        cx.admission.record_waits(WaitStage::Replicas, nanos, count);
        cx.count_reads(nanos, count);
        cx.metrics.borrow_mut().counters.get_hits += hits;
    }
}
