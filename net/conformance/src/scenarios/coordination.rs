//! Scenarios for counters, watches and locks, on a single node that offers ADD and WATCH.
//!
//! The node ends every wait at once, as the protocol allows. Its keys never expire.

use std::rc::Rc;
use std::time::{Duration, Instant};

use annulus_wire::hello::{FEATURE_ADD, FEATURE_WATCH};
use annulus_wire::{Condition, Opcode, Status, Ttl, Version};

use crate::check::{Checked, Violation, encode, ensure, quoted};
use crate::mock::Cluster;
use crate::mock::request::{Entry, Request};
use crate::mock::store::{Answer, LOCKS};
use crate::session::{Session, healthy};

/// How long a driver has to make a mistake.
const HOLD: Duration = Duration::from_millis(200);
/// Such a lock needs no renewal during a scenario.
const LONG_TTL_MS: u64 = 3_600_000;

fn puts<'a>(cluster: &'a Cluster, key: &str) -> Vec<&'a Entry> {
    cluster.attempts(key).into_iter().filter(|it| it.verb == Opcode::Put).collect()
}

fn stored(s: &mut Session<'_>, key: &str) -> Option<Vec<u8>> {
    s.cluster.store.record(LOCKS, key.as_bytes()).siblings.first().map(|it| it.value.clone())
}

/// Gives a lock the version that a renewal with a lost reply would leave.
fn renew_unnoticed(s: &mut Session<'_>, key: &str) -> Version {
    let value = stored(s, key);
    s.cluster.store.set(LOCKS, key.as_bytes(), value.as_deref())
}

fn lease(ttl_ms: u64) -> Duration {
    Duration::from_millis(ttl_ms * 9 / 10 - 500)
}

pub(super) fn modes(s: &mut Session<'_>) -> Checked {
    s.require("rule 52, report the mode");
    for (name, mode) in [("default", "lww"), ("carts", "siblings"), ("locks", "linearizable")] {
        s.expect(&format!("mode ns={name}"), &format!("ok {mode}"))?;
    }
    s.require("rule 52, refuse add, watch and lock outside linearizable namespaces");
    for command in ["add a 1", "watch a 1", "lock a", "lock a ns=carts"] {
        s.expect(command, "refused")?;
    }
    ensure!(puts(&s.cluster, "a").is_empty(), "a refused call has sent a PUT");
    Ok(())
}

pub(super) fn turns(s: &mut Session<'_>) -> Checked {
    s.require("rule 35, let the updates of one key take turns");
    let (calls, mut held) =
        ([(); 8].map(|()| s.begin("append a x ns=locks timeout=60000")), Vec::new());
    held.push(s.next_request()?);
    s.serve_for(HOLD, |_, request| held.push(request))?;
    for request in &held {
        s.cluster.answer(request);
    }
    calls.into_iter().try_for_each(|call| s.finish(call, healthy).map(drop))?;
    // Later, a slow host can make a function run for so long that its turn passes on.
    ensure!(held.len() == 1, "{} updates read the key at the same time", held.len());
    s.expect("get a ns=locks", "value xxxxxxxx")
}

pub(super) fn increments(s: &mut Session<'_>) -> Checked {
    s.expect("add a -5 ns=locks ttl=9000", "ok -5")?;
    ensure!(
        puts(&s.cluster, "a").iter().all(|it| it.ttl == Ttl::Millis(9000)),
        "ADD lacked its TTL"
    );
    s.expect(&format!("add a {} ns=locks", i64::MAX), &format!("ok {}", i64::MAX - 5))?;
    s.expect("add a 6 ns=locks", "refused")?;
    s.cluster.store.set(LOCKS, b"a", Some(b"text"));
    s.expect("add a 1 ns=locks", "refused")?;

    s.require("rules 26 and 53, resend an ADD only if it was not started");
    let invalid_sum = Answer::written(Status::OK, s.cluster.store.tick());
    for (answer, result) in [
        (Status::BUSY.into(), "ok 1"),
        (Status::MAY_BE_APPLIED.into(), "perhaps"),
        (invalid_sum, "perhaps"),
    ] {
        let (command, mut first) = (format!("add {} 1 ns=locks", s.new_key()), Some(answer));
        let outcome = s.run(&command, |cluster, request| match first.take() {
            Some(answer) => cluster.reply(&request, &answer),
            None => cluster.answer(&request),
        });
        outcome?.is(result)?;
    }
    s.expect("get ready", "absent")
}

pub(super) fn watches(s: &mut Session<'_>) -> Checked {
    s.require("rule 54, deliver each new state once, and retry until a refusal");
    let (mut sent, mut versions) = (Vec::new(), Vec::new());
    let outcome = s.run("watch a 4 ns=locks", |cluster, request| {
        if let Some(watch) = request.watch() {
            sent.push(watch.version == versions.last().copied());
            match sent.len() {
                2 | 7 => versions.push(cluster.store.set(LOCKS, b"a", Some(b"1"))),
                4 => return cluster.fail(&request, Status::UNAVAILABLE),
                5 => return cluster.fail(&request, Status::MAY_BE_APPLIED),
                6 => return cluster.close_all(),
                8 => _ = cluster.store.set(LOCKS, b"a", None),
                _ => {}
            }
        }
        cluster.answer(&request);
    });
    outcome?.is("ok absent value,1 value,1 absent")?;
    ensure!(!sent.contains(&false), "a WATCH lacked the version of the last state");

    s.require("rule 54, poll after UNSUPPORTED, and end after any other refusal");
    for (status, result) in
        [(Status::UNSUPPORTED, "ok absent value,1"), (Status::DENIED, "refused")]
    {
        let command = format!("watch {} 2 ns=locks", s.new_key());
        let outcome = s.run(&command, |cluster, request| match request.watch() {
            Some(watch) => {
                cluster.store.set(LOCKS, watch.key, Some(b"1"));
                cluster.fail(&request, status);
            }
            None => cluster.answer(&request),
        });
        outcome?.is(result)?;
    }
    Ok(())
}

pub(super) fn locks(s: &mut Session<'_>) -> Checked {
    let command = format!("lock a ns=locks ttl={LONG_TTL_MS}");
    s.require("rule 56, do not write while the key has another value");
    s.cluster.store.set(LOCKS, b"a", Some(b""));
    s.expect(&format!("{command} wait=0"), "condition-false")?;
    s.expect(&format!("{command} wait=150"), "condition-false")?;
    let call = s.begin(&format!("{command} owner=db%201"));
    s.serve_for(HOLD, healthy)?;
    ensure!(puts(&s.cluster, "a").is_empty(), "a waiter has sent a PUT");

    s.require("rule 56, acquire with IF_ABSENT, and return the timestamp as the token");
    s.cluster.store.set(LOCKS, b"a", None);
    let token = |s: &mut Session<'_>| {
        format!("ok {}", s.cluster.store.record(LOCKS, b"a").version.timestamp.0)
    };
    s.finish(call, healthy)?.is(&token(s))?;
    for Entry { condition, ttl, .. } in puts(&s.cluster, "a") {
        let expected = (Condition::IfAbsent, Ttl::Millis(LONG_TTL_MS));
        ensure!((*condition, *ttl) == expected, "PUT had {condition:?} and {ttl:?}");
    }
    s.expect("held a ns=locks", "ok yes")?;

    s.require("rule 55, store 32 random digits and the owner, for at least 2 s");
    let value = stored(s, "a").unwrap_or_default();
    let id = value.strip_suffix(b" db 1").unwrap_or_default();
    let is_valid = id.len() == 32 && id.iter().all(|it| b"0123456789abcdef".contains(it));
    ensure!(is_valid, "the value was {}", quoted(&encode(&value)));
    s.expect(&format!("{command} owner=db%201 wait=0"), "condition-false")?;
    s.expect("lock b ns=locks ttl=1999", "refused")?;

    s.require("rule 57, release a lock whose version has changed");
    renew_unnoticed(s, "a");
    s.expect("unlock a ns=locks", "ok")?;
    s.expect("held a ns=locks", "ok no")?;
    ensure!(stored(s, "a").is_none(), "the key remains");

    s.require("rule 56, recognize the value of an uncertain attempt");
    let mut failures = [Status::MAY_BE_APPLIED].into_iter();
    let outcome = s.run(&command, |cluster, request| {
        let answer = cluster.execute(&request);
        match request.entries.iter().any(|it| it.condition == Condition::IfAbsent) {
            true => cluster.fail(&request, failures.next().unwrap_or(Status::OLD_ID)),
            false => cluster.reply(&request, &answer),
        }
    });
    outcome?.is(&token(s))?;

    s.require("rule 57, do not delete the value of another holder");
    s.cluster.store.set(LOCKS, b"a", Some(b"other"));
    s.expect("unlock a ns=locks", "ok")?;
    s.expect("get a ns=locks", "value other")
}

pub(super) fn renewals(s: &mut Session<'_>) -> Checked {
    s.require("rule 57, renew a lock, also if its version has changed");
    // A slow host can lose a short lease.
    for ttl_ms in [2000, 6000, 20_000] {
        let key = s.new_key();
        let held = format!("held {key} ns=locks");
        s.run(&format!("lock {key} ns=locks ttl={ttl_ms}"), healthy)?.words()?;
        let version = renew_unnoticed(s, &key);
        s.serve_for(lease(ttl_ms), healthy)?;
        if s.run(&held, healthy)?.result != "ok yes" {
            continue;
        }
        let is_renewal = |it: &Entry| {
            it.condition == Condition::IfVersion(version) && it.ttl == Ttl::Millis(ttl_ms)
        };
        ensure!(
            puts(&s.cluster, &key).into_iter().any(is_renewal),
            "no PUT had the version and the TTL"
        );

        s.require("rule 58, lose a lock whose value is gone");
        s.cluster.store.set(LOCKS, key.as_bytes(), Some(b"other"));
        s.eventually(lease(ttl_ms), |s| Ok(s.run(&held, healthy)?.is("ok no")))?;
        return s.expect(&format!("get {key} ns=locks"), "value other");
    }
    Err(Violation::new("no lock has outlasted its first lease"))
}

pub(super) fn leases(s: &mut Session<'_>) -> Checked {
    s.require("rules 55 and 58, count the lease from before the PUT, and never revoke its end");
    let call = s.begin("lock c ns=locks ttl=2000");
    let mut put = s.next_request()?;
    while put.opcode != Opcode::Put || !put.has_key("c") {
        s.cluster.answer(&put);
        put = s.next_request()?;
    }
    s.serve_for(HOLD, healthy)?;
    s.cluster.answer(&put);
    s.finish(call, healthy)?.words()?;
    let granted = s.cluster.seen.last().map_or(put.arrived, |it| it.arrived);

    let mut renewals = Vec::new();
    let mut withhold = |_: &mut Cluster, request: Rc<Request>| renewals.push(request);
    s.serve_for((granted + lease(2000)).saturating_duration_since(Instant::now()), &mut withhold)?;
    s.run("held c ns=locks", withhold)?.is("ok no")?;
    for request in &renewals {
        s.cluster.answer(request);
    }
    s.serve_for(HOLD / 2, healthy)?;
    s.expect("held c ns=locks", "ok no")?;
    s.expect("unlock c ns=locks", "ok")
}

pub(super) fn older_server(s: &mut Session<'_>) -> Checked {
    s.cluster.welcome.features &= !(FEATURE_ADD | FEATURE_WATCH);
    s.cluster.close_all();
    s.expect("get ready", "absent")?;
    s.require("rules 53 and 54, refuse add and poll if the server lacks the features");
    s.expect("add a 1 ns=locks", "refused")?;
    let outcome = s.run("watch d 2 ns=locks", |cluster, request| {
        cluster.answer(&request);
        if request.has_key("d") {
            cluster.store.set(LOCKS, b"d", Some(b"1"));
        }
    });
    outcome?.is("ok absent value,1")
}
