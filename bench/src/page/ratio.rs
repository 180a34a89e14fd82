//! The ratio of one figure of two servers, with its error margin.
//!
//! The margin is the range of the ratios between any round of one server and any round of the other.
//!
//! Invariant: a difference is claimed only if that range excludes 1, and each server has at least `ROUNDS_MIN` rounds.

use std::fmt;

use serde::Serialize;

use super::chart::Metric;
use crate::report::Summary;

/// The rounds of two equal servers are apart by accident in one of 3 comparisons with two rounds, in one of 10 with
/// three, and in one of 126 with five.
const ROUNDS_MIN: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Verdict {
    Differs,
    Overlaps,
    TooFewRounds,
}

/// The results of one server.
#[derive(Clone, Copy)]
pub(super) struct Rounds<'a> {
    pub(super) server: &'a str,
    pub(super) median: &'a Summary,
    pub(super) all: &'a [Summary],
}

impl Rounds<'_> {
    /// The least and the greatest value of a figure.
    pub(super) fn range(self, metric: Metric) -> Option<(f64, f64)> {
        let values = || self.all.iter().filter_map(|round| metric.of(round));
        values().reduce(f64::min).zip(values().reduce(f64::max))
    }
}

#[derive(Debug, Serialize)]
pub(crate) struct Ratio {
    server: String,
    other: String,
    metric: Metric,
    /// The ratio of the median rounds.
    ratio: f64,
    least: f64,
    most: f64,
    verdict: Verdict,
}

impl Ratio {
    /// `None` if a server lacks the figure.
    pub(super) fn new(metric: Metric, own: Rounds<'_>, other: Rounds<'_>) -> Option<Ratio> {
        let ((own_least, own_most), (other_least, other_most)) =
            (own.range(metric)?, other.range(metric)?);
        let (least, most) = (own_least / other_most, own_most / other_least);
        let verdict = if own.all.len().min(other.all.len()) < ROUNDS_MIN {
            Verdict::TooFewRounds
        } else if least > 1.0 || most < 1.0 {
            Verdict::Differs
        } else {
            Verdict::Overlaps
        };
        let ratio = metric.of(own.median)? / metric.of(other.median)?;
        let (server, other) = (own.server.to_owned(), other.server.to_owned());
        Some(Ratio { server, other, metric, ratio, least, most, verdict })
    }

    /// What a chart must say beside the two bars, unless the rounds show that they differ.
    pub(super) fn caveat(&self) -> Option<String> {
        let Ratio { server, other, .. } = self;
        (self.verdict != Verdict::Differs)
            .then(|| format!("No clear difference: {server} and {other}"))
    }
}

impl fmt::Display for Ratio {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Ratio { server, other, ratio, least, most, .. }, metric) = (self, self.metric.name());
        match self.verdict {
            Verdict::Differs => {
                write!(
                    f,
                    "{server} has {ratio:.2} times the {metric} of {other} ({least:.2} to {most:.2})"
                )
            }
            Verdict::Overlaps => write!(
                f,
                "{server} and {other} show no clear difference in {metric}: their rounds overlap ({least:.2} to {most:.2})"
            ),
            Verdict::TooFewRounds => {
                write!(
                    f,
                    "comparing the {metric} of {server} and {other} requires at least {ROUNDS_MIN} rounds"
                )
            }
        }
    }
}
