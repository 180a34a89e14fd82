//! Idempotency keys for the linearizable writes of Redis commands, whose clients send none.
//!
//! For a moment after a node has come or gone, two nodes can take themselves for the first replica of a key, and
//! overrule each other's writes. Only an idempotency key then shows whether a write was applied. It enlarges the stored
//! record, so writes get one only at such times.
//!
//! Invariant: the numbers of a shard's keys increase strictly.

use annulus_engine::model::rng::Rng;
use annulus_engine::model::{Instant, WallMicros};
use annulus_net::wire::fields::OnceId;

use crate::timeouts::UNSETTLED_NANOS;

/// The source of a shard's idempotency keys.
pub(crate) struct IdempotencyKeys {
    last: OnceId,
    unsettled_until: Instant,
}

impl IdempotencyKeys {
    /// `seed` differs between nodes and between starts.
    pub(crate) fn new(seed: u64) -> IdempotencyKeys {
        let last = OnceId { client: Rng::new(seed).below(u64::MAX), number: 0 };
        IdempotencyKeys { last, unsettled_until: Instant(0) }
    }

    /// A node has become reachable or unreachable, or its disk has stopped or begun to work.
    pub(crate) fn note_peer_change(&mut self, now: Instant) {
        self.unsettled_until = now.after_nanos(UNSETTLED_NANOS);
    }

    /// The key for a write whose timestamp will be near `time`, if it needs one.
    pub(crate) fn next(&mut self, now: Instant, time: WallMicros) -> Option<OnceId> {
        (now < self.unsettled_until).then(|| {
            self.last.number = time.0.max(self.last.number + 1);
            self.last
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_get_increasing_keys_only_after_a_change_of_peers() {
        let mut keys = IdempotencyKeys::new(1);
        assert_eq!(keys.next(Instant(5), WallMicros(100)), None);
        keys.note_peer_change(Instant(5));
        let numbers =
            [100, 100, 90, 200].map(|time| keys.next(Instant(6), WallMicros(time)).unwrap().number);
        assert_eq!(numbers, [100, 101, 102, 200]);
        assert_eq!(keys.next(Instant(5 + UNSETTLED_NANOS), WallMicros(300)), None);
    }
}
