//! The search for an order of a key's operations.
//!
//! Wing and Gong's search ("Testing and verifying concurrent objects", 1993) with Lowe's memo of visited states ("Testing
//! for linearizability", 2017). An operation without a reply is *optional*. Four rules keep the search from trying
//! every subset of the optional or concurrent operations:
//!
//! - Values that no operation reads or expects are all the same value.
//! - Of several optional operations with the same effect, the earliest one is used first.
//! - A state is skipped if it was reached before with a subset of its optional operations.
//! - An operation that is possible and never changes the value is taken at once.
//!
//! Invariant: no rule changes the verdict.

use std::collections::{BTreeMap, BTreeSet};

use super::{Held, Operation, Step, Verdict};
use crate::history::ValueId;

/// Stands for every value that no operation reads or expects.
const UNOBSERVED: ValueId = ValueId::MAX - 1;

/// `operations` are in the order of their calls.
pub(super) fn search(mut operations: Vec<Operation>, steps_max: usize) -> Verdict {
    merge_unobserved_values(&mut operations);
    let (optional, required): (Vec<_>, Vec<_>) =
        operations.into_iter().partition(|it| it.returned == u64::MAX);
    let mut stack = vec![State {
        done: Set::new(required.len()),
        used: Set::new(optional.len()),
        held: Some(None),
    }];
    let mut visited: BTreeMap<(Set, Held), Vec<Set>> = BTreeMap::new();
    // The longest order shows which reply has no explanation.
    let mut furthest = (0, None);
    let mut steps = 0;
    while let Some(state) = stack.pop() {
        let earlier = visited.entry((state.done.clone(), state.held)).or_default();
        if earlier.iter().any(|used| used.is_subset(&state.used)) {
            continue;
        }
        earlier.retain(|used| !state.used.is_subset(used));
        earlier.push(state.used.clone());
        let candidates = state.candidates(&required);
        let Some(due) = candidates.first().map(|index| required[*index]) else {
            return Verdict::Linearizable;
        };
        steps += 1;
        if steps > steps_max {
            return Verdict::Unknown;
        }
        furthest = furthest.max((state.done.len(), due.id));
        let after = |index: &usize| {
            let held = required[*index].step.apply(state.held)?;
            Some(State { done: state.done.with(*index), used: state.used.clone(), held })
        };
        let reads = candidates
            .iter()
            .filter(|it| matches!(required[**it].step, Step::Read(_) | Step::Refuse(_)));
        if let Some(next) = reads.filter_map(after).find(|next| next.held == state.held) {
            stack.push(next);
            continue;
        }
        // Optional operations are tried last, so that most states are first reached with few of them.
        state.push_optional(&optional, due.returned, &mut stack);
        stack.extend(candidates.iter().rev().filter_map(after));
    }
    Verdict::Impossible(furthest.1.expect("an operation with a reply is an event"))
}

fn merge_unobserved_values(operations: &mut [Operation]) {
    let observed = operations.iter().filter_map(|it| match it.step {
        Step::Read(value) | Step::Refuse(value) => value,
        Step::Write { from, .. } => from.flatten(),
        Step::Lose => None,
    });
    let observed: BTreeSet<ValueId> = observed.collect();
    for operation in operations {
        if let Step::Write { to: Some(value), .. } = &mut operation.step
            && !observed.contains(value)
        {
            *value = UNOBSERVED;
        }
    }
}

/// The result of some operations in a valid order.
struct State {
    /// The operations with a reply that have taken effect.
    done: Set,
    /// The optional operations that cannot take effect again.
    used: Set,
    held: Held,
}

impl State {
    /// The remaining operations that were called before any of them was answered, in the order of their replies.
    fn candidates(&self, required: &[Operation]) -> Vec<usize> {
        let (mut found, mut horizon) = (Vec::new(), u64::MAX);
        for index in (self.done.prefix_len()..required.len()).filter(|it| !self.done.contains(*it))
        {
            if required[index].invoked > horizon {
                break;
            }
            horizon = horizon.min(required[index].returned);
            found.push(index);
        }
        found.sort_by_key(|index| required[*index].returned);
        found
    }

    /// Adds the states after one optional operation that was called by `horizon`.
    fn push_optional(&self, optional: &[Operation], horizon: u64, stack: &mut Vec<State>) {
        let mut tried = Vec::new();
        for (index, operation) in optional.iter().take_while(|it| it.invoked <= horizon).enumerate()
        {
            let step = operation.step;
            let Some(held) = step.apply(self.held).filter(|it| *it != self.held) else { continue };
            if self.used.contains(index) || tried.contains(&step) {
                continue;
            }
            tried.push(step);
            // A value is written once, so a write that expects it needs no record to prevent a second use.
            let used = match step {
                Step::Write { from: Some(Some(_)), .. } => self.used.clone(),
                _ => self.used.with(index),
            };
            stack.push(State { done: self.done.clone(), used, held });
        }
    }
}

/// A set of operations, as a bitmap.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Set(Vec<u64>);

impl Set {
    fn new(capacity: usize) -> Set {
        Set(vec![0; capacity.div_ceil(64)])
    }

    fn with(&self, index: usize) -> Set {
        let mut set = self.clone();
        set.0[index / 64] |= 1 << (index % 64);
        set
    }

    fn contains(&self, index: usize) -> bool {
        self.0[index / 64] >> (index % 64) & 1 == 1
    }

    fn is_subset(&self, other: &Set) -> bool {
        self.0.iter().zip(&other.0).all(|(own, other)| own & !other == 0)
    }

    fn len(&self) -> u32 {
        self.0.iter().map(|word| word.count_ones()).sum()
    }

    /// All indexes below this number are in the set.
    fn prefix_len(&self) -> usize {
        64 * self.0.iter().take_while(|word| **word == u64::MAX).count()
    }
}
