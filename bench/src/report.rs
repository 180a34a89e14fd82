//! Results of a run: histograms, counts and a time line; as JSON, as a table of percentiles, as a page.

pub(crate) mod intervals;
mod outages;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

use crate::target::Reply;
use intervals::{Interval, Recorder};
pub(crate) use outages::Outages;

/// Kind of request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Get.
    Read,
    /// Put.
    Write,
    /// Scan.
    Scan,
}

impl Kind {
    /// All kinds with their names, in the order of their values.
    pub(crate) const NAMED: [(Kind, &str); 3] =
        [(Kind::Read, "reads"), (Kind::Write, "writes"), (Kind::Scan, "scans")];
}

/// Initial length of one step of the time line.
const STEP: Duration = Duration::from_millis(250);
/// Most steps of a bounded time line. Each takes about 25 KiB.
const BOUNDED_STEPS_MAX: usize = 240;
/// Most steps of a time line with fixed steps. Later requests count in the last step.
const FIXED_STEPS_MAX: usize = 100_000;

/// How the time line of a long run is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Timeline {
    /// Every step lasts [`Report::step_seconds`], as the public interface promises.
    Fixed,
    /// A full time line doubles the length of its steps, so that its memory is bounded.
    Bounded,
}

/// Maps instants to the steps of the time line.
#[derive(Clone, Copy, Debug)]
struct TimeAxis {
    begin: Option<Instant>,
    step: Duration,
    timeline: Timeline,
}

/// Latencies of one step of the time line.
#[derive(Debug)]
pub struct Step {
    /// Latencies of all requests that ended in this step.
    pub latency: Histogram<u64>,
}

/// The failed requests of one step of the time line.
#[derive(Clone, Debug, Default)]
pub(crate) struct StepErrors {
    pub(crate) count: u64,
    /// How long the expired requests had waited.
    pub(crate) expired: Option<Histogram<u64>>,
}

impl StepErrors {
    fn add(&mut self, other: &StepErrors) {
        self.count += other.count;
        if let Some(expired) = &other.expired {
            self.expired.get_or_insert_with(step_histogram).add(expired).expect("equal bounds");
        }
    }
}

/// Results of one run.
///
/// The public histograms contain the completed requests. The percentiles of the summary also contain the expired
/// ones: requests that got no result before their deadline, or before the run gave up on them.
#[derive(Debug)]
pub struct Report {
    axis: TimeAxis,
    seconds: f64,
    /// Latencies of all requests, in nanoseconds.
    pub all: Histogram<u64>,
    /// Latencies of reads.
    pub reads: Histogram<u64>,
    /// Latencies of writes.
    pub writes: Histogram<u64>,
    /// Latencies of scans.
    pub scans: Histogram<u64>,
    /// How long the expired requests had waited, by [`Kind`].
    expired: [Histogram<u64>; 3],
    found: u64,
    not_started: u64,
    may_be_applied: u64,
    failed: u64,
    late: u64,
    /// Requests of an open loop that were due but not yet sent when the run ended.
    pub(crate) overdue_at_end: u64,
    /// Requests that were due and never sent.
    pub(crate) unsent: u64,
    /// Conditional writes that completed without writing, because the key had changed.
    pub(crate) conflicts: u64,
    pub(crate) outages: Outages,
    /// Present while another thread follows the run.
    pub(crate) recorder: Option<Recorder>,
    reasons: BTreeMap<String, u64>,
    user_bytes: u64,
    /// Why the run ended early, if it did.
    pub lost: Option<String>,
    /// The time line.
    pub steps: Vec<Step>,
    /// One entry for each of `steps`.
    pub(crate) step_errors: Vec<StepErrors>,
}

/// Percentiles of one histogram, in microseconds.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
#[expect(missing_docs, reason = "named after the percentile")]
pub struct Latency {
    pub count: u64,
    pub p50: f64,
    pub p90: f64,
    pub p99: f64,
    pub p999: f64,
    pub p9999: f64,
    pub max: f64,
    pub mean: f64,
}

/// Resource usage of the server, per operation.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
pub struct Server {
    /// CPU time of the server process, in microseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu_us_per_op: Option<f64>,
    /// Blocks that the engine read per get, if the admin address is given.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_reads_per_get: Option<f64>,
    /// Bytes that the process wrote to disk per byte of keys and values, if known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_write_bytes_per_user_byte: Option<f64>,
}

/// The document that `--json` prints.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[expect(missing_docs, reason = "the names are the contract of the command line")]
pub struct Summary {
    pub target: String,
    pub workload: String,
    pub connections: usize,
    pub depth: usize,
    pub ops: u64,
    pub errors: u64,
    pub not_started: u64,
    pub may_be_applied: u64,
    /// Operations in `ops` with a reply after the deadline.
    pub late: u64,
    pub seconds: f64,
    pub throughput_ops: f64,
    /// Replies within the deadline, per second.
    pub goodput_ops: f64,
    pub hits: f64,
    pub latency_us: Latency,
    pub reads_us: Latency,
    pub writes_us: Latency,
    pub scans_us: Latency,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server: Option<Server>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wrong: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub first_wrong: Option<String>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub reasons: BTreeMap<String, u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lost: Option<String>,
    /// Whether it was interrupted with ^C.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub interrupted: bool,
}

/// An empty histogram of nanoseconds.
pub(crate) fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(100, 600_000_000_000, 3).expect("bounds are valid")
}

/// An empty histogram for a step of the time line, which is less precise.
fn step_histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1000, 600_000_000_000, 2).expect("bounds are valid")
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

impl Default for Report {
    fn default() -> Report {
        Report::new(Timeline::Fixed)
    }
}

impl Report {
    pub(crate) fn new(timeline: Timeline) -> Report {
        Report {
            axis: TimeAxis { begin: None, step: STEP, timeline },
            seconds: 0.0,
            all: histogram(),
            reads: histogram(),
            writes: histogram(),
            scans: histogram(),
            expired: std::array::from_fn(|_| histogram()),
            found: 0,
            not_started: 0,
            may_be_applied: 0,
            failed: 0,
            late: 0,
            overdue_at_end: 0,
            unsent: 0,
            conflicts: 0,
            outages: Outages::default(),
            recorder: None,
            reasons: BTreeMap::new(),
            user_bytes: 0,
            lost: None,
            steps: Vec::new(),
            step_errors: Vec::new(),
        }
    }

    /// Starts the measurement, and discards earlier results.
    pub fn begin(&mut self, at: Instant) {
        *self = Report { recorder: self.recorder.take(), ..Report::new(self.axis.timeline) };
        self.axis.begin = Some(at);
    }

    /// Ends the measurement.
    pub fn end(&mut self, at: Instant) {
        self.seconds = self.since_begin(at).as_secs_f64();
        self.tick(at);
        self.outages.end_pause(self.since_begin(at));
        if self.axis.timeline == Timeline::Bounded {
            // An outage at the end of the run also has its steps.
            self.step_at(self.since_begin(at));
        }
    }

    /// Passes on the intervals that have ended, also if no request ends.
    pub(crate) fn tick(&mut self, at: Instant) {
        self.interval(at);
    }

    fn interval(&mut self, at: Instant) -> Option<&mut Interval> {
        let recorder = self.recorder.as_mut()?;
        recorder.advance(at);
        Some(&mut recorder.current)
    }

    fn since_begin(&self, at: Instant) -> Duration {
        self.axis.begin.map_or(Duration::ZERO, |begin| at.saturating_duration_since(begin))
    }

    /// Records the reply to a request.
    pub fn done(&mut self, kind: Kind, latency: Duration, at: Instant, found: bool) {
        let nanos = nanos(latency);
        self.all.saturating_record(nanos);
        let own = match kind {
            Kind::Read => &mut self.reads,
            Kind::Write => &mut self.writes,
            Kind::Scan => &mut self.scans,
        };
        own.saturating_record(nanos);
        self.found += u64::from(found && kind == Kind::Read);
        let since = self.since_begin(at);
        self.outages.end_pause(since);
        let step = self.step_at(since);
        self.steps[step].latency.saturating_record(nanos);
        if let Some(interval) = self.interval(at) {
            interval.record(kind, nanos, 1);
            interval.completed += 1;
        }
    }

    /// Keeps `count` requests in the percentiles that had no result after this time.
    pub(crate) fn expire(&mut self, kind: Kind, waited: Duration, at: Instant, count: u64) {
        self.expired[kind as usize].saturating_record_n(nanos(waited), count);
        let step = self.step_at(self.since_begin(at));
        let expired = self.step_errors[step].expired.get_or_insert_with(step_histogram);
        expired.saturating_record_n(nanos(waited), count);
        if let Some(interval) = self.interval(at) {
            interval.record(kind, nanos(waited), count);
        }
    }

    /// Like [`Report::unsuccessful`], and shows the error on the time line.
    pub(crate) fn fail(&mut self, kind: Kind, reply: &Reply<'_>, at: Instant) {
        self.unsuccessful(kind, reply);
        let step = self.step_at(self.since_begin(at));
        self.step_errors[step].count += 1;
        if let Some(interval) = self.interval(at) {
            interval.errors += 1;
        }
        self.outages.error(self.since_begin(at).as_secs_f64());
    }

    pub(crate) fn node_lost(&mut self, address: impl Display, error: &std::io::Error, at: Instant) {
        self.outages.lost(
            address.to_string(),
            error.to_string(),
            self.since_begin(at).as_secs_f64(),
        );
    }

    pub(crate) fn node_reached(&mut self, address: impl Display, at: Instant) {
        self.outages.reached(&address.to_string(), self.since_begin(at).as_secs_f64());
    }

    pub(crate) fn expired_count(&self) -> u64 {
        self.expired.iter().map(Histogram::len).sum()
    }

    fn completed(&self, kind: Option<Kind>) -> &Histogram<u64> {
        match kind {
            None => &self.all,
            Some(Kind::Read) => &self.reads,
            Some(Kind::Write) => &self.writes,
            Some(Kind::Scan) => &self.scans,
        }
    }

    /// The latencies of the completed and the expired requests, of one kind or of all.
    pub(crate) fn latencies(&self, kind: Option<Kind>) -> Histogram<u64> {
        let mut sum = self.completed(kind).clone();
        let expired = kind
            .map_or(&self.expired[..], |kind| std::slice::from_ref(&self.expired[kind as usize]));
        expired.iter().for_each(|expired| sum.add(expired).expect("equal bounds"));
        sum
    }

    /// Counts a request, also counted as done, whose reply came after the deadline.
    pub fn late(&mut self) {
        self.late += 1;
    }

    /// Counts an acknowledged write with this size of key and value.
    pub fn wrote(&mut self, bytes: usize) {
        self.user_bytes += bytes as u64;
    }

    /// Size of the keys and values in acknowledged writes.
    #[must_use]
    pub fn user_bytes(&self) -> u64 {
        self.user_bytes
    }

    /// Adds the results of another thread in the same run.
    pub fn merge(&mut self, other: &Report) {
        let pairs = [
            (&mut self.all, &other.all),
            (&mut self.reads, &other.reads),
            (&mut self.writes, &other.writes),
            (&mut self.scans, &other.scans),
        ];
        for (own, others) in pairs.into_iter().chain(self.expired.iter_mut().zip(&other.expired)) {
            own.add(others).expect("equal bounds");
        }
        self.seconds = self.seconds.max(other.seconds);
        self.outages.merge(&other.outages);
        self.found += other.found;
        self.not_started += other.not_started;
        self.may_be_applied += other.may_be_applied;
        self.failed += other.failed;
        self.late += other.late;
        self.conflicts += other.conflicts;
        self.overdue_at_end = self.overdue_at_end.saturating_add(other.overdue_at_end);
        self.unsent = self.unsent.saturating_add(other.unsent);
        self.user_bytes += other.user_bytes;
        for (reason, count) in &other.reasons {
            *self.reasons.entry(reason.clone()).or_default() += count;
        }
        if self.lost.is_none() {
            self.lost.clone_from(&other.lost);
        }
        while self.axis.step < other.axis.step {
            self.double_steps();
        }
        for (index, step) in (0..).zip(&other.steps) {
            let own = self.step_at(other.axis.step * index);
            self.steps[own].latency.add(&step.latency).expect("equal bounds");
            if let Some(errors) = other.step_errors.get(index as usize) {
                self.step_errors[own].add(errors);
            }
        }
    }

    /// Joins each pair of steps.
    fn double_steps(&mut self) {
        let mut steps = std::mem::take(&mut self.steps).into_iter();
        while let Some(mut first) = steps.next() {
            if let Some(second) = steps.next() {
                first.latency.add(&second.latency).expect("equal bounds");
            }
            self.steps.push(first);
        }
        let join = |pair: &[StepErrors]| {
            let mut sum = StepErrors::default();
            pair.iter().for_each(|errors| sum.add(errors));
            sum
        };
        self.step_errors = self.step_errors.chunks(2).map(join).collect();
        self.axis.step *= 2;
    }

    /// The index of the step that contains this time since the start.
    fn step_at(&mut self, since: Duration) -> usize {
        let index = |step: Duration| {
            usize::try_from(since.as_nanos() / step.as_nanos()).unwrap_or(usize::MAX)
        };
        while self.axis.timeline == Timeline::Bounded && index(self.axis.step) >= BOUNDED_STEPS_MAX
        {
            self.double_steps();
        }
        let index = index(self.axis.step).min(FIXED_STEPS_MAX);
        while self.steps.len() <= index {
            self.steps.push(Step { latency: step_histogram() });
        }
        if self.step_errors.len() <= index {
            self.step_errors.resize_with(index + 1, StepErrors::default);
        }
        index
    }

    /// Counts a request that failed or was refused.
    pub fn unsuccessful(&mut self, _kind: Kind, reply: &Reply<'_>) {
        let reason = match reply {
            Reply::NotStarted(reason) => {
                self.not_started += 1;
                reason
            }
            Reply::MayBeApplied(reason) => {
                self.may_be_applied += 1;
                reason
            }
            Reply::Refused(reason) => {
                self.failed += 1;
                reason
            }
            Reply::Value(_) | Reply::Absent | Reply::Written | Reply::Scanned(_) => return,
        };
        // Limit the number of reasons, whatever the server sends.
        if self.reasons.len() < 20 || self.reasons.contains_key(reason) {
            *self.reasons.entry(reason.clone()).or_default() += 1;
        }
    }

    /// The summary of this run; the caller fills in the other fields.
    #[must_use]
    pub fn summary(&self, target: &str, workload: &str) -> Summary {
        let ops = self.all.len();
        let rate = |count: u64| if self.seconds > 0.0 { count as f64 / self.seconds } else { 0.0 };
        let percentiles =
            |kind| Latency { count: self.completed(kind).len(), ..latency(&self.latencies(kind)) };
        Summary {
            target: target.to_owned(),
            workload: workload.to_owned(),
            connections: 0,
            depth: 0,
            ops,
            errors: self.not_started + self.may_be_applied + self.failed,
            not_started: self.not_started,
            may_be_applied: self.may_be_applied,
            late: self.late,
            seconds: self.seconds,
            throughput_ops: rate(ops),
            goodput_ops: rate(ops - self.late.min(ops)),
            hits: self.found as f64 / (self.reads.len().max(1)) as f64,
            latency_us: percentiles(None),
            reads_us: percentiles(Some(Kind::Read)),
            writes_us: percentiles(Some(Kind::Write)),
            scans_us: percentiles(Some(Kind::Scan)),
            server: None,
            wrong: None,
            first_wrong: None,
            reasons: self.reasons.clone(),
            lost: self.lost.clone(),
            interrupted: false,
        }
    }

    /// The percentile distribution in the text format of HdrHistogram's plotters.
    #[must_use]
    pub fn hdr_text(&self) -> String {
        let mut text = String::from("       Value     Percentile TotalCount 1/(1-Percentile)\n\n");
        let (all, mut count) = (self.latencies(None), 0);
        for value in all.iter_quantiles(5) {
            count += value.count_since_last_iteration();
            let quantile = value.quantile_iterated_to();
            let micros = value.value_iterated_to() as f64 / 1000.0;
            let odds = 1.0 / (1.0 - quantile);
            text.push_str(&format!("{micros:12.3} {quantile:2.12} {count:10} {odds:14.2}\n"));
        }
        text.push_str(&format!(
            "#[Mean    = {:12.3}, StdDeviation   = {:12.3}]\n#[Max     = {:12.3}, Total count    = {:12}]\n",
            all.mean() / 1000.0,
            all.stdev() / 1000.0,
            all.max() as f64 / 1000.0,
            all.len()
        ));
        text
    }

    /// Length of one step of the time line in seconds.
    #[must_use]
    pub fn step_seconds() -> f64 {
        STEP.as_secs_f64()
    }

    /// Length of one step of this time line, which may be bounded.
    pub(crate) fn step_length(&self) -> Duration {
        self.axis.step
    }
}

/// Percentiles of a histogram of nanoseconds, in microseconds.
#[must_use]
pub fn latency(histogram: &Histogram<u64>) -> Latency {
    if histogram.is_empty() {
        return Latency::default();
    }
    let at = |quantile: f64| histogram.value_at_quantile(quantile) as f64 / 1000.0;
    Latency {
        count: histogram.len(),
        p50: at(0.5),
        p90: at(0.9),
        p99: at(0.99),
        p999: at(0.999),
        p9999: at(0.9999),
        max: histogram.max() as f64 / 1000.0,
        mean: histogram.mean() / 1000.0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "a report is about wall-clock instants")]
    fn time_line_of_a_long_run_is_bounded_and_keeps_every_request_in_place() {
        let run = |seconds: u64| {
            let (mut report, begin) = (Report::new(Timeline::Bounded), Instant::now());
            report.begin(begin);
            for second in 0..seconds {
                let at = begin + Duration::from_secs(second);
                report.done(Kind::Read, Duration::from_micros(50), at, true);
                assert!(report.steps.len() <= BOUNDED_STEPS_MAX);
            }
            report
        };
        let (long, short) = (run(3_200), run(16));
        for parts in [[&long, &short], [&short, &long]] {
            let mut sum = Report::new(Timeline::Bounded);
            parts.into_iter().for_each(|part| sum.merge(part));
            let counts: Vec<_> = sum.steps.iter().map(|step| step.latency.len()).collect();
            assert_eq!(sum.step_length(), Duration::from_secs(16));
            assert_eq!(counts, [vec![32], vec![16; 199]].concat());
        }
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "a report is about wall-clock instants")]
    fn counts_and_percentiles_add_up() {
        let mut report = Report::default();
        let begin = Instant::now();
        report.begin(begin);
        for i in 1..=1000u64 {
            let at = begin + Duration::from_millis(i);
            report.done(Kind::Read, Duration::from_micros(i), at, i % 2 == 0);
        }
        report.unsuccessful(Kind::Write, &Reply::NotStarted("BUSY".to_owned()));
        report.end(begin + Duration::from_secs(1));
        let summary = report.summary("t", "get");
        assert_eq!((summary.ops, summary.errors, summary.not_started), (1000, 1, 1));
        assert!((summary.hits - 0.5).abs() < 1e-9);
        assert!((summary.latency_us.p50 - 500.0).abs() < 2.0, "{}", summary.latency_us.p50);
        assert!((summary.throughput_ops - 1000.0).abs() < 1e-6);
        assert_eq!(report.steps.len(), 5);
        assert!(report.hdr_text().contains("Total count    =         1000"));

        let mut both = Report::default();
        both.merge(&report);
        both.merge(&report);
        let summary = both.summary("t", "get");
        assert_eq!((summary.ops, summary.errors, summary.late), (2000, 2, 0));
        both.late();
        let summary = both.summary("t", "get");
        assert_eq!((summary.ops, summary.late), (2000, 1));
        assert!(summary.goodput_ops < summary.throughput_ops);
        assert_eq!(both.steps.iter().map(|step| step.latency.len()).sum::<u64>(), 2000);
    }
}
