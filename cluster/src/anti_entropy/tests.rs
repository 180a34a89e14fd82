//! Announcements over an unreliable network, and decisions at given moments.

use std::cell::Cell;

use annulus_engine::model::Dot;

use super::catch_up::{SMALL_SYNC, UNKNOWN_SYNC};
use super::*;
use crate::message::{PeerMessage, TrackEntry};

mod back_off;
mod basis;
mod handover;
mod heartbeats;
mod majority;
mod model;

const MS: u64 = 1_000_000;
const P: PartitionId = PartitionId(0);

/// A replica of one partition on a node.
struct Node {
    seen: Rc<SeenSet>,
    clock: Cell<u64>,
    durable: u64,
    visible: u64,
    gap: bool,
}

impl Node {
    fn new() -> Node {
        Node { seen: Rc::default(), clock: Cell::new(1000), durable: 0, visible: 0, gap: false }
    }

    /// Applies a write. Returns its timestamp.
    fn see(&mut self, origin: u32, sequence: u64) {
        let stamp = Timestamp(1000 + sequence * 10);
        self.clock.set(self.clock.get().max(stamp.0 + 1));
        Rc::make_mut(&mut self.seen).see(Dot { origin: OriginId(origin), sequence }, stamp);
        self.visible += 1;
        self.durable += 1;
    }
}

impl Replica for Node {
    fn seen(&self, partition: PartitionId) -> Rc<SeenSet> {
        if partition == P { Rc::clone(&self.seen) } else { Rc::default() }
    }
    fn take_changed(&mut self) -> Vec<PartitionId> {
        vec![P]
    }
    fn clock(&self) -> Timestamp {
        self.clock.set(self.clock.get() + 1);
        Timestamp(self.clock.get())
    }
    fn lost_after(&self) -> Option<Timestamp> {
        self.gap.then_some(Timestamp::ZERO)
    }
    fn has_gap(&self, _: PartitionId) -> bool {
        self.gap
    }
    fn gaps(&self) -> Vec<PartitionId> {
        if self.gap { vec![P] } else { Vec::new() }
    }
    fn is_busy(&self, _: PartitionId) -> bool {
        false
    }
    fn appended(&self) -> u64 {
        self.visible
    }
    fn visible(&self) -> u64 {
        self.visible
    }
    fn durable(&self) -> u64 {
        self.durable
    }
}

/// A replica of many partitions: these have their own sets, all others share that of the node.
struct ManyPartitions {
    sets: Vec<Rc<SeenSet>>,
    changed: Vec<PartitionId>,
    node: Node,
}

impl ManyPartitions {
    fn new(sets: Vec<Rc<SeenSet>>) -> ManyPartitions {
        ManyPartitions { sets, changed: Vec::new(), node: Node::new() }
    }
}

impl Replica for ManyPartitions {
    fn seen(&self, partition: PartitionId) -> Rc<SeenSet> {
        Rc::clone(self.sets.get(partition.0 as usize).unwrap_or(&self.node.seen))
    }
    fn take_changed(&mut self) -> Vec<PartitionId> {
        self.changed.clone()
    }
    fn clock(&self) -> Timestamp {
        self.node.clock()
    }
    fn lost_after(&self) -> Option<Timestamp> {
        self.node.lost_after()
    }
    fn has_gap(&self, partition: PartitionId) -> bool {
        self.node.has_gap(partition)
    }
    fn gaps(&self) -> Vec<PartitionId> {
        self.node.gaps()
    }
    fn is_busy(&self, partition: PartitionId) -> bool {
        self.node.is_busy(partition)
    }
    fn appended(&self) -> u64 {
        self.node.appended()
    }
    fn visible(&self) -> u64 {
        self.node.visible()
    }
    fn durable(&self) -> u64 {
        self.node.durable()
    }
}

/// A message in flight, owned.
#[derive(Clone)]
struct Sent {
    from: u32,
    to: u32,
    bytes: Vec<u8>,
}

/// Nodes 1 to n; the first `holders` are replicas of the partition.
struct Net {
    now: Instant,
    nodes: BTreeMap<u32, (Node, Tracking)>,
    wire: Vec<Sent>,
    holders: u32,
    count: u32,
    largest: usize,
}

fn shared(count: u32, holders: u32) -> Shared {
    Shared {
        cut: Partitioning::default(),
        members: (1..=count).map(|node| (NodeId(node), 1)).collect(),
        run: (0, 1),
        holders: vec![(P, (1..=holders).map(NodeId).collect())],
        moves: Moves::default(),
    }
}

impl Net {
    fn new(count: u32, holders: u32) -> Net {
        let start = |node: u32| {
            let shared = shared(count, holders);
            (node, (Node::new(), Tracking::new(NodeId(node), 1, Options::default(), shared)))
        };
        let nodes = (1..=count).map(start).collect();
        Net { now: Instant(0), nodes, wire: Vec::new(), holders, count, largest: 0 }
    }

    /// Restarts the node with the same replica.
    fn restart(&mut self, node: u32, boot_epoch: u64) {
        let shared = shared(self.count, self.holders);
        let tracking = Tracking::new(NodeId(node), boot_epoch, Options::default(), shared);
        self.nodes.get_mut(&node).unwrap().1 = tracking;
    }

    fn see(&mut self, node: u32, origin: u32, sequence: u64) {
        self.nodes.get_mut(&node).unwrap().0.see(origin, sequence);
    }

    fn poll(&mut self) {
        for (node, (replica, tracking)) in &mut self.nodes {
            tracking.poll(self.now, replica, &mut |to, message| {
                let mut bytes = Vec::new();
                message.encode(&mut bytes);
                self.largest = self.largest.max(bytes.len());
                self.wire.push(Sent { from: *node, to: to.node.0, bytes });
                true
            });
        }
    }

    fn deliver(&mut self, sent: &Sent) {
        let (replica, tracking) = self.nodes.get_mut(&sent.to).unwrap();
        let from = PeerShard { node: NodeId(sent.from), shard: 0 };
        let message = PeerMessage::decode(&sent.bytes).unwrap();
        let wire = &mut self.wire;
        let mut out = |to: PeerShard, message: &PeerMessage<'_>| {
            let mut bytes = Vec::new();
            message.encode(&mut bytes);
            wire.push(Sent { from: sent.to, to: to.node.0, bytes });
            true
        };
        tracking.handle(self.now, from, &message, replica, &mut out).unwrap();
    }

    /// Advances time and delivers all messages.
    fn settle(&mut self, rounds: u32) {
        for _ in 0..rounds {
            self.now = self.now.after_nanos(200 * MS);
            self.poll();
            while !self.wire.is_empty() {
                let sent = self.wire.remove(0);
                self.deliver(&sent);
            }
        }
    }

    fn tracking(&mut self, node: u32) -> (&mut Tracking, &mut Node) {
        let (replica, tracking) = self.nodes.get_mut(&node).unwrap();
        (tracking, replica)
    }

    fn wanted(&mut self, node: u32) -> Vec<SyncWanted> {
        let now = self.now;
        let (tracking, replica) = self.tracking(node);
        tracking.sync_wanted(now, replica, &|_| true)
    }
}

#[test]
fn floors_slow_down_only_while_rounds_are_slow() {
    let mut tracking = Tracking::new(NodeId(1), 1, Options::default(), shared(3, 3));
    let mut is_reported = |at_ms: u64, announce_pause_ms: u64| {
        tracking.announce_pause = announce_pause_ms * MS;
        tracking.moved.insert(P);
        !tracking.take_floors(Instant(at_ms * MS)).is_empty()
    };
    assert!(is_reported(0, 2_000));
    assert!(!is_reported(5_999, 2_000));
    assert!(is_reported(6_000, 2_000));
    assert!(is_reported(8_000, 200), "the writes have ended");
}

#[test]
fn slow_rounds_speed_up_while_a_feed_waits_for_a_majority() {
    let mut tracking = Tracking::new(NodeId(1), 1, Options::default(), shared(3, 3));
    tracking.announce_pause = 2_000 * MS;
    assert_eq!(tracking.pause_before_round(Timestamp::ZERO), 2_000 * MS);
    tracking.announce_soon(&Node::new());
    assert_eq!(tracking.pause_before_round(Timestamp::ZERO), 500 * MS);
}

#[test]
fn purge_covers_only_writes_that_all_replicas_have() {
    let mut net = Net::new(3, 3);
    for node in 1..=3 {
        net.see(node, 1, 1);
    }
    net.settle(12);
    assert!(net.tracking(2).0.purge_floor(P) >= Timestamp(1010));
    net.see(1, 1, 2);
    net.see(2, 1, 2);
    net.settle(12);
    let floor = net.tracking(2).0.purge_floor(P);
    assert!((Timestamp(1010)..Timestamp(1020)).contains(&floor), "node 3 lacks it: {floor:?}");
    assert_eq!(net.tracking(1).0.stable(P).get(OriginId(1)), 1);
    net.see(3, 1, 2);
    net.settle(12);
    assert!(net.tracking(2).0.purge_floor(P) >= Timestamp(1020));
    assert_eq!(net.tracking(1).0.stable(P).get(OriginId(1)), 2);
}

#[test]
fn former_replica_voids_an_offer_only_when_the_replicas_agree_in_its_topology() {
    let mut net = Net::new(4, 3);
    let dot = annulus_engine::model::Dot { origin: OriginId(4), sequence: 1 };
    let may_void = |net: &mut Net, node| {
        net.settle(12);
        net.tracking(node).0.may_void_offer(P, dot)
    };
    assert!(may_void(&mut net, 4) && !may_void(&mut net, 1));
    net.tracking(4).0.shared.moves.generation = 7;
    for node in 1..=3 {
        assert!(!may_void(&mut net, 4), "node {node} may still take the offer");
        net.tracking(node).0.set_epoch(7);
    }
    assert!(may_void(&mut net, 4));
    for node in 1..=3 {
        net.see(node, 4, 1);
        assert_eq!(may_void(&mut net, 4), node == 3);
    }
}

/// `as_of` of a replica that lacks nothing is computed from promises alone. Its slow twin compares the sets.
#[test]
fn as_of_advances_only_while_no_announced_write_is_missing() {
    let as_of_and_twin = |net: &mut Net| {
        net.settle(6);
        let (tracking, replica) = net.tracking(3);
        let (others, _) = tracking.compare_with_origins(0, P, &replica.seen);
        let twin = others.min(tracking.own_promise(replica)).max(tracking.locals[0].complete);
        assert_eq!(tracking.as_of(P, replica), twin);
        twin
    };
    let pass =
        |net: &mut Net, stamp| net.nodes.values().for_each(|(node, _)| node.clock.set(stamp));
    let mut net = Net::new(4, 3);
    (1..=3).for_each(|node| net.see(node, 1, 1));
    for stamp in [2000, 3000] {
        pass(&mut net, stamp);
        assert!(as_of_and_twin(&mut net) >= Timestamp(stamp));
        assert!(net.tracking(3).0.known[0].get().lacks_nothing);
    }
    let missed = Dot { origin: OriginId(1), sequence: 2 };
    let see = |net: &mut Net, node| {
        Rc::make_mut(&mut net.tracking(node).1.seen).see(missed, Timestamp(4000));
    };
    see(&mut net, 1);
    for stamp in [5000, 6000] {
        pass(&mut net, stamp);
        assert!(as_of_and_twin(&mut net) < Timestamp(4000));
    }
    see(&mut net, 3);
    assert!(as_of_and_twin(&mut net) >= Timestamp(6000));

    // A write that node 3 lacks, of a node that becomes a replica.
    Rc::make_mut(&mut net.tracking(4).1.seen)
        .see(Dot { origin: OriginId(4), sequence: 1 }, Timestamp(7000));
    pass(&mut net, 8000);
    assert!(as_of_and_twin(&mut net) >= Timestamp(8000));
    net.tracking(3).0.set_shared(shared(4, 4));
    assert!(as_of_and_twin(&mut net) < Timestamp(7000));
}

#[test]
fn silent_node_blocks_the_purge_and_is_reported() {
    let mut net = Net::new(4, 3);
    for node in 1..=3 {
        net.see(node, 1, 1);
    }
    let silent = net.nodes.remove(&4).unwrap();
    for _ in 0..12 {
        net.now = net.now.after_nanos(200 * MS);
        net.poll();
        while let Some(sent) = net.wire.pop() {
            if sent.to != 4 {
                net.deliver(&sent);
            }
        }
    }
    let (tracking, replica) = net.tracking(1);
    assert_eq!(tracking.purge_floor(P), Timestamp(1010).min(tracking.purge_floor(P)));
    assert_eq!(tracking.census(replica).waiting_for, BTreeMap::from([(NodeId(4), 1)]));
    // That does not affect reads: it is no replica.
    assert!(tracking.as_of(P, replica) >= Timestamp(1010));
    net.nodes.insert(4, silent);
    net.settle(12);
    let (tracking, replica) = net.tracking(1);
    assert!(tracking.purge_floor(P) >= Timestamp(1010));
    assert!(tracking.census(replica).waiting_for.is_empty());
}

#[test]
fn write_missing_beyond_grace_period_is_synced_from_origin() {
    let mut net = Net::new(3, 3);
    net.see(1, 1, 1);
    net.see(2, 1, 1);
    net.settle(2);
    assert!(net.wanted(3).is_empty(), "it may be under way");
    net.settle(2);
    let helper = PeerShard { node: NodeId(1), shard: 0 };
    assert_eq!(net.wanted(3), [SyncWanted { partition: P, helper }]);
    net.now = net.now.after_nanos(60 * MS);
    assert!(net.wanted(3).is_empty(), "one at a time");
    // The origin fails, so the other one is used.
    let now = net.now;
    net.tracking(3).0.sync_ended(now, P, false);
    assert!(net.wanted(3).is_empty(), "its pace is kept");
    net.now = net.now.after_nanos(20 * MS);
    assert_eq!(net.wanted(3)[0].helper.node, NodeId(2));
    net.see(3, 1, 1);
    net.tracking(3).0.sync_ended(now, P, true);
    net.settle(5);
    assert!(net.wanted(3).is_empty());
    let (tracking, replica) = net.tracking(3);
    let figures = tracking.census(replica).convergence;
    assert_eq!((figures.held, figures.in_sync), (1, 1));
}

#[test]
fn helper_that_has_failed_ranks_last_after_its_back_off() {
    let mut net = Net::new(3, 3);
    net.see(1, 1, 1);
    net.see(2, 1, 1);
    net.settle(4);
    for helper in [1, 2, 1] {
        assert_eq!(net.wanted(3)[0].helper.node, NodeId(helper));
        let now = net.now;
        net.tracking(3).0.sync_ended(now, P, false);
        net.now = now.after_nanos(60_000 * MS);
    }
}

/// A node with a new disk can receive announcements before the topology that makes it a replica.
#[test]
fn new_replica_fetches_previously_announced_writes() {
    let mut net = Net::new(3, 2);
    net.see(1, 1, 1);
    net.see(3, 1, 2);
    net.settle(3);
    assert!(net.wanted(3).is_empty(), "it is a fallback replica");
    let (tracking, _) = net.tracking(3);
    tracking.set_shared(shared(3, 3));
    assert!(net.wanted(3).is_empty(), "it may be under way");
    net.now = net.now.after_nanos(400 * MS);
    let helpers: Vec<NodeId> = net.wanted(3).iter().map(|wanted| wanted.helper.node).collect();
    assert_eq!(helpers, [NodeId(1)]);
}

#[test]
fn larger_round_delays_the_next_round() {
    let mut replica = ManyPartitions::new(Vec::new());
    replica.changed = (0..4096).map(PartitionId).collect();
    let holders = (0..4096).map(|it| (PartitionId(it), vec![NodeId(1), NodeId(2)])).collect();
    let shared = Shared {
        cut: Partitioning { bits: 15, splits: 0 },
        run: (0, 4096),
        holders,
        ..shared(2, 2)
    };
    let mut tracking = Tracking::new(NodeId(1), 1, Options::default(), shared);
    // A write to every partition between any two polls.
    let (mut lines, mut sequence) = (0, 0);
    for millis in 0..10_000 {
        sequence += 1;
        replica.node.see(1, sequence);
        tracking.poll(Instant(millis * MS), &mut replica, &mut |_, message| {
            if let PeerMessage::Track { entries, .. } = message {
                lines += entries.len();
            }
            true
        });
    }
    let rounds = lines as f64 / 4096.0;
    assert!((8.0..12.0).contains(&rounds), "about one in 1,024 ms: {rounds}");
}

#[test]
fn larger_round_does_not_delay_the_recovery_after_a_start() {
    let mut replica = ManyPartitions::new(Vec::new());
    (replica.changed, replica.node.gap) = ((0..8192).map(PartitionId).collect(), true);
    let holders = (0..8192).map(|it| (PartitionId(it), vec![NodeId(1), NodeId(2)])).collect();
    let cut = Partitioning { bits: 16, splits: 0 };
    let shared = Shared { cut, run: (0, 8192), holders, ..shared(2, 2) };
    let (mut tracking, mut millis) = (Tracking::new(NodeId(1), 1, Options::default(), shared), 0);
    let mut round_after_half_a_second = |tracking: &mut Tracking, replica: &mut ManyPartitions| {
        for _ in 0..500 {
            millis += 1;
            tracking.poll(Instant(millis * MS), replica, &mut |_, _| true);
        }
        tracking.round_header.unwrap()
    };
    assert_eq!(round_after_half_a_second(&mut tracking, &mut replica).promise, Timestamp::ZERO);
    replica.node.gap = false;
    assert!(round_after_half_a_second(&mut tracking, &mut replica).promise > Timestamp::ZERO);

    let (from, zero) = (PeerShard { node: NodeId(2), shard: 0 }, Timestamp::ZERO);
    let first = PeerMessage::Track {
        base_version: 0,
        version: announce::first_version(2),
        hlc: zero,
        hint_floor: zero,
        epoch: 0,
        entries: Vec::new(),
        full: true,
    };
    tracking.handle(Instant(1_000 * MS), from, &first, &replica, &mut |_, _| true).unwrap();
    let replied = replica.clock();
    assert!(round_after_half_a_second(&mut tracking, &mut replica).clock > replied);
}

/// A replica of 60 partitions that has seen nothing. Node 2 has announced `seen` for each of them.
fn lagging(seen: &SeenSet) -> (Tracking, ManyPartitions) {
    let partitions = || (0..60).map(PartitionId);
    let holders = partitions().map(|it| (it, vec![NodeId(1), NodeId(2)])).collect();
    let shared =
        Shared { cut: Partitioning { bits: 13, splits: 0 }, run: (0, 60), holders, ..shared(2, 2) };
    let mut tracking = Tracking::new(NodeId(1), 1, Options::default(), shared);
    let mut bytes = Vec::new();
    seen.encode(&mut bytes);
    let line = |partition| TrackEntry { partition, as_of: Timestamp::ZERO, seen: &bytes };
    let message = PeerMessage::Track {
        base_version: 0,
        version: announce::first_version(1),
        hlc: Timestamp(1),
        hint_floor: Timestamp(1),
        epoch: 0,
        entries: partitions().map(line).collect(),
        full: true,
    };
    let (from, replica) =
        (PeerShard { node: NodeId(2), shard: 0 }, ManyPartitions::new(Vec::new()));
    tracking.handle(Instant(0), from, &message, &replica, &mut |_, _| true).unwrap();
    (tracking, replica)
}

#[test]
fn catch_up_concurrency_depends_on_the_backlog_size() {
    for (writes, at_once) in [(SMALL_SYNC, 16), (SMALL_SYNC + 1, 4)] {
        let mut seen = SeenSet::new();
        for sequence in 1..=writes {
            seen.see(Dot { origin: OriginId(2), sequence }, Timestamp(sequence));
        }
        let (mut tracking, mut replica) = lagging(&seen);
        let wanted = tracking.sync_wanted(Instant(400 * MS), &replica, &|_| true);
        assert_eq!(wanted.len(), at_once, "{writes} writes");
        replica.node.seen = Rc::new(seen);
        for SyncWanted { partition, .. } in wanted {
            tracking.sync_ended(Instant(401 * MS), partition, true);
        }
        assert_eq!(tracking.syncs(), 0);
    }
}

/// Empty partitions must not count against the rate limit.
#[test]
fn catch_up_of_unknown_size_is_estimated_from_the_last_one() {
    let mut seen = SeenSet::new();
    seen.void_up_to(OriginId(2), UNKNOWN_SYNC, Timestamp(1));
    for (records, at_once, after_pause) in [(0, 16, 0), (SMALL_SYNC, 0, 16), (SMALL_SYNC + 1, 0, 4)]
    {
        let (mut tracking, replica) = lagging(&seen);
        let first = tracking.sync_wanted(Instant(400 * MS), &replica, &|_| true);
        assert_eq!(first.len(), 4);
        for SyncWanted { partition, .. } in first {
            tracking.note_fetched(partition, records);
            tracking.sync_ended(Instant(401 * MS), partition, true);
        }
        let started =
            [401, 421].map(|ms| tracking.sync_wanted(Instant(ms * MS), &replica, &|_| true).len());
        assert_eq!(started, [at_once, after_pause], "{records} records");
    }
}

/// After a crash of another node, a replica needed 20 s to find out that it lacked nothing.
#[test]
fn sequences_that_a_crash_has_skipped_are_fetched_without_a_pause() {
    let mut seen = SeenSet::new();
    seen.void_up_to(OriginId(2), catch_up::SKIPPED_SYNC, Timestamp(1));
    for (records, expected) in [(0, [4, 0]), (1, [0, 4])] {
        let (mut tracking, replica) = lagging(&seen);
        for SyncWanted { partition, .. } in
            tracking.sync_wanted(Instant(400 * MS), &replica, &|_| true)
        {
            tracking.note_fetched(partition, records);
            tracking.sync_ended(Instant(401 * MS), partition, true);
        }
        let started =
            [401, 421].map(|ms| tracking.sync_wanted(Instant(ms * MS), &replica, &|_| true).len());
        assert_eq!(started, expected, "{records} records");
    }
}

/// With a real clock, a data directory skips so many sequences that they count as one missing write.
#[test]
fn empty_partitions_of_a_new_replica_are_fetched_without_a_pause() {
    let mut seen = SeenSet::new();
    seen.void_up_to(OriginId(2), 1 << 46, Timestamp(1));
    for (records, at_once, after_pause) in [(0, 16, 0), (SMALL_SYNC + 1, 0, 16)] {
        let (mut tracking, replica) = lagging(&seen);
        let first = tracking.sync_wanted(Instant(400 * MS), &replica, &|_| true);
        assert_eq!(first.len(), 16);
        for SyncWanted { partition, .. } in first {
            tracking.note_fetched(partition, records);
            tracking.sync_ended(Instant(401 * MS), partition, true);
        }
        let started =
            [401, 421].map(|ms| tracking.sync_wanted(Instant(ms * MS), &replica, &|_| true).len());
        assert_eq!(started, [at_once, after_pause], "{records} records");
    }
}

/// A new replica fetched 16 large partitions at once, and wrote 12 of them through the log.
#[test]
fn bulk_catch_ups_are_large_however_few_writes_seem_to_be_missing() {
    let mut seen = SeenSet::new();
    seen.void_up_to(OriginId(2), 1 << 46, Timestamp(1));
    let (mut tracking, replica) = lagging(&seen);
    for (ms, is_bulk, expected) in
        [(400, true, 16), (420, false, 4), (440, true, 16), (460, true, 4)]
    {
        let wanted = tracking.sync_wanted(Instant(ms * MS), &replica, &|_| true);
        assert_eq!(wanted.len(), expected, "at {ms} ms");
        for SyncWanted { partition, .. } in wanted {
            tracking.note_fetched(partition, 10);
            tracking.note_bulk(partition, is_bulk);
            tracking.sync_ended(Instant(ms * MS), partition, true);
        }
    }
}

/// A join copied at most 200 partitions per second.
#[test]
fn bulk_catch_up_is_followed_by_the_next_without_a_pause() {
    let mut seen = SeenSet::new();
    seen.void_up_to(OriginId(2), 1 << 46, Timestamp(1));
    for (is_bulk, expected) in [(true, 4), (false, 0)] {
        let ((mut tracking, replica), now) = (lagging(&seen), Instant(400 * MS));
        for SyncWanted { partition, .. } in tracking.sync_wanted(now, &replica, &|_| true) {
            tracking.note_fetched(partition, 1000);
            tracking.note_bulk(partition, is_bulk);
            tracking.sync_ended(now, partition, true);
        }
        assert_eq!(tracking.continues_bulk(), is_bulk);
        assert_eq!(tracking.sync_wanted(now, &replica, &|_| true).len(), expected);
        assert!(!tracking.continues_bulk());
    }
}

/// With a slow log, the helper would otherwise read each partition twice.
#[test]
fn catch_up_is_not_repeated_before_its_adopted_set_is_visible() {
    let mut seen = SeenSet::new();
    seen.see(Dot { origin: OriginId(2), sequence: 1 }, Timestamp(1));
    let (mut tracking, mut replica) = lagging(&seen);
    let mut started = Vec::new();
    for search in 0..10 {
        let now = Instant((400 + 20 * search) * MS);
        for SyncWanted { partition, .. } in tracking.sync_wanted(now, &replica, &|_| true) {
            tracking.note_adopted(partition, 1);
            tracking.sync_ended(now, partition, true);
            started.push(partition.0);
        }
    }
    started.sort_unstable();
    assert_eq!(started, (0..60).collect::<Vec<_>>());
    // The position is visible, and the set was not enough.
    replica.node.visible = 1;
    assert_eq!(tracking.sync_wanted(Instant(700 * MS), &replica, &|_| true).len(), 16);
}

#[test]
fn in_flight_writes_do_not_count_as_missing() {
    let mut net = Net::new(2, 2);
    for sequence in 1..50 {
        net.see(1, 1, sequence);
        net.settle(1);
        assert!(net.wanted(2).is_empty());
        net.see(2, 1, sequence);
    }
}

#[test]
fn fallback_is_done_when_its_writes_are_durable_on_replicas() {
    let mut net = Net::new(4, 3);
    net.see(4, 4, 1);
    net.settle(4);
    assert_eq!(net.tracking(1).0.fallbacks(P).collect::<Vec<_>>(), [NodeId(4)]);
    let floor = net.tracking(1).0.purge_floor(P);
    assert!(
        floor < Timestamp(1010),
        "the fallback replica's write holds back the purge: {floor:?}"
    );
    for node in 1..=3 {
        assert_eq!(net.wanted(node).len(), 1);
        let (tracking, replica) = net.tracking(4);
        assert!(tracking.fallbacks_done(replica).is_empty());
        net.see(node, 4, 1);
        net.nodes.get_mut(&node).unwrap().0.durable = 0;
    }
    net.settle(4);
    let (tracking, replica) = net.tracking(4);
    assert!(tracking.fallbacks_done(replica).is_empty(), "a crash could take it from them");
    for node in 1..=3 {
        net.nodes.get_mut(&node).unwrap().0.durable = 1;
    }
    net.settle(4);
    let (tracking, replica) = net.tracking(4);
    assert_eq!(tracking.fallbacks_done(replica), [P]);
    assert!(tracking.may_write_siblings(P, replica));
    replica.seen = Rc::default();
    net.settle(12);
    let (tracking, replica) = net.tracking(4);
    assert!(!tracking.may_write_siblings(P, replica), "holders have writes of it that it has not");
    assert_eq!(net.tracking(1).0.fallbacks(P).count(), 0);
    assert!(net.tracking(1).0.purge_floor(P) >= Timestamp(1010));
}

#[test]
fn restarted_node_relearns_and_reannounces_its_state() {
    let mut net = Net::new(3, 3);
    for node in 1..=3 {
        net.see(node, 1, 1);
        net.see(node, 2, 1);
    }
    net.settle(12);
    let old: Vec<Sent> = {
        net.see(2, 2, 2);
        net.now = net.now.after_nanos(200 * MS);
        net.poll();
        std::mem::take(&mut net.wire)
    };
    net.restart(2, 2);
    assert_eq!(net.tracking(2).0.purge_floor(P), Timestamp::ZERO);
    net.settle(12);
    assert!(net.tracking(2).0.purge_floor(P) >= Timestamp(1010));
    assert_eq!(net.tracking(1).0.stable(P).get(OriginId(1)), 1);
    // Messages of its earlier boot epoch arrive late, and are ignored.
    let before = net.tracking(1).0.purge_floor(P);
    old.iter().for_each(|sent| net.deliver(sent));
    assert_eq!(net.tracking(1).0.purge_floor(P), before);
    net.settle(12);
    let (tracking, replica) = net.tracking(3);
    let figures = tracking.census(replica).convergence;
    assert_eq!((figures.behind, figures.writes_lacked), (1, 1));
}

#[test]
fn gap_closes_when_no_node_has_writes_of_that_boot_epoch() {
    let mut net = Net::new(4, 3);
    for node in 1..=3 {
        net.see(node, 1, 1);
    }
    // Two other nodes have what the first has lost, one of them as a fallback replica.
    net.see(2, 1, 2);
    net.see(4, 1, 3);
    net.settle(12);
    net.restart(1, 2);
    net.nodes.get_mut(&1).unwrap().0.gap = true;
    net.settle(12);
    let (tracking, replica) = net.tracking(1);
    assert!(tracking.gaps_closed(replica).is_empty());
    net.see(1, 1, 2);
    let (tracking, replica) = net.tracking(1);
    assert!(tracking.gaps_closed(replica).is_empty());
    net.see(1, 1, 3);
    let (tracking, replica) = net.tracking(1);
    assert_eq!(tracking.gaps_closed(replica), [GapClosed { partition: P, is_void: true }]);
    net.restart(1, 3);
    let (tracking, replica) = net.tracking(1);
    assert!(tracking.gaps_closed(replica).is_empty(), "nobody knows of this life yet");
}

#[test]
fn large_state_is_sent_in_bounded_messages() {
    let count = 600u32;
    let shared = |own: u32| {
        let shared = Shared {
            cut: Partitioning { bits: 13, splits: 0 },
            members: (1..=2).map(|node| (NodeId(node), 1)).collect(),
            run: (0, count),
            holders: (0..count).map(|it| (PartitionId(it), vec![NodeId(1), NodeId(2)])).collect(),
            moves: Moves::default(),
        };
        Tracking::new(NodeId(own), 1, Options::default(), shared)
    };
    let mut sets: Vec<Rc<SeenSet>> = (0..count).map(|_| Rc::default()).collect();
    for (at, set) in sets.iter_mut().enumerate() {
        // Holes, so that a set is some hundred bytes; the first has far too many.
        for run in 0..if at == 0 { 20_000 } else { 20 } {
            let dot = Dot { origin: OriginId(1), sequence: 2 + run * 2 };
            Rc::make_mut(set).see(dot, Timestamp(run));
        }
    }
    let mut sender = (ManyPartitions::new(sets.clone()), shared(1));
    let empty = (0..count).map(|_| Rc::default()).collect();
    let mut receiver = (ManyPartitions::new(empty), shared(2));
    let now = Instant(0);
    let mut wire = Vec::new();
    for _ in 0..100 {
        let before = wire.len();
        sender.1.poll(now, &mut sender.0, &mut |_, message| {
            let PeerMessage::Track { entries, .. } = message else { panic!("{message:?}") };
            assert!(entries.len() <= 64, "or it takes the receiver long");
            let mut bytes = Vec::new();
            message.encode(&mut bytes);
            wire.push(bytes);
            true
        });
        assert!(wire.len() <= before + 1, "or it takes the sender long");
        if !wire.is_empty() && wire.len() == before {
            break;
        }
    }
    assert!(wire.len() >= 10 && wire.iter().all(|bytes| bytes.len() <= 66 << 10));
    let from = PeerShard { node: NodeId(1), shard: 0 };
    for (at, bytes) in wire.iter().enumerate() {
        let message = PeerMessage::decode(bytes).unwrap();
        receiver.1.handle(now, from, &message, &receiver.0, &mut |_, _| true).unwrap();
        let promise = receiver.1.promises().next().unwrap().1;
        assert_eq!(promise > Timestamp::ZERO, at + 1 == wire.len(), "only with the last one");
    }
    let partitions = (0..600).map(PartitionId);
    for partition in partitions {
        let known = &receiver.1.entry(NodeId(1), partition).unwrap().seen;
        let set = &sets[partition.0 as usize];
        assert!(set.covers(known) && (partition == P || known.covers(set)));
        assert_eq!(known.last(OriginId(1)), set.last(OriginId(1)));
    }
}

#[test]
fn changes_that_concern_other_nodes_are_skipped_in_parts() {
    let start = |own| {
        let holders = |it| (1..=if it == 2047 { 2 } else { 1 }).map(NodeId).collect();
        let holders = (0..2048).map(|it| (PartitionId(it), holders(it))).collect();
        let cut = Partitioning { bits: 14, splits: 0 };
        let shared = Shared { cut, run: (0, 2048), holders, ..shared(2, 2) };
        Tracking::new(NodeId(own), 1, Options::default(), shared)
    };
    let (mut sender, mut replica) = (start(1), ManyPartitions::new(Vec::new()));
    let (mut receiver, empty) = (start(2), ManyPartitions::new(Vec::new()));
    replica.node.see(1, 1);
    let (from, mut is_last) = (PeerShard { node: NodeId(1), shard: 0 }, Vec::new());
    for _ in 0..100 {
        sender.poll(Instant(0), &mut replica, &mut |_, message| {
            receiver.handle(Instant(0), from, message, &empty, &mut |_, _| true).unwrap();
            is_last.push(receiver.promises().next().unwrap().1 > Timestamp::ZERO);
            true
        });
    }
    assert_eq!(is_last, [false, false, false, true]);
    let announced = (0..2048).filter(|it| receiver.entry(NodeId(1), PartitionId(*it)).is_some());
    assert_eq!(announced.collect::<Vec<_>>(), [2047]);
}

#[test]
fn invalid_announcements_are_refused_entirely() {
    let mut net = Net::new(2, 2);
    let (tracking, replica) = net.tracking(1);
    let from = PeerShard { node: NodeId(2), shard: 0 };
    let mut good = Vec::new();
    SeenSet::new().encode(&mut good);
    let entry = |partition, seen| TrackEntry { partition, as_of: Timestamp(1), seen };
    let message = |entries| PeerMessage::Track {
        base_version: 0,
        version: 1 << 64,
        hlc: Timestamp(9),
        hint_floor: Timestamp(9),
        epoch: 0,
        entries,
        full: true,
    };
    let mut none = |_: PeerShard, _: &PeerMessage<'_>| -> bool { panic!("it is not answered") };
    let mut handle = |from, message: PeerMessage<'_>| {
        tracking.handle(Instant(0), from, &message, replica, &mut none).unwrap_err()
    };
    let error = handle(from, message(vec![entry(P, &good), entry(P, b"bad")]));
    assert!(matches!(error, BadTrack::Seen(_)));
    let error = handle(from, message(vec![entry(PartitionId(1), &good)]));
    assert_eq!(error, BadTrack::Partition(PartitionId(1)));
    let unknown_peer = PeerShard { node: NodeId(7), shard: 0 };
    assert_eq!(handle(unknown_peer, message(vec![])), BadTrack::Stranger(unknown_peer));
    assert!(tracking.promises().all(|(_, promise)| promise == Timestamp::ZERO));
}

/// A move must not wait for the next heartbeat of the old replica.
#[test]
fn confirmed_topology_is_announced_at_once_and_only_once() {
    let mut net = Net::new(2, 2);
    net.settle(3);
    let has_all = |net: &mut Net| {
        let (tracking, replica) = net.tracking(2);
        tracking.has_all_of(P, &[NodeId(1)], 7, replica)
    };
    assert!(!has_all(&mut net));
    net.tracking(1).0.set_epoch(7);
    net.poll();
    net.poll();
    let [sent] = &std::mem::take(&mut net.wire)[..] else { panic!("expected one announcement") };
    net.deliver(sent);
    assert!(has_all(&mut net));
}
