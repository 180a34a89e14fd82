//! Last write wins follows real time: an acknowledged write does not lose to one that had ended
//! long before it began, whatever clocks did in between.
//!
//! Invariant checked: when the time between two writes of a key exceeds the possible clock
//! difference between nodes that stamp writes, the later one has the greater version. A write ends
//! when it is acknowledged, or else at its deadline (see `History::stamped_by`).

use std::cmp::Reverse;

use super::Violation;
use super::ledger::Ledger;
use crate::history::History;

/// Returns all violations.
#[must_use]
pub fn check(history: &History) -> Vec<Violation> {
    let ledger = Ledger::of(history);
    let mut keys: Vec<u32> = history.events.iter().map(|event| event.key).collect();
    keys.sort_unstable();
    keys.dedup();
    let last = history.events.iter().map(|event| event.returned).max().unwrap_or(0);
    let mut found = Vec::new();
    for key in keys {
        let writes = ledger.of_key(key);
        // Each write with the greatest timestamp that it may have.
        let ended = writes.iter().filter_map(|write| {
            Some((
                history.latest_timestamp_us(write.stamped_by.min(last)),
                write.version?,
                write.id,
            ))
        });
        let mut ended: Vec<_> = ended.collect();
        ended.sort_unstable_by_key(|(_, version, _)| Reverse(*version));
        for write in writes {
            let earliest_us = history.earliest_wall_us(write.invoked, write.stamped_by);
            let mut winners =
                ended.iter().take_while(|(_, version, _)| Some(*version) > write.version);
            if write.acked.is_some()
                && let Some(version) = write.version
                && let Some((_, before, earlier)) = winners.find(|it| it.0 < earliest_us)
            {
                let what = format!(
                    "its version {:?} loses to {:?} of event {earlier}, which had ended long before",
                    version.timestamp, before.timestamp
                );
                found.push(Violation { checker: "order", key, event: Some(write.id), what });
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
        clean(check, Mode::Lww);
    }

    #[test]
    fn timestamp_from_a_stepped_clock_is_caught() {
        caught(check, Mode::Lww, Bug::FollowSteps);
    }
}
