//! Decides which operations of a batch are sent again: those that the server has not started, and the reads that did
//! not fit into its reply.
//!
//! Invariant: no operation is resent after a later one on its key that may have taken effect, unless both are reads.
//! A round in which no operation was answered is paid from the retry budget, unless a rate limit has refused it or
//! it is one of the free retries after a slow round.

use std::collections::BTreeMap;
use std::time::Duration;

use annulus_model::Instant;
use annulus_wire::status::{Class, Status};

use super::Client;
use super::order::{Intent, KeyUse};
use super::types::{BatchAnswer, BatchOperation, Error, Result};
use crate::hedging::{Cost, NoRetry, Pause, RetryWindow};

/// Each round of reads that did not fit uses requests that are this many times smaller.
const SHRINK_FACTOR: usize = 8;

/// The retries of one batch.
pub(super) struct Resender<'a> {
    client: &'a Client,
    /// One for each operation.
    uses: &'a [KeyUse],
    deadline: Instant,
    window: RetryWindow,
    round_began: Instant,
    /// Operations that were answered before the last round.
    answered: usize,
    /// Rounds since the last one in which an operation was answered.
    failed_rounds: u32,
    /// Most operations of a request in the next round. With 1, each is sent outside a batch.
    pub(super) count_max: usize,
}

impl<'a> Resender<'a> {
    pub(super) fn new(client: &'a Client, uses: &'a [KeyUse], deadline: Instant) -> Resender<'a> {
        let (window, count_max) = (RetryWindow::default(), usize::MAX);
        let round_began = client.pool.timer.clock.now();
        Resender {
            client,
            uses,
            deadline,
            window,
            round_began,
            answered: 0,
            failed_rounds: 0,
            count_max,
        }
    }

    /// Removes the results of the reads that should be sent again in smaller requests. Returns whether there are any.
    pub(super) fn clear_too_big(
        &mut self,
        operations: &[BatchOperation],
        results: &mut [Option<Result<BatchAnswer>>],
    ) -> bool {
        let is_too_big = |index: usize| {
            matches!(results[index], Some(Err(Error::Refused { status: Status::TOO_BIG, .. })))
                && operations[index].is_read()
                && operations[index].key().len() <= annulus_model::limits::KEY_SIZE_MAX
        };
        let indexes = resendable(self.uses, results, is_too_big);
        if self.count_max == 1 || indexes.is_empty() {
            return false;
        }
        let welcome = self.client.pool.welcome();
        let limit = welcome.map_or(usize::MAX, |it| it.limits.batch_count_max as usize);
        self.count_max = (self.count_max.min(limit).min(indexes.len()) / SHRINK_FACTOR).max(1);
        indexes.into_iter().for_each(|index| results[index] = None);
        true
    }

    /// Pauses, and removes the results of the operations that should be sent again. Returns whether there are any.
    pub(super) async fn clear_not_started(
        &mut self,
        results: &mut [Option<Result<BatchAnswer>>],
    ) -> bool {
        let all =
            resendable(self.uses, results, |index| retry_after(results[index].as_ref()).is_some());
        if all.is_empty() {
            return false;
        }
        let is_limited =
            |at: &usize| matches!(&results[*at], Some(Err(it)) if it.is_rate_limited());
        let limited: Vec<usize> = all.iter().copied().filter(is_limited).collect();
        let answered = results.iter().flatten().filter(|it| class(it) == Class::Answered).count();
        let has_progressed = std::mem::replace(&mut self.answered, answered) < answered;
        self.failed_rounds = if has_progressed { 0 } else { self.failed_rounds + 1 };
        let is_free = has_progressed || limited.len() == all.len();
        let pool = &self.client.pool;
        let now = pool.timer.clock.now();
        self.window.note_attempt(self.round_began, now);
        let round = self.failed_rounds.saturating_sub(1);
        let mut plan = |indexes: &[usize], cost| {
            let pauses = indexes.iter().filter_map(|index| retry_after(results[*index].as_ref()));
            let pause = Pause { round, at_least: pauses.max().unwrap_or_default(), cost };
            self.window.next(&mut pool.retry(), pause, now, self.deadline)
        };
        let (planned, indexes) = match plan(&all, if is_free { Cost::Free } else { Cost::Budget }) {
            Err(_) if !limited.is_empty() => (plan(&limited, Cost::Free), limited),
            planned => (planned, all),
        };
        if planned == Err(NoRetry::EmptyBudget) {
            for index in &indexes {
                if let Some(Err(error)) = &mut results[*index] {
                    error.note_empty_budget();
                }
            }
        }
        let Ok(until) = planned else { return false };
        self.round_began = until;
        // A dropped timer releases its waits: the client is being dropped.
        let _ = pool.timer.wait_until(self.round_began).await;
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

/// The indexes that `is_wanted` selects, except those of operations that a later one on their key has overtaken.
fn resendable(
    uses: &[KeyUse],
    results: &[Option<Result<BatchAnswer>>],
    is_wanted: impl Fn(usize) -> bool,
) -> Vec<usize> {
    let mut indexes = Vec::new();
    if !(0..results.len()).any(&is_wanted) {
        return indexes;
    }
    // For each key, whether one of the later operations that were executed is a write.
    let mut executed = BTreeMap::new();
    for (index, (key, result)) in uses.iter().zip(results).enumerate().rev() {
        let is_write = key.intent == Intent::Write;
        match result {
            _ if is_wanted(index) => {
                if executed.get(&key.token).is_none_or(|has_write| !is_write && !has_write) {
                    indexes.push(index);
                }
            }
            Some(Err(
                Error::NotStarted { .. } | Error::Refused { .. } | Error::Unreachable { .. },
            )) => {}
            _ => *executed.entry(key.token).or_insert(false) |= is_write,
        }
    }
    indexes
}
