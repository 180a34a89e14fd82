//! Relays writes to other data centres: one message to each, to a replica that forwards it to the
//! others there.
//!
//! Relays do not delay the coordinator's operations: a client waits only for the replicas that its
//! level requires. Each replica acknowledges to the coordinator, and the first acknowledgement ends the
//! relay of its data centre. Without one for two round trips the write is sent to another replica,
//! once. [`tracking`](crate::anti_entropy) finds the writes that are still missing then, or exceeded the
//! limits here.
//!
//! Invariants: relays are bounded in number and bytes, and in flight to each node by its window. So a
//! slow or unreachable data centre does not affect the others.

use std::collections::{BTreeMap, BTreeSet};

use annulus_engine::model::Instant;

use super::health::{Health, Verb};
use super::table::OpId;
use crate::member::NodeId;

/// Most relays in flight, one for each write and data centre.
const RELAYS_MAX: usize = 16 << 10;
/// Most bytes of writes that they hold.
const BYTES_MAX: usize = 16 << 20;
/// A write is sent to another replica after two round trips, but not earlier than this, in nanoseconds ...
const WAIT_NANOS_MIN: u64 = 100_000_000;
/// ... and not later than this.
const WAIT_NANOS_MAX: u64 = 1_000_000_000;

/// A write in flight to one data centre.
#[derive(Debug)]
struct Relay<L> {
    envelope: L,
    bytes: usize,
    replicas: Vec<NodeId>,
    /// The replica that it was sent to last.
    to: NodeId,
    sent: Instant,
    due: Instant,
    is_second: bool,
}

/// Counters since the start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct RelayCounters {
    /// Writes sent to other data centres.
    pub sent: u64,
    /// How many of them were second attempts.
    pub again: u64,
    /// Writes left to tracking: no replica there accepted them, or the limits here were reached.
    pub left: u64,
}

/// The writes that are on their way to other data centres. `L` is the message, cheap to clone.
#[derive(Debug)]
pub struct Relays<L> {
    under_way: BTreeMap<(OpId, NodeId), Relay<L>>,
    due: BTreeSet<(Instant, OpId, NodeId)>,
    bytes: usize,
    counters: RelayCounters,
}

impl<L> Default for Relays<L> {
    fn default() -> Relays<L> {
        Relays {
            under_way: BTreeMap::new(),
            due: BTreeSet::new(),
            bytes: 0,
            counters: RelayCounters::default(),
        }
    }
}

impl<L: Clone> Relays<L> {
    /// Sends a write of `bytes` to the replicas of another data centre, through one of them: the message
    /// and its receiver are appended to `out`.
    pub fn begin(
        &mut self,
        now: Instant,
        op: OpId,
        replicas: Vec<NodeId>,
        (envelope, bytes): (L, usize),
        health: &mut Health,
        out: &mut Vec<(NodeId, L)>,
    ) {
        let Some(first) = replicas.first().copied() else { return };
        let has_room = self.under_way.len() < RELAYS_MAX && self.bytes + bytes <= BYTES_MAX;
        let to = next(now, &replicas, None, health).filter(|_| has_room);
        let Some(to) = to else {
            self.counters.left += 1;
            return;
        };
        let relay = Relay { envelope, bytes, replicas, to, sent: now, due: now, is_second: false };
        self.bytes += bytes;
        self.send((op, first), relay, health, out);
    }

    fn send(
        &mut self,
        key: (OpId, NodeId),
        mut relay: Relay<L>,
        health: &mut Health,
        out: &mut Vec<(NodeId, L)>,
    ) {
        self.counters.sent += 1;
        health.sent(relay.sent, relay.to);
        let wait = (2 * health.write_p99(relay.to)).clamp(WAIT_NANOS_MIN, WAIT_NANOS_MAX);
        relay.due = relay.sent.after_nanos(wait);
        out.push((relay.to, relay.envelope.clone()));
        self.due.insert((relay.due, key.0, key.1));
        self.under_way.insert(key, relay);
    }

    fn take(&mut self, key: (OpId, NodeId)) -> Option<Relay<L>> {
        let relay = self.under_way.remove(&key)?;
        self.due.remove(&(relay.due, key.0, key.1));
        Some(relay)
    }

    /// The relay of a write to the data centre of this replica.
    fn find(&self, op: OpId, replica: NodeId) -> Option<(OpId, NodeId)> {
        let of_op = self.under_way.range((op, NodeId(0))..=(op, NodeId(u32::MAX)));
        of_op.into_iter().find(|(_, relay)| relay.replicas.contains(&replica)).map(|(key, _)| *key)
    }

    /// A replica has a write; ignored if there is no relay for it.
    pub fn acked(&mut self, now: Instant, op: OpId, from: NodeId, health: &mut Health) {
        let Some(relay) = self.find(op, from).and_then(|key| self.take(key)) else { return };
        self.bytes -= relay.bytes;
        if relay.to == from {
            health.answered(now, from, Verb::Write, now.nanos_since(relay.sent));
        } else {
            health.refused(now, relay.to);
        }
    }

    /// A replica refused a write: it is sent to another one.
    pub fn refused(
        &mut self,
        now: Instant,
        op: OpId,
        from: NodeId,
        health: &mut Health,
        out: &mut Vec<(NodeId, L)>,
    ) {
        if let Some(key) = self.find(op, from).filter(|key| self.under_way[key].to == from) {
            health.refused(now, from);
            self.again(now, key, health, out);
        }
    }

    /// A node can no longer be reached.
    pub fn peer_down(
        &mut self,
        now: Instant,
        node: NodeId,
        health: &mut Health,
        out: &mut Vec<(NodeId, L)>,
    ) {
        let lost = self.under_way.iter().filter(|(_, relay)| relay.to == node);
        for key in lost.map(|(key, _)| *key).collect::<Vec<_>>() {
            health.refused(now, node);
            self.again(now, key, health, out);
        }
    }

    /// Sends writes that were not acknowledged in time to another replica.
    pub fn handle_timeout(
        &mut self,
        now: Instant,
        health: &mut Health,
        out: &mut Vec<(NodeId, L)>,
    ) {
        while let Some((due, op, first)) = self.due.first().copied().filter(|it| it.0 <= now) {
            let key = (op, first);
            if let Some(relay) = self.under_way.get(&key) {
                health.failed(now, relay.to, Verb::Write, now.nanos_since(relay.sent));
                self.again(now, key, health, out);
            }
            self.due.remove(&(due, op, first));
        }
    }

    fn again(
        &mut self,
        now: Instant,
        key: (OpId, NodeId),
        health: &mut Health,
        out: &mut Vec<(NodeId, L)>,
    ) {
        let Some(relay) = self.take(key) else { return };
        let to = next(now, &relay.replicas, Some(relay.to), health).filter(|_| !relay.is_second);
        let Some(to) = to else {
            self.bytes -= relay.bytes;
            self.counters.left += 1;
            return;
        };
        self.counters.again += 1;
        self.send(key, Relay { to, sent: now, is_second: true, ..relay }, health, out);
    }

    /// When [`Relays::handle_timeout`] must be called next.
    #[must_use]
    pub fn next_timeout(&self) -> Option<Instant> {
        self.due.first().map(|(due, ..)| *due)
    }

    /// Counters since the start.
    #[must_use]
    pub fn counters(&self) -> RelayCounters {
        self.counters
    }
}

/// The best healthy replica other than `but`.
fn next(now: Instant, replicas: &[NodeId], but: Option<NodeId>, health: &Health) -> Option<NodeId> {
    let takes = |replica: &NodeId| Some(*replica) != but && health.is_healthy(*replica);
    let mut order: Vec<NodeId> = replicas.iter().copied().filter(takes).collect();
    health.order(now, &mut order);
    order.first().copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    const OP: OpId = OpId(7);
    const FAR: [NodeId; 3] = [NodeId(4), NodeId(5), NodeId(6)];

    #[derive(Default)]
    struct Fixture {
        relays: Relays<u32>,
        health: Health,
        out: Vec<(NodeId, u32)>,
    }

    impl Fixture {
        fn begin(&mut self, op: OpId, bytes: usize) {
            let Fixture { relays, health, out } = self;
            relays.begin(Instant(0), op, FAR.to_vec(), (9, bytes), health, out);
        }

        fn wait(&mut self, until: u64) -> Vec<NodeId> {
            let Fixture { relays, health, out } = self;
            out.clear();
            relays.handle_timeout(Instant(until), health, out);
            out.iter().map(|(node, _)| *node).collect()
        }

        fn assert_idle(&self) {
            assert_eq!((self.relays.bytes, self.relays.next_timeout()), (0, None));
            assert!(self.relays.under_way.is_empty());
            assert_eq!(self.health.peers().map(|peer| peer.in_flight).sum::<u32>(), 0);
        }
    }

    #[test]
    fn relay_sends_one_copy_per_data_centre_and_any_ack_ends_it() {
        for from in FAR {
            let mut t = Fixture::default();
            t.begin(OP, 100);
            assert_eq!(t.out, [(FAR[0], 9)]);
            t.relays.acked(Instant(5), OP, NodeId(2), &mut t.health);
            t.relays.acked(Instant(5), OpId(8), from, &mut t.health);
            assert!(t.relays.next_timeout().is_some(), "nobody there has it yet");
            t.relays.acked(Instant(5), OP, from, &mut t.health);
            t.assert_idle();
            assert!(t.wait(u64::MAX / 2).is_empty());
        }
    }

    #[test]
    fn unacknowledged_relay_goes_to_one_more_replica_only() {
        let mut t = Fixture::default();
        t.begin(OP, 100);
        assert!(t.wait(WAIT_NANOS_MIN - 1).is_empty());
        let second = t.wait(WAIT_NANOS_MIN);
        assert!(second.len() == 1 && second[0] != FAR[0], "{second:?}");
        assert!(t.wait(10 * WAIT_NANOS_MAX).is_empty());
        t.assert_idle();
        assert_eq!(t.relays.counters(), RelayCounters { sent: 2, again: 1, left: 1 });
    }

    #[test]
    fn refusing_or_lost_relay_target_is_replaced_immediately() {
        let mut t = Fixture::default();
        t.begin(OP, 1);
        t.out.clear();
        t.relays.refused(Instant(1), OP, FAR[0], &mut t.health, &mut t.out);
        assert_eq!(t.out.len(), 1);
        let mut t = Fixture::default();
        t.begin(OP, 1);
        t.out.clear();
        t.health.set_linked(FAR[0], false);
        t.relays.peer_down(Instant(1), FAR[0], &mut t.health, &mut t.out);
        assert_eq!(t.out, [(FAR[1], 9)]);
    }

    #[test]
    fn relay_memory_is_bounded_for_lost_and_silent_data_centres() {
        let mut t = Fixture::default();
        FAR.iter().for_each(|node| t.health.set_linked(*node, false));
        t.begin(OP, 100);
        t.assert_idle();
        FAR.iter().for_each(|node| t.health.set_linked(*node, true));
        (0..100_000).for_each(|op| t.begin(OpId(op), 100));
        assert!(t.relays.under_way.len() < 500, "{}", t.relays.under_way.len());
        let mut t = Fixture::default();
        (0..100).for_each(|op| t.begin(OpId(op), BYTES_MAX / 10));
        assert_eq!(t.relays.under_way.len(), 10);
    }
}
