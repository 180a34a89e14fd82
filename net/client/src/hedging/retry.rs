//! When and how long to wait before a retry, and whether one may be made at all.
//!
//! Invariants: retries are at most a percentage of successes plus a small burst, so that they do
//! not overload a struggling server (token bucket), unless a rate limit paces them or they are among a call's few free
//! ones after a slow attempt; a wait is uniformly random from zero to a bound
//! that doubles (full jitter), so that clients do not retry at the same moment. Seeded: the same
//! seed gives the same waits.

use std::time::Duration;

use annulus_model::Instant;

use crate::ClientOptions;

/// Retries that may be made before any success.
const BURST: u64 = 10;
/// Cost of a retry in the budget. A success earns [`ClientOptions::retry_percent`].
const RETRY_COST: u64 = 100;
/// A failover fails all writes that waited for it at once, and again on a node that learns of it later. The budget
/// cannot pay for such a burst, so a call gets a few free retries after a slow attempt. Their number is limited,
/// because an overloaded cluster also fails slowly.
const FREE_RETRIES_MAX: u8 = 2;
const SLOW_ATTEMPT_NANOS_MIN: u64 = 100_000_000;

/// Budget and jitter of one client.
#[derive(Debug)]
pub struct Retry {
    budget: u64,
    percent: u32,
    base: Duration,
    max: Duration,
    random: u64,
}

/// Whether a retry is taken from the budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cost {
    /// It is.
    Budget,
    /// It is not.
    Free,
}

/// A retry that a call or a batch wants.
#[derive(Clone, Copy, Debug)]
pub struct Pause {
    /// The number of earlier retries, which doubles the random part.
    pub round: u32,
    /// The pause that a node has required.
    pub at_least: Duration,
    /// Whether the budget pays.
    pub cost: Cost,
}

/// Why a request is not sent again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoRetry {
    /// The client has retried too much.
    EmptyBudget,
    /// The call has no time or no round left.
    Exhausted,
}

/// The time for the retries of one call, and its free retries.
#[derive(Clone, Copy, Debug, Default)]
pub struct RetryWindow {
    end: Option<Instant>,
    has_slow_attempt: bool,
    free_retries: u8,
}

impl RetryWindow {
    /// Pays for a retry, and returns when it may begin.
    ///
    /// # Errors
    /// [`NoRetry`]
    pub fn next(
        &mut self,
        retry: &mut Retry,
        Pause { round, at_least, cost }: Pause,
        now: Instant,
        deadline: Instant,
    ) -> Result<Instant, NoRetry> {
        let cost = self.discount(cost);
        if cost == Cost::Budget && retry.budget < RETRY_COST {
            return Err(NoRetry::EmptyBudget);
        }
        let slack = self.left(now, deadline).saturating_sub(at_least);
        let random = retry.pause(round);
        // A free retry shortens the random part, so it fails only if `at_least` does not fit.
        let random = if cost == Cost::Free { random.min(slack / 2) } else { random };
        if slack.is_zero() || (cost == Cost::Budget && !retry.take()) || random >= slack {
            return Err(NoRetry::Exhausted);
        }
        Ok(now.after_nanos(u64::try_from((at_least + random).as_nanos()).unwrap_or(u64::MAX)))
    }

    /// The time from `now` in which a retry may begin. The last tenth of what the first failure has left is kept for
    /// the reply, because a write that times out has an unknown outcome.
    fn left(&mut self, now: Instant, deadline: Instant) -> Duration {
        let end = self.end.get_or_insert(now.after_nanos(deadline.nanos_since(now) / 10 * 9));
        Duration::from_nanos(end.nanos_since(now))
    }

    /// Records a failed attempt, or a round of a batch.
    pub fn note_attempt(&mut self, sent: Instant, now: Instant) {
        self.has_slow_attempt |= now.nanos_since(sent) >= SLOW_ATTEMPT_NANOS_MIN;
    }

    /// Takes one of the call's free retries in place of one from the budget, if it has any.
    fn discount(&mut self, cost: Cost) -> Cost {
        if cost == Cost::Budget && self.has_slow_attempt && self.free_retries < FREE_RETRIES_MAX {
            self.free_retries += 1;
            return Cost::Free;
        }
        cost
    }
}

impl Retry {
    /// A full budget.
    #[must_use]
    pub fn new(options: &ClientOptions, seed: u64) -> Retry {
        let ClientOptions { retry_percent: percent, backoff: base, backoff_max: max, .. } =
            *options;
        Retry { budget: BURST * RETRY_COST, percent, base, max, random: seed }
    }

    /// Records a success, which earns a part of a retry.
    pub fn succeeded(&mut self) {
        self.budget = (self.budget + u64::from(self.percent)).min(BURST * RETRY_COST);
    }

    /// Takes a retry that is sent to another node at once; false when the budget is used up.
    pub(crate) fn take(&mut self) -> bool {
        self.budget.checked_sub(RETRY_COST).map(|left| self.budget = left).is_some()
    }

    /// A random wait before a retry, without taking from the budget. `attempt` counts from 0.
    pub(crate) fn pause(&mut self, attempt: u32) -> Duration {
        let bound = self.base.saturating_mul(1 << attempt.min(16)).min(self.max);
        let nanos = u64::try_from(bound.as_nanos()).unwrap_or(u64::MAX);
        Duration::from_nanos(self.random() % nanos.saturating_add(1).max(1))
    }

    pub(crate) fn random(&mut self) -> u64 {
        split_mix(&mut self.random)
    }
}

/// The next number of SplitMix64 (Steele, Lea, Flood 2014).
pub(crate) fn split_mix(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9E37_79B9_7F4A_7C15);
    let mut mixed = *state;
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    mixed ^ (mixed >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn retry(seed: u64) -> Retry {
        Retry::new(&ClientOptions::default(), seed)
    }

    fn wait(retry: &mut Retry, round: u32, at_least: Duration) -> Result<Duration, NoRetry> {
        let pause = Pause { round, at_least, cost: Cost::Budget };
        let next = RetryWindow::default().next(retry, pause, Instant(0), Instant(u64::MAX));
        next.map(|it| Duration::from_nanos(it.0))
    }

    #[test]
    fn retries_are_ten_percent_of_successes_after_the_burst() {
        let mut retry = retry(1);
        let mut taken = 0;
        while wait(&mut retry, 0, Duration::ZERO).is_ok() {
            taken += 1;
        }
        assert_eq!(taken, BURST);
        for _ in 0..95 {
            retry.succeeded();
        }
        let more = (0..100).filter(|_| wait(&mut retry, 0, Duration::ZERO).is_ok()).count();
        assert_eq!(more, 9);
    }

    #[test]
    fn backoff_doubles_up_to_the_maximum_with_jitter() {
        for attempt in 0..40 {
            let bound = Duration::from_millis(5 << attempt.min(7)).min(Duration::from_millis(500));
            let waits: Vec<Duration> = (0..50)
                .map(|seed| wait(&mut retry(seed), attempt, Duration::ZERO).unwrap())
                .collect();
            assert!(waits.iter().all(|wait| *wait <= bound));
            assert!(waits.iter().any(|wait| *wait < bound / 4), "jitter is full");
            assert!(waits.iter().any(|wait| *wait > bound / 2));
        }
    }

    #[test]
    fn free_retry_fails_only_if_its_least_wait_does_not_fit() {
        let (mut window, ms) = (RetryWindow::default(), Duration::from_millis);
        assert_eq!(window.left(Instant(0), Instant(100_000_000)), ms(90));
        let (mut retry, now) = (retry(1), Instant(80_000_000));
        let mut next = |round, at_least| {
            window.next(
                &mut retry,
                Pause { round, at_least, cost: Cost::Free },
                now,
                Instant(100_000_000),
            )
        };
        for round in 0..100 {
            let wait = Duration::from_nanos(next(round, ms(9)).unwrap().nanos_since(now));
            assert!((ms(9)..ms(10)).contains(&wait), "{wait:?}");
        }
        assert_eq!(next(0, ms(10)), Err(NoRetry::Exhausted));
    }

    #[test]
    fn backoff_is_deterministic_and_respects_retry_after() {
        let least = Duration::from_millis(70);
        assert_eq!(wait(&mut retry(3), 2, least), wait(&mut retry(3), 2, least));
        assert!(wait(&mut retry(3), 0, least).unwrap() >= least);
    }
}
