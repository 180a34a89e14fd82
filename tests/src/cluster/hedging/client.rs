//! A hedging client: when it begins calls and attempts, and on which nodes.
//!
//! Invariant: it makes one call at a time, while the attempts of its earlier calls remain in flight. A batch consists
//! of one such call for each of several writers, whose attempts travel together.

use std::collections::{BTreeMap, VecDeque};

use annulus_engine::model::{Instant, NamespaceId};
use annulus_engine::sim::Rng;
use annulus_net::wire::frame::flag;
use annulus_net::wire::response::decode_batch;
use annulus_net::wire::status::Status;
use annulus_node::ConnectionKey;

use super::call::{Ending, HedgedCall, Safeguard, Writer};
use super::connection::{AttemptConnection, Progress};
use super::{AttemptReply, HEDGING, MS, SLOTS_PER_CLIENT, Step};
use crate::calls::{Calls, PlannedCall, Verb};
use crate::cluster::ClusterOptions;
use crate::cluster::client::ClientAction;
use crate::cluster::history_log::OwnedRequest;
use crate::cluster::wires::Output;
use crate::history::EventId;

const CONNECTIONS_PER_CALL: u32 = 6;
const BATCH_COUNT_MAX: u32 = 4;

/// The timers of the call in progress, which is the client's last one.
struct Timers {
    hedge_at: Instant,
    delay_nanos: u64,
    connections_left: u32,
    give_up_at: Instant,
}

/// One operation of a call. It belongs to the writer with the same index.
struct Entry {
    call: HedgedCall,
    ending: Option<Ending>,
}

/// A connection, with the index of its call.
struct InFlight {
    connection: AttemptConnection,
    slot: u32,
    call: usize,
    /// The indexes of the entries that were sent, each with that of its attempt.
    attempts: Vec<(usize, usize)>,
}

pub(super) struct HedgingClient {
    pub(super) is_quiet: bool,
    /// The first one also draws the timing.
    writers: Vec<Writer>,
    plans: Calls,
    nodes: u32,
    pause_max: u64,
    next_call_at: Instant,
    calls: Vec<Vec<Entry>>,
    timers: Option<Timers>,
    in_flight: Vec<InFlight>,
    /// Each with the time by which its last shard has learnt that the connection is closed.
    free_slots: VecDeque<(u32, Instant)>,
    connections_made: u64,
    /// From the latest reads, by namespace and key.
    contexts: BTreeMap<(NamespaceId, u32), (EventId, Vec<u8>)>,
}

impl HedgingClient {
    pub(super) fn new(first_slot: u32, mut rng: Rng, options: &ClusterOptions) -> HedgingClient {
        let plans = Calls::new(rng.next_u64(), options.mix.clone());
        let count = if options.hedges_batches { BATCH_COUNT_MAX } else { 1 };
        let mut writers: Vec<Writer> =
            (1..count).map(|it| Writer::new(first_slot + it, rng.fork(), options)).collect();
        writers.insert(0, Writer::new(first_slot, rng, options));
        HedgingClient {
            is_quiet: false,
            plans,
            writers,
            nodes: options.nodes + options.spares,
            pause_max: options.pause_max,
            next_call_at: Instant(0),
            calls: Vec::new(),
            timers: None,
            in_flight: Vec::new(),
            free_slots: (0..SLOTS_PER_CLIENT).map(|it| (first_slot + it, Instant(0))).collect(),
            connections_made: 0,
            contexts: BTreeMap::new(),
        }
    }

    pub(super) fn next_at(&self) -> Option<Instant> {
        let own = match &self.timers {
            Some(timers) => Some(timers.hedge_at.min(timers.give_up_at)),
            None => (!self.is_quiet).then_some(self.next_call_at),
        };
        self.in_flight.iter().map(|it| it.connection.due).chain(own).min()
    }

    pub(super) fn deliver(&mut self, key: ConnectionKey, output: Output, now: Instant) {
        if let Some(found) = self.in_flight.iter_mut().find(|it| it.connection.key == key) {
            found.connection.deliver(output, now, &mut self.writers[0].rng);
        }
    }

    pub(super) fn act(&mut self, step: &mut Step<'_>) {
        while let Some(index) = self.in_flight.iter().position(|it| it.connection.due <= step.now) {
            self.advance(index, step);
            self.end_call_if_decided(step);
        }
        self.end_call_if_decided(step);
        if self.timers.is_none() && !self.is_quiet && self.next_call_at <= step.now {
            let plans = self.draw_plans();
            self.begin_call(&plans, step.now);
        }
        self.connect_if_due(step);
    }

    /// Operations on different keys, with one deadline.
    fn draw_plans(&mut self) -> Vec<(PlannedCall, Safeguard)> {
        let count_max = self.writers.len();
        let count = if count_max > 1 { 1 + self.writers[0].rng.index(count_max) } else { 1 };
        let mut plans: Vec<(PlannedCall, Safeguard)> = Vec::new();
        for _ in 0..count {
            let mut plan = self.plans.draw();
            plan.deadline_ms = plans.first().map_or(plan.deadline_ms, |it| it.0.deadline_ms);
            if plans.iter().all(|(it, _)| (it.namespace, it.key) != (plan.namespace, plan.key)) {
                plans.push((plan, self.writers[0].draw_safeguard(&plan)));
            }
        }
        plans
    }

    fn begin_call(&mut self, plans: &[(PlannedCall, Safeguard)], now: Instant) {
        let rng = &mut self.writers[0].rng;
        let delay_nanos = rng.between(MS / 2, 8 * MS);
        // The other calls keep a margin that admits late attempts.
        let has_short_margin = !rng.one_in(10);
        // No hedge helps a single attempt, and a cancelled call leaves its attempts to race with the next call.
        let patience_nanos = match plans[0] {
            (_, Safeguard::Nothing) => 60 * MS,
            (_, Safeguard::Cap) if rng.one_in(6) => 2 * delay_nanos,
            (plan, _) => plan.deadline_ms * MS,
        };
        let (give_up_at, connections_left) =
            (now.after_nanos(patience_nanos), CONNECTIONS_PER_CALL);
        self.timers = Some(Timers { hedge_at: now, delay_nanos, connections_left, give_up_at });
        let entry = |(&(plan, safeguard), writer): (&(PlannedCall, Safeguard), &Writer)| {
            let mut call = HedgedCall::new(plan, safeguard, writer, now);
            let context = self.contexts.get(&(plan.namespace, plan.key));
            call.context = context.filter(|_| plan.with_context).cloned();
            if has_short_margin {
                call.margin_us = delay_nanos / 1000;
            }
            Entry { call, ending: None }
        };
        self.calls.push(plans.iter().zip(&self.writers).map(entry).collect());
    }

    /// Connects to a random node at which the call has no attempt in flight.
    fn connect_if_due(&mut self, step: &mut Step<'_>) {
        let Some(timers) = self.timers.as_mut().filter(|it| it.hedge_at <= step.now) else {
            return;
        };
        timers.hedge_at = step.now.after_nanos(timers.delay_nanos);
        timers.delay_nanos *= 2;
        let call = self.calls.len() - 1;
        let is_free = |node: &u32| {
            self.in_flight.iter().all(|it| it.call != call || it.connection.node != *node)
        };
        let nodes: Vec<u32> = (0..self.nodes).filter(is_free).collect();
        let may_send = self.calls[call].iter().any(|it| it.ending.is_none() && it.call.may_send());
        if nodes.is_empty() || timers.connections_left == 0 || !may_send {
            return;
        }
        let Some(&(slot, _)) = self.free_slots.front().filter(|it| it.1 <= step.now) else {
            return;
        };
        self.free_slots.pop_front();
        timers.connections_left -= 1;
        self.connections_made += 1;
        let key = ConnectionKey(HEDGING | self.connections_made << 32 | u64::from(slot));
        let node = nodes[self.writers[0].rng.index(nodes.len())];
        let connection =
            AttemptConnection::open(key, node, self.calls[call][0].call.deadline, step);
        self.in_flight.push(InFlight { connection, slot, call, attempts: Vec::new() });
    }

    fn advance(&mut self, index: usize, step: &mut Step<'_>) {
        let due = &mut self.in_flight[index];
        let has_call_ended = self.timers.is_none() || due.call + 1 < self.calls.len();
        let entries = &mut self.calls[due.call];
        match due.connection.advance(step) {
            Progress::Opened(greeting) => {
                let mut requests = Vec::new();
                for (at, entry) in entries.iter_mut().enumerate().filter(|it| it.1.ending.is_none())
                {
                    let begun = entry.call.begin_attempt(greeting, &mut self.writers[at], step);
                    let Some((attempt, mut request)) = begun else { continue };
                    if let Some(bug) = step.log.planted_bug {
                        bug.alter_attempt(&mut request.flags, request.bounds.as_mut());
                    }
                    due.attempts.push((at, attempt));
                    requests.push(request);
                }
                let Some(&(_, attempt)) = due.attempts.first() else {
                    return self.close(index, step);
                };
                step.stats.hedged_batches += u64::from(attempt > 0 && requests.len() > 1);
                let operations: Vec<_> = requests.iter().map(OwnedRequest::operation).collect();
                let flags = if attempt > 0 { flag::HEDGED } else { 0 };
                due.connection.send(&operations, flags, step.now, &mut self.writers[0].rng);
            }
            Progress::Released => step.stats.late_attempts += u64::from(has_call_ended),
            Progress::Ended(reply) => {
                let replies = split_reply(reply, due.attempts.len());
                for (&(at, attempt), reply) in due.attempts.iter().zip(replies) {
                    entries[at].call.end_attempt(attempt, reply, step);
                }
                self.close(index, step);
            }
        }
    }

    fn close(&mut self, index: usize, step: &mut Step<'_>) {
        let closed = self.in_flight.swap_remove(index);
        step.actions.push(ClientAction::Close(closed.connection.key));
        self.free_slots.push_back((closed.slot, step.now.after_nanos(MS)));
    }

    fn end_call_if_decided(&mut self, step: &mut Step<'_>) {
        let is_waiting = self.in_flight.iter().any(|it| it.call + 1 == self.calls.len());
        let Some((timers, entries)) = self.timers.as_ref().zip(self.calls.last_mut()) else {
            return;
        };
        for (Entry { call, ending }, writer) in
            entries.iter_mut().zip(&mut self.writers).filter(|it| it.0.ending.is_none())
        {
            let may_succeed = is_waiting || (timers.connections_left > 0 && call.may_send());
            let gives_up = !may_succeed || timers.give_up_at <= step.now;
            *ending = call.ending().or(gives_up.then_some(Ending::GivenUp));
            let Some(ending) = *ending else { continue };
            call.end(ending, writer, step);
            if let (Verb::Get, Some(context)) = (call.plan.verb, &call.context) {
                self.contexts.insert((call.plan.namespace, call.plan.key), context.clone());
            }
        }
        if entries.iter().any(|it| it.ending.is_none()) {
            return;
        }
        let restart = |it: &Entry| match it.ending {
            Some(Ending::Restart(safeguard)) => Some((it.call.plan, safeguard)),
            _ => None,
        };
        let restarts: Vec<_> = entries.iter().filter_map(restart).collect();
        // A call that has ended begins no attempt.
        while let Some(index) = self.in_flight.iter().position(|it| it.attempts.is_empty()) {
            self.close(index, step);
        }
        let rng = &mut self.writers[0].rng;
        let pause = if rng.one_in(3) { 0 } else { rng.up_to(self.pause_max) };
        (self.timers, self.next_call_at) = (None, step.now.after_nanos(pause));
        if !restarts.is_empty() && !self.is_quiet {
            let without_key = restarts.iter().filter(|it| it.1 == Safeguard::Nothing);
            step.stats.resent_without_key += without_key.count() as u64;
            self.begin_call(&restarts, step.now);
        }
    }
}

/// The reply for each of the `count` operations of an attempt.
fn split_reply(reply: Option<AttemptReply>, count: usize) -> Vec<Option<AttemptReply>> {
    let mut replies = vec![reply.clone(); count];
    if let Some(batch) = reply.filter(|it| count > 1 && it.status == Status::OK) {
        let decoded = decode_batch(&batch.body, &mut |it| {
            replies[it.index as usize] =
                Some(AttemptReply { status: it.status, body: it.body.to_vec() });
            Ok(())
        });
        decoded.expect("a valid reply");
    }
    replies
}
