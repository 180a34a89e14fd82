//! A mirror that is built from a change feed is exact at every cursor.
//!
//! Invariant checked: for each write whose version is known and at or below a cursor, the mirror has received it or a write
//! that wins over it, unless the write was lost with the only disks that had it. The cursor of a reader that has caught up
//! is at or above every such write that was acknowledged before the reader started. A cursor with exceptions claims
//! the same up to a later timestamp, for the writes of all nodes but those that it names, and those that have forgotten
//! them in an undetected rollback. A reader that has caught up with a majority lacks no acknowledged write, whichever nodes
//! its cursor names.

use std::collections::BTreeMap;

use annulus_engine::model::Timestamp;
use annulus_net::wire::changes::Exceptions;
use annulus_net::wire::fields::Version;

use super::ledger::{Ledger, Write};
use super::losses::KeyFaults;
use super::{Violation, origin, register};
use crate::history::{Answer, Call, Event, History, Mark, Reading, Seen, origin_of};

/// The state of a mirror when it received a cursor.
#[derive(Clone, Debug)]
pub struct Checkpoint {
    /// When it received the cursor.
    pub at: u64,
    /// The timestamp of the cursor.
    pub cursor: Timestamp,
    /// If the reader has caught up: when it started.
    pub caught_up_since: Option<u64>,
    /// Whether the reader has required the writes of a majority.
    pub has_majority: bool,
    /// The greatest version received since the mirror was empty, by key.
    pub versions: BTreeMap<u32, Version>,
}

/// Returns the first violation of each checkpoint.
#[must_use]
pub fn check(history: &History, checkpoints: &[Checkpoint]) -> Vec<Violation> {
    check_with_exceptions(history, checkpoints.iter().map(|it| (it, Exceptions::default())))
}

/// Checks that a get could have returned each linearizable value by the time at which a feed delivered it.
pub(crate) fn check_chosen(history: &History, deliveries: &BTreeMap<Seen, u64>) -> Vec<Violation> {
    let mut reads = Vec::new();
    for (seen, &returned) in deliveries {
        let put = history.put_of(seen.value).expect("the bytes of the value were verified");
        // An earlier acknowledgement has proved it.
        if put.receipt().is_none_or(|it| it.version != seen.version || returned < put.returned) {
            let answer = Answer::Values(Reading { values: vec![*seen], ..Reading::default() });
            reads.push(Event { returned, call: Call::Get, answer, ..*put });
        }
    }
    if reads.is_empty() {
        return Vec::new();
    }
    let mut history = history.clone();
    history.events.extend(reads);
    let found = origin::check(&history).into_iter().chain(register::check(&history));
    let of_feed = |it: Violation| Violation {
        checker: "feed",
        what: format!("with the feed's values as reads, {}", it.what),
        ..it
    };
    found.map(of_feed).collect()
}

/// Whether a mirror may keep this version of a key, although the replicas have lost it. The nodes can detect a loss, and
/// refuse the cursor, only if the write was on two disks.
pub(crate) fn may_keep_lost_write(history: &History, key: u32, kept: Version) -> bool {
    let has_lost_data = history.marks.iter().any(|mark| mark.disks_gone().is_some())
        || KeyFaults::of(history, key).is_damaged(0..=u64::MAX);
    let is_lost_unnoticed = |write: &Write| {
        write.version.is_none_or(|version| version == kept)
            && write.receipt.is_none_or(|receipt| receipt.durable < 2)
            && write.may_win(history, kept, u64::MAX)
            && !write.survives(u64::MAX)
    };
    has_lost_data && Ledger::of(history).of_key(key).iter().any(is_lost_unnoticed)
}

/// The origin of a linearizable write that was replaced within its proposal has a count in its upper bits.
fn coordinator_of(version: Version) -> u32 {
    const NODE_BITS: u32 = 22;
    version.dot.origin.0 & ((1 << NODE_BITS) - 1)
}

/// Whether the write's coordinator runs on an undetected copy from before the write. Only a missing node can know that.
fn is_forgotten(history: &History, write: &Write, version: Version, time: u64) -> bool {
    let last_loss = history.marks.iter().rfind(|mark| {
        matches!(**mark, Mark::RolledBack { node, at, .. } | Mark::DiskLost { node, at }
            if at <= time && origin_of(node).0 == coordinator_of(version))
    });
    matches!(last_loss, Some(&Mark::RolledBack { copied, at, .. })
        if write.invoked <= at && copied <= write.acked.unwrap_or(at))
}

/// Like [`check`], for checkpoints with the exceptions of their cursors.
pub(crate) fn check_with_exceptions<'a>(
    history: &History,
    checkpoints: impl Iterator<Item = (&'a Checkpoint, Exceptions)>,
) -> Vec<Violation> {
    let ledger = Ledger::of(history);
    let keys = history.events.iter().map(|event| event.key).max().map_or(0, |key| key + 1);
    let violation = |checkpoint: &Checkpoint, exceptions: Exceptions, key: u32| {
        let (writes, received) = (ledger.of_key(key), checkpoint.versions.get(&key));
        let is_covered = |version: Version| {
            version.timestamp <= checkpoint.cursor
                || exceptions.covers(version.timestamp, coordinator_of(version))
        };
        let is_earlier = |write: &Write| {
            write.acked.zip(checkpoint.caught_up_since).is_some_and(|(acked, since)| acked < since)
        };
        let lacks = |version: Version| match received {
            Some(received) => *received < version,
            // A full copy does not contain the tombstones that were purged before it.
            None => !writes.iter().any(|other| other.may_hide(history, version, checkpoint.at)),
        };
        let is_missing = |write: &Write, version: Version| match () {
            () if checkpoint.has_majority && is_earlier(write) && lacks(version) => true,
            () if version.timestamp > checkpoint.cursor
                && !exceptions.nodes().is_empty()
                && is_forgotten(history, write, version, checkpoint.at) =>
            {
                false
            }
            () if !is_covered(version) && exceptions.nodes().contains(&coordinator_of(version)) => {
                false
            }
            () if !is_covered(version) => is_earlier(write),
            () => lacks(version),
        };
        let write = writes.iter().find(|it| {
            it.version.is_some_and(|version| is_missing(it, version)) && it.survives(checkpoint.at)
        })?;
        let what = format!(
            "cursor {:?} at {} us: the mirror has {:?} instead of {:?}",
            checkpoint.cursor,
            checkpoint.at / 1000,
            received.map(|it| it.timestamp),
            write.version.map(|it| it.timestamp),
        );
        Some(Violation { checker: "feed", key, event: Some(write.id), what })
    };
    let first = |(it, exceptions)| (0..keys).find_map(|key| violation(it, exceptions, key));
    checkpoints.filter_map(first).collect()
}

#[cfg(test)]
mod tests {
    use annulus_engine::model::Dot;

    use super::*;
    use crate::history::{Expect, Mode, Receipt, Rules};

    #[test]
    fn write_may_be_missing_only_while_its_coordinator_runs_on_an_undetected_copy() {
        let is_accepted = |marks: &[Mark], cursor, missing: &[u32]| {
            let dot = Dot { origin: origin_of(0), sequence: 7 };
            let version = Version { timestamp: Timestamp(10), dot };
            let mut history = History::new(Rules::of(Mode::Lww));
            history.marks = marks.to_vec();
            history.events = vec![Event {
                client: 0,
                key: 0,
                node: 0,
                invoked: 10,
                returned: 11,
                call: Call::Put { value: 1, after: None, expect: Expect::Always, ttl_ms: 0 },
                answer: Answer::Written(Receipt { version, acks: 3, primary: 3, durable: 3 }),
            }];
            let (cursor, versions) = (Timestamp(cursor), BTreeMap::new());
            let checkpoint = Checkpoint {
                at: 40,
                cursor,
                caught_up_since: Some(35),
                has_majority: false,
                versions,
            };
            let exceptions = Exceptions::new(Timestamp(30), missing.iter().copied());
            check_with_exceptions(&history, [(&checkpoint, exceptions)].into_iter()).is_empty()
        };
        let copy = |node, copied| Mark::RolledBack { node, copied, at: 20 };
        assert!(is_accepted(&[copy(0, 5)], 5, &[3]));
        assert!(!is_accepted(&[copy(0, 5)], 10, &[3]), "the cursor itself is past the write");
        assert!(!is_accepted(&[copy(0, 5)], 5, &[]), "no node is missing");
        assert!(!is_accepted(&[copy(0, 15)], 5, &[3]), "the copy contains the write");
        assert!(!is_accepted(&[copy(1, 5)], 5, &[3]), "it is a copy of another node");
        let refused = [copy(0, 5), Mark::DiskLost { node: 0, at: 25 }];
        assert!(!is_accepted(&refused, 5, &[3]), "the copy was detected");
    }
}
