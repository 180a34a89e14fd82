//! Notices that this shard has not run for seconds, for example because its process or its host was suspended.
//!
//! A forwarded request carries the time that it has left, so its receiver cannot tell how long it has waited in a
//! socket. During a long pause, the sender reports a forwarded write as uncertain, and its client continues with later
//! writes through other nodes. Executed after the pause, the old write would replace those.
//!
//! Invariant: a forwarded write that is read just after a long pause is refused. A sender that still waits for the reply
//! knows that the write has not started, and a sender that has given up ignores the reply.

use annulus_engine::model::Instant;

/// A longer time between two loop iterations is a pause. An idle shard wakes up several times per second, and other
/// nodes need longer than this to declare a node down.
const PAUSE_NANOS_MIN: u64 = 2_000_000_000;
/// Time in which a shard reads the messages that have accumulated during a pause.
const BACKLOG_NANOS: u64 = 250_000_000;

/// Message of the refusal.
pub(super) const WAS_PAUSED: &str =
    "the node that has the key was paused, so the write was not started; send it again";

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct PauseDetector {
    last_iteration: Option<Instant>,
    backlog_until: Option<Instant>,
}

impl PauseDetector {
    /// Called at the beginning of each loop iteration.
    #[inline]
    pub(crate) fn tick(&mut self, now: Instant) {
        let last = self.last_iteration.replace(now);
        if last.is_some_and(|last| now.nanos_since(last) > PAUSE_NANOS_MIN) {
            self.backlog_until = Some(now.after_nanos(BACKLOG_NANOS));
        }
    }

    /// Whether a message that is read now may have been sent before or during a pause.
    #[inline]
    pub(super) fn is_reading_backlog(&self, now: Instant) -> bool {
        self.backlog_until.is_some_and(|until| now < until)
    }
}
