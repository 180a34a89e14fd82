//! Writes that were appended to the log and are not answered yet.
//!
//! Invariant: the queue is in the order of the log. `event_loop/writes.rs` answers its writes.

use std::collections::VecDeque;

use annulus_cluster::coordinator::OpId;
use annulus_engine::log::Lsn;
use annulus_engine::model::internal::HedgeDelay;
use annulus_engine::model::{Instant, Kind, NamespaceId, RecordRef};
use annulus_engine::shard::{Applied, Mutation};

use crate::delivery::answer::{Origin, PeerRequest};

/// What waits for a write.
#[derive(Debug)]
pub(crate) enum WriteOrigin {
    /// A request.
    Request(Origin),
    /// An ADD, whose reply contains this sum, little-endian.
    Add(Origin, [u8; 8]),
    /// A replicated operation, of which this is the local part.
    Operation(OpId),
    /// The linearizable operation with this ID, whose proposal this is.
    Proposal(u64),
    /// Some of the offers in another proposer's message: one bit for each offer, little-endian. A `u128` would enlarge
    /// every entry by its alignment.
    Offers(PeerRequest, [u8; 16]),
}

/// What the metrics count of a write, or of the writes of a batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WriteSample {
    pub(crate) began: Instant,
    /// Size of the keys and the values.
    pub(crate) bytes: usize,
    pub(crate) count: u32,
    pub(crate) is_put: bool,
}

impl WriteSample {
    #[inline]
    pub(crate) fn of_mutation(began: Instant, mutation: &Mutation<'_>) -> WriteSample {
        let bytes = mutation.key.len() + mutation.value.map_or(0, |value| value.len());
        WriteSample { began, bytes, count: 1, is_put: mutation.value.is_some() }
    }

    #[inline]
    pub(crate) fn of_record(began: Instant, record: &RecordRef<'_>) -> WriteSample {
        let bytes = record.key.len() + record.value.len();
        WriteSample { began, bytes, count: 1, is_put: record.kind == Kind::Put }
    }

    /// Adds a write of this size.
    #[inline]
    pub(crate) fn add(&mut self, bytes: usize) {
        (self.bytes, self.count) = (self.bytes + bytes, self.count + 1);
    }
}

/// A write, or the writes of a batch.
#[derive(Debug)]
pub(crate) struct Waiting {
    /// Of the last write.
    pub(crate) applied: Applied,
    pub(crate) deadline: Instant,
    /// Earliest time of the answer: throttles writers when compaction is behind.
    pub(crate) not_before: Instant,
    pub(crate) sample: WriteSample,
    pub(crate) namespace: NamespaceId,
    /// `None` if it was answered already, for example at its deadline.
    pub(crate) origin: Option<WriteOrigin>,
    pub(crate) trace: bool,
}

impl Waiting {
    /// One entry for these writes and the next one in the log.
    #[inline]
    pub(crate) fn followed_by(mut self, next: Waiting) -> Waiting {
        self.sample.add(next.sample.bytes);
        (self.applied, self.not_before) = (next.applied, self.not_before.max(next.not_before));
        self
    }
}

/// Waiting writes in the order of the log.
#[derive(Debug, Default)]
pub(crate) struct WriteQueue {
    pub(crate) waiting: VecDeque<Waiting>,
    /// The writes in `waiting`.
    count: usize,
    /// The time that writes usually spend here.
    pub(crate) delay: HedgeDelay,
    /// Whether the log has made no progress for much longer.
    pub(crate) is_late: bool,
    /// Whether that has lasted so long that a proposer in another data centre would be faster.
    pub(crate) is_stuck: bool,
}

impl WriteQueue {
    #[inline]
    pub(crate) fn push(&mut self, waiting: Waiting) {
        assert!(
            self.waiting.back().is_none_or(|last| last.applied.lsn < waiting.applied.lsn),
            "the queue is in the order of the log"
        );
        self.count += waiting.sample.count as usize;
        self.waiting.push_back(waiting);
    }

    /// Lets an operation also wait for a write that has just been appended.
    #[inline]
    pub(crate) fn join(&mut self, op: OpId, applied: Applied, not_before: Instant, bytes: usize) {
        let is_it =
            |it: &Waiting| matches!(it.origin, Some(WriteOrigin::Operation(id)) if id == op);
        if !self.waiting.back().is_some_and(is_it) {
            let at = self.waiting.iter().rposition(is_it);
            let waiting = at.and_then(|at| self.waiting.remove(at));
            self.waiting.push_back(waiting.expect("a batch is closed when its local part ends"));
        }
        let waiting = self.waiting.back_mut().expect("the operation is the last one");
        (waiting.applied, waiting.not_before) = (applied, waiting.not_before.max(not_before));
        waiting.sample.add(bytes);
        self.count += 1;
    }

    /// Removes the first entry.
    #[inline]
    pub(crate) fn pop(&mut self) -> Option<Waiting> {
        let waiting = self.waiting.pop_front()?;
        self.count -= waiting.sample.count as usize;
        Some(waiting)
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.count
    }

    /// Whether no request that this shard coordinates waits here.
    pub(crate) fn are_all_for_other_coordinators(&self) -> bool {
        let mut origins = self.waiting.iter().filter_map(|it| it.origin.as_ref());
        origins.all(|origin| {
            matches!(origin, WriteOrigin::Request(Origin::Replica { .. }) | WriteOrigin::Offers(..))
        })
    }

    /// When the first answer may be sent, if only the throttle delays it.
    #[inline]
    pub(crate) fn held_until(&self, visible: Lsn) -> Option<Instant> {
        let front = self.waiting.front()?;
        (front.applied.lsn <= visible).then_some(front.not_before)
    }
}
