//! The state that a client's updates of one key share while they take turns.
//!
//! Invariant: the table's memory is proportional to the most keys that had an update at the same time.

#![expect(
    clippy::disallowed_types,
    reason = "client threads share state; shards never run this code"
)]

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, Weak};

use ahash::AHashMap;
use annulus_model::Token;

use super::threads::lock;

/// The lines of all clones of a client.
#[derive(Default)]
pub(super) struct Lines(Mutex<AHashMap<Token, Weak<Line>>>);

impl Lines {
    pub(super) fn join(&self, queue: Token) -> Arc<Line> {
        let lines = &mut *lock(&self.0);
        lines.get(&queue).and_then(Weak::upgrade).unwrap_or_else(|| {
            if lines.len() == lines.capacity() {
                lines.retain(|_, line| line.strong_count() > 0);
                let kept = lines.len();
                lines.reserve(kept);
            }
            let line = Arc::default();
            lines.insert(queue, Arc::downgrade(&line));
            line
        })
    }
}

/// What the unfinished updates of one key share. It has no lock, because an update can be dropped after a fork.
#[derive(Default)]
pub(super) struct Line {
    pub(super) attempts_begun: AtomicU64,
    pub(super) attempts_ended: AtomicU64,
    /// The longest recent run of a slow function during which no other attempt has ended.
    pub(super) run_ns_max: AtomicU64,
    /// When a slow function last ran, in nanoseconds of the client's clock, or 0.
    pub(super) last_slow_ns: AtomicU64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_of_ended_updates_do_not_accumulate() {
        let lines = Lines::default();
        let kept = lines.join(Token(0));
        (1..1000).for_each(|key| drop(lines.join(Token(key))));
        assert!(lock(&lines.0).len() < 20);
        assert!(Arc::ptr_eq(&kept, &lines.join(Token(0))));
    }
}
