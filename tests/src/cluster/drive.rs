//! The event loop of a simulated cluster: chooses which of all possible events happens next.
//!
//! Invariant: one event at a time, chosen by the seed among those that are ready; when none is,
//! time jumps to the next moment at which one will be. Input for a paused node waits until it
//! resumes.

use annulus_engine::model::Instant;
use annulus_engine::sim::Step;
use annulus_net::wire::boots::LastSeen;
use annulus_node::ConnectionKey;

use super::client::ClientAction;
use super::hedging::is_hedging;
use super::host::{Change, node_id};
use super::items::is_item_client;
use super::redis::uses_database;
use super::scripted::is_scripted;
use super::wires::{Delivery, NodeSet, Output};
use super::{Route, SimCluster, feed, operator, users};
use crate::checker::Violation;
use crate::history::Mark;
use crate::network::{Packet, ShardAddress};

/// Steps without any progress of time after which the cluster counts as stuck in a loop.
const STEPS_MAX: u64 = 20_000_000;

impl SimCluster {
    /// Runs everything for this much virtual time.
    pub fn drive(&mut self, nanos: u64) {
        let until = self.now().after_nanos(nanos);
        self.drive_until(until, |_| false);
    }

    /// Runs everything until `done` or this moment. Returns whether `done` held.
    ///
    /// # Panics
    /// When the cluster loops without progress.
    pub fn drive_until(&mut self, until: Instant, done: impl Fn(&SimCluster) -> bool) -> bool {
        (0..self.node_count()).for_each(|node| self.note_damaged_files(node));
        // A task that was run to completion, such as a scan, may have ended other tasks.
        let places = self.nodes.iter().flat_map(|node| &node.hosts).map(|host| host.address);
        places
            .collect::<Vec<_>>()
            .into_iter()
            .for_each(|address| self.handle_stage_change(address));
        for _ in 0..STEPS_MAX {
            if done(self) {
                return true;
            }
            if self.now() >= until {
                return false;
            }
            self.step(until);
        }
        panic!("the cluster spins");
    }

    fn step(&mut self, until: Instant) {
        let now = self.now();
        super::logging::begin_step(now, None);
        if self.next_arrival().is_some_and(|next| next <= now) {
            self.arrive(now);
        }
        let ready = self.ready_hosts(now).count();
        if ready > 0 && self.rng.one_in(2) {
            return self.turn_one_of(ready, now);
        }
        match self.executor.step() {
            Step::Polled(group) => self.polled(group),
            Step::Halted(group) => self.halted(group),
            Step::Idle(_) if ready > 0 => self.turn_one_of(ready, now),
            Step::Idle(timer) => {
                let next = timer.into_iter().chain(self.next_arrival()).chain(self.next_timeout());
                let next = next.min().map_or(until, |next| next.min(until));
                self.executor.advance_slightly();
                self.executor.advance_to(next);
            }
        }
    }

    /// The power of a group was cut by one of its own disk operations.
    pub(super) fn halted(&mut self, group: u32) {
        let address = self.address_of_group(group);
        self.note(format!("the power of node {} is gone", address.node));
        self.crash(address.node);
    }

    fn address_of_group(&self, group: u32) -> ShardAddress {
        let mut hosts = self.nodes.iter().flat_map(|node| &node.hosts);
        hosts.find(|host| host.group == group).expect("each group belongs to a shard").address
    }

    fn ready_hosts(&self, now: Instant) -> impl Iterator<Item = ShardAddress> + '_ {
        let running = self.nodes.iter().filter(|node| !node.paused);
        running
            .flat_map(|node| &node.hosts)
            .filter(move |host| host.dirty || host.timeout.is_some_and(|timeout| timeout <= now))
            .map(|host| host.address)
    }

    /// Runs a loop iteration of one of the ready shard servers.
    fn turn_one_of(&mut self, ready: usize, now: Instant) {
        let chosen = self.rng.index(ready);
        let address = self.ready_hosts(now).nth(chosen).expect("chosen is below their count");
        self.turn(address);
    }

    /// When the next time-out of a shard server is due.
    fn next_timeout(&self) -> Option<Instant> {
        let running = self.nodes.iter().filter(|node| !node.paused);
        running.flat_map(|node| &node.hosts).filter_map(|host| host.timeout).min()
    }

    /// When the next delivery or client action is due.
    fn next_arrival(&self) -> Option<Instant> {
        let clients = self.clients.iter().filter_map(|client| client.next_at());
        let operators = self.operators.iter().filter_map(|operator| operator.next_at());
        clients
            .chain(operators)
            .chain(self.hedging.next_at())
            .chain(self.redis.next_at())
            .chain(self.items.next_at())
            .chain(self.feeds.next_at())
            .chain(self.holders.next_at())
            .chain(self.network.next_due())
            .chain(self.streams.next_due())
            .min()
    }

    /// Handles a poll of a task of the group.
    fn polled(&mut self, group: u32) {
        let address = self.address_of_group(group);
        let host = &mut self.nodes[address.node as usize].hosts[address.shard as usize];
        host.dirty = host.takes_input();
        self.handle_stage_change(address);
    }

    /// Handles a shard that has opened or stopped.
    fn handle_stage_change(&mut self, address: ShardAddress) {
        let host = &mut self.nodes[address.node as usize].hosts[address.shard as usize];
        match host.poll_stage(&self.common) {
            None => {}
            Some(Change::Opened) => {
                self.note(format!("{address:?} serves"));
                self.observe(address.node);
                self.note_disturbance(address.node);
                if self.is_up(address.node) {
                    self.check_disks_are_current(address.node);
                }
            }
            Some(Change::Stopped(in_good_order)) => {
                self.note(format!("{address:?} has stopped"));
                if !in_good_order {
                    // Writes that a failing disk had not accepted are lost with the process, as in
                    // a crash.
                    let (node, at) = (address.node, self.now().0);
                    self.history_log.mark(Mark::Crashed { node, at });
                }
                let host = &mut self.nodes[address.node as usize].hosts[address.shard as usize];
                let keys = host.end(&self.executor);
                self.hang_up(&keys);
                self.wake_at_closed_links();
            }
            Some(Change::NotOpened(error)) => self.not_opened(address, error),
        }
    }

    /// Handles a shard that did not open: its node does not start.
    fn not_opened(&mut self, address: ShardAddress, error: String) {
        self.note(format!("{address:?} does not start: {error}"));
        if !self.nodes[address.node as usize].ailing {
            let what = format!("{address:?} does not start: {error}");
            self.broken.push(Violation { checker: "start", key: 0, event: None, what });
        }
        // The node counts as down, but its tasks would continue and write beside its next boot
        // epoch.
        self.end_process(address.node);
    }

    fn hang_up(&mut self, keys: &[ConnectionKey]) {
        let now = self.now();
        for key in keys {
            if let Some(route) = self.routes.remove(key) {
                self.streams.closed_by_shard(now, *key, route.client);
            }
        }
    }

    fn turn(&mut self, address: ShardAddress) {
        self.executor.advance_slightly();
        self.turns += 1;
        super::logging::begin_step(self.now(), Some(address));
        let (began, reachable) = (self.now(), self.reachable_from(address.node));
        let node = &mut self.nodes[address.node as usize];
        let waiting: Vec<usize> = node.hosts.iter().map(|host| host.mesh_waiting()).collect();
        // Requests are checked against the schema that the iteration begins with; it may end with another.
        let schema = node.hosts[address.shard as usize].schema();
        if schema.is_some_and(|schema| users::restricted_may_write(&schema)) {
            node.restricted_may_write_at = began;
        }
        let output = node.hosts[address.shard as usize].turn(
            &waiting,
            reachable,
            &self.common,
            &mut self.rng,
        );
        let (is_removed, host) = (output.is_removed, &node.hosts[address.shard as usize]);
        let (boot_epoch, boot) = (host.boot_epoch, host.boots.own.present().unwrap_or_default());
        let seen = LastSeen { boot, log_end: output.log_end };
        for (shard, message) in output.mesh {
            node.hosts[shard as usize].push_mesh(message);
        }
        let now = self.now();
        for (to, lane, mut bytes) in output.envelopes {
            if let Some(bug) = self.history_log.planted_bug {
                bug.alter_message(&mut bytes);
            }
            let to = ShardAddress { node: to.node.0 - 1, shard: to.shard };
            // An envelope that is refused is lost, as when a link breaks.
            self.network.send(now, Packet { from: address, boot_epoch, seen, to, lane, bytes });
        }
        for (key, bytes) in output.bytes {
            if let Some(route) = self.routes.get(&key) {
                self.streams.send_down(now, key, route.client, bytes);
            }
        }
        self.hang_up(&output.closed);
        if self.common.is_monitored {
            let host = &mut self.nodes[address.node as usize].hosts[address.shard as usize];
            let link_down = self.network.next_link_down(address.node, began);
            host.timeout = host.timeout.map(|at| link_down.map_or(at, |down| down.min(at)));
            if address.shard == 0 {
                self.note_faults(address.node);
            }
        }
        if is_removed && self.is_up(address.node) {
            self.note(format!("node {} is removed", address.node));
            self.stop(address.node);
        }
        self.follow_replacement(address);
        self.look_for_losses(address.node, address.shard);
        self.observe(address.node);
        self.reconcile_members();
        if self.common.replace_after.is_some() {
            self.restart_if_requested(address.node);
        }
    }

    /// A process has ended. Its closed connections wake the shards of the other nodes, which matters where detection
    /// times are checked. Elsewhere a shard notices them in one of its next loop iterations, as if it were busy.
    pub(super) fn wake_at_closed_links(&mut self) {
        if self.common.is_monitored {
            let hosts = self.nodes.iter_mut().flat_map(|node| &mut node.hosts);
            hosts.for_each(|host| host.dirty = host.takes_input());
        }
    }

    /// The nodes with established links from this one, as far as it knows.
    fn reachable_from(&mut self, node: u32) -> NodeSet {
        let now = self.now();
        let others = (0..self.node_count()).filter(|other| *other != node);
        others
            .filter(|other| {
                let alive = self.nodes[*other as usize].hosts.iter().any(|host| host.takes_input());
                !self.network.is_known_down(node, *other, alive, now)
            })
            .map(node_id)
            .collect()
    }

    /// Delivers everything that is due, then runs the clients whose next action is due.
    fn arrive(&mut self, now: Instant) {
        while let Some(packet) = self.network.pop_due(now) {
            if !self.is_admitted(&packet) {
                continue;
            }
            let host = &mut self.nodes[packet.to.node as usize].hosts[packet.to.shard as usize];
            if host.takes_input() {
                host.push_parcel(packet);
            }
        }
        let mut actions = Vec::new();
        while let Some(delivery) = self.streams.pop_due(now) {
            match delivery {
                Delivery::ToShard(address, input) => {
                    let host = &mut self.nodes[address.node as usize].hosts[address.shard as usize];
                    if host.takes_input() {
                        host.push_input(input);
                    }
                }
                Delivery::ToClient(_, key, output) if is_scripted(key) => {
                    self.scripted.deliver(key, output);
                }
                Delivery::ToClient(slot, key, output) if is_hedging(key) => {
                    self.hedging.deliver(slot, key, output, now);
                }
                Delivery::ToClient(_, key, output) if uses_database(key) => {
                    self.redis.deliver(key, output, now, &mut actions);
                    self.grant(&mut actions, now);
                }
                Delivery::ToClient(_, key, output) if is_item_client(key) => {
                    self.items.deliver(key, output, now, &mut actions);
                }
                Delivery::ToClient(client, key, output) if feed::NUMBERS.contains(&client) => {
                    self.feeds.deliver(client, key, output, now, &mut actions);
                    self.grant(&mut actions, now);
                }
                Delivery::ToClient(client, key, output)
                    if super::leases::NUMBERS.contains(&client) =>
                {
                    self.holders.deliver(client, key, &output, now);
                }
                Delivery::ToClient(client, key, output) if client >= operator::FIRST => {
                    let operator = &mut self.operators[(client - operator::FIRST) as usize];
                    match output {
                        Output::Bytes(bytes) => operator.received(key, &bytes, now, &mut actions),
                        Output::Closed => operator.closed(key, now),
                    }
                    self.grant(&mut actions, now);
                }
                Delivery::ToClient(client, key, output) => {
                    let Some(client) = self.clients.get_mut(client as usize) else { continue };
                    match output {
                        Output::Bytes(bytes) => {
                            client.received(key, &bytes, now, &mut self.history_log, &mut actions);
                        }
                        Output::Closed => client.closed(key, now, &mut self.history_log),
                    }
                    self.grant(&mut actions, now);
                }
            }
        }
        for index in 0..self.clients.len() {
            if self.clients[index].next_at().is_some_and(|next| next <= now) {
                self.clients[index].act(now, &mut self.history_log, &mut actions);
                self.grant(&mut actions, now);
            }
        }
        for index in 0..self.operators.len() {
            if self.operators[index].next_at().is_some_and(|next| next <= now) {
                self.operators[index].act(now, &mut actions);
                self.grant(&mut actions, now);
            }
        }
        self.hedging.act(now, &mut self.history_log, &mut actions);
        self.redis.act(now, &mut actions);
        self.items.act(now, &mut actions);
        self.feeds.act(now, &mut actions);
        self.holders.act(now, &mut actions);
        self.grant(&mut actions, now);
    }

    fn address_for(&mut self, key: ConnectionKey, number: u32, node: u32) -> ShardAddress {
        let shards = self.shard_count(node);
        match number.checked_sub(operator::FIRST) {
            _ if is_scripted(key)
                || is_hedging(key)
                || uses_database(key)
                || is_item_client(key)
                || super::leases::NUMBERS.contains(&number)
                || feed::NUMBERS.contains(&number) =>
            {
                let shard = u32::try_from(self.rng.below(shards.into())).expect("a few shards");
                ShardAddress { node, shard }
            }
            None => self.clients[number as usize].address_on(node, shards),
            Some(index) => {
                ShardAddress { node, shard: self.operators[index as usize].shard_of(shards) }
            }
        }
    }

    /// Carries out the requests of a client or operator.
    pub(super) fn grant(&mut self, actions: &mut Vec<ClientAction>, now: Instant) {
        for action in actions.drain(..) {
            match action {
                ClientAction::Connect(key, node) => {
                    let number = u32::try_from(key.0 & 0xffff_ffff).expect("half of a key");
                    let address = self.address_for(key, number, node);
                    let is_up = self.nodes[node as usize].hosts[address.shard as usize].is_up();
                    if is_up {
                        self.routes.insert(key, Route { client: number, address });
                        self.streams.open(now, key, address);
                    } else {
                        self.streams.closed_by_shard(now, key, number);
                    }
                }
                ClientAction::Send(key, bytes) => {
                    if let Some(route) = self.routes.get(&key) {
                        self.streams.send_up(now, key, route.address, bytes);
                    }
                }
                ClientAction::Close(key) => {
                    if let Some(route) = self.routes.remove(&key) {
                        self.streams.closed_by_client(now, key, route.address);
                    }
                }
                ClientAction::Granted(node, since) => {
                    if self.nodes[node as usize].restricted_may_write_at < since {
                        let what = format!(
                            "node {node} has let the restricted user write, who had no right"
                        );
                        let checker = "rights";
                        self.broken.push(Violation { checker, key: 0, event: None, what });
                    }
                }
                ClientAction::Disorder(what) => {
                    let checker = "order";
                    self.broken.push(Violation { checker, key: 0, event: None, what });
                }
                ClientAction::Overdue { node, since, what } => {
                    let target = &self.nodes[node as usize];
                    let well = !target.paused && target.wanted && target.disturbed < since;
                    if well {
                        let what = format!("node {node}: {what}");
                        let checker = "deadline";
                        self.broken.push(Violation { checker, key: 0, event: None, what });
                    }
                }
            }
        }
    }
}
