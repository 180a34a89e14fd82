//! Last write wins follows real time: an acknowledged write does not lose to one that had ended
//! long before it began, whatever clocks did in between.
//!
//! Invariant checked: when the time between two writes of a key exceeds the possible clock
//! difference between nodes that stamp writes, the later one has the greater version. A write ends
//! when it is acknowledged or timed out. A timed-out write may still wait in the socket of a paused
//! node, which applies it when it resumes: it ended when it was stamped, unless that timestamp lies
//! after the end of the run.

use super::Violation;
use super::ledger::Ledger;
use crate::history::History;

/// Returns all violations.
#[must_use]
pub fn check(history: &History) -> Vec<Violation> {
    let ledger = Ledger::of(history);
    let rules = &history.rules;
    let slack_us = rules.max_offset_us + 2 * rules.skew_us + rules.ahead_us;
    let mut keys: Vec<u32> = history.events.iter().map(|event| event.key).collect();
    keys.sort_unstable();
    keys.dedup();
    let last = history.events.iter().map(|event| event.returned).max().unwrap_or(0);
    let mut found = Vec::new();
    for key in keys {
        let writes = ledger.of_key(key);
        let ended = |write: &&super::ledger::Write| {
            let (returned, version) = (history.events[write.id].returned, write.version?);
            let stamped_us = version.timestamp.wall().0.saturating_sub(rules.wall_at_zero_us);
            let is_late = write.acked.is_none() && stamped_us <= last / 1000 + slack_us;
            let at = if is_late { returned.max(stamped_us * 1000) } else { returned };
            Some((at, version, write.id))
        };
        let mut ended: Vec<_> = writes.iter().filter_map(|write| ended(&write)).collect();
        ended.sort_unstable_by_key(|(returned, ..)| *returned);
        let mut ended = ended.into_iter().peekable();
        let mut greatest = None;
        for write in writes {
            while let Some((returned, version, id)) = ended.peek().copied()
                && returned.saturating_add(slack_us * 1000) < write.invoked
            {
                greatest = greatest.max(Some((version, id)));
                ended.next();
            }
            if write.acked.is_some()
                && let (Some(version), Some((before, earlier))) = (write.version, greatest)
                && version < before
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
