//! The limits of a host, as `annulus-bench limits` saves them, and a run's results as multiples of them.
//!
//! Invariant: every multiple is the run's figure divided by the limit, and names the limit that it used.

use std::io::{self, Read as _};
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::accuracy::Warning;
use crate::report::{Server, Summary};

/// The numbers of requests in flight on each connection at which the echo is measured.
pub(crate) const ECHO_DEPTHS: [usize; 3] = [1, 4, 16];
/// Version of the file format.
pub(crate) const FORMAT: u32 = 1;
const FILE_SIZE_MAX: u64 = 1 << 20;

/// One measurement of a bare operation.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(crate) struct Limit {
    pub(crate) depth: usize,
    pub(crate) throughput_ops: f64,
    pub(crate) cpu_us_per_op: f64,
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
}

/// The document that `limits --save` writes.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Limits {
    pub(crate) format: u32,
    pub(crate) host: String,
    /// Start time in UTC.
    pub(crate) began: String,
    /// The I/O back end of the measured loops: `uring` or `threads`.
    #[serde(default = "uring")]
    pub(crate) io: String,
    /// The directory whose disk was measured.
    pub(crate) dir: String,
    /// Number of connections of `echo`.
    pub(crate) connections: usize,
    /// An echo on one connection.
    pub(crate) round_trip: Limit,
    /// At `ECHO_DEPTHS`.
    pub(crate) echo: [Limit; 3],
    /// With one read in flight, and with several.
    pub(crate) read: [Limit; 2],
    pub(crate) durable_write: Limit,
    /// Why the measurements may be distorted.
    pub(crate) warnings: Vec<String>,
}

/// The back end of files that do not name one.
fn uring() -> String {
    "uring".to_owned()
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum LimitsError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("not a file of limits ({0}); create one with `annulus-bench limits --save FILE`")]
    Syntax(#[from] serde_json::Error),
    #[error(
        "unknown format or invalid figures; create the file again with `annulus-bench limits --save`"
    )]
    Invalid,
}

/// Whether a run keeps its depth in flight, or sends at a fixed rate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Loop {
    Closed,
    Open,
}

/// A result of a run, divided by its limit.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Multiple {
    /// A stable name for scripts, which ends with the unit of `measured` and `limit`.
    pub(crate) name: &'static str,
    measured: f64,
    limit: f64,
    pub(crate) multiple: f64,
    /// What the limit consists of.
    basis: String,
    #[serde(skip)]
    label: &'static str,
}

impl Multiple {
    fn limit_text(&self) -> String {
        let Multiple { name, limit, basis, .. } = self;
        match name.ends_with("_us") {
            true => format!("{limit:.2} us ({basis})"),
            false => format!("{limit:.0} ops/s ({basis})"),
        }
    }

    /// The limit without the result.
    pub(crate) fn definition(&self) -> String {
        format!("Limit of {}: {}", self.label, self.limit_text())
    }
}

impl std::fmt::Display for Multiple {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{}: {:.2} x the limit of {}", self.label, self.multiple, self.limit_text())
    }
}

impl Limits {
    pub(crate) fn load(path: &Path) -> Result<Limits, LimitsError> {
        let mut text = String::new();
        std::fs::File::open(path)?.take(FILE_SIZE_MAX).read_to_string(&mut text)?;
        let limits: Limits = serde_json::from_str(text.trim_start_matches('\u{feff}'))?;
        let singles = [limits.round_trip, limits.durable_write];
        let mut all = singles.iter().chain(&limits.echo).chain(&limits.read);
        let is_valid = limits.format == FORMAT
            && limits.echo.map(|limit| limit.depth) == ECHO_DEPTHS
            && limits.read[0].depth == 1
            && limits.read[1].depth > 1
            && all.all(|it| it.throughput_ops > 0.0 && it.cpu_us_per_op > 0.0 && it.p50_us > 0.0);
        if is_valid { Ok(limits) } else { Err(LimitsError::Invalid) }
    }

    /// Why these limits may not apply to a run on `host`.
    pub(crate) fn warnings(&self, host: &str) -> Vec<Warning> {
        let other_host = (self.host != host).then(|| Warning {
            code: "limits_host",
            message: format!(
                "the limits were measured on another host or kernel ({}); the multiples are valid only if \
                 the server runs there",
                self.host
            ),
        });
        let distorted = self.warnings.first().map(|warning| Warning {
            code: "limits_distorted",
            message: format!("when the limits were measured, {warning}"),
        });
        let fallback = (self.io != uring()).then(|| Warning {
            code: "limits_io",
            message: "the limits were measured without io_uring; they are no limits for a server that uses it".to_owned(),
        });
        other_host.into_iter().chain(distorted).chain(fallback).collect()
    }

    /// Warns if a closed loop uses another number of connections than the measured echo.
    pub(crate) fn connections_warning(&self, connections: usize, kind: Loop) -> Option<Warning> {
        (kind == Loop::Closed && connections != self.connections).then(|| Warning {
            code: "limits_connections",
            message: format!(
                "the multiples of the echo do not apply, because it was measured on {} connections; measure the \
                 limits with --conns {connections}",
                self.connections
            ),
        })
    }

    /// A cost per echo at any depth. Part of a cost is shared by a batch, so costs are linear in 1/depth.
    fn echo_cost(&self, depth: usize, cost: fn(&Limit) -> f64) -> f64 {
        let [first, second, third] = &self.echo;
        let (low, high) = if depth <= second.depth { (first, second) } else { (second, third) };
        let share = |depth: usize| 1.0 / depth as f64;
        let part = (share(low.depth) - share(depth)) / (share(low.depth) - share(high.depth));
        cost(low) + part * (cost(high) - cost(low))
    }

    /// Multiples whose limits are the same for every server under one workload: those of a server that makes
    /// this many disk reads. Throughput is limited by the echo or by the disk, whichever allows less.
    pub(crate) fn shared_multiples(
        &self,
        summary: &Summary,
        disk_reads_per_get: Option<f64>,
        kind: Loop,
    ) -> Vec<Multiple> {
        let server = Some(Server { disk_reads_per_get, ..summary.server.unwrap_or_default() });
        let mut multiples = self.multiples(&Summary { server, ..summary.clone() }, kind);
        let disk = multiples.iter().position(|it| it.name == "disk_reads_ops");
        if let Some(disk) = disk.map(|index| multiples.remove(index))
            && let Some(rate) = multiples.iter_mut().find(|it| it.name == "throughput_ops")
            && disk.multiple > rate.multiple
        {
            rate.basis =
                format!("{}, {:.2} per request", disk.basis, disk.measured / rate.measured);
            (rate.multiple, rate.limit) = (disk.multiple, rate.measured / disk.multiple);
        }
        multiples
    }

    /// The multiples for which the run has figures.
    pub(crate) fn multiples(&self, summary: &Summary, kind: Loop) -> Vec<Multiple> {
        let mut multiples = Vec::new();
        let mut add = |name, label, measured: f64, limit: f64, basis: String| {
            if measured > 0.0 {
                let multiple = measured / limit;
                multiples.push(Multiple { name, measured, limit, multiple, basis, label });
            }
        };
        // The depth of an open loop is only a maximum: below saturation its requests arrive one at a time.
        let (depth, in_flight) = match kind {
            Loop::Closed => (summary.depth, summary.depth * summary.connections),
            Loop::Open => (1, 1),
        };
        let depth = depth.clamp(1, self.echo[2].depth);
        let echo = format!("echo at depth {depth} on {} connections", self.connections);
        let server = summary.server.unwrap_or_default();
        let gets_per_op = summary.reads_us.count as f64 / summary.ops.max(1) as f64;
        let reads_per_op = server.disk_reads_per_get.unwrap_or(0.0) * gets_per_op;
        let read = &self.read[usize::from(in_flight > 1)];

        let cpu = self.echo_cost(depth, |it| it.cpu_us_per_op) + reads_per_op * read.cpu_us_per_op;
        let basis = match reads_per_op > 0.0 {
            true => format!("{echo} + {reads_per_op:.2} raw reads at depth {}", read.depth),
            false => echo.clone(),
        };
        add("cpu_per_op_us", "server CPU", server.cpu_us_per_op.unwrap_or(0.0), cpu, basis);
        if kind == Loop::Closed {
            let limit = 1.0 / self.echo_cost(depth, |it| 1.0 / it.throughput_ops);
            add("throughput_ops", "throughput", summary.throughput_ops, limit, echo);
            let (rate, basis) = (reads_per_op * summary.throughput_ops, read.depth);
            let basis = format!("raw reads at depth {basis}");
            add("disk_reads_ops", "disk reads", rate, read.throughput_ops, basis);
        }
        // With more requests in flight, a closed loop's latency only measures its own queue.
        if in_flight == 1 {
            let trip = self.round_trip.p50_us;
            let (limit, basis) = match server.disk_reads_per_get > Some(0.5) {
                true => (trip + self.read[0].p50_us, "round trip + raw read"),
                false => (trip, "round trip"),
            };
            add("read_p50_us", "read p50", summary.reads_us.p50, limit, basis.to_owned());
            let (limit, basis) =
                (trip + self.durable_write.p50_us, "round trip + raw durable write");
            add("write_p50_us", "write p50", summary.writes_us.p50, limit, basis.to_owned());
        }
        multiples
    }
}

#[cfg(test)]
pub(crate) fn example() -> Limits {
    let limit = |depth, cpu_us_per_op: f64, p50_us| Limit {
        depth,
        throughput_ops: 1e6 / cpu_us_per_op,
        cpu_us_per_op,
        p50_us,
        p99_us: 2.0 * p50_us,
    };
    Limits {
        format: FORMAT,
        host: "example".to_owned(),
        began: String::new(),
        io: uring(),
        dir: String::new(),
        connections: 50,
        round_trip: limit(1, 10.0, 10.0),
        echo: [limit(1, 8.0, 400.0), limit(4, 2.0, 400.0), limit(16, 0.5, 400.0)],
        read: [limit(1, 12.0, 90.0), limit(32, 4.0, 300.0)],
        durable_write: limit(1, 40.0, 190.0),
        warnings: Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::Report;

    fn lines(depth: usize, disk_reads_per_get: Option<f64>, kind: Loop) -> Vec<String> {
        let mut summary = Report::default().summary("", "");
        (summary.connections, summary.depth) = (50, depth);
        (summary.ops, summary.reads_us.count, summary.throughput_ops) = (100, 50, 125_000.0);
        (summary.reads_us.p50, summary.writes_us.p50) = (150.0, 400.0);
        summary.server =
            Some(Server { cpu_us_per_op: Some(8.0), disk_reads_per_get, ..Server::default() });
        example().multiples(&summary, kind).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn closed_loop_is_compared_with_the_echo_and_its_share_of_reads() {
        let expected = [
            "server CPU: 2.00 x the limit of 4.00 us (echo at depth 4 on 50 connections + 0.50 raw reads at depth 32)",
            "throughput: 0.25 x the limit of 500000 ops/s (echo at depth 4 on 50 connections)",
            "disk reads: 0.25 x the limit of 250000 ops/s (raw reads at depth 32)",
        ];
        assert_eq!(lines(4, Some(1.0), Loop::Closed), expected);
    }

    #[test]
    fn shared_throughput_limit_is_the_lower_of_the_echo_and_the_disk() {
        let mut summary = Report::default().summary("", "");
        (summary.connections, summary.depth, summary.throughput_ops) = (50, 4, 125_000.0);
        (summary.ops, summary.reads_us.count) = (100, 100);
        for (reads, expected) in [
            (1.0, "0.50 x the limit of 250000 ops/s (raw reads at depth 32, 1.00 per request)"),
            (0.1, "0.25 x the limit of 500000 ops/s (echo at depth 4 on 50 connections)"),
        ] {
            let multiples = example().shared_multiples(&summary, Some(reads), Loop::Closed);
            let lines: Vec<_> = multiples.iter().map(ToString::to_string).collect();
            assert_eq!(lines, [format!("throughput: {expected}")]);
        }
    }

    #[test]
    fn other_depths_are_interpolated_or_capped() {
        for (depth, limit) in [(1, "8.00"), (2, "4.00"), (8, "1.00"), (16, "0.50"), (64, "0.50")] {
            let lines = lines(depth, None, Loop::Closed);
            assert!(lines.len() == 2 && lines[0].contains(&format!("of {limit} us")), "{lines:?}");
        }
    }

    #[test]
    fn open_loop_is_compared_with_single_requests() {
        let expected = [
            "server CPU: 0.57 x the limit of 14.00 us (echo at depth 1 on 50 connections + 0.50 raw reads at depth 1)",
            "read p50: 1.50 x the limit of 100.00 us (round trip + raw read)",
            "write p50: 2.00 x the limit of 200.00 us (round trip + raw durable write)",
        ];
        assert_eq!(lines(64, Some(1.0), Loop::Open), expected);
    }

    #[test]
    fn invalid_files_are_refused_and_foreign_or_distorted_ones_warn() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let load = |change: fn(&mut Limits)| {
            let mut limits = example();
            change(&mut limits);
            std::fs::write(&file, serde_json::to_string(&limits).unwrap()).unwrap();
            Limits::load(file.path())
        };
        assert!(load(|_| {}).unwrap().warnings("example").is_empty());
        let warnings = load(|it| it.warnings.push("steal".into())).unwrap().warnings("other");
        assert_eq!(
            warnings.iter().map(|it| it.code).collect::<Vec<_>>(),
            ["limits_host", "limits_distorted"]
        );
        assert_eq!(
            load(|it| it.io = "threads".into()).unwrap().warnings("example")[0].code,
            "limits_io"
        );
        assert!(matches!(load(|it| it.format = 2), Err(LimitsError::Invalid)));
        assert!(matches!(load(|it| it.echo[1].depth = 1), Err(LimitsError::Invalid)));
        assert!(matches!(load(|it| it.read[0].cpu_us_per_op = 0.0), Err(LimitsError::Invalid)));
        std::fs::write(&file, "{\"ops\": 1}").unwrap();
        assert!(Limits::load(file.path()).unwrap_err().to_string().contains("limits --save"));
    }
}
