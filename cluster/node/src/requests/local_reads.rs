//! The followers of a batch of reads, `lww` or linearizable. Each is read here at once, and one message requests the
//! digests of all of them. A follower is answered when a quorum has its local record. Otherwise it *continues* as an
//! operation of its own. The caller provides the quorum rule, that operation and the form of the answer.
//!
//! A follower that needs the disk stays in its batch, and is compared when its record arrives (`disk.rs`).
//!
//! Invariant: a waiting follower with a record has that of every replica in `replied`, and each of those was read after
//! the follower arrived. Every follower is answered or continues. Large values are charged to the shard.

mod disk;

use std::ops::Range;

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::{Basis, PeerShard, Tracking};
use annulus_cluster::coordinator::digest;
use annulus_cluster::coordinator::read::NOTHING_NEW;
use annulus_cluster::linearizable::expiry::ExpiryView;
use annulus_cluster::linearizable::{Head, Version};
use annulus_cluster::message::batch::{Digests, DigestsDone, KeyDigest};
use annulus_engine::disk::Disk;
use annulus_engine::model::{
    Instant, Kind, NamespaceId, RecordRef, Timestamp, Token, Value, WallMicros,
};
use annulus_engine::runtime::Runtime;
use annulus_net::server_connection::{Charge, Purpose};
use annulus_net::wire::fields::OperationFlags;
use annulus_net::wire::operation::Get;
use smallvec::SmallVec;

use crate::accounting::timing::{Follower, Label, Timings, TrackingId};
use crate::context::Context;
use crate::context::admission::WaitStage;
use crate::context::memory::UNCHARGED_VALUE_SIZE;
use crate::delivery::answer::Origin;
use crate::delivery::reply::Target;
use crate::replica::basis;
use crate::requests::batching::{BATCH_BYTES_MAX, FOLLOWER_BYTES_MAX};

pub(super) use self::disk::{ReadingBatches, next_disk_check};

/// The followers of one batch. The buffers are reused.
#[derive(Debug, Default)]
pub(crate) struct LocalReads {
    /// Of the leader.
    pub(super) id: u64,
    /// From before the first follower was read.
    pub(super) basis: Option<Basis>,
    /// If the caller sets it, a follower continues whose TTL it leaves to a ballot.
    pub(super) expiry: Option<ExpiryView>,
    /// With `expiry`: the clock of the replica that has replied.
    pub(super) peer_wall: WallMicros,
    pub(crate) namespace: NamespaceId,
    /// The topology generation.
    pub(crate) epoch: u32,
    pub(crate) began: Instant,
    /// The request whose stages the followers get. Unless the caller sets it, it is the first follower.
    pub(crate) timed: Option<TrackingId>,
    /// The encoded request for the digests, in the order of `reads`.
    pub(crate) message: Vec<u8>,
    reads: Vec<LocalRead>,
    replied: SmallVec<NodeId, 4>,
    values: Vec<u8>,
    memory: Charge,
    /// The followers that wait for the disk.
    reading: usize,
    /// While there are any, the replies of `replied`, one after the other.
    digests: Vec<Option<KeyDigest>>,
    /// No quorum will be reached.
    is_released: bool,
}

/// A follower and its local record.
#[derive(Debug)]
pub(crate) struct LocalRead {
    pub(crate) token: Token,
    pub(crate) deadline: Instant,
    pub(super) flags: OperationFlags,
    /// The greatest of the replicas that have the same digest.
    pub(crate) as_of: Timestamp,
    /// The clock at which its TTL was checked.
    pub(super) wall: WallMicros,
    /// `None` once it is answered or continues.
    follower: Option<Follower>,
    /// Its record is not known yet.
    is_reading: bool,
    /// In `message`.
    key: Range<usize>,
    /// `None` if there is no record. The remaining fields are then zero or empty.
    kind: Option<Kind>,
    digest: u64,
    version: Version,
    expiry_ms: u64,
    /// In `values`.
    value: Range<usize>,
}

/// A follower that leaves its batch without an answer.
pub(crate) struct ContinuedRead<'a> {
    pub(crate) origin: Origin,
    pub(crate) batch: &'a LocalReads,
    pub(crate) read: &'a LocalRead,
    /// The result of its local read, unless that has failed or is late.
    pub(crate) found: Option<Option<RecordRef<'a>>>,
    /// The digest with which a replica has replied.
    pub(crate) known: Option<(NodeId, KeyDigest)>,
}

impl LocalReads {
    /// Whether a batch may keep this record.
    #[inline]
    pub(super) fn admits(record: Option<&RecordRef<'_>>) -> bool {
        record.is_none_or(|it| it.kind != Kind::Siblings && it.value.len() <= FOLLOWER_BYTES_MAX)
    }

    /// Begins the batch that follows the read `id`.
    pub(crate) fn begin(&mut self, now: Instant, id: u64, epoch: u32, namespace: NamespaceId) {
        assert!(self.message.is_empty(), "the previous batch has ended");
        (self.id, self.namespace, self.began, self.timed) = (id, namespace, now, None);
        self.epoch = epoch;
        Digests::begin(&mut self.message, id, epoch, namespace);
    }

    /// Adds a follower with a record that the batch [admits](Self::admits).
    #[inline]
    pub(crate) fn push<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        target: Target<'_, '_>,
        deadline: Instant,
        &Get { token, namespace, key, flags, .. }: &Get<'_>,
        as_of: Timestamp,
        record: Option<&RecordRef<'_>>,
    ) {
        debug_assert!(self.replied.is_empty(), "digests are read after the follower has arrived");
        let label = || Label::new("get", namespace, key);
        let mut follower = cx.timings.defer_follower(target, label);
        if self.timed.is_none() {
            self.timed = cx.timings.track_like(None, &mut follower, label());
        }
        Digests::push(&mut self.message, token, key);
        self.reads.push(LocalRead {
            token,
            deadline,
            flags,
            as_of,
            wall: cx.wall,
            digest: 0,
            follower: Some(follower),
            is_reading: false,
            key: self.message.len() - key.len()..self.message.len(),
            kind: None,
            version: Version::default(),
            expiry_ms: 0,
            value: 0..0,
        });
        self.keep(cx, self.reads.len() - 1, record);
    }

    #[inline(always)]
    fn keep<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        at: usize,
        record: Option<&RecordRef<'_>>,
    ) {
        let Some(record) = record else { return };
        let (read, start) = (&mut self.reads[at], self.values.len());
        record.value.copy_to(&mut self.values);
        if record.value.len() > UNCHARGED_VALUE_SIZE {
            self.memory.set(cx.memory(), Purpose::Values, self.values.len());
        }
        read.digest = digest(record).expect("only siblings can be invalid");
        (read.kind, read.version) = (Some(record.kind), (record.timestamp, record.dot));
        (read.expiry_ms, read.value) = (record.expiry_ms, start..self.values.len());
    }

    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.reads.len()
    }

    #[inline]
    pub(crate) fn bytes(&self) -> usize {
        self.message.len() + self.values.len()
    }

    #[inline]
    pub(crate) fn key(&self, read: &LocalRead) -> &[u8] {
        &self.message[read.key.clone()]
    }

    #[inline]
    pub(crate) fn record(&self, read: &LocalRead) -> Option<RecordRef<'_>> {
        Some(RecordRef {
            token: read.token,
            namespace: self.namespace,
            incarnation: 0,
            kind: read.kind?,
            dot: read.version.1,
            timestamp: read.version.0,
            expiry_ms: read.expiry_ms,
            key: self.key(read),
            value: Value::Whole(&self.values[read.value.clone()]),
        })
    }

    /// Requests the digests from a replica.
    #[inline]
    pub(crate) fn post<D: Disk, R: Runtime>(&self, cx: &mut Context<D, R>, to: PeerShard) {
        cx.network.outbox.post_read(to, self.basis.map(|it| it.version), |out| {
            out.extend_from_slice(&self.message)
        });
    }

    /// Whether this is the first reply of the replica, and lists every follower.
    pub(crate) fn awaits(&self, from: NodeId, reply: &DigestsDone<'_>) -> bool {
        !self.replied.contains(&from) && reply.has_count(self.reads.len())
    }

    /// Counts an [awaited](Self::awaits) reply. A follower continues unless a replica of its key confirms its record.
    pub(super) fn compare<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        tracking: &Tracking,
        from: NodeId,
        reply: &DigestsDone<'_>,
        is_replica: impl Fn(Token) -> bool,
        mut continue_alone: impl FnMut(&mut Context<D, R>, ContinuedRead<'_>),
    ) {
        assert!(self.awaits(from, reply), "a replica counts once, for every follower");
        cx.timings.followers_waited(self.timed, from);
        let mut digests = reply.digests();
        for at in 0..self.reads.len() {
            let theirs = digests.next().and_then(Result::ok).flatten();
            let theirs = theirs.filter(|_| is_replica(self.reads[at].token));
            if self.reading > 0 {
                self.digests.push(theirs);
            }
            if !self.reads[at].is_reading
                && !self.confirm(cx, tracking, at, from, theirs)
                && let Some(read) = self.take(&cx.timings, at)
            {
                continue_alone(cx, ContinuedRead { known: theirs.map(|it| (from, it)), ..read });
            }
        }
        self.replied.push(from);
    }

    /// Returns whether a reply shows that its replica has the follower's record.
    #[inline(always)]
    fn confirm<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        tracking: &Tracking,
        at: usize,
        from: NodeId,
        theirs: Option<KeyDigest>,
    ) -> bool {
        let (own, Some(theirs)) = (&self.reads[at], theirs) else { return false };
        let has_same = |it| {
            basis::has_same(cx, tracking, it, from, own.token, own.kind.map(|_| own.version.1))
        };
        let is_decided = |expiry: ExpiryView| {
            let time = cx.wall.max(self.peer_wall);
            self.record(own).is_none_or(|it| expiry.is_decided(&Head::of(&it), time))
        };
        let is_same = theirs.digest == own.digest
            || (theirs.digest == NOTHING_NEW && self.basis.is_some_and(has_same));
        let is_confirmed = is_same && (own.expiry_ms == 0 || self.expiry.is_none_or(is_decided));
        if is_confirmed {
            (self.reads[at].as_of, self.reads[at].wall) = (own.as_of.max(theirs.as_of), cx.wall);
        }
        is_confirmed
    }

    /// How many replicas have the records of the followers that still wait.
    #[inline]
    pub(super) fn answers(&self) -> u8 {
        u8::try_from(self.replied.len() + 1).expect("they are replicas")
    }

    /// There is a quorum: `answer` replies to each waiting follower that has its local record.
    pub(crate) fn answer<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        mut answer: impl FnMut(&mut Context<D, R>, Origin, &LocalRead, Option<&RecordRef<'_>>),
    ) {
        let ready = || self.reads.iter().filter(|it| !it.is_reading);
        let Some(last) = ready().rfind(|it| it.follower.is_some()) else {
            self.time_by_reading(&cx.timings);
            return self.clear_if_done();
        };
        let label = Label::new("get", self.namespace, self.key(last));
        cx.timings.finish_followers(
            self.timed,
            label,
            ready().filter_map(|it| it.follower.as_ref()),
            None,
        );
        self.time_by_reading(&cx.timings);
        cx.watched.usage.get_mut().enter(self.namespace);
        let (nanos, mut count) = (cx.now.nanos_since(self.began), 0);
        for at in 0..self.reads.len() {
            let LocalRead { follower, is_reading, .. } = &mut self.reads[at];
            let Some(follower) = follower.take_if(|_| !*is_reading) else { continue };
            answer(cx, follower.origin, &self.reads[at], self.record(&self.reads[at]).as_ref());
            count += 1;
        }
        cx.admission.record_waits(WaitStage::Replicas, nanos, count);
        cx.count_reads(nanos, count);
        self.clear_if_done();
    }

    /// There will be no quorum: each waiting follower continues as soon as it has its local record.
    pub(crate) fn release<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        mut continue_alone: impl FnMut(&mut Context<D, R>, ContinuedRead<'_>),
    ) {
        self.is_released = true;
        self.time_by_reading(&cx.timings);
        for at in 0..self.reads.len() {
            if !self.reads[at].is_reading
                && let Some(read) = self.take(&cx.timings, at)
            {
                continue_alone(cx, read);
            }
        }
        self.clear_if_done();
    }

    fn take(&mut self, timings: &Timings, at: usize) -> Option<ContinuedRead<'_>> {
        let (mut follower, read) = (self.reads[at].follower.take()?, &self.reads[at]);
        let label = Label::new("get", self.namespace, self.key(read));
        timings.track_like(self.timed, &mut follower, label);
        let found = (!read.is_reading).then(|| self.record(read));
        Some(ContinuedRead { origin: follower.origin, batch: self, read, found, known: None })
    }

    fn clear_if_done(&mut self) {
        if self.reading > 0 {
            return;
        }
        debug_assert!(self.reads.iter().all(|it| it.follower.is_none()), "none is forgotten");
        self.reads.clear();
        self.replied.clear();
        self.message.clear();
        self.values.clear();
        self.values.shrink_to(2 * BATCH_BYTES_MAX);
        self.digests.clear();
        self.is_released = false;
        self.memory = Charge::default();
    }
}
