//! A hedging client: when it begins calls and attempts, and on which nodes.
//!
//! Invariant: it makes one call at a time, while the attempts of its earlier calls remain in flight.

use std::collections::{BTreeMap, VecDeque};

use annulus_engine::model::{Instant, NamespaceId};
use annulus_engine::sim::Rng;
use annulus_node::ConnectionKey;

use super::call::{Ending, HedgedCall, Safeguard, Writer};
use super::connection::{AttemptConnection, Progress};
use super::{HEDGING, MS, SLOTS_PER_CLIENT, Step};
use crate::calls::{Calls, PlannedCall, Verb};
use crate::cluster::ClusterOptions;
use crate::cluster::client::ClientAction;
use crate::cluster::wires::Output;
use crate::history::EventId;

const CONNECTIONS_PER_CALL: u32 = 6;

/// The timers of the call in progress, which is the client's last one.
struct Timers {
    hedge_at: Instant,
    delay_nanos: u64,
    connections_left: u32,
    give_up_at: Instant,
}

/// A connection, with the indexes of its call and its attempt.
struct InFlight {
    connection: AttemptConnection,
    slot: u32,
    call: usize,
    attempt: Option<usize>,
}

pub(super) struct HedgingClient {
    pub(super) is_quiet: bool,
    writer: Writer,
    plans: Calls,
    nodes: u32,
    pause_max: u64,
    next_call_at: Instant,
    calls: Vec<HedgedCall>,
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
        HedgingClient {
            is_quiet: false,
            plans: Calls::new(rng.next_u64(), options.mix.clone()),
            writer: Writer::new(first_slot, rng),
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
            found.connection.deliver(output, now, &mut self.writer.rng);
        }
    }

    pub(super) fn act(&mut self, step: &mut Step<'_>) {
        while let Some(index) = self.in_flight.iter().position(|it| it.connection.due <= step.now) {
            self.advance(index, step);
            self.end_call_if_decided(step);
        }
        self.end_call_if_decided(step);
        if self.timers.is_none() && !self.is_quiet && self.next_call_at <= step.now {
            let plan = self.plans.draw();
            let safeguard = self.writer.draw_safeguard(&plan);
            self.begin_call(plan, safeguard, step.now);
        }
        self.connect_if_due(step);
    }

    fn begin_call(&mut self, plan: PlannedCall, safeguard: Safeguard, now: Instant) {
        let mut call = HedgedCall::new(plan, safeguard, &self.writer, now);
        let context = self.contexts.get(&(plan.namespace, plan.key));
        call.context = context.filter(|_| plan.with_context).cloned();
        let rng = &mut self.writer.rng;
        let delay_nanos = rng.between(MS / 2, 8 * MS);
        // The other calls keep a margin that admits late attempts.
        if !rng.one_in(10) {
            call.margin_us = delay_nanos / 1000;
        }
        // No hedge helps a single attempt, and a cancelled call leaves its attempts to race with the next call.
        let patience_nanos = match safeguard {
            Safeguard::Nothing => 60 * MS,
            Safeguard::Cap if rng.one_in(6) => 2 * delay_nanos,
            Safeguard::Cap | Safeguard::Key { .. } => plan.deadline_ms * MS,
        };
        let (give_up_at, connections_left) =
            (now.after_nanos(patience_nanos), CONNECTIONS_PER_CALL);
        self.timers = Some(Timers { hedge_at: now, delay_nanos, connections_left, give_up_at });
        self.calls.push(call);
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
        if nodes.is_empty() || timers.connections_left == 0 || !self.calls[call].may_send() {
            return;
        }
        let Some(&(slot, _)) = self.free_slots.front().filter(|it| it.1 <= step.now) else {
            return;
        };
        self.free_slots.pop_front();
        timers.connections_left -= 1;
        self.connections_made += 1;
        let key = ConnectionKey(HEDGING | self.connections_made << 32 | u64::from(slot));
        let node = nodes[self.writer.rng.index(nodes.len())];
        let connection = AttemptConnection::open(key, node, self.calls[call].deadline, step);
        self.in_flight.push(InFlight { connection, slot, call, attempt: None });
    }

    fn advance(&mut self, index: usize, step: &mut Step<'_>) {
        let due = &mut self.in_flight[index];
        let has_call_ended = self.timers.is_none() || due.call + 1 < self.calls.len();
        let call = &mut self.calls[due.call];
        match due.connection.advance(step) {
            Progress::Opened(greeting) => {
                let Some((attempt, mut request)) =
                    call.begin_attempt(greeting, &mut self.writer, step)
                else {
                    return self.close(index, step);
                };
                if let Some(bug) = step.log.planted_bug {
                    bug.alter_attempt(&mut request.flags, request.bounds.as_mut());
                }
                due.attempt = Some(attempt);
                due.connection.send(request.operation(), step.now, &mut self.writer.rng);
            }
            Progress::Released => step.stats.late_attempts += u64::from(has_call_ended),
            Progress::Ended(reply) => {
                if let Some(attempt) = due.attempt {
                    call.end_attempt(attempt, reply, step);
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
        let Some((timers, call)) = self.timers.as_ref().zip(self.calls.last()) else { return };
        let is_waiting = self.in_flight.iter().any(|it| it.call + 1 == self.calls.len());
        let may_succeed = is_waiting || (timers.connections_left > 0 && call.may_send());
        let gives_up = !may_succeed || timers.give_up_at <= step.now;
        let Some(ending) = call.ending().or(gives_up.then_some(Ending::GivenUp)) else { return };
        call.end(ending, &mut self.writer, step);
        let plan = call.plan;
        if let (Verb::Get, Some(context)) = (plan.verb, &call.context) {
            self.contexts.insert((plan.namespace, plan.key), context.clone());
        }
        // A call that has ended begins no attempt.
        while let Some(index) = self.in_flight.iter().position(|it| it.attempt.is_none()) {
            self.close(index, step);
        }
        let rng = &mut self.writer.rng;
        let pause = if rng.one_in(3) { 0 } else { rng.up_to(self.pause_max) };
        (self.timers, self.next_call_at) = (None, step.now.after_nanos(pause));
        if let (Ending::Restart(safeguard), false) = (ending, self.is_quiet) {
            step.stats.resent_without_key += u64::from(safeguard == Safeguard::Nothing);
            self.begin_call(plan, safeguard, step.now);
        }
    }
}
