//! Passes the latencies of each second from the load threads to the thread that logs and shows them.
//!
//! Invariants: an interval is complete when every thread has left it. Only incomplete intervals are kept, so the
//! memory does not depend on the length of the run.

use std::collections::BTreeMap;
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;

use super::{Kind, histogram};

const LENGTH: Duration = Duration::from_secs(1);

/// The requests that ended in one interval.
#[derive(Debug, Default)]
pub(crate) struct Interval {
    /// Its start and its end, since the start of the run.
    pub(crate) start: Duration,
    pub(crate) end: Duration,
    /// Latencies of completed and expired requests, by [`Kind`].
    pub(crate) latencies: [Option<Histogram<u64>>; 3],
    pub(crate) completed: u64,
    pub(crate) errors: u64,
}

impl Interval {
    fn starting(start: Duration) -> Interval {
        Interval { start, end: start + LENGTH, ..Interval::default() }
    }

    pub(super) fn record(&mut self, kind: Kind, nanos: u64, count: u64) {
        self.latencies[kind as usize]
            .get_or_insert_with(histogram)
            .saturating_record_n(nanos, count);
    }

    fn add(&mut self, other: Interval) {
        for (own, others) in self.latencies.iter_mut().zip(other.latencies) {
            match (own, others) {
                (Some(own), Some(others)) => own.add(others).expect("equal bounds"),
                (own @ None, others) => *own = others,
                (Some(_), None) => {}
            }
        }
        self.end = self.end.max(other.end);
        self.completed += other.completed;
        self.errors += other.errors;
    }
}

/// A thread's part of an interval, and whether it is the thread's last one.
type Part = (usize, Interval, bool);

/// The end of a load thread. It sends its last interval when it is dropped.
#[derive(Debug)]
pub(crate) struct Recorder {
    thread: usize,
    begin: Instant,
    latest: Instant,
    pub(super) current: Interval,
    parts: Sender<Part>,
}

impl Recorder {
    /// Sends the intervals that ended before this time.
    pub(super) fn advance(&mut self, time: Instant) {
        self.latest = self.latest.max(time);
        while self.latest - self.begin >= self.current.end {
            let next = Interval::starting(self.current.end);
            // The collector lives longer than the load.
            let _ =
                self.parts.send((self.thread, std::mem::replace(&mut self.current, next), false));
        }
    }
}

impl Drop for Recorder {
    fn drop(&mut self) {
        self.current.end = self.latest - self.begin;
        let _ = self.parts.send((self.thread, std::mem::take(&mut self.current), true));
    }
}

/// Merges the parts of all threads.
#[derive(Debug)]
pub(crate) struct Collector {
    parts: Receiver<Part>,
    /// For each thread, the start of the interval that it records.
    positions: Vec<Duration>,
    incomplete: BTreeMap<Duration, Interval>,
}

impl Collector {
    /// A collector with one recorder for each thread.
    pub(crate) fn new(threads: usize, begin: Instant) -> (Collector, Vec<Recorder>) {
        let (sender, parts) = mpsc::channel();
        let recorder = |thread| {
            let current = Interval::starting(Duration::ZERO);
            Recorder { thread, begin, latest: begin, current, parts: sender.clone() }
        };
        let positions = vec![Duration::ZERO; threads];
        (
            Collector { parts, positions, incomplete: BTreeMap::new() },
            (0..threads).map(recorder).collect(),
        )
    }

    /// The next complete interval, if there is one.
    pub(crate) fn take(&mut self) -> Option<Interval> {
        for (thread, part, is_last) in self.parts.try_iter() {
            self.positions[thread] = if is_last { Duration::MAX } else { part.end };
            let start = part.start;
            self.incomplete
                .entry(start)
                .or_insert(Interval { start, ..Interval::default() })
                .add(part);
        }
        let first = self.incomplete.first_entry()?;
        self.positions.iter().all(|position| position > first.key()).then(|| first.remove())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interval_is_complete_when_every_thread_has_left_it_or_ended() {
        let begin = crate::clock::now();
        let at = |millis| begin + Duration::from_millis(millis);
        let (mut collector, mut recorders) = Collector::new(2, begin);
        recorders.iter_mut().for_each(|it| it.current.record(Kind::Write, 5_000, 1));
        recorders[0].advance(at(2_500));
        assert!(collector.take().is_none());
        recorders.pop();
        let first = collector.take().unwrap();
        assert_eq!(first.latencies.map(|it| it.map(|it| it.len())), [None, Some(2), None]);
        assert_eq!(collector.take().map(|it| (it.start, it.end)), Some((LENGTH, 2 * LENGTH)));
        assert!(collector.take().is_none() && collector.incomplete.is_empty());
        recorders.clear();
        assert_eq!(collector.take().map(|it| it.end), Some(at(2_500) - begin));
    }
}
