//! Scenarios for retries: pauses, classes of statuses, the budget and idempotency keys.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use annulus_wire::response::Failure;
use annulus_wire::{OnceId, Status, Version};

use crate::check::{Checked, Violation, ensure};
use crate::mock::Cluster;
use crate::mock::request::Request;
use crate::mock::store::{Answer, LOCKS, failure};
use crate::session::{Session, healthy};

/// For clocks that count whole milliseconds.
const ROUNDING: Duration = Duration::from_millis(2);

/// Refuses each key a number of times with a pause, and measures the pauses.
struct Throttle {
    failure: Failure<'static>,
    times: u32,
    /// For each key: how often and when it was last refused.
    refused: BTreeMap<Vec<u8>, (u32, Instant)>,
    shortest_pause: Duration,
}

impl Throttle {
    fn new(failure: Failure<'static>, times: u32) -> Throttle {
        Throttle { failure, times, refused: BTreeMap::new(), shortest_pause: Duration::MAX }
    }

    fn handle(&mut self, cluster: &mut Cluster, request: &Request) {
        cluster.answer_except(request, |entry| {
            let earlier = self.refused.remove(&entry.key);
            if let Some((_, time)) = earlier {
                self.shortest_pause = self.shortest_pause.min(request.arrived - time);
            }
            let count = earlier.map_or(0, |(count, _)| count);
            (count < self.times).then(|| {
                self.refused.insert(entry.key.clone(), (count + 1, Instant::now()));
                self.failure
            })
        });
    }

    fn check_pauses(&self, s: &mut Session<'_>) -> Checked {
        s.require("rule 27, wait for `retry_after_ms`");
        let (pause, required) = (self.shortest_pause, self.failure.retry_after_ms);
        ensure!(
            pause >= Duration::from_millis(required.into()) - ROUNDING,
            "a retry came after {pause:?} instead of {required} ms"
        );
        Ok(())
    }
}

fn sent_once(s: &Session<'_>, key: &str) -> Checked {
    let count = s.cluster.attempts(key).len();
    ensure!(count == 1, "the write of `{key}` was sent {count} times");
    Ok(())
}

pub(super) fn busy(s: &mut Session<'_>) -> Checked {
    s.require("rule 26, retry an attempt that was not started");
    let mut throttle = Throttle::new(failure(Status::BUSY).retry_after(150), 1);
    for (command, result) in [("put a 1", "ok"), ("get a", "value 1"), ("delete a", "ok")] {
        s.run(command, |cluster, request| throttle.handle(cluster, &request))?.is(result)?;
    }
    throttle.check_pauses(s)
}

pub(super) fn slow(s: &mut Session<'_>) -> Checked {
    s.require("rules 24 and 26, wait for the reply to a write");
    let call = s.begin("put a 1");
    let request = s.next_request()?;
    s.serve_for(Duration::from_millis(300), healthy)?;
    s.cluster.answer(&request);
    s.finish(call, healthy)?.is("ok")?;
    sent_once(s, "a")?;
    s.expect("get a", "value 1")
}

pub(super) fn unanswered(s: &mut Session<'_>) -> Checked {
    s.expect("put a 1", "ok")?;
    s.require("rules 26 and 30, report that a write without a reply may be applied");
    let (outcome, request) = s.time_out("put", " 1")?;
    outcome.is("perhaps")?;
    s.expect("get a", "value 1")?;
    sent_once(s, &String::from_utf8_lossy(&request.entries[0].key))
}

pub(super) fn statuses(s: &mut Session<'_>) -> Checked {
    let put = |s: &mut Session<'_>, status: u16| {
        s.run(&format!("put {status} 1"), |cluster, request| cluster.fail(&request, Status(status)))
    };
    s.require("rule 26, classify a status by its range, and do not resend after these");
    for (status, result) in [(64, "refused"), (90, "refused"), (128, "perhaps"), (200, "perhaps")] {
        put(s, status)?.is(result)?;
        sent_once(s, &status.to_string())?;
    }
    s.require("rule 26, classify a status by its range");
    put(s, 120)?.is("not-started")?;
    put(s, 99)?.is("not-started")?;
    if s.has_all_commands() {
        s.require("rules 26 and 28, retry within a budget of 10 for the whole client");
        let retries = s.cluster.attempts("120").len() + s.cluster.attempts("99").len() - 2;
        // A driver may count a HELLO or a PING as answered, and may round. On a slow host, each call can also have
        // two free retries.
        ensure!((9..=12 + 2 * 2).contains(&retries), "two calls were retried {retries} times");
        s.require("rule 28, refill the budget with answered requests");
        s.expect("load 10 20 10", "ok 0")?;
        let mut throttle = Throttle::new(failure(Status::BUSY), 1);
        s.run("put a 1", |cluster, request| throttle.handle(cluster, &request))?.is("ok")?;
    }
    Ok(())
}

pub(super) fn rate_limits(s: &mut Session<'_>) -> Checked {
    let mut throttle = Throttle::new(failure(Status::RATE_LIMITED).retry_after(20), 3);
    for (verb, result) in [("put", "ok"), ("put-many", "ok ok")] {
        s.require("rule 29, retry after RATE_LIMITED whatever the budget");
        // Together, the calls need far more retries than the budget holds.
        let calls: Vec<_> = (0..10).map(|index| s.begin(&format!("{verb} r{index} 1"))).collect();
        for call in calls {
            s.finish(call, |cluster, request| throttle.handle(cluster, &request))?.is(result)?;
        }
    }
    throttle.check_pauses(s)
}

/// The idempotency keys of all attempts on a key.
fn once_ids(s: &Session<'_>, key: &str) -> Vec<Option<OnceId>> {
    s.cluster.attempts(key).iter().map(|entry| entry.once).collect()
}

pub(super) fn idempotency_keys(s: &mut Session<'_>) -> Checked {
    s.require("rules 26 and 31, resend a linearizable write with the same idempotency key");
    for (command, key) in [("put a 1 ns=locks", "a"), ("delete b ns=locks", "b")] {
        let outcome = s.run(command, |cluster, request| match cluster.attempts(key).len() {
            1 => cluster.fail(&request, Status::MAY_BE_APPLIED),
            2 => cluster.links[request.link].close(),
            _ => cluster.answer(&request),
        });
        outcome?.is("ok")?;
        let ids = once_ids(s, key);
        ensure!(ids.iter().all(|id| id.is_some() && *id == ids[0]), "the attempts had {ids:?}");
    }
    s.require("rule 31, give concurrent writes different values of `client`");
    let mut calls = Vec::new();
    for index in 0..4 {
        calls.push((s.begin(&format!("put c{index} 1 ns=locks")), s.next_request()?));
    }
    let ids = calls.iter().filter_map(|(_, request)| request.entries.first()?.once);
    let clients: BTreeSet<u64> = ids.map(|id| id.client).collect();
    ensure!(clients.len() == calls.len(), "4 concurrent writes had the clients {clients:x?}");
    for (call, request) in calls {
        s.cluster.answer(&request);
        s.finish(call, healthy)?.is("ok")?;
    }
    s.require("rules 31 and 38, give the writes of a batch idempotency keys");
    s.expect("put-many d,e,e 1,2,3 ns=locks", "ok ok ok ok")?;
    ensure!(once_ids(s, "d")[0].is_some(), "the entry for `d` had no idempotency key");
    let ids = once_ids(s, "e");
    ensure!(ids[0].is_none() || ids[0] != ids[1], "two writes of `e` shared {:?}", ids[0]);

    s.require("rule 31, take `number` from the server's clock, and increase it");
    let (mut numbers, now) = (BTreeMap::new(), s.cluster.wall_us());
    for key in ["a", "b", "c0", "c1", "c2", "c3", "d"] {
        let id = once_ids(s, key)[0].ok_or_else(|| Violation::new("a write had no key"))?;
        ensure!(id.number.abs_diff(now) < 120_000_000, "{id:?} was sent at {now} µs");
        let previous = numbers.insert(id.client, id.number);
        ensure!(previous < Some(id.number), "{id:?} came after the number {previous:?}");
    }

    s.require("rule 32, resend without the idempotency key after OLD_ID");
    let outcome = s.run("put f 1 ns=locks", |cluster, request| {
        cluster.answer_except(&request, |entry| entry.once.map(|_| failure(Status::OLD_ID)));
    });
    outcome?.is("ok")
}

pub(super) fn unknown_outcomes(s: &mut Session<'_>) -> Checked {
    let version = s.cluster.store.set(LOCKS, b"a", Some(b"1"));
    let other = Version { dot: Default::default(), ..s.cluster.store.tick() };
    let condition_false = Answer::written(Status::CONDITION_FALSE, other);
    let if_version = format!(" if={version}");
    let cases = [
        (
            "rules 30 and 32, stop at OLD_ID after an unknown outcome",
            "",
            Status::OLD_ID.into(),
            "perhaps",
        ),
        (
            "rule 30, let no refusal hide an unknown outcome",
            "",
            Status::BAD_REQUEST.into(),
            "perhaps",
        ),
        (
            "rule 30, distrust a false IF_ABSENT after an unknown outcome",
            " if=absent",
            condition_false.clone(),
            "perhaps",
        ),
        (
            "rule 30, trust a false IF_VERSION after an unknown outcome",
            &if_version,
            condition_false,
            "condition-false",
        ),
    ];
    for (rule, option, answer, result) in cases {
        s.require(rule);
        let mut count = 0;
        let outcome = s.run(&format!("write a 2 ns=locks{option}"), |cluster, request| {
            count += 1;
            match count {
                1 => cluster.fail(&request, Status::MAY_BE_APPLIED),
                _ => cluster.reply(&request, &answer),
            }
        });
        outcome?.is(result)?;
        ensure!(count == 2, "the write was sent {count} times instead of twice");
    }
    Ok(())
}
