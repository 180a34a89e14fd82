//! Reads the kernel's counters of a shard's thread, from which the causes of stalls are found.
//!
//! Invariant: no file stays open. A counter that cannot be read keeps its last value.

use std::cell::Cell;
use std::fs;
use std::path::PathBuf;

use annulus_engine::timing::{SchedulerDelays, ThreadProbe, ThreadUsage};

use crate::cpu_time;

/// The counters of the thread that uses this.
pub(super) struct KernelProbe {
    /// `cpu.stat` of the cgroup whose CPU quota applies, if there is a quota.
    cpu_stat: Option<PathBuf>,
    last: Cell<SchedulerDelays>,
}

impl KernelProbe {
    pub(super) fn new() -> KernelProbe {
        let cpu_stat = annulus_tuning::host::cpu_quota_cgroup().map(|dir| dir.join("cpu.stat"));
        KernelProbe { cpu_stat, last: Cell::default() }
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
        let cpu_stat = self.cpu_stat.as_ref().and_then(|path| fs::read_to_string(path).ok());
        let (last, cpu_stat) = (self.last.get(), cpu_stat.unwrap_or_default());
        self.last.set(SchedulerDelays {
            run_queue_nanos: run_queue_nanos(&schedstat).unwrap_or(last.run_queue_nanos),
            throttled_nanos: throttled_nanos(&cpu_stat).unwrap_or(last.throttled_nanos),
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
    fn scheduler_delays_are_parsed_in_nanoseconds() {
        assert_eq!(run_queue_nanos("5 80980 1\n"), Some(80_980));
        assert_eq!(throttled_nanos("nr_throttled 2\nthrottled_usec 7\n"), Some(7_000));
        assert_eq!(throttled_nanos("nr_throttled 2\nthrottled_time 7\n"), Some(7));
        assert_eq!((run_queue_nanos(""), throttled_nanos("usage_usec 3\n")), (None, None));
    }
}
