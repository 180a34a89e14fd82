//! `as_of` is correct (P5): no write at or below it is missing from the reply that carries it.
//!
//! Invariant checked: for each write whose version is known from any reply and whose timestamp is
//! at or below a read's `as_of`, whether acknowledged or not, earlier or later: the read returns
//! it, or a write that wins over it (last write wins) or replaced it (siblings). And `as_of` is
//! never further ahead of true time than clocks may be.

use super::Violation;
use super::ledger::{Ledger, Write};
use super::siblings::Replacements;
use super::versions::{is_at_or_below, misses};
use crate::history::{Event, EventId, History, Mode, Reading};

/// Returns all violations.
#[must_use]
pub fn check(history: &History) -> Vec<Violation> {
    let ledger = Ledger::of(history);
    let replacements = Replacements::of(history, &ledger);
    let mut found = Vec::new();
    for (id, event, reading) in history.readings() {
        let rules = &history.rules;
        let ahead_us = reading.as_of.wall().0.saturating_sub(rules.wall_us(event.returned));
        if reading.as_of.wall().0 > history.latest_timestamp_us(event.returned) {
            let what = format!("as_of is {ahead_us} us in the future");
            found.push(violation(event, id, what));
        }
        let writes = ledger.of_key(event.key);
        let covered = writes.iter().filter(|write| {
            write.version.is_some_and(|version| is_at_or_below(version, reading.as_of))
        });
        for write in covered.filter(|write| write.survives(event.returned)) {
            if let Some(what) = missing(history, &replacements, writes, event, reading, write) {
                let what = format!(
                    "{what}; as_of {:?} covers event {} of {:?}",
                    reading.as_of,
                    write.id,
                    write.version.map(|version| version.timestamp)
                );
                found.push(violation(event, id, what));
                break;
            }
        }
    }
    found
}

/// What is wrong with a read that must reflect this one of the key's writes.
pub(super) fn missing(
    history: &History,
    replacements: &Replacements<'_>,
    writes: &[Write],
    event: &Event,
    reading: &Reading,
    write: &Write,
) -> Option<String> {
    if history.rules.mode != Mode::Siblings {
        return misses(history, writes, event.returned, reading.winner(), write);
    }
    let version = write.version?;
    let excused = write.value.is_none()
        || reading.shows(version)
        || write.may_have_expired(history, event.returned)
        || replacements.may_be_replaced(event, write);
    (!excused).then(|| format!("value {:?} is missing", write.value))
}

fn violation(event: &Event, id: EventId, what: String) -> Violation {
    Violation { checker: "as_of", key: event.key, event: Some(id), what }
}

#[cfg(test)]
mod tests {
    use super::super::toy::{Bug, caught, clean};
    use super::*;

    #[test]
    fn valid_histories_pass() {
        clean(check, Mode::Lww);
        clean(check, Mode::Siblings);
    }

    #[test]
    fn false_completeness_claim_is_caught() {
        caught(check, Mode::Lww, Bug::BoastAsOf);
        caught(check, Mode::Siblings, Bug::BoastAsOf);
    }
}
