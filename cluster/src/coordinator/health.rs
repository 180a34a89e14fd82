//! Health of each node: latency, window of requests in flight, and status.
//!
//! Decides which nodes are sent requests, in which order, and when to hedge. Invariants: requests in
//! flight to a node are bounded, so a slow one cannot fill the coordinator; failures and
//! growing latency shrink a window, and latency alone never shrinks it below
//! [`WINDOW_LATENCY_FLOOR`]. This is only the first layer of failure detection: no node is declared
//! dead here; [`PeerStatus`] is set from outside. Gossip status and link state are kept apart, and the
//! worse of both counts: a restored link does not refute a suspicion, and a live node that cannot be
//! reached from here is sent nothing.
//!
//! The window follows the gradient of latency (Netflix, "Performance Under Load", 2018): it shrinks
//! when recent replies take more than twice as long as they used to, and grows by its square
//! root while it is used.
//!
//! A request begins only if the replicas that it needs have room in their windows. A write does not need all replicas,
//! and one of them is usually a little behind. Waiting for that one would slow the others, and skipping it would make
//! it catch up. A near node that *keeps up* is therefore sent writes beyond its window, as a *backlog*. It no longer
//! keeps up if it is silent, suspected or slow, has just failed a request, or has a full backlog.

mod latencies;

use annulus_engine::model::Instant;

use self::latencies::Latencies;
use crate::hints::BELIEVED_NANOS;
use crate::member::NodeId;

/// Initial window.
const WINDOW_START: f64 = 128.0;
/// Failures do not shrink a window below this, so that some requests detect a recovery.
const WINDOW_MIN: f64 = 4.0;
/// Latency does not shrink a window below this: about as many requests accumulate while a node pauses
/// for some 20 ms, as each does occasionally.
pub const WINDOW_LATENCY_FLOOR: f64 = 128.0;
/// Most requests in flight to one node.
pub const WINDOW_MAX: f64 = 4096.0;
/// A burst of failures shrinks a window once in this time, in nanoseconds.
const SHRINK_INTERVAL_NANOS: u64 = 10_000_000;
/// The assumed p95 of an unknown node, in nanoseconds.
const LATENCY_ASSUMED_NANOS: u64 = 10_000_000;
/// No request is hedged earlier, in nanoseconds.
pub const HEDGE_DELAY_MIN_NANOS: u64 = 500_000;
/// Requests are hedged after this at the latest, even if the node is always slower, in nanoseconds.
pub const HEDGE_DELAY_MAX_NANOS: u64 = 20_000_000;
/// The local node is read first unless it takes this many times as long as the next one ...
const OWN_FACTOR: u64 = 8;
/// ... and longer than this, in nanoseconds: its disk hangs.
const OWN_SLOW_NANOS: u64 = 5_000_000;
/// Without new samples the latency estimate of a node halves in this time, in nanoseconds, so that one
/// that was slow once is tried again.
const FORGET_NANOS: u64 = 2_000_000_000;
/// A node that has had requests and replied to none for this long is silent, in nanoseconds: paused, or
/// cut off. One that is slow under load replies to some.
pub const SILENT_NANOS: u64 = 100_000_000;

/// A node that replies to nothing for this long, and for twice the usual time, is late, in nanoseconds.
pub(super) const LATE_NANOS_MIN: u64 = 2_000_000;
/// A node stays late for this many times as long as it has kept a request waiting, up to a limit in nanoseconds.
const LATE_FACTOR: u64 = 8;
const LATE_NANOS_MAX: u64 = 2_000_000_000;
/// Requests that pay for one hedge, and the most hedges that can be saved.
const REQUESTS_PER_HEDGE: i32 = 50;
const HEDGES_SAVED_MAX: i32 = 20;
/// A node with this many requests in flight is sent no more beyond its window.
pub(super) const BACKLOG_MAX: u32 = 8192;
/// A node whose recent writes took this long on average is slow, in nanoseconds.
const SLOW_NANOS: f64 = 250e6;
/// After a timeout or a `BUSY`, a node gets no backlog for this long, in nanoseconds.
const OVERLOADED_NANOS: u64 = 1_000_000_000;

/// Status of a node according to the failure detector.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum PeerStatus {
    /// Not suspected.
    #[default]
    Healthy,
    /// Some node could not reach it: last choice for reads, still sent writes.
    Suspected,
    /// It is sent no requests.
    Down,
}

#[doc(hidden)]
pub use self::PeerStatus as Standing;

/// Kind of request. Latencies are measured separately, because a write waits for a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verb {
    /// A read.
    Read,
    /// A write.
    Write,
}

/// The limit of a window, rounded down.
fn whole(limit: f64) -> u32 {
    (0..=12).rev().fold(0, |whole, bit| {
        let more = whole | 1 << bit;
        if f64::from(more) <= limit { more } else { whole }
    })
}

/// Bounds the requests in flight to a node.
#[derive(Clone, Debug)]
struct Window {
    limit: f64,
    in_flight: u32,
    answers: u32,
    shrunk: Instant,
}

impl Window {
    fn new() -> Window {
        Window { limit: WINDOW_START, in_flight: 0, answers: 0, shrunk: Instant(0) }
    }

    /// Allows a quarter more than [`Health::window`] reports: the window may have shrunk since clients
    /// received it, by at most an eighth each time.
    #[inline]
    fn is_open(&self) -> bool {
        f64::from(self.in_flight) < self.limit * 1.25
    }

    /// A reply has ended this many requests. The window changes as if each had its own reply.
    fn answered(&mut self, gradient: f64, requests: u32) {
        for _ in 0..requests {
            self.in_flight = self.in_flight.saturating_sub(1);
            self.answers += 1;
            if self.answers >= 8 && f64::from(self.answers) * 2.0 >= self.limit {
                self.adjust(gradient);
            }
        }
    }

    fn adjust(&mut self, gradient: f64) {
        self.answers = 0;
        let is_used = f64::from(self.in_flight) * 2.0 >= self.limit;
        let aim = self.limit * gradient + self.limit.sqrt();
        let next = self.limit + (aim - self.limit) / 4.0;
        if next > self.limit && (is_used || self.limit < WINDOW_LATENCY_FLOOR) {
            self.limit = next.min(WINDOW_MAX);
        } else if next < self.limit {
            self.limit = next.max(WINDOW_LATENCY_FLOOR.min(self.limit));
        }
    }

    fn failed(&mut self, now: Instant) {
        if now.nanos_since(self.shrunk) >= SHRINK_INTERVAL_NANOS {
            self.shrunk = now;
            self.limit = (self.limit * 0.7).max(WINDOW_MIN);
        }
    }
}

#[derive(Clone, Debug)]
struct Peer {
    node: NodeId,
    /// Reported by the failure detector.
    detected: PeerStatus,
    /// Whether this node has a link to it.
    is_linked: bool,
    /// In another data centre.
    is_far: bool,
    window: Window,
    reads: Latencies,
    writes: Latencies,
    sampled: Instant,
    /// Since then it has had requests and replied to none.
    unanswered_since: Instant,
    /// Until then its hint quota is assumed to be full.
    no_room_until: Instant,
    /// Until then it gets no backlog.
    overloaded_until: Instant,
    late_until: Instant,
}

impl Peer {
    fn new(node: NodeId) -> Peer {
        Peer {
            node,
            detected: PeerStatus::Healthy,
            is_linked: true,
            is_far: false,
            window: Window::new(),
            reads: Latencies::new(),
            writes: Latencies::new(),
            sampled: Instant(0),
            unanswered_since: Instant(0),
            no_room_until: Instant(0),
            overloaded_until: Instant(0),
            late_until: Instant(0),
        }
    }

    fn is_silent(&self, now: Instant) -> bool {
        self.window.in_flight > 0 && now.nanos_since(self.unanswered_since) >= SILENT_NANOS
    }

    fn keeps_up(&self, now: Instant) -> bool {
        self.peer_status() == PeerStatus::Healthy
            && self.may_exceed_window(now)
            && self.overloaded_until <= now
            && self.writes.short < SLOW_NANOS
    }

    fn may_exceed_window(&self, now: Instant) -> bool {
        !self.is_silent(now) && self.window.in_flight < BACKLOG_MAX
    }

    #[inline]
    fn peer_status(&self) -> PeerStatus {
        if self.is_linked { self.detected } else { PeerStatus::Down }
    }

    /// Latency estimate for a read, in nanoseconds; it halves with the age of the last sample.
    fn estimated_latency(&self, now: Instant) -> u64 {
        let age = now.nanos_since(self.sampled) / FORGET_NANOS;
        self.reads.p50.checked_shr(u32::try_from(age).unwrap_or(64)).unwrap_or(0)
    }

    fn latencies(&mut self, verb: Verb) -> &mut Latencies {
        match verb {
            Verb::Read => &mut self.reads,
            Verb::Write => &mut self.writes,
        }
    }
}

/// Health of one node, for the operator.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct PeerHealth {
    /// The node.
    pub node: NodeId,
    /// Its status.
    pub standing: PeerStatus,
    /// Requests in flight.
    pub in_flight: u32,
    /// Limit of requests in flight.
    pub window: f64,
    /// 95th percentile of read latency, in nanoseconds.
    pub read_p95: u64,
    /// 99th percentile of read latency, in nanoseconds.
    pub read_p99: u64,
    /// 99th percentile of write latency, in nanoseconds.
    pub write_p99: u64,
}

/// The status, latency and request window of each node. One for each shard; peers are few, and sorted.
#[derive(Clone, Debug, Default)]
pub struct Health {
    peers: Vec<Peer>,
    availability_changes: u64,
    /// The greatest of any peer.
    late_until: Instant,
    /// The budget of hedges, in requests. A hedge may overdraw it, so a new shard can send one.
    hedge_balance: i32,
}

impl Health {
    /// Knows no nodes; an unknown node counts as healthy.
    #[must_use]
    pub fn new() -> Health {
        Health::default()
    }

    /// Sets the status reported by the failure detector.
    pub fn set_peer_status(&mut self, node: NodeId, peer_status: PeerStatus) {
        self.change_status(node, |peer| peer.detected = peer_status);
    }

    /// Sets whether there is a link to the node: without one it is sent no requests from here.
    pub fn set_linked(&mut self, node: NodeId, is_linked: bool) {
        self.change_status(node, |peer| peer.is_linked = is_linked);
    }

    fn change_status(&mut self, node: NodeId, change: impl FnOnce(&mut Peer)) {
        let peer = self.peer(node);
        let was_down = peer.peer_status() == PeerStatus::Down;
        change(peer);
        let is_down = peer.peer_status() == PeerStatus::Down;
        self.availability_changes += u64::from(is_down != was_down);
    }

    /// How often a node has gone down or returned.
    #[must_use]
    pub fn availability_changes(&self) -> u64 {
        self.availability_changes
    }

    /// Sets whether a node is in another data centre. Reads contact near nodes first.
    pub fn set_far(&mut self, node: NodeId, is_far: bool) {
        // Unknown nodes are near.
        if is_far || self.is_far(node) {
            self.peer(node).is_far = is_far;
        }
    }

    /// Whether a node is in another data centre.
    #[must_use]
    pub fn is_far(&self, node: NodeId) -> bool {
        self.find(node).is_some_and(|peer| peer.is_far)
    }

    /// Whether any node is in another data centre.
    #[must_use]
    pub fn has_far(&self) -> bool {
        self.peers.iter().any(|peer| peer.is_far)
    }

    /// Removes nodes that are no longer members.
    pub fn retain(&mut self, is_member: impl Fn(NodeId) -> bool) {
        self.peers.retain(|peer| is_member(peer.node));
    }

    /// Status of a node as seen from here: the worse of the failure detector's and the link's.
    #[must_use]
    pub fn peer_status(&self, node: NodeId) -> PeerStatus {
        self.find(node).map_or(PeerStatus::Healthy, Peer::peer_status)
    }

    /// Whether a node can be sent requests: it is not down, and its window is open.
    #[inline]
    #[must_use]
    pub fn is_healthy(&self, node: NodeId) -> bool {
        self.find(node)
            .is_none_or(|peer| peer.peer_status() != PeerStatus::Down && peer.window.is_open())
    }

    /// Whether a node can be sent a request that is admitted already, or that no window counts: the node is not down,
    /// and its window is open or only full because the node is busy.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn is_responsive(&self, now: Instant, node: NodeId) -> bool {
        self.find(node).is_none_or(|peer| {
            peer.peer_status() != PeerStatus::Down
                && (peer.window.is_open() || peer.may_exceed_window(now))
        })
    }

    /// Whether a node may be sent writes beyond its window.
    pub(super) fn keeps_up(&self, now: Instant, node: NodeId) -> bool {
        self.find(node).is_none_or(|peer| peer.keeps_up(now))
    }

    /// Whether a write must wait although enough replicas have room for it. It needs `needed` acknowledgements from
    /// `others`, the replicas besides this node.
    ///
    /// It waits while most of the near replicas that keep up have full windows, so that even writes that need no other
    /// replica cannot outrun them. It also waits for a slow replica, unless those that keep up are enough without it.
    pub(super) fn must_write_wait(
        &self,
        now: Instant,
        others: impl Iterator<Item = NodeId>,
        needed: usize,
    ) -> bool {
        let (mut keeping_up, mut open, mut full, mut is_slow_one_full) = (0, 0, 0, false);
        for node in others {
            let is_open = self.is_healthy(node);
            if !self.keeps_up(now, node) {
                is_slow_one_full |= !is_open && !self.is_impaired(now, node) && !self.is_far(node);
                continue;
            }
            keeping_up += 1;
            if !self.is_far(node) {
                *(if is_open { &mut open } else { &mut full }) += 1;
            }
        }
        full > open || (is_slow_one_full && keeping_up < needed)
    }

    /// A node reported whether it accepts hints.
    pub fn set_room(&mut self, now: Instant, node: NodeId, is_left: bool) {
        let until = if is_left { Instant(0) } else { now.after_nanos(BELIEVED_NANOS) };
        self.peer(node).no_room_until = until;
    }

    /// Whether a node accepts hints: it has not recently reported that its hint quota is full.
    #[must_use]
    pub fn has_room(&self, now: Instant, node: NodeId) -> bool {
        self.find(node).is_none_or(|peer| peer.no_room_until <= now)
    }

    /// A request has been sent.
    #[inline]
    pub fn sent(&mut self, now: Instant, node: NodeId) {
        self.sent_batch(now, node, 1);
    }

    /// A message with this many requests has been sent.
    #[inline]
    pub(super) fn sent_batch(&mut self, now: Instant, node: NodeId, requests: u32) {
        let peer = self.peer(node);
        if peer.window.in_flight == 0 {
            peer.unanswered_since = now;
        }
        peer.window.in_flight += requests;
    }

    /// Whether a node has requests and has replied to none of them for [`SILENT_NANOS`].
    #[must_use]
    pub fn is_silent(&self, now: Instant, node: NodeId) -> bool {
        self.find(node).is_some_and(|peer| peer.is_silent(now))
    }

    /// A node has not answered a request for `nanos`, which is far longer than usual.
    #[doc(hidden)]
    pub fn note_late(&mut self, now: Instant, node: NodeId, nanos: u64) {
        let until = now.after_nanos(nanos.saturating_mul(LATE_FACTOR).min(LATE_NANOS_MAX));
        let peer = self.peer(node);
        peer.late_until = peer.late_until.max(until);
        self.late_until = self.late_until.max(until);
    }

    /// For how many more nanoseconds other replicas are preferred to a node because of that.
    #[doc(hidden)]
    #[must_use]
    pub fn lateness(&self, now: Instant, node: NodeId) -> u64 {
        self.find(node).map_or(0, |peer| peer.late_until.nanos_since(now))
    }

    /// Whether any node is late.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn is_any_late(&self, now: Instant) -> bool {
        now < self.late_until
    }

    /// A request has earned its part of a hedge. The followers of a batch neither earn hedges nor pay for them.
    #[doc(hidden)]
    #[inline]
    pub fn earn_hedge(&mut self) {
        self.hedge_balance =
            (self.hedge_balance + 1).min((HEDGES_SAVED_MAX - 1) * REQUESTS_PER_HEDGE);
    }

    /// Whether the budget allows a hedge.
    #[doc(hidden)]
    #[must_use]
    pub fn can_pay_for_hedge(&self) -> bool {
        self.hedge_balance >= 0
    }

    /// Takes a hedge from the budget, or all that is left.
    #[doc(hidden)]
    pub fn pay_for_hedge(&mut self) {
        self.hedge_balance = (self.hedge_balance - REQUESTS_PER_HEDGE).max(-REQUESTS_PER_HEDGE);
    }

    /// For how long a near node has replied to none of its requests, in nanoseconds.
    pub(super) fn unanswered_nanos(&self, now: Instant, node: NodeId) -> u64 {
        self.find(node).filter(|it| !it.is_far).map_or(0, |it| now.nanos_since(it.unanswered_since))
    }

    /// The time after which a read is late, judged by the fastest node other than `me`, in nanoseconds.
    pub(super) fn late_read_nanos(&self, me: NodeId) -> u64 {
        let others =
            self.peers.iter().filter(|it| it.node != me && it.peer_status() == PeerStatus::Healthy);
        others
            .map(|it| 2 * it.reads.p95)
            .min()
            .unwrap_or(SILENT_NANOS)
            .clamp(LATE_NANOS_MIN, SILENT_NANOS)
    }

    /// Whether a node is down, suspected or silent. A node that is only busy is not impaired.
    pub(super) fn is_impaired(&self, now: Instant, node: NodeId) -> bool {
        self.find(node)
            .is_some_and(|it| it.peer_status() != PeerStatus::Healthy || it.is_silent(now))
    }

    /// A request was answered, `nanos` after it had been sent.
    #[inline]
    pub fn answered(&mut self, now: Instant, node: NodeId, verb: Verb, nanos: u64) {
        self.answered_batch(now, node, verb, nanos, 1);
    }

    /// The same for a message with this many requests. It is one sample of the latency.
    #[inline]
    pub(super) fn answered_batch(
        &mut self,
        now: Instant,
        node: NodeId,
        verb: Verb,
        nanos: u64,
        requests: u32,
    ) {
        let peer = self.peer(node);
        peer.sampled = now;
        peer.unanswered_since = now;
        let latencies = peer.latencies(verb);
        latencies.add(nanos);
        let gradient = latencies.gradient();
        peer.window.answered(gradient, requests);
    }

    /// Removes the followers of a failed batch from the window. The failure is reported once, for its leader.
    pub(super) fn drop_followers(&mut self, node: NodeId, followers: u32) {
        let window = &mut self.peer(node).window;
        window.in_flight = window.in_flight.saturating_sub(followers);
    }

    /// A request was refused for a reason unrelated to load.
    pub fn refused(&mut self, now: Instant, node: NodeId) {
        let peer = self.peer(node);
        peer.unanswered_since = now;
        peer.window.in_flight = peer.window.in_flight.saturating_sub(1);
    }

    /// A request was refused because of overload, after `nanos`.
    pub fn busy(&mut self, now: Instant, node: NodeId, verb: Verb, nanos: u64) {
        self.peer(node).unanswered_since = now;
        self.failed(now, node, verb, nanos);
    }

    /// A request was not answered within `nanos`.
    pub fn failed(&mut self, now: Instant, node: NodeId, verb: Verb, nanos: u64) {
        let peer = self.peer(node);
        peer.window.in_flight = peer.window.in_flight.saturating_sub(1);
        peer.window.failed(now);
        peer.overloaded_until = now.after_nanos(OVERLOADED_NANOS);
        peer.sampled = now;
        let latencies = peer.latencies(verb);
        latencies.add(nanos.max(latencies.p95));
    }

    /// Sorts nodes into the order in which a read contacts them: not suspected, open, not silent, near, not late, fast
    /// and idle first. Equal ones keep their order.
    pub fn order(&self, now: Instant, nodes: &mut [NodeId]) {
        // Few, nearly sorted, and cheap to compare: insertion sort.
        for end in 1..nodes.len() {
            let mut at = end;
            while at > 0 && self.rank(now, nodes[at]) < self.rank(now, nodes[at - 1]) {
                nodes.swap(at, at - 1);
                at -= 1;
            }
        }
    }

    /// Whether the local node, `me`, is so slow that `next` should be read first.
    #[must_use]
    pub fn is_too_slow(&self, now: Instant, me: NodeId, next: NodeId) -> bool {
        let assumed = LATENCY_ASSUMED_NANOS / 4;
        let latency = |node| self.find(node).map_or(assumed, |peer| peer.estimated_latency(now));
        let (own, next) = (latency(me), latency(next));
        own > OWN_SLOW_NANOS && own / OWN_FACTOR > next
    }

    fn rank(&self, now: Instant, node: NodeId) -> impl Ord {
        let Some(peer) = self.find(node) else {
            return (PeerStatus::Healthy, false, false, false, 0, 0);
        };
        let load = peer.estimated_latency(now).saturating_mul(4 + u64::from(peer.window.in_flight));
        (
            peer.peer_status(),
            !peer.window.is_open(),
            peer.is_silent(now),
            peer.is_far,
            peer.late_until.nanos_since(now),
            load,
        )
    }

    /// How long to wait for a node's reply before hedging, in nanoseconds.
    #[must_use]
    pub fn hedge_delay(&self, node: NodeId) -> u64 {
        let p95 = self.find(node).map_or(LATENCY_ASSUMED_NANOS, |peer| peer.reads.p95);
        p95.clamp(HEDGE_DELAY_MIN_NANOS, HEDGE_DELAY_MAX_NANOS)
    }

    /// 99th percentile of write latency, in nanoseconds.
    #[must_use]
    pub fn write_p99(&self, node: NodeId) -> u64 {
        self.find(node).map_or(2 * LATENCY_ASSUMED_NANOS, |peer| peer.writes.p99)
    }

    /// The widest window among the nodes other than `me` that are not down: with more requests than that
    /// from clients all windows may be full. The widest, because a slow or hung node is skipped as long as
    /// the others are enough. `None` if there is no other node.
    #[must_use]
    pub fn window(&self, me: NodeId) -> Option<u32> {
        let others = self.peers.iter().filter(|peer| peer.node != me);
        let there = others.filter(|peer| peer.peer_status() != PeerStatus::Down);
        // Between WINDOW_MIN and WINDOW_MAX.
        there.map(|peer| peer.window.limit).reduce(f64::max).map(whole)
    }

    /// All known nodes, by id.
    pub fn peers(&self) -> impl Iterator<Item = PeerHealth> + '_ {
        self.peers.iter().map(|peer| PeerHealth {
            node: peer.node,
            standing: peer.peer_status(),
            in_flight: peer.window.in_flight,
            window: peer.window.limit,
            read_p95: peer.reads.p95,
            read_p99: peer.reads.p99,
            write_p99: peer.writes.p99,
        })
    }

    /// The index of a node, or where it belongs.
    #[inline]
    fn position(&self, node: NodeId) -> Result<usize, usize> {
        // The IDs of most clusters have no holes.
        let guess = (node.0 as usize).wrapping_sub(1);
        match self.peers.get(guess) {
            Some(peer) if peer.node == node => Ok(guess),
            _ => self.peers.binary_search_by_key(&node, |peer| peer.node),
        }
    }

    #[inline]
    fn find(&self, node: NodeId) -> Option<&Peer> {
        self.position(node).ok().map(|at| &self.peers[at])
    }

    #[inline]
    fn peer(&mut self, node: NodeId) -> &mut Peer {
        let at = self.position(node).unwrap_or_else(|at| self.add(at, node));
        &mut self.peers[at]
    }

    #[cold]
    fn add(&mut self, at: usize, node: NodeId) -> usize {
        self.peers.insert(at, Peer::new(node));
        at
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const NODE: NodeId = NodeId(1);
    const MILLI: u64 = 1_000_000;

    fn at(milliseconds: u64) -> Instant {
        Instant(milliseconds * MILLI)
    }

    fn window(health: &Health) -> f64 {
        health.peers().find(|peer| peer.node == NODE).unwrap().window
    }

    /// Fills the window with writes, `rounds` times, each answered after `nanos`.
    fn load(health: &mut Health, rounds: u64, nanos: u64) -> usize {
        let mut sent = 0;
        for round in 0..rounds {
            let mut batch = 0;
            while health.is_healthy(NODE) {
                health.sent(Instant(0), NODE);
                batch += 1;
            }
            for _ in 0..batch {
                health.answered(Instant(round * nanos), NODE, Verb::Write, nanos);
            }
            sent = batch;
        }
        sent
    }

    #[test]
    fn used_window_grows_up_to_its_bound() {
        let mut health = Health::new();
        let sent = load(&mut health, 2000, MILLI);
        assert!(sent > 1000, "{sent}");
        assert!(window(&health) <= WINDOW_MAX);
    }

    #[test]
    fn window_shrinks_with_rising_latency_but_not_to_zero() {
        let mut health = Health::new();
        load(&mut health, 50, MILLI);
        let before = window(&health);
        load(&mut health, 5, 20 * MILLI);
        let after = window(&health);
        assert!(after < before && after >= WINDOW_LATENCY_FLOOR, "{before} {after}");
    }

    #[test]
    fn failures_shrink_the_window_and_replies_reopen_it() {
        let mut health = Health::new();
        for milliseconds in 0..1000 {
            health.sent(Instant(0), NODE);
            health.failed(at(milliseconds), NODE, Verb::Write, MILLI);
        }
        assert!(window(&health) <= WINDOW_MIN + 1.0);
        assert!(health.is_healthy(NODE), "a few are let through, to find out");
        load(&mut health, 500, MILLI);
        assert!(window(&health) >= WINDOW_LATENCY_FLOOR);
    }

    #[test]
    fn client_within_advertised_window_is_never_refused() {
        let mut health = Health::new();
        assert_eq!(health.window(NodeId(9)), None);
        health.sent(Instant(0), NODE);
        health.answered(Instant(0), NODE, Verb::Write, MILLI);
        assert_eq!(health.window(NodeId(9)), Some(128));
        assert_eq!(health.window(NODE), None, "its own does not count");
        // One client with as many requests in flight as the window it received, some replies ago. Latency
        // grows with the number in flight, so the window grows and shrinks.
        let (mut advertised, mut in_flight) = (128, 0u32);
        let mut on_the_way = std::collections::VecDeque::from([128; 16]);
        for round in 0..20_000u64 {
            while in_flight < advertised {
                assert!(health.is_healthy(NODE), "round {round}: {in_flight} of {advertised}");
                health.sent(Instant(0), NODE);
                in_flight += 1;
            }
            let slow = if round % 4_000 > 3_000 { 50 } else { 1 };
            let nanos = slow * (MILLI + u64::from(in_flight) * 2_000);
            health.answered(Instant(round * 10_000), NODE, Verb::Write, nanos);
            in_flight -= 1;
            on_the_way.push_back(health.window(NodeId(9)).unwrap());
            advertised = on_the_way.pop_front().unwrap();
        }
        assert!(advertised >= 32);
        health.set_peer_status(NodeId(2), PeerStatus::Healthy);
        let own = whole(window(&health));
        assert_eq!(health.window(NodeId(9)), Some(own.max(128)), "the widest");
        for node in [NODE, NodeId(2)] {
            health.set_peer_status(node, PeerStatus::Down);
        }
        assert_eq!(health.window(NodeId(9)), None);
    }

    #[test]
    fn simultaneous_failures_count_once() {
        let mut health = Health::new();
        (0..100).for_each(|_| health.sent(Instant(0), NODE));
        (0..100).for_each(|_| health.failed(at(50), NODE, Verb::Write, MILLI));
        assert!(window(&health) > WINDOW_START * 0.6);
    }

    #[test]
    fn unresponsive_node_gets_no_more_requests() {
        let mut health = Health::new();
        let sent = (0..10_000).take_while(|_| {
            health.sent(Instant(0), NODE);
            health.is_healthy(NODE)
        });
        assert!(sent.count() < 200);
        health.set_peer_status(NODE, PeerStatus::Down);
        (0..200).for_each(|_| health.refused(Instant(0), NODE));
        assert!(!health.is_healthy(NODE));
        health.set_peer_status(NODE, PeerStatus::Suspected);
        assert!(health.is_healthy(NODE), "still written to");
    }

    #[test]
    fn link_state_and_gossip_state_are_independent() {
        let mut health = Health::new();
        health.set_linked(NODE, false);
        health.set_peer_status(NODE, PeerStatus::Suspected);
        assert_eq!(health.peer_status(NODE), PeerStatus::Down, "unreachable from here");
        health.set_linked(NODE, true);
        assert_eq!(health.peer_status(NODE), PeerStatus::Suspected, "a link does not acquit");
        health.set_peer_status(NODE, PeerStatus::Down);
        assert!(!health.is_healthy(NODE));
    }

    #[test]
    fn reads_prefer_fast_replicas_and_try_suspects_last() {
        let mut health = Health::new();
        for (node, nanos) in [(1, 900_000), (2, 100_000), (3, 50_000)] {
            for _ in 0..64 {
                health.sent(Instant(0), NodeId(node));
                health.answered(at(1), NodeId(node), Verb::Read, nanos);
            }
        }
        health.set_peer_status(NodeId(3), PeerStatus::Suspected);
        let mut nodes = [NodeId(1), NodeId(3), NodeId(2)];
        health.order(at(1), &mut nodes);
        assert_eq!(nodes, [NodeId(2), NodeId(1), NodeId(3)]);
        health.set_far(NodeId(2), true);
        health.order(at(1), &mut nodes);
        assert_eq!(nodes, [NodeId(1), NodeId(2), NodeId(3)]);
    }

    #[test]
    fn slow_replica_is_retried_after_a_delay() {
        let mut health = Health::new();
        for (node, nanos) in [(1, 8 * MILLI), (2, MILLI)] {
            for _ in 0..64 {
                health.sent(Instant(0), NodeId(node));
                health.answered(at(1), NodeId(node), Verb::Read, nanos);
            }
        }
        let mut nodes = [NodeId(1), NodeId(2)];
        health.order(at(2), &mut nodes);
        assert_eq!(nodes, [NodeId(2), NodeId(1)]);
        health.sent(Instant(0), NodeId(2));
        health.answered(at(20_000), NodeId(2), Verb::Read, MILLI);
        health.order(at(20_000), &mut nodes);
        assert_eq!(nodes, [NodeId(1), NodeId(2)]);
    }

    proptest! {
        #[test]
        fn quantile_is_accurate_within_a_quarter(mut nanos in prop::collection::vec(8_192u64..1 << 33, 32..500)) {
            let mut latencies = Latencies::new();
            nanos.iter().for_each(|nanos| latencies.add(*nanos));
            nanos.sort_unstable();
            for percent in [50, 95, 99] {
                let index = (nanos.len() * percent as usize).div_ceil(100) - 1;
                let (exact, found) = (nanos[index], latencies.quantile(percent));
                prop_assert!(found >= exact && found <= exact + exact / 4 + 1, "{exact} {found}");
            }
        }
    }

    #[test]
    fn latencies_all_have_a_bucket_and_old_ones_decay() {
        let mut latencies = Latencies::new();
        [0, 1, u64::MAX].iter().for_each(|nanos| latencies.add(*nanos));
        (0..5000).for_each(|_| latencies.add(64 * MILLI));
        (0..5000).for_each(|_| latencies.add(MILLI));
        assert!(latencies.p99 < 2 * MILLI && latencies.count <= Latencies::FULL + 1);
    }
}
