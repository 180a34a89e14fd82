//! The idempotency key of a batch in a linearizable namespace: which writes carry it, and which of them are resent.
//!
//! Each key of a namespace has its own memory of idempotency keys, so writes of different keys can share one. A key that
//! occurs twice in the batch gets none: its second write would count as a retry of the first, and a resent write could
//! overtake a later operation.
//!
//! Invariant: once an attempt of a write may have been applied, the write is resent only with the same idempotency key,
//! and its result is never "refused" or "not started". Only such a write, or one that `OLD_ID` has refused, is resent
//! here; `resend.rs` resends those that were not started.

use std::time::Duration;

use annulus_model::Instant;
use annulus_wire::fields::{Condition, OnceId};
use annulus_wire::status::Status;

use super::Client;
use super::once::OnceGuard;
use super::resend::note_empty_budget;
use super::retry::{Cost, RetryWindow};
use super::types::{BatchAnswer, BatchOperation, Error, Result};

/// What is known about one operation.
#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// It carries no idempotency key.
    Plain,
    /// It carries the idempotency key, and every earlier attempt has a known outcome.
    Known,
    /// An attempt with the idempotency key may have been applied, or may still be.
    Unknown,
}

/// The attempts of one batch with one idempotency key.
pub(super) struct BatchOnce<'a> {
    guard: OnceGuard<'a>,
    operations: &'a [BatchOperation],
    /// One for each operation.
    states: Vec<State>,
    rounds: u32,
    window: RetryWindow,
    round_began: Instant,
}

impl<'a> BatchOnce<'a> {
    /// For the operations that have no result yet.
    pub(super) fn new(
        guard: OnceGuard<'a>,
        operations: &'a [BatchOperation],
        results: &[Option<Result<BatchAnswer>>],
        now: Instant,
    ) -> BatchOnce<'a> {
        let key_of = |index: &usize| operations[*index].key();
        let mut by_key: Vec<usize> = (0..operations.len()).collect();
        by_key.sort_unstable_by_key(key_of);
        let mut states = vec![State::Plain; operations.len()];
        for indexes in by_key.chunk_by(|one, other| key_of(one) == key_of(other)) {
            if let [index] = *indexes
                && results[index].is_none()
                && !operations[index].is_read()
            {
                states[index] = State::Known;
            }
        }
        BatchOnce {
            guard,
            operations,
            states,
            rounds: 0,
            window: RetryWindow::default(),
            round_began: now,
        }
    }

    /// The idempotency key of an operation.
    pub(super) fn id_of(&self, index: usize) -> Option<OnceId> {
        (self.states[index] != State::Plain).then_some(self.guard.id)
    }

    /// Records that a request with these operations has an attempt whose outcome is unknown.
    pub(super) fn note_unknown(&mut self, indexes: &[usize]) {
        for &index in indexes {
            if self.states[index] == State::Known {
                self.states[index] = State::Unknown;
            }
        }
    }

    /// Corrects the results of a round, and removes those of the writes that should be sent again, after a pause.
    /// Returns whether there are any.
    pub(super) async fn clear_unsettled(
        &mut self,
        client: &Client,
        deadline: Instant,
        results: &mut [Option<Result<BatchAnswer>>],
    ) -> bool {
        let (mut unsettled, mut at_least, mut has_cleared) = (Vec::new(), Duration::ZERO, false);
        let mut cost = Cost::Free;
        for (index, (state, result)) in self.states.iter_mut().zip(&mut *results).enumerate() {
            if *state == State::Unknown && result.is_none() {
                *result = Some(Err(Error::may_be_applied("the write has no response")));
            }
            let Some(Err(error)) = result else { continue };
            match (*state, &*error) {
                (State::Known, Error::Refused { status: Status::OLD_ID, .. }) => {
                    (*state, *result, has_cleared) = (State::Plain, None, true);
                }
                (State::Known | State::Unknown, Error::MayBeApplied { .. }) => {
                    (*state, cost) = (State::Unknown, Cost::Budget);
                    unsettled.push(index);
                }
                (State::Plain | State::Known, _) => {}
                // An overwritten version never returns, so the other attempt cannot succeed either.
                (State::Unknown, Error::ConditionFailed { .. })
                    if !is_put_if_absent(&self.operations[index]) => {}
                (State::Unknown, Error::NotStarted { retry_after, .. }) => {
                    at_least = at_least.max(*retry_after);
                    if !error.is_rate_limited() {
                        cost = Cost::Budget;
                    }
                    *error = error.after_unknown_attempt();
                    unsettled.push(index);
                }
                (State::Unknown, _) => {
                    *error = error.after_unknown_attempt();
                    // Its result is final.
                    *state = State::Plain;
                }
            }
        }
        if unsettled.is_empty() {
            return has_cleared;
        }
        let pool = &client.pool;
        let now = pool.timer.clock.now();
        self.window.note_attempt(self.round_began, now);
        let cost = self.window.discount(cost);
        if pool.retry().lacks(cost) {
            note_empty_budget(results, &unsettled);
            return has_cleared;
        }
        let left = self.window.left(now, deadline);
        let pause = pool.retry().next_within(left, self.rounds, at_least, cost);
        let Some(until) = pause.map(|pause| pool.timer.clock.after(pause)) else {
            return has_cleared;
        };
        self.rounds += 1;
        self.round_began = until;
        // A dropped timer releases its waits: the client is being dropped.
        let _ = pool.timer.wait_until(until).await;
        unsettled.into_iter().for_each(|index| results[index] = None);
        true
    }
}

fn is_put_if_absent(operation: &BatchOperation) -> bool {
    matches!(operation, BatchOperation::Put { options, .. } if options.condition == Condition::IfAbsent)
}
