//! Which commands of a Redis connection have waited through a pause of the shard, so that they must not write.
//!
//! Invariant: late commands precede all others of their connection. A connection recovers when the bytes that it had
//! received by the end of the pause's backlog are consumed, however busy it stays.

use annulus_engine::model::Instant;

use crate::context::pause::PauseDetector;
use crate::delivery::answer::RedisOperationId;

/// Tracks whether a connection's next commands were received before a pause of the shard ended.
#[derive(Debug, Default)]
pub(crate) struct Lateness {
    checked_at: Instant,
    /// Commands that begin within this many unconsumed bytes are late.
    bytes: usize,
    /// Commands with a lower slot are late.
    slots: u64,
}

impl Lateness {
    /// The client closed the connection during a pause: all its remaining commands are late.
    pub(crate) fn note_hangup(&mut self) {
        self.bytes = usize::MAX;
    }

    /// Called before the connection continues, with the sizes of its unconsumed input and of what has just arrived.
    #[inline]
    pub(crate) fn check(
        &mut self,
        pauses: &PauseDetector,
        now: Instant,
        held: usize,
        received: usize,
        next: RedisOperationId,
    ) {
        let checked_at = std::mem::replace(&mut self.checked_at, now);
        if pauses.is_after_long_pause() {
            (self.bytes, self.slots) = (self.bytes.max(held + received), next.slot);
        } else if pauses.has_interrupted(checked_at, now) {
            (self.bytes, self.slots) = (self.bytes.max(held), next.slot);
        }
    }

    /// A command of this size has begun.
    #[inline]
    pub(crate) fn consume(&mut self, size: usize, next: RedisOperationId) {
        if self.bytes > 0 {
            (self.bytes, self.slots) = (self.bytes.saturating_sub(size), next.slot);
        }
    }

    #[inline]
    pub(crate) fn is_late(&self, place: RedisOperationId) -> bool {
        self.bytes > 0 || place.slot < self.slots
    }
}
