//! The rules of one call's claim on a lock: when to read, queue, write, renew and give up. See rules 55 to 58 in
//! `docs/reference/protocol.md`.
//!
//! A driver carries out each [`Action`] of [`Lease::next`], and reports the end of a request to [`Lease::receive`].
//! There is no clock, randomness or I/O here, so `client/lock/claim.rs` and the simulation run the same code.
//!
//! Invariants: a lease counts from before its write was sent, and so ends before any node finds the key expired. A lease
//! that has ended is never extended. Every write is conditional on an absent key, or on a version of the claim's value.
//! The key of a holder is deleted only after [`Lease::end`], because the holder may not have noticed a loss yet.

#[cfg(test)]
mod tests;

use std::ops::Range;

use annulus_model::Instant;
use annulus_wire::fields::{Condition, Version};

use crate::hedging::split_mix;

const MS: u64 = 1_000_000;
/// How much the clocks of the nodes may differ.
const CLOCK_OFFSET_NANOS_MAX: u64 = 500 * MS;
/// The least time between two waiting requests that find no change.
const WAIT_INTERVAL_NANOS: u64 = 100 * MS;

/// While its own write may still arrive, a waiting call reads the key this often, so that it does not wait for itself.
const PENDING_READ_NANOS: u64 = 2_000 * MS;

/// A reading of the two clocks of a host. Time has passed if it has passed on either.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Clocks {
    /// The clock of timers, and of every other [`Instant`] here. It may stand still while the host is suspended.
    pub monotonic: Instant,
    /// A clock that continues during a suspension, and never goes back.
    pub boot: Instant,
}

/// The options of a [`Lease`].
#[derive(Clone, Copy, Debug)]
pub struct LeaseOptions {
    /// The TTL of every write; at least [`Lease::TTL_NANOS_MIN`].
    pub ttl_nanos: u64,
    /// When the call stops waiting, and makes its last attempt.
    pub limit: Instant,
    /// The client's timeout of one request with its retries.
    pub timeout_nanos: u64,
    /// Seed of the random pauses.
    pub seed: u64,
}

/// What the driver does next. All but `Sleep` and `Done` are requests, which need an [`Outcome`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are those of the requests")]
pub enum Action {
    /// Reads the key.
    Get { deadline: Instant },
    /// Sends one QUEUE. At `until`, the outcome is [`Outcome::StillWaiting`] even without a reply.
    Queue { version: Option<Version>, waited_us: u64, until: Instant },
    /// Sends one WATCH, because there is no queue. `until` is as for `Queue`.
    Watch { version: Version, until: Instant },
    /// Writes the claim's value with the TTL.
    Put { condition: Condition, deadline: Instant },
    /// Deletes the key if it has this version.
    Delete { version: Version, deadline: Instant },
    /// Sends one CANCEL, unless no QUEUE was actually sent. Any outcome will do.
    Cancel,
    /// Calls [`Lease::next`] again at this time, or earlier.
    Sleep { until: Instant },
    /// The claim is over.
    Done,
}

/// How a request has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// `Get` or `Watch`: the key has no value.
    Absent,
    /// `Get` or `Watch`: the key has the claim's value.
    Own(Version),
    /// `Get` or `Watch`: the key has another value.
    Other(Version),
    /// `Queue`: the call may write.
    Turn,
    /// `Queue` or `Watch`: the wait has ended without a result.
    StillWaiting,
    /// `Queue` or `Watch`: the feature is missing, or the status is `UNSUPPORTED` or `BUSY`.
    CannotWait,
    /// `Put` or `Delete` was applied, with this version.
    Applied(Version),
    /// `Put` or `Delete`: the key has this version, or is absent.
    ConditionFalse(Option<Version>),
    /// No attempt was or will be applied.
    NotStarted {
        /// The pause that a node has required.
        retry_after_nanos: u64,
    },
    /// The request may be applied, or the driver has stopped waiting for it.
    Unknown,
    /// Repeating the request would not help.
    Refused,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Acquiring,
    Holding,
    /// The lease has ended, but the application has not released the lock.
    Lost,
    /// Removes what the claim has left on the nodes.
    Ending,
    Done,
}

/// What is known about the claim's value in the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stored {
    No,
    /// The last known version. A renewal with an unknown outcome may have replaced it.
    At(Version),
    /// A read decides.
    Unread,
    /// A write with `IF_ABSENT` may still be applied, so only another write decides.
    Pending,
}

/// The next request of an acquisition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Get,
    Queue(Option<Version>),
    Watch(Version),
    Put(Condition),
}

#[derive(Clone, Copy, Debug)]
struct Sent {
    action: Action,
    at: Clocks,
    phase: Phase,
}

/// One call's claim on a lock, from its first read to the removal of its value.
#[derive(Debug)]
pub struct Lease {
    options: LeaseOptions,
    lease_nanos: u64,
    began: Instant,
    phase: Phase,
    step: Step,
    stored: Stored,
    sent: Option<Sent>,
    not_before: Instant,
    token: Option<u64>,
    /// When the write that has granted the lease was sent.
    granted_at: Clocks,
    /// The value expires at most one TTL after this time, apart from the writes of a clean-up.
    written_by: Clocks,
    /// When the version of `step` was seen.
    seen_at: Clocks,
    /// False for the rest of an attempt after [`Outcome::CannotWait`].
    uses_queue: bool,
    has_repeated_queue: bool,
    must_cancel: bool,
    /// The last request was a write of the clean-up that has failed.
    has_failed_rewrite: bool,
    failed_attempts: u32,
    /// Failed requests since the last answer.
    failures: u32,
    random: u64,
}

impl Clocks {
    /// The time since `earlier`, by the clock that has advanced more.
    #[must_use]
    pub fn nanos_since(self, earlier: Clocks) -> u64 {
        self.monotonic.nanos_since(earlier.monotonic).max(self.boot.nanos_since(earlier.boot))
    }
}

impl Lease {
    /// The shortest TTL of a lock.
    pub const TTL_NANOS_MIN: u64 = 2_000 * MS;

    /// A claim whose call begins now.
    #[must_use]
    pub fn new(options: LeaseOptions, now: Clocks) -> Lease {
        assert!(options.ttl_nanos >= Lease::TTL_NANOS_MIN);
        Lease {
            options,
            lease_nanos: options.ttl_nanos / 10 * 9 - CLOCK_OFFSET_NANOS_MAX,
            began: now.monotonic,
            phase: Phase::Acquiring,
            step: Step::Get,
            stored: Stored::No,
            sent: None,
            not_before: now.monotonic,
            token: None,
            granted_at: now,
            written_by: now,
            seen_at: now,
            uses_queue: true,
            has_repeated_queue: false,
            must_cancel: false,
            has_failed_rewrite: false,
            failed_attempts: 0,
            failures: 0,
            random: options.seed,
        }
    }

    /// The next action. The previous request must have its outcome.
    pub fn next(&mut self, now: Clocks) -> Action {
        assert!(self.sent.is_none(), "one request at a time");
        self.note_time(now);
        let action = match self.phase {
            Phase::Acquiring => self.next_to_acquire(now),
            Phase::Holding => self.next_to_renew(now),
            Phase::Lost => match self.stored_nanos(now) {
                0 => Action::Done,
                left => Action::Sleep { until: now.monotonic.after_nanos(left) },
            },
            Phase::Ending => self.next_to_remove(now),
            Phase::Done => Action::Done,
        };
        match action {
            Action::Done => self.phase = Phase::Done,
            Action::Sleep { .. } => {}
            _ => self.sent = Some(Sent { action, at: now, phase: self.phase }),
        }
        action
    }

    /// Records how the request of the last action has ended.
    pub fn receive(&mut self, outcome: Outcome, now: Clocks) {
        let sent = self.sent.take().expect("a request was sent");
        self.note_time(now);
        self.note_stored(sent, outcome, now);
        match self.phase {
            Phase::Acquiring => self.continue_acquisition(sent, outcome, now),
            Phase::Holding => self.continue_renewal(sent, outcome, now),
            Phase::Ending if sent.phase == Phase::Ending => {
                self.continue_removal(sent.action, outcome, now);
            }
            Phase::Lost | Phase::Ending | Phase::Done => {}
        }
    }

    /// Releases the lock, or abandons its acquisition. Continue with [`Lease::next`] until [`Action::Done`].
    ///
    /// An unanswered `Put` with `IF_ABSENT` must be awaited. Any other request may end at once as [`Outcome::Unknown`].
    pub fn end(&mut self) {
        if !self.is_ending() {
            (self.phase, self.not_before, self.failures) = (Phase::Ending, Instant(0), 0);
        }
    }

    /// Whether the call still waits for its result. Afterwards, it has failed unless there is a [`Lease::token`].
    #[must_use]
    pub fn is_acquiring(&self) -> bool {
        self.phase == Phase::Acquiring
    }

    /// Whether [`Lease::end`] would change nothing.
    #[must_use]
    pub fn is_ending(&self) -> bool {
        matches!(self.phase, Phase::Ending | Phase::Done)
    }

    /// The fencing token, if the lock was acquired.
    #[must_use]
    pub fn token(&self) -> Option<u64> {
        self.token
    }

    /// Whether the lock is held. Once the lease has ended, this stays false.
    #[must_use]
    pub fn is_held(&self, now: Clocks) -> bool {
        self.held_nanos(now) > 0
    }

    /// The rest of the lease.
    pub(crate) fn held_nanos(&self, now: Clocks) -> u64 {
        let left = self.lease_nanos.saturating_sub(now.nanos_since(self.granted_at));
        if self.phase == Phase::Holding { left } else { 0 }
    }

    /// The rest of the TTL of the last write that has granted a lease.
    pub(crate) fn ttl_left_nanos(&self, now: Clocks) -> u64 {
        self.options.ttl_nanos.saturating_sub(now.nanos_since(self.granted_at))
    }

    /// For how long the key may still contain the value.
    fn stored_nanos(&self, now: Clocks) -> u64 {
        let left = self.options.ttl_nanos.saturating_sub(now.nanos_since(self.written_by));
        if self.stored == Stored::No { 0 } else { left }
    }

    fn may_wait_for_itself(&self, now: Clocks) -> bool {
        self.stored == Stored::Pending && self.stored_nanos(now) > 0
    }

    fn note_time(&mut self, now: Clocks) {
        if self.phase == Phase::Holding && !self.is_held(now) {
            self.phase = Phase::Lost;
        }
    }

    fn note_stored(&mut self, sent: Sent, outcome: Outcome, now: Clocks) {
        self.stored = match (sent.action, outcome, self.stored) {
            (Action::Put { .. }, Outcome::Applied(version), _) | (_, Outcome::Own(version), _) => {
                self.written_by = now;
                Stored::At(version)
            }
            (Action::Put { condition, .. }, Outcome::Unknown, known) => {
                // A clean-up must not prolong itself.
                if sent.phase != Phase::Ending {
                    self.written_by = now;
                }
                if condition == Condition::IfAbsent { Stored::Pending } else { known }
            }
            (_, Outcome::Absent | Outcome::Other(_), Stored::Pending) => Stored::Pending,
            (_, Outcome::Absent | Outcome::Other(_) | Outcome::Applied(_), _)
            | (_, _, Stored::No) => Stored::No,
            (_, Outcome::ConditionFalse(_), _) => Stored::Unread,
            (_, _, known) => known,
        };
    }

    fn next_to_acquire(&mut self, now: Clocks) -> Action {
        let (time, until) = (now.monotonic, self.options.limit);
        if time < self.not_before.min(until) {
            return Action::Sleep { until: self.not_before.min(until) };
        }
        match self.step {
            Step::Queue(version) if time < until => {
                self.must_cancel = true;
                let until = if self.may_wait_for_itself(now) {
                    until.min(time.after_nanos(PENDING_READ_NANOS))
                } else {
                    until
                };
                Action::Queue { version, waited_us: time.nanos_since(self.began) / 1000, until }
            }
            Step::Watch(version) if time < until => Action::Watch { version, until },
            Step::Put(condition) => {
                Action::Put { condition, deadline: self.deadline(now, self.lease_nanos / 2) }
            }
            _ => Action::Get { deadline: self.deadline(now, u64::MAX) },
        }
    }

    fn continue_acquisition(&mut self, sent: Sent, outcome: Outcome, now: Clocks) {
        let is_late = now.monotonic >= self.options.limit;
        let next_wait = sent.at.monotonic.after_nanos(WAIT_INTERVAL_NANOS);
        let failures = std::mem::take(&mut self.failures);
        match (sent.action, outcome) {
            (_, Outcome::Refused) => self.end(),
            (_, Outcome::Own(version)) => self.step = Step::Put(Condition::IfVersion(version)),
            (_, Outcome::Absent) if self.uses_queue && !is_late => self.enter_queue(None, now),
            (_, Outcome::Absent | Outcome::Turn) => self.step = Step::Put(Condition::IfAbsent),
            (_, Outcome::Other(_)) if is_late => self.end(),
            (_, Outcome::Other(version)) if self.uses_queue => self.enter_queue(Some(version), now),
            (_, Outcome::Other(version)) if self.step != Step::Watch(version) => {
                self.step = Step::Watch(version);
            }
            (Action::Queue { .. }, Outcome::StillWaiting) if self.may_wait_for_itself(sent.at) => {
                (self.step, self.not_before) = (Step::Get, next_wait);
            }
            (Action::Queue { .. }, Outcome::StillWaiting) if !self.has_repeated_queue => {
                self.has_repeated_queue = true;
            }
            (_, Outcome::Other(_) | Outcome::StillWaiting) => self.not_before = next_wait,
            (Action::Queue { version, .. }, Outcome::CannotWait) => {
                let is_fresh = now.nanos_since(self.seen_at) < WAIT_INTERVAL_NANOS;
                let step = version.map_or(Step::Put(Condition::IfAbsent), Step::Watch);
                (self.uses_queue, self.step) = (false, if is_fresh { step } else { Step::Get });
            }
            (_, Outcome::CannotWait) => {
                self.step = Step::Get;
                self.pause(now, 0, 250..750);
            }
            (_, Outcome::Applied(version)) if now.nanos_since(sent.at) <= self.lease_nanos / 2 => {
                (self.phase, self.token) = (Phase::Holding, Some(version.timestamp.0));
                (self.granted_at, self.must_cancel) = (sent.at, false);
            }
            (Action::Get { .. } | Action::Put { .. }, _) if is_late => self.end(),
            (_, Outcome::ConditionFalse(version))
                if self.uses_queue && self.stored == Stored::No =>
            {
                self.enter_queue(version, now);
            }
            (Action::Put { .. }, _) => {
                (self.step, self.uses_queue) = (Step::Get, true);
                let bound_ms = doubled(5, self.failed_attempts, 250);
                self.failed_attempts = self.failed_attempts.saturating_add(1);
                self.pause(now, retry_after_nanos(outcome), 0..bound_ms);
            }
            _ => {
                self.failures = failures.saturating_add(1);
                self.pause(now, retry_after_nanos(outcome), 0..doubled(50, failures, 1000));
            }
        }
    }

    fn enter_queue(&mut self, version: Option<Version>, now: Clocks) {
        (self.step, self.seen_at, self.has_repeated_queue) = (Step::Queue(version), now, false);
    }

    fn next_to_renew(&self, now: Clocks) -> Action {
        let left = self.held_nanos(now);
        let until_due = left.saturating_sub(self.lease_nanos / 3 * 2);
        let pause = until_due.max(self.not_before.nanos_since(now.monotonic)).min(left);
        // One lost request must not use up the lease, and no retry may wait beyond it.
        let deadline = self.deadline(now, left.min(self.lease_nanos / 2));
        match self.stored {
            _ if pause > 0 => Action::Sleep { until: now.monotonic.after_nanos(pause) },
            Stored::At(version) => {
                Action::Put { condition: Condition::IfVersion(version), deadline }
            }
            _ => Action::Get { deadline },
        }
    }

    fn continue_renewal(&mut self, sent: Sent, outcome: Outcome, now: Clocks) {
        match outcome {
            Outcome::Applied(_) => self.granted_at = sent.at,
            Outcome::Absent | Outcome::Other(_) | Outcome::Refused => self.phase = Phase::Lost,
            Outcome::NotStarted { .. } | Outcome::Unknown => {
                self.pause(now, retry_after_nanos(outcome).min(self.held_nanos(now) / 2), 50..150);
            }
            _ => {}
        }
    }

    fn next_to_remove(&mut self, now: Clocks) -> Action {
        if std::mem::take(&mut self.must_cancel) {
            return Action::Cancel;
        }
        let left = self.stored_nanos(now);
        let pause = self.not_before.nanos_since(now.monotonic).min(left);
        let deadline = self.deadline(now, left);
        match self.stored {
            _ if left == 0 => Action::Done,
            _ if pause > 0 => Action::Sleep { until: now.monotonic.after_nanos(pause) },
            Stored::At(version) => Action::Delete { version, deadline },
            // A node that refuses writes, for example at a quota, may still show the value.
            Stored::Pending if !self.has_failed_rewrite => {
                Action::Put { condition: Condition::IfAbsent, deadline }
            }
            _ => Action::Get { deadline },
        }
    }

    fn continue_removal(&mut self, action: Action, outcome: Outcome, now: Clocks) {
        self.has_failed_rewrite = matches!(action, Action::Put { .. });
        match (action, outcome) {
            (Action::Cancel, _) => {}
            (Action::Put { .. }, Outcome::Refused) => self.stored = Stored::Unread,
            (_, Outcome::Refused) => self.phase = Phase::Done,
            (_, Outcome::NotStarted { .. } | Outcome::Unknown) => {
                let least = retry_after_nanos(outcome).min(self.stored_nanos(now) / 2);
                self.pause(now, least, 50..doubled(150, self.failures, 1000));
                self.failures = self.failures.saturating_add(1);
            }
            _ => {}
        }
    }

    fn deadline(&self, now: Clocks, nanos_max: u64) -> Instant {
        now.monotonic.after_nanos(self.options.timeout_nanos.min(nanos_max))
    }

    fn pause(&mut self, now: Clocks, least_nanos: u64, random_ms: Range<u64>) {
        let millis =
            random_ms.start + split_mix(&mut self.random) % (random_ms.end - random_ms.start);
        self.not_before = now.monotonic.after_nanos(least_nanos).after_nanos(millis * MS);
    }
}

fn retry_after_nanos(outcome: Outcome) -> u64 {
    match outcome {
        Outcome::NotStarted { retry_after_nanos } => retry_after_nanos,
        _ => 0,
    }
}

fn doubled(first: u64, times: u32, most: u64) -> u64 {
    (first << times.min(16)).min(most)
}
