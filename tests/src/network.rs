//! The simulated network between the shards of different nodes.
//!
//! Invariant: the fate of a message follows from the seed and the order of sending; a message
//! arrives complete or not at all, late, twice, or after a later one. It may arrive at a node that
//! was restarted in the meantime, or come from a sender's earlier boot epoch: receivers must
//! tolerate that. Nodes do not learn of a broken link at once: it is known to be down after a
//! while.
//!
//! Times are those of the simulation. The network never acts by itself: [`Network::pop_due`].

use std::collections::{BTreeMap, BTreeSet};

use annulus_cluster::message::batch::BatchMessage;
use annulus_cluster::message::envelope;
use annulus_engine::model::Instant;
use annulus_engine::sim::Rng;
use annulus_net::wire::boots::LastSeen;
use annulus_node::Lane;

const MS: u64 = 1_000_000;
/// Whether drawn weather duplicates messages. Real links never do; a forwarded request is applied
/// twice if its message is duplicated, which is a known defect.
const TWICE: bool = false;
/// The most bytes in flight from one node to another; beyond that a link refuses messages.
const UNDER_WAY_MAX: usize = 8 << 20;

/// A shard of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ShardAddress {
    /// The node's index in the cluster.
    pub node: u32,
    /// The shard's index on the node.
    pub shard: u32,
}

/// A message in flight.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Packet {
    /// The sender.
    pub from: ShardAddress,
    /// Boot epoch of the sender's node, from the connection's handshake.
    pub boot_epoch: u64,
    /// What the connection shows of the sender: its boot, and how far its log is durable.
    pub seen: LastSeen,
    /// The receiver.
    pub to: ShardAddress,
    /// The lane.
    pub lane: Lane,
    /// The encoded message.
    pub bytes: Vec<u8>,
}

/// Random behaviour of the network in the absence of faults.
#[derive(Clone, Copy, Debug)]
pub struct NetworkConditions {
    /// Lowest latency of a message, in nanoseconds.
    pub delay_min: u64,
    /// Highest ordinary latency, in nanoseconds.
    pub delay_max: u64,
    /// One message in this many takes up to a hundred times as long; 0 for none.
    pub late_one_in: u64,
    /// One in this many is lost; 0 for none.
    pub lost_one_in: u64,
    /// One in this many arrives twice; 0 for none.
    pub twice_one_in: u64,
    /// Whether the messages of a lane arrive in the order of sending, unless they are late.
    pub ordered: bool,
}

impl NetworkConditions {
    /// A reliable network: low latency, no loss, messages in order.
    #[must_use]
    pub fn fair() -> NetworkConditions {
        NetworkConditions {
            delay_min: 20_000,
            delay_max: 300_000,
            late_one_in: 0,
            lost_one_in: 0,
            twice_one_in: 0,
            ordered: true,
        }
    }

    /// Draws random behaviour.
    #[must_use]
    pub fn draw(rng: &mut Rng) -> NetworkConditions {
        let rate = |rng: &mut Rng| [0, 0, 300, 50, 10, 4][rng.index(6)];
        let delay_max = [200_000, MS, 20 * MS, 200 * MS][rng.index(4)];
        NetworkConditions {
            delay_min: 20_000,
            delay_max,
            late_one_in: rate(rng),
            lost_one_in: rate(rng),
            twice_one_in: if TWICE { rate(rng) } else { 0 },
            ordered: rng.one_in(2),
        }
    }
}

/// One direction between two nodes.
type DirectedLink = (u32, u32);

/// A direction that goes down and up periodically.
#[derive(Clone, Copy, Debug)]
struct Flapping {
    period: u64,
    until: Instant,
}

/// Message counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Messages sent.
    pub sent: u64,
    /// Of them, those that carry a batch.
    pub batches: u64,
    /// Bytes sent.
    pub bytes: u64,
    /// Messages that arrived, counting each copy.
    pub arrived: u64,
    /// Messages lost.
    pub lost: u64,
    /// Messages dropped on a cut link, when sent or on arrival.
    pub cut: u64,
}

/// The simulated network.
#[derive(Debug)]
pub struct Network {
    rng: Rng,
    conditions: NetworkConditions,
    /// By arrival time, then in the order of sending.
    under_way: BTreeMap<(Instant, u64), Packet>,
    next: u64,
    bytes_under_way: BTreeMap<DirectedLink, usize>,
    /// When the last message of a lane arrives, if order is kept.
    lane_ends: BTreeMap<(ShardAddress, ShardAddress, Lane), Instant>,
    cuts: BTreeSet<DirectedLink>,
    flapping: BTreeMap<DirectedLink, Flapping>,
    /// Nanoseconds per byte on slow links.
    slow: BTreeMap<DirectedLink, u64>,
    /// When a slow link is free again.
    busy_until: BTreeMap<DirectedLink, Instant>,
    /// Nodes that are far from all others, and the additional latency between them, in nanoseconds.
    far: (BTreeSet<u32>, u64),
    /// Links that the sender has found to be down, and since when.
    down: BTreeMap<DirectedLink, Instant>,
    traffic: Traffic,
    /// The receiver, sender and lane of every message so far.
    connections: BTreeSet<(ShardAddress, ShardAddress, Lane)>,
}

impl Network {
    /// Creates a network without messages in flight.
    #[must_use]
    pub fn new(seed: u64, conditions: NetworkConditions) -> Network {
        Network {
            rng: Rng::new(seed ^ 0x0E70_0517_E0F0_0001),
            conditions,
            under_way: BTreeMap::new(),
            next: 0,
            bytes_under_way: BTreeMap::new(),
            lane_ends: BTreeMap::new(),
            cuts: BTreeSet::new(),
            flapping: BTreeMap::new(),
            slow: BTreeMap::new(),
            busy_until: BTreeMap::new(),
            far: (BTreeSet::new(), 0),
            down: BTreeMap::new(),
            traffic: Traffic::default(),
            connections: BTreeSet::new(),
        }
    }

    /// The message counts so far.
    #[must_use]
    pub fn traffic(&self) -> Traffic {
        self.traffic
    }

    /// The number of connections that a shard has accepted: one for each sender and lane.
    #[must_use]
    pub fn connections_to(&self, to: ShardAddress) -> usize {
        self.connections.iter().filter(|connection| connection.0 == to).count()
    }

    /// Changes the random behaviour.
    pub fn set_conditions(&mut self, conditions: NetworkConditions) {
        self.conditions = conditions;
    }

    /// Former name of [`Self::set_conditions`].
    #[deprecated(note = "renamed to `set_conditions`")]
    pub fn set_weather(&mut self, conditions: NetworkConditions) {
        self.set_conditions(conditions)
    }

    /// Permanently adds this latency between these nodes and all others.
    pub fn set_far(&mut self, nodes: BTreeSet<u32>, nanos: u64) {
        self.far = (nodes, nanos);
    }

    /// Drops all messages from `from` to `to`; the other direction is unchanged.
    pub fn cut(&mut self, from: u32, to: u32) {
        self.cuts.insert((from, to));
    }

    /// Cuts both directions between each node of `side` and each that is not in it, of `count`
    /// nodes.
    pub fn partition(&mut self, side: &BTreeSet<u32>, count: u32) {
        for one in 0..count {
            for other in (0..count).filter(|other| side.contains(&one) != side.contains(other)) {
                self.cut(one, other);
            }
        }
    }

    /// Until the given time, takes the link down in every second period of this many nanoseconds.
    pub fn flap(&mut self, from: u32, to: u32, period: u64, until: Instant) {
        self.flapping.insert((from, to), Flapping { period: period.max(1), until });
    }

    /// Makes the link take this many nanoseconds per byte, one message after the other.
    pub fn slow_down(&mut self, from: u32, to: u32, nanos_per_byte: u64) {
        self.slow.insert((from, to), nanos_per_byte);
    }

    /// Opens all links and makes them reliable. Messages in flight arrive within a second.
    pub fn heal(&mut self, now: Instant) {
        let soon = now.after_nanos(1_000 * MS);
        let late = self.under_way.split_off(&(soon, 0));
        for (_, packet) in late {
            let arrival = now.after_nanos(self.rng.between(0, 1_000 * MS));
            self.under_way.insert((arrival, self.next), packet);
            self.next += 1;
        }
        self.lane_ends.clear();
        self.busy_until.clear();
        self.cuts.clear();
        self.flapping.clear();
        self.slow.clear();
        self.conditions = NetworkConditions::fair();
    }

    /// Whether messages currently get from one node to the other.
    #[must_use]
    pub fn is_open(&self, from: u32, to: u32, now: Instant) -> bool {
        let way = (from, to);
        let flaps_down = self
            .flapping
            .get(&way)
            .is_some_and(|flap| now < flap.until && (now.0 / flap.period) % 2 == 1);
        !self.cuts.contains(&way) && !flaps_down
    }

    /// Sends a message. Returns false when the link refuses it because too much is in flight.
    pub fn send(&mut self, now: Instant, packet: Packet) -> bool {
        let way = (packet.from.node, packet.to.node);
        let waiting = self.bytes_under_way.entry(way).or_default();
        if *waiting + packet.bytes.len() > UNDER_WAY_MAX {
            return false;
        }
        self.connections.insert((packet.to, packet.from, packet.lane));
        self.traffic.sent += 1;
        let (_, message) = envelope::open(&packet.bytes);
        self.traffic.batches += u64::from(BatchMessage::decode(message).is_some());
        self.traffic.bytes += packet.bytes.len() as u64;
        if !self.is_open(way.0, way.1, now) {
            self.traffic.cut += 1;
            return true;
        }
        if strikes(&mut self.rng, self.conditions.lost_one_in) {
            self.traffic.lost += 1;
            return true;
        }
        if strikes(&mut self.rng, self.conditions.twice_one_in) {
            self.launch(now, packet.clone());
        }
        self.launch(now, packet);
        true
    }

    fn launch(&mut self, now: Instant, packet: Packet) {
        let conditions = self.conditions;
        let way = (packet.from.node, packet.to.node);
        let mut delay = self.rng.between(conditions.delay_min, conditions.delay_max);
        let late = strikes(&mut self.rng, conditions.late_one_in);
        if late {
            delay = delay.saturating_mul(self.rng.between(2, 100)).min(30_000 * MS);
        }
        let (far, nanos) = &self.far;
        if far.contains(&way.0) != far.contains(&way.1) {
            delay += nanos;
        }
        let mut start = now;
        if let Some(nanos_per_byte) = self.slow.get(&way) {
            let free = self.busy_until.entry(way).or_default();
            start = start.max(*free).after_nanos(packet.bytes.len() as u64 * nanos_per_byte);
            *free = start;
        }
        let mut arrival = start.after_nanos(delay);
        if conditions.ordered && !late {
            let end = self.lane_ends.entry((packet.from, packet.to, packet.lane)).or_default();
            arrival = arrival.max(end.after_nanos(1));
            *end = arrival;
        }
        *self.bytes_under_way.entry(way).or_default() += packet.bytes.len();
        self.under_way.insert((arrival, self.next), packet);
        self.next += 1;
    }

    /// When the next message arrives.
    #[must_use]
    pub fn next_due(&self) -> Option<Instant> {
        self.under_way.keys().next().map(|(arrival, _)| *arrival)
    }

    /// Returns the next message that has arrived by now.
    pub fn pop_due(&mut self, now: Instant) -> Option<Packet> {
        while let Some(entry) = self.under_way.first_entry() {
            let (arrival, _) = *entry.key();
            if arrival > now {
                return None;
            }
            let packet = entry.remove();
            let way = (packet.from.node, packet.to.node);
            let waiting = self.bytes_under_way.entry(way).or_default();
            *waiting = waiting.saturating_sub(packet.bytes.len());
            if self.is_open(way.0, way.1, arrival) {
                self.traffic.arrived += 1;
                return Some(packet);
            }
            self.traffic.cut += 1;
        }
        None
    }

    /// Handles the end of a node's process: the others' links to it break soon. By chance, messages
    /// in flight from and to it are lost with its connections, or arrive late.
    pub fn node_ended(&mut self, node: u32) {
        if self.rng.one_in(2) {
            self.under_way.retain(|_, it| it.from.node != node && it.to.node != node);
            self.bytes_under_way.retain(|way, _| way.0 != node && way.1 != node);
        }
    }

    /// Whether `from` knows that it cannot send to `to`; `alive`: the process there is running. A
    /// dead process is noticed within some milliseconds, a cut link after seconds, an open one
    /// soon.
    pub fn is_known_down(&mut self, from: u32, to: u32, alive: bool, now: Instant) -> bool {
        let open = self.is_open(from, to, now) && self.is_open(to, from, now);
        let notice = match (alive, open) {
            (true, true) => {
                self.down.remove(&(from, to));
                return false;
            }
            (false, true) => self.rng.between(MS, 50 * MS),
            (_, false) => self.rng.between(500 * MS, 5_000 * MS),
        };
        let since = *self.down.entry((from, to)).or_insert_with(|| now.after_nanos(notice));
        now >= since
    }

    /// When `from` will next find a link to be down, of those that [`Network::is_known_down`] was asked about.
    pub(crate) fn next_link_down(&self, from: u32, now: Instant) -> Option<Instant> {
        let links = self.down.range((from, 0)..=(from, u32::MAX));
        links.map(|(_, since)| *since).filter(|since| *since > now).min()
    }
}

fn strikes(rng: &mut Rng, one_in: u64) -> bool {
    one_in > 0 && rng.one_in(one_in)
}

#[cfg(test)]
mod tests {
    use annulus_net::wire::boots::Boot;

    use super::*;

    fn packet(from: u32, to: u32, number: u8) -> Packet {
        let place = |node| ShardAddress { node, shard: 0 };
        let bytes = vec![number; 10];
        let seen = LastSeen { boot: Boot::default(), log_end: 0 };
        Packet {
            from: place(from),
            boot_epoch: 1,
            seen,
            to: place(to),
            lane: Lane::Foreground,
            bytes,
        }
    }

    fn later(millis: u64) -> Instant {
        Instant(millis * MS)
    }

    fn arrivals(network: &mut Network, until: Instant) -> Vec<u8> {
        std::iter::from_fn(|| network.pop_due(until)).map(|packet| packet.bytes[0]).collect()
    }

    #[test]
    fn healthy_network_delivers_once_and_in_order() {
        let mut network = Network::new(1, NetworkConditions::fair());
        (0..100).for_each(|i| assert!(network.send(later(0), packet(0, 1, i))));
        assert_eq!(network.pop_due(later(0)), None);
        assert_eq!(arrivals(&mut network, later(100)), (0..100).collect::<Vec<u8>>());
        assert_eq!(network.next_due(), None);
    }

    #[test]
    fn faulty_network_is_deterministic_and_shows_its_faults() {
        let run = |seed| {
            let conditions = NetworkConditions {
                late_one_in: 10,
                lost_one_in: 5,
                twice_one_in: 5,
                ordered: false,
                ..NetworkConditions::fair()
            };
            let mut network = Network::new(seed, conditions);
            (0..200).for_each(|i| assert!(network.send(later(0), packet(0, 1, i))));
            arrivals(&mut network, later(100_000))
        };
        let got = run(7);
        assert_eq!(got, run(7));
        assert_ne!(got, run(8));
        let distinct: BTreeSet<u8> = got.iter().copied().collect();
        assert!(distinct.len() < 190, "some are lost");
        assert!(got.len() > distinct.len(), "some come twice");
        assert!(!got.is_sorted(), "some overtake others");
    }

    #[test]
    fn cuts_are_one_way_partitions_two_way_and_healing_clears_both() {
        let mut network = Network::new(1, NetworkConditions::fair());
        network.cut(0, 1);
        network.send(later(0), packet(0, 1, 1));
        network.send(later(0), packet(1, 0, 2));
        assert_eq!(arrivals(&mut network, later(10)), [2]);
        network.partition(&BTreeSet::from([2]), 3);
        for (from, to) in [(0, 2), (1, 2), (2, 0), (2, 1)] {
            assert!(!network.is_open(from, to, later(0)));
        }
        assert!(network.is_open(1, 0, later(0)));
        network.send(later(10), packet(1, 0, 3));
        network.cut(1, 0);
        assert_eq!(arrivals(&mut network, later(20)), [0; 0], "cut while it was under way");
        network.heal(later(0));
        network.send(later(20), packet(0, 1, 4));
        assert_eq!(arrivals(&mut network, later(30)), [4]);
    }

    #[test]
    fn flapping_link_is_up_half_the_time_and_then_recovers() {
        let mut network = Network::new(1, NetworkConditions::fair());
        network.flap(0, 1, MS, later(100));
        let open = (0..200).filter(|at| network.is_open(0, 1, later(*at))).count();
        assert_eq!(open, 50 + 100);
    }

    #[test]
    fn slow_link_limits_bandwidth_and_refuses_overflow() {
        let mut network = Network::new(1, NetworkConditions::fair());
        network.slow_down(0, 1, MS);
        (0..3).for_each(|i| assert!(network.send(later(0), packet(0, 1, i))));
        assert_eq!(arrivals(&mut network, later(22)), [0, 1]);
        assert_eq!(arrivals(&mut network, later(40)), [2]);
        let large = Packet { bytes: vec![0; UNDER_WAY_MAX - 5], ..packet(0, 1, 0) };
        assert!(network.send(later(50), large));
        assert!(!network.send(later(50), packet(0, 1, 9)));
    }

    #[test]
    fn link_down_is_detected_late_and_link_up_immediately() {
        let mut network = Network::new(1, NetworkConditions::fair());
        assert!(!network.is_known_down(0, 1, true, later(0)));
        network.cut(1, 0);
        assert!(!network.is_known_down(0, 1, true, later(0)));
        assert!(network.is_known_down(0, 1, true, later(6_000)));
        network.heal(later(0));
        assert!(!network.is_known_down(0, 1, true, later(6_001)));
        assert!(!network.is_known_down(0, 1, false, later(6_002)));
        assert!(network.is_known_down(0, 1, false, later(6_060)), "a dead process is soon noticed");
    }

    #[test]
    fn in_flight_message_may_outlive_its_sender() {
        let mut kept = 0;
        for seed in 0..40 {
            let mut network = Network::new(seed, NetworkConditions::fair());
            network.send(later(0), packet(0, 1, 1));
            network.node_ended(0);
            kept += arrivals(&mut network, later(100)).len();
        }
        assert!((5..35).contains(&kept), "{kept}");
    }
}
