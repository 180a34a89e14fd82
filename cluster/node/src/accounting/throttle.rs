//! Slows down connections that keep sending requests which a quota refuses.
//!
//! A refusal costs about as much as a read from memory, so a client that ignores the retry delay could still keep the
//! shard busy. The shard therefore has a budget of refusals. Beyond it, each connection that causes another refusal is
//! paused until the budget has recovered.
//!
//! Invariant: a pause is short enough to be no timeout for a client, and pauses end in the order in which they began.

use std::collections::VecDeque;

use annulus_engine::model::Instant;

use crate::delivery::answer::ConnectionKey;

/// What one refusal takes from the budget: a shard has 5,000 per second.
const REFUSAL_NANOS: u64 = 200_000;
/// The budget that a shard can save: 1,000 refusals.
const BURST_NANOS: u64 = 200_000_000;
/// A shorter pause would cost more than it saves.
const PAUSE_NANOS_MIN: u64 = 5_000_000;
/// Half of the time after which drivers consider a node silent.
const PAUSE_NANOS_MAX: u64 = 50_000_000;
/// Refusals after which a native connection may be paused.
const STREAK_MIN: u32 = 16;
/// How long a native connection is not paused after it has used a namespace without limits.
const EXEMPT_NANOS: u64 = 10_000_000_000;

/// The refusals of a native connection, which may serve several namespaces.
#[derive(Debug, Default)]
pub(crate) struct Streak {
    /// Refusals since the exemption has ended.
    refusals: u32,
    exempt_until: Instant,
}

impl Streak {
    /// The connection has used a namespace without limits, whose requests a pause would delay.
    #[inline]
    pub(crate) fn exempt(&mut self, now: Instant) {
        *self = Streak { refusals: 0, exempt_until: now.after_nanos(EXEMPT_NANOS) };
    }
}

/// A shard's budget of quota refusals, and the connections that are paused for exceeding it.
#[derive(Debug, Default)]
pub(crate) struct Throttle {
    /// The refusals so far have used the budget until this time.
    used_until: Instant,
    paused: VecDeque<(Instant, ConnectionKey)>,
}

impl Throttle {
    /// Counts refusals of a connection. Returns the end of its pause, if it must pause.
    pub(crate) fn refused(
        &mut self,
        now: Instant,
        connection: ConnectionKey,
        count: u32,
    ) -> Option<Instant> {
        let start = self.used_until.max(Instant(now.0.saturating_sub(BURST_NANOS)));
        let until = start.after_nanos(u64::from(count) * REFUSAL_NANOS);
        self.used_until = until.min(now.after_nanos(PAUSE_NANOS_MAX));
        if self.used_until < now.after_nanos(PAUSE_NANOS_MIN) {
            return None;
        }
        debug_assert!(self.paused.back().is_none_or(|(last, _)| *last <= self.used_until));
        self.paused.push_back((self.used_until, connection));
        Some(self.used_until)
    }

    /// Like [`Throttle::refused`] for the received bytes of a native connection. Returns whether it must pause.
    #[cold]
    pub(crate) fn refused_native(
        &mut self,
        now: Instant,
        connection: ConnectionKey,
        streak: &mut Streak,
        count: u32,
    ) -> bool {
        if now >= streak.exempt_until {
            streak.refusals = streak.refusals.saturating_add(count);
        }
        streak.refusals >= STREAK_MIN && self.refused(now, connection, count).is_some()
    }

    /// When the next pause ends.
    #[inline]
    pub(crate) fn next_timeout(&self) -> Option<Instant> {
        self.paused.front().map(|(until, _)| *until)
    }

    /// A connection whose pause has ended. One per loop iteration keeps the iterations short.
    #[inline]
    pub(crate) fn next_resumed(&mut self, now: Instant) -> Option<ConnectionKey> {
        self.next_timeout().filter(|until| *until <= now)?;
        self.paused.pop_front().map(|(_, connection)| connection)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quota_refusals_pause_only_a_connection_that_uses_no_other_namespace() {
        let (mut throttle, now) = (Throttle::default(), Instant(10 * BURST_NANOS));
        let [flooder, mixed] = [1, 2].map(ConnectionKey);
        let (mut streak, mut mixed_streak) = (Streak::default(), Streak::default());
        assert!(!throttle.refused_native(now, flooder, &mut streak, 1_000));
        assert!(throttle.refused_native(now, flooder, &mut streak, 1_000));
        assert!(!throttle.refused_native(now, mixed, &mut mixed_streak, 15));
        mixed_streak.exempt(now);
        for count in [15, 900, 900] {
            assert!(!throttle.refused_native(now, mixed, &mut mixed_streak, count));
        }
        assert_eq!(throttle.next_resumed(now), None);
        let later = now.after_nanos(PAUSE_NANOS_MAX);
        assert_eq!([(); 2].map(|()| throttle.next_resumed(later)), [Some(flooder), None]);
        let later = now.after_nanos(EXEMPT_NANOS);
        assert!(throttle.refused_native(later, mixed, &mut mixed_streak, 2_000));
    }
}
