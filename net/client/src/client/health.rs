//! The client's failure detector for one node: whether it answers, how fast, and when to probe it.
//!
//! A node with an overdue answer or a failed connection is *silent*: requests go to other nodes. An
//! answered probe makes it usable again. A node that falls silent repeatedly is *held* back after
//! that, for longer each time, so that one which answers only probes is not used forever.
//!
//! Invariants: at most one probe of a node is in flight; requests sent before a node recovered do
//! not count against it; a period of silence adds at most one latency sample, so a long pause does
//! not delay the detection of the next one. Pure: the time is an argument; `client/pool.rs` holds
//! the state. Compare the fast layer of failure detection in `docs/internals/replication.md`: nothing here is
//! sent to other nodes.

use std::time::Duration;

use annulus_model::Instant;

/// An answer is overdue after this many times the usual latency.
const OVERDUE_FACTOR: u64 = 8;
/// The smoothed latency moves by one part in this many towards each sample.
const SMOOTHING: u64 = 8;
/// A node that was healthy for this time, in nanoseconds, has its earlier silences forgotten.
const HEALTH_RESET_NANOS: u64 = 10_000_000_000;
/// How long a node is held after its second silence, in nanoseconds; doubles up to 2^6 times.
const HOLD: u64 = 100_000_000;
/// How long a node with stale data is held, in nanoseconds.
const HOLD_BEHIND: u64 = 1_000_000_000;
/// Bound of the pause after a failed probe, in nanoseconds; doubles up to 2^7 times.
const PROBE_PAUSE: u64 = 50_000_000;

/// Kind of request: each has its own usual latency.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A read of one key.
    Read,
    /// A write of one key.
    Write,
    /// Scans, batches, commands, large values: may take any time, so when one is late the node is
    /// probed before it is suspected.
    Long,
}

/// State of a node. The order is that of preference.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum NodeState {
    /// It answers.
    Healthy,
    /// It answers probes, but was silent too often, or its data is stale.
    Held,
    /// It has overdue answers, or cannot be reached.
    Silent,
}

#[derive(Clone, Debug)]
pub(crate) struct Health {
    floor: u64,
    /// Smoothed latency in nanoseconds, of reads and of writes. 0: no sample yet.
    smoothed: [u64; 2],
    node_state: NodeState,
    /// When this state began, and for `Held` also when it ends.
    since: Instant,
    held_until: Instant,
    /// When it last fell silent, and whether a late answer from before that has been sampled.
    silent_at: Option<Instant>,
    late_sampled: bool,
    /// Times that it fell silent without a long healthy period in between.
    strikes: u32,
    /// The answer to a `Long` request is late: the node is to be probed, although it is healthy.
    doubted: bool,
    /// When the probe in flight was sent.
    probe: Option<Instant>,
    probe_failures: u32,
    next_probe: Instant,
}

impl Health {
    /// A healthy node. `floor`: least time after which an answer is overdue.
    pub(crate) fn new(now: Instant, floor: Duration) -> Health {
        Health {
            floor: u64::try_from(floor.as_nanos()).unwrap_or(u64::MAX).max(1),
            smoothed: [0; 2],
            node_state: NodeState::Healthy,
            since: now,
            held_until: now,
            silent_at: None,
            late_sampled: false,
            strikes: 0,
            doubted: false,
            probe: None,
            probe_failures: 0,
            next_probe: now,
        }
    }

    pub(crate) fn node_state(&mut self, now: Instant) -> NodeState {
        if self.node_state == NodeState::Held && now >= self.held_until {
            (self.node_state, self.since) = (NodeState::Healthy, self.held_until);
        }
        self.node_state
    }

    /// Whether it has been silent for at least `least`.
    pub(crate) fn is_silent_for(&self, now: Instant, least: Duration) -> bool {
        let silent = Duration::from_nanos(now.nanos_since(self.since));
        self.node_state == NodeState::Silent && silent >= least
    }

    /// Nanoseconds after which an answer is overdue.
    pub(crate) fn bound(&self, kind: Kind) -> u64 {
        let smoothed = match kind {
            Kind::Read | Kind::Long => self.smoothed[0],
            Kind::Write => self.smoothed[1],
        };
        smoothed.saturating_mul(OVERDUE_FACTOR).max(self.floor)
    }

    /// Records the answer to a request that was sent at `sent`.
    pub(crate) fn answered(&mut self, now: Instant, kind: Kind, sent: Instant) {
        let bound = self.bound(kind);
        let smoothed = match kind {
            Kind::Read => &mut self.smoothed[0],
            Kind::Write => &mut self.smoothed[1],
            Kind::Long => return,
        };
        let is_late = self.silent_at.is_some_and(|silent_at| sent <= silent_at);
        if is_late && std::mem::replace(&mut self.late_sampled, true) {
            return;
        }
        let sample = now.nanos_since(sent).min(bound.saturating_mul(2)).max(1);
        *smoothed = match *smoothed {
            0 if !is_late => sample,
            old => old - old / SMOOTHING + sample / SMOOTHING,
        };
    }

    /// The answer to a request sent at `sent` is overdue. Returns whether to send it to another node.
    pub(crate) fn overdue(&mut self, now: Instant, kind: Kind, sent: Instant) -> bool {
        let node_state = self.node_state(now);
        if kind == Kind::Long {
            self.doubted |= node_state == NodeState::Healthy;
            return node_state != NodeState::Healthy;
        }
        if node_state == NodeState::Healthy && sent >= self.since {
            self.mark_silent(now);
        }
        true
    }

    /// A connection was lost or could not be made.
    pub(crate) fn lost(&mut self, now: Instant) {
        if self.node_state(now) != NodeState::Silent {
            self.mark_silent(now);
        }
    }

    fn mark_silent(&mut self, now: Instant) {
        if now.nanos_since(self.since) >= HEALTH_RESET_NANOS
            && self.node_state == NodeState::Healthy
        {
            self.strikes = 0;
        }
        self.strikes += 1;
        (self.node_state, self.since) = (NodeState::Silent, now);
        (self.silent_at, self.late_sampled) = (Some(now), false);
        (self.doubted, self.next_probe) = (false, now);
    }

    /// It answered from stale data, because it was away: it gets time to catch up.
    pub(crate) fn behind(&mut self, now: Instant) {
        if self.node_state(now) == NodeState::Healthy {
            (self.node_state, self.since) = (NodeState::Held, now);
            self.held_until = now.after_nanos(HOLD_BEHIND);
        }
    }

    /// When the next probe is due, if one is needed and none is in flight.
    pub(crate) fn next_probe(&self) -> Option<Instant> {
        let wanted = self.doubted || self.node_state == NodeState::Silent;
        (wanted && self.probe.is_none()).then_some(self.next_probe)
    }

    /// Whether a probe is due. If so, it counts as in flight.
    pub(crate) fn begin_probe(&mut self, now: Instant) -> bool {
        let due = self.next_probe().is_some_and(|at| at <= now);
        if due {
            self.probe = Some(now);
        }
        due
    }

    /// Checks the probe in flight: a doubted node that does not answer it in time either is silent.
    pub(crate) fn check_probe(&mut self, now: Instant) {
        let bound = self.bound(Kind::Read);
        if self.doubted && self.probe.is_some_and(|since| now.nanos_since(since) > bound) {
            self.mark_silent(now);
        }
    }

    /// A probe was answered, or a connection was made.
    pub(crate) fn probe_answered(&mut self, now: Instant) {
        (self.probe, self.probe_failures, self.doubted) = (None, 0, false);
        // Another late `Long` request does not cause a probe at once.
        self.next_probe = now.after_nanos(self.floor);
        if self.node_state == NodeState::Silent {
            let hold = match self.strikes {
                0 | 1 => 0,
                strikes => HOLD << (strikes - 2).min(6),
            };
            self.held_until = now.after_nanos(hold);
            (self.node_state, self.since) = (NodeState::Held, now);
            let _ = self.node_state(now);
        }
    }

    /// The node has a new address, so the pauses between its probes begin short again.
    pub(crate) fn forget_probe_failures(&mut self) {
        self.probe_failures = 0;
    }

    /// A probe failed: the node cannot be reached. The next one follows after a random part of a
    /// bound that doubles.
    pub(crate) fn probe_failed(&mut self, now: Instant, random: u64) {
        self.lost(now);
        self.probe = None;
        let bound = PROBE_PAUSE << self.probe_failures.min(7);
        self.probe_failures += 1;
        self.next_probe = now.after_nanos(bound / 8 + random % bound);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;
    const FLOOR: Duration = Duration::from_millis(50);

    fn at(ms: u64) -> Instant {
        Instant(ms * MS)
    }

    fn health() -> Health {
        Health::new(at(0), FLOOR)
    }

    /// Falls silent at `ms`, and answers a probe `after` milliseconds later.
    fn pause(health: &mut Health, ms: u64, after: u64) {
        assert!(health.overdue(at(ms), Kind::Read, at(ms - 50)));
        assert_eq!(health.node_state(at(ms)), NodeState::Silent);
        assert!(health.begin_probe(at(ms)));
        health.probe_answered(at(ms + after));
    }

    #[test]
    fn reply_is_overdue_after_eight_times_usual_latency_or_floor() {
        let mut health = health();
        assert_eq!(health.bound(Kind::Read), 50 * MS);
        health.answered(at(1), Kind::Read, at(0));
        assert_eq!(health.bound(Kind::Read), 50 * MS);
        for ms in 0..100 {
            health.answered(at(ms + 20), Kind::Write, at(ms));
        }
        let writes = health.bound(Kind::Write);
        assert!((155 * MS..=160 * MS).contains(&writes), "{writes}");
        assert_eq!(health.bound(Kind::Read), 50 * MS, "reads have their own");
    }

    #[test]
    fn overdue_reply_marks_node_silent_until_a_probe_succeeds() {
        let mut health = health();
        assert_eq!(health.next_probe(), None);
        assert!(health.overdue(at(50), Kind::Write, at(0)));
        assert_eq!(health.node_state(at(50)), NodeState::Silent);
        assert!(health.begin_probe(at(50)));
        assert!(!health.begin_probe(at(5_000)), "one at a time");
        assert_eq!(health.node_state(at(5_000)), NodeState::Silent);
        assert!(health.is_silent_for(at(5_000), Duration::from_millis(4_950)));
        assert!(!health.is_silent_for(at(5_000), Duration::from_millis(4_951)));
        health.probe_answered(at(5_001));
        assert_eq!(health.node_state(at(5_001)), NodeState::Healthy);
        assert!(!health.is_silent_for(at(5_001), Duration::ZERO));
        // Requests sent before it recovered go to other nodes, and do not count against it.
        assert!(health.overdue(at(5_002), Kind::Read, at(49)));
        assert_eq!(health.node_state(at(5_002)), NodeState::Healthy);
    }

    #[test]
    fn flapping_node_is_avoided_for_increasing_periods() {
        let mut health = health();
        let mut ms = 100;
        let mut holds = Vec::new();
        for _ in 0..10 {
            pause(&mut health, ms, 1);
            let back = (ms + 1..).find(|ms| health.node_state(at(*ms)) == NodeState::Healthy);
            holds.push(back.unwrap() - ms - 1);
            ms = back.unwrap() + 60;
        }
        assert_eq!(holds, [0, 100, 200, 400, 800, 1600, 3200, 6400, 6400, 6400]);
        pause(&mut health, ms + 10_000, 1);
        assert_eq!(health.node_state(at(ms + 10_001)), NodeState::Healthy);
    }

    #[test]
    fn lagging_node_is_avoided_for_a_second() {
        let mut health = health();
        health.behind(at(10));
        assert_eq!(health.node_state(at(1_009)), NodeState::Held);
        assert_eq!(health.next_probe(), None);
        assert_eq!(health.node_state(at(1_010)), NodeState::Healthy);
    }

    #[test]
    fn failed_probes_back_off() {
        let mut health = health();
        health.lost(at(10));
        let mut probes = 0;
        for ms in 10..60_010 {
            if health.begin_probe(at(ms)) {
                probes += 1;
                health.probe_failed(at(ms), 25 * MS * (probes % 3));
            }
        }
        assert!((10..200).contains(&probes), "{probes} probes in a minute");
        assert_eq!(health.node_state(at(60_010)), NodeState::Silent);
    }

    #[test]
    fn slow_large_request_counts_only_if_the_probe_is_late_too() {
        let mut health = health();
        assert!(!health.overdue(at(50), Kind::Long, at(0)));
        assert_eq!(health.node_state(at(50)), NodeState::Healthy);
        assert!(health.begin_probe(at(50)));
        health.check_probe(at(99));
        assert_eq!(health.node_state(at(99)), NodeState::Healthy);
        health.check_probe(at(101));
        assert_eq!(health.node_state(at(101)), NodeState::Silent);
        assert!(health.overdue(at(102), Kind::Long, at(0)), "now it goes elsewhere");
        assert!(!health.begin_probe(at(102)), "that probe is still under way");
    }

    #[test]
    fn successful_probe_clears_doubt_and_is_not_repeated_at_once() {
        let mut health = health();
        assert!(!health.overdue(at(50), Kind::Long, at(0)));
        assert!(health.begin_probe(at(50)));
        health.probe_answered(at(51));
        assert!(!health.overdue(at(52), Kind::Long, at(0)));
        assert!(!health.begin_probe(at(52)));
        assert!(health.begin_probe(at(101)));
    }

    #[test]
    fn long_pause_does_not_delay_detecting_the_next_one() {
        let mut health = health();
        for ms in 0..50 {
            health.answered(at(ms + 1), Kind::Read, at(ms));
        }
        assert!(health.overdue(at(100), Kind::Read, at(50)));
        for sent in 50..100 {
            health.answered(at(60_000), Kind::Read, at(sent));
        }
        assert!(health.bound(Kind::Read) <= 110 * MS, "{}", health.bound(Kind::Read));
    }

    #[test]
    fn threshold_adapts_to_a_consistently_slow_node() {
        let mut health = health();
        let mut ms = 0;
        for _ in 0..100 {
            let sent = ms;
            if health.bound(Kind::Write) < 70 * MS {
                pause(&mut health, ms + 50, 1);
            }
            health.answered(at(sent + 70), Kind::Write, at(sent));
            ms += 100;
        }
        assert!(health.bound(Kind::Write) > 300 * MS);
        assert_eq!(health.node_state(at(ms)), NodeState::Healthy);
    }
}
