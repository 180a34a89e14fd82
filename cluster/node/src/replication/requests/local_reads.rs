//! The followers of a batch of reads, `lww` or linearizable. Each is read here at once, and one message requests the
//! digests of all of them. A follower is answered when a quorum has its local record. Otherwise it *continues* as an
//! operation of its own. The caller provides the quorum rule, that operation and the form of the answer.
//!
//! Invariant: a waiting follower has the digest of every replica in `replied`, and each of those was read after the
//! follower arrived. Every follower is answered or continues. Large values are charged to the shard.

use std::ops::Range;

use annulus_cluster::NodeId;
use annulus_cluster::coordinator::digest;
use annulus_cluster::linearizable::expiry::ExpiryView;
use annulus_cluster::linearizable::{Head, Version};
use annulus_cluster::message::batch::{Digests, DigestsDone, KeyDigest};
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, Kind, NamespaceId, RecordRef, Timestamp, Token, Value};
use annulus_engine::runtime::Runtime;
use annulus_net::server_connection::{Charge, Purpose};
use annulus_net::wire::fields::OperationFlags;
use annulus_net::wire::operation::Get;
use smallvec::SmallVec;

use crate::context::Context;
use crate::context::admission::WaitStage;
use crate::context::answer::Origin;
use crate::context::memory::UNCHARGED_VALUE_SIZE;
use crate::context::reply::Target;
use crate::context::timing::{Follower, Label, Timings, TrackingId};
use crate::replication::requests::batching::FOLLOWER_BYTES_MAX;

/// The followers of one batch. The buffers are reused.
#[derive(Debug, Default)]
pub(crate) struct LocalReads {
    pub(crate) namespace: NamespaceId,
    pub(crate) began: Instant,
    /// The request whose stages the followers get. Unless the caller sets it, it is the first follower.
    pub(crate) timed: Option<TrackingId>,
    /// The encoded request for the digests, in the order of `reads`.
    pub(crate) message: Vec<u8>,
    reads: Vec<LocalRead>,
    replied: SmallVec<[NodeId; 4]>,
    values: Vec<u8>,
    memory: Charge,
}

/// A follower and its local record.
#[derive(Debug)]
pub(crate) struct LocalRead {
    pub(crate) token: Token,
    pub(crate) deadline: Instant,
    pub(super) flags: OperationFlags,
    /// The greatest of the replicas that have the same digest.
    pub(crate) as_of: Timestamp,
    /// `None` once it is answered or continues.
    follower: Option<Follower>,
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
    /// The digest with which a replica has just replied.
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
        (self.namespace, self.began, self.timed) = (namespace, now, None);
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
        let start = self.values.len();
        if let Some(RecordRef { value, .. }) = record {
            value.copy_to(&mut self.values);
            if value.len() > UNCHARGED_VALUE_SIZE {
                self.memory.set(cx.memory(), Purpose::Values, self.values.len());
            }
        }
        self.reads.push(LocalRead {
            token,
            deadline,
            flags,
            as_of,
            digest: record.map_or(0, |it| digest(it).expect("only siblings can be invalid")),
            follower: Some(follower),
            key: self.message.len() - key.len()..self.message.len(),
            kind: record.map(|it| it.kind),
            version: record.map(|it| (it.timestamp, it.dot)).unwrap_or_default(),
            expiry_ms: record.map_or(0, |it| it.expiry_ms),
            value: start..self.values.len(),
        });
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

    /// Whether this is the first reply of the replica, and lists every follower.
    pub(crate) fn awaits(&self, from: NodeId, reply: &DigestsDone<'_>) -> bool {
        !self.replied.contains(&from) && reply.has_count(self.reads.len())
    }

    /// Counts an [awaited](Self::awaits) reply, and returns how many replicas have the records of the followers that
    /// still wait. A follower continues if its digest differs, or if `expiry` leaves its TTL to a ballot.
    pub(super) fn compare<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        from: NodeId,
        reply: &DigestsDone<'_>,
        expiry: Option<ExpiryView>,
        mut continue_alone: impl FnMut(&mut Context<D, R>, ContinuedRead<'_>),
    ) -> u8 {
        assert!(self.awaits(from, reply), "a replica counts once, for every follower");
        cx.timings.followers_waited(self.timed, from);
        let mut digests = reply.digests();
        for at in 0..self.reads.len() {
            let (own, theirs) = (&self.reads[at], digests.next().and_then(Result::ok).flatten());
            let is_decided = |expiry: ExpiryView| {
                self.record(own).is_none_or(|it| expiry.is_decided(&Head::of(&it), cx.wall))
            };
            if let Some(theirs) = theirs.filter(|it| it.digest == own.digest)
                && (own.expiry_ms == 0 || expiry.is_none_or(is_decided))
            {
                self.reads[at].as_of = own.as_of.max(theirs.as_of);
            } else if let Some(read) = self.take(&cx.timings, at) {
                continue_alone(cx, ContinuedRead { known: theirs.map(|it| (from, it)), ..read });
            }
        }
        self.replied.push(from);
        u8::try_from(self.replied.len() + 1).expect("they are replicas")
    }

    /// Ends the batch with a quorum: `answer` replies to each waiting follower with its local record.
    pub(crate) fn answer<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        mut answer: impl FnMut(&mut Context<D, R>, Origin, &LocalRead, Option<&RecordRef<'_>>),
    ) {
        if let Some(last) = self.reads.iter().rfind(|it| it.follower.is_some()) {
            let label = Label::new("get", self.namespace, self.key(last));
            let waiting = self.reads.iter().filter_map(|it| it.follower.as_ref());
            cx.timings.finish_followers(self.timed, label, waiting, None);
            cx.watched.usage.get_mut().enter(self.namespace);
            let (nanos, mut count) = (cx.now.nanos_since(self.began), 0);
            for at in 0..self.reads.len() {
                let Some(follower) = self.reads[at].follower.take() else { continue };
                answer(cx, follower.origin, &self.reads[at], self.record(&self.reads[at]).as_ref());
                count += 1;
            }
            cx.admission.record_waits(WaitStage::Replicas, nanos, count);
            cx.count_reads(nanos, count);
        }
        self.clear();
    }

    /// Ends the batch without a quorum: each waiting follower continues.
    pub(crate) fn release<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        mut continue_alone: impl FnMut(&mut Context<D, R>, ContinuedRead<'_>),
    ) {
        for at in 0..self.reads.len() {
            if let Some(read) = self.take(&cx.timings, at) {
                continue_alone(cx, read);
            }
        }
        self.clear();
    }

    fn take(&mut self, timings: &Timings, at: usize) -> Option<ContinuedRead<'_>> {
        let (mut follower, read) = (self.reads[at].follower.take()?, &self.reads[at]);
        let label = Label::new("get", self.namespace, self.key(read));
        timings.track_like(self.timed, &mut follower, label);
        Some(ContinuedRead { origin: follower.origin, batch: self, read, known: None })
    }

    fn clear(&mut self) {
        debug_assert!(self.reads.iter().all(|it| it.follower.is_none()), "none is forgotten");
        self.reads.clear();
        self.replied.clear();
        self.message.clear();
        self.values.clear();
        self.memory = Charge::default();
    }
}
