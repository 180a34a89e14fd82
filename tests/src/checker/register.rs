//! Linearizability of each key as a register with get, put, delete and compare-and-set.
//!
//! Invariant checked: there is one order of all operations of a key in which each takes effect
//! between its call and its reply, and each reply is what a plain variable would have returned.
//! Wing and Gong's search ("Testing and verifying concurrent objects", 1993) with Lowe's memo of
//! (operations done, value) ("Testing for linearizability", 2017). An operation without a reply may
//! take effect at any time after its call, or never. Once a majority of the replicas may have lost
//! their disks, the variable may change to any value once: what is left of a key is then what one
//! of the remaining replicas had.
//!
//! The search is exponential in the worst case; it stops after a number of steps without a verdict.
//! Each key is checked separately, which is sufficient: linearizability is local.

use std::collections::{BTreeMap, BTreeSet};

use annulus_net::wire::fields::Version;

use super::Violation;
use crate::history::{Answer, Call, EventId, Expect, History, Mark, ValueId};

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
#[derive(Clone, Copy, Debug)]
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
    search(&operations, steps_max)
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
    }
    found.extend(losses(history).into_iter().map(|invoked| Operation {
        id: None,
        invoked,
        returned: u64::MAX,
        step: Step::Lose,
    }));
    found.sort_by_key(|operation| operation.invoked);
    found
}

/// When a majority of a key's replicas may have lost their disks since all replicas were equal.
fn losses(history: &History) -> Vec<u64> {
    let mut bare = BTreeSet::new();
    let mut found = Vec::new();
    for mark in &history.marks {
        match mark {
            Mark::Converged { .. } => bare.clear(),
            Mark::DiskLost { node, at } | Mark::GivenUp { node, at } => {
                bare.insert(*node);
                if bare.len() > usize::from(history.rules.replicas / 2) {
                    found.push(*at);
                }
            }
            Mark::Crashed { .. }
            | Mark::Stood { .. }
            | Mark::RolledBack { .. }
            | Mark::Left { .. } => {}
        }
    }
    found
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

/// A set of operations, as a bitmap.
type Done = Vec<u64>;

fn is_done(done: &Done, index: usize) -> bool {
    done[index / 64] >> (index % 64) & 1 == 1
}

fn flip(done: &mut Done, index: usize) {
    done[index / 64] ^= 1 << (index % 64);
}

/// Searches for a valid order. Depth first, without recursion: `path` holds the operations in it,
/// each with the value before it.
fn search(operations: &[Operation], steps_max: usize) -> Verdict {
    let must_end = operations.iter().filter(|it| it.returned < u64::MAX).count();
    let mut done: Done = vec![0; operations.len().div_ceil(64).max(1)];
    let mut ended = 0;
    let mut held: Held = Some(None);
    let mut path: Vec<(usize, Held)> = Vec::new();
    let mut seen: BTreeSet<(Done, Held)> = BTreeSet::new();
    // The longest path explains why no longer one is possible.
    let mut furthest = (0, 0);
    let mut from = 0;
    for _ in 0..steps_max {
        if ended == must_end {
            return Verdict::Linearizable;
        }
        // The next operation was called before the earliest reply among the remaining ones.
        let first_open = (0..operations.len()).find(|index| !is_done(&done, *index));
        let rest = first_open.map_or(&[][..], |first| &operations[first..]);
        let base = first_open.unwrap_or(0);
        let horizon = rest
            .iter()
            .enumerate()
            .filter(|(offset, _)| !is_done(&done, base + offset))
            .map(|(offset, operation)| (operation.returned, base + offset))
            .min()
            .unwrap_or((u64::MAX, 0));
        if ended >= furthest.0 {
            furthest = (ended, horizon.1);
        }
        let mut next = None;
        for (index, operation) in operations.iter().enumerate().skip(from.max(base)) {
            if operation.invoked > horizon.0 {
                break;
            }
            if is_done(&done, index) {
                continue;
            }
            if let Some(after) = operation.step.apply(held) {
                flip(&mut done, index);
                if seen.insert((done.clone(), after)) {
                    next = Some((index, after));
                    break;
                }
                flip(&mut done, index);
            }
        }
        match next {
            Some((index, after)) => {
                path.push((index, held));
                ended += usize::from(operations[index].returned < u64::MAX);
                held = after;
                from = 0;
            }
            None => {
                let Some((index, before)) = path.pop() else {
                    let unexplained = operations[furthest.1].id;
                    return Verdict::Impossible(unexplained.expect("a loss is never waited for"));
                };
                flip(&mut done, index);
                ended -= usize::from(operations[index].returned < u64::MAX);
                held = before;
                from = index + 1;
            }
        }
    }
    Verdict::Unknown
}

#[cfg(test)]
mod tests;
