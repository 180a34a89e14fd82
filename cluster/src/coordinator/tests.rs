//! Tests the coordinator on a network that loses, duplicates, delays and reorders messages, with nodes
//! that refuse, fail and recover.

use std::collections::BTreeMap;

use annulus_engine::model::{Dot, Kind, NamespaceId, OriginId, Token, WallMicros};
use annulus_net::wire::fields::{Level, OperationFlags};
use annulus_net::wire::status::Status;
use proptest::prelude::*;

use super::health::Verb;
use super::*;
use crate::message::Want;

const MILLI: u64 = 1_000_000;
const ME: NodeId = NodeId(0);

fn nodes(range: std::ops::Range<u32>) -> Vec<NodeId> {
    range.map(NodeId).collect()
}

fn need(n: u8, w: u8, sloppy: bool) -> Requirement {
    let defaults = Defaults { n, copies: n, w, r: w, sloppy, synced: true };
    let (level, flags) = (Level::Default, OperationFlags(0));
    Requirement::write(&defaults, level, level, level, flags).unwrap()
}

fn need_read(n: u8, r: u8, sloppy: bool) -> Requirement {
    Requirement { durable: 0, ..need(n, r, sloppy) }
}

fn record(version: u64) -> Record {
    Record {
        token: Token(7),
        namespace: NamespaceId(1),
        incarnation: 1,
        kind: Kind::Put,
        dot: Dot { origin: OriginId(1), sequence: version },
        timestamp: Timestamp(version),
        expiry_ms: 0,
        key: b"key".to_vec(),
        value: vec![b'v'; 100],
    }
}

/// A coordinator, and nodes that hold versions of one key.
struct Fixture {
    coordinator: Coordinator<u32>,
    out: Vec<Action>,
    now: u64,
    versions: BTreeMap<NodeId, u64>,
    /// Messages in flight.
    network: Vec<Action>,
    outcomes: BTreeMap<OpId, Outcome>,
    repaired: Vec<NodeId>,
    begun: u32,
}

impl Fixture {
    fn new(options: CoordinatorOptions) -> Fixture {
        Fixture {
            coordinator: Coordinator::new(ME, options, 40),
            out: Vec::new(),
            now: 1000 * MILLI,
            versions: BTreeMap::new(),
            network: Vec::new(),
            outcomes: BTreeMap::new(),
            repaired: Vec::new(),
            begun: 0,
        }
    }

    fn moment(&self) -> Moment {
        // The writes of these tests are old enough for read repair.
        Moment { now: Instant(self.now), wall: WallMicros(1 << 40) }
    }

    fn write(&mut self, need: Requirement, primaries: u32) -> Result<OpId, Refusal> {
        let plan = self.coordinator.plan_write(
            Instant(self.now),
            need,
            &nodes(0..primaries),
            &nodes(primaries..6),
        )?;
        let (moment, deadline) = (self.moment(), Instant(self.now + 100 * MILLI));
        self.begun += 1;
        let payload = self.begun;
        let op = self.coordinator.begin_write(moment, plan, deadline, 100, payload, &mut self.out);
        self.settle();
        Ok(op)
    }

    fn read(&mut self, requirement: Requirement, primaries: u32) -> Result<OpId, Refusal> {
        let request = ReadRequest {
            requirement,
            primaries: &nodes(0..primaries),
            others: &[],
            fallbacks: &nodes(primaries..6),
            freshness: None,
            deadline: Instant(self.now + 100 * MILLI),
        };
        let moment = self.moment();
        let begun = self.coordinator.begin_read(moment, &request, |_| true, 0, &mut self.out);
        self.settle();
        begun.map_err(|(refusal, _)| refusal)
    }

    /// Executes the coordinator's actions.
    fn settle(&mut self) {
        for action in std::mem::take(&mut self.out) {
            match action {
                Action::SendWrite { to, op } => {
                    assert!(to != ME && self.coordinator.payload(op).is_some());
                    self.network.push(action);
                }
                Action::SendRead { .. } => self.network.push(action),
                Action::Repair { to, op } => {
                    let merged = self.coordinator.merged(op).expect("repairs come first");
                    let version = self.versions.entry(to).or_default();
                    // Two reads may repair the same node.
                    *version = merged.dot.sequence.max(*version);
                    self.repaired.push(to);
                }
                Action::Answer { op, outcome } => {
                    assert!(self.outcomes.insert(op, outcome).is_none(), "answered twice");
                    let finished = self.coordinator.finish(op).expect("once");
                    assert!(self.coordinator.finish(op).is_none());
                    let has_state = finished.state.is_some();
                    assert!(
                        !has_state
                            || matches!(outcome, Outcome::Read(_))
                            || outcome.error().is_some()
                    );
                }
            }
        }
    }

    fn acked(&mut self, op: OpId, from: NodeId) {
        let moment = self.moment();
        self.coordinator.acked(moment, op, from, true, &mut self.out);
        self.settle();
    }

    /// The node replies.
    fn deliver(&mut self, message: Action) {
        let moment = self.moment();
        match message {
            Action::SendWrite { to, op } => self.acked(op, to),
            Action::SendRead { to, op, want } => {
                let version = self.versions.get(&to).copied().unwrap_or_default();
                let record = (version > 0).then(|| record(version));
                let record = record.as_ref().map(Record::as_ref);
                let as_of = Timestamp(500 + u64::from(to.0));
                let out = &mut self.out;
                if want == Want::Full {
                    self.coordinator.full(moment, op, to, as_of, true, record.as_ref(), out);
                } else {
                    let digest = record.map_or(0, |record| digest(&record).unwrap());
                    self.coordinator.digest(moment, op, to, as_of, true, digest, out);
                }
                self.settle();
            }
            _ => unreachable!("only messages are in the network"),
        }
    }

    fn fail(&mut self, message: Action, failure: Failure) {
        let (Action::SendWrite { to, op } | Action::SendRead { to, op, .. }) = message else {
            unreachable!("only messages are in the network")
        };
        let moment = self.moment();
        self.coordinator.failed(moment, op, to, failure, &mut self.out);
        self.settle();
    }

    fn deliver_all(&mut self) {
        while let Some(message) = self.network.pop() {
            self.deliver(message);
        }
    }

    fn advance(&mut self, nanos: u64) {
        self.now += nanos;
        let moment = self.moment();
        self.coordinator.handle_timeout(moment, &mut self.out);
        let next = self.coordinator.next_timeout();
        assert!(next.is_none_or(|next| next.0 > self.now), "all that was due was done");
        self.settle();
    }

    fn in_flight(&self) -> u32 {
        self.coordinator.health().peers().map(|peer| peer.in_flight).sum()
    }

    fn assert_idle(&self) {
        assert_eq!((self.coordinator.len(), self.coordinator.bytes()), (0, 0));
        assert_eq!((self.in_flight(), self.coordinator.unanswered()), (0, 0));
    }
}

fn fixture() -> Fixture {
    Fixture::new(CoordinatorOptions::default())
}

#[test]
fn write_succeeds_at_w_and_is_removed_after_all_replies() {
    let mut t = fixture();
    let op = t.write(need(3, 2, false), 3).unwrap();
    assert_eq!((t.network.len(), t.in_flight()), (2, 3));
    t.acked(op, ME);
    assert!(t.outcomes.is_empty());
    let last = t.network.remove(0);
    t.deliver_all();
    let acks = Acks { total: 2, primary: 2, durable: 2 };
    assert_eq!(t.outcomes[&op], Outcome::Written(acks));
    assert_eq!((t.coordinator.len(), t.coordinator.bytes()), (1, 0));
    t.deliver(last);
    t.assert_idle();
    t.deliver(last);
    assert_eq!(t.coordinator.counters().late, 1);
}

#[test]
fn write_without_enough_acks_may_be_applied_at_deadline() {
    let mut t = fixture();
    let op = t.write(need(3, 2, false), 3).unwrap();
    t.acked(op, ME);
    t.advance(99 * MILLI);
    assert!(t.outcomes.is_empty());
    t.advance(MILLI);
    let acks = Acks { total: 1, primary: 1, durable: 1 };
    assert_eq!(t.outcomes[&op], Outcome::MayBeApplied(acks));
    t.assert_idle();
}

#[test]
fn node_failure_ends_only_operations_that_depend_on_it() {
    let mut t = fixture();
    let ops: Vec<OpId> = (0..10).map(|_| t.write(need(2, 2, false), 2).unwrap()).collect();
    let moment = t.moment();
    t.coordinator.peer_down(moment, NodeId(1), &mut t.out);
    t.settle();
    for op in ops {
        assert!(matches!(t.outcomes[&op], Outcome::MayBeApplied(_)));
        t.acked(op, ME);
    }
    t.assert_idle();
    let refusal = t.write(need(2, 2, false), 2).unwrap_err();
    assert_eq!(refusal.status, Status::UNAVAILABLE);
    t.coordinator.peer_up(NodeId(1));
    assert!(t.write(need(2, 2, false), 2).is_ok());
}

#[test]
fn sloppy_write_moves_to_next_fallback_on_node_failure() {
    let mut t = fixture();
    let op = t.write(need(3, 3, true), 3).unwrap();
    let moment = t.moment();
    t.coordinator.peer_down(moment, NodeId(2), &mut t.out);
    t.settle();
    assert!(t.network.contains(&Action::SendWrite { to: NodeId(3), op }));
    t.network.retain(|message| !matches!(message, Action::SendWrite { to: NodeId(2), .. }));
    t.acked(op, ME);
    t.deliver_all();
    let acks = Acks { total: 3, primary: 2, durable: 3 };
    assert_eq!(t.outcomes[&op], Outcome::Written(acks));
    t.assert_idle();
}

#[test]
fn read_repair_updates_stale_replica_before_replying() {
    let mut t = fixture();
    t.versions = BTreeMap::from([(ME, 1), (NodeId(1), 3), (NodeId(2), 2)]);
    let op = t.read(need_read(3, 3, false), 3).unwrap();
    t.deliver_all();
    let coverage = ReadCoverage { as_of: Timestamp(502), answers: 3, primaries: 3 };
    assert_eq!(t.outcomes[&op], Outcome::Read(coverage));
    assert_eq!(t.repaired, [ME, NodeId(2)]);
    t.assert_idle();
}

#[test]
fn recent_write_is_not_read_repaired() {
    let mut t = fixture();
    let young = WallMicros(1000);
    t.versions = BTreeMap::from([(NodeId(1), 3)]);
    let request = ReadRequest {
        requirement: need_read(2, 2, false),
        primaries: &nodes(0..2),
        others: &[],
        fallbacks: &[],
        freshness: None,
        deadline: Instant(t.now + MILLI),
    };
    let moment = Moment { wall: young, ..t.moment() };
    let (coordinator, out) = (&mut t.coordinator, &mut t.out);
    let op = coordinator.begin_read(moment, &request, |_| true, 0, out).unwrap();
    let new = Record { timestamp: Timestamp::new(WallMicros(999), 0), ..record(3) };
    coordinator.full(moment, op, ME, Timestamp(1), true, None, out);
    coordinator.full(moment, op, NodeId(1), Timestamp(1), true, Some(&new.as_ref()), out);
    assert!(!out.iter().any(|action| matches!(action, Action::Repair { .. })), "{out:?}");
    t.settle();
    assert!(matches!(t.outcomes[&op], Outcome::Read(_)));
}

#[test]
fn late_read_is_hedged_within_the_budget_once_all_nodes_are_slow() {
    let mut t = fixture();
    let reads = 1000;
    let [early, counters] = [(); 2].map(|()| {
        for _ in 0..reads {
            t.read(need_read(3, 1, false), 3).unwrap();
            // The first node hangs; the next one replies.
            t.network.clear();
            t.advance(health::HEDGE_DELAY_MAX_NANOS);
            t.deliver_all();
            t.advance(100 * MILLI);
        }
        t.coordinator.counters()
    });
    assert!(early.hedges > reads / 25, "an unusual delay needs no budget: {early:?}");
    assert!(
        (reads / 50..=reads / 50 + 1).contains(&(counters.hedges - early.hedges)),
        "{counters:?}"
    );
    assert_eq!(counters.hedges + counters.hedges_denied, 2 * reads);
    let answered = t.outcomes.values().filter(|outcome| outcome.error().is_none()).count();
    assert_eq!(answered as u64, counters.hedges, "each hedge saved a read");
    t.assert_idle();
}

/// One of three replicas is paused: it is hedged even if earlier reads have used up the budget.
#[test]
fn read_blocked_by_silent_node_is_retried_without_budget() {
    for busy in [false, true] {
        let mut t = fixture();
        t.coordinator.health_mut().pay_for_hedge();
        if busy {
            t.coordinator.in_flight.hedges_paused_until = Instant(u64::MAX);
        }
        let request = ReadRequest {
            requirement: need_read(3, 2, false),
            primaries: &nodes(0..3),
            others: &[],
            fallbacks: &[],
            freshness: None,
            deadline: Instant(t.now + 5_000 * MILLI),
        };
        let begun = t.coordinator.begin_read(t.moment(), &request, |_| true, 0, &mut t.out);
        t.settle();
        let op = begun.unwrap();
        let is_paused =
            |message: &Action| matches!(message, Action::SendRead { to: NodeId(1), .. });
        assert!(t.network.iter().any(is_paused));
        t.network.retain(|message| !is_paused(message));
        t.deliver_all();
        for _ in 0..13 {
            t.advance(10 * MILLI);
            t.deliver_all();
        }
        assert!(matches!(t.outcomes.get(&op), Some(Outcome::Read(_))), "{:?}", t.outcomes);
        // Later reads contact the responsive replicas first.
        t.read(need_read(3, 2, false), 3).unwrap();
        assert!(!t.network.iter().any(is_paused));
    }
}

/// With one replica down, a fallback replica could outrun the only other replica that has the last write.
#[test]
fn hedge_goes_to_a_fallback_only_after_a_long_wait() {
    let mut t = fixture();
    t.coordinator.health_mut().set_peer_status(NodeId(2), PeerStatus::Down);
    let request = ReadRequest {
        requirement: need_read(3, 2, true),
        primaries: &nodes(0..3),
        others: &[],
        fallbacks: &nodes(3..6),
        freshness: None,
        deadline: Instant(t.now + 5_000 * MILLI),
    };
    let op = t.coordinator.begin_read(t.moment(), &request, |_| true, 0, &mut t.out).unwrap();
    t.settle();
    t.network.retain(|message| !matches!(message, Action::SendRead { to: NodeId(1), .. }));
    for _ in 0..9 {
        t.advance(10 * MILLI);
        t.deliver_all();
    }
    assert_eq!(t.outcomes.get(&op), None);
    for _ in 0..2 {
        t.advance(10 * MILLI);
        t.deliver_all();
    }
    assert!(matches!(t.outcomes.get(&op), Some(Outcome::Read(_))), "{:?}", t.outcomes);
}

#[test]
fn node_with_hung_disk_reads_from_others_first() {
    let mut t = fixture();
    let read = |t: &mut Fixture| {
        t.read(need_read(3, 1, false), 3).unwrap();
        let is_own = |message: &Action| matches!(message, Action::SendRead { to: ME, .. });
        let own = t.network.iter().any(is_own);
        t.network.retain(|message| !is_own(message));
        t.deliver_all();
        t.advance(health::HEDGE_DELAY_MAX_NANOS);
        t.deliver_all();
        t.advance(100 * MILLI);
        own
    };
    let own = (0..1000).filter(|_| read(&mut t)).count();
    // It is retried occasionally, so that a recovery is noticed.
    assert!((20..500).contains(&own), "{own}");
}

#[test]
fn hedging_stops_while_a_node_is_busy() {
    let mut t = fixture();
    t.read(need_read(3, 2, false), 3).unwrap();
    let to_peer = t.network.pop().unwrap();
    t.fail(to_peer, Failure::Busy);
    t.advance(50 * MILLI);
    let counters = t.coordinator.counters();
    assert_eq!((counters.hedges, counters.asked_again), (0, 1));
}

#[test]
fn operations_beyond_the_bounds_are_refused_before_starting() {
    let mut t = Fixture::new(CoordinatorOptions { operations_max: 3, bytes_max: 250 });
    t.write(need(2, 2, false), 2).unwrap();
    t.write(need(2, 2, false), 2).unwrap();
    t.read(need_read(2, 2, false), 2).unwrap();
    assert_eq!(t.read(need_read(2, 2, false), 2).unwrap_err().status, Status::BUSY);
    assert_eq!(t.write(need(2, 2, false), 2).unwrap_err().status, Status::BUSY);
    let mut t = Fixture::new(CoordinatorOptions { operations_max: 100, bytes_max: 250 });
    for _ in 0..3 {
        t.write(need(2, 2, false), 2).unwrap();
    }
    assert_eq!(t.write(need(2, 2, false), 2).unwrap_err().status, Status::BUSY);
    assert_eq!(t.coordinator.counters().busy, 1);
}

#[test]
fn hung_node_is_skipped_and_others_continue() {
    let mut t = fixture();
    let (mut sent_to_hung, silent_at) = (0, t.now + health::SILENT_NANOS);
    for _ in 0..3000 {
        if t.now == silent_at {
            assert_eq!(std::mem::take(&mut sent_to_hung), 1000, "it may have been a short stall");
        }
        let op = t.write(need(3, 2, false), 3).unwrap();
        t.acked(op, ME);
        sent_to_hung += t
            .network
            .iter()
            .filter(|m| matches!(m, Action::SendWrite { to: NodeId(2), .. }))
            .count();
        t.network.retain(|m| !matches!(m, Action::SendWrite { to: NodeId(2), .. }));
        t.deliver_all();
        assert!(t.outcomes[&op].error().is_none());
        t.advance(MILLI / 10);
    }
    assert!(sent_to_hung < 200, "{sent_to_hung}");
    assert!(t.coordinator.len() < 200);
    t.advance(1000 * MILLI);
    t.assert_idle();
}

fn fill_window(t: &mut Fixture, node: u32) {
    while t.coordinator.health().is_healthy(NodeId(node)) {
        t.coordinator.health_mut().sent(Instant(t.now), NodeId(node));
    }
}

fn make_slow(t: &mut Fixture, node: u32) {
    let (health, now) = (t.coordinator.health_mut(), Instant(t.now));
    health.sent(now, NodeId(node));
    health.answered(now, NodeId(node), Verb::Write, 1000 * MILLI);
}

/// The nodes that a write with this W would be sent to; `None` if it must wait.
fn targets_of_write(t: &mut Fixture, w: u8) -> Option<Vec<NodeId>> {
    let plan = t.coordinator.plan_write(Instant(t.now), need(3, w, false), &nodes(0..3), &[]);
    let plan = plan.inspect_err(|refusal| assert_eq!(refusal.status, Status::BUSY));
    Some(plan.ok()?.outstanding().collect())
}

#[test]
fn replica_that_keeps_up_gets_a_bounded_backlog() {
    let mut t = fixture();
    fill_window(&mut t, 2);
    assert_eq!(targets_of_write(&mut t, 2), Some(nodes(0..3)));
    assert_eq!(targets_of_write(&mut t, 3), None, "a write that needs the replica waits");
    while t.in_flight() < health::BACKLOG_MAX {
        t.coordinator.health_mut().sent(Instant(t.now), NodeId(2));
    }
    assert_eq!(targets_of_write(&mut t, 2), Some(nodes(0..2)));
}

#[test]
fn write_that_needs_no_other_replica_does_not_outrun_them() {
    let mut t = fixture();
    (1..3).for_each(|node| fill_window(&mut t, node));
    assert_eq!(targets_of_write(&mut t, 1), None);
    t.now += health::SILENT_NANOS;
    assert_eq!(targets_of_write(&mut t, 1), Some(nodes(0..1)));
}

#[test]
fn slow_replica_is_skipped_only_while_a_quorum_keeps_up() {
    let mut t = fixture();
    make_slow(&mut t, 2);
    fill_window(&mut t, 2);
    assert_eq!(targets_of_write(&mut t, 2), Some(nodes(0..2)));
    make_slow(&mut t, 1);
    assert_eq!(targets_of_write(&mut t, 2), None);
}

#[test]
fn refused_write_goes_to_the_silent_replica_that_it_has_skipped() {
    let mut t = fixture();
    fill_window(&mut t, 2);
    t.now += health::SILENT_NANOS;
    let op = t.write(need(3, 2, false), 3).unwrap();
    t.acked(op, ME);
    let to_full_node = t.network.pop().unwrap();
    assert!(t.network.is_empty(), "the silent replica is skipped");
    t.fail(to_full_node, Failure::Refused);
    t.deliver_all();
    assert!(t.outcomes[&op].error().is_none());
}

#[test]
fn read_in_progress_is_not_refused_for_a_full_window() {
    let mut t = fixture();
    fill_window(&mut t, 2);
    let op = t.read(need_read(3, 2, false), 3).unwrap();
    let to_peer = t.network.pop().unwrap();
    t.fail(to_peer, Failure::Refused);
    t.deliver_all();
    assert!(matches!(t.outcomes[&op], Outcome::Read(_)));
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Write { n: u8, w: u8, sloppy: bool },
    Read { n: u8, r: u8, sloppy: bool },
    Deliver(usize),
    Double(usize),
    Lose(usize),
    Fail(usize, Failure),
    Local(usize),
    Down(u32),
    Up(u32),
    Advance(u64),
}

fn steps() -> impl Strategy<Value = Step> {
    let levels = || (1u8..=3).prop_flat_map(|n| (Just(n), 1..=n, any::<bool>()));
    let failure = prop_oneof![
        Just(Failure::Busy),
        Just(Failure::Refused),
        Just(Failure::Unknown),
        Just(Failure::Lost)
    ];
    prop_oneof![
        3 => levels().prop_map(|(n, w, sloppy)| Step::Write { n, w, sloppy }),
        3 => levels().prop_map(|(n, r, sloppy)| Step::Read { n, r, sloppy }),
        8 => any::<usize>().prop_map(Step::Deliver),
        1 => any::<usize>().prop_map(Step::Double),
        1 => any::<usize>().prop_map(Step::Lose),
        1 => (any::<usize>(), failure).prop_map(|(at, failure)| Step::Fail(at, failure)),
        4 => any::<usize>().prop_map(Step::Local),
        1 => (1u32..6).prop_map(Step::Down),
        1 => (1u32..6).prop_map(Step::Up),
        2 => (0u64..40).prop_map(|ms| Step::Advance(ms * MILLI)),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(600))]
    #[test]
    fn random_histories_complete_each_operation_once_without_leaks(
        steps in prop::collection::vec(steps(), 0..120),
        versions in prop::collection::vec(0u64..4, 6),
    ) {
        let mut t = fixture();
        t.versions = (0..6).map(|i| (NodeId(i), versions[i as usize])).collect();
        let mut ops = Vec::new();
        for step in steps {
            let pick = |at: usize, len: usize| (len > 0).then(|| at % len);
            match step {
                Step::Write { n, w, sloppy } => ops.extend(t.write(need(n, w, sloppy), n.into())),
                Step::Read { n, r, sloppy } => ops.extend(t.read(need_read(n, r, sloppy), n.into())),
                Step::Deliver(at) => {
                    if let Some(at) = pick(at, t.network.len()) {
                        let message = t.network.swap_remove(at);
                        t.deliver(message);
                    }
                }
                Step::Double(at) => {
                    if let Some(at) = pick(at, t.network.len()) {
                        t.deliver(t.network[at]);
                    }
                }
                Step::Lose(at) => {
                    if let Some(at) = pick(at, t.network.len()) {
                        t.network.swap_remove(at);
                    }
                }
                Step::Fail(at, failure) => {
                    if let Some(at) = pick(at, t.network.len()) {
                        let message = t.network.swap_remove(at);
                        t.fail(message, failure);
                    }
                }
                Step::Local(at) => {
                    if let Some(at) = pick(at, ops.len()) {
                        t.acked(ops[at], ME);
                    }
                }
                Step::Down(node) => {
                    let moment = t.moment();
                    t.coordinator.peer_down(moment, NodeId(node), &mut t.out);
                    t.settle();
                }
                Step::Up(node) => t.coordinator.peer_up(NodeId(node)),
                Step::Advance(nanos) => t.advance(nanos),
            }
            prop_assert!(t.outcomes.len() <= ops.len());
        }
        t.advance(1000 * MILLI);
        prop_assert_eq!(t.outcomes.len(), ops.len(), "each was answered");
        prop_assert!(t.coordinator.next_timeout().is_none());
        t.assert_idle();
    }
}

#[test]
fn full_fallback_is_skipped_until_it_has_space() {
    let mut fixture = Fixture::new(CoordinatorOptions::default());
    let down = |fixture: &mut Fixture, node| {
        fixture.coordinator.health_mut().set_peer_status(NodeId(node), PeerStatus::Down);
    };
    // Nodes 0 to 2 are replicas, this node is one of them; 3 to 5 are fallbacks.
    down(&mut fixture, 2);
    let now = Instant(fixture.now);
    for node in 3..6 {
        fixture.coordinator.health_mut().set_room(now, NodeId(node), false);
    }
    let targets = |fixture: &mut Fixture, need| {
        let now = Instant(fixture.now);
        let plan = fixture.coordinator.plan_write(now, need, &nodes(0..3), &nodes(3..6));
        plan.map(|plan| plan.outstanding().collect::<Vec<_>>())
    };
    let two = need(3, 2, true);
    assert_eq!(targets(&mut fixture, two).unwrap(), nodes(0..2), "two replicas are enough");
    down(&mut fixture, 1);
    let refusal = targets(&mut fixture, two).unwrap_err();
    assert_eq!(refusal.status, Status::UNAVAILABLE);
    assert!(refusal.reason.contains("full"), "{}", refusal.reason);
    let one = need(3, 1, true);
    assert_eq!(targets(&mut fixture, one).unwrap(), nodes(0..1));
    fixture.coordinator.health_mut().set_room(now, NodeId(4), true);
    assert_eq!(targets(&mut fixture, two).unwrap(), [NodeId(0), NodeId(4)]);
    // A report of a full hint quota expires after some seconds.
    fixture.now += crate::hints::BELIEVED_NANOS;
    assert_eq!(targets(&mut fixture, two).unwrap(), [NodeId(0), NodeId(3), NodeId(4)]);
}

/// The ways in which a healthy replica refuses a request.
const HEALTHY_REFUSALS: [fn(&mut Fixture, Action); 2] = [
    |t, message| t.fail(message, Failure::Busy),
    |t, message| {
        let (Action::SendWrite { to, op } | Action::SendRead { to, op, .. }) = message else {
            unreachable!("only messages are in the network")
        };
        t.coordinator.misrouted(t.moment(), op, to, &mut t.out);
        t.settle();
    },
];

/// Lets the other two replicas refuse, and every other node reply. Returns the outcome.
fn outcome_with_refusals(t: &mut Fixture, op: OpId, refuse: fn(&mut Fixture, Action)) -> Outcome {
    while let Some(message) = t.network.pop() {
        match message {
            Action::SendWrite { to: NodeId(1 | 2), .. }
            | Action::SendRead { to: NodeId(1 | 2), .. } => refuse(t, message),
            _ => t.deliver(message),
        }
    }
    t.outcomes[&op]
}

#[test]
fn fallback_does_not_count_for_a_healthy_replica_that_refuses() {
    for refuse in HEALTHY_REFUSALS {
        let mut t = fixture();
        let op = t.write(need(3, 2, true), 3).unwrap();
        t.acked(op, ME);
        assert!(matches!(outcome_with_refusals(&mut t, op, refuse), Outcome::MayBeApplied(_)));
        let op = t.read(need_read(3, 2, true), 3).unwrap();
        assert_eq!(outcome_with_refusals(&mut t, op, refuse), Outcome::Unavailable);
    }
}

#[test]
fn fallback_counts_for_a_replica_that_cannot_serve() {
    let refuse = |t: &mut Fixture, message| t.fail(message, Failure::Refused);
    let mut t = fixture();
    let op = t.write(need(3, 2, true), 3).unwrap();
    t.acked(op, ME);
    assert!(matches!(outcome_with_refusals(&mut t, op, refuse), Outcome::Written(_)));
    let op = t.read(need_read(3, 2, true), 3).unwrap();
    assert!(matches!(outcome_with_refusals(&mut t, op, refuse), Outcome::Read(_)));
}

#[test]
fn fallback_does_not_count_for_replicas_with_full_windows() {
    let mut t = fixture();
    (1..3).for_each(|node| fill_window(&mut t, node));
    assert_eq!(t.write(need(3, 2, true), 3).unwrap_err().status, Status::BUSY);
    assert_eq!(t.read(need_read(3, 2, true), 3).unwrap_err().status, Status::BUSY);
    // Replicas that reply to nothing are paused or cut off.
    t.now += health::SILENT_NANOS;
    assert!(t.write(need(3, 2, true), 3).is_ok() && t.read(need_read(3, 2, true), 3).is_ok());
}

#[test]
fn early_acknowledgement_of_a_fallback_counts_once_a_replica_is_lost() {
    let mut t = fixture();
    let op = t.write(need(3, 2, true), 3).unwrap();
    t.acked(op, ME);
    t.fail(Action::SendWrite { to: NodeId(1), op }, Failure::Busy);
    t.acked(op, NodeId(3));
    assert!(t.outcomes.is_empty());
    t.fail(Action::SendWrite { to: NodeId(2), op }, Failure::Lost);
    assert_eq!(t.outcomes[&op], Outcome::Written(Acks { total: 2, primary: 1, durable: 2 }));
}
