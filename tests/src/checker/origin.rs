//! Every value that is read was written (P2), and a version identifies one write.
//!
//! Invariant checked: each value that a read returns was written to this key before the read ended;
//! its write was not answered `NOT_STARTED`; it has the version that its writer received; and no
//! version and no dot identifies two values. Only a write that its node alone had, and lost in
//! a rollback before any other node received anything from it, can share its dot with a later one.
//! Only a linearizable key that reverts can show a write with a second version.

use std::collections::BTreeMap;

use annulus_engine::model::Dot;
use annulus_net::wire::fields::Version;

use super::Violation;
use super::losses::KeyFaults;
use crate::history::{Answer, Call, Event, EventId, History, Mark, Mode, ValueId, origin_of};

/// A write that has a dot.
struct Owner {
    /// None: a delete.
    value: Option<ValueId>,
    since: u64,
    /// Whether only one replica acknowledged it.
    is_alone: bool,
}

impl Owner {
    /// Whether it was lost with the disks of the dot's node before the other write of the dot
    /// began.
    fn is_lost(&self, history: &History, dot: Dot, later: &Event) -> bool {
        let is_it = |mark: &Mark| {
            matches!(mark, Mark::RolledBack { node, at, .. }
                if origin_of(*node) == dot.origin && (self.since..=later.invoked).contains(at))
        };
        self.is_alone && history.marks.iter().any(is_it)
    }
}

/// Returns all violations.
#[must_use]
pub fn check(history: &History) -> Vec<Violation> {
    let mut found = Vec::new();
    let puts: BTreeMap<ValueId, (EventId, &Event)> = history
        .iter()
        .filter_map(|(id, event)| match event.call {
            Call::Put { value, .. } => Some((value, (id, event))),
            _ => None,
        })
        .collect();
    let mut versions: BTreeMap<ValueId, Version> = BTreeMap::new();
    // A dot identifies one write of its key's partition, so two keys of a partition never share
    // one; keys of different partitions do.
    let mut dots: BTreeMap<(u32, Dot), Vec<Owner>> = BTreeMap::new();
    for (id, event) in history.iter() {
        if let Some(receipt) = event.receipt() {
            let value = match event.call {
                Call::Put { value, .. } => Some(value),
                _ => None,
            };
            if let Some(value) = value {
                versions.insert(value, receipt.version);
            }
            let dot = receipt.version.dot;
            let owners = dots.entry((event.key, dot)).or_default();
            if let Some(other) = owners.last().filter(|other| !other.is_lost(history, dot, event)) {
                let what = format!("dot {dot:?} was given to {:?} and to {value:?}", other.value);
                found.push(violation(event, id, what));
            }
            owners.push(Owner { value, since: event.invoked, is_alone: receipt.acks == 1 });
        }
    }
    for (id, event, reading) in history.readings() {
        for seen in &reading.values {
            let value = seen.value;
            let Some((put_id, put)) = puts.get(&value) else {
                found.push(violation(event, id, format!("value {value} was never written")));
                continue;
            };
            if put.key != event.key {
                found.push(violation(event, id, format!("value {value} is of key {}", put.key)));
            }
            if put.invoked > event.returned {
                found.push(violation(event, id, format!("value {value} is from the future")));
            }
            if matches!(put.answer, Answer::NotStarted | Answer::ConditionFalse) {
                let what = format!(
                    "value {value} of event {put_id} shows, which was answered {:?}",
                    put.answer
                );
                found.push(violation(event, id, what));
            }
            let known = *versions.entry(value).or_insert(seen.version);
            if known != seen.version && !may_be_repeated(history, put, event) {
                let what = format!("value {value} is of version {known} and {}", seen.version);
                found.push(violation(event, id, what));
            }
            let owners = dots.entry((event.key, seen.version.dot)).or_default();
            let present = owners.iter().rev().find(|owner| owner.since <= event.invoked);
            match present.or(owners.first()) {
                None => {
                    owners.push(Owner { value: Some(value), since: put.invoked, is_alone: false });
                }
                Some(owner) if owner.value == Some(value) => {}
                Some(owner) => {
                    let what =
                        format!("dot {:?} is {:?} and {value}", seen.version.dot, owner.value);
                    found.push(violation(event, id, what));
                }
            }
        }
    }
    found
}

/// Whether a linearizable key may have reverted between a write and a read of it. The key forgets the write's idempotency
/// key, so a resend is applied again. It can also revert to an attempt of the write that was never chosen.
fn may_be_repeated(history: &History, put: &Event, read: &Event) -> bool {
    let period = put.invoked..=put.returned.max(read.returned);
    history.rules.mode == Mode::Register
        && KeyFaults::of(history, put.key).reversions().iter().any(|at| period.contains(at))
}

fn violation(event: &Event, id: EventId, what: String) -> Violation {
    Violation { checker: "origin", key: event.key, event: Some(id), what }
}

#[cfg(test)]
mod tests {
    use super::super::toy::{Bug, caught, clean, generate};
    use annulus_engine::model::Timestamp;

    use super::*;
    use crate::history::{Expect, Reading, Receipt, Seen};

    #[test]
    fn valid_histories_pass() {
        clean(check, Mode::Lww);
        clean(check, Mode::Siblings);
    }

    #[test]
    fn visible_refused_write_is_caught() {
        caught(check, Mode::Lww, Bug::ApplyRefused);
        caught(check, Mode::Siblings, Bug::ApplyRefused);
    }

    #[test]
    fn duplicate_dot_is_caught() {
        caught(check, Mode::Lww, Bug::ReuseDots);
    }

    #[test]
    fn dot_may_be_reused_if_only_a_rolled_back_disk_had_it() {
        let write = |value, invoked, acks| {
            let dot = Dot { origin: origin_of(0), sequence: 7 };
            let version = Version { timestamp: Timestamp(invoked), dot };
            Event {
                client: 0,
                key: 0,
                node: 0,
                invoked,
                returned: invoked + 1,
                call: Call::Put { value, after: None, expect: Expect::Always, ttl_ms: 0 },
                answer: Answer::Written(Receipt { version, acks, primary: acks, durable: acks }),
            }
        };
        for (acks, node, is_right) in [(1, 0, true), (2, 0, false), (1, 1, false)] {
            let mut history = generate(1, Mode::Lww, None);
            history.events = vec![write(1, 10, acks), write(2, 30, 1)];
            history.marks = vec![Mark::RolledBack { node, copied: 0, at: 20 }];
            assert_eq!(check(&history).is_empty(), is_right, "{acks} {node}");
        }
    }

    /// The surviving replica may have only an attempt that was never chosen.
    #[test]
    fn write_may_get_a_second_version_only_if_its_key_reverts() {
        let version = |node| Version {
            timestamp: Timestamp(5),
            dot: Dot { origin: origin_of(node), sequence: 7 },
        };
        let event = |invoked, call, answer| Event {
            client: 0,
            key: 0,
            node: 0,
            invoked,
            returned: invoked + 1,
            call,
            answer,
        };
        let receipt = Receipt { version: version(2), acks: 2, primary: 2, durable: 2 };
        let values = vec![Seen { value: 1, version: version(0), expiry_ms: 0 }];
        let reading = Reading { values, as_of: Timestamp(0), answers: 2, primaries: 2 };
        let passes = |mode, lost: &[u32], at, accepted: bool| {
            let mut history = generate(1, mode, None);
            history.events = vec![
                event(10, Call::put(1), Answer::Written(receipt)),
                event(30, Call::Get, Answer::Values(reading.clone())),
            ];
            history.marks = lost.iter().map(|&node| Mark::DiskLost { node, at }).collect();
            history.marks.extend(accepted.then_some(Mark::LossAccepted { at }));
            check(&history).is_empty()
        };
        assert!(passes(Mode::Register, &[1, 2], 20, true));
        assert!(!passes(Mode::Register, &[1, 2], 20, false), "the loss was not accepted");
        assert!(!passes(Mode::Register, &[2], 20, true), "one of three");
        assert!(!passes(Mode::Register, &[1, 2], 5, true), "before the write");
        assert!(!passes(Mode::Register, &[1, 2], 40, true), "after the read");
        assert!(!passes(Mode::Lww, &[1, 2], 20, true));
    }

    #[test]
    fn foreign_or_unwritten_value_is_caught() {
        for shift in [1, 1_000_000] {
            let mut history = generate(1, Mode::Lww, None);
            for event in &mut history.events {
                if let Answer::Values(reading) = &mut event.answer {
                    reading.values.iter_mut().for_each(|seen| seen.value += shift);
                }
            }
            assert!(!check(&history).is_empty());
        }
    }
}
