//! Converts the exchanges of a run to histories, runs the checkers, and names the drivers in each violation.
//!
//! Invariant: sound, like the checkers. Many results contain no versions. The version of such a write is taken from any
//! other result, or else invented: outside last-write-wins, the checkers use versions only to identify writes.

use std::collections::{BTreeMap, BTreeSet};

use annulus_engine::model::timestamp::EPOCH_UNIX_MICROS;
use annulus_engine::model::{Dot, Instant, OriginId, Timestamp};
use annulus_net::wire::fields::Version;
use annulus_node::ConnectionKey;
use annulus_tests::checker::feed::Checkpoint;
use annulus_tests::checker::register::{STEPS_MAX, Verdict};
use annulus_tests::checker::{self, Violation};
use annulus_tests::history::{
    Answer, Call, Event, EventId, Expect, History, Mode, Rules, Seen, ValueId,
};
use annulus_tests::redis_history::{self, Key, Operation, Outcome};

use crate::command::{Command, Namespace};
use crate::reply::{Entry, Exchange, Failure};

/// Exchanges that are printed before a violation, besides those that it names.
const EXCHANGES_SHOWN: usize = 25;

/// A violation.
#[derive(Debug)]
pub(crate) struct Finding {
    /// The driver that observed it, and those whose writes it concerns.
    pub(crate) drivers: BTreeSet<usize>,
    /// The description, and the history of the key.
    pub(crate) text: String,
}

#[derive(Debug, Default)]
pub(crate) struct Report {
    pub(crate) findings: Vec<Finding>,
    pub(crate) registers: usize,
    /// Registers for which the search ended without a verdict.
    pub(crate) registers_undecided: usize,
}

/// `names` are those of the drivers, and the times of the exchanges count from `zero_unix_us`.
pub(crate) fn check(exchanges: &[Exchange], names: &[String], zero_unix_us: u64) -> Report {
    let mut report = Report::default();
    for (namespace, mode) in [
        (Namespace::Registers, Mode::Register),
        (Namespace::Lists, Mode::Register),
        (Namespace::Lww, Mode::Lww),
        (Namespace::Siblings, Mode::Siblings),
        (Namespace::Items, Mode::Siblings),
    ] {
        let wall_at_zero_us = zero_unix_us.saturating_sub(EPOCH_UNIX_MICROS);
        let events =
            Events::new(exchanges, namespace, Rules { wall_at_zero_us, ..Rules::of(mode) });
        let mut found = match namespace {
            Namespace::Registers => events.check_registers(&mut report),
            Namespace::Lists => events.check_lists(),
            _ => checker::check(&events.history),
        };
        if namespace == Namespace::Lww {
            found.extend((0..names.len()).flat_map(|driver| events.check_feed(driver)));
        }
        report.findings.extend(found.iter().map(|it| events.explain(it, names)));
    }
    report
}

/// The history of one namespace.
struct Events<'e> {
    exchanges: &'e [Exchange],
    namespace: Namespace,
    history: History,
    /// By event: the index of its exchange.
    sources: Vec<usize>,
    /// By value: the event that writes it.
    puts: BTreeMap<ValueId, EventId>,
}

impl<'e> Events<'e> {
    fn new(exchanges: &'e [Exchange], namespace: Namespace, rules: Rules) -> Events<'e> {
        let (history, sources, puts) = (History::new(rules), Vec::new(), BTreeMap::new());
        let mut events = Events { exchanges, namespace, history, sources, puts };
        for (index, exchange) in exchanges.iter().enumerate() {
            if exchange.namespace != namespace {
                continue;
            }
            for entry in &exchange.reply.entries {
                if let (Command::DeleteRange { .. }, None) =
                    (&exchange.command, exchange.reply.failure)
                {
                    events.push_required_deletes(index, entry);
                }
                let mut entry = entry.clone();
                if let Call::Put { after, .. } | Call::Delete { after, .. } = &mut entry.call {
                    *after = after.map(|read| events.first_event(read));
                }
                events.push(index, entry);
            }
            if let Command::Feed { .. } = exchange.command {
                // Gives the violations of the feed an event, also if the feed has no records.
                events.push(index, Entry { key: 0, call: Call::Get, answer: Answer::NotStarted });
            }
        }
        events.complete_versions();
        events
    }

    fn push(&mut self, index: usize, Entry { key, call, answer }: Entry) {
        // The checkers add to times, so an exchange without a result ends in a distant but finite future.
        let Exchange { sent_ns: invoked, replied_ns, .. } = self.exchanges[index];
        let returned = replied_ns.min(u64::MAX / 2);
        let event = Event { client: 0, key, node: 0, invoked, returned, call, answer };
        let id = self.history.push(event);
        self.sources.push(index);
        if let Call::Put { value, .. } = call {
            self.puts.insert(value, id);
        }
    }

    fn first_event(&self, exchange: usize) -> EventId {
        self.sources.partition_point(|source| *source < exchange)
    }

    /// To the checkers, a delete without a context may remove values. A range delete also must remove those that were
    /// acknowledged before it began, as if it had their contexts. The exception is an item that its read may not list,
    /// because another delete has reached a single replica.
    fn push_required_deletes(&mut self, index: usize, entry: &Entry) {
        let range = &self.exchanges[index];
        let is_unsettled = |other: &Exchange| {
            let is_delete =
                |it: &Entry| it.key == entry.key && matches!(it.call, Call::Delete { .. });
            (other.replied_ns >= range.sent_ns || other.reply.failure.is_some())
                && other.namespace == self.namespace
                && other.reply.entries.iter().any(is_delete)
        };
        let later =
            self.exchanges[index + 1..].iter().take_while(|it| it.sent_ns <= range.replied_ns);
        if self.exchanges[..index].iter().chain(later).any(is_unsettled) {
            return;
        }
        let is_required = |id: &EventId| {
            let put = &self.history.events[*id];
            put.key == entry.key && put.receipt().is_some() && put.returned < range.sent_ns
        };
        for put in self.puts.values().copied().filter(is_required).collect::<Vec<_>>() {
            let call = Call::Delete { after: Some(put), expect: Expect::Always };
            self.push(index, Entry { call, ..entry.clone() });
        }
    }

    fn complete_versions(&mut self) {
        let mut known = BTreeMap::new();
        for event in &self.history.events {
            let written = match (event.call, event.receipt()) {
                (Call::Put { value, .. }, Some(receipt)) => Some((value, receipt.version)),
                _ => None,
            };
            let read = values(event).map(|seen| (seen.value, seen.version));
            known.extend(read.chain(written).filter(|(_, version)| !version.is_none()));
        }
        for id in 0..self.history.events.len() {
            let version_of = |value| {
                let put = self.puts.get(&value).copied().unwrap_or(id);
                known.get(&value).copied().unwrap_or(invented_version(put))
            };
            // With last-write-wins, a write without a known version has no place in the order.
            let is_unordered = self.history.rules.mode == Mode::Lww
                && values(&self.history.events[id]).any(|seen| {
                    let put = self.puts.get(&seen.value).map(|put| &self.history.events[*put]);
                    !known.contains_key(&seen.value) && put.is_some_and(Event::may_have_written)
                });
            let event = &mut self.history.events[id];
            match (&mut event.answer, event.call) {
                (answer, _) if is_unordered => *answer = Answer::NotStarted,
                (Answer::Values(reading), _) => {
                    for seen in reading.values.iter_mut().filter(|it| it.version.is_none()) {
                        seen.version = version_of(seen.value);
                    }
                }
                (Answer::Written(receipt), Call::Put { value, .. })
                    if receipt.version.is_none() =>
                {
                    receipt.version = version_of(value);
                }
                (Answer::Written(receipt), _) if receipt.version.is_none() => {
                    receipt.version = invented_version(id);
                }
                _ => {}
            }
        }
    }

    fn check_registers(&self, report: &mut Report) -> Vec<Violation> {
        let mut found = checker::origin::check(&self.history);
        for key in self.history.events.iter().map(|it| it.key).collect::<BTreeSet<_>>() {
            report.registers += 1;
            match checker::register::check_key(&self.history, key, STEPS_MAX) {
                Verdict::Linearizable => {}
                Verdict::Unknown => report.registers_undecided += 1,
                Verdict::Impossible(event) => {
                    let what = "no order of the calls explains this result".to_owned();
                    found.push(Violation { checker: "register", key, event: Some(event), what });
                }
            }
        }
        found.extend(self.check_order_within_commands());
        found
    }

    /// The register checker regards the puts of one command as concurrent, but those on one key take effect in order.
    fn check_order_within_commands(&self) -> Vec<Violation> {
        let mut found = Vec::new();
        for (id, read, reading) in self.history.readings() {
            let Some(&put) = reading.winner().and_then(|it| self.puts.get(&it.value)) else {
                continue;
            };
            let is_settled = |id: &EventId| {
                let event = &self.history.events[*id];
                event.key == read.key && event.receipt().is_some() && event.returned < read.invoked
            };
            let mut later = put + 1..self.first_event(self.sources[put] + 1);
            if let Some(next) = later.find(is_settled).filter(|_| is_settled(&put)) {
                let what = format!("event {put} has taken effect after event {next}");
                found.push(Violation { checker: "order", key: read.key, event: Some(id), what });
            }
        }
        found
    }

    /// A list is a Redis string that grows by `APPEND`. Each event is a call, so a tag is an event's ID.
    fn check_lists(&self) -> Vec<Violation> {
        let call = |(id, event): (EventId, &Event)| {
            let reply = &self.exchanges[self.sources[id]].reply;
            let tag = |value| self.puts.get(value).copied().unwrap_or(usize::MAX);
            let is_read = event.call == Call::Get;
            let operation = if is_read { Operation::Read } else { Operation::Append };
            let (connection, key) = (ConnectionKey(id as u64), Key::List(event.key.into()));
            let mut call =
                redis_history::Call::new(connection, key, operation, Instant(event.invoked));
            call.replied = Instant(event.returned);
            call.outcome = match reply.failure {
                None if is_read => Outcome::Tags(reply.list.iter().map(tag).collect()),
                None => Outcome::Number(reply.list.len()),
                Some(Failure::Perhaps) => Outcome::Uncertain,
                Some(_) => Outcome::Refused,
            };
            call
        };
        // That checker lists the calls of a violation below its description, one per line, each after its tag.
        let convert = |found: Violation| {
            let mut lines = found.what.lines();
            let what = lines.next().unwrap_or_default();
            let tag = |line: &str| line.trim_start().split_once(':')?.0.parse::<EventId>().ok();
            let ids: Vec<EventId> = lines.filter_map(tag).collect();
            let named: String = ids.iter().map(|id| format!(", event {id}")).collect();
            let event = ids.last().copied();
            let key = event.map_or(found.key, |id| self.history.events[id].key);
            Violation { checker: found.checker, key, event, what: format!("{what}{named}") }
        };
        let calls: Vec<_> = self.history.iter().map(call).collect();
        checker::redis::check(&calls).into_iter().map(convert).collect()
    }

    /// Checks a driver's mirror after each read of the feed. The origin checker has checked the records with values.
    fn check_feed(&self, driver: usize) -> Vec<Violation> {
        let (mut found, mut checkpoints, mut readers) = (Vec::new(), Vec::new(), Vec::new());
        // By cursor: the greatest version of each key up to it.
        let mut mirrors: BTreeMap<&str, BTreeMap<u32, Version>> = BTreeMap::new();
        for (index, feed) in self.exchanges.iter().enumerate().filter(|it| it.1.driver == driver) {
            let (Command::Feed { since }, Some((text, cursor))) =
                (&feed.command, &feed.reply.cursor)
            else {
                continue;
            };
            let (first, last) = (self.first_event(index), self.first_event(index + 1) - 1);
            let mut versions = since.as_deref().map(|it| mirrors[it].clone()).unwrap_or_default();
            let records = self.history.events[first..last].iter();
            let puts = records.flat_map(|it| values(it).map(|seen| (it.key, seen.version)));
            for (key, version) in puts.chain(feed.reply.tombstones.iter().copied()) {
                let greatest = versions.entry(key).or_default();
                *greatest = version.max(*greatest);
            }
            for &(key, version) in &feed.reply.tombstones {
                let is_its_delete = |it: &Event| {
                    it.key == key
                        && matches!(it.call, Call::Delete { .. })
                        && it.may_have_written()
                        && it.receipt().is_none_or(|receipt| receipt.version == version)
                };
                if !self.history.events.iter().any(is_its_delete) {
                    let what = format!("no delete has the version {version}");
                    found.push(Violation { checker: "feed", key, event: Some(last), what });
                }
            }
            mirrors.insert(text, versions.clone());
            let (at, caught_up_since) = (feed.replied_ns, Some(feed.sent_ns));
            checkpoints.push(Checkpoint {
                at,
                cursor: *cursor,
                caught_up_since,
                has_majority: false,
                versions,
            });
            readers.push(last);
        }
        // One pass is much faster, so single checkpoints are checked only to find the first wrong one.
        if !checker::feed::check(&self.history, &checkpoints).is_empty() {
            found.extend(checkpoints.chunks(1).zip(readers).find_map(|(checkpoint, reader)| {
                let missed = checker::feed::check(&self.history, checkpoint).pop()?;
                let what = format!("{}, of event {}", missed.what, missed.event?);
                Some(Violation { event: Some(reader), what, ..missed })
            }));
        }
        found
    }

    fn explain(&self, violation: &Violation, names: &[String]) -> Finding {
        let events = &self.history.events;
        // Checkers refer to other calls as `event N`.
        let number = |text: &str| text.split(|it: char| !it.is_ascii_digit()).next()?.parse().ok();
        let mut involved: BTreeSet<EventId> =
            violation.what.split("event ").skip(1).filter_map(number).collect();
        if let Some(id) = violation.event {
            involved.insert(id);
            involved.extend(values(&events[id]).filter_map(|seen| self.puts.get(&seen.value)));
        }
        let exchange = |id: EventId| &self.exchanges[self.sources[id]];
        let drivers: BTreeSet<usize> = involved.iter().map(|id| exchange(*id).driver).collect();
        let driver_names: Vec<&str> = drivers.iter().map(|it| names[*it].as_str()).collect();
        let mut text = format!(
            "VIOLATION ({}) in {}, key {}, involving {}: {}",
            violation.checker,
            self.namespace.name(),
            self.namespace.key_text(violation.key),
            driver_names.join(" and "),
            violation.what,
        );
        let end = violation.event.map_or(u64::MAX, |id| events[id].returned);
        let is_earlier =
            |id: &EventId| events[*id].key == violation.key && events[*id].invoked <= end;
        let earlier = (0..events.len()).rev().filter(is_earlier).take(EXCHANGES_SHOWN);
        for id in earlier.chain(involved.iter().copied()).collect::<BTreeSet<_>>() {
            let mark = if involved.contains(&id) { '*' } else { ' ' };
            text +=
                &format!("\n{mark} event {id}: {} {}", names[exchange(id).driver], exchange(id));
        }
        Finding { drivers, text }
    }
}

fn values(event: &Event) -> impl Iterator<Item = &Seen> {
    event.reading().into_iter().flat_map(|reading| &reading.values)
}

/// Differs from all real versions, and is above them and those of earlier events, as the session checker requires.
fn invented_version(write: EventId) -> Version {
    let dot = Dot { origin: OriginId(u32::MAX), sequence: write as u64 };
    Version { timestamp: Timestamp((1 << 63) + write as u64), dot }
}
