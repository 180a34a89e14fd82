//! Shows the progress of a load, and writes its HdrHistogram interval log, while the load runs.
//!
//! Invariant: the log has one line for each second and each kind of request that ended in that second. Values are
//! nanoseconds.

use std::fs::File;
use std::io::{self, BufWriter, IsTerminal as _, Write as _};
use std::path::Path;
use std::time::SystemTime;

use hdrhistogram::serialization::V2DeflateSerializer;
use hdrhistogram::serialization::interval_log::{IntervalLogWriterBuilder, Tag};

use crate::page::plot::time;
use crate::report::intervals::Interval;
use crate::report::{Kind, histogram, latency};

/// The maximum of each line is in milliseconds, as the tools of HdrHistogram expect.
const NANOS_PER_MILLI: f64 = 1e6;
const LEGEND: &str =
    r#""StartTimestamp","Interval_Length","Interval_Max","Interval_Compressed_Histogram""#;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Progress {
    Hidden,
    /// One line on a terminal, which is overwritten.
    Status,
    Lines,
}

#[derive(Debug)]
pub(super) struct Watcher {
    /// What the load is for; it begins each line of progress.
    phase: &'static str,
    progress: Progress,
    completed: u64,
    /// The log, until a write fails.
    log: Option<io::Result<BufWriter<File>>>,
}

impl Watcher {
    /// `prints_lines`: the value of `--progress`.
    pub(super) fn new(phase: &'static str, prints_lines: bool) -> Watcher {
        let progress = match io::stderr().is_terminal() {
            _ if prints_lines => Progress::Lines,
            true => Progress::Status,
            false => Progress::Hidden,
        };
        Watcher { phase, progress, completed: 0, log: None }
    }

    /// Creates the log of a load that begins at `start`.
    pub(super) fn create_log(&mut self, path: &Path, start: SystemTime) -> io::Result<()> {
        let mut file = BufWriter::new(File::create(path)?);
        IntervalLogWriterBuilder::new()
            .add_comment("[Histogram log format version 1.3]")
            .with_start_time(start)
            .with_base_time(start)
            .begin_log_with(&mut file, &mut V2DeflateSerializer::new())?;
        writeln!(file, "{LEGEND}")?;
        self.log = Some(Ok(file));
        Ok(())
    }

    pub(super) fn needs_intervals(&self) -> bool {
        self.progress != Progress::Hidden || self.log.is_some()
    }

    pub(super) fn add(&mut self, interval: &Interval) {
        if let Some(Ok(file)) = &mut self.log
            && let Err(error) = write_interval(file, interval)
        {
            self.log = Some(Err(error));
        }
        self.completed += interval.completed;
        match self.progress {
            Progress::Hidden => {}
            Progress::Status => eprint!("\r{}\x1b[K", self.line(interval)),
            // The remainder after the last second can be too short for a rate.
            Progress::Lines if (interval.end - interval.start).as_millis() < 100 => {}
            Progress::Lines => eprintln!("{}", self.line(interval)),
        }
    }

    fn line(&self, interval: &Interval) -> String {
        let mut all = histogram();
        interval.latencies.iter().flatten().for_each(|it| all.add(it).expect("equal bounds"));
        let latency = latency(&all);
        let shown = |micros| if all.is_empty() { "-".to_owned() } else { time(micros) };
        format!(
            "{} {:.0} s: {} completed, {:.0} ops/s, p50 {}, p99 {}, {} errors",
            self.phase,
            interval.end.as_secs_f64().ceil(),
            self.completed,
            interval.completed as f64 / (interval.end - interval.start).as_secs_f64().max(1e-9),
            shown(latency.p50),
            shown(latency.p99),
            interval.errors
        )
    }

    pub(super) fn clear_status(&self) {
        if self.progress == Progress::Status {
            eprint!("\r\x1b[K");
        }
    }

    /// Why the log is incomplete, if it is.
    pub(super) fn log_error(self) -> Option<io::Error> {
        self.log?.and_then(|mut file| file.flush()).err()
    }
}

fn write_interval(file: &mut BufWriter<File>, interval: &Interval) -> io::Result<()> {
    let mut serializer = V2DeflateSerializer::new();
    let mut lines = Vec::new();
    let mut builder = IntervalLogWriterBuilder::new();
    let mut writer = builder
        .with_max_value_divisor(NANOS_PER_MILLI)
        .begin_log_with(&mut lines, &mut serializer)?;
    for ((_, name), latencies) in Kind::NAMED.into_iter().zip(&interval.latencies) {
        if let Some(latencies) = latencies {
            let written = writer.write_histogram(
                latencies,
                interval.start,
                interval.end - interval.start,
                Tag::new(name),
            );
            written.map_err(|error| io::Error::other(error.to_string()))?;
        }
    }
    // Each writer begins with a comment, which the log does not need.
    for line in lines.split_inclusive(|byte| *byte == b'\n').filter(|line| !line.starts_with(b"#"))
    {
        file.write_all(line)?;
    }
    file.flush()
}
