//! Resource usage of the measured process, read from `/proc` and from the admin address.

use std::fs;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

/// The greatest PID of Linux. The bits of a much greater number would overflow in the ID of a CPU clock.
const PID_MAX: libc::pid_t = 1 << 22;

/// Running totals of a process.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    /// CPU time of all its threads, including those that have ended, in microseconds.
    pub cpu_us: Option<f64>,
    /// Bytes that it wrote to disk.
    pub written_bytes: Option<f64>,
    /// Blocks that the engine read for gets, from the metrics.
    pub blocks_read: Option<f64>,
}

/// Reads a process's totals. They are absent if there is no such process.
#[must_use]
pub fn of_process(pid: u32) -> Usage {
    let io = fs::read_to_string(format!("/proc/{pid}/io")).unwrap_or_default();
    let written = io.lines().find_map(|line| line.strip_prefix("write_bytes: "));
    Usage {
        cpu_us: process_cpu_nanos(pid).map(|nanos| nanos as f64 / 1000.0),
        written_bytes: written.and_then(|text| text.trim().parse().ok()),
        blocks_read: None,
    }
}

/// Reads the CPU clock of a process. A sum over `/proc/PID/task` would lose the time of each thread that ends, as
/// io_uring's workers do when they are idle.
fn process_cpu_nanos(pid: u32) -> Option<u64> {
    // To the kernel, PID 0 means the calling process.
    let pid = libc::pid_t::try_from(pid).ok().filter(|pid| (1..=PID_MAX).contains(pid))?;
    let mut clock: libc::clockid_t = 0;
    // SAFETY: a writable integer of the right type.
    let status = unsafe { libc::clock_getcpuclockid(pid, &raw mut clock) };
    (status == 0).then(|| read_clock(clock))?
}

impl Usage {
    /// Adds the values of a server's metrics. CPU time only if `cpu` is set: the kernel's counter of the
    /// process is more precise.
    pub fn add_metrics(&mut self, text: &str, cpu: bool) {
        self.blocks_read = metric(text, "annulus_device_reads_total");
        let writes = ["log", "flush", "compaction"]
            .map(|kind| metric(text, &format!("annulus_{kind}_write_bytes_total")));
        if let [Some(log), Some(flush), Some(compaction)] = writes {
            self.written_bytes = Some(log + flush + compaction);
        }
        if cpu {
            self.cpu_us =
                metric(text, "annulus_process_cpu_seconds_total").map(|seconds| seconds * 1e6);
        }
    }
}

/// Sums a metric over its labels, from Prometheus text.
#[must_use]
pub fn metric(text: &str, name: &str) -> Option<f64> {
    let mut values = text.lines().filter_map(|line| {
        let rest = line.strip_prefix(name)?;
        let value = match rest.as_bytes().first()? {
            b' ' => rest,
            b'{' => rest.rsplit_once('}')?.1,
            _ => return None,
        };
        value.trim().parse::<f64>().ok()
    });
    let first = values.next()?;
    Some(first + values.sum::<f64>())
}

/// Fetches `/metrics` from an admin address.
///
/// # Errors
/// Connecting or reading fails, or the reply is an error.
pub fn fetch_metrics(admin: SocketAddr) -> io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&admin, Duration::from_secs(2))?;
    stream.set_read_timeout(Some(Duration::from_secs(2)))?;
    write!(stream, "GET /metrics HTTP/1.1\r\nHost: {admin}\r\nConnection: close\r\n\r\n")?;
    let mut answer = String::new();
    stream.take(16 << 20).read_to_string(&mut answer)?;
    if !answer.starts_with("HTTP/1.1 200") {
        let line = answer.lines().next().unwrap_or("nothing").to_owned();
        return Err(io::Error::other(format!("GET /metrics returned: {line}")));
    }
    Ok(answer)
}

/// CPU time of this thread, in nanoseconds; other processes on the core do not count.
#[must_use]
pub fn thread_cpu_nanos() -> u64 {
    cpu_nanos(libc::CLOCK_THREAD_CPUTIME_ID)
}

/// Reads the CPU clock of this thread or process, in nanoseconds.
pub(crate) fn cpu_nanos(clock: libc::clockid_t) -> u64 {
    read_clock(clock).expect("every thread has this clock")
}

/// Reads a CPU clock, in nanoseconds. `None` if its process no longer exists.
fn read_clock(clock: libc::clockid_t) -> Option<u64> {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: a writable struct of the right type.
    let status = unsafe { libc::clock_gettime(clock, &raw mut time) };
    let nanos = |part: i64| u64::try_from(part).expect("a clock is not negative");
    (status == 0).then(|| nanos(time.tv_sec) * 1_000_000_000 + nanos(time.tv_nsec))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metric_is_summed_over_labels_by_exact_name() {
        let text = "a_total{shard=\"0\"} 2\na_total{shard=\"1\"} 3.5\na_total_more 100\nb 7\n";
        assert_eq!(metric(text, "a_total"), Some(5.5));
        assert_eq!(metric(text, "b"), Some(7.0));
        assert_eq!(metric(text, "c"), None);
    }

    #[test]
    fn server_disk_and_cpu_usage_are_read() {
        let text = "annulus_device_reads_total{shard=\"0\"} 2\nannulus_log_write_bytes_total 3\n\
            annulus_flush_write_bytes_total 4\nannulus_compaction_write_bytes_total 5\n\
            annulus_process_cpu_seconds_total 0.5\n";
        let mut usage = Usage::default();
        usage.add_metrics(text, true);
        assert_eq!((usage.blocks_read, usage.written_bytes), (Some(2.0), Some(12.0)));
        assert_eq!(usage.cpu_us, Some(500_000.0));
    }

    #[test]
    fn cpu_time_includes_threads_that_have_ended() {
        let busy = std::thread::spawn(|| while thread_cpu_nanos() < 50_000_000 {});
        busy.join().unwrap();
        let at_least_us = cpu_nanos(libc::CLOCK_PROCESS_CPUTIME_ID) / 1000;
        assert!(of_process(std::process::id()).cpu_us >= Some(at_least_us as f64));
    }

    #[test]
    fn missing_process_has_no_cpu_time() {
        for pid in [0, 1 << 22, 1 << 29, u32::MAX] {
            assert_eq!(of_process(pid).cpu_us, None, "{pid}");
        }
    }
}
