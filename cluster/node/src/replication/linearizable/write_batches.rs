//! Lets the writes of one loop iteration share their messages, if this replica and one other make their majority.
//!
//! ```text
//! first write (leader)   -> an operation
//! later ones (followers) -> read here, ballot drawn and promised here, record built
//! end of the iteration   -> KeyPrepares -> KeyPromises -> the own log, KeyAccepts -> WriteDone -> reply
//!                                       -> anything else that decides: an operation, with a new ballot
//! ```
//! This file admits followers and records the replies, `votes.rs` counts them, and `advance.rs` acts on them.
//!
//! This changes no rule of the protocol. A follower is a round of a proposer whose own record turns out to be the
//! greatest, so its proposal can be built in advance. It is proposed only when another replica has promised the ballot
//! and has no newer record. A follower that becomes an operation keeps only the knowledge of what it has proposed.
//!
//! Invariant: a follower is the first in the queue of its key, and its version ends as a record or as a void. A batch
//! of `n` writes owns `2n` IDs: one for each write, and then one for each `KeyAccepts`.

mod advance;
mod votes;

use std::collections::VecDeque;
use std::ops::Range;

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::PeerShard;
use annulus_cluster::linearizable::once::{Earlier, is_in_time};
use annulus_cluster::linearizable::{Expect, Goal, Version, value};
use annulus_cluster::message::batch::{KeyPromises, REQUESTS_MAX};
use annulus_cluster::message::{KeyResult, PeerMessage, WriteResult};
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, Kind, NamespaceId, RecordRef, Timestamp, Token, Value};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::Probe;
use annulus_net::wire::fields::{OnceId, OperationFlags};
use annulus_net::wire::status::Status;

use self::votes::{OWN, Votes, WriteSet};
use crate::context::Context;
use crate::context::answer::Origin;
use crate::context::links::Lane;
use crate::context::reply::Target;
use crate::context::timing::{Follower, Label};
use crate::replication::batching::{
    BATCH_BYTES_MAX, BATCH_LEVEL, FOLLOWER_BYTES_MAX, OPEN_MAX, Spares,
};
use crate::replication::linearizable::operation::Write;
use crate::replication::linearizable::{Begun, Keys, Resend, Slot};
use crate::replication::voting;

#[derive(Debug)]
struct FollowingWrite {
    /// `None` once the write has left the batch.
    follower: Option<Follower>,
    /// Its place in the queue of its key.
    place: Slot,
    deadline: Instant,
    token: Token,
    goal: Goal,
    write: Write,
    /// The ballot and dot of its record.
    version: Version,
    /// Those of the record that it replaces; zero if there is none.
    stored: Version,
    /// The version that clients see of that record.
    base: Option<Version>,
    /// Set with the proposal: replicas promise this proposer's ballots up to this timestamp.
    until: Option<Timestamp>,
    kind: Kind,
    expiry_ms: u64,
    /// In the batch's `bytes`. The header of the stored value lies between the two.
    key: Range<usize>,
    value: Range<usize>,
}

impl FollowingWrite {
    #[inline]
    fn record<'a>(&self, namespace: NamespaceId, bytes: &'a [u8]) -> RecordRef<'a> {
        RecordRef {
            token: self.token,
            namespace,
            incarnation: 0,
            kind: self.kind,
            dot: self.version.1,
            timestamp: self.version.0,
            expiry_ms: self.expiry_ms,
            key: &bytes[self.key.clone()],
            value: Value::Whole(&bytes[self.key.end..self.value.end]),
        }
    }
}

/// What the writes of a batch have in common.
#[derive(Clone, Copy, Debug, Default)]
struct Route {
    namespace: NamespaceId,
    epoch: u32,
    /// The other replicas, by their position in [`Votes`]. `None` if it does not exist or is not connected.
    peers: [Option<PeerShard>; 2],
}

#[derive(Debug, Default)]
struct Batch {
    /// The first of its IDs, once it is sent.
    id: u64,
    route: Route,
    began: Instant,
    /// No write has an earlier deadline.
    deadline: Instant,
    writes: Vec<FollowingWrite>,
    /// The position of the write that is timed. The others get its stages.
    timed: usize,
    bytes: Vec<u8>,
    /// The writes of each `KeyAccepts`.
    proposals: Vec<WriteSet>,
    votes: Votes,
}

impl Batch {
    /// The position of the write with this ID. The ID of a `KeyAccepts` gives a position beyond the writes.
    fn position(&self, id: u64) -> Option<usize> {
        usize::try_from(id.checked_sub(self.id)?).ok().filter(|at| *at < 2 * self.writes.len())
    }

    fn writes_at(&self, at: usize) -> WriteSet {
        match at.checked_sub(self.writes.len()) {
            None => 1 << at,
            Some(at) => self.proposals.get(at).copied().unwrap_or(0),
        }
    }

    fn replica(&self, node: NodeId) -> Option<usize> {
        self.route.peers.iter().position(|peer| peer.is_some_and(|it| it.node == node))
    }

    fn origin(&self, at: usize) -> &Origin {
        &self.writes[at].follower.as_ref().expect("the write has not left").origin
    }

    fn label(&self, at: usize) -> Label {
        let write = &self.writes[at];
        label(write.write, self.route.namespace, &self.bytes[write.key.clone()])
    }
}

fn label(write: Write, namespace: NamespaceId, key: &[u8]) -> Label {
    Label::new(if write.is_put { "put" } else { "delete" }, namespace, key)
}

/// The batches of writes of a shard.
#[derive(Debug, Default)]
pub(super) struct WriteBatches {
    /// The ID of the latest write of this loop iteration that is an operation. Later writes may follow it.
    leader: Option<u64>,
    /// No further write joins a batch in this loop iteration.
    is_closed: bool,
    open: Vec<Batch>,
    /// In the order of their IDs.
    sent: VecDeque<Batch>,
    spares: Spares<Batch>,
    followers: usize,
    /// When a batch may next have something to do.
    due: Option<Instant>,
    /// Scratch space.
    buffer: Vec<u8>,
    tokens: Vec<Token>,
}

impl WriteBatches {
    /// The number of writes in all batches.
    #[inline]
    pub(super) fn followers(&self) -> usize {
        self.followers
    }

    #[inline]
    pub(super) fn next_timeout(&self) -> Option<Instant> {
        self.due
    }

    /// A write has begun as the operation `id`.
    #[inline]
    pub(super) fn lead<D: Disk, R: Runtime>(&mut self, cx: &Context<D, R>, id: u64) {
        self.leader = (cx.schema.level() >= BATCH_LEVEL).then_some(id);
    }

    /// The origin of the timed write of the batch that owns this ID.
    pub(super) fn origin_of(&self, id: u64) -> Option<&Origin> {
        let batch = &self.sent[self.find(id)?.0];
        Some(batch.origin(batch.timed))
    }

    /// The index of the batch that owns an ID, and the [position](Batch::position) of the ID.
    #[inline]
    fn find(&self, id: u64) -> Option<(usize, usize)> {
        let index = self.sent.partition_point(|batch| batch.id <= id).checked_sub(1)?;
        Some((index, self.sent[index].position(id)?))
    }

    /// The same for a reply, on which the batch acts at the end of the loop iteration.
    #[inline]
    fn find_for_reply(&mut self, now: Instant, id: u64) -> Option<(&mut Batch, usize)> {
        let (index, at) = self.find(id)?;
        self.due = Some(now);
        Some((&mut self.sent[index], at))
    }

    /// A replica has promised ballots of a batch.
    pub(super) fn promised<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        from: NodeId,
        reply: &KeyPromises,
    ) {
        if let Some((batch, 0)) = self.find_for_reply(cx.now, reply.id)
            && let Some(replica) = batch.replica(from)
        {
            cx.timings.waited(Some(batch.origin(batch.timed)), from);
            batch.votes.promised(replica, reply.promised);
        }
    }

    /// A replica has replied to one request for a promise.
    pub(super) fn handle_reply<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        from: NodeId,
        id: u64,
        ballot: Timestamp,
        result: &KeyResult<'_>,
    ) {
        let Some((batch, at)) = self.find_for_reply(cx.now, id) else { return };
        let write = batch.writes.get(at).filter(|it| it.version.0 == ballot);
        let Some((write, replica)) = write.zip(batch.replica(from)) else { return };
        let is_known = |it: &RecordRef<'_>| it.token == write.token && it.version() <= write.stored;
        match result {
            KeyResult::Shown { record, .. } if record.as_ref().is_none_or(is_known) => {
                batch.votes.promised(replica, 1 << at);
            }
            KeyResult::Shown { .. } => {
                batch.votes.overruled(1 << at);
            }
            KeyResult::Conflict(seen) => {
                // A timestamp too far ahead is passed when this clock has reached it.
                let _ = cx.store.clock_observe(*seen, cx.wall);
                let conflicts = batch.votes.overruled(1 << at).count_ones();
                cx.metrics.borrow_mut().counters.cas_conflicts += u64::from(conflicts);
                batch.votes.refused(replica, 1 << at);
            }
            KeyResult::Refused(_) => batch.votes.refused(replica, 1 << at),
        }
    }

    /// A replica has accepted or refused proposals. Returns the proposal to send again, if the replica is busy.
    pub(super) fn accepted(
        &mut self,
        now: Instant,
        from: NodeId,
        id: u64,
        result: WriteResult,
    ) -> Option<Resend> {
        let (batch, at) = self.find_for_reply(now, id)?;
        let (replica, writes) = (batch.replica(from)?, batch.writes_at(at));
        match (result, batch.writes.get(at)) {
            (WriteResult::Durable, _) => batch.votes.accepted(replica, writes),
            (WriteResult::Refused(status, _), Some(write)) if status == Status::BUSY.0 => {
                let is_awaited = batch.votes.awaited_from(replica) & writes != 0;
                return is_awaited.then(|| Resend::new(now, id, from, write.version.0));
            }
            (WriteResult::Accepted(_) | WriteResult::Refused(..), _) => {
                batch.votes.refused(replica, writes);
            }
        }
        None
    }

    /// Sends a proposal again, if it still lacks the vote of the replica.
    pub(super) fn resend<D: Disk, R: Runtime>(&self, cx: &mut Context<D, R>, id: u64, to: NodeId) {
        let Some((index, at)) = self.find(id) else { return };
        let batch = &self.sent[index];
        let Route { namespace, epoch, peers } = batch.route;
        if let Some(replica) = batch.replica(to)
            && batch.votes.awaited_from(replica) & 1 << at != 0
            && let Some((peer, until)) = peers[replica].zip(batch.writes[at].until)
        {
            let record = batch.writes[at].record(namespace, &batch.bytes);
            let message = PeerMessage::KeyAccept { id, epoch, until, record };
            cx.network.post(peer, Lane::Foreground, &message);
        }
    }

    /// The proposals of a `KeyAccepts` are durable on this shard, or will not be known to be.
    pub(super) fn logged(&mut self, now: Instant, id: u64, is_durable: bool) {
        let Some((batch, at)) = self.find_for_reply(now, id) else { return };
        let writes = batch.writes_at(at);
        match is_durable {
            true => batch.votes.accepted(OWN, writes),
            false => batch.votes.refused(OWN, writes),
        }
    }

    /// A node cannot be reached or has restarted.
    pub(super) fn replica_lost(&mut self, now: Instant, node: NodeId) {
        for batch in self.open.iter_mut().chain(&mut self.sent) {
            if let Some(replica) = batch.replica(node) {
                batch.route.peers[replica] = None;
                batch.votes.replica_lost(replica);
                self.due = Some(now);
            }
        }
    }

    /// The index of an open batch that a write may join, which may be a new one.
    #[inline]
    fn find_open<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        token: Token,
        namespace: NamespaceId,
    ) -> Option<usize> {
        let (topology, partition) =
            (&cx.network.topology, token.partition(cx.map.partition_bits()));
        let (own, epoch) = (topology.own(), topology.generation());
        let mut others = topology.replicas(partition).iter().filter(|node| **node != own);
        let mut next_peer = || cx.network.peer_shard(*others.next()?, partition);
        let peers = [next_peer(), next_peer()];
        if others.next().is_some()
            || topology.other_replicas(partition).is_some()
            || voting::check(cx, epoch, token).is_err()
        {
            return None;
        }
        let found = self.open.iter().rposition(|Batch { route, writes, bytes, .. }| {
            (route.namespace, route.epoch) == (namespace, epoch)
                && (route.peers == peers || route.peers == [peers[1], peers[0]])
                && writes.len() < REQUESTS_MAX
                && bytes.len() < BATCH_BYTES_MAX
        });
        found.or_else(|| self.open(cx, Route { namespace, epoch, peers }))
    }

    fn open<D: Disk, R: Runtime>(&mut self, cx: &Context<D, R>, route: Route) -> Option<usize> {
        if self.open.len() == OPEN_MAX
            || route.peers == [None; 2]
            || cx.network.peers.is_splitting()
            || voting::must_sync(cx)
            || cx.served_namespace(cx.network.topology.own(), route.namespace).is_none()
            || cx.pauses().has_interrupted(cx.now, cx.now)
        {
            return None;
        }
        let mut batch = self.spares.take();
        (batch.route, batch.began, batch.deadline) = (route, cx.now, Instant(u64::MAX));
        (batch.timed, batch.votes) = (0, Votes::default());
        for replica in (0..OWN).filter(|at| route.peers[*at].is_none()) {
            batch.votes.replica_lost(replica);
        }
        self.open.push(batch);
        self.due = Some(cx.now);
        Some(self.open.len() - 1)
    }
}

impl Keys {
    /// Adds a write to a batch. Returns the target if the write needs an operation of its own.
    #[inline]
    pub(super) fn follow_write<'r, 's, D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        target: Target<'r, 's>,
        deadline: Instant,
        begun: &Begun<'_>,
        flags: OperationFlags,
    ) -> Option<Target<'r, 's>> {
        let Begun { token, namespace, key, goal, write, needed, .. } = *begun;
        let (Some(leader), Some(write), Goal::Write(expect, once)) =
            (self.write_batches.leader, write, goal)
        else {
            return Some(target);
        };
        // Otherwise this write could overtake it.
        if let Some(slot) = self.operations.find(leader) {
            self.join_queue_at_once(cx.moment(), slot);
        }
        if self.write_batches.is_closed
            || needed > 0
            || flags.has(OperationFlags::TRACE)
            || key.len() + begun.value.len() > FOLLOWER_BYTES_MAX
            || deadline <= cx.now
            || self.queues.contains(token)
            // A reserved key needs only one round.
            || self.recent.remove_unless_reserved(token, Timestamp::new(cx.wall, 0))
        {
            return Some(target);
        }
        let Some(index) = self.write_batches.find_open(cx, token, namespace) else {
            return Some(target);
        };
        if !self.read_base(cx, begun, expect, once) {
            return Some(target);
        }
        let head = self.contents.accepted.head;
        let stored = head.map(|it| it.stored).unwrap_or_default();
        let Some(version) = self.draw_promised_version(cx, token, stored.0, once) else {
            return Some(target);
        };

        let WriteBatches { open, buffer, followers, .. } = &mut self.write_batches;
        let (batch, memory) = (&mut open[index], &mut self.contents.memory);
        memory.add(once, version);
        let no_value = write.is_put.then_some(&[][..]);
        let (kind, expiry_ms) =
            value::store_into(no_value, write.expiry_ms, version, memory, buffer);
        let key_start = batch.bytes.len();
        batch.bytes.extend_from_slice(key);
        batch.bytes.extend_from_slice(buffer);
        let value_start = batch.bytes.len();
        begun.value.copy_to(&mut batch.bytes);

        let mut follower = cx.timings.defer_follower(target, || label(write, namespace, key));
        if batch.writes.is_empty() {
            cx.timings.track_like(None, &mut follower, label(write, namespace, key));
        }
        batch.votes.add(batch.writes.len());
        batch.deadline = batch.deadline.min(deadline);
        batch.writes.push(FollowingWrite {
            follower: Some(follower),
            place: self.queues.hold(token),
            deadline,
            token,
            goal,
            write,
            version,
            stored,
            base: head.map(|it| it.version),
            until: None,
            kind,
            expiry_ms,
            key: key_start..key_start + key.len(),
            value: value_start..batch.bytes.len(),
        });
        *followers += 1;
        None
    }

    /// Reads the own record of a key into `contents`. Returns whether it was in memory, and the write may replace it
    /// however long the promises take.
    #[inline]
    fn read_base<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        &Begun { token, namespace, key, .. }: &Begun<'_>,
        expect: Expect,
        once: Option<OnceId>,
    ) -> bool {
        let read = |it: Option<RecordRef<'_>>| self.contents.read(Timestamp::ZERO, it.as_ref());
        if cx.store.is_settling(token)
            || !matches!(cx.store.probe(token, namespace, key, read), Probe::Done(true))
        {
            return false;
        }
        let head = self.contents.accepted.head.as_ref();
        let may_expire = head.is_some_and(|it| it.expiry_ms != 0 && it.is_live(cx.wall));
        (expect == Expect::Always || (!may_expire && expect.holds(head, cx.wall)))
            && once.is_none_or(|once| self.contents.memory.earlier(once) == Earlier::Never)
    }

    /// Draws a version above the record that was just read, and promises its ballot here.
    #[inline]
    fn draw_promised_version<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        token: Token,
        stored: Timestamp,
        once: Option<OnceId>,
    ) -> Option<Version> {
        let version = cx.store.reserve_version(token, cx.wall).ok()?;
        let (ballot, mut promises) = (version.0, self.promises.borrow_mut());
        let is_promised = matches!(cx.store.ceiling_above(ballot, cx.wall), Ok(None))
            && ballot > stored
            && once.is_none_or(|once| is_in_time(once, ballot))
            && promises.prepare(token, ballot, cx.network.topology.own()).is_ok()
            && promises.grant(token, ballot);
        if !is_promised {
            cx.store.void_reserved(token, version);
            // The next write would probably fail too, and each void costs a log record.
            self.write_batches.is_closed = true;
        }
        is_promised.then_some(version)
    }
}
