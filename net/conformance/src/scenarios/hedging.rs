//! Scenarios for the feature HEDGE, on two nodes that are both replicas of every key.
//!
//! The nodes withhold replies but answer PING, so only a hedge brings a second attempt. On a slow host, any call can have
//! further attempts, either node can receive the first one, and attempts can arrive out of order.

use std::rc::Rc;
use std::time::{Duration, Instant};

use annulus_model::Timestamp;
use annulus_wire::fields::TimestampBounds;
use annulus_wire::{OperationFlags, Status, Version};

use crate::check::{Checked, Violation, ensure, quoted};
use crate::mock::Cluster;
use crate::mock::request::{Entry, NO_CAP, Request};
use crate::mock::store::{Answer, DEFAULT, failure};
use crate::session::{Call, Outcome, Session, healthy};

/// How long a driver has to make a mistake.
const HOLD: Duration = Duration::from_millis(150);
/// A floor cannot have lapsed within this time.
const FLOOR_LIFETIME_MIN: Duration = Duration::from_millis(1900);
/// The answered calls that earn one hedge.
const CALLS_PER_HEDGE: u32 = 50;

/// A call with at least two unanswered attempts.
struct Race {
    call: Call,
    key: String,
    /// The earliest attempt that has arrived, as far as flags and caps show.
    first: Rc<Request>,
    later: Vec<Rc<Request>>,
}

fn concerns(request: &Request, key: &str) -> bool {
    let group = request.scan().and_then(|scan| scan.selection()).map(|it| it.group);
    request.has_key(key) || group == Some(key.as_bytes())
}

/// Withholds the replies for one key.
fn hold(s: &mut Session<'_>, time: Duration, key: &str, held: &mut Vec<Rc<Request>>) -> Checked {
    s.serve_for(time, |cluster, request| match concerns(&request, key) {
        true => held.push(request),
        false => cluster.answer(&request),
    })
}

fn is_repeated(entry: &Entry) -> bool {
    entry.flags.has(OperationFlags::REPEATED)
}

fn bounds(entry: &Entry) -> TimestampBounds {
    entry.bounds.unwrap_or(TimestampBounds { floor: Timestamp(0), cap: NO_CAP })
}

impl Race {
    /// Starts a command with a new key in place of `KEY`. A slow host can lengthen the delay and empty the budget, so a
    /// call without a hedge is followed by one that waits longer.
    fn start(s: &mut Session<'_>, command: &str) -> Checked<Race> {
        s.require("rule 44, hedge a repeatable request whose reply is late");
        for seconds in [1, 3, 9, 20] {
            s.cluster.reset();
            let (key, mut held) = (s.new_key(), Vec::new());
            let call = s.begin(&command.replace("KEY", &key));
            let end = Instant::now() + Duration::from_secs(seconds);
            while held.len() < 2 && Instant::now() < end {
                hold(s, Duration::from_millis(5), &key, &mut held)?;
            }
            if held.len() >= 2 {
                held.sort_by_key(|it| {
                    it.entries.first().map(|it| (is_repeated(it), bounds(it).cap))
                });
                return Ok(Race { call, key, first: held.remove(0), later: held });
            }
            if let Some(request) = held.pop() {
                s.cluster.answer(&request);
            }
            s.finish(call, healthy)?;
            (0..CALLS_PER_HEDGE).try_for_each(|_| s.expect("get other", "absent"))?;
        }
        Err(Violation::new(format!("{} had no second attempt", quoted(command))))
    }

    /// Replies to the first attempt, and lets the driver react while the others are unanswered.
    fn reply_to_first(&mut self, s: &mut Session<'_>, answer: &Answer) -> Checked {
        s.cluster.reply(&self.first, answer);
        hold(s, HOLD, &self.key, &mut self.later)
    }

    /// Replies to all attempts but the first.
    fn finish(
        &self,
        s: &mut Session<'_>,
        answer: impl Fn(&mut Cluster, &Request) -> Answer,
    ) -> Checked<Outcome> {
        let handle = |cluster: &mut Cluster, request: Rc<Request>| {
            let answer = match concerns(&request, &self.key) {
                true => answer(cluster, &request),
                false => cluster.execute(&request),
            };
            cluster.reply(&request, &answer);
        };
        for request in &self.later {
            handle(&mut s.cluster, Rc::clone(request));
        }
        s.finish(self.call, handle)
    }

    fn check_same_id(&self, s: &Session<'_>) -> Checked {
        let ids: Vec<_> = s.cluster.attempts(&self.key).iter().map(|it| it.once).collect();
        ensure!(ids.iter().all(|id| id.is_some() && *id == ids[0]), "the attempts had {ids:?}");
        Ok(())
    }
}

pub(super) fn reads(s: &mut Session<'_>) -> Checked {
    for (command, result) in
        [("get KEY", "absent"), ("get-many KEY", "ok absent"), ("range KEY ns=chat", "ok")]
    {
        Race::start(s, command)?.finish(s, Cluster::execute)?.is(result)?;
    }
    Ok(())
}

pub(super) fn linearizable_writes(s: &mut Session<'_>) -> Checked {
    for (command, result) in [
        ("put KEY 1 ns=locks", "ok"),
        ("delete KEY ns=locks", "ok"),
        ("put-many KEY 1 ns=locks", "ok ok"),
    ] {
        let race = Race::start(s, command)?;
        s.require("rules 31 and 48, hedge with the same idempotency key and REPEATED");
        race.check_same_id(s)?;
        ensure!(is_repeated(&race.later[0].entries[0]), "two attempts lacked REPEATED");
        race.finish(s, Cluster::execute)?.is(result)?;
    }
    let mut race = Race::start(s, "put KEY 1 ns=locks")?;
    s.require("rule 32, keep the idempotency key after OLD_ID while another attempt is unanswered");
    race.reply_to_first(s, &Status::OLD_ID.into())?;
    // The driver may have regarded the other node as down.
    race.finish(s, Cluster::execute)?.is_one_of(&["ok", "perhaps"])?;
    race.check_same_id(s)
}

pub(super) fn conditions(s: &mut Session<'_>) -> Checked {
    const COMMAND: &str = "write KEY 1 ns=locks if=absent";
    let is_false = Answer::written(Status::CONDITION_FALSE, s.cluster.store.tick());

    let mut race = Race::start(s, COMMAND)?;
    s.require("rule 48, distrust a false IF_ABSENT without REPEATED after a hedge");
    if !is_repeated(&race.first.entries[0]) {
        race.reply_to_first(s, &is_false)?;
    }
    race.finish(s, Cluster::execute)?.words()?;

    let race = Race::start(s, COMMAND)?;
    s.require("rule 48, trust a false IF_ABSENT with REPEATED");
    race.finish(s, |_, _| is_false.clone())?.is("condition-false")?;

    let race = Race::start(s, COMMAND)?;
    s.require("rule 48, start again with a number above the fence");
    let number = |request: &Request| request.entries[0].once.map_or(0, |id| id.number);
    let fence = number(&race.first).saturating_add(200_000);
    let outcome = race.finish(s, |cluster, request| match number(request) {
        new if new > fence => cluster.execute(request),
        old if old == number(&race.first) => failure(Status::OLD_ID).detail(fence).into(),
        _ => Status::BAD_REQUEST.into(),
    });
    outcome?.words().map(drop)
}

/// Runs a write whose reply is late, and returns its key and its only attempt.
fn write_once(s: &mut Session<'_>, command: &str) -> Checked<(String, Rc<Request>)> {
    s.require("rules 26 and 44, do not hedge an unrepeatable write");
    let (key, mut held) = (s.new_key(), Vec::new());
    let call = s.begin(&command.replace("KEY", &key));
    let mut request = s.next_request()?;
    while !request.has_key(&key) {
        s.cluster.answer(&request);
        request = s.next_request()?;
    }
    hold(s, HOLD, &key, &mut held)?;
    ensure!(held.is_empty(), "{} was sent {} times", quoted(command), 1 + held.len());
    s.require("rules 50 and 51, send bounds only in lww mode, and no cap with a condition");
    s.cluster.answer(&request);
    s.finish(call, healthy)?.words()?;
    Ok((key, request))
}

/// Writes the key again, and checks the floors of the attempts that `needs_floor` selects. The driver has learned
/// `expected` after `since`.
fn check_floor(
    s: &mut Session<'_>,
    key: &str,
    expected: Timestamp,
    since: Instant,
    needs_floor: impl Fn(&Request) -> bool,
) -> Checked {
    s.expect(&format!("put {key} next"), "ok")?;
    let is_timely = |request: &Request| request.arrived < since + FLOOR_LIFETIME_MIN;
    for request in
        s.cluster.seen.iter().filter(|it| it.has_key(key) && is_timely(it) && needs_floor(it))
    {
        let entry = &request.entries[0];
        let (floor, expected) = (bounds(entry).floor.0, expected.0);
        ensure!(
            entry.value != b"next" || floor >= expected,
            "the next write had the floor {floor:x}, which is below {expected:x}"
        );
    }
    Ok(())
}

pub(super) fn unrepeatable_writes(s: &mut Session<'_>) -> Checked {
    let since = Instant::now();
    let (key, first) = write_once(s, "put KEY 1")?;
    s.require("rule 50, send the floor when slowness moves a write to another replica");
    let timestamp = s.cluster.store.record(DEFAULT, key.as_bytes()).version.timestamp;
    check_floor(s, &key, timestamp, since, |request| request.node != first.node)?;
    write_once(s, "put KEY 1 ns=carts").map(drop)
}

pub(super) fn repeated_writes(s: &mut Session<'_>) -> Checked {
    s.expect("put a 1", "ok")?;
    if s.cluster.attempts("a").iter().all(|it| bounds(it).cap == NO_CAP) {
        s.exemption = Some("the driver does not repeat lww writes");
        return Ok(());
    }
    let cap = |request: &Request| bounds(&request.entries[0]).cap;
    let version = |request: &Request| Version { timestamp: cap(request), ..Version::default() };
    let acknowledge = |request: &Request| Answer::written(Status::OK, version(request));

    let mut race = Race::start(s, "write KEY 1")?;
    s.require("rule 51, give each attempt a cap, and the earlier caps as its floor");
    let (first, second) = (bounds(&race.first.entries[0]), bounds(&race.later[0].entries[0]));
    ensure!(second.cap != NO_CAP && second.floor >= first.cap, "{second:?} followed {first:?}");
    s.require("rule 51, accept an OK only if all later attempts were refused");
    let since = Instant::now();
    race.reply_to_first(s, &acknowledge(&race.first))?;
    let outcome = race.finish(s, |_, request| acknowledge(request))?;
    let attempts = s.cluster.seen.iter().filter(|it| it.has_key(&race.key));
    let last = attempts.map(|it| version(it)).max().unwrap_or_default();
    if outcome.words()?.first() != Some(&last.to_string().as_str()) {
        return Err(outcome.instead_of(&format!("the version {last} of its last attempt")));
    }
    s.require("rule 50, raise the floor to an acknowledged timestamp");
    check_floor(s, &race.key, last.timestamp, since, |_| true)?;

    s.require("rule 50, raise the floor to the last cap after an unknown outcome");
    let since = Instant::now();
    let (outcome, request) = s.time_out("put", " 1")?;
    outcome.is("perhaps")?;
    check_floor(
        s,
        &String::from_utf8_lossy(&request.entries[0].key),
        cap(&request),
        since,
        |_| true,
    )?;

    s.require("rule 51, resend with a higher cap after PAST_CAP");
    s.cluster.reset();
    let now = s.cluster.store.tick().timestamp;
    s.cluster.store.advance_to(Timestamp(now.0.saturating_add(250_000 << 12)));
    s.expect("put-many b,c 1,2", "ok ok ok")?;

    write_once(s, "write KEY 1 if=absent")?;
    write_once(s, "put KEY 1 ns=carts").map(drop)
}
