//! Operations on a register with their results, and a check that they are linearizable.
//!
//! Wing and Gong's search ("Testing and verifying concurrent objects", 1993) with a memo, over
//! histories of at most 64 operations. Invariant: an operation that was answered takes effect between
//! its call and its answer; one that may be applied anywhere after its call, or never; one that
//! was not started, never.

use std::collections::BTreeSet;

use crate::consensus::{Applied, Change, State};

/// An operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Call {
    Read,
    Put(u64),
    Delete,
    Swap {
        from: Option<u64>,
        to: u64,
    },
    /// Deletes this value, if the register has it.
    Expire(u64),
}

/// Its result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallResult {
    /// The value read, or found by a swap whose condition was false.
    Value(Option<u64>),
    Made,
    NotStarted,
    Perhaps,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Operation {
    pub(crate) call: Call,
    pub(crate) invoked: u64,
    pub(crate) returned: u64,
    pub(crate) result: CallResult,
}

fn value_of(state: &State) -> Option<u64> {
    state.value.first_chunk::<8>().map(|bytes| u64::from_le_bytes(*bytes))
}

impl Change for Call {
    type Reply = CallResult;

    fn apply(&mut self, current: &State) -> Applied<CallResult> {
        let found = value_of(current);
        let value = match *self {
            Call::Read => return Applied::Keep(CallResult::Value(found)),
            Call::Swap { from, .. } if from != found => {
                return Applied::Keep(CallResult::Value(found));
            }
            Call::Put(to) | Call::Swap { to, .. } => to.to_le_bytes().to_vec(),
            Call::Delete => Vec::new(),
            Call::Expire(_) => unreachable!("no client requests it"),
        };
        Applied::Write { version: current.version + 1, value, reply: CallResult::Made }
    }
}

/// Whether some order of the operations explains every result.
pub(crate) fn is_linearizable(history: &[Operation]) -> bool {
    let operations: Vec<Operation> = history
        .iter()
        .filter(|it| {
            it.result != CallResult::NotStarted
                && (it.call, it.result) != (Call::Read, CallResult::Perhaps)
        })
        .copied()
        .collect();
    assert!(operations.len() <= 64, "histories are short");
    search(&operations, 0, None, &mut BTreeSet::new())
}

fn search(
    operations: &[Operation],
    done: u64,
    value: Option<u64>,
    seen: &mut BTreeSet<(u64, Option<u64>)>,
) -> bool {
    let left = || operations.iter().enumerate().filter(|(i, _)| done >> i & 1 == 0);
    let Some(first_return) =
        left().filter(|(_, it)| it.result != CallResult::Perhaps).map(|(_, it)| it.returned).min()
    else {
        return true;
    };
    if !seen.insert((done, value)) {
        return false;
    }
    left().filter(|(_, it)| it.invoked <= first_return).any(|(i, it)| {
        let after = match (it.call, it.result) {
            (_, CallResult::Value(found)) => (found == value).then_some(value),
            (Call::Read, _) => Some(value),
            (Call::Put(to), _) => Some(Some(to)),
            (Call::Delete, _) => Some(None),
            (Call::Expire(expired), _) => (value == Some(expired)).then_some(None),
            // An unanswered swap that fails is the same as one that never takes effect.
            (Call::Swap { from, to }, _) => (from == value).then_some(Some(to)),
        };
        // A swap that returned another value must not have found the one it expected.
        let is_honest = !matches!((it.call, it.result),
            (Call::Swap { from, .. }, CallResult::Value(found)) if found == from);
        // A value is written once, so an unanswered operation that expects it cannot repeat. Not recording it saves states.
        let is_implied = it.result == CallResult::Perhaps
            && matches!(it.call, Call::Expire(_) | Call::Swap { from: Some(_), .. });
        let done = if is_implied { done } else { done | 1 << i };
        is_honest && after.is_some_and(|value| search(operations, done, value, seen))
    })
}

#[test]
fn history_search_accepts_valid_and_rejects_invalid() {
    let operation = |call, invoked, returned, result| Operation { call, invoked, returned, result };
    let put =
        |value, invoked, returned| operation(Call::Put(value), invoked, returned, CallResult::Made);
    let read = |value, invoked, returned| {
        operation(Call::Read, invoked, returned, CallResult::Value(value))
    };
    assert!(is_linearizable(&[put(1, 0, 9), read(None, 1, 2), read(Some(1), 3, 4)]));
    assert!(!is_linearizable(&[put(1, 0, 9), read(Some(1), 1, 2), read(None, 3, 4)]));
    assert!(!is_linearizable(&[put(1, 0, 1), put(2, 2, 3), read(Some(1), 4, 5)]));
    let perhaps = operation(Call::Put(3), 2, 3, CallResult::Perhaps);
    assert!(is_linearizable(&[put(1, 0, 1), perhaps, read(Some(1), 4, 5), read(Some(3), 6, 7)]));
    assert!(!is_linearizable(&[
        perhaps,
        put(1, 4, 5),
        read(Some(3), 6, 7),
        read(Some(1), 8, 9),
        read(Some(3), 10, 11)
    ]));
    let never = operation(Call::Put(3), 2, 3, CallResult::NotStarted);
    assert!(!is_linearizable(&[never, read(Some(3), 4, 5)]));
    let swap = |from, to, at| operation(Call::Swap { from, to }, at, at + 1, CallResult::Made);
    assert!(is_linearizable(&[swap(None, 1, 0), swap(Some(1), 2, 2)]));
    assert!(!is_linearizable(&[swap(None, 1, 0), swap(None, 2, 2)]));
}
