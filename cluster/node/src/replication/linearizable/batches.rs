//! Lets the reads of one loop iteration share a message, if this replica and one other make their majority.
//!
//! ```text
//! first read (leader)    -> an operation, which chooses the other replica -> a batch is open
//! later ones (followers) -> read here, added to a list of keys
//! end of the iteration   -> Digests -> DigestsDone -> the same digest: the record is chosen, and is the reply
//!                                                  -> otherwise, or after the hedge delay: an operation
//! ```
//! This changes no rule of the protocol: a digest is the reply to an ASK without a ballot, and a follower that becomes an
//! operation keeps none of its replies.
//!
//! Invariant: both replicas of a follower vote on its key, and have read a durable record after the follower arrived.

use std::collections::VecDeque;

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::PeerShard;
use annulus_cluster::linearizable::expiry::ExpiryView;
use annulus_cluster::linearizable::{Goal, Head};
use annulus_cluster::message::batch::{DigestsDone, REQUESTS_MAX};
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, NamespaceId, Timestamp, Value};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::Probe;
use annulus_net::wire::fields::OperationFlags;
use annulus_net::wire::operation::Get;

use crate::context::Context;
use crate::context::admission::WaitStage;
use crate::context::answer::Responder;
use crate::context::links::Lane;
use crate::context::peers::races::HEDGE_NANOS_MAX;
use crate::context::reply::Target;
use crate::context::timing::{Follower, Label};
use crate::metrics::Stage;
use crate::replication::batching::{BATCH_BYTES_MAX, BATCH_LEVEL, OPEN_MAX, Spares};
use crate::replication::linearizable::answer::{ChosenRead, answer_read};
use crate::replication::linearizable::{Begun, Keys};
use crate::replication::local_reads::{LocalRead, LocalReads};
use crate::replication::replica::Replica;
use crate::replication::voting;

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
    followers: Followers,
    /// No further read joins it.
    is_closed: bool,
}

#[derive(Debug, Default)]
struct Followers {
    /// Only the first one is timed. The others get its stages.
    reads: Vec<FollowingRead>,
    local: LocalReads,
}

#[derive(Debug)]
struct FollowingRead {
    follower: Follower,
    deadline: Instant,
    flags: OperationFlags,
    as_of: Timestamp,
    local: LocalRead,
    /// The other replica has the same record, and no expiry needs a ballot.
    is_chosen: bool,
}

/// The batches of a shard.
#[derive(Debug, Default)]
pub(super) struct ReadBatches {
    open: Vec<Batch>,
    /// In the order in which they were sent, which is also the order in which they are hedged.
    sent: VecDeque<Batch>,
    spares: Spares<Followers>,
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
        let unsent = self.open.iter().find(|it| !it.followers.reads.is_empty());
        unsent.map(|it| it.leader.began).or(self.sent.front().map(|it| it.leader.hedge_at))
    }

    /// Lets later reads follow one that has found its key in memory, and waits for a single other replica.
    #[inline]
    pub(super) fn open<D: Disk, R: Runtime>(&mut self, cx: &Context<D, R>, leader: Leader) {
        if self.open.len() < OPEN_MAX
            && cx.schema.level() >= BATCH_LEVEL
            && !cx.network.peers.is_splitting()
            && !voting::must_sync(cx)
        {
            self.open.push(Batch { leader, followers: Followers::default(), is_closed: false });
        }
    }

    /// A replica is lost, so no batch waits any longer.
    pub(super) fn hedge_all(&mut self, now: Instant) {
        self.open.iter_mut().chain(&mut self.sent).for_each(|it| it.leader.hedge_at = now);
    }

    /// Adds a read to an open batch. Returns the target if the read needs an operation of its own.
    #[inline]
    pub(super) fn join<'r, 's, D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        replica: &Replica,
        target: Target<'r, 's>,
        deadline: Instant,
        get: &Get<'_>,
    ) -> Option<Target<'r, 's>> {
        let Get { token, namespace, key, flags, .. } = *get;
        let Some(at) = self.find(cx, deadline, get) else { return Some(target) };
        let as_of = cx.as_of(&replica.tracking, token.partition(cx.map.partition_bits()));
        let Batch { leader, followers, is_closed } = &mut self.open[at];
        let probe = cx.store.probe(token, namespace, key, |record| {
            LocalReads::admits(record.as_ref()).then(|| {
                if followers.reads.is_empty() {
                    *followers = self.spares.take();
                    followers.local.begin(leader.id, leader.epoch, namespace);
                }
                followers.local.push(cx.memory(), token, key, record.as_ref())
            })
        });
        let Probe::Done(Some(local)) = probe else {
            // The key is looked up again. Closing the batch limits that cost where most keys are on disk.
            *is_closed = true;
            return Some(target);
        };
        let label = || Label::new("get", namespace, key);
        let follower = cx.timings.defer_follower(target, label);
        if followers.reads.is_empty() {
            cx.timings.track(&follower.origin, Stage::Replicas, label());
        }
        let is_chosen = false;
        followers.reads.push(FollowingRead { follower, deadline, flags, as_of, local, is_chosen });
        self.followers += 1;
        None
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
                && followers.reads.len() < REQUESTS_MAX
                && followers.local.bytes() < BATCH_BYTES_MAX
                && replicas.contains(&leader.to.node)
                && cx.network.peer_shard(leader.to.node, partition) == Some(leader.to)
        })?;
        (replicas.len() <= REPLICAS_MAX
            && topology.other_replicas(partition).is_none()
            && cx.served_namespace(topology.own(), get.namespace).is_some()
            && voting::votes_at_once(cx, epoch, get.token))
        .then_some(at)
    }

    /// Closes the open batches, and sends the keys of their followers.
    #[inline]
    fn send<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>) {
        for batch in self.open.drain(..).filter(|it| !it.followers.reads.is_empty()) {
            let message = batch.followers.local.message();
            cx.network.outbox.post_bytes(batch.leader.to, Lane::Foreground, message);
            self.sent.push_back(batch);
        }
    }
}

impl Keys {
    /// Sends the batches of this loop iteration, and ends those whose hedge delay has passed.
    #[inline]
    pub(super) fn turn_batches<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &Replica,
        clients: &mut impl Responder,
    ) {
        self.batches.send(cx);
        while let Some(batch) = self.batches.sent.pop_front_if(|it| it.leader.hedge_at <= cx.now) {
            self.end_batch(cx, replica, batch, clients);
        }
    }

    /// A replica has sent the digests of a batch.
    pub(in crate::replication) fn digests_done<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &Replica,
        from: NodeId,
        reply: &DigestsDone<'_>,
        clients: &mut impl Responder,
    ) {
        let is_answered = |Batch { leader, followers, .. }: &Batch| {
            (leader.id, leader.to.node) == (reply.id, from)
                && reply.has_count(followers.reads.len())
        };
        let sent = &mut self.batches.sent;
        let Some(mut batch) = sent.iter().position(is_answered).and_then(|at| sent.remove(at))
        else {
            return;
        };
        let (Leader { namespace, expiry, .. }, Followers { reads, local }) =
            (batch.leader, &mut batch.followers);
        for (read, theirs) in reads.iter_mut().zip(reply.digests()) {
            let expiring = local.record(namespace, &read.local).filter(|it| it.expiry_ms != 0);
            read.is_chosen = matches!(theirs, Ok(Some(it)) if it.digest == read.local.digest)
                && expiring.is_none_or(|it| expiry.is_decided(&Head::of(&it), cx.wall));
        }
        self.end_batch(cx, replica, batch, clients);
    }

    /// Answers the followers whose records are chosen, and begins an operation for each of the others.
    fn end_batch<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &Replica,
        Batch { leader, mut followers, .. }: Batch,
        clients: &mut impl Responder,
    ) {
        let Leader { namespace, began, .. } = leader;
        let Followers { reads, local } = &mut followers;
        let label = |read: &FollowingRead| Label::new("get", namespace, local.key(&read.local));
        let (first, others) = reads.split_first().expect("an empty batch is not sent");
        let timed = &first.follower.origin;
        cx.timings.waited(Some(timed), leader.to.node);
        let chosen = || others.iter().filter(|it| it.is_chosen);
        if let Some(read) = chosen().next() {
            cx.timings.finish_followers(timed, label(read), chosen().map(|it| &it.follower), None);
        }
        for read in others.iter().filter(|it| !it.is_chosen) {
            cx.timings.track_like(Some(timed), &read.follower.origin, label(read));
        }

        self.batches.followers -= reads.len();
        let mut answered = 0;
        for read in reads.drain(..) {
            let FollowingRead { follower: Follower { origin, .. }, deadline, flags, as_of, .. } =
                read;
            let token = read.local.token;
            if read.is_chosen {
                let version_only = flags.has(OperationFlags::VERSION_ONLY);
                let record = local.record(namespace, &read.local);
                let chosen = ChosenRead {
                    namespace,
                    token,
                    record,
                    as_of,
                    wall: cx.wall,
                    answers: 2,
                    version_only,
                };
                cx.watched.usage.get_mut().enter(namespace);
                answer_read(cx, origin, &chosen, &[], clients);
                answered += 1;
            } else {
                let (key, goal, value) = (local.key(&read.local), Goal::Read, Value::EMPTY);
                let begun = Begun {
                    token,
                    namespace,
                    key,
                    goal,
                    write: None,
                    value,
                    needed: 0,
                    followed_since: Some(began),
                };
                self.begin(cx, replica, &begun, flags, deadline, Some(origin));
            }
        }
        if answered > 0 {
            let nanos = cx.now.nanos_since(began);
            cx.admission.record_waits(WaitStage::Replicas, nanos, answered);
            cx.watched.usage.get_mut().enter(namespace);
            cx.count_reads(nanos, answered);
        }
        local.clear();
        self.batches.spares.give_back(followers);
    }
}
