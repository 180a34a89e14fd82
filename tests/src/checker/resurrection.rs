//! Deleted values stay deleted (P6), last write wins: no late hint, repair or replay brings back a
//! value that a delete has superseded.
//!
//! Invariant checked: once all replicas were equal and a read found the key absent before any
//! further write of it, no later read, at any level and from any replica, returns a value whose
//! write began before; and no read after convergence returns a value below the greatest
//! acknowledged delete. `versions.rs` considers only acknowledged deletes; this also catches a
//! delete with an unknown outcome whose effect was visible everywhere. A value that may have
//! expired by then is exempt, because a node with a slower clock may still return it. So is a key that damage has
//! struck on every replica.

use std::collections::BTreeMap;

use super::Violation;
use super::ledger::{Ledger, Write};
use super::losses::KeyFaults;
use super::visibility::Visibility;
use crate::history::{EventId, History};

/// Returns all violations.
#[must_use]
pub fn check(history: &History) -> Vec<Violation> {
    let ledger = Ledger::of(history);
    let mut found = Vec::new();
    // By key: when it was last found absent on converged replicas, the time of the convergence, and
    // the read.
    let mut gone: BTreeMap<u32, (u64, u64, EventId)> = BTreeMap::new();
    for (id, event, reading) in history.readings() {
        let Some(converged) = history.converged_before(event.invoked) else { continue };
        let writes = ledger.of_key(event.key);
        let Some(seen) = reading.winner() else {
            let quiet = |write: &Write| !(converged..event.returned).contains(&write.invoked);
            let is_newer = gone.get(&event.key).is_none_or(|(_, since, _)| *since < converged);
            let is_informed = Visibility::of(history, id).converged.is_some();
            if is_newer && is_informed && writes.iter().all(quiet) {
                gone.insert(event.key, (event.returned, converged, id));
            }
            continue;
        };
        let is_delete_lost = |since: u64| {
            KeyFaults::of(history, event.key).is_damaged_everywhere(since..=event.returned)
        };
        if let Some((returned, converged, witness)) = gone.get(&event.key)
            && event.invoked >= *returned
            && let Some(put) = writes.iter().find(|write| write.value == Some(seen.value))
            && put.invoked < *converged
            && !put.may_have_expired(history, *returned)
            && !is_delete_lost(*converged)
        {
            let what = format!("value {} is back; event {witness} found it gone", seen.value);
            found.push(violation(event.key, id, what));
        }
        let deletes = writes.iter().filter(|write| {
            write.value.is_none()
                && write.acked.is_some_and(|acked| acked <= converged)
                && write.survives(converged)
        });
        if let Some(delete) = deletes.max_by_key(|write| write.version)
            && delete.version > Some(seen.version)
            && !is_delete_lost(converged)
        {
            let what = format!("value {} is back; event {} deleted it", seen.value, delete.id);
            found.push(violation(event.key, id, what));
        }
    }
    found
}

fn violation(key: u32, id: EventId, what: String) -> Violation {
    Violation { checker: "resurrection", key, event: Some(id), what }
}

#[cfg(test)]
mod tests {
    use super::super::toy::{Bug, caught, clean};
    use super::*;
    use crate::history::Mode;

    #[test]
    fn valid_histories_pass() {
        clean(check, Mode::Lww);
    }

    #[test]
    fn premature_tombstone_purge_is_caught() {
        caught(check, Mode::Lww, Bug::PurgeEarly);
    }
}
