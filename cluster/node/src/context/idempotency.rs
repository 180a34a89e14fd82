//! Idempotency keys for the linearizable writes of Redis commands and of ADD, whose clients send none.
//!
//! Two nodes that take themselves for the first replica of a key overrule each other's writes. Only an idempotency key
//! then shows whether a write was applied. With hedging, that can happen at any time. Before, it happens only after a node
//! has come or gone, so writes get a key only at such times.
//!
//! Invariant: the numbers of a shard's keys increase strictly.

use annulus_engine::model::rng::Rng;
use annulus_engine::model::{Instant, WallMicros};
use annulus_net::wire::fields::OnceId;

use crate::timeouts::UNSETTLED_NANOS;

/// Each of these can have a write of the same key under way.
#[derive(Clone, Copy, Debug)]
pub(crate) enum InternalWriter {
    Queue,
    Bypass,
    /// The first ADD of a round.
    Add,
    /// A writer that makes only this write, with a number above this fence.
    Single {
        fence: u64,
    },
}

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

    /// Whether a node has come or gone recently.
    pub(crate) fn is_unsettled(&self, now: Instant) -> bool {
        now < self.unsettled_until
    }

    /// The key for a write whose timestamp will be near `time`.
    pub(crate) fn next(&mut self, writer: InternalWriter, time: WallMicros) -> OnceId {
        self.last.number = time.0.max(self.last.number + 1);
        let OnceId { client, number } = self.last;
        match writer {
            InternalWriter::Queue => self.last,
            InternalWriter::Bypass => OnceId { client: client ^ 1, number },
            InternalWriter::Add => OnceId { client: client ^ 2, number },
            InternalWriter::Single { fence } => {
                OnceId { client: client ^ number, number: number.max(fence.saturating_add(1)) }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_get_increasing_keys_only_after_a_change_of_peers() {
        let mut keys = IdempotencyKeys::new(1);
        assert!(!keys.is_unsettled(Instant(5)));
        keys.note_peer_change(Instant(5));
        let numbers = [100, 100, 90, 200]
            .map(|time| keys.next(InternalWriter::Queue, WallMicros(time)).number);
        assert_eq!(numbers, [100, 101, 102, 200]);
        assert!(keys.is_unsettled(Instant(6)) && !keys.is_unsettled(Instant(5 + UNSETTLED_NANOS)));
        let [first, second] =
            [900; 2].map(|fence| keys.next(InternalWriter::Single { fence }, WallMicros(300)));
        assert!(first.number == 901 && first.client != second.client);
    }
}
