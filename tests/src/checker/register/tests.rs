//! Histories that a register allows, and histories that it does not allow.

use annulus_engine::model::{Dot, OriginId, Timestamp};
use annulus_engine::sim::Rng;

use super::*;
use crate::history::{Event, Mark, Mode, Reading, Receipt, Rules, Seen};

fn version(value: ValueId) -> Version {
    Version { timestamp: Timestamp(value), dot: Dot { origin: OriginId(1), sequence: value } }
}

fn reading(value: Option<ValueId>) -> Answer {
    let seen = value.map(|value| Seen { version: version(value), value, expiry_ms: 0 });
    Answer::Values(Reading { values: seen.into_iter().collect(), ..Reading::default() })
}

fn written(value: ValueId) -> Answer {
    Answer::Written(Receipt { version: version(value), ..Receipt::default() })
}

fn cas(from: Expect, value: ValueId) -> Call {
    Call::Put { value, ttl_ms: 0, after: None, expect: from }
}

/// Builds a history from call time, reply time, call and reply.
fn history(calls: &[(u64, u64, Call, Answer)]) -> History {
    let mut history = History::new(Rules::of(Mode::Register));
    for (client, (invoked, returned, call, answer)) in (0..).zip(calls.iter().cloned()) {
        let (invoked, returned) = (invoked, returned);
        history.push(Event { client, key: 0, node: 0, invoked, returned, call, answer });
    }
    history
}

fn allowed(calls: &[(u64, u64, Call, Answer)]) -> bool {
    match check_key(&history(calls), 0, STEPS_MAX) {
        Verdict::Linearizable => true,
        Verdict::Impossible(_) => false,
        Verdict::Unknown => panic!("a small history is judged"),
    }
}

#[test]
fn sequential_read_must_see_the_preceding_write() {
    let one = (0, 10, Call::put(1), written(1));
    assert!(allowed(&[(0, 1, Call::Get, reading(None))]));
    assert!(allowed(&[one.clone(), (11, 12, Call::Get, reading(Some(1)))]));
    assert!(!allowed(&[one.clone(), (11, 12, Call::Get, reading(None))]));
    assert!(!allowed(&[one, (11, 12, Call::Get, reading(Some(2)))]));
}

#[test]
fn value_expires_once_and_not_before_its_time() {
    const SECOND: u64 = 1_000_000_000;
    let lock = || {
        (
            0,
            1,
            Call::Put { value: 1, ttl_ms: 5_000, after: None, expect: Expect::Absent },
            written(1),
        )
    };
    let renewal = || (2, 3, cas(Expect::Version(version(1)), 2), Answer::Perhaps);
    let at = |seconds, value| (seconds * SECOND, seconds * SECOND, Call::Get, reading(value));
    assert!(allowed(&[lock(), renewal(), at(4, Some(1)), at(5, None)]));
    assert!(allowed(&[lock(), renewal(), at(6, Some(2))]));
    // The clocks of the writer and the reader may each be wrong by half a second.
    assert!(!allowed(&[lock(), at(3, None)]));
    assert!(!allowed(&[lock(), at(5, None), at(6, Some(1))]));
    assert!(!allowed(&[lock(), renewal(), at(5, None), at(6, Some(2))]));
}

#[test]
fn early_expiry_is_excused_only_by_two_wrong_clocks() {
    const SECOND: u64 = 1_000_000_000;
    let put = Call::Put { value: 1, ttl_ms: 60_000, after: None, expect: Expect::Absent };
    for error_us in [100_000_000, -100_000_000] {
        let mut history =
            history(&[(0, 1, put, written(1)), (SECOND, SECOND, Call::Get, reading(None))]);
        (history.rules.skew_us, history.clock_faults.are_outvoted) = (100_000_000, true);
        history.clock_faults.set(0, error_us);
        assert_eq!(check_key(&history, 0, STEPS_MAX), Verdict::Impossible(1));
        history.clock_faults.shift(1, error_us);
        assert_eq!(check_key(&history, 0, STEPS_MAX), Verdict::Linearizable);
    }
}

#[test]
fn concurrent_writes_need_one_agreed_order() {
    let two = [(0, 10, Call::put(1), written(1)), (0, 10, Call::put(2), written(2))];
    let then = |reads: &[(u64, ValueId)]| {
        let mut calls = two.to_vec();
        let reads = reads.iter().map(|(at, v)| (*at, *at, Call::Get, reading(Some(*v))));
        calls.extend(reads);
        allowed(&calls)
    };
    assert!(then(&[(11, 1), (12, 1)]));
    assert!(then(&[(11, 2), (12, 2)]));
    assert!(!then(&[(11, 1), (12, 2)]), "new, then old");
    assert!(then(&[(5, 1), (12, 2)]), "while both are under way");
    assert!(!then(&[(5, 1), (6, 2), (7, 1)]), "back and forth");
}

#[test]
fn unacknowledged_write_may_apply_late_once_or_never() {
    let lost = (0, 10, Call::put(1), Answer::Perhaps);
    let at = |at, value| (at, at, Call::Get, reading(value));
    assert!(allowed(&[lost.clone(), at(20, None)]));
    assert!(allowed(&[lost.clone(), at(20, None), at(30, Some(1))]));
    assert!(!allowed(&[lost.clone(), at(20, Some(1)), at(30, None)]));
    let two = (40, 50, Call::put(2), written(2));
    assert!(!allowed(&[lost, at(20, Some(1)), two, at(60, Some(1))]), "twice");
    let refused = (0, 10, Call::put(1), Answer::NotStarted);
    assert!(!allowed(&[refused, at(20, Some(1))]));
}

#[test]
fn deletes_and_conditions_are_checked() {
    let put = (0, 1, Call::put(1), written(1));
    let delete = Call::Delete { after: None, expect: Expect::Always };
    let gone = (2, 3, delete, written(2));
    assert!(allowed(&[put.clone(), gone.clone(), (4, 5, Call::Get, reading(None))]));
    assert!(!allowed(&[put.clone(), gone.clone(), (4, 5, Call::Get, reading(Some(1)))]));
    let old = cas(Expect::Version(version(1)), 3);
    assert!(allowed(&[put.clone(), (2, 3, old, written(3))]));
    assert!(!allowed(&[put.clone(), gone.clone(), (4, 5, old, written(3))]));
    assert!(allowed(&[put.clone(), gone, (4, 5, old, Answer::ConditionFalse)]));
    let absent = cas(Expect::Absent, 4);
    assert!(!allowed(&[put.clone(), (2, 3, absent, written(4))]));
    assert!(allowed(&[put.clone(), (2, 3, absent, Answer::ConditionFalse)]));
    assert!(!allowed(&[put, (2, 3, old, Answer::ConditionFalse)]));
    // Of two clients that expect the same value, one succeeds.
    let both = |other| {
        [(0, 10, cas(Expect::Absent, 1), written(1)), (0, 10, cas(Expect::Absent, 2), other)]
    };
    assert!(allowed(&both(Answer::ConditionFalse)));
    assert!(!allowed(&both(written(2))));
}

/// Two of three replicas can be force-removed at once, while the third has an older value.
#[test]
fn old_value_may_return_only_if_most_replicas_are_lost() {
    let calls = [
        (0, 1, Call::put(1), written(1)),
        (2, 3, Call::put(2), written(2)),
        (10, 11, Call::Get, reading(Some(1))),
    ];
    let judged_alone = |marks: &[Mark], more: &[(u64, u64, Call, Answer)]| {
        let mut history = history(&[&calls, more].concat());
        history.marks = marks.to_vec();
        check_key(&history, 0, STEPS_MAX) == Verdict::Linearizable
    };
    let lost = |node, at| Mark::DiskLost { node, at };
    assert!(!judged_alone(&[lost(0, 4), lost(1, 5)], &[]), "the loss was not accepted");
    assert!(judged_alone(&[lost(0, 4), Mark::RolledBack { node: 0, copied: 1, at: 5 }], &[]));
    let judged = |marks: &[Mark], more: &[_]| {
        judged_alone(&[marks, &[Mark::LossAccepted { at: 8 }]].concat(), more)
    };
    assert!(judged(&[lost(0, 4), lost(1, 5)], &[]));
    assert!(!judged(&[lost(0, 4)], &[]), "one of three");
    assert!(!judged(&[lost(0, 4), lost(0, 5)], &[]), "one of three, twice");
    assert!(!judged(&[lost(0, 4), Mark::Left { node: 1, at: 5 }], &[]), "its data has moved");
    assert!(!judged(&[lost(0, 4), Mark::Converged { at: 5 }, lost(1, 6)], &[]), "mended between");
    assert!(!judged(&[lost(0, 4), lost(1, 12)], &[]), "before the loss");
    let again = (12, 13, Call::Get, reading(Some(2)));
    assert!(!judged(&[lost(0, 4), lost(1, 5)], &[again]), "back and forth");
}

/// Concurrent clients on one variable; each operation takes effect at a moment between call and
/// reply.
fn simulate(seed: u64, clients: u64, operations: u64) -> History {
    let mut rng = Rng::new(seed);
    let mut moments: Vec<(u64, u64, u64, u64, Call)> = Vec::new();
    let mut next = 0;
    for client in 0..clients {
        let mut now = 0;
        for _ in 0..operations {
            let invoked = now + rng.between(1, 30);
            let moment = invoked + rng.between(0, 40);
            let returned = moment + rng.between(0, 40);
            now = returned;
            next += 1;
            let call = match rng.below(4) {
                0 | 1 => Call::Get,
                2 => Call::put(next),
                _ => cas(Expect::Absent, next),
            };
            moments.push((moment, client, invoked, returned, call));
        }
    }
    moments.sort_unstable_by_key(|it| (it.0, it.1));
    let mut value = None;
    let mut events = Vec::new();
    for (_, client, invoked, returned, call) in moments {
        let holds = call.expect() != Expect::Absent || value.is_none();
        let answer = match call {
            Call::Get => reading(value),
            Call::Put { .. } if rng.one_in(9) => Answer::NotStarted,
            Call::Put { value: new, .. } if holds => {
                value = Some(new);
                if rng.one_in(6) { Answer::Perhaps } else { written(new) }
            }
            _ => Answer::ConditionFalse,
        };
        let client = u32::try_from(client).unwrap();
        events.push(Event { client, key: 0, node: 0, invoked, returned, call, answer });
    }
    events.sort_by_key(|event| event.invoked);
    let mut history = History::new(Rules::of(Mode::Register));
    history.events = events;
    history
}

#[test]
fn histories_of_an_atomic_variable_are_all_allowed() {
    for seed in 0..150 {
        let history = simulate(seed, 6, 25);
        assert_eq!(check_key(&history, 0, STEPS_MAX), Verdict::Linearizable, "seed {seed}");
    }
}

#[test]
fn non_monotonic_read_is_caught() {
    let mut caught = 0;
    for seed in 0..100 {
        let mut history = simulate(seed, 4, 20);
        // The last read returns what an earlier one returned.
        let reads: Vec<usize> = history
            .readings()
            .filter(|(.., it)| !it.values.is_empty())
            .map(|(id, ..)| id)
            .collect();
        let (Some(first), Some(last)) = (reads.first(), reads.last()) else { continue };
        let old = history.events[*first].answer.clone();
        if old == history.events[*last].answer {
            continue;
        }
        history.events[*last].answer = old;
        caught += u32::from(!check(&history).is_empty());
    }
    assert!(caught > 80, "{caught}");
}

#[test]
fn search_is_abandoned_when_it_takes_too_long() {
    assert_eq!(check_key(&simulate(1, 6, 20), 0, 5), Verdict::Unknown);
}

#[test]
fn stale_read_is_caught_among_many_unknown_writes() {
    let unknown = |value: ValueId| match value % 4 {
        0 => Call::Delete { after: None, expect: Expect::Always },
        1 => cas(Expect::Absent, value),
        2 => cas(Expect::Version(version(value / 4 % 50)), value),
        _ => Call::put(value),
    };
    let mut calls: Vec<_> = (100..300).map(|it| (0, 1, unknown(it), Answer::Perhaps)).collect();
    calls.extend((1..50).map(|it| (2 * it, 2 * it + 1, Call::put(it), written(it))));
    assert!(allowed(&calls));
    calls.push((200, 201, Call::Get, reading(Some(48))));
    assert!(!allowed(&calls));
}

/// Tries every order.
fn has_order(rest: &[Operation], held: Held) -> bool {
    let horizon = rest.iter().map(|it| it.returned).min().unwrap_or(u64::MAX);
    horizon == u64::MAX
        || rest.iter().enumerate().filter(|(_, it)| it.invoked <= horizon).any(|(index, it)| {
            let others = [&rest[..index], &rest[index + 1..]].concat();
            it.step.apply(held).is_some_and(|held| has_order(&others, held))
        })
}

#[test]
fn search_agrees_with_trying_every_order() {
    let mut valid = 0;
    for seed in 0..5_000 {
        let mut rng = Rng::new(seed);
        let draw = |value: ValueId| {
            let earlier = rng.below(value);
            let expect =
                [Expect::Always, Expect::Absent, Expect::Version(version(earlier))][rng.index(3)];
            let answer = [written(value), Answer::ConditionFalse].get(rng.index(4)).cloned();
            let (call, answer) = match rng.below(4) {
                0 => (Call::Get, Some(reading(rng.one_in(2).then_some(earlier)))),
                1 => (Call::Delete { after: None, expect }, answer),
                _ => (cas(expect, value), answer),
            };
            (value, value + rng.below(4), call, answer.unwrap_or(Answer::Perhaps))
        };
        let calls: Vec<_> = (1..9).map(draw).collect();
        let expected = has_order(&operations(&history(&calls), 0), Some(None));
        assert_eq!(allowed(&calls), expected, "seed {seed}");
        valid += u32::from(expected);
    }
    assert!((500..4_500).contains(&valid), "{valid}");
}
