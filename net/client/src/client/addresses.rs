//! Finds a node that accepts no connections at the address that the client knows.
//!
//! A node has up to two addresses: the one that the cluster lists, and a configured one at which it has answered, for
//! example through NAT. Failed attempts alternate between them. The listed address can change without a new map
//! version, so the client also requests the list from another node while attempts fail. That list also has the IP
//! addresses of host names, for which DNS may be outdated. Every second attempt uses the IP address.
//!
//! Invariants: one request for the list at a time, and none while all nodes accept connections. Only the address of a
//! failing node is replaced, and never by a node with an older map.

use std::sync::Arc;

use std::net::IpAddr;

use annulus_model::{Instant, OriginId};
use annulus_wire::hello::{FEATURE_IPS, FEATURE_MAP, Hello, Node, Welcome, want};
use annulus_wire::request::Outgoing;
use futures_channel::oneshot;

use super::connect::Backoff;
use super::health::NodeState;
use super::link::Flush;
use super::pool::{Pool, State};

/// Least time between two requests for the list, in nanoseconds. Up to as much again is added at random.
const INTERVAL_NANOS: u64 = 1_000_000_000;

impl State {
    /// The address at which the cluster lists a node.
    pub(super) fn listed_address(&self, node: OriginId) -> Option<&String> {
        let listed = self.welcome.as_ref()?.nodes.iter().find(|it| it.id == node)?;
        Some(&listed.address).filter(|address| !address.is_empty())
    }

    /// Where the next attempt to connect goes.
    pub(super) fn next_address(&self, node: OriginId) -> Option<(&String, Option<IpAddr>)> {
        let address = self.addresses.get(&node)?;
        let ip =
            self.watched.get(&node).filter(|it| it.uses_reported_ip).and_then(|it| it.reported_ip);
        Some(
            ip.and_then(|_| self.listed_address(node))
                .map_or((address, None), |listed| (listed, ip)),
        )
    }

    /// Makes the next attempt use another address of the node. `ip` is that of the failed one.
    pub(super) fn alternate_address(&mut self, node: OriginId, ip: Option<IpAddr>) {
        if let Some(watched) = self.watched.get_mut(&node) {
            watched.uses_reported_ip = watched.reported_ip != ip;
        }
        if ip.is_some() {
            return;
        }
        let (Some(listed), Some(reached)) = (self.listed_address(node), self.reached.get(&node))
        else {
            return;
        };
        let other =
            if self.addresses.get(&node) == Some(listed) { reached } else { listed }.clone();
        self.addresses.insert(node, other);
    }

    fn is_failing(&self, node: OriginId) -> bool {
        self.watched.get(&node).is_some_and(|watched| watched.backoff.has_failed())
    }
}

impl Pool {
    /// Schedules a request for the list after an attempt to connect has failed.
    pub(super) fn check_addresses_soon(&self, state: &mut State, now: Instant, random: u64) {
        let due = *state.addresses_due.get_or_insert(now.after_nanos(random % INTERVAL_NANOS));
        self.timer.tick_at(due);
    }

    /// Requests the list when that is due, and applies the reply. Returns whether a request is in flight.
    pub(super) fn follow_addresses(&self, now: Instant) -> bool {
        let mut guard = self.lock();
        let state = &mut *guard;
        if let Some(reply) = &mut state.addresses_reply {
            let outcome = match reply.try_recv() {
                Ok(None) => return true,
                Ok(Some(outcome)) => outcome.ok(),
                Err(oneshot::Canceled) => None,
            };
            state.addresses_reply = None;
            if let Some(listed) = outcome.and_then(|answer| Welcome::decode(&answer.body).ok()) {
                self.adopt_addresses(state, listed, now);
            }
        }
        if state.addresses_due.take_if(|due| *due <= now).is_some()
            && state.addresses.keys().any(|node| state.is_failing(*node))
        {
            let random = self.retry().random();
            state.addresses_due = Some(now.after_nanos(INTERVAL_NANOS + random % INTERVAL_NANOS));
            self.request_addresses(state, now, random);
        }
        if let Some(due) = state.addresses_due {
            self.timer.tick_at(due);
        }
        state.addresses_reply.is_some()
    }

    /// Sends the request to a random node that responds, because one node may have an outdated list.
    fn request_addresses(&self, state: &mut State, now: Instant, random: u64) {
        let mut nodes: Vec<OriginId> = state.slots.connected_from(OriginId(0)).collect();
        nodes.retain(|node| {
            state.watch(*node, now, &self.options).health.node_state(now) != NodeState::Silent
        });
        let at = usize::try_from(random % nodes.len().max(1) as u64).unwrap_or(0);
        let link = nodes.get(at).and_then(|node| state.slots.link_to(*node));
        let ips = link.filter(|it| it.features & FEATURE_IPS != 0).map_or(0, |_| want::IPS);
        let hello = Outgoing::Hello(Hello { wants: want::NODES | ips, ..self.hello() });
        let deadline = self.timer.clock.after(self.options.connect_timeout);
        // A server without the feature answers only one HELLO per connection.
        state.addresses_reply = link
            .filter(|link| link.features & FEATURE_MAP != 0)
            .and_then(|link| link.send(deadline, 0, &hello, Flush::Writer).ok());
    }

    fn adopt_addresses(&self, state: &mut State, listed: Welcome, now: Instant) {
        if state.welcome.as_ref().is_none_or(|known| listed.map_version < known.map_version) {
            return;
        }
        for Node { id, address, .. } in listed.nodes {
            let (address, ip) = address.split_once(' ').unwrap_or((&address, ""));
            let (address, ip) = (address.to_owned(), ip.parse().ok());
            let Some(known) = state.listed_address(id).filter(|_| state.is_failing(id)) else {
                continue;
            };
            let is_same_address = *known == address;
            let watched = state.watch(id, now, &self.options);
            if is_same_address && (ip.is_none() || ip == watched.reported_ip) {
                continue;
            }
            (watched.reported_ip, watched.uses_reported_ip) = (ip, true);
            watched.backoff = Backoff::default();
            watched.health.forget_probe_failures();
            let known = state.welcome.iter_mut().flat_map(|it| &mut Arc::make_mut(it).nodes);
            known.filter(|node| node.id == id).for_each(|node| node.address.clone_from(&address));
            state.addresses.insert(id, address);
            self.connect_node(state, id, now);
        }
    }
}
