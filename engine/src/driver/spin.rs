//! Decides whether an idle shard spins before it sleeps. Pure.
//!
//! A sleep delays the next request by some 20 us, and a spin that finds no work wastes its whole
//! duration. The shard therefore spins only if at least a third of similar recent waits were short.
//! Waits are similar if the two waits before them had the same outcomes, as in a branch predictor.
//! So at light load the shard may spin for the reply of a replica, but not for the next request.
//!
//! A wait for the disk is short at any load. The shard spins for it only if it also expects to spin
//! for the next request.
//!
//! Invariant: a spin is never longer than the configured limit.

/// A share of short waits of 100%.
const SHARE_FULL: u32 = 1 << 16;
/// The latest wait has a weight of one in this many.
const MEMORY_WAITS: u32 = 16;

/// How a wait ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Waited {
    /// A spin found work.
    SpinHit,
    /// A spin found no work, and the shard slept.
    SpinMissed,
    /// The shard slept without spinning for this many nanoseconds, wake-up included.
    Slept(u64),
}

/// The history of a shard's waits.
#[derive(Clone, Copy, Debug)]
pub(super) struct SpinPolicy {
    limit_nanos: u64,
    /// By `history`.
    network: [ShortWaits; 4],
    /// One bit for each of the last two network waits: whether it was short.
    history: usize,
    disk: ShortWaits,
    /// Whether file operations were in flight at the latest wait.
    had_file_operations: bool,
    is_disk_wait: bool,
}

impl SpinPolicy {
    pub(super) fn new(limit_nanos: u64) -> SpinPolicy {
        SpinPolicy {
            limit_nanos,
            network: [ShortWaits(SHARE_FULL); 4],
            history: 0,
            disk: ShortWaits(SHARE_FULL),
            had_file_operations: false,
            is_disk_wait: false,
        }
    }

    /// Whether a wait that began now would spin.
    #[inline]
    pub(super) fn would_spin(&self, has_file_operations: bool) -> bool {
        self.limit_nanos > 0
            && self.network[self.history].pays()
            && (!self.begins_disk_wait(has_file_operations) || self.disk.pays())
    }

    /// While file operations overlap, requests end the waits as often as the disk does.
    #[inline]
    fn begins_disk_wait(&self, has_file_operations: bool) -> bool {
        has_file_operations && !self.had_file_operations
    }

    /// Begins a wait. Returns how long to spin, in nanoseconds.
    pub(super) fn begin(&mut self, has_file_operations: bool) -> u64 {
        let spins = self.would_spin(has_file_operations);
        self.is_disk_wait = self.begins_disk_wait(has_file_operations);
        self.had_file_operations = has_file_operations;
        if spins { self.limit_nanos } else { 0 }
    }

    /// Ends the wait.
    pub(super) fn end(&mut self, waited: Waited) {
        let is_short = match waited {
            Waited::SpinHit => true,
            Waited::SpinMissed => false,
            // The wake-up is included, so a spin might have found this work.
            Waited::Slept(nanos) => nanos <= 2 * self.limit_nanos,
        };
        if self.is_disk_wait {
            self.disk.record(is_short);
        } else {
            self.network[self.history].record(is_short);
            self.history = (self.history << 1 | usize::from(is_short)) % self.network.len();
        }
    }
}

/// The share of recent waits that were short, as a moving average.
#[derive(Clone, Copy, Debug)]
struct ShortWaits(u32);

impl ShortWaits {
    #[inline]
    fn pays(self) -> bool {
        self.0 >= SHARE_FULL / 3
    }

    fn record(&mut self, is_short: bool) {
        let paid = self.pays();
        self.0 -= self.0 / MEMORY_WAITS;
        self.0 += u32::from(is_short) * (SHARE_FULL / MEMORY_WAITS);
        if paid && !self.pays() {
            // Waits slightly above the limit look short while the shard sleeps. Without this, it
            // would resume spinning after a single one.
            self.0 = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::rng::Rng;

    const WAKE_UP_US: u64 = 20;
    const NETWORK: bool = false;
    const DISK: bool = true;

    /// Performs a wait whose work arrives after `micros`. Returns whether the shard spun.
    fn wait(policy: &mut SpinPolicy, has_file_operations: bool, micros: u64) -> bool {
        let spin = policy.begin(has_file_operations);
        assert!(spin <= policy.limit_nanos);
        policy.end(match spin {
            0 => Waited::Slept((micros + WAKE_UP_US) * 1000),
            _ if micros * 1000 <= spin => Waited::SpinHit,
            _ => Waited::SpinMissed,
        });
        spin > 0
    }

    /// Repeats the waits 200 times. Returns how often the shard spun for each in the last 100.
    fn spins<const N: usize>(policy: &mut SpinPolicy, waits: [(bool, u64); N]) -> [u32; N] {
        let mut spins = [0; N];
        for round in 0..200 {
            for (count, (kind, micros)) in spins.iter_mut().zip(waits) {
                *count += u32::from(wait(policy, kind, micros) && round >= 100);
            }
        }
        spins
    }

    #[test]
    fn light_load_spins_neither_for_requests_nor_for_the_disk() {
        let policy = &mut SpinPolicy::new(50_000);
        assert_eq!(spins(policy, [(NETWORK, 450), (DISK, 40)]), [0, 0]);
        assert_eq!(spins(policy, [(NETWORK, 500)]), [0]);
    }

    #[test]
    fn light_load_spins_only_for_the_replies_of_replicas() {
        let policy = &mut SpinPolicy::new(50_000);
        assert_eq!(spins(policy, [(NETWORK, 450), (NETWORK, 30)]), [0, 100]);
        assert_eq!(spins(policy, [(NETWORK, 450), (NETWORK, 30), (NETWORK, 5)]), [0, 100, 100]);
    }

    #[test]
    fn steady_load_spins_for_every_short_wait() {
        let policy = &mut SpinPolicy::new(50_000);
        assert_eq!(spins(policy, [(NETWORK, 15), (DISK, 40)]), [100, 100]);
        assert_eq!(spins(policy, [(NETWORK, 15), (DISK, 200)]), [100, 0]);
        assert_eq!(spins(policy, [(NETWORK, 9_000)]), [0]);
        assert_eq!(spins(policy, [(DISK, 25)]), [100], "reads overlap");
    }

    #[test]
    fn spinning_survives_a_pause_and_resumes_after_an_idle_period() {
        let policy = &mut SpinPolicy::new(50_000);
        spins(policy, [(NETWORK, 15)]);
        wait(policy, NETWORK, 1_000_000);
        assert!((0..10).all(|_| wait(policy, NETWORK, 15)));
        spins(policy, [(NETWORK, 100_000)]);
        let slept = (0..100).filter(|_| !wait(policy, NETWORK, 15)).count();
        assert!((1..=10).contains(&slept), "{slept}");
    }

    #[test]
    fn waits_just_above_the_limit_mostly_sleep() {
        let [spun] = spins(&mut SpinPolicy::new(50_000), [(NETWORK, 70)]);
        assert!(spun < 100 / 3, "{spun}");
    }

    #[test]
    fn random_arrivals_spin_only_at_a_high_rate() {
        let spun = |gap_us_max| {
            let (mut rng, mut policy) = (Rng::new(1), SpinPolicy::new(50_000));
            (0..10_000).filter(|_| wait(&mut policy, NETWORK, rng.below(gap_us_max))).count()
        };
        assert!(spun(1_000) < 200 && spun(80) > 9_800, "{} {}", spun(1_000), spun(80));
    }

    #[test]
    fn limit_of_zero_never_spins() {
        assert_eq!(spins(&mut SpinPolicy::new(0), [(NETWORK, 0), (DISK, 0)]), [0, 0]);
    }
}
