//! Summarizes the samples of `failover`, as a table, as JSON and as an image.
//!
//! Invariant: a request counts if it was in progress at any time in its event's window. A failed request stays in
//! the latencies with the time that it took.

use std::fmt::Write as _;
use std::time::{Duration, Instant};

use serde::Serialize;

use super::traffic::{KINDS, Sample};
use super::{FailingNode, name_of};
use crate::page::events::{self, Panel, STEP_SECONDS, Step};

/// The timeline begins this long before the event.
const LEAD: Duration = Duration::from_millis(500);
/// A longer delay in the load generator causes a warning.
const SEND_DELAY_US_MAX: f64 = 10_000.0;

#[derive(Clone, Copy)]
pub(super) struct Window {
    pub(super) start: Instant,
    pub(super) event_end: Instant,
    /// When the cluster was healthy again.
    pub(super) end: Instant,
}

/// Serialized, it is the document that `--json` prints.
#[derive(Default, Serialize)]
pub(super) struct Outcomes {
    pub(super) conditions: Vec<String>,
    pub(super) results: Vec<Outcome>,
    pub(super) skipped: Vec<Skipped>,
}

#[derive(Serialize)]
pub(super) struct Skipped {
    pub(super) event: String,
    pub(super) reason: String,
}

/// The result of one event at one node.
#[derive(Serialize)]
pub(super) struct Outcome {
    #[serde(skip)]
    node: FailingNode,
    target: String,
    event: String,
    event_seconds: f64,
    measured_seconds: f64,
    send_delay_us_max: f64,
    kinds: Vec<KindOutcome>,
    timeline: Vec<Step>,
}

#[derive(Serialize)]
struct KindOutcome {
    kind: &'static str,
    requests: usize,
    p99_us: f64,
    max_us: f64,
    failed: usize,
    first_error: Option<String>,
}

fn micros(duration: Duration) -> f64 {
    duration.as_micros() as f64
}

impl KindOutcome {
    /// `None` without samples.
    fn new(samples: &[&Sample]) -> Option<KindOutcome> {
        let mut latencies = Vec::from_iter(samples.iter().map(|sample| sample.latency));
        latencies.sort_unstable();
        let errors = || samples.iter().filter_map(|sample| sample.error.as_ref());
        Some(KindOutcome {
            kind: samples.first()?.kind.name,
            requests: samples.len(),
            p99_us: micros(latencies[(latencies.len() * 99).div_ceil(100) - 1]),
            max_us: micros(*latencies.last()?),
            failed: errors().count(),
            first_error: errors().next().map(ToString::to_string),
        })
    }
}

impl Outcome {
    pub(super) fn new(
        node: FailingNode,
        event: String,
        window: Window,
        mut samples: Vec<Sample>,
    ) -> Outcome {
        samples.retain(|sample| sample.due < window.end);
        samples.sort_unstable_by_key(|sample| sample.due);
        let measured = || samples.iter().filter(|it| it.due + it.latency >= window.start);
        let of_kind =
            |kind| KindOutcome::new(&Vec::from_iter(measured().filter(|it| it.kind == kind)));

        let (origin, step_us) = (window.start - LEAD, (STEP_SECONDS * 1e6).round());
        let offset_us = |sample: &Sample| (micros(sample.due - origin) / step_us).floor() * step_us;
        let plotted = &samples[samples.partition_point(|sample| sample.due < origin)..];
        let timeline =
            plotted.chunk_by(|one, next| offset_us(one) == offset_us(next)).map(|step| Step {
                seconds: (offset_us(&step[0]) - micros(LEAD)) / 1e6,
                max_us: step.iter().map(|sample| micros(sample.latency)).fold(0.0, f64::max),
                failed: step.iter().filter(|sample| sample.error.is_some()).count(),
            });
        Outcome {
            node,
            target: name_of(node),
            event,
            event_seconds: micros(window.event_end - window.start) / 1e6,
            measured_seconds: micros(window.end - window.start) / 1e6,
            send_delay_us_max: measured()
                .map(|sample| micros(sample.send_delay))
                .fold(0.0, f64::max),
            kinds: KINDS.iter().filter_map(of_kind).collect(),
            timeline: timeline.collect(),
        }
    }

    fn panel(&self) -> Panel<'_> {
        Panel {
            system: self.node.title(),
            is_own: self.node == FailingNode::Annulus,
            event: &self.event,
            event_seconds: self.event_seconds,
            p99_us: self.kinds.iter().map(|kind| kind.p99_us).fold(0.0, f64::max),
            failed: self.kinds.iter().map(|kind| kind.failed).sum(),
            steps: &self.timeline,
        }
    }
}

impl Outcomes {
    pub(super) fn json(&self) -> String {
        serde_json::to_string(self).expect("the results contain no maps") + "\n"
    }

    pub(super) fn svg(&self) -> String {
        events::svg(&Vec::from_iter(self.results.iter().map(Outcome::panel)), &self.conditions)
    }

    pub(super) fn table(&self) -> String {
        let (mut text, mut notes) = (self.conditions.join("\n") + "\n", String::new());
        for results in self.results.chunk_by(|one, next| one.node == next.node) {
            let _ = writeln!(
                text,
                "\n{:34}  requests    p99 ms    max ms    failed",
                results[0].node.title()
            );
            for Outcome { target, event, kinds, send_delay_us_max, .. } in results {
                let mut heading = event.as_str();
                for KindOutcome { kind, requests, p99_us, max_us, failed, .. } in kinds {
                    let (event, p99, max) =
                        (std::mem::take(&mut heading), p99_us / 1e3, max_us / 1e3);
                    let _ = writeln!(
                        text,
                        "  {event:15} {kind:16} {requests:9} {p99:9.1} {max:9.1} {failed:9}"
                    );
                }
                if let Some(error) = kinds.iter().find_map(|kind| kind.first_error.as_ref()) {
                    let _ = writeln!(notes, "{target}, {event}: {error}");
                }
                if *send_delay_us_max > SEND_DELAY_US_MAX {
                    let delay = send_delay_us_max / 1e3;
                    let _ = writeln!(
                        notes,
                        "warning: {target}, {event}: the load generator added up to {delay:.0} ms; use an idle host"
                    );
                }
            }
        }
        for Skipped { event, reason } in &self.skipped {
            let _ = writeln!(notes, "skipped {event}: {reason}");
        }
        if notes.is_empty() { text } else { text + "\n" + &notes }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::now;

    #[test]
    fn outcome_counts_the_requests_that_overlap_the_window() {
        let (zero, millis) = (now(), Duration::from_millis);
        let sample = |(due, latency)| Sample {
            kind: &KINDS[1],
            due: zero + millis(due),
            send_delay: Duration::ZERO,
            latency: millis(latency),
            error: (latency == 1_000).then(|| std::io::Error::other("timeout")),
        };
        // During the warm-up, in flight when the event begins, and after the recovery.
        let failures = [(0, 1_000), (1_999, 1_000), (2_200, 1_000)];
        let samples = (1..200).map(|it| (2_000 + it, it)).chain(failures).map(sample).collect();
        let [start, event_end, end] = [2_000, 2_100, 2_200].map(|it| zero + millis(it));
        let window = Window { start, event_end, end };
        let outcome = Outcome::new(FailingNode::Annulus, "kill".to_owned(), window, samples);
        let steps = [(-0.1, 1e6, 1), (0.0, 99e3, 0), (0.1, 199e3, 0)];
        assert_eq!(
            outcome.timeline,
            steps.map(|(seconds, max_us, failed)| Step { seconds, max_us, failed })
        );

        let table = Outcomes { results: vec![outcome], ..Outcomes::default() }.table();
        let words = Vec::from_iter(table.split_whitespace()).join(" ");
        assert!(
            words.ends_with("failed kill lww-put 200 198.0 1000.0 1 annulus, kill: timeout"),
            "{table}"
        );
    }
}
