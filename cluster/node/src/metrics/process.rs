//! Metrics of the whole process, read from `/proc`. Only the program calls [`Process::probe`]; a shard never does.

use std::sync::OnceLock;

use serde::Serialize;

/// Returns the number of log lines that were lost. The program sets it when it starts its log.
#[doc(hidden)]
pub static LOG_LINES_LOST: OnceLock<fn() -> u64> = OnceLock::new();

/// Metrics of this process from the system.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Process {
    /// CPU time of all threads, user and system, in microseconds.
    pub cpu_micros: u64,
    /// Resident memory in bytes.
    pub resident_bytes: u64,
    /// Open file descriptors.
    pub open_files: u64,
    /// Threads.
    pub threads: u64,
    /// Log lines that could not be written.
    pub log_lines_lost: u64,
}

impl Process {
    /// Reads `/proc/self`; values that cannot be read are 0. A few file reads.
    #[must_use]
    pub fn probe() -> Process {
        let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
        let (cpu_micros, threads) = parse_stat(&read("/proc/self/stat")).unwrap_or_default();
        let resident_bytes = read("/proc/self/status")
            .lines()
            .find_map(|line| {
                line.strip_prefix("VmRSS:")?.trim().strip_suffix("kB")?.trim().parse().ok()
            })
            .map_or(0, |kib: u64| kib * 1024);
        let open_files = count_descriptors();
        let log_lines_lost = LOG_LINES_LOST.get().map_or(0, |count| count());
        Process { cpu_micros, resident_bytes, open_files, threads, log_lines_lost }
    }
}

/// Counts the open file descriptors. Since Linux 6.2, the size of the directory is their number. Earlier kernels report
/// a size of 0, and listing the directory then takes about a microsecond per descriptor.
fn count_descriptors() -> u64 {
    const DIRECTORY: &str = "/proc/self/fd";
    match std::fs::metadata(DIRECTORY).map_or(0, |directory| directory.len()) {
        0 => std::fs::read_dir(DIRECTORY).map_or(0, Iterator::count) as u64,
        count => count,
    }
}

/// CPU time in microseconds and threads from the text of `/proc/self/stat`. The name of the
/// process may contain spaces and brackets, so counting starts after the last bracket.
fn parse_stat(text: &str) -> Option<(u64, u64)> {
    let fields: Vec<&str> = text.get(text.rfind(')')? + 1..)?.split_whitespace().collect();
    let field = |index: usize| fields.get(index)?.parse::<u64>().ok();
    // Linux reports these in hundredths of a second, whatever the kernel's own tick is.
    Some(((field(11)? + field(12)?) * 10_000, field(17)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_statistics_are_readable() {
        let process = Process::probe();
        assert!(process.resident_bytes > 0 && process.threads > 0 && process.open_files > 2);
        let stat = "7 (a (b) c) S 1 7 7 0 -1 0 1 2 3 4 150 50 0 0 20 0 9 0 100";
        assert_eq!(parse_stat(stat), Some((2_000_000, 9)));
    }
}
