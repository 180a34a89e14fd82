//! The requests and replies of a simulated cluster's clients: one history for each namespace.
//!
//! Invariant: a value's bytes are derived from its number, so a read can be traced to its write,
//! and any wrong byte is found here, before any checker runs.

use std::collections::BTreeMap;
use std::sync::Arc;

use annulus_cluster::Topology;
use annulus_engine::model::items::item_key;
use annulus_engine::model::{Dot, Instant, NamespaceId, Timestamp, Token};
use annulus_engine::sim::Rng;
use annulus_net::wire::fields::{
    Condition, Level, OnceId, OperationFlags, TimestampBounds, Ttl, Version,
};
use annulus_net::wire::operation::{Delete, Get, Operation, Put, WriteOptions};
use annulus_net::wire::response::{ReadReply, ValueRef, decode_failure, decode_write};
use annulus_net::wire::status::{Class, Status};

use super::{PlantedBug, SIBLINGS, has_registers};
use crate::calls::{PlannedCall, Verb};
use crate::checker::levels;
use crate::checker::losses::KeyFaults;
use crate::history::{
    Answer, Attempts, Call, ClockOffsets, DamageReport, Event, EventId, Expect, History, KeyDamage,
    Mark, Reading, Receipt, RecordedLoss, Request, Rules, Seen, ValueId,
};
use crate::workload::HASH_SEED;

/// A call without a reply so far.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingCall {
    pub(super) namespace: NamespaceId,
    pub(super) key: u32,
    pub(super) event: EventId,
    pub(super) invoked: Instant,
    pub(super) is_read: bool,
    /// It relies on a condition outside a linearizable namespace.
    is_inexact: bool,
}

#[derive(Clone, Debug)]
pub(super) struct OwnedRequest {
    namespace: NamespaceId,
    key: Vec<u8>,
    verb: Verb,
    value: Vec<u8>,
    ttl_ms: u64,
    level: Level,
    primary: Level,
    pub(super) flags: OperationFlags,
    condition: Condition,
    context: Option<Vec<u8>>,
    /// If set, it can be sent again without a second effect.
    pub(super) once: Option<OnceId>,
    pub(super) bounds: Option<TimestampBounds>,
}

impl OwnedRequest {
    pub(super) fn operation(&self) -> Operation<'_> {
        let (namespace, key) = (self.namespace, self.key.as_slice());
        let token = Token::of(namespace, key, HASH_SEED);
        let mut options = WriteOptions {
            level: self.level,
            primary: self.primary,
            durable: Level::Default,
            condition: self.condition,
            context: self.context.as_deref(),
            once: self.once,
            flags: self.flags,
        };
        if let Some(bounds) = self.bounds {
            options.set_bounds(bounds);
        }
        match self.verb {
            Verb::Get => Operation::Get(Get {
                token,
                namespace,
                key,
                level: self.level,
                primary: self.primary,
                max_staleness_ms: 0,
                flags: self.flags,
            }),
            Verb::Put | Verb::PutIfAbsent | Verb::PutIfVersion => {
                let ttl = if self.ttl_ms > 0 { Ttl::Millis(self.ttl_ms) } else { Ttl::Never };
                Operation::Put(Put {
                    token,
                    namespace,
                    key,
                    value: (&self.value).into(),
                    ttl,
                    options,
                })
            }
            Verb::Delete => Operation::Delete(Delete { token, namespace, key, options }),
        }
    }
}

/// In a namespace of ordered items, this many consecutive keys form a group.
pub(super) const GROUP_SIZE: u32 = 8;

pub(super) fn key_name(namespace: NamespaceId, key: u32) -> Vec<u8> {
    let name = format!("key-{key:03}").into_bytes();
    match namespace.has_items() {
        true => {
            item_key(format!("group-{}", key / GROUP_SIZE).as_bytes(), &name).expect("it is short")
        }
        false => name,
    }
}

/// The bytes of a value: its number, and further bytes derived from it.
pub(super) fn value_bytes(value: ValueId) -> Vec<u8> {
    let mut rng = Rng::new(value ^ 0x7A1E);
    let size = match rng.below(40) {
        0 => rng.index(6_000),
        1..=5 => 0,
        _ => rng.index(200),
    };
    // At least eight more, which verify the number.
    let mut bytes = vec![0; 16 + size];
    rng.fill(&mut bytes[8..]);
    bytes[..8].copy_from_slice(&value.to_le_bytes());
    bytes
}

/// The value that has these bytes.
pub(super) fn value_of(bytes: &[u8]) -> Result<ValueId, String> {
    let number = bytes.first_chunk::<8>().map(|bytes| ValueId::from_le_bytes(*bytes));
    match number {
        Some(number) if value_bytes(number) == bytes => Ok(number),
        _ => Err(format!("{} bytes that nobody wrote", bytes.len())),
    }
}

/// All histories of a run.
#[derive(Debug, Default)]
pub(super) struct HistoryLog {
    histories: BTreeMap<NamespaceId, History>,
    next_value: ValueId,
    /// The namespaces whose default consistency level is `local` instead of `quorum`.
    pub(super) local_namespaces: Vec<NamespaceId>,
    /// Whether a forwarded write keeps its deadline.
    pub(super) has_timed_writes: bool,
    /// Whether the cluster has had a format version that refuses inexact conditions from its start.
    pub(super) refuses_conditions: bool,
    pub(super) planted_bug: Option<PlantedBug>,
    /// The versions that reads last returned, for conditional writes.
    shown: BTreeMap<(NamespaceId, u32), annulus_net::wire::fields::Version>,
    /// Errors in the bytes of replies.
    pub(super) wrong: Vec<String>,
    /// Replies by status, which show what a run consisted of.
    pub(super) answers: BTreeMap<Status, u64>,
}

impl HistoryLog {
    pub(super) fn add_namespace(&mut self, namespace: NamespaceId, rules: Rules) {
        self.histories.insert(namespace, History::new(rules));
    }

    pub(super) fn histories(&self) -> impl Iterator<Item = (NamespaceId, &History)> {
        self.histories.iter().map(|(namespace, history)| (*namespace, history))
    }

    pub(super) fn mark(&mut self, mark: Mark) {
        self.histories.values_mut().for_each(|history| history.marks.push(mark));
    }

    /// Records a fault. `of_key` describes each key in its ranges.
    pub(super) fn note_damage(
        &mut self,
        node: u32,
        now: Instant,
        report: &DamageReport,
        of_key: impl Fn(NamespaceId, Token, &[u8]) -> KeyDamage,
    ) {
        for (namespace, history) in &mut self.histories {
            let fault = history.damage.len();
            history.damage.push(report.clone());
            history.marks.push(Mark::Damaged { node, fault, at: now.0 });
            let keys = history.placement.tokens.iter();
            let keys = keys.filter(|(key, _)| history.is_in_damage(**key, fault));
            history.damage[fault].keys = keys
                .map(|(key, token)| (*key, of_key(*namespace, *token, &key_name(*namespace, *key))))
                .collect();
        }
    }

    /// Returns whether the loss is new.
    pub(super) fn note_recorded_loss(&mut self, loss: RecordedLoss) -> bool {
        let is_new = self.histories.values().all(|it| !it.recorded_losses.contains(&loss));
        for history in self.histories.values_mut().filter(|_| is_new) {
            history.recorded_losses.push(loss);
        }
        is_new
    }

    /// The crash that was just marked ended only the process.
    pub(super) fn note_kill(&mut self, buffered_nanos: u64) {
        for mark in self.histories.values_mut().filter_map(|history| history.marks.last_mut()) {
            if let Mark::Crashed { node, at } = *mark {
                *mark = Mark::Killed { node, at, buffered_nanos };
            }
        }
    }

    pub(super) fn marks(&self) -> &[Mark] {
        self.histories.values().next().map_or(&[], |history| &history.marks)
    }

    pub(super) fn note_topology(&mut self, since: u64, topology: &Arc<Topology>) {
        for history in self.histories.values_mut() {
            history.placement.topologies.push((since, Arc::clone(topology)));
        }
    }

    pub(super) fn note_clocks(&mut self, offsets: ClockOffsets) {
        self.histories.values_mut().for_each(|history| history.clocks.push(offsets));
    }

    /// The test has set a node's wall clock this far ahead of true time.
    pub(super) fn note_clock_error(&mut self, node: u32, micros: i64) {
        self.histories.values_mut().for_each(|history| history.clock_faults.set(node, micros));
    }

    /// The test has moved all clocks of a node, which keeps that error until it has compared them.
    pub(super) fn note_clock_shift(&mut self, node: u32, micros: i64) {
        for history in self.histories.values_mut() {
            history.clock_faults.shift(node, micros);
            history.rules.skew_us += micros.unsigned_abs();
        }
    }

    /// All nodes have a format version in which promises carry clocks.
    pub(super) fn note_clocks_in_promises(&mut self) {
        self.histories.values_mut().for_each(|history| history.clock_faults.are_outvoted = true);
    }

    pub(super) fn note_skew(&mut self, skew_us: u64) {
        for history in self.histories.values_mut() {
            history.rules.skew_us = history.rules.skew_us.max(skew_us);
        }
    }

    /// A floor advances the clock of a shard, which all namespaces share.
    pub(super) fn note_floor(&mut self, now: Instant, floor: Timestamp) {
        self.histories.values_mut().for_each(|history| history.attempts.note_floor(now.0, floor));
    }

    pub(super) fn attempts(&mut self, namespace: NamespaceId) -> &mut Attempts {
        &mut self.histories.get_mut(&namespace).expect("a namespace of the run").attempts
    }

    /// Records the start of a client's call.
    pub(super) fn begin(
        &mut self,
        now: Instant,
        client: u32,
        node: u32,
        plan: &PlannedCall,
        context: Option<(EventId, Vec<u8>)>,
    ) -> (PendingCall, OwnedRequest) {
        let place = (plan.namespace, plan.key);
        let (after, context) = context.unzip();
        let (expect, condition) = match plan.verb {
            Verb::PutIfAbsent => (Expect::Absent, Condition::IfAbsent),
            Verb::PutIfVersion => {
                let version = self.shown.get(&place).copied().unwrap_or_default();
                (Expect::Version(version), Condition::IfVersion(version))
            }
            Verb::Get | Verb::Put | Verb::Delete => (Expect::Always, Condition::Always),
        };
        let call = match plan.verb {
            Verb::Get => Call::Get,
            Verb::Delete => Call::Delete { after, expect },
            Verb::Put | Verb::PutIfAbsent | Verb::PutIfVersion => {
                self.next_value += 1;
                Call::Put { value: self.next_value, ttl_ms: plan.ttl_ms, after, expect }
            }
        };
        let value = match call {
            Call::Put { value, .. } => value_bytes(value),
            Call::Get | Call::Delete { .. } => Vec::new(),
        };
        let history = self.histories.get_mut(&plan.namespace).expect("a namespace of the run");
        let event = history.push(Event {
            client,
            key: plan.key,
            node,
            invoked: now.0,
            // Until the reply.
            returned: u64::MAX,
            call,
            answer: Answer::Perhaps,
        });
        let level = match plan.level {
            Level::Default if self.local_namespaces.contains(&plan.namespace) => Level::Local,
            Level::Default => Level::Quorum,
            level => level,
        };
        // A client sends a linearizable write again with a new deadline.
        let is_timed = self.has_timed_writes && !has_registers(plan.namespace);
        let deadline = is_timed.then_some(now.0 + plan.deadline_ms * 1_000_000);
        let is_strict = plan.flags.has(OperationFlags::STRICT) || level == Level::Each;
        history
            .requests
            .insert(event, Request { level, primary: plan.primary, is_strict, deadline });
        let token = Token::of(plan.namespace, &key_name(plan.namespace, plan.key), HASH_SEED);
        history.placement.tokens.insert(plan.key, token);
        let plan = self.planted_bug.map_or(*plan, |bug| bug.alter_call(*plan, history));
        let tests_one_replica = condition != Condition::Always
            && !has_registers(plan.namespace)
            && !(plan.namespace == SIBLINGS && context.is_some());
        // Most are sent as a restore sends them.
        let is_loaded = tests_one_replica && !self.next_value.is_multiple_of(3);
        let flags = plan.flags.with_if(is_loaded, OperationFlags::STALE_OK);
        let is_inexact = tests_one_replica && !flags.has(OperationFlags::STALE_OK);
        let request = OwnedRequest {
            namespace: plan.namespace,
            key: key_name(plan.namespace, plan.key),
            verb: plan.verb,
            value,
            ttl_ms: plan.ttl_ms,
            level: plan.level,
            primary: plan.primary,
            flags,
            condition,
            context,
            once: None,
            bounds: None,
        };
        let is_read = plan.verb == Verb::Get;
        let (namespace, key) = place;
        (PendingCall { namespace, key, event, invoked: now, is_read, is_inexact }, request)
    }

    /// Records a read by somebody who is no client.
    pub(super) fn begin_read(
        &mut self,
        now: Instant,
        client: u32,
        namespace: NamespaceId,
        key: u32,
    ) -> EventId {
        let history = self.histories.get_mut(&namespace).expect("a namespace of the run");
        let (invoked, returned) = (now.0, u64::MAX);
        let (call, answer) = (Call::Get, Answer::Perhaps);
        history.push(Event { client, key, node: 0, invoked, returned, call, answer })
    }

    /// Records what it has found.
    pub(super) fn end_read(
        &mut self,
        namespace: NamespaceId,
        read: EventId,
        now: Instant,
        answer: Answer,
    ) {
        let history = self.histories.get_mut(&namespace).expect("a namespace of the run");
        let event = &mut history.events[read];
        (event.returned, event.answer) = (now.0, answer);
    }

    /// Number of replicas of each key.
    pub(super) fn replicas(&self, namespace: NamespaceId) -> u8 {
        self.histories[&namespace].rules.replicas
    }

    /// Traces values to their writes.
    pub(super) fn seen<'a>(
        &mut self,
        key: u32,
        values: impl Iterator<Item = ((Timestamp, Dot), u64, &'a [u8])>,
    ) -> Vec<Seen> {
        let mut seen = Vec::new();
        for ((timestamp, dot), expiry_ms, bytes) in values {
            match value_of(bytes) {
                Ok(value) => {
                    seen.push(Seen { version: Version { timestamp, dot }, value, expiry_ms })
                }
                Err(wrong) => self.wrong.push(format!("key {key}: {wrong}")),
            }
        }
        seen
    }

    fn settle(&mut self, call: &PendingCall, now: Instant, answer: Answer) {
        let history = self.histories.get_mut(&call.namespace).expect("a namespace of the run");
        let event = &mut history.events[call.event];
        (event.returned, event.answer) = (now.0, answer);
    }

    /// Records that the request was not applied and never will be.
    pub(super) fn refused(&mut self, call: &PendingCall, now: Instant) {
        self.settle(call, now, Answer::NotStarted);
    }

    /// Records that no reply will come.
    pub(super) fn lost(&mut self, call: &PendingCall, now: Instant) {
        self.settle(call, now, Answer::Perhaps);
    }

    /// Records the reply and returns the context in it, if there is one.
    pub(super) fn end(
        &mut self,
        call: &PendingCall,
        now: Instant,
        status: Status,
        body: &[u8],
    ) -> Option<Vec<u8>> {
        *self.answers.entry(status).or_default() += 1;
        let (answer, context) = match status.class() {
            Class::Answered if call.is_read => self.reading(call, body),
            Class::Answered => written(status, body).unwrap_or_else(|wrong| {
                self.wrong.push(wrong);
                (Answer::Perhaps, Vec::new())
            }),
            Class::Refused | Class::NotStarted => (Answer::NotStarted, Vec::new()),
            Class::MayBeApplied => (Answer::Perhaps, Vec::new()),
        };
        self.check_status(call, status, body);
        if call.is_inexact && self.refuses_conditions && status.class() == Class::Answered {
            let mut topologies = self.histories[&call.namespace].placement.until(call.key, now.0);
            if topologies.all(|(it, partition)| it.replicas(partition).len() > 1) {
                self.wrong.push(format!("key {}: an inexact condition was tested", call.key));
            }
        }
        self.settle(call, now, answer);
        (!context.is_empty()).then_some(context)
    }

    /// Records the values that a scan has returned for a key. A page reports no counts, so it is held to its level.
    pub(super) fn scanned(&mut self, call: &PendingCall, now: Instant, shown: &[ValueRef<'_>]) {
        let (values, history) = (self.trace(call, shown), &self.histories[&call.namespace]);
        let level = history.requests[&call.event].level;
        let topologies = history.placement.until(call.key, now.0);
        let counts =
            topologies.map(|(it, partition)| levels::required(level, it, it.replicas(partition)));
        let count = u8::try_from(counts.min().expect("there is a topology")).expect("a few");
        let reading = Reading { values, as_of: Timestamp::ZERO, answers: count, primaries: count };
        self.settle(call, now, Answer::Values(reading));
    }

    /// Reports a status that no simulated client may receive.
    pub(super) fn check_status(&mut self, call: &PendingCall, status: Status, body: &[u8]) {
        let has_no_intact_replica = || {
            let history = &self.histories[&call.namespace];
            let since = history.converged_before(call.invoked.0).unwrap_or(0);
            KeyFaults::of(history, call.key).is_damaged_everywhere(since..=u64::MAX)
        };
        if status == Status::BAD_CONTEXT
            || (status == Status::BAD_REQUEST && !call.is_inexact)
            || (status == Status::CORRUPT && !has_no_intact_replica())
        {
            let message = decode_failure(status, body).map_or("?", |failure| failure.message);
            self.wrong.push(format!("key {}: {status}: {message}", call.key));
        }
    }

    /// Traces the values of a reply to their writes, and keeps the newest version for conditions.
    fn trace(&mut self, call: &PendingCall, replied: &[ValueRef<'_>]) -> Vec<Seen> {
        let mut values = Vec::new();
        for shown in replied {
            let (Version { timestamp, dot }, bytes) = (shown.version, shown.value.side_by_side());
            let shown = ((timestamp, dot), shown.expiry_ms, &*bytes);
            values.extend(self.seen(call.key, std::iter::once(shown)));
        }
        if let Some(newest) = values.iter().max() {
            self.shown.insert((call.namespace, call.key), newest.version);
        }
        values
    }

    fn reading(&mut self, call: &PendingCall, body: &[u8]) -> (Answer, Vec<u8>) {
        let reply = match ReadReply::decode(body) {
            Ok(reply) => reply,
            Err(malformed) => {
                self.wrong.push(format!("key {}: {malformed}", call.key));
                return (Answer::Perhaps, Vec::new());
            }
        };
        let values = self.trace(call, &reply.values);
        let info = reply.facts;
        if info.context.is_empty() {
            self.wrong.push(format!("key {}: a read without a context", call.key));
        }
        let reading =
            Reading { values, as_of: info.as_of, answers: info.answers, primaries: info.primaries };
        (Answer::Values(reading), info.context.to_vec())
    }
}

fn written(status: Status, body: &[u8]) -> Result<(Answer, Vec<u8>), String> {
    let info = decode_write(body).map_err(|malformed| malformed.to_string())?;
    if status == Status::CONDITION_FALSE {
        return Ok((Answer::ConditionFalse, Vec::new()));
    }
    let receipt = Receipt {
        version: info.version,
        acks: info.acks,
        primary: info.primary,
        durable: info.durable,
    };
    Ok((Answer::Written(receipt), info.context.to_vec()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_is_identified_by_its_bytes_and_corruption_is_found() {
        for value in 1..300 {
            let mut bytes = value_bytes(value);
            assert_eq!(value_of(&bytes), Ok(value));
            let last = bytes.len() - 1;
            bytes[last] ^= 1;
            assert!(value_of(&bytes).is_err());
            bytes.pop();
            assert!(value_of(&bytes).is_err());
        }
        assert!(value_of(b"short").is_err());
    }
}
