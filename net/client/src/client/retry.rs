//! When and how long to wait before a retry, and whether one may be made at all.
//!
//! Invariants: retries are at most a percentage of successes plus a small burst, so that they do
//! not overload a struggling server (token bucket), unless a rate limit paces them or they are among a call's few free
//! ones after a slow attempt; a wait is uniformly random from zero to a bound
//! that doubles (full jitter), so that clients do not retry at the same moment. Seeded: the same
//! seed gives the same waits. Pure; `client/pool.rs` holds it behind a lock.

use std::time::Duration;

use annulus_model::Instant;

use super::budget::Budget;

/// Retries that may be made before any success.
const BURST: u64 = 10;
/// A failover fails all writes that waited for it at once, and again on a node that learns of it later. The budget
/// cannot pay for such a burst, so a call gets a few free retries after a slow attempt. Their number is limited,
/// because an overloaded cluster also fails slowly.
const FREE_RETRIES_MAX: u8 = 2;
const SLOW_ATTEMPT_NANOS_MIN: u64 = 100_000_000;

/// Budget and jitter of one client.
#[derive(Debug)]
pub(crate) struct Retry {
    budget: Budget,
    base: Duration,
    max: Duration,
    random: u64,
}

/// Whether a retry is taken from the budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cost {
    Budget,
    Free,
}

/// The time for the retries of one call, and its free retries.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RetryWindow {
    end: Option<Instant>,
    has_slow_attempt: bool,
    free_retries: u8,
}

impl RetryWindow {
    /// The time from `now` in which a retry may begin. The last tenth of what the first failure has left is kept for
    /// the reply, because a write that times out has an unknown outcome.
    pub(crate) fn left(&mut self, now: Instant, deadline: Instant) -> Duration {
        let end = self.end.get_or_insert(now.after_nanos(deadline.nanos_since(now) / 10 * 9));
        Duration::from_nanos(end.nanos_since(now))
    }

    /// Records a failed attempt, or a round of a batch.
    pub(crate) fn note_attempt(&mut self, sent: Instant, now: Instant) {
        self.has_slow_attempt |= now.nanos_since(sent) >= SLOW_ATTEMPT_NANOS_MIN;
    }

    /// Takes one of the call's free retries in place of one from the budget, if it has any.
    pub(crate) fn discount(&mut self, cost: Cost) -> Cost {
        if cost == Cost::Budget && self.has_slow_attempt && self.free_retries < FREE_RETRIES_MAX {
            self.free_retries += 1;
            return Cost::Free;
        }
        cost
    }
}

impl Retry {
    /// A full budget. `percent`: retries earned by a hundred successes.
    pub(crate) fn new(percent: u32, base: Duration, max: Duration, seed: u64) -> Retry {
        Retry { budget: Budget::new(percent, BURST), base, max, random: seed }
    }

    /// Records a success, which earns a part of a retry.
    pub(crate) fn succeeded(&mut self) {
        self.budget.record_success();
    }

    /// Whether the budget cannot pay for a retry with this cost.
    pub(crate) fn lacks(&self, cost: Cost) -> bool {
        cost == Cost::Budget && !self.budget.holds(1)
    }

    /// Takes a retry that is sent to another node at once; false when the budget is used up.
    pub(crate) fn take(&mut self) -> bool {
        self.budget.take()
    }

    /// The same for an optional one, such as a hedge; leaves half of the burst to necessary retries.
    pub(crate) fn take_spare(&mut self) -> bool {
        self.budget.holds(BURST / 2 + 1) && self.take()
    }

    /// Takes one retry from the budget, and returns how long to wait before it; `None` when the
    /// budget is used up. `attempt` counts from 0.
    fn next(&mut self, attempt: u32, at_least: Duration) -> Option<Duration> {
        self.take().then(|| self.pause(attempt) + at_least)
    }

    /// As [`Retry::next`], but `None` also if the wait is not shorter than `left`. A free retry shortens the random
    /// part instead, so it fails only if `at_least` does not fit.
    pub(crate) fn next_within(
        &mut self,
        left: Duration,
        attempt: u32,
        at_least: Duration,
        cost: Cost,
    ) -> Option<Duration> {
        let slack = left.checked_sub(at_least).filter(|slack| !slack.is_zero())?;
        match cost {
            Cost::Budget => self.next(attempt, at_least).filter(|wait| *wait < left),
            Cost::Free => Some(at_least + self.pause(attempt).min(slack / 2)),
        }
    }

    /// A random wait before a retry, without taking from the budget. `attempt` counts from 0.
    pub(crate) fn pause(&mut self, attempt: u32) -> Duration {
        let bound = self.base.saturating_mul(1 << attempt.min(16)).min(self.max);
        let nanos = u64::try_from(bound.as_nanos()).unwrap_or(u64::MAX);
        Duration::from_nanos(self.random() % nanos.saturating_add(1).max(1))
    }

    /// SplitMix64 (Steele, Lea, Flood 2014).
    pub(crate) fn random(&mut self) -> u64 {
        self.random = self.random.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut mixed = self.random;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^ (mixed >> 31)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn retry(seed: u64) -> Retry {
        Retry::new(10, Duration::from_millis(5), Duration::from_millis(500), seed)
    }

    #[test]
    fn retries_are_ten_percent_of_successes_after_the_burst() {
        let mut retry = retry(1);
        let mut taken = 0;
        while retry.next(0, Duration::ZERO).is_some() {
            taken += 1;
        }
        assert_eq!(taken, BURST);
        for _ in 0..95 {
            retry.succeeded();
        }
        let more = (0..100).filter(|_| retry.next(0, Duration::ZERO).is_some()).count();
        assert_eq!(more, 9);
    }

    #[test]
    fn optional_requests_leave_half_of_the_burst() {
        let mut retry = retry(1);
        assert_eq!((0..100).filter(|_| retry.take_spare()).count() as u64, BURST - BURST / 2);
        assert_eq!((0..100).filter(|_| retry.take()).count() as u64, BURST / 2);
        assert!(retry.next(0, Duration::ZERO).is_none());
    }

    #[test]
    fn backoff_doubles_up_to_the_maximum_with_jitter() {
        for attempt in 0..40 {
            let bound = Duration::from_millis(5 << attempt.min(7)).min(Duration::from_millis(500));
            let waits: Vec<Duration> =
                (0..50).map(|seed| retry(seed).next(attempt, Duration::ZERO).unwrap()).collect();
            assert!(waits.iter().all(|wait| *wait <= bound));
            assert!(waits.iter().any(|wait| *wait < bound / 4), "jitter is full");
            assert!(waits.iter().any(|wait| *wait > bound / 2));
        }
    }

    #[test]
    fn free_retry_fails_only_if_its_least_wait_does_not_fit() {
        let (mut window, ms) = (RetryWindow::default(), Duration::from_millis);
        assert_eq!(window.left(Instant(0), Instant(100_000_000)), ms(90));
        let left = window.left(Instant(80_000_000), Instant(100_000_000));
        let mut retry = retry(1);
        for attempt in 0..100 {
            let wait = retry.next_within(left, attempt, ms(9), Cost::Free).unwrap();
            assert!((ms(9)..ms(10)).contains(&wait), "{wait:?}");
        }
        assert_eq!(retry.next_within(left, 0, ms(10), Cost::Free), None);
    }

    #[test]
    fn backoff_is_deterministic_and_respects_retry_after() {
        let least = Duration::from_millis(70);
        assert_eq!(retry(3).next(2, least), retry(3).next(2, least));
        assert!(retry(3).next(0, least).unwrap() >= least);
    }
}
