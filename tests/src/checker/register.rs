//! Linearizability of each key as a register with get, put, delete and compare-and-set.
//!
//! Invariant checked: there is one order of all operations of a key in which each takes effect
//! between its call and its reply, and each reply is what a plain variable would have returned.
//! `register/search.rs` looks for that order. An operation without a reply may
//! take effect at any time after its call, or never. The variable may change to any value only where the
//! manual allows that: see `KeyFaults::reversions`.
//!
//! The search is exponential in the worst case; it stops after a number of steps without a verdict, which
//! `tally.rs` counts. Each key is checked separately, which is sufficient: linearizability is local.

mod search;

use std::collections::BTreeMap;

use annulus_net::wire::fields::Version;

use super::Violation;
use super::losses::KeyFaults;
use crate::history::{Answer, Call, EventId, Expect, History, ValueId};

/// Number of steps after which the search for a key stops.
pub const STEPS_MAX: usize = 300_000;

/// The result of the search.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// A valid order exists.
    Linearizable,
    /// No valid order exists. The event is the first reply that no order explains.
    Impossible(EventId),
    /// The search stopped without a result.
    Unknown,
}

/// The effect of an operation on the variable, and its reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// Returns the value.
    Read(Option<ValueId>),
    /// Sets the value if it was as expected: `None` accepts any value.
    Write { to: Option<ValueId>, from: Option<Option<ValueId>> },
    /// The value was not as expected and is not changed.
    Refuse(Option<ValueId>),
    /// A majority of the replicas lost their disks: the value is unknown from here on.
    Lose,
}

/// The value of the variable; `None` while it is unknown.
type Held = Option<Option<ValueId>>;

#[derive(Clone, Copy, Debug)]
struct Operation {
    /// `None` for a loss.
    id: Option<EventId>,
    invoked: u64,
    /// `u64::MAX`: no reply; it may never take effect.
    returned: u64,
    step: Step,
}

/// Returns all violations.
#[must_use]
pub fn check(history: &History) -> Vec<Violation> {
    let mut keys: Vec<u32> = history.events.iter().map(|event| event.key).collect();
    keys.sort_unstable();
    keys.dedup();
    let check_key = |key| match check_key(history, key, STEPS_MAX) {
        Verdict::Linearizable | Verdict::Unknown => None,
        Verdict::Impossible(event) => {
            let what = "no order of the operations explains this answer".to_owned();
            Some(Violation { checker: "register", key, event: Some(event), what })
        }
    };
    keys.into_iter().filter_map(check_key).collect()
}

/// Checks one key.
#[must_use]
pub fn check_key(history: &History, key: u32, steps_max: usize) -> Verdict {
    let operations = operations(history, key);
    search::search(operations, steps_max)
}

/// The operations of a key in the order of their calls.
fn operations(history: &History, key: u32) -> Vec<Operation> {
    let mut values: BTreeMap<Version, ValueId> = BTreeMap::new();
    for (_, event) in history.iter().filter(|(_, event)| event.key == key) {
        if let (Some(receipt), Call::Put { value, .. }) = (event.receipt(), event.call) {
            values.insert(receipt.version, value);
        }
        for seen in event.reading().into_iter().flat_map(|reading| &reading.values) {
            values.insert(seen.version, seen.value);
        }
    }
    let mut found = Vec::new();
    for (id, event) in history.iter().filter(|(_, event)| event.key == key) {
        let from = match event.call.expect() {
            Expect::Always => None,
            Expect::Absent => Some(None),
            // A version that no reply contained belongs to no value: `MAX` is never written.
            Expect::Version(version) => {
                Some(Some(values.get(&version).copied().unwrap_or(ValueId::MAX)))
            }
        };
        let to = match event.call {
            Call::Put { value, .. } => Some(value),
            Call::Get | Call::Delete { .. } => None,
        };
        let write = Step::Write { to, from };
        let (step, returned) = match (&event.answer, event.call) {
            (Answer::Values(reading), _) => {
                (Step::Read(reading.winner().map(|seen| seen.value)), event.returned)
            }
            (Answer::Written(_), _) => (write, event.returned),
            (Answer::ConditionFalse, _) => match from {
                Some(from) => (Step::Refuse(from), event.returned),
                None => continue,
            },
            (Answer::Perhaps, Call::Put { .. } | Call::Delete { .. }) => (write, u64::MAX),
            (Answer::NotStarted | Answer::Perhaps, _) => continue,
        };
        found.push(Operation { id: Some(id), invoked: event.invoked, returned, step });
        found.extend(expiry(history, id));
    }
    found.extend(KeyFaults::of(history, key).reversions().into_iter().map(|invoked| Operation {
        id: None,
        invoked,
        returned: u64::MAX,
        step: Step::Lose,
    }));
    found.sort_by_key(|operation| operation.invoked);
    found
}

/// If the event puts a value with a TTL: its expiry, which deletes that value once the clocks that decide may have reached its time.
fn expiry(history: &History, id: EventId) -> Option<Operation> {
    let event = &history.events[id];
    let Call::Put { value, ttl_ms: ttl_ms @ 1.., .. } = event.call else { return None };
    let start_us = history.earliest_ttl_start_us(event.key, event.invoked, history.stamped_by(id));
    let expiry_us = (start_us / 1000 + ttl_ms) * 1000;
    // The first time at which they have.
    let (mut invoked, mut until) = (event.invoked, event.invoked + ttl_ms * 1_000_000);
    while invoked < until {
        let middle = invoked.midpoint(until);
        match history.latest_expiry_us(event.key, event.invoked, middle) + 1 < expiry_us {
            true => invoked = middle + 1,
            false => until = middle,
        }
    }
    let step = Step::Write { to: None, from: Some(Some(value)) };
    Some(Operation { id: Some(id), invoked, returned: u64::MAX, step })
}

impl Step {
    /// The value afterwards, if the step is possible now.
    fn apply(self, held: Held) -> Option<Held> {
        let may_be = |value| held.is_none_or(|held| held == value);
        match self {
            Step::Read(shown) => may_be(shown).then_some(Some(shown)),
            Step::Write { to, from } => from.is_none_or(may_be).then_some(Some(to)),
            Step::Refuse(from) => (held != Some(from)).then_some(held),
            Step::Lose => Some(None),
        }
    }
}

#[cfg(test)]
mod tests;
