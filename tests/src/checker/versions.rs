//! Last write wins: a read returns the winner of all writes that it must see, or a newer one.
//!
//! Invariant checked: let F be the greatest version of a write that the read must see according to
//! `visibility.rs`. Then the read returns a version not below F; or it finds the key absent, and there is
//! a delete, or an expired value, that may be above F. So no acknowledged write is lost either:
//! after convergence every read must see all of them.
//!
//! A delete with an unknown outcome can win only over versions from before its deadline. If the nodes do not know that
//! deadline, the next convergence takes its place.

use annulus_engine::model::Timestamp;
use annulus_net::wire::fields::Version;

use super::Violation;
use super::ledger::{Ledger, Write};
use super::visibility::{Reason, Visibility};
use crate::history::{Event, EventId, History, Seen};

/// Returns all violations.
#[must_use]
pub fn check(history: &History) -> Vec<Violation> {
    let ledger = Ledger::of(history);
    let mut found = Vec::new();
    for (id, event, reading) in history.readings() {
        let writes = ledger.of_key(event.key);
        let visibility = Visibility::of(history, id);
        let mut floor: Option<(&Write, Reason)> = None;
        for write in writes.iter().rev() {
            let higher = floor.as_ref().is_none_or(|(floor, _)| floor.version < write.version);
            if higher && let Some(reason) = visibility.must_see(write) {
                floor = Some((write, reason));
            }
        }
        let Some((floor, reason)) = floor else { continue };
        if let Some(what) = misses(history, writes, event.returned, reading.winner(), floor) {
            let what = format!("{what}; it must have seen event {}: {reason}", floor.id);
            found.push(violation(event, id, what));
        }
    }
    found
}

/// What is wrong with a read that must see `floor`, or a write that wins over it.
pub(super) fn misses(
    history: &History,
    writes: &[Write],
    returned: u64,
    winner: Option<&Seen>,
    floor: &Write,
) -> Option<String> {
    let version = floor.version?;
    if let Some(seen) = winner {
        let older = seen.version < version;
        return older.then(|| format!("shows {}, which is older than {version}", seen.version));
    }
    let explained = writes.iter().any(|write| write.may_hide(history, version, returned));
    (!explained).then(|| format!("shows nothing, and nothing deleted {version}"))
}

/// The greatest stamp that makes a version below or equal to it.
pub(super) fn is_at_or_below(version: Version, stamp: Timestamp) -> bool {
    version.timestamp <= stamp
}

fn violation(event: &Event, id: EventId, what: String) -> Violation {
    Violation { checker: "versions", key: event.key, event: Some(id), what }
}

#[cfg(test)]
mod tests {
    use super::super::toy::{Bug, caught, clean, generate};
    use super::*;
    use crate::history::{Answer, Call, Mark, Mode, Reading, Receipt};

    #[test]
    fn valid_histories_pass() {
        clean(check, Mode::Lww);
    }

    #[test]
    fn acknowledgement_before_the_write_is_caught() {
        caught(check, Mode::Lww, Bug::AckBeforeStore);
    }

    #[test]
    fn quorum_read_from_too_few_replicas_is_caught() {
        caught(check, Mode::Lww, Bug::ReadTooFew);
    }

    #[test]
    fn dropped_hints_are_caught_after_healing() {
        caught(check, Mode::Lww, Bug::DropHints);
    }

    /// One write with this many acknowledgements, of which this many had synced it; then a read
    /// finds nothing. Returns the number of violations with these marks, computed from the start
    /// and end of the write.
    fn wrong(
        (acks, durable): (u8, u8),
        window_nanos: u64,
        marks: impl Fn(u64, u64) -> Vec<Mark>,
    ) -> usize {
        let mut history = generate(3, Mode::Lww, None);
        history.rules.window_nanos = window_nanos;
        history.events.retain(|event| event.receipt().is_some());
        history.events.truncate(1);
        let write = &mut history.events[0];
        write.call = Call::put(1);
        let version = write.receipt().unwrap().version;
        write.answer = Answer::Written(Receipt { version, acks, primary: acks, durable });
        let end = write.returned;
        history.marks = marks(write.invoked, end);
        let mut read = write.clone();
        (read.invoked, read.returned) = (end + 1000, end + 2000);
        (read.call, read.answer) =
            (Call::Get, Answer::Values(Reading { primaries: 3, answers: 3, ..Reading::default() }));
        history.push(read);
        check(&history).len()
    }

    #[test]
    fn crash_may_lose_only_unsynced_writes() {
        let lost = |durable, window_nanos| {
            wrong((2, durable), window_nanos, |_, end| {
                (0..2).map(|node| Mark::Crashed { node, at: end + 10 }).collect()
            })
        };
        assert_eq!(lost(0, 100), 0, "within the window both copies may be gone");
        assert_eq!(lost(0, 5), 1, "the window was over");
        assert_eq!(lost(2, 100), 1, "both were synced");
        assert_eq!(lost(1, 100), 1, "one was synced, and all were read");
    }

    #[test]
    fn kill_may_lose_only_buffered_writes() {
        let lost = |buffered_nanos| {
            wrong((1, 0), 100, |_, end| {
                vec![Mark::Killed { node: 0, at: end + 10, buffered_nanos }]
            })
        };
        assert_eq!((lost(20), lost(5)), (0, 1));
    }

    #[test]
    fn decommission_excuses_no_lost_write() {
        assert_eq!(wrong((1, 1), 0, |_, end| vec![Mark::Left { node: 0, at: end + 10 }]), 1);
    }

    #[test]
    fn lost_disk_counts_only_until_it_is_rebuilt() {
        let lost = |rebuilt| {
            wrong((2, 2), 0, |_, end| {
                let loss = |node, at| Mark::DiskLost { node, at };
                let mut marks = vec![loss(0, end + 10), loss(1, end + 30)];
                marks.push(Mark::Rebuilt { node: 0, at: end + rebuilt });
                marks.push(Mark::Converged { at: end + 50 });
                marks.sort_by_key(Mark::time);
                marks
            })
        };
        assert_eq!((lost(40), lost(20)), (0, 1));
    }

    /// Scenario 1885179117305883 of the members: a force-removed node acknowledged a write alone.
    #[test]
    fn replaced_node_may_lose_writes_until_it_has_left() {
        let given_up = |acks| {
            wrong((acks, acks), 0, |begin, end| {
                let (node, at) = (1, end + 5000);
                vec![Mark::GivenUp { node, at: begin - 1 }, Mark::Left { node, at }]
            })
        };
        assert_eq!(given_up(1), 0, "it alone had it");
        assert_eq!(given_up(2), 1, "another had it too");
        let had_left = wrong((1, 1), 0, |begin, _| {
            vec![Mark::GivenUp { node: 1, at: begin - 2 }, Mark::Left { node: 1, at: begin - 1 }]
        });
        assert_eq!(had_left, 1, "it is no member any more");
    }
}
