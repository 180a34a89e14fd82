//! The guarantees of a linearizable Redis database, checked on the calls of its clients.
//!
//! | checker | guarantee |
//! | --- | --- |
//! | `order` | a call sees the calls that precede it, in time or in its pipeline |
//! | `counter` | increments return different values, and none counts twice or although it was refused |
//! | `list` | appends and transactions are applied once, where their replies claim, and never after a refusal |
//! | `lock` | a lock has one holder, and keeps the holder's tag until the holder releases it |
//! | `pair` | a refused command on two keys has written neither, and an acknowledged one both |
//!
//! Invariant: sound, like the other checkers. A history that ends with a read of every key also shows lost writes.

use std::collections::{BTreeMap, BTreeSet};

use super::Violation;
use crate::redis_history::{Call, Key, Operation, Outcome, Tag};

/// Returns all violations. `calls` are in the order in which they were sent.
#[must_use]
pub fn check(calls: &[Call]) -> Vec<Violation> {
    let mut by_key: BTreeMap<Key, Vec<(Tag, &Call)>> = BTreeMap::new();
    for (tag, call) in calls.iter().enumerate() {
        by_key.entry(call.key).or_default().push((tag, call));
    }
    let mut found = Vec::new();
    for (number, (key, calls)) in (0..).zip(by_key) {
        let mut history = KeyHistory { number, calls: &calls, found: &mut found };
        match key {
            Key::Counter(_) => history.check_counter(),
            Key::List(_) => history.check_list(),
            Key::Lock(_) => history.check_lock(),
            Key::Pair(_) => history.check_pair(),
        }
        history.check_order();
    }
    found
}

/// A call and its index in the history.
type Tagged<'a> = (Tag, &'a Call);

/// Whether the first call must take effect before the second. Consecutive reads of a pipeline run concurrently.
fn precedes((first_tag, first): Tagged<'_>, (second_tag, second): Tagged<'_>) -> bool {
    let are_reads = first.operation == Operation::Read && second.operation == Operation::Read;
    let is_pipelined = first.connection == second.connection && first_tag < second_tag;
    first.is_answered() && (first.replied < second.sent || (is_pipelined && !are_reads))
}

/// How far a counter, list or pair had grown after the call, if its reply shows that.
fn size_after(call: &Call) -> Option<usize> {
    match (call.key, call.operation, &call.outcome) {
        (_, _, Outcome::Number(size)) => Some(*size),
        (Key::List(_), _, Outcome::Tags(tags)) => Some(tags.len()),
        (_, Operation::Commit { length }, Outcome::Applied) => Some(length + 1),
        (_, Operation::SetPair, Outcome::Applied) => Some(2),
        _ => None,
    }
}

/// The calls on one key.
struct KeyHistory<'a, 'f> {
    number: u32,
    calls: &'a [Tagged<'a>],
    found: &'f mut Vec<Violation>,
}

impl<'a> KeyHistory<'a, '_> {
    fn report(&mut self, checker: &'static str, what: &str, calls: &[Tagged<'_>]) {
        let lines: String = calls.iter().map(|(tag, call)| format!("\n  {tag}: {call}")).collect();
        let what = format!("{what}{lines}");
        self.found.push(Violation { checker, key: self.number, event: None, what });
    }

    fn all(&self, operation: Operation) -> impl Iterator<Item = Tagged<'a>> + use<'a> {
        self.calls.iter().copied().filter(move |(_, call)| call.operation == operation)
    }

    fn with_size(&self) -> impl Iterator<Item = (Tagged<'a>, usize)> + use<'a> {
        self.calls.iter().filter_map(|it| Some((*it, size_after(it.1)?)))
    }

    /// The answered reads of a list or a lock, with their values.
    fn values(&self) -> impl Iterator<Item = (Tagged<'a>, &'a [Tag])> + use<'a> {
        self.calls.iter().filter_map(|it| match &it.1.outcome {
            Outcome::Tags(tags) => Some((*it, &tags[..])),
            _ => None,
        })
    }

    /// The write that stores this tag, unless there is none or its reply shows that it had no effect.
    fn writer(&mut self, checker: &'static str, tag: Tag, seen: Tagged<'_>) -> Option<Tagged<'a>> {
        let writer = self.calls.iter().copied().find(|it| it.0 == tag);
        match writer.filter(|(_, call)| call.operation != Operation::Read) {
            None => self.report(checker, &format!("no call has written {tag}"), &[seen]),
            Some(writer) if writer.1.may_be_applied() => return Some(writer),
            Some(writer) => self.report(checker, "a refused write was applied", &[writer, seen]),
        }
        None
    }

    fn check_order(&mut self) {
        for (later, size) in self.with_size() {
            let growth = usize::from(later.1.operation != Operation::Read);
            let is_missed = |(earlier, before): &(Tagged<'_>, usize)| {
                size < before + growth && precedes(*earlier, later)
            };
            if let Some((earlier, _)) = self.with_size().find(is_missed) {
                self.report("order", "a call has missed an earlier one", &[earlier, later]);
            }
        }
    }

    /// With `check_order`, this bounds the final value by the acknowledged increments from below, and by those and
    /// the uncertain ones from above.
    fn check_counter(&mut self) {
        let mut returned = BTreeMap::new();
        for (call, value) in self.with_size() {
            if matches!(call.1.operation, Operation::Increment | Operation::Add)
                && let Some(other) = returned.insert(value, call)
            {
                self.report("counter", "two increments returned one value", &[other, call]);
            }
            let may_count = |(_, it): &Tagged<'_>| it.may_be_applied() && it.sent <= call.1.replied;
            let value_max = self
                .all(Operation::Increment)
                .chain(self.all(Operation::Add))
                .filter(may_count)
                .count();
            if value > value_max {
                let what = format!("at most {value_max} increments can have been applied");
                self.report("counter", &what, &[call]);
            }
        }
    }

    fn check_list(&mut self) {
        let Some((last, list)) = self.values().max_by_key(|(_, tags)| tags.len()) else { return };
        for (read, _) in self.values().filter(|(_, tags)| !list.starts_with(tags)) {
            self.report("list", "a write that was read is lost", &[read, last]);
        }
        let mut seen = BTreeSet::new();
        for (index, tag) in list.iter().copied().enumerate() {
            let Some(writer) = self.writer("list", tag, last) else { continue };
            if !seen.insert(tag) {
                self.report("list", "a write was applied twice", &[writer, last]);
            } else if matches!(writer.1.operation, Operation::Commit { length } if length != index)
            {
                self.report("list", "a transaction has ignored a change", &[writer, last]);
            }
        }
        for (write, length) in self.with_size().filter(|(it, _)| it.1.operation != Operation::Read)
        {
            if list.get(length - 1).is_some_and(|tag| *tag != write.0) {
                self.report("list", "an acknowledged write is lost", &[write, last]);
            }
        }
    }

    fn check_lock(&mut self) {
        for (read, tags) in self.values() {
            tags.iter().for_each(|tag| _ = self.writer("lock", *tag, read));
        }
        for acquire in self.all(Operation::Acquire) {
            let releases: Vec<Tagged<'a>> = self.all(Operation::Release(acquire.0)).collect();
            let mut applied = releases.iter().filter(|(_, it)| it.outcome == Outcome::Applied);
            if let Some(release) = applied.next().copied() {
                self.writer("lock", acquire.0, release);
                if let Some(again) = applied.next() {
                    self.report("lock", "a lock was released twice", &[release, *again]);
                }
                let is_stale = |(read, tags): &(Tagged<'_>, &[Tag])| {
                    *tags == [acquire.0] && precedes(release, *read)
                };
                if let Some((read, _)) = self.values().find(is_stale) {
                    self.report("lock", "a released lock has returned", &[release, read]);
                }
            }
            if acquire.1.outcome == Outcome::Applied {
                self.check_holder(
                    acquire,
                    releases.into_iter().find(|it| it.1.outcome != Outcome::Refused),
                );
            }
        }
    }

    /// `release` is the holder's first attempt to release the lock that was not refused.
    fn check_holder(&mut self, acquire: Tagged<'a>, release: Option<Tagged<'a>>) {
        if let Some(release) = release.filter(|(_, it)| it.outcome == Outcome::Rejected) {
            self.report("lock", "the holder has lost its lock", &[acquire, release]);
        }
        let is_before_release =
            |call: &Call| release.is_none_or(|(_, release)| call.replied < release.sent);
        for other in self.all(Operation::Acquire) {
            let is_later = other.0 != acquire.0 && acquire.1.replied <= other.1.replied;
            if other.1.outcome == Outcome::Applied && is_later && is_before_release(other.1) {
                self.report("lock", "two clients hold a lock", &[acquire, other]);
            }
        }
        for (read, tags) in self.values() {
            if precedes(acquire, read) && is_before_release(read.1) && tags != [acquire.0] {
                self.report("lock", "a read does not show the holder", &[acquire, read]);
            }
        }
    }

    fn check_pair(&mut self) {
        for (read, count) in self.with_size() {
            if let (Key::Pair(tag), 1..) = (read.1.key, count) {
                self.writer("pair", tag, read);
            }
        }
    }
}
