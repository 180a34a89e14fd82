//! Hedged reads on nodes without the feature `HEDGE`: when a late read is also sent to another node, and how often.
//!
//! Invariants: hedges are at most a percentage of reads plus a small burst (token bucket), and none
//! is sent while servers report that they are busy: more requests would only make it worse. A read
//! is late when it has taken longer than about 97 of 100 recent ones; the estimate is one number,
//! raised by an eighth by each read above it and lowered by a 256th by each below, so it settles
//! where 1 read in 33 is above. Pure: the time is an argument; `client/pool.rs` holds the state.
//! After Dean and Barroso, "The Tail at Scale", 2013.

use std::time::Duration;

use annulus_model::Instant;

use super::budget::Budget;

/// Hedges that may be sent before any read.
const BURST: u64 = 5;
/// Upper bound of the estimate, in nanoseconds.
const ESTIMATE_MAX: u64 = 1_000_000_000;
/// Time without hedges after a server reported that it is busy, in nanoseconds.
const QUIET_AFTER_BUSY: u64 = 1_000_000_000;

/// Estimate and budget of one client.
#[derive(Debug)]
pub(crate) struct Hedge {
    is_on: bool,
    budget: Budget,
    floor: u64,
    estimate: u64,
    quiet_until: Instant,
}

impl Hedge {
    /// `percent`: hedges earned by 100 reads; 0 turns hedges off. `floor`: least time after which a
    /// read is late.
    pub(crate) fn new(percent: u32, floor: Duration) -> Hedge {
        let floor = u64::try_from(floor.as_nanos()).unwrap_or(u64::MAX).max(1);
        Hedge {
            is_on: percent > 0,
            budget: Budget::new(percent, BURST),
            floor,
            // A guess until the first reads lower it.
            estimate: floor.saturating_mul(10).min(ESTIMATE_MAX),
            quiet_until: Instant(0),
        }
    }

    /// Records the latency of an answered read, which earns a part of a hedge.
    pub(crate) fn read(&mut self, took: u64) {
        self.budget.record_success();
        self.estimate = if took > self.estimate {
            self.estimate.saturating_add(self.estimate / 8 + 1).min(ESTIMATE_MAX)
        } else {
            self.estimate - self.estimate / 256
        };
    }

    /// Nanoseconds after which a read is late; `None` when hedges are off.
    pub(crate) fn after(&self) -> Option<u64> {
        self.is_on.then(|| self.estimate.max(self.floor))
    }

    /// A server reported that it is busy.
    pub(crate) fn busy(&mut self, now: Instant) {
        self.quiet_until = now.after_nanos(QUIET_AFTER_BUSY);
    }

    /// Whether a hedge may be sent now; if so, takes it from the budget.
    pub(crate) fn take(&mut self, now: Instant) -> bool {
        self.is_on && now >= self.quiet_until && self.budget.take()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const US: u64 = 1_000;
    const MS: u64 = 1_000_000;

    fn hedge(percent: u32) -> Hedge {
        Hedge::new(percent, Duration::from_millis(1))
    }

    /// Pseudo-random numbers below `bound`.
    fn draw(state: &mut u64, bound: u64) -> u64 {
        *state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (*state >> 33) % bound
    }

    #[test]
    fn estimate_tracks_a_high_latency_percentile() {
        let (mut hedge, mut state) = (hedge(5), 1);
        for scale in [20 * MS, 4 * MS, 60 * MS] {
            for _ in 0..5_000 {
                hedge.read(draw(&mut state, scale));
            }
            let mut above = 0;
            for _ in 0..10_000 {
                let took = draw(&mut state, scale);
                above += u64::from(took > hedge.after().unwrap());
                hedge.read(took);
            }
            assert!((150..=500).contains(&above), "{above} of 10000 above at {scale}");
        }
    }

    #[test]
    fn reads_are_never_hedged_before_the_minimum_delay() {
        let mut hedge = hedge(5);
        for _ in 0..10_000 {
            hedge.read(80 * US);
        }
        assert_eq!(hedge.after(), Some(MS));
        // The estimate can still rise.
        for _ in 0..100_000 {
            hedge.read(30 * MS);
            if hedge.after().unwrap() > 25 * MS {
                return;
            }
        }
        panic!("{:?}", hedge.after());
    }

    #[test]
    fn hedges_are_five_percent_of_reads_after_the_burst() {
        let mut hedge = hedge(5);
        let mut taken = 0;
        for _ in 0..10_000 {
            hedge.read(100 * MS);
            taken += u64::from(hedge.take(Instant(0)));
        }
        assert!((500..=500 + BURST).contains(&taken), "{taken}");
    }

    #[test]
    fn hedging_stops_when_servers_are_busy_or_it_is_disabled() {
        let mut hedge = hedge(5);
        hedge.busy(Instant(MS));
        assert!(!hedge.take(Instant(500 * MS)));
        assert!(hedge.take(Instant(1_001 * MS)));
        let mut off = super::Hedge::new(0, Duration::ZERO);
        off.read(MS);
        assert_eq!(off.after(), None);
        assert!(!off.take(Instant(0)));
    }
}
