//! The client's copy of the partition map, and how it is updated.
//!
//! Each request carries a hint of the client's map version, and a node with a newer map reports
//! this in its replies. The client then requests the map from that node: once, however many replies
//! report it, after a random pause unless its map lacks members, on an existing connection. Until the
//! answer arrives, an old map only costs an extra hop, because every node forwards requests.
//!
//! Invariants: an older map never replaces a newer one; one map request at a time, and the pause
//! before the next grows while they bring nothing new. Connections to nodes that are no longer in
//! the map are closed, once there is one to a member; requests in flight on them end first.
//! [`RefreshSchedule`] decides when to request the map, and is pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use annulus_model::{Instant, OriginId, PartitionId, Token};
use annulus_wire::hello::{NodeLocation, Replica, Run, Welcome, map_hint};
use annulus_wire::request::Outgoing;
use futures_channel::oneshot;

use super::link::{Flush, Link, Outcome};
use super::pool::{Pool, State};
use super::types::ClientOptions;

/// The map requests of all clients are spread over this time, in nanoseconds.
const JITTER: u64 = 1_000_000_000;
/// Least pause between two map requests, in nanoseconds; doubles up to 2^6 times while they bring
/// nothing new.
const PAUSE: u64 = 1_000_000_000;

/// Schedule of the map requests.
#[derive(Debug, Default)]
pub(crate) struct RefreshSchedule {
    due: Option<Instant>,
    not_before: Instant,
    /// Consecutive requests that brought nothing new.
    fruitless_requests: u32,
}

impl RefreshSchedule {
    /// A reply reported that the map is old. Returns when to request it, unless that is already scheduled.
    pub(crate) fn note_stale(&mut self, now: Instant, random: u64) -> Option<Instant> {
        if self.due.is_some() {
            return None;
        }
        self.due = Some(self.not_before.max(now).after_nanos(random % JITTER));
        self.due
    }

    /// When the next request is due; set until the request has ended.
    pub(crate) fn due(&self) -> Option<Instant> {
        self.due
    }

    /// The request was answered, or will not be.
    pub(crate) fn ended(&mut self, now: Instant, brought_news: bool) {
        self.fruitless_requests =
            if brought_news { 0 } else { (self.fruitless_requests + 1).min(6) };
        (self.due, self.not_before) = (None, now.after_nanos(PAUSE << self.fruitless_requests));
    }
}

/// Distance of a node from the client. The order is that of preference.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Distance {
    /// In the client's rack, as far as the client's location is known.
    Beside,
    /// In the client's data centre.
    Near,
    /// In another data centre, or in an unknown one.
    Far,
}

/// Distance of a node at `place` from a client in this data centre and rack; empty ones are unknown.
fn distance(dc: &str, rack: &str, place: &NodeLocation) -> Distance {
    match () {
        () if dc.is_empty() => Distance::Beside,
        () if dc != place.dc => Distance::Far,
        () if rack.is_empty() || rack == place.rack => Distance::Beside,
        () => Distance::Near,
    }
}

/// The partition map in a form that is looked up in constant time.
#[derive(Default)]
pub(super) struct Routes {
    partition_bits: u8,
    runs: Arc<[Run]>,
    /// For each partition, its index in `runs`.
    run_of_partition: Vec<u32>,
}

impl Routes {
    fn of(map: &Welcome) -> Routes {
        let runs = (0..).zip(map.runs.iter());
        let indexes = runs.flat_map(|(at, run)| std::iter::repeat_n(at, run.length as usize));
        Routes {
            partition_bits: map.partition_bits,
            runs: Arc::clone(&map.runs),
            run_of_partition: indexes.collect(),
        }
    }

    /// The replicas of a token, in order of preference; empty if the map does not cover it.
    pub(super) fn replicas(&self, token: Token) -> &[Replica] {
        if self.runs.is_empty() {
            return &[];
        }
        let PartitionId(partition) = token.partition(u32::from(self.partition_bits));
        let run = self.run_of_partition.get(partition as usize);
        run.map_or(&[], |at| &self.runs[*at as usize].replicas)
    }
}

/// The map request in flight, and the node that it goes to.
#[derive(Default)]
pub(super) struct MapRequest {
    pub(super) refresh: RefreshSchedule,
    to: OriginId,
    answer: Option<oneshot::Receiver<Outcome>>,
}

impl State {
    /// The hint of the client's map.
    pub(super) fn map_hint(&self) -> u16 {
        map_hint(self.welcome.as_ref().map_or(0, |known| known.map_version))
    }

    /// Whether the map is whole. A node that has just started sends one without the members that it has not met.
    fn knows_all_members(&self) -> bool {
        self.welcome.as_ref().is_some_and(|known| known.map_version != 0)
    }

    /// Whether a node is a member, as far as is known.
    pub(super) fn may_be_member(&self, node: OriginId) -> bool {
        let Some(known) = &self.welcome else { return true };
        known.map_version == 0 || known.nodes.iter().any(|member| member.id == node)
    }

    /// Applies the welcome of an introduction. Its map and its nodes are ignored if newer ones are known.
    pub(super) fn introduced(&mut self, welcome: &Welcome, options: &ClientOptions) {
        let mut welcome = welcome.clone();
        if let Some(known) = &self.welcome
            && welcome.map_version < known.map_version
        {
            welcome.map_version = known.map_version;
            welcome.partition_bits = known.partition_bits;
            (welcome.runs, welcome.nodes) = (known.runs.clone(), known.nodes.clone());
        }
        self.follow(welcome, options);
    }

    /// Routes requests by this map, to near replicas first.
    fn follow(&mut self, mut map: Welcome, options: &ClientOptions) {
        if self.data_centre.is_empty() {
            // The client is taken to be near the first node that answered it.
            let introducer = map.nodes.iter().find(|node| node.id == map.node);
            self.data_centre = match options.data_centre.as_str() {
                "" => introducer.map_or_else(String::new, |node| node.place.dc.clone()),
                named => named.to_owned(),
            };
        }
        let dc = &self.data_centre;
        let distance = |place: &NodeLocation| distance(dc, &options.rack, place);
        let distances: BTreeMap<OriginId, Distance> =
            map.nodes.iter().map(|node| (node.id, distance(&node.place))).collect();
        for run in Arc::make_mut(&mut map.runs) {
            run.replicas.sort_by_key(|replica| distances.get(&replica.node).copied());
        }
        let far = distances.iter().filter(|(_, distance)| **distance == Distance::Far);
        self.far = far.map(|(node, _)| *node).collect();
        let mut addresses: BTreeMap<OriginId, String> =
            map.nodes.iter().map(|node| (node.id, node.address.clone())).collect();
        for (node, address) in &self.reached {
            // Until all members are known, one may be missing in the list.
            let is_member = map.map_version == 0 || addresses.contains_key(node);
            if is_member && self.addresses.get(node) == Some(address) {
                addresses.insert(*node, address.clone());
            }
        }
        self.routes = Arc::new(Routes::of(&map));
        self.addresses = addresses;
        self.welcome = Some(Arc::new(map));
        // The next request chooses the standby nodes again.
        self.is_spread = false;
    }

    /// Removes the connections to nodes that are no longer members, if there is one to a member.
    /// Drop them outside the lock, because that wakes the tasks that wait for them.
    pub(super) fn take_unused_links(&mut self) -> Vec<Arc<Link>> {
        let addresses = &self.addresses;
        let is_member = |node: OriginId| addresses.contains_key(&node);
        if !self.slots.connected_from(OriginId(0)).any(is_member) {
            return Vec::new();
        }
        self.watched.retain(|node, _| is_member(*node));
        self.probed.retain(|node| is_member(*node));
        self.slots.take_nodes(|node| !is_member(node))
    }
}

impl Pool {
    /// A node has a newer map than the one with this hint.
    pub(super) fn map_is_old(&self, node: OriginId, known: u16) {
        let (now, random) = (self.timer.clock.now(), self.retry().random());
        let mut state = self.lock();
        // A client that lacks members may have no node to fail over to, so it does not pause.
        let random = if state.knows_all_members() { random } else { 0 };
        // Otherwise the newer map has arrived meanwhile.
        if known == state.map_hint()
            && let Some(due) = state.question.refresh.note_stale(now, random)
        {
            state.question.to = node;
            drop(state);
            self.timer.tick_at(due);
        }
    }

    /// Requests the map when that is due, and applies the answer. Returns whether a request is in flight.
    pub(super) fn follow_map(&self, now: Instant) -> bool {
        let mut state = self.lock();
        if let Some(answer) = &mut state.question.answer {
            let outcome = match answer.try_recv() {
                Ok(None) => return true,
                Ok(Some(outcome)) => outcome.ok(),
                Err(oneshot::Canceled) => None,
            };
            state.question.answer = None;
            drop(state);
            // An error reply is not a welcome either.
            let welcome = outcome.and_then(|answer| Welcome::decode(&answer.body).ok());
            self.apply_reply(now, welcome);
            return false;
        }
        let Some(due) = state.question.refresh.due() else { return false };
        if now < due {
            drop(state);
            self.timer.tick_at(due);
            return false;
        }
        let link = state.slots.link_to(state.question.to).cloned();
        let deadline = self.timer.clock.after(self.options.connect_timeout);
        let hello = Outgoing::Hello(self.hello());
        let sent = link.map(|link| link.send(deadline, 0, &hello, Flush::Writer));
        match sent {
            Some(Ok(answer)) => state.question.answer = Some(answer),
            // Another node will report the new map too.
            Some(Err(_)) | None => state.question.refresh.ended(now, false),
        }
        state.question.answer.is_some()
    }

    fn apply_reply(&self, now: Instant, welcome: Option<Welcome>) {
        welcome.iter().for_each(|welcome| self.note_features(welcome));
        let mut state = self.lock();
        let known = state.welcome.clone();
        let newer =
            welcome.zip(known).filter(|(welcome, known)| welcome.map_version > known.map_version);
        state.question.refresh.ended(now, newer.is_some());
        let Some((welcome, known)) = newer else { return };
        // Requests without a key still go to the node of the last introduction.
        let map = Welcome {
            map_version: welcome.map_version,
            // Partitions may have been split.
            partition_bits: welcome.partition_bits,
            runs: welcome.runs,
            nodes: welcome.nodes,
            namespaces: welcome.namespaces,
            ..(*known).clone()
        };
        state.follow(map, &self.options);
        let left = state.take_unused_links();
        self.note_many(&state);
        drop(state);
        drop(left);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000_000;

    fn at(seconds: u64) -> Instant {
        Instant(seconds * SECOND)
    }

    #[test]
    fn stale_map_replies_trigger_one_refresh_per_second() {
        let mut refresh = RefreshSchedule::default();
        let due = refresh.note_stale(at(5), 7 * SECOND + 3).unwrap();
        assert_eq!(due, Instant(5 * SECOND + 3));
        for random in 0..1_000 {
            assert_eq!(refresh.note_stale(at(5), random), None);
        }
        assert_eq!(refresh.due(), Some(due));
        refresh.ended(at(6), true);
        assert_eq!(refresh.due(), None);
    }

    #[test]
    fn unproductive_map_refreshes_back_off() {
        let (mut refresh, mut now, mut pauses) = (RefreshSchedule::default(), at(0), Vec::new());
        for _ in 0..8 {
            refresh.ended(now, false);
            let due = refresh.note_stale(now, 0).unwrap();
            pauses.push(due.nanos_since(now) / SECOND);
            now = due;
        }
        assert_eq!(pauses, [2, 4, 8, 16, 32, 64, 64, 64]);
        refresh.ended(now, true);
        assert_eq!(refresh.note_stale(now, 0), Some(now.after_nanos(SECOND)));
    }
}
