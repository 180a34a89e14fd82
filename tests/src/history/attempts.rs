//! The attempts of hedged calls.
//!
//! A linearizable call is one event, however many attempts carry its idempotency key. The attempts of an `lww` call are
//! unrelated writes to the nodes, so each is an event with a value of its own.
//!
//! Invariant: a value still has one version, so no checker makes an exception for a repeated write.

use annulus_engine::model::Timestamp;
use annulus_net::wire::fields::{TimestampBounds, Version};

use super::EventId;

/// How long a client keeps its floor after it has raised it.
pub(crate) const FLOOR_KEPT_NANOS: u64 = 2_000_000_000;

/// An `lww` call whose attempts carried timestamp bounds.
#[derive(Clone, Debug)]
pub(crate) struct BoundedCall {
    pub(crate) client: u32,
    pub(crate) began: u64,
    /// Attempts can arrive and be answered later.
    pub(crate) ended: u64,
    pub(crate) attempts: Vec<(EventId, TimestampBounds)>,
    /// The version with which the call succeeded.
    pub(crate) acknowledged: Option<Version>,
}

/// What the events of a history omit about hedged calls.
#[derive(Clone, Debug, Default)]
pub(crate) struct Attempts {
    /// In the order in which they ended.
    pub(crate) bounded: Vec<BoundedCall>,
    /// Every acknowledgement of an attempt with an idempotency key, also after its call has ended.
    pub(crate) receipts: Vec<(EventId, Version)>,
    /// Each floor that exceeded all earlier ones, with the time at which it was sent.
    floors: Vec<(u64, Timestamp)>,
}

impl Attempts {
    pub(crate) fn note_floor(&mut self, sent: u64, floor: Timestamp) {
        if floor > self.highest_floor(sent) {
            self.floors.push((sent, floor));
        }
    }

    pub(super) fn highest_floor(&self, time: u64) -> Timestamp {
        let count = self.floors.partition_point(|(sent, _)| *sent <= time);
        self.floors[..count].last().map_or(Timestamp::ZERO, |(_, floor)| *floor)
    }
}
