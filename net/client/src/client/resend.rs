//! Decides which operations of a batch are sent again because the server has not started them.
//!
//! Invariant: no operation is resent after a later one on its key that may have taken effect, unless both are reads.
//! A round in which no operation was answered is paid from the retry budget.

use std::collections::BTreeMap;
use std::time::Duration;

use annulus_model::Instant;
use annulus_wire::status::Class;

use super::Client;
use super::order::{Intent, KeyUse};
use super::types::{BatchAnswer, Error, Result};

/// The retries of one batch.
pub(super) struct Resender<'a> {
    client: &'a Client,
    /// One for each operation.
    uses: &'a [KeyUse],
    deadline: Instant,
    /// Operations that were answered before the last round.
    answered: usize,
    /// Rounds since the last one in which an operation was answered.
    failed_rounds: u32,
}

impl<'a> Resender<'a> {
    pub(super) fn new(client: &'a Client, uses: &'a [KeyUse], deadline: Instant) -> Resender<'a> {
        Resender { client, uses, deadline, answered: 0, failed_rounds: 0 }
    }

    /// Pauses, and removes the results of the operations that should be sent again. Returns whether there are any.
    pub(super) async fn clear_not_started(
        &mut self,
        results: &mut [Option<Result<BatchAnswer>>],
    ) -> bool {
        if !results.iter().any(|result| retry_after(result.as_ref()).is_some()) {
            return false;
        }
        let indexes = resendable(self.uses, results);
        let pauses = indexes.iter().filter_map(|index| retry_after(results[*index].as_ref()));
        let Some(at_least) = pauses.max() else { return false };
        let answered = results.iter().flatten().filter(|it| class(it) == Class::Answered).count();
        let has_progressed = std::mem::replace(&mut self.answered, answered) < answered;
        let pool = &self.client.pool;
        self.failed_rounds = if has_progressed { 0 } else { self.failed_rounds + 1 };
        let pause = match self.failed_rounds {
            0 => Some(pool.retry().pause(0) + at_least),
            rounds => pool.retry().next(rounds - 1, at_least),
        };
        let until = pause.map(|pause| pool.timer.clock.after(pause));
        let Some(until) = until.filter(|until| *until < self.deadline) else { return false };
        // A dropped timer releases its waits: the client is being dropped.
        let _ = pool.timer.wait_until(until).await;
        indexes.into_iter().for_each(|index| results[index] = None);
        true
    }
}

/// The least pause before a retry, if the operation was not started.
fn retry_after(result: Option<&Result<BatchAnswer>>) -> Option<Duration> {
    match result {
        Some(Err(Error::NotStarted { retry_after, .. })) => Some(*retry_after),
        _ => None,
    }
}

fn class(result: &Result<BatchAnswer>) -> Class {
    result.as_ref().map_or_else(Error::class, |_| Class::Answered)
}

/// The indexes of the operations that were not started, and that no later one on their key has overtaken.
fn resendable(uses: &[KeyUse], results: &[Option<Result<BatchAnswer>>]) -> Vec<usize> {
    // For each key, whether one of the later operations that were executed is a write.
    let mut executed = BTreeMap::new();
    let mut indexes = Vec::new();
    for (index, (key, result)) in uses.iter().zip(results).enumerate().rev() {
        let is_write = key.intent == Intent::Write;
        match result {
            Some(Err(Error::NotStarted { .. })) => {
                if executed.get(&key.token).is_none_or(|has_write| !is_write && !has_write) {
                    indexes.push(index);
                }
            }
            Some(Err(Error::Refused { .. } | Error::Unreachable { .. })) => {}
            _ => *executed.entry(key.token).or_insert(false) |= is_write,
        }
    }
    indexes
}
