//! Checkers: pure functions from a history to the violations in it.
//!
//! Invariant: a checker is sound: what it reports violates a guarantee of the manual (P1 to P9),
//! whatever else happened in the run. `tally.rs` counts what a loss excuses or a checker cannot decide.
//! Most are tested on histories of a toy store (`toy.rs`): thousands of correct ones, in which they
//! must find nothing, and ones from the same store with a bug, which they must find.
//!
//! | file            | guarantee                                                           |
//! |-----------------|---------------------------------------------------------------------|
//! | `origin.rs`     | only written values, none `NOT_STARTED`, one version for each       |
//! | `levels.rs`     | a reply counts as many nodes as the client required                 |
//! | `versions.rs`   | last write wins: a read returns the newest version it must see      |
//! | `siblings.rs`   | siblings: complete, and none that was replaced                      |
//! | `as_of.rs`      | no write at or below `as_of` is missing from the reply              |
//! | `resurrection.rs` | deleted values stay deleted                                       |
//! | `session.rs`    | a write wins over what its client had read                          |
//! | `order.rs`      | an acknowledged write does not lose to a much earlier one           |
//! | `ttl.rs`        | a value expires at its expiry time and not earlier                  |
//! | `register.rs`   | linearizability                                                     |
//! | `attempts.rs`   | no attempt of a hedged write contradicts the result of its call     |
//! | `recorded.rs`   | the schema records the real losses, and no others                   |
//! | `converge.rs`   | all replicas are equal after healing                                |
//!
//! `redis.rs` checks the calls of Redis clients, which have a history of their own. `feed.rs` checks the
//! mirrors of change feeds, and `restore.rs` restored keys.

pub mod as_of;
mod attempts;
pub mod converge;
pub mod feed;
mod ledger;
pub mod levels;
pub(crate) mod losses;
pub mod order;
pub mod origin;
pub(crate) mod recorded;
pub mod redis;
pub mod register;
pub(crate) mod restore;
pub mod resurrection;
pub mod session;
pub mod siblings;
mod tally;
#[cfg(test)]
mod toy;
pub mod ttl;
pub mod versions;
mod visibility;

use std::fmt;

use crate::history::{
    Answer, Call, EventId, History, KeyOnDisk, Mark, Mode, Reading, Receipt, Seen,
};
pub use converge::{Dump, Held};
pub use tally::{Share, Tally};

/// A violated guarantee.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The checker that found it.
    pub checker: &'static str,
    /// The key in whose history it was found.
    pub key: u32,
    /// The read that shows it.
    pub event: Option<EventId>,
    /// A description of the violation.
    pub what: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: key {}", self.checker, self.key)?;
        if let Some(event) = self.event {
            write!(f, ", event {event}")?;
        }
        write!(f, ": {}", self.what)
    }
}

/// Runs all checkers on a history.
#[must_use]
pub fn check(history: &History) -> Vec<Violation> {
    let mut found = attempts::check(history);
    found.extend(origin::check(history));
    found.extend(ttl::check(history));
    found.extend(recorded::check(history));
    match history.rules.mode {
        Mode::Lww => {
            found.extend(levels::check(history));
            found.extend(versions::check(history));
            found.extend(session::check(history));
            found.extend(order::check(history));
            found.extend(as_of::check(history));
            found.extend(resurrection::check(history));
        }
        Mode::Siblings => {
            found.extend(levels::check(history));
            found.extend(siblings::check(history));
            found.extend(session::check(history));
            found.extend(as_of::check(history));
        }
        Mode::Register => found.extend(register::check(history)),
    }
    found
}

/// The history of one key as text: one line per call, times in microseconds. Reads that return the
/// same as the one before are omitted.
#[must_use]
pub fn describe(history: &History, key: u32) -> String {
    use std::fmt::Write as _;
    let mut text = String::new();
    let (mut shown, mut left_out): (Option<&Vec<Seen>>, u32) = (None, 0);
    for (id, event) in history.iter().filter(|(_, event)| event.key == key) {
        let last = event.reading().map(|reading| &reading.values);
        if last.is_some() && last == shown {
            left_out += 1;
            continue;
        }
        shown = last;
        // Writing to a string cannot fail.
        if left_out > 0 {
            let _ = writeln!(text, "      {left_out} more like it");
            left_out = 0;
        }
        let (from, to) = (event.invoked / 1000, event.returned / 1000);
        let call = match event.call {
            Call::Get => "get".to_owned(),
            Call::Put { value, ttl_ms, after, expect } => {
                format!("put {value} ttl {ttl_ms} after {after:?} if {expect:?}")
            }
            Call::Delete { after, expect } => format!("delete after {after:?} if {expect:?}"),
        };
        let answer = match &event.answer {
            Answer::Values(Reading { values, as_of, answers, primaries }) => {
                let values: Vec<String> = values
                    .iter()
                    .map(|it| format!("{} ({} {})", it.value, it.version, it.expiry_ms))
                    .collect();
                let values = values.join(", ");
                format!("[{values}] as of {:x} of {answers}, replicas {primaries}", as_of.0)
            }
            Answer::Written(Receipt { version, acks, primary, durable }) => {
                format!("{version} acks {acks} replicas {primary} durable {durable}")
            }
            other => format!("{other:?}"),
        };
        let who = format!("client {} node {}", event.client, event.node);
        let _ = writeln!(text, "{id:5} {from:>11}..{to:<11} {who}: {call} -> {answer}");
    }
    for mark in &history.marks {
        let _ = writeln!(text, "      {mark:?}");
        if let Mark::Damaged { fault, .. } = mark
            && let Some(damage) = history.damage[*fault].keys.get(&key)
        {
            let destroyed = damage.destroyed.map(|it| it.to_string());
            let _ = writeln!(text, "        destroyed: {destroyed:?}");
            for KeyOnDisk { node, is_replica, writes, .. } in &damage.disks {
                let writes: Vec<_> = writes.iter().map(ToString::to_string).collect();
                let _ = writeln!(text, "        node {node}, replica {is_replica}: {writes:?}");
            }
        }
    }
    text
}
