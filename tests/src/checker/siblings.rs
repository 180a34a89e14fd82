//! Siblings: a read returns every value that was not replaced, and none that was.
//!
//! Invariant checked: a write replaces what its client had read, by the context, and nothing else.
//! So a read that must see a put (`visibility.rs`) returns its value, unless a write of a client that had
//! read it may have replaced it; a read that must see a write returns nothing that this write
//! replaced; and no read returns both.
//!
//! What a client had read is derived from the history alone, not from the context's bytes: the
//! values in the reply, and those that they had replaced. A delete without a context may replace everything
//! begun before its reply or its deadline. It must replace the values that a majority of the replicas has acknowledged
//! before it began.

use std::collections::{BTreeMap, BTreeSet};

use super::Violation;
use super::ledger::{Ledger, Write};
use super::visibility::Visibility;
use crate::history::{Call, Event, EventId, Expect, History, ValueId};

/// Which writes replaced which values.
#[derive(Debug)]
pub(super) struct Replacements<'h> {
    history: &'h History,
    /// By event of a write: the values that its client had read.
    seen_by: BTreeMap<EventId, BTreeSet<ValueId>>,
    /// By value: the writes whose clients had read it.
    replacers: BTreeMap<ValueId, Vec<EventId>>,
    /// Deletes without a context, by key.
    blind_deletes: BTreeMap<u32, Vec<EventId>>,
}

impl<'h> Replacements<'h> {
    pub(super) fn of(history: &'h History, ledger: &Ledger) -> Replacements<'h> {
        let mut made = Replacements {
            history,
            seen_by: BTreeMap::new(),
            replacers: BTreeMap::new(),
            blind_deletes: BTreeMap::new(),
        };
        let mut by_value: BTreeMap<ValueId, EventId> = BTreeMap::new();
        let keys: BTreeSet<u32> = history.events.iter().map(|event| event.key).collect();
        // In the order of invocation: what a write's client had read was written earlier.
        let mut writes: Vec<(u32, &Write)> =
            keys.iter().flat_map(|key| ledger.of_key(*key).iter().map(|w| (*key, w))).collect();
        writes.sort_unstable_by_key(|(_, write)| write.id);
        for (key, write) in writes {
            let mut seen = BTreeSet::new();
            if write.value.is_none() && write.after.is_none() {
                made.blind_deletes.entry(key).or_default().push(write.id);
                let found = ledger.of_key(key).iter().filter(|it| must_remove(history, write, it));
                seen.extend(found.filter_map(|it| it.value));
            }
            for value in known_after(history, write.after) {
                seen.insert(value);
                if let Some(earlier) = by_value.get(&value) {
                    seen.extend(made.seen_by.get(earlier).into_iter().flatten());
                }
            }
            for value in &seen {
                made.replacers.entry(*value).or_default().push(write.id);
            }
            made.seen_by.insert(write.id, seen);
            by_value.extend(write.value.map(|value| (value, write.id)));
        }
        made
    }

    /// Whether the read may miss the write's value because another write replaced it.
    pub(super) fn may_be_replaced(&self, read: &Event, write: &Write) -> bool {
        let before = |id: &EventId| self.history.events[*id].invoked < read.returned;
        let replaced = write
            .value
            .and_then(|value| self.replacers.get(&value))
            .is_some_and(|replacers| replacers.iter().any(before));
        let blindly = self.blind_deletes.get(&read.key).is_some_and(|deletes| {
            deletes
                .iter()
                .filter(|id| before(id))
                .any(|id| write.invoked < self.history.stamped_by(*id))
        });
        replaced || blindly
    }

    /// The values that the write replaces on every replica that receives it.
    pub(super) fn replaced_by(&self, write: EventId) -> impl Iterator<Item = ValueId> + '_ {
        self.seen_by.get(&write).into_iter().flatten().copied()
    }
}

/// Whether a delete without a context must find this put, whichever majority of the replicas it reads.
fn must_remove(history: &History, delete: &Write, put: &Write) -> bool {
    let (Some(acked), Some(returned)) = (put.acked, delete.acked) else { return false };
    history.requests.contains_key(&delete.id)
        && history.events[delete.id].call.expect() == Expect::Always
        && acked <= delete.invoked
        && put.survival.during(delete.invoked, returned).readable > history.rules.replicas / 2
        && !put.may_have_expired(history, returned)
}

/// The values that a client knows from the reply of this event.
fn known_after(history: &History, event: Option<EventId>) -> Vec<ValueId> {
    let Some(event) = event.map(|id| &history.events[id]) else { return Vec::new() };
    match event.reading() {
        Some(reading) => reading.values.iter().map(|seen| seen.value).collect(),
        // The context of a reply to a write covers its own value and those that it replaced.
        None => {
            let own = match event.call {
                Call::Put { value, .. } => Some(value),
                _ => None,
            };
            let before = known_after(history, event.call.after());
            own.into_iter().chain(before).collect()
        }
    }
}

/// Returns all violations.
#[must_use]
pub fn check(history: &History) -> Vec<Violation> {
    let ledger = Ledger::of(history);
    let replacements = Replacements::of(history, &ledger);
    let mut found = Vec::new();
    for (id, event, reading) in history.readings() {
        let mut report = |what| {
            found.push(Violation { checker: "siblings", key: event.key, event: Some(id), what });
        };
        let shown: BTreeSet<ValueId> = reading.values.iter().map(|seen| seen.value).collect();
        if shown.len() != reading.values.len() {
            report("shows a value twice".to_owned());
        }
        let visibility = Visibility::of(history, id);
        for write in ledger.of_key(event.key) {
            let is_shown = write.value.is_some_and(|value| shown.contains(&value));
            let reason = visibility.must_see(write);
            if let (Some(value), Some(reason)) = (write.value, reason)
                && !is_shown
                && !write.may_have_expired(history, event.returned)
                && !replacements.may_be_replaced(event, write)
            {
                report(format!("value {value} of event {} is missing: {reason}", write.id));
            }
            if reason.is_some() || is_shown {
                for value in replacements.replaced_by(write.id).filter(|v| shown.contains(v)) {
                    let why = reason.map_or("it is shown as well".to_owned(), |r| r.to_string());
                    report(format!("value {value}, which event {} replaced: {why}", write.id));
                }
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::super::toy::{Bug, caught, clean};
    use super::*;
    use crate::history::Mode;

    #[test]
    fn valid_histories_pass() {
        clean(check, Mode::Siblings);
    }

    #[test]
    fn lost_sibling_is_caught() {
        caught(check, Mode::Siblings, Bug::AckBeforeStore);
        caught(check, Mode::Siblings, Bug::KeepOneSibling);
        caught(check, Mode::Siblings, Bug::DropHints);
    }

    #[test]
    fn replication_of_events_instead_of_states_is_caught() {
        caught(check, Mode::Siblings, Bug::ReplicateEvents);
    }

    #[test]
    fn resurrected_value_is_caught() {
        caught(check, Mode::Siblings, Bug::ForgetReplaced);
    }
}
