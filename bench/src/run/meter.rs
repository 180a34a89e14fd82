//! Measures the server's CPU time and disk I/O during a run, from its process and from its metrics.
//!
//! Invariant: each figure is the difference between two readings of the same counter. A figure that covers
//! other work than that of the run is omitted, or comes with a warning.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::now;
use crate::accuracy::Warning;
use crate::report::{Report, Server};
use crate::usage::{self, Usage, metric};

/// A node repeats its last metrics for this long.
const METRICS_AGE_MAX: Duration = Duration::from_millis(100);
/// Work outside the run causes a warning if it exceeds this fraction of the run's own writes.
const OTHER_WRITES_FRACTION_MAX: f64 = 0.25;

/// The metrics cover a slightly longer time than the counter of the process, so they can exceed it by this much.
const CPU_TOLERANCE_US: f64 = 100_000.0;

/// The metrics count CPU time in steps of 10 ms, so a smaller amount proves nothing.
const CPU_COUNTED_US_MIN: f64 = 30_000.0;
/// No server receives requests and sends their replies in less CPU time.
const ROUND_TRIP_CPU_US_MIN: f64 = 1.0;

/// The code of the warnings about the disk writes.
pub(crate) const DISK_WRITES: &str = "disk_writes";

/// Where the server's counters are read.
#[derive(Clone, Debug)]
pub(super) struct Meter {
    /// The usage of these processes is added up.
    pub(super) pids: Vec<u32>,
    pub(super) admin: Option<SocketAddr>,
    /// Number of nodes in the cluster; `None` if the server is not Annulus.
    pub(super) nodes: Option<usize>,
    /// Most requests in one round trip.
    pub(super) depth: usize,
}

/// The counters at one time.
#[derive(Debug)]
pub(super) struct Reading {
    process: Usage,
    /// The text of the metrics; empty without them.
    metrics: String,
    /// Why the metrics could not be fetched.
    error: Option<std::io::Error>,
    time: Instant,
}

impl Reading {
    fn node(&self) -> Usage {
        let mut usage = Usage::default();
        usage.add_metrics(&self.metrics, true);
        usage
    }

    fn sum(&self, names: &[&str]) -> Option<f64> {
        names.iter().map(|name| metric(&self.metrics, name)).sum()
    }
}

impl Meter {
    /// Reads the counters before a run.
    pub(super) fn start(&self) -> Reading {
        let reading = self.fetch(METRICS_AGE_MAX);
        Reading { process: self.process(), ..reading }
    }

    /// Reads the counters after a run, and returns the figures unless the meter has no source.
    pub(super) fn finish(
        &self,
        before: &Reading,
        report: &Report,
    ) -> Option<(Server, Vec<Warning>)> {
        if self.pids.is_empty() && self.admin.is_none() {
            return None;
        }
        let process = self.process();
        let reading = self.fetch(METRICS_AGE_MAX.saturating_sub(now() - before.time));
        Some(self.figures(before, &Reading { process, ..reading }, report))
    }

    fn process(&self) -> Usage {
        let add = |one: Option<f64>, two: Option<f64>| Some(one? + two?);
        let sum = self.pids.iter().map(|pid| usage::of_process(*pid)).reduce(|one, two| Usage {
            cpu_us: add(one.cpu_us, two.cpu_us),
            written_bytes: add(one.written_bytes, two.written_bytes),
            blocks_read: None,
        });
        sum.unwrap_or_default()
    }

    /// Fetches the metrics after `delay`, so that the node does not repeat older ones.
    #[expect(clippy::disallowed_methods, reason = "outside the measurement, and this is no shard")]
    fn fetch(&self, delay: Duration) -> Reading {
        let fetched = self.admin.map(|admin| {
            std::thread::sleep(delay);
            usage::fetch_metrics(admin)
        });
        let (metrics, error) = match fetched.transpose() {
            Ok(text) => (text.unwrap_or_default(), None),
            Err(error) => (String::new(), Some(error)),
        };
        Reading { process: Usage::default(), metrics, error, time: now() }
    }

    fn figures(
        &self,
        before: &Reading,
        after: &Reading,
        report: &Report,
    ) -> (Server, Vec<Warning>) {
        let per = |used: Option<f64>, count: u64| (count > 0).then_some(used? / count as f64);
        let is_other_server = self.is_other_server(before, after, report);
        let node =
            |reading: &Reading| if is_other_server { Usage::default() } else { reading.node() };
        let (node_before, node_after) = (node(before), node(after));
        let process_cpu_us = increase(before.process.cpu_us, after.process.cpu_us);
        let node_cpu_us = increase(node_before.cpu_us, node_after.cpu_us);
        let is_other_process =
            process_cpu_us.is_some_and(|used| self.is_too_little(used, node_cpu_us, report));
        let cpu_us = process_cpu_us.filter(|_| !is_other_process).or(node_cpu_us);
        let blocks = increase(node_before.blocks_read, node_after.blocks_read);
        let (written, caveat) = match is_other_server {
            _ if is_other_process && node_cpu_us.is_none() => (None, None),
            true => self.written_by_process(before, after),
            false => self.written_bytes(before, after, report.user_bytes() as f64),
        };
        let server = Server {
            cpu_us_per_op: per(cpu_us, report.all.len()),
            disk_reads_per_get: per(blocks, report.reads.len()),
            disk_write_bytes_per_user_byte: per(written, report.user_bytes()),
        };
        let mut warnings = Vec::new();
        let mut warn = |code, message| warnings.push(Warning { code, message });
        if let (Some(admin), Some(error)) =
            (self.admin, before.error.as_ref().or(after.error.as_ref()))
        {
            warn("server_source", format!("cannot read the metrics of --admin {admin}: {error}"));
        }
        if let Some(admin) = self.admin.filter(|_| is_other_server) {
            let message = format!(
                "the metrics of --admin {admin} are ignored, because that node did not receive the requests; use \
                 the admin address of the measured server"
            );
            warn("server_source", message);
        }
        let pid = self.pids.iter().map(u32::to_string).collect::<Vec<_>>().join(",");
        if !self.pids.is_empty() && before.process.cpu_us.and(after.process.cpu_us).is_none() {
            warn("server_source", format!("cannot find the process of --server-pid {pid}"));
        }
        if is_other_process && !self.pids.is_empty() {
            let message = format!(
                "the CPU time of --server-pid {pid} is ignored, because it is too low for this run; check that it \
                 is the server's process, or run for longer"
            );
            warn("server_source", message);
        }
        if let Some(nodes @ 2..) = self.nodes
            && (self.admin.is_some() || self.pids.len() < nodes)
        {
            let (figures, count) = match self.pids.len() {
                0 | 1 => ("server figures", "one".to_owned()),
                _ if self.admin.is_some() => ("disk figures", "one".to_owned()),
                count => ("server figures", count.to_string()),
            };
            let message = format!(
                "the {figures} are the usage of {count} of {nodes} nodes, divided by the work of the whole run"
            );
            warn("one_node", message);
        }
        if let Some(caveat) = caveat.filter(|_| report.user_bytes() > 0) {
            warn(DISK_WRITES, caveat.to_owned());
        }
        (server, warnings)
    }

    /// Whether the metrics are those of a node that had no part in the run. A node of a cluster can take part as a
    /// replica without receiving anything from clients.
    fn is_other_server(&self, before: &Reading, after: &Reading, report: &Report) -> bool {
        let received = |reading: &Reading| reading.sum(&["annulus_received_bytes_total"]);
        self.nodes.is_none_or(|nodes| nodes == 1)
            && increase(received(before), received(after))
                .is_some_and(|bytes| bytes < report.all.len() as f64)
    }

    /// Whether a process that used this CPU time cannot have been the server.
    fn is_too_little(&self, used_us: f64, node_us: Option<f64>, report: &Report) -> bool {
        match node_us {
            Some(node_us) => {
                2.0 * (used_us + CPU_TOLERANCE_US) < node_us
                    || (node_us >= CPU_COUNTED_US_MIN && 10.0 * used_us < node_us)
            }
            None => {
                let round_trips =
                    report.all.len() as f64 / (self.depth * self.nodes.unwrap_or(1).max(1)) as f64;
                used_us <= ROUND_TRIP_CPU_US_MIN * round_trips
            }
        }
    }

    /// The bytes that the server wrote for the run's `user_bytes`, and why they are missing or distorted.
    fn written_bytes(
        &self,
        before: &Reading,
        after: &Reading,
        user_bytes: f64,
    ) -> (Option<f64>, Option<&'static str>) {
        let Some(written) = increase(before.node().written_bytes, after.node().written_bytes)
        else {
            return self.written_by_process(before, after);
        };
        let during = |names: &[&str]| increase(before.sum(names), after.sum(names));
        let exceeds = |bytes: Option<f64>, fraction: f64| bytes > Some(fraction * user_bytes);
        let tables =
            during(&["annulus_flush_write_bytes_total", "annulus_compaction_write_bytes_total"]);
        let pending = before.sum(&["annulus_memtable_bytes", "annulus_compaction_debt_bytes"]);
        if exceeds(during(&["annulus_user_write_bytes_total"]), 1.0 + OTHER_WRITES_FRACTION_MAX) {
            (None, Some("disk writes are not reported, because other clients wrote during the run"))
        } else if written == 0.0 {
            let caveat = "disk writes are not reported, because the node of --admin wrote nothing; check \
                that it is the measured node";
            (None, Some(caveat))
        } else if tables == Some(0.0) {
            let caveat = "disk writes cover only the log, because no memtable was flushed; run for longer \
                to include flushes and compaction";
            (Some(written), Some(caveat))
        } else if exceeds(pending, OTHER_WRITES_FRACTION_MAX) {
            let caveat = "disk writes include flushes or compaction of data from before the run, such as \
                the preload; run for longer";
            (Some(written), Some(caveat))
        } else {
            (Some(written), None)
        }
    }

    /// Like [`Meter::written_bytes`], from the kernel's counter.
    fn written_by_process(
        &self,
        before: &Reading,
        after: &Reading,
    ) -> (Option<f64>, Option<&'static str>) {
        let written = increase(before.process.written_bytes, after.process.written_bytes);
        // The kernel counts nothing on tmpfs, so zero does not mean that nothing was written.
        let written = written.filter(|bytes| *bytes > 0.0);
        let caveat = match written {
            None => {
                "disk writes are not reported, because the kernel counted none for the process, as on \
                 tmpfs, or its counter is not readable; use --admin"
            }
            Some(_) => {
                "disk writes include everything that the process wrote, such as the zeros of new log \
                 segments; use --admin"
            }
        };
        (written, (!self.pids.is_empty() && self.nodes.is_some()).then_some(caveat))
    }
}

/// How much a counter grew; `None` if a reading is missing or the counter was reset.
fn increase(before: Option<f64>, after: Option<f64>) -> Option<f64> {
    Some(after? - before?).filter(|grown| *grown >= 0.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::Kind;

    /// A reading with the process's written bytes, and the node's bytes of users, log, flushes and memtables.
    fn reading(process_bytes: f64, node: Option<[u32; 4]>) -> Reading {
        let metrics = node.map(|[user, log, flush, memtable]| {
            format!(
                "annulus_user_write_bytes_total {user}\nannulus_log_write_bytes_total {log}\n\
                 annulus_flush_write_bytes_total {flush}\nannulus_compaction_write_bytes_total 0\n\
                 annulus_memtable_bytes {memtable}\nannulus_compaction_debt_bytes 0\n"
            )
        });
        let process =
            Usage { cpu_us: Some(0.0), written_bytes: Some(process_bytes), blocks_read: None };
        Reading { process, metrics: metrics.unwrap_or_default(), error: None, time: now() }
    }

    /// The disk writes per byte of a run that wrote 100 bytes, and its warnings.
    fn figure(nodes: Option<usize>, before: &Reading, after: &Reading) -> (Option<f64>, String) {
        let mut report = Report::default();
        report.wrote(100);
        // A server uses some CPU time during any run.
        let process = Usage { cpu_us: Some(1_000.0), ..after.process };
        let after = &Reading { process, metrics: after.metrics.clone(), error: None, time: now() };
        let (server, warnings) =
            Meter { pids: vec![1], admin: None, nodes, depth: 1 }.figures(before, after, &report);
        (server.disk_write_bytes_per_user_byte, warnings.into_iter().map(|it| it.message).collect())
    }

    #[test]
    fn cpu_time_of_a_process_that_is_not_the_server_is_ignored() {
        let at = |cpu_us: f64, node_seconds: Option<f64>| Reading {
            process: Usage { cpu_us: Some(cpu_us), ..Usage::default() },
            metrics: node_seconds
                .map(|it| format!("annulus_process_cpu_seconds_total {it}\n"))
                .unwrap_or_default(),
            error: None,
            time: now(),
        };
        let mut report = Report::default();
        report.done(Kind::Read, Duration::from_millis(1), now(), true);
        for (process_us, node_seconds, expected_us, is_ignored) in [
            (990_000.0, Some(1.0), Some(990_000.0), false),
            (10_000.0, Some(1.0), Some(1e6), true),
            (2_000.0, Some(0.125), Some(125_000.0), true),
            (0.6, None, None, true),
            (10_000.0, None, Some(10_000.0), false),
            (0.0, None, None, true),
        ] {
            let (before, after) =
                (at(0.0, node_seconds.map(|_| 0.0)), at(process_us, node_seconds));
            let meter = Meter { pids: vec![1], admin: None, nodes: None, depth: 1 };
            let (server, warnings) = meter.figures(&before, &after, &report);
            assert_eq!(server.cpu_us_per_op, expected_us);
            assert_eq!(warnings.iter().any(|it| it.code == "server_source"), is_ignored);
        }
    }

    #[test]
    fn metrics_of_a_node_that_received_no_requests_are_ignored() {
        let at = |seconds: u32, bytes: u32| Reading {
            metrics: format!(
                "annulus_process_cpu_seconds_total {seconds}\nannulus_received_bytes_total {bytes}\n"
            ),
            ..reading(0.0, None)
        };
        let mut report = Report::default();
        report.done(Kind::Read, Duration::from_millis(1), now(), true);
        let admin = Some(SocketAddr::from(([127, 0, 0, 1], 1)));
        for (nodes, bytes, is_ignored) in
            [(Some(1), 0, true), (None, 0, true), (Some(1), 40, false), (Some(3), 0, false)]
        {
            let meter = Meter { pids: Vec::new(), admin, nodes, depth: 1 };
            let (server, warnings) = meter.figures(&at(0, 0), &at(1, bytes), &report);
            assert_eq!(server.cpu_us_per_op, (!is_ignored).then_some(1e6));
            assert_eq!(warnings.iter().any(|it| it.code == "server_source"), is_ignored);
        }
    }

    #[test]
    fn disk_writes_never_mix_the_process_and_the_metrics() {
        let (known, unknown) =
            (|bytes| reading(bytes, Some([0, 5_000, 0, 0])), |bytes| reading(bytes, None));
        for (before, after) in [(known(9_000.0), unknown(9_300.0)), (unknown(0.0), known(300.0))] {
            let (bytes, warnings) = figure(Some(1), &before, &after);
            assert!(bytes == Some(3.0) && warnings.contains("use --admin"), "{bytes:?} {warnings}");
        }
    }

    #[test]
    fn usage_of_all_nodes_is_added_up_and_needs_no_warning() {
        let own = std::process::id();
        let meter =
            |pids: &[u32]| Meter { pids: pids.to_vec(), admin: None, nodes: Some(3), depth: 1 };
        let one = meter(&[own]).process().cpu_us.unwrap();
        assert!(meter(&[own; 3]).process().cpu_us.unwrap() >= 3.0 * one);
        assert_eq!(meter(&[own, 0]).process().cpu_us, None);
        let idle = reading(0.0, None);
        for (count, warns) in [(2, true), (3, false)] {
            let (_, warnings) = meter(&vec![own; count]).figures(&idle, &idle, &Report::default());
            assert_eq!(warnings.iter().any(|it| it.code == "one_node"), warns);
        }
    }

    #[test]
    fn process_without_counted_writes_has_no_figure() {
        let idle = reading(4_096.0, None);
        assert_eq!(figure(None, &idle, &idle), (None, String::new()));
        let (bytes, warnings) = figure(Some(1), &idle, &idle);
        assert!(bytes.is_none() && warnings.contains("tmpfs"), "{warnings}");
    }

    #[test]
    fn disk_writes_of_other_work_are_omitted_or_flagged() {
        for (nodes, memtable, after, expected, warning) in [
            (1, 10, [100, 150, 100, 0], Some(2.5), ""),
            (1, 10, [100, 150, 0, 0], Some(1.5), "only the log"),
            (1, 900, [100, 150, 900, 0], Some(10.5), "before the run"),
            (1, 10, [900, 950, 900, 0], None, "other clients"),
            (1, 10, [0, 0, 0, 0], None, "wrote nothing"),
            (3, 10, [30, 150, 100, 0], Some(2.5), "one of 3 nodes"),
        ] {
            let (before, after) =
                (reading(0.0, Some([0, 0, 0, memtable])), reading(1e6, Some(after)));
            let (bytes, warnings) = figure(Some(nodes), &before, &after);
            assert_eq!((bytes, warnings.is_empty()), (expected, warning.is_empty()), "{warnings}");
            assert!(warnings.contains(warning), "{warnings}");
        }
    }
}
