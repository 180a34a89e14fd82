//! Reads the kernel's counters of a shard's thread, from which the causes of stalls are found.
//!
//! Invariant: no file stays open. A counter that cannot be read keeps its last value.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use annulus_engine::timing::{SchedulerDelays, ThreadProbe, ThreadUsage};

use crate::cpu_time;

/// The counters of the thread that uses this.
pub(super) struct KernelProbe {
    /// The last readings of the cgroups whose CPU quotas have applied most recently.
    throttled_nanos: RefCell<BTreeMap<PathBuf, u64>>,
    last: Cell<SchedulerDelays>,
}

impl KernelProbe {
    pub(super) fn new() -> KernelProbe {
        KernelProbe { throttled_nanos: RefCell::default(), last: Cell::default() }
    }

    /// How long the cgroup or one above it was throttled since the last call. A higher quota above can be used up too,
    /// because other processes share it.
    fn newly_throttled_nanos(&self, cgroup: &Path) -> u64 {
        let before = self.throttled_nanos.take();
        let can_have_quota =
            |dir: &&Path| ["cpu.max", "cpu.cfs_quota_us"].iter().any(|it| dir.join(it).exists());
        let mut longest = 0;
        for dir in cgroup.ancestors().take_while(can_have_quota) {
            let last = before.get(dir).copied().unwrap_or(0);
            let cpu_stat = fs::read_to_string(dir.join("cpu.stat")).unwrap_or_default();
            let nanos = throttled_nanos(&cpu_stat).unwrap_or(last);
            // The counter begins again when the controller is enabled again.
            longest = longest.max(nanos.checked_sub(last).unwrap_or(nanos));
            self.throttled_nanos.borrow_mut().insert(dir.to_owned(), nanos);
        }
        longest
    }
}

impl ThreadProbe for KernelProbe {
    fn usage(&self) -> ThreadUsage {
        // SAFETY: plain numbers, for which zero is a value.
        let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
        // SAFETY: `usage` is writable and outlives the call. A failure leaves it zero.
        unsafe { libc::getrusage(libc::RUSAGE_THREAD, &raw mut usage) };
        ThreadUsage {
            // The times of `getrusage` advance only with the scheduler's tick.
            cpu_nanos: u64::try_from(cpu_time::of_thread().as_nanos()).unwrap_or(u64::MAX),
            minor_faults: u64::try_from(usage.ru_minflt).unwrap_or(0),
            major_faults: u64::try_from(usage.ru_majflt).unwrap_or(0),
        }
    }

    fn delays(&self) -> SchedulerDelays {
        let schedstat = fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
        // A quota can be set, and the process moved to another cgroup, at any time.
        let cgroup = annulus_tuning::host::cpu_quota_cgroup();
        let (last, new_nanos) =
            (self.last.get(), cgroup.map_or(0, |it| self.newly_throttled_nanos(&it)));
        self.last.set(SchedulerDelays {
            run_queue_nanos: run_queue_nanos(&schedstat).unwrap_or(last.run_queue_nanos),
            throttled_nanos: last.throttled_nanos.saturating_add(new_nanos),
        });
        self.last.get()
    }
}

fn run_queue_nanos(schedstat: &str) -> Option<u64> {
    schedstat.split_whitespace().nth(1)?.parse().ok()
}

/// Version 2 of cgroups counts microseconds, and version 1 nanoseconds.
fn throttled_nanos(cpu_stat: &str) -> Option<u64> {
    cpu_stat.lines().find_map(|line| match line.split_once(' ')? {
        ("throttled_usec", micros) => micros.parse::<u64>().ok()?.checked_mul(1000),
        ("throttled_time", nanos) => nanos.parse().ok(),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn throttling_of_each_level_is_counted_once() {
        let (root, probe) = (tempfile::tempdir().unwrap(), KernelProbe::new());
        let own = root.path().join("own");
        fs::create_dir(&own).unwrap();
        let readings = [[0, 5], [0, 5], [7, 5], [7, 2]].map(|counters| {
            for (dir, nanos) in [root.path(), &own].into_iter().zip(counters) {
                fs::write(dir.join("cpu.max"), "").unwrap();
                fs::write(dir.join("cpu.stat"), format!("throttled_time {nanos}")).unwrap();
            }
            probe.newly_throttled_nanos(&own)
        });
        assert_eq!(readings, [5, 0, 7, 2]);
    }

    #[test]
    fn scheduler_delays_are_parsed_in_nanoseconds() {
        assert_eq!(run_queue_nanos("5 80980 1\n"), Some(80_980));
        assert_eq!(throttled_nanos("nr_throttled 2\nthrottled_usec 7\n"), Some(7_000));
        assert_eq!(throttled_nanos("nr_throttled 2\nthrottled_time 7\n"), Some(7));
        assert_eq!((run_queue_nanos(""), throttled_nanos("usage_usec 3\n")), (None, None));
    }
}
