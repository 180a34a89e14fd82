//! Runs the first attempt of writes whose majority is this replica and one other. The writes of one loop iteration share
//! their messages.
//!
//! ```text
//! a write     -> ballot drawn and promised here; record built when the own one is read, perhaps from disk
//! one round   -> KeyOffers -> WriteDone -> the own log -> a second durable copy -> reply
//! two rounds  -> KeyPrepares -> KeyPromises -> the own log, KeyAccepts -> WriteDone -> reply
//!             -> anything else that decides: an operation, with a new ballot
//! ```
//! Two rounds are only for *followers*: the first such write of an iteration is an operation. The keys may have different
//! replicas: each node gets one message with its share. A [`BatchProposer`] makes the decisions. This file admits writes and
//! passes replies on, `build.rs` builds their records, and `offer.rs` and `advance.rs` act.
//!
//! Invariant: a write of a batch is the first in the queue of its key, and its version ends as a record or as a void.

mod advance;
mod build;
mod message;
mod offer;

use std::collections::VecDeque;
use std::ops::Range;

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::{Basis, PeerShard};
use annulus_cluster::internal::KeyToken;
use annulus_cluster::internal::{
    BatchProposer, BatchedWrite, ClockRange, IDS_PER_WRITE, Rounds, WriteSet, positions,
    starts_too_early,
};
use annulus_cluster::linearizable::{Expect, Goal, value};
use annulus_cluster::message::batch::{KeyPromises, REQUESTS_MAX};
use annulus_cluster::message::{KeyResult, PeerMessage, WriteResult};
use annulus_engine::disk::Disk;
use annulus_engine::log::Lsn;
use annulus_engine::model::{
    Instant, Kind, NamespaceId, RecordRef, Timestamp, Token, Value, WallMicros,
};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::{Found, Probe};
use annulus_net::wire::fields::OperationFlags;
use annulus_net::wire::status::Status;

use self::build::{OwnRecord, reads_value};
use self::message::BatchMessage;
use self::offer::choose_rounds;
use crate::accounting::timing::{Follower, Label};
use crate::context::done::Reader;
use crate::context::{Context, Network, TASKS_MAX};
use crate::delivery::answer::{Origin, Sender};
use crate::delivery::reply::Target;
use crate::metadata::upgrade::Feature;
use crate::metrics::Stage;
use crate::peers::links::Lane;
use crate::replica::{Replica, basis, voting};
use crate::requests::batching::{BATCH_BYTES_MAX, FOLLOWER_BYTES_MAX, OPEN_MAX, Spares};
use crate::requests::linearizable::offers::has_only_forgotten;
use crate::requests::linearizable::operation::{Increment, Write};
use crate::requests::linearizable::{Begun, Paxos, Resend, Slot};

/// Bytes of the header of a value that remembers only its own idempotency key.
const HEADER_WITH_ID_SIZE: usize = 17;

#[derive(Debug)]
struct FollowingWrite {
    /// `None` once the write has left the batch.
    follower: Option<Follower>,
    /// Its place in the queue of its key.
    place: Slot,
    key_token: KeyToken,
    goal: Goal,
    write: Write,
    add: Option<Increment>,
    kind: Kind,
    expiry_ms: u64,
    /// Set with the record, if that starts a TTL or depends on a value with a TTL: the own clock that has decided.
    ttl_start: Option<WallMicros>,
    /// In the batch's `bytes`. The stored value begins at `header`, and ends with the client's value or the sum.
    key: Range<usize>,
    header: usize,
    value: Range<usize>,
}

#[inline]
fn record<'a>(
    write: &BatchedWrite<FollowingWrite>,
    route: &Route,
    bytes: &'a [u8],
) -> RecordRef<'a> {
    let FollowingWrite { kind, expiry_ms, ref key, header, ref value, .. } = write.payload;
    let (key, value) = (&bytes[key.clone()], Value::Whole(&bytes[header..value.end]));
    let (token, namespace, (timestamp, dot)) = (write.token, route.namespace, write.version);
    RecordRef { token, namespace, incarnation: 0, kind, dot, timestamp, expiry_ms, key, value }
}

/// What the writes of a batch have in common.
#[derive(Clone, Copy, Debug, Default)]
struct Route {
    namespace: NamespaceId,
    epoch: u32,
}

#[derive(Debug, Default)]
struct Batch {
    proposer: BatchProposer<FollowingWrite>,
    route: Route,
    /// The other replicas of all writes, with one shard of each node. Those that are lost are removed.
    peers: Vec<PeerShard>,
    /// A replica is lost, and has no vote on a further write.
    is_closed: bool,
    /// From before the reads of all own records.
    basis: Option<Basis>,
    /// Its offers wait until the log is durable up to this ceiling.
    ceiling: Option<Lsn>,
    /// A task waits for that.
    is_ceiling_awaited: bool,
    began: Instant,
    bytes: Vec<u8>,
    /// The writes that start a TTL, and the earliest of those starts.
    new_ttls: Option<(WriteSet, WallMicros)>,
    /// The writes that depend on a value with a TTL, and the earliest of those expiry times, in milliseconds.
    live_ttls: Option<(WriteSet, u64)>,
    /// The latest clock of a promise.
    latest_clock: WallMicros,
}

impl Batch {
    /// To be called before each promise. Only an operation can start a TTL at another time than that of the own clock.
    #[inline]
    fn note_clock(&mut self, clock: ClockRange) {
        if let Some((writes, _)) = self.new_ttls.filter(|it| starts_too_early(it.1, clock.latest)) {
            self.proposer.withdraw(writes);
        }
        self.latest_clock = self.latest_clock.max(clock.latest);
        self.withdraw_expired();
    }

    /// Only an operation can decide on a value that has expired by the clock of a promise.
    #[inline]
    fn withdraw_expired(&mut self) {
        if let Some((writes, _)) = self.live_ttls.filter(|it| it.1 <= self.latest_clock.as_millis())
        {
            self.proposer.withdraw(writes);
        }
    }

    /// Of the writes that have not left, only the first is timed. The others get its stages.
    fn timed(&self, writes: WriteSet) -> Option<&Origin> {
        Some(&self.proposer.writes[positions(writes).next()?].payload.follower.as_ref()?.origin)
    }

    fn label(&self, at: usize) -> Label {
        let write = &self.proposer.writes[at].payload;
        label(write.write, self.route.namespace, &self.bytes[write.key.clone()])
    }
}

fn label(write: Write, namespace: NamespaceId, key: &[u8]) -> Label {
    Label::new(if write.is_put { "put" } else { "delete" }, namespace, key)
}

/// The batches of writes of a shard.
#[derive(Debug, Default)]
pub(super) struct WriteBatches {
    /// A write of this loop iteration is an operation. Later writes may follow it in two rounds.
    has_leader: bool,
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
    message: BatchMessage,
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

    /// A write has begun as an operation.
    #[inline]
    pub(super) fn lead<D: Disk, R: Runtime>(&mut self, cx: &Context<D, R>) {
        self.has_leader = cx.schema.has(Feature::Batches);
    }

    /// The origin of the timed write of the batch that owns this ID.
    pub(super) fn origin_of(&self, id: u64) -> Option<&Origin> {
        let batch = &self.sent[self.find(id)?.0];
        batch.timed(batch.proposer.remaining())
    }

    /// The index of the batch that owns an ID, and the [position](BatchProposer::position) of the ID.
    #[inline]
    fn find(&self, id: u64) -> Option<(usize, usize)> {
        let index = self.sent.partition_point(|batch| batch.proposer.id <= id).checked_sub(1)?;
        Some((index, self.sent[index].proposer.position(id)?))
    }

    /// The same for a reply, on which the batch acts at the end of the loop iteration.
    #[inline]
    fn find_for_reply(&mut self, now: Instant, id: u64) -> Option<(&mut Batch, usize)> {
        let (index, at) = self.find(id)?;
        self.due = Some(now);
        Some((&mut self.sent[index], at))
    }

    /// A replica is about to promise a ballot of the batch that owns this ID.
    pub(super) fn note_clock(&mut self, id: u64, clock: ClockRange) {
        if let Some((index, _)) = self.find(id) {
            self.sent[index].note_clock(clock);
        }
    }

    /// A replica has replied to one request for a promise, or declined an offer.
    pub(super) fn handle_reply<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        from: NodeId,
        id: u64,
        ballot: Timestamp,
        result: &KeyResult<'_>,
    ) {
        let Some((batch, at)) = self.find_for_reply(cx.now, id) else { return };
        let is_overruled = match batch.proposer.rounds() {
            Rounds::Two => batch.proposer.handle_reply(from, at, ballot, result),
            Rounds::One => {
                let is_conflict = matches!(result, KeyResult::Conflict(_));
                batch.proposer.declined(from, at, is_conflict, batch.began, cx.now);
                is_conflict
            }
        };
        if let KeyResult::Conflict(seen) = result {
            // A timestamp too far ahead is passed when this clock has reached it.
            let _ = cx.store.clock_observe(*seen, cx.wall);
            cx.metrics.borrow_mut().counters.cas_conflicts += u64::from(is_overruled);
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
        // Only a write with an idempotency key is certain to recognize its proposal in another round.
        if matches!(result, WriteResult::Refused(it, _) if it == Status::CONDITION_FALSE.0)
            && batch
                .proposer
                .writes
                .get(at)
                .is_some_and(|it| matches!(it.payload.goal, Goal::Write(_, Some(_))))
        {
            batch.proposer.abandon(at);
        }
        Some(Resend::new(now, id, from, batch.proposer.accepted(from, at, result)?))
    }

    /// Sends a proposal again, if it still lacks the vote of the replica.
    pub(super) fn resend(&mut self, network: &mut Network, id: u64, to: NodeId) {
        let Some((index, at)) = self.find(id) else { return };
        let Batch { proposer, route, peers, bytes, .. } = &mut self.sent[index];
        if let Some(write @ &BatchedWrite { until: Some(until), .. }) =
            proposer.awaited_from(to, at)
            && let Some(&peer) = peers.iter().find(|it| it.node == to)
        {
            let (epoch, record) = (route.epoch, record(write, route, bytes));
            let message = PeerMessage::KeyAccept { id, epoch, until, record };
            network.post(peer, Lane::Foreground, &message);
        }
    }

    /// A node cannot be reached or has restarted.
    pub(super) fn replica_lost(&mut self, now: Instant, node: NodeId) {
        for Batch { proposer, peers, is_closed, .. } in self.open.iter_mut().chain(&mut self.sent) {
            peers.retain(|it| it.node != node);
            *is_closed = true;
            proposer.replica_lost(node);
            self.due = Some(now);
        }
    }

    /// The ceiling of the batch that owns this ID is durable, or the log has failed.
    pub(super) fn ceiling_synced(&mut self, now: Instant, id: u64, is_synced: bool) {
        if let Some((batch, _)) = self.find_for_reply(now, id).filter(|_| !is_synced) {
            batch.proposer.withdraw(WriteSet::MAX);
        }
    }

    /// The shard was reopened, so the ballots of the batches are from an earlier boot epoch.
    pub(super) fn withdraw_unsent(&mut self, now: Instant) {
        for batch in self.open.iter_mut().chain(&mut self.sent) {
            batch.proposer.withdraw(WriteSet::MAX);
            self.due = Some(now);
        }
    }

    /// The older writes that are neither offered nor proposed leave their batches.
    pub(super) fn withdraw_begun_before(&mut self, time: Instant) {
        for batch in self.sent.iter_mut().filter(|it| it.began < time) {
            batch.proposer.withdraw(WriteSet::MAX);
            self.due = Some(time);
        }
    }

    /// The index of an open batch that a write may join, which may be a new one, and the write's other replicas. A replica
    /// is `None` if it does not exist or is not connected.
    #[inline]
    fn find_open<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        token: Token,
        namespace: NamespaceId,
        may_offer: bool,
    ) -> Option<(usize, [Option<PeerShard>; 2])> {
        let (topology, partition) =
            (&cx.network.topology, token.partition(cx.map.partition_bits()));
        let (own, epoch) = (topology.own(), topology.generation());
        let mut others = topology.replicas(partition).iter().filter(|node| **node != own);
        let mut next_peer = || cx.network.peer_shard(*others.next()?, partition);
        let peers = [next_peer(), next_peer()];
        if others.next().is_some()
            || peers == [None; 2]
            || topology.other_replicas(partition).is_some()
            || voting::check(cx, epoch, token).is_err()
        {
            return None;
        }
        let rounds = if may_offer { choose_rounds(cx, token, peers) } else { Rounds::Two };
        if rounds == Rounds::Two && !self.has_leader {
            return None;
        }
        let found = self.open.iter().rposition(|batch| {
            let is_other_shard = |known: &PeerShard| {
                peers.iter().flatten().any(|it| it.node == known.node && it.shard != known.shard)
            };
            (batch.route.namespace, batch.route.epoch) == (namespace, epoch)
                && batch.proposer.rounds() == rounds
                && batch.proposer.writes.len() < REQUESTS_MAX
                && batch.bytes.len() < BATCH_BYTES_MAX
                && !batch.is_closed
                && !batch.peers.iter().any(is_other_shard)
        });
        Some((found.or_else(|| self.open(cx, Route { namespace, epoch }, rounds))?, peers))
    }

    fn open<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        route: Route,
        rounds: Rounds,
    ) -> Option<usize> {
        if self.open.len() == OPEN_MAX
            || cx.network.peers.is_splitting()
            || voting::must_sync(cx)
            || cx.served_namespace(cx.network.topology.own(), route.namespace).is_none()
            || cx.pauses().has_interrupted(cx.now, cx.now)
        {
            return None;
        }
        let mut batch = self.spares.take();
        (batch.route, batch.began, batch.new_ttls) = (route, cx.now, None);
        (batch.is_closed, batch.ceiling, batch.is_ceiling_awaited) = (false, None, false);
        (batch.live_ttls, batch.latest_clock) = (None, WallMicros(0));
        batch.bytes.clear();
        batch.peers.clear();
        batch.proposer.reset(cx.network.topology.own(), rounds);
        self.open.push(batch);
        self.due = Some(cx.now);
        Some(self.open.len() - 1)
    }
}

impl Paxos {
    /// A replica has promised ballots of a batch, or has taken some of a set of offers.
    pub(crate) fn promised<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        sender: Sender,
        reply: &KeyPromises,
    ) {
        let from = sender.from.node;
        let Some((batch, at)) = self.write_batches.find_for_reply(cx.now, reply.id) else { return };
        cx.timings.waited(batch.timed(batch.proposer.remaining()), from);
        if at == 0 {
            batch.note_clock(cx.clock_of_promise(sender.clock));
            batch.proposer.promised(from, reply.promised);
        } else {
            batch.proposer.took_offers(from, at, reply.promised);
        }
    }

    /// The own record of a write was read from disk, or `None` if that has failed.
    pub(crate) fn batched_write_read<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        id: u64,
        found: Option<&Found>,
    ) {
        let WriteBatches { open, sent, buffer, due, .. } = &mut self.write_batches;
        let mut all = open.iter_mut().chain(sent.iter_mut().rev());
        let Some((at, batch)) = all.find_map(|it| Some((it.proposer.position(id)?, it))) else {
            return;
        };
        *due = Some(cx.now);
        cx.timings.waited(batch.timed(batch.proposer.remaining()), Stage::Disk);
        let FollowingWrite { ref goal, ref add, .. } = batch.proposer.writes[at].payload;
        let contents = &mut self.contents;
        match found.and_then(|it| OwnRecord::read(cx, goal, add, it.record().as_ref(), contents)) {
            Some(own) => batch.build(at, own, contents, buffer),
            None => _ = batch.proposer.withdraw(1 << at),
        }
    }

    /// Adds a write to a batch and takes its target, unless the write needs an operation of its own.
    #[inline]
    pub(super) fn follow_write<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        replica: &Replica,
        target: &mut Option<Target<'_, '_>>,
        deadline: Instant,
        begun: &Begun<'_>,
        flags: OperationFlags,
    ) -> Option<()> {
        let Begun { token, key_token, namespace, key, ref goal, .. } = *begun;
        let Goal::Write(expect, once) = *goal else { unreachable!("it is a write") };
        let is_add = flags.has(OperationFlags::ADD);
        if self.write_batches.is_closed
            || begun.needed > 0
            || flags.has(OperationFlags::TRACE)
            // Only an operation can give an ADD an idempotency key.
            || (is_add && once.is_none())
            || once.is_some_and(|it| cx.is_key_early(it))
            // A write that leaves its batch keeps no other flag.
            || (flags.has(OperationFlags::REPEATED) && expect == Expect::Absent)
            || key.len() + begun.value.len() > FOLLOWER_BYTES_MAX
            || deadline <= cx.now
            || self.queues.contains(key_token)
            || (begun.write?.expiry.ttl_ms > 0 && cx.expiry_view().is_clock_unchecked)
            // A reserved key needs only one round.
            || self.recent.remove_unless_reserved(key_token, Timestamp::new(cx.wall, 0))
        {
            return None;
        }
        let (write, may_offer) = (begun.write?, !self.open_offers.is_full());
        let (index, others) = self.write_batches.find_open(cx, token, namespace, may_offer)?;
        if voting::is_settling(cx, token, namespace, key) {
            return None;
        }
        let add = is_add.then(|| Increment::new(begun.value, write.expiry, once));
        let rounds = self.write_batches.open[index].proposer.rounds();
        let is_blind = rounds == Rounds::One && !reads_value(goal, is_add);
        // The ballot will be later than the clock.
        let forgotten = || self.promises.borrow().forgotten_at(cx.store.clock_last());
        let skips_tables =
            || is_blind && has_only_forgotten(cx, token, namespace, key, forgotten());
        let mut read = |it: Option<RecordRef<'_>>| {
            OwnRecord::read(cx, goal, &add, it.as_ref(), &mut self.contents)
        };
        let own = cx.store.probe_unless(token, namespace, key, skips_tables, &mut read);
        let own = match own.unwrap_or_else(|| Probe::Done(read(None))) {
            Probe::Done(own) => Ok(own?),
            Probe::Pending(read) if cx.tasks.len() < TASKS_MAX => Err(read),
            Probe::Pending(_) => return None,
        };
        let version = cx.store.reserve_version(token, cx.wall).ok()?;
        let mut promises = self.promises.borrow_mut();
        let ceiling = cx.store.ceiling_above(version.0, cx.wall);
        if !matches!((&ceiling, rounds), (Ok(None), _) | (Ok(_), Rounds::One))
            || promises.prepare(key_token, version.0, cx.network.topology.own()).is_err()
            || !promises.grant(key_token, version.0)
        {
            cx.store.void_reserved(token, version);
            // The next write would probably fail too, and each void costs a log record.
            self.write_batches.is_closed = true;
            return None;
        }
        let WriteBatches { open, buffer, followers, .. } = &mut self.write_batches;
        if let Ok(Some(lsn)) = ceiling {
            open[index].ceiling = Some(lsn);
        }
        let Batch { proposer, peers, bytes, basis, new_ttls, .. } = &mut open[index];
        let target = target.take().expect("the write has not begun");
        let mut follower = cx.timings.defer_follower(target, || label(write, namespace, key));
        if proposer.writes.is_empty() {
            proposer.id = self.operations.skip_ids((IDS_PER_WRITE * REQUESTS_MAX) as u64);
            *basis = basis::take(cx, &replica.tracking);
            cx.timings.track_like(None, &mut follower, label(write, namespace, key));
        }
        bytes.extend_from_slice(key);
        let key = bytes.len() - key.len()..bytes.len();
        // The usual header fits before the value.
        let room = if once.is_some() { HEADER_WITH_ID_SIZE } else { value::PLAIN_HEADER.len() };
        bytes.resize(key.end + room, 0);
        begun.value.copy_to(bytes);
        let value = key.end + room..bytes.len();
        let (place, follower, goal) = (self.queues.hold(key_token), Some(follower), *goal);
        let (kind, expiry_ms, ttl_start, header) = (Kind::Delete, 0, None, value.start);
        let payload = FollowingWrite {
            follower,
            place,
            key_token,
            goal,
            write,
            add,
            kind,
            expiry_ms,
            ttl_start,
            key,
            header,
            value,
        };
        let at = proposer.push(token, others.map(|it| Some(it?.node)), version, deadline, payload);
        for peer in others.into_iter().flatten() {
            if !peers.contains(&peer) {
                peers.push(peer);
            }
        }
        if let Some(start) = write.expiry.start() {
            let (writes, earliest) = new_ttls.unwrap_or((0, start));
            *new_ttls = Some((writes | 1 << at, earliest.min(start)));
        }
        match own {
            Ok(own) => open[index].build(at, own, &mut self.contents, buffer),
            Err(mut read) => {
                // If the condition is false, an operation reads the key again.
                if expect != Expect::Always {
                    read.keep_in_cache();
                }
                cx.tasks.read(&cx.store, read, Reader::BatchedWrite(proposer.id + at as u64));
            }
        }
        *followers += 1;
        Some(())
    }
}
