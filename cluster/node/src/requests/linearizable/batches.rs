//! Lets the reads of one loop iteration share a message, if this replica and one other make their majority.
//!
//! ```text
//! first read (leader)    -> an operation, which chooses the other replica -> a batch is open
//! later ones (followers) -> read here, added to a list of keys (`local_reads.rs`)
//! end of the iteration   -> Digests -> DigestsDone -> the same digest: the record is chosen, and is the reply
//!                                                  -> otherwise, or after the hedge delay: an operation
//! ```
//! This changes no rule of the protocol: a digest is the reply to an ASK without a ballot, and a follower that becomes an
//! operation keeps only its own record.
//!
//! Invariant: both replicas of a follower vote on its key, and have read a durable record after the follower arrived.

use std::collections::VecDeque;

use annulus_cluster::anti_entropy::PeerShard;
use annulus_cluster::linearizable::Goal;
use annulus_cluster::linearizable::expiry::ExpiryView;
use annulus_cluster::message::batch::{DigestsDone, REQUESTS_MAX};
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, NamespaceId, RecordRef};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::{Found, Probe};
use annulus_net::wire::fields::OperationFlags;
use annulus_net::wire::operation::Get;

use crate::context::responder::Responder;
use crate::context::{Context, TASKS_MAX};
use crate::delivery::answer::Sender;
use crate::delivery::reply::Target;
use crate::metadata::upgrade::Feature;
use crate::replica::{Replica, basis, voting};
use crate::requests::batching::{BATCH_BYTES_MAX, OPEN_MAX, Spares};
use crate::requests::linearizable::answer::{ChosenRead, answer_read};
use crate::requests::linearizable::one_disk::OwnRead;
use crate::requests::linearizable::{Begun, Paxos};
use crate::requests::local_reads::{ContinuedRead, LocalRead, LocalReads, ReadingBatches};
use crate::timeouts::HEDGE_NANOS_MAX;

/// Most replicas of which two are a majority.
const REPLICAS_MAX: usize = 3;

/// What the followers of a batch have in common with its leader.
#[derive(Clone, Copy, Debug)]
pub(super) struct Leader {
    pub(super) id: u64,
    pub(super) namespace: NamespaceId,
    pub(super) epoch: u32,
    pub(super) to: PeerShard,
    pub(super) began: Instant,
    pub(super) hedge_at: Instant,
    pub(super) expiry: ExpiryView,
}

#[derive(Debug)]
struct Batch {
    leader: Leader,
    followers: LocalReads,
    /// No further read joins it.
    is_closed: bool,
}

/// The batches of a shard.
#[derive(Debug, Default)]
pub(super) struct ReadBatches {
    open: Vec<Batch>,
    /// In the order in which they were sent, which is also the order in which they are hedged.
    sent: VecDeque<Batch>,
    reading: ReadingBatches<LocalReads>,
    spares: Spares<LocalReads>,
    followers: usize,
}

impl ReadBatches {
    /// The number of reads in all batches, without the leaders.
    #[inline]
    pub(super) fn followers(&self) -> usize {
        self.followers
    }

    #[inline]
    pub(super) fn next_timeout(&self) -> Option<Instant> {
        let unsent = self.open.iter().find(|it| it.followers.len() > 0);
        let due =
            unsent.map(|it| it.leader.began).or(self.sent.front().map(|it| it.leader.hedge_at));
        due.into_iter().chain(self.reading.next_timeout()).min()
    }

    /// Lets later reads follow one that waits for a single other replica.
    #[inline]
    pub(super) fn open<D: Disk, R: Runtime>(&mut self, cx: &Context<D, R>, leader: Leader) {
        if self.open.len() < OPEN_MAX
            && cx.schema.has(Feature::Batches)
            && !cx.network.peers.is_splitting()
            && !voting::must_sync(cx)
        {
            self.open.push(Batch { leader, followers: LocalReads::default(), is_closed: false });
        }
    }

    /// A replica is lost, so no batch waits any longer.
    pub(super) fn hedge_all(&mut self, now: Instant) {
        self.open.iter_mut().chain(&mut self.sent).for_each(|it| it.leader.hedge_at = now);
    }

    /// Adds a read to an open batch and takes its target, unless the read needs an operation of its own.
    #[inline]
    pub(super) fn join<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &Replica,
        target: &mut Option<Target<'_, '_>>,
        deadline: Instant,
        get: &Get<'_>,
    ) {
        let Get { token, namespace, key, .. } = *get;
        let Some(at) = self.find(cx, deadline, get) else { return };
        let as_of = cx.as_of(&replica.tracking, token.partition(cx.map.partition_bits()));
        let Batch { leader, followers, is_closed } = &mut self.open[at];
        let basis = basis::take(cx, &replica.tracking);
        let precedes_write = target.as_ref().is_some_and(Target::is_recomputed);
        let mut push = |record: Option<RecordRef<'_>>| {
            if let Some(target) = target.take_if(|_| LocalReads::admits(record.as_ref())) {
                if followers.len() == 0 {
                    *followers = self.spares.take();
                    followers.begin(cx.now, leader.id, leader.epoch, namespace);
                    (followers.basis, followers.expiry) = (basis, Some(leader.expiry));
                }
                followers.push(cx, target, deadline, get, as_of, record.as_ref());
                self.followers += 1;
            }
        };
        if let Probe::Pending(mut read) = cx.store.probe(token, namespace, key, &mut push)
            && basis.is_some()
            && cx.tasks.len() < TASKS_MAX
        {
            push(None);
            if precedes_write {
                read.keep_in_cache();
            }
            followers.read_last(cx, read);
        }
        // A read that has not joined looks its key up again. Closing limits that cost.
        *is_closed = target.is_some();
    }

    /// The followers need no further reply.
    #[inline]
    fn detach<D: Disk, R: Runtime>(&mut self, cx: &Context<D, R>, followers: LocalReads) {
        self.followers += followers.len();
        if let Some(ended) = self.reading.keep(cx, followers) {
            self.spares.give_back(ended);
        }
    }

    /// The index of an open batch that the read may join.
    #[inline]
    fn find<D: Disk, R: Runtime>(
        &self,
        cx: &Context<D, R>,
        deadline: Instant,
        get: &Get<'_>,
    ) -> Option<usize> {
        if self.open.is_empty()
            || get.flags.has(OperationFlags::TRACE)
            // A follower has no timer for its deadline.
            || deadline.nanos_since(cx.now) <= 2 * HEDGE_NANOS_MAX
        {
            return None;
        }
        let (topology, partition) =
            (&cx.network.topology, get.token.partition(cx.map.partition_bits()));
        let (replicas, epoch) = (topology.replicas(partition), topology.generation());
        let at = self.open.iter().rposition(|Batch { leader, followers, is_closed }| {
            !is_closed
                && (leader.namespace, leader.epoch) == (get.namespace, epoch)
                && followers.len() < REQUESTS_MAX
                && followers.bytes() < BATCH_BYTES_MAX
                && replicas.contains(&leader.to.node)
                && cx.network.peer_shard(leader.to.node, partition) == Some(leader.to)
        })?;
        (replicas.len() <= REPLICAS_MAX
            && topology.other_replicas(partition).is_none()
            && cx.served_namespace(topology.own(), get.namespace).is_some()
            && voting::votes_at_once(cx, epoch, get.token))
        .then_some(at)
    }
}

impl Paxos {
    /// Sends the batches of this loop iteration, and ends those whose hedge delay has passed. Returns whether any
    /// that waits for the disk was due.
    #[inline]
    pub(super) fn turn_batches<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &Replica,
        clients: &mut impl Responder,
    ) -> bool {
        for batch in self.batches.open.drain(..).filter(|it| it.followers.len() > 0) {
            batch.followers.post(cx, batch.leader.to);
            self.batches.sent.push_back(batch);
        }
        while let Some(batch) = self.batches.sent.pop_front_if(|it| it.leader.hedge_at <= cx.now) {
            let Batch { leader, mut followers, .. } = batch;
            self.batches.followers -= followers.len();
            cx.timings.followers_waited(followers.timed, leader.to.node);
            followers.release(cx, |cx, read| self.continue_read(cx, replica, read));
            self.batches.detach(cx, followers);
        }
        let is_due = self.batches.reading.next_timeout().is_some_and(|at| at <= cx.now);
        if is_due {
            self.turn_reading(cx, replica, clients);
        }
        is_due
    }

    /// Answers the followers whose records have arrived after the digests.
    fn turn_reading<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &Replica,
        clients: &mut impl Responder,
    ) {
        let mut reading = std::mem::take(&mut self.batches.reading);
        let mut spares = std::mem::take(&mut self.batches.spares);
        let advance = |cx: &mut Context<D, R>, followers: &mut LocalReads, is_stalled| {
            let before = followers.len();
            answer_reads(cx, followers, clients);
            if is_stalled {
                followers.abandon(cx, |cx, it| self.continue_read(cx, replica, it));
            }
            self.batches.followers -= before - followers.len();
        };
        reading.turn(cx, advance, |ended| spares.give_back(ended));
        (self.batches.reading, self.batches.spares) = (reading, spares);
    }

    pub(crate) fn follower_read<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &Replica,
        id: u64,
        at: usize,
        found: Option<&Found>,
    ) {
        // If the follower continues and opens a batch, that batch is still empty, and is dropped.
        let ReadBatches { open, sent, reading, .. } = &mut self.batches;
        let (mut open, mut sent, mut reading) =
            (std::mem::take(open), std::mem::take(sent), std::mem::take(reading));
        let waiting = sent.iter_mut().chain(&mut open).find(|it| it.leader.id == id);
        if let Some(followers) =
            waiting.map(|it| &mut it.followers).or_else(|| reading.wake(cx.now, id))
        {
            followers.read_done(cx, &replica.tracking, at, found, |cx, it| {
                self.continue_read(cx, replica, it)
            });
        }
        (self.batches.open, self.batches.sent, self.batches.reading) = (open, sent, reading);
    }

    /// A replica has sent the digests of a batch.
    pub(crate) fn digests_done<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &Replica,
        sender: Sender,
        reply: &DigestsDone<'_>,
        clients: &mut impl Responder,
    ) {
        let from = sender.from.node;
        let is_answered = |Batch { leader, followers, .. }: &Batch| {
            (leader.id, leader.to.node) == (reply.id, from) && followers.awaits(from, reply)
        };
        let sent = &mut self.batches.sent;
        let batch = sent.iter().position(is_answered).and_then(|at| sent.remove(at));
        let Some(Batch { mut followers, .. }) = batch else { return };
        self.batches.followers -= followers.len();
        followers.peer_wall = cx.clock_of_promise(sender.clock).latest;
        followers.compare(
            cx,
            &replica.tracking,
            from,
            reply,
            |_| true,
            |cx, it| self.continue_read(cx, replica, it),
        );
        answer_reads(cx, &mut followers, clients);
        self.batches.detach(cx, followers);
    }

    fn continue_read<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &Replica,
        ContinuedRead { origin, batch, read, found, .. }: ContinuedRead<'_>,
    ) {
        // A vote holds only within its topology.
        let found = found.filter(|_| batch.epoch == cx.network.topology.generation());
        let own_read = found.and_then(|record| {
            Some(OwnRead { record, basis: batch.basis?, expiry: batch.expiry?, as_of: read.as_of })
        });
        let mut begun = Begun::new(read.token, batch.namespace, batch.key(read), Goal::Read);
        (begun.followed_since, begun.own_read) = (Some(batch.began), own_read.as_ref());
        self.begin(cx, replica, &begun, read.flags, read.deadline, Some(origin));
    }
}

fn answer_reads<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    followers: &mut LocalReads,
    clients: &mut impl Responder,
) {
    let (namespace, answers) = (followers.namespace, followers.answers());
    followers.answer(cx, |cx, origin, &LocalRead { token, as_of, flags, wall, .. }, record| {
        assert!(2 * usize::from(answers) > REPLICAS_MAX, "a majority has the record");
        let version_only = flags.has(OperationFlags::VERSION_ONLY);
        let read = ChosenRead { namespace, token, record, as_of, wall, answers, version_only };
        answer_read(cx, origin, &read, &[], clients);
    });
}
