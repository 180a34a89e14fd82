//! Decides when a busy shard yields its core while a log write is in flight.
//!
//! The kernel finishes a durable write in a worker thread, which may wait for the shard's core. A yield lets the worker
//! run. It is useless if the shard has just slept or been preempted, and on a shared core it then costs two context
//! switches. Elapsed time alone does not show that, so the decision uses the thread's CPU time.
//!
//! Invariant: a shard that keeps its core yields at its second check at the latest. The CPU time costs a system call, and
//! is read at most once per [`CHECK_NANOS`].

use crate::model::Instant;

/// How long a shard stays awake before a check, and between two checks, in nanoseconds. Most shards sleep sooner. With
/// three nodes on two cores, a yield every 30 us raised the CPU time of a put by 13 to 27 %.
const CHECK_NANOS: u64 = 250_000;
/// The shard yields if it has had the core for this percentage of the time since the last check.
const ON_CORE_PERCENT_MIN: u64 = 75;

/// The clocks of a thread at one time.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ThreadClocks {
    pub(super) now: Instant,
    pub(super) cpu_nanos: u64,
}

/// The yields of one shard.
#[derive(Debug, Default)]
pub(super) struct YieldPolicy {
    /// The beginning of the first loop iteration after the last wait or check.
    awake_since: Option<Instant>,
    last_check: ThreadClocks,
}

impl YieldPolicy {
    /// A loop iteration begins. Returns whether it should end with [`YieldPolicy::check`] if a log write is in flight.
    #[inline]
    pub(super) fn begin_iteration(&mut self, now: Instant) -> bool {
        now.nanos_since(*self.awake_since.get_or_insert(now)) >= CHECK_NANOS
    }

    /// The shard has waited for work.
    #[inline]
    pub(super) fn note_wait(&mut self) {
        self.awake_since = None;
    }

    /// Returns whether the shard should yield.
    pub(super) fn check(&mut self, clocks: ThreadClocks) -> bool {
        self.awake_since = None;
        let before = std::mem::replace(&mut self.last_check, clocks);
        let on_core_nanos = clocks.cpu_nanos.saturating_sub(before.cpu_nanos);
        on_core_nanos >= clocks.now.nanos_since(before.now) / 100 * ON_CORE_PERCENT_MIN
    }

    /// A yield has ended. The time that it gave away does not count against the next one.
    pub(super) fn note_yield(&mut self, now: Instant) {
        self.last_check.now = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ITERATION_NANOS: u64 = 50_000;
    const ITERATIONS: u64 = 100;

    /// The busy loop iterations that yield, after an idle second. Each is followed by `preempted_nanos` without the core.
    fn yields(preempted_nanos: u64, yield_nanos: u64) -> Vec<u64> {
        let mut policy = YieldPolicy::default();
        let mut clocks = ThreadClocks { now: Instant(1_000_000_000), cpu_nanos: 0 };
        let does_yield = |_: &u64| {
            let is_check_due = policy.begin_iteration(clocks.now);
            clocks.now = clocks.now.after_nanos(ITERATION_NANOS);
            clocks.cpu_nanos += ITERATION_NANOS;
            let does_yield = is_check_due && policy.check(clocks);
            if does_yield {
                clocks.now = clocks.now.after_nanos(yield_nanos);
                policy.note_yield(clocks.now);
            }
            clocks.now = clocks.now.after_nanos(preempted_nanos);
            does_yield
        };
        (1..=ITERATIONS).filter(does_yield).collect()
    }

    #[test]
    fn shard_that_keeps_its_core_yields_at_every_check_but_the_first() {
        let expected: Vec<u64> = (12..=ITERATIONS).step_by(6).collect();
        for yield_nanos in [0, 1_000_000] {
            assert_eq!(yields(0, yield_nanos), expected, "yields of {yield_nanos} ns");
        }
    }

    #[test]
    fn preempted_shard_does_not_yield() {
        assert_eq!(yields(ITERATION_NANOS, 0), [0u64; 0]);
    }

    #[test]
    fn wait_postpones_the_check() {
        let mut policy = YieldPolicy::default();
        assert!(!policy.begin_iteration(Instant(0)));
        policy.note_wait();
        assert!(!policy.begin_iteration(Instant(CHECK_NANOS)));
        assert!(policy.begin_iteration(Instant(2 * CHECK_NANOS)));
    }
}
