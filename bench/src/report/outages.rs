//! What a run with `--failover` or `--driver` reports: when nodes were lost, and how long the load was affected.
//!
//! Invariant: all times count from the start of the run, and the number of listed losses is bounded.

use std::time::Duration;

use serde::Serialize;

const LOSSES_MAX: usize = 100;

#[derive(Clone, Debug, Serialize)]
struct Loss {
    address: String,
    reason: String,
    lost_seconds: f64,
    /// When the node accepted a connection again.
    back_seconds: Option<f64>,
}

#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Outages {
    losses: Vec<Loss>,
    first_error_seconds: Option<f64>,
    last_error_seconds: Option<f64>,
    /// The longest time in which a load thread completed no request.
    longest_pause_seconds: f64,
    #[serde(skip)]
    last_result: Duration,
}

impl Outages {
    /// Records a completed request, or the end of the run.
    pub(super) fn end_pause(&mut self, at: Duration) {
        if at > self.last_result {
            let pause = at - std::mem::replace(&mut self.last_result, at);
            self.longest_pause_seconds = self.longest_pause_seconds.max(pause.as_secs_f64());
        }
    }

    pub(super) fn error(&mut self, seconds: f64) {
        self.first_error_seconds =
            Some(self.first_error_seconds.map_or(seconds, |it| it.min(seconds)));
        self.last_error_seconds =
            Some(self.last_error_seconds.map_or(seconds, |it| it.max(seconds)));
    }

    pub(super) fn lost(&mut self, address: String, reason: String, lost_seconds: f64) {
        self.add(Loss { address, reason, lost_seconds, back_seconds: None });
    }

    pub(super) fn reached(&mut self, address: &str, seconds: f64) {
        for loss in self.losses.iter_mut().filter(|loss| loss.address == address) {
            loss.back_seconds.get_or_insert(seconds);
        }
    }

    /// Adds a loss, unless it overlaps a known one of the same node, as those of its other connections do.
    fn add(&mut self, new: Loss) {
        let end = |loss: &Loss| loss.back_seconds.unwrap_or(f64::INFINITY);
        let overlaps = |it: &Loss| {
            it.address == new.address && it.lost_seconds <= end(&new) && new.lost_seconds <= end(it)
        };
        match self.losses.iter().position(overlaps) {
            Some(index) if new.lost_seconds < self.losses[index].lost_seconds => {
                self.losses[index] = new
            }
            None if self.losses.len() < LOSSES_MAX => self.losses.push(new),
            _ => {}
        }
    }

    /// Adds the outages of another thread.
    pub(super) fn merge(&mut self, other: &Outages) {
        other.losses.iter().for_each(|loss| self.add(loss.clone()));
        let errors = other.first_error_seconds.into_iter().chain(other.last_error_seconds);
        errors.for_each(|seconds| self.error(seconds));
        self.longest_pause_seconds = self.longest_pause_seconds.max(other.longest_pause_seconds);
    }

    /// The times at which nodes were lost and have returned, each with a short description.
    pub(crate) fn events(&self) -> impl Iterator<Item = (f64, String)> {
        self.losses.iter().flat_map(|Loss { address, lost_seconds, back_seconds, .. }| {
            let back = back_seconds.map(|at| (at, format!("{address} returned")));
            [(*lost_seconds, format!("{address} lost"))].into_iter().chain(back)
        })
    }

    pub(crate) fn lines(&self) -> Vec<String> {
        let loss = |Loss { address, reason, lost_seconds, back_seconds }: &Loss| {
            let back = back_seconds
                .map_or("did not return".to_owned(), |it| format!("returned at {it:.2} s"));
            format!("{address} was lost at {lost_seconds:.2} s ({reason}), and {back}")
        };
        let errors = self.first_error_seconds.zip(self.last_error_seconds);
        let errors = errors
            .map(|(first, last)| format!("requests failed between {first:.2} s and {last:.2} s"));
        let pause = format!(
            "longest time without a completed request: {:.3} s",
            self.longest_pause_seconds
        );
        self.losses.iter().map(loss).chain(errors).chain([pause]).collect()
    }
}
