//! The system's allocator: its options, and the return of free memory to the system.
//!
//! glibc keeps freed memory for later requests. By default it also adapts: once a long buffer was freed,
//! buffers of that length come from its heaps, where the records between them keep their pages in the process
//! for ever. And it returns only memory that is free at the end of a heap (mallopt(3), malloc_trim(3)).
//!
//! Huge pages are not requested. They save about 7% of the CPU time of a pipelined GET, but the page fault that
//! fills one can stall a shard.
//!
//! Invariant: nothing here is called by a shard's thread.

use std::sync::Arc;
use std::time::Duration;

use annulus_node::metrics::Process;

use crate::node::{Node, State};

/// Interval of the checks, and the same while the process is within `CLOSE_BYTES` of its budget.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const CLOSE_CHECK_INTERVAL: Duration = Duration::from_millis(100);
const CLOSE_BYTES: u64 = 128 << 20;
/// Free memory that is worth returning, in bytes. Above a small budget, a 32nd of that budget is.
const TRIM_BYTES_MIN: u64 = 64 << 20;

/// Buffers of at least this size are mapped individually, and unmapped when they are freed.
#[cfg(target_env = "gnu")]
const MAPPED_SIZE: i32 = 512 << 10;
/// Free bytes at the end of a heap that are kept for later requests.
#[cfg(target_env = "gnu")]
const KEPT_SIZE: i32 = 16 << 20;

/// Sets the allocator's options. To be called before there are threads.
pub(crate) fn configure() {
    #[cfg(target_env = "gnu")]
    // SAFETY: plain numbers; without effect where they are refused.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, MAPPED_SIZE);
        libc::mallopt(libc::M_TRIM_THRESHOLD, KEPT_SIZE);
    }
}

/// Sets glibc's usual limit of eight arenas per core, unless the operator has set one. Some versions count only the cores of
/// the thread that first needs the limit. Shards of different NUMA nodes would then share arenas, and so pages.
pub(crate) fn keep_arenas_for(cores: usize) {
    let is_set = std::env::var_os("MALLOC_ARENA_MAX").is_some()
        || std::env::var("GLIBC_TUNABLES").is_ok_and(|tunables| tunables.contains("arena_max"));
    if !is_set && let Ok(arenas) = i32::try_from(8 * cores) {
        #[cfg(target_env = "gnu")]
        // SAFETY: plain numbers; without effect where they are refused.
        unsafe {
            libc::mallopt(libc::M_ARENA_MAX, arenas);
        }
        tracing::debug!(arenas, "each shard stays on one NUMA node");
    }
}

/// Returns free memory when the process has little to do, or uses more than it is configured for.
pub(crate) fn watch(node: &Arc<Node>) -> std::io::Result<()> {
    let node = Arc::clone(node);
    let look = move || {
        let memory = node.config().memory;
        let mut watch = TrimWatch::default();
        while node.state() != State::Draining {
            crate::pause::pause(watch.interval);
            let process = Process::probe();
            if watch.is_due(&process, memory) {
                trim();
                watch.trimmed(Process::probe().resident_bytes);
            }
        }
    };
    std::thread::Builder::new().name("annulus-memory".into()).spawn(look).map(drop)
}

fn trim() {
    #[cfg(target_env = "gnu")]
    // SAFETY: no memory of ours; it locks one heap at a time.
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Decides when free memory is returned.
#[derive(Debug, Default)]
struct TrimWatch {
    /// The time until the next check.
    interval: Duration,
    cpu_micros: u64,
    /// The lowest resident size since memory was last returned, in bytes.
    left: u64,
}

impl TrimWatch {
    fn is_due(&mut self, process: &Process, memory: u64) -> bool {
        let spent = process.cpu_micros - self.cpu_micros.min(process.cpu_micros);
        self.cpu_micros = process.cpu_micros;
        self.left = self.left.min(process.resident_bytes);
        let grown = process.resident_bytes - self.left;
        let is_calm = Duration::from_micros(spent) <= self.interval / 10;
        let is_close = process.resident_bytes + CLOSE_BYTES > memory;
        self.interval = if is_close { CLOSE_CHECK_INTERVAL } else { CHECK_INTERVAL };
        (is_calm && grown >= TRIM_BYTES_MIN)
            || (process.resident_bytes > memory && grown >= TRIM_BYTES_MIN.min(memory / 32))
    }

    fn trimmed(&mut self, left: u64) {
        self.left = left;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_trimmed_when_idle_or_over_the_limit() {
        let mut watch = TrimWatch::default();
        let mut at = 0;
        let mut due = |watch: &mut TrimWatch, spent_ms: u64, resident_mib: u64| {
            at += spent_ms * 1000;
            let process = Process {
                cpu_micros: at,
                resident_bytes: resident_mib << 20,
                ..Process::default()
            };
            watch.is_due(&process, 1 << 30)
        };
        assert!(!due(&mut watch, 2000, 800), "busy, and within its memory");
        assert!(due(&mut watch, 100, 800), "calm");
        watch.trimmed(500 << 20);
        assert!(!due(&mut watch, 100, 510), "nothing to gain");
        assert!(due(&mut watch, 2000, 1100), "too much");
        watch.trimmed(1000 << 20);
        assert!(
            due(&mut watch, 100, 1040) && watch.interval == CLOSE_CHECK_INTERVAL,
            "too much again"
        );
    }
}
