//! Limits the rate at which a shard receives the partitions that move to it, for `annulus moves limit`.
//!
//! Invariant: it only delays requests for pages. A page is counted when it arrives, so the rate is exceeded by at most
//! one page of each session.

use annulus_engine::model::Instant;

const NANOS_PER_SECOND: i128 = 1_000_000_000;
/// Unused time is credited up to this many nanoseconds, because waiting sessions are checked only every 20 ms.
const CREDIT_NANOS_MAX: i128 = 100_000_000;

/// A token bucket. The rate is an argument, so that a change applies at once.
#[derive(Debug, Default)]
pub(super) struct Throttle {
    /// Bytes that were received ahead of the rate, times [`NANOS_PER_SECOND`]. Negative for a credit.
    debt: i128,
    updated: Instant,
}

impl Throttle {
    pub(super) fn count(&mut self, bytes: usize) {
        self.debt += bytes as i128 * NANOS_PER_SECOND;
    }

    /// Whether another page may be requested. A rate of 0 means no limit.
    pub(super) fn permits(&mut self, now: Instant, bytes_per_second: u64) -> bool {
        let rate = i128::from(bytes_per_second);
        let elapsed = i128::from(now.nanos_since(std::mem::replace(&mut self.updated, now)));
        self.debt = match rate {
            0 => 0,
            _ => {
                self.debt.saturating_sub(elapsed.saturating_mul(rate)).max(-CREDIT_NANOS_MAX * rate)
            }
        };
        self.debt <= 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn throttle_keeps_the_rate_and_saves_little_while_idle() {
        let at = |ms: u64| Instant(ms * 1_000_000);
        let (mut throttle, mut received) = (Throttle::default(), 0);
        for ms in (60_000..70_000).step_by(20) {
            while throttle.permits(at(ms), 10_000) {
                throttle.count(100);
                received += 100;
            }
        }
        assert!((100_000..=101_100).contains(&received), "{received}");
        throttle.count(1 << 30);
        assert!(!throttle.permits(at(70_000), 10_000) && throttle.permits(at(70_000), 0));
    }
}
