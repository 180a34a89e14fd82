//! Hedged writes: no attempt contradicts the result of its call, however late it arrives.
//!
//! Invariant checked: all acknowledgements of a linearizable call contain one version, and a refused call has none. An
//! attempt of an `lww` call is stamped within its bounds, not above the call's acknowledged version, and above the
//! client's recent calls. `origin.rs` checks that no read returns a refused attempt.

use std::collections::BTreeMap;

use annulus_engine::model::Timestamp;
use annulus_net::wire::fields::Version;

use super::Violation;
use super::ledger::Ledger;
use crate::history::{EventId, FLOOR_KEPT_NANOS, History};

/// Returns all violations.
pub(super) fn check(history: &History) -> Vec<Violation> {
    let (keyed, bounded) = (&history.attempts.receipts, &history.attempts.bounded);
    if keyed.is_empty() && bounded.is_empty() {
        return Vec::new();
    }
    let versions = Ledger::of(history).versions();
    let mut found = check_bounded(history, &versions);
    found.extend(check_keyed(history, versions));
    found
}

fn check_keyed(history: &History, mut versions: BTreeMap<EventId, Version>) -> Vec<Violation> {
    let mut found = Vec::new();
    for &(id, version) in &history.attempts.receipts {
        let (event, known) = (&history.events[id], *versions.entry(id).or_insert(version));
        if !event.may_have_written() {
            let what = format!("applied as {version}, but the call ended as {:?}", event.answer);
            found.push(violation(history, id, what));
        } else if version != known {
            found.push(violation(history, id, format!("applied as {known} and as {version}")));
        }
    }
    found
}

fn check_bounded(history: &History, versions: &BTreeMap<EventId, Version>) -> Vec<Violation> {
    let mut found = Vec::new();
    // By client: the greatest timestamp of its latest call that must precede the next ones, and the end of that call.
    let mut previous: BTreeMap<u32, (Timestamp, u64)> = BTreeMap::new();
    for call in &history.attempts.bounded {
        let recent = previous.get(&call.client).filter(|it| call.began < it.1 + FLOOR_KEPT_NANOS);
        let (recent, mut greatest) = (recent.map(|it| it.0), None);
        for &(id, bounds) in &call.attempts {
            let Some(&version) = versions.get(&id) else { continue };
            let mut report = |what| found.push(violation(history, id, what));
            if version.timestamp <= bounds.floor || version.timestamp > bounds.cap {
                report(format!("{version} is outside {bounds:x?}"));
            }
            if let Some(acknowledged) = call.acknowledged.filter(|it| *it < version) {
                report(format!("{version} replaces {acknowledged}, with which its call ended"));
            }
            if let Some(recent) = recent.filter(|it| version.timestamp <= *it) {
                report(format!("{version} loses to {recent:x?} of the client's previous call"));
            }
            // A write with an unknown outcome and no cap can be stamped after the client's next one.
            if call.acknowledged.is_some() || bounds.cap != Timestamp::MAX {
                greatest = greatest.max(Some(version.timestamp));
            }
        }
        previous.extend(greatest.map(|it| (call.client, (it, call.ended))));
    }
    found
}

fn violation(history: &History, id: EventId, what: String) -> Violation {
    Violation { checker: "attempts", key: history.events[id].key, event: Some(id), what }
}

#[cfg(test)]
mod tests {
    use annulus_net::wire::fields::TimestampBounds;

    use super::*;
    use crate::history::{Answer, BoundedCall, Call, Event, Mode, Receipt, Rules};

    fn version(timestamp: u64) -> Version {
        Version { timestamp: Timestamp(timestamp), ..Version::default() }
    }

    fn written(timestamp: u64) -> Answer {
        Answer::Written(Receipt { version: version(timestamp), ..Receipt::default() })
    }

    fn put(history: &mut History, answer: Answer) -> EventId {
        let call = Call::put(history.events.len() as u64);
        history.push(Event { client: 0, key: 0, node: 0, invoked: 0, returned: 1, call, answer })
    }

    /// Counts the violations in a client's calls. Each has its attempts as floor, timestamp and cap, and its result.
    fn violations(calls: &[(&[[u64; 3]], Option<u64>)]) -> usize {
        let mut history = History::new(Rules::of(Mode::Lww));
        for (attempts, acknowledged) in calls {
            let attempt = |&[floor, timestamp, cap]: &[u64; 3]| {
                let bounds = TimestampBounds { floor: Timestamp(floor), cap: Timestamp(cap) };
                (put(&mut history, written(timestamp)), bounds)
            };
            let attempts = attempts.iter().map(attempt).collect();
            let acknowledged = acknowledged.map(version);
            let call = BoundedCall { client: 0, began: 0, ended: 1, attempts, acknowledged };
            history.attempts.bounded.push(call);
        }
        check(&history).len()
    }

    #[test]
    fn timestamp_outside_its_bounds_is_caught() {
        let found = [10, 11, 20, 21].map(|timestamp| violations(&[(&[[10, timestamp, 20]], None)]));
        assert_eq!(found, [1, 0, 0, 1]);
    }

    #[test]
    fn attempt_above_the_acknowledged_one_is_caught() {
        let attempts = [[0, 5, 10], [10, 15, 20]];
        assert_eq!([5, 15].map(|result| violations(&[(&attempts, Some(result))])), [1, 0]);
    }

    #[test]
    fn write_below_the_previous_call_is_caught() {
        let after = |cap, result| violations(&[(&[[0, 9, cap]], result), (&[[0, 8, 20]], Some(8))]);
        assert_eq!([after(10, None), after(u64::MAX, Some(9)), after(u64::MAX, None)], [1, 1, 0]);
    }

    #[test]
    fn late_acknowledgement_must_agree_with_its_call() {
        let answers =
            [written(5), Answer::Perhaps, written(6), Answer::ConditionFalse, Answer::NotStarted];
        let found = answers.map(|answer| {
            let mut history = History::new(Rules::of(Mode::Register));
            let id = put(&mut history, answer);
            history.attempts.receipts.push((id, version(5)));
            check(&history).len()
        });
        assert_eq!(found, [0, 0, 1, 1, 1]);
    }
}
