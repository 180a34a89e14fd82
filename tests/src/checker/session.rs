//! Sessions: a write that passes back a context wins over everything that its client had read.
//!
//! Invariant checked: the timestamp of a write with a context is above the timestamps of all values
//! in the reply that the context came from, whatever the clocks of the nodes; so a client that
//! passes its context along reads its own writes, as far as `versions.rs` and `siblings.rs`
//! require. The same holds for a context from the reply to a write.

use super::Violation;
use super::ledger::Ledger;
use crate::history::{EventId, History};

/// Returns all violations.
#[must_use]
pub fn check(history: &History) -> Vec<Violation> {
    let ledger = Ledger::of(history);
    let mut found = Vec::new();
    let mut keys: Vec<u32> = history.events.iter().map(|event| event.key).collect();
    keys.sort_unstable();
    keys.dedup();
    for key in keys {
        for write in ledger.of_key(key) {
            let (Some(version), Some(after)) = (write.version, write.after) else { continue };
            let known = &history.events[after];
            let shown = known.reading().into_iter().flat_map(|reading| &reading.values);
            let before = shown
                .map(|seen| seen.version)
                .chain(known.receipt().map(|receipt| receipt.version))
                .max();
            if let Some(before) = before
                && version.timestamp <= before.timestamp
            {
                let what = format!(
                    "the write's stamp {:?} is not above {:?}, which its client had read by \
                     event {after}",
                    version.timestamp, before.timestamp
                );
                found.push(violation(key, write.id, what));
            }
        }
    }
    found
}

fn violation(key: u32, id: EventId, what: String) -> Violation {
    Violation { checker: "session", key, event: Some(id), what }
}

#[cfg(test)]
mod tests {
    use super::super::toy::{Bug, caught, clean};
    use super::*;
    use crate::history::Mode;

    #[test]
    fn valid_histories_pass() {
        clean(check, Mode::Lww);
        clean(check, Mode::Siblings);
    }

    #[test]
    fn clock_that_ignores_contexts_is_caught() {
        caught(check, Mode::Lww, Bug::IgnoreContext);
    }
}
