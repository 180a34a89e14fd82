//! The node's wall clock: shard 0 compares the host's clock with those of other nodes, and a node whose
//! clock is off assigns no timestamps to client writes.
//!
//! Invariant: wall time in the shard server is that of the node
//! ([`NodeClock`](annulus_engine::model::NodeClock)): a step of the host's clock reaches it only after it
//! was checked. Without a node clock it is the host's.

use std::collections::BTreeMap;

use annulus_cluster::NodeId;
use annulus_cluster::clock::ClockMonitor;
use annulus_cluster::internal::ANNOUNCE_NANOS_MAX;
use annulus_cluster::message::PeerMessage;
use annulus_engine::disk::Disk;
use annulus_engine::model::limits::CLOCK_OFFSET_MAX_US;
use annulus_engine::model::{ClockState, Instant, Timestamp};
use annulus_engine::runtime::Runtime;

use crate::context::Context;
use crate::health::abilities::STAMPS;
use crate::timeouts::CLOCK_CHECK_NANOS;
use crate::units::off_by;

/// The shard that compares clocks.
const MONITOR_SHARD: u32 = 0;
/// Timestamps of other nodes are followed up to this far ahead of wall time: ten years, in microseconds.
const FOLLOW_US_MAX: u64 = 10 * 366 * 86_400_000_000;

/// A shard's view of its node's clock.
#[derive(Debug)]
pub(crate) struct Clock {
    monitor: Option<Box<ClockMonitor>>,
    next: Instant,
    follows_stamps: bool,
    /// The nodes whose timestamps are ahead of this node's time.
    leads: BTreeMap<NodeId, Lead>,
    /// When the time of each of these nodes may be requested again.
    next_requests: BTreeMap<NodeId, Instant>,
    /// A clock step was logged. Only for a node without peers to compare with.
    logged_step: bool,
    /// It was logged that timestamps run ahead.
    logged_ahead: bool,
}

/// Requests for the time and their replies cause further requests. Without this interval, many nodes that start together
/// would send so many that the monitor could match no reply, and would never stop.
const REQUEST_INTERVAL_NANOS: u64 = 100_000_000;
/// After a pause, the messages that have waited in sockets are received within this time.
const BUFFERED_NANOS: u64 = 250_000_000;

/// How far the timestamps of another node have been ahead of this node's time.
#[derive(Clone, Copy, Debug)]
struct Lead {
    us: u64,
    /// It is forgotten at this time, unless a further timestamp is ahead.
    until: Instant,
    received_at: Instant,
    /// A greater lead that the node's probes show, and since when.
    shown: Option<(u64, Instant)>,
}

impl Lead {
    /// How far this node may be behind, if that node's probes are ahead by `shown_us`. They are more exact than
    /// timestamps, but show the host's clock also after a step that its node does not follow. If they show more, only a
    /// later timestamp can distinguish such a step from a further pause of this node, and the result is `None`
    /// until then.
    fn lag_us(&mut self, now: Instant, shown_us: u64) -> Option<u64> {
        if shown_us <= self.us + CLOCK_OFFSET_MAX_US {
            self.shown = None;
            return Some(shown_us);
        }
        self.shown.take_if(|(known_us, _)| known_us.abs_diff(shown_us) > CLOCK_OFFSET_MAX_US);
        let (_, since) = *self.shown.get_or_insert((shown_us, now));
        (self.received_at.nanos_since(since) >= BUFFERED_NANOS).then_some(self.us)
    }
}

impl Clock {
    pub(crate) fn new<R: Runtime>(
        runtime: &R,
        shard: u32,
        follows_stamps: bool,
        now: Instant,
    ) -> Clock {
        let monitor = runtime.node_clock().filter(|_| shard == MONITOR_SHARD);
        Clock {
            monitor: monitor.map(|_| Box::new(ClockMonitor::new(runtime.host_clocks()))),
            next: now,
            follows_stamps,
            leads: BTreeMap::new(),
            next_requests: BTreeMap::new(),
            logged_step: false,
            logged_ahead: false,
        }
    }
}

impl Clock {
    /// At the start of a loop iteration: compares clocks if that is due, and reads the time.
    pub(crate) fn read<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>) {
        if self.monitor.is_some() && cx.now >= self.next {
            self.check_host_clock(cx);
        }
        cx.wall = cx.runtime.wall();
        if let Some(clock) = cx.runtime.node_clock() {
            cx.watched.serving.set_clock(clock.state());
        }
    }

    #[cold]
    fn check_host_clock<D: Disk, R: Runtime>(&mut self, cx: &mut Context<D, R>) {
        // Only shard 0 of a node that has a node clock compares clocks.
        let (Some(monitor), Some(clock)) = (&mut self.monitor, cx.runtime.node_clock()) else {
            return;
        };
        self.next = cx.now.after_nanos(CLOCK_CHECK_NANOS);
        let host = cx.runtime.host_clocks();
        let topology = &cx.network.topology;
        let others = topology.nodes().len().saturating_sub(1);
        let is_member = |node: NodeId| topology.node(node).is_some();
        let judged = monitor.assess(host, others, is_member);
        clock.set(judged.offset_us, judged.state, judged.is_known);
        // A node that reports its own clock as wrong does not contradict this one.
        let dissent_us = monitor.dissent_us(|node| cx.can(node, STAMPS, None));
        clock.set_support(monitor.is_confirmed(), dissent_us);
        self.leads.retain(|_, lead| cx.now < lead.until);
        let lag_us = |(node, lead): (&NodeId, &mut Lead)| {
            let shown_us = monitor.dissent_us(|it| it == *node && cx.can(it, STAMPS, None))?;
            Some(
                lead.lag_us(cx.now, u64::try_from(shown_us).ok()?)
                    .unwrap_or(Context::<D, R>::LAG_UNKNOWN),
            )
        };
        clock.set_lag(self.leads.iter_mut().filter_map(lag_us).max());
        if let Some(time) = monitor.agreed_time() {
            clock.set_agreed_time(time);
        }
        let before = cx.watched.serving.clock();
        let is_off = |state: ClockState| matches!(state, ClockState::Off(_));
        match judged.state {
            ClockState::Off(micros) if !is_off(before) => tracing::warn!(
                "this host's clock is {}: the node refuses writes and serves reads until the clock is \
                 right; check its time synchronisation (chronyc tracking, timedatectl)",
                off_by(micros)
            ),
            ClockState::Right if is_off(before) => {
                tracing::info!("this host's clock is correct again: the node accepts writes");
            }
            _ => {}
        }
        let step = monitor.step_us(host);
        if others == 0 && step != 0 && !self.logged_step {
            tracing::warn!(
                "this host's clock was stepped and is now {}: writes continue to use elapsed time, \
                 and the new time is adopted if it lasts for a minute",
                off_by(step)
            );
        }
        self.logged_step = step != 0;
    }

    /// A clock probe is being sent to another node.
    pub(crate) fn probe_sent<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        message: &PeerMessage<'_>,
    ) {
        if let (Some(monitor), PeerMessage::Probe { sent_wall_us, .. }) =
            (&mut self.monitor, message)
        {
            monitor.probe_sent(*sent_wall_us, cx.runtime.host_clocks());
        }
    }

    /// Records the clock in another node's probe or reply. Returns whether a dissent begins with it.
    pub(crate) fn received<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        from: NodeId,
        message: &PeerMessage<'_>,
    ) -> bool {
        let Some(monitor) = &mut self.monitor else { return false };
        let dissents = |monitor: &ClockMonitor| monitor.dissent_us(|it| it == from).is_some();
        let (host, has_dissented) = (cx.runtime.host_clocks(), dissents(monitor));
        match *message {
            PeerMessage::Probe { sent_wall_us, .. } => monitor.probed(from, sent_wall_us, host),
            PeerMessage::ProbeDone { sent_wall_us, received_wall_us, .. } => {
                monitor.answered(from, sent_wall_us, received_wall_us, host);
                self.next = cx.now;
            }
            _ => return false,
        }
        let is_new = !has_dissented && dissents(monitor);
        if is_new {
            self.next = cx.now;
        }
        is_new
    }

    /// Whether to request that node's time now, because this node needs it before it accepts writes, or decides an
    /// expiry. If so, the request counts as sent.
    pub(crate) fn begin_time_request<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        node: NodeId,
    ) -> bool {
        let is_unconfirmed = self.monitor.as_ref().is_some_and(|it| !it.is_confirmed());
        let is_needed = (is_unconfirmed || cx.watched.serving.clock() == ClockState::Unknown)
            && self.ahead_us(node).is_none();
        let is_due = is_needed && self.next_requests.get(&node).is_none_or(|next| *next <= cx.now);
        if is_due {
            self.next_requests.insert(node, cx.now.after_nanos(REQUEST_INTERVAL_NANOS));
        }
        is_due
    }

    /// How far another node's clock is ahead of this node's time, in microseconds, if shard 0 knows it.
    pub(crate) fn ahead_us(&self, node: NodeId) -> Option<i64> {
        self.monitor.as_ref()?.ahead_us(node)
    }

    /// Another node reports its latest timestamp. Timestamps far ahead of a correct clock were assigned
    /// while it was wrong, or on a single node. They exist, so all later ones must be greater.
    /// `clock_ahead_us`: how far that node's clock is ahead, from gossip.
    pub(crate) fn follow_stamps<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        from: NodeId,
        clock_ahead_us: Option<i64>,
        stamp: Timestamp,
    ) {
        let ahead_us = stamp.wall().0.saturating_sub(cx.wall.0);
        let is_far = (CLOCK_OFFSET_MAX_US..FOLLOW_US_MAX).contains(&ahead_us);
        if is_far && self.monitor.is_some() {
            let until = cx.now.after_nanos(2 * ANNOUNCE_NANOS_MAX);
            let lead = self.leads.entry(from).or_insert(Lead {
                us: 0,
                until,
                received_at: cx.now,
                shown: None,
            });
            if ahead_us >= lead.us + CLOCK_OFFSET_MAX_US {
                self.next = cx.now;
            }
            *lead = Lead { us: lead.us.max(ahead_us), until, received_at: cx.now, ..*lead };
        }
        if !is_far || !self.follows_stamps {
            return;
        }
        let is_right =
            clock_ahead_us.is_some_and(|ahead| ahead.unsigned_abs() <= CLOCK_OFFSET_MAX_US);
        if !is_right || cx.watched.serving.clock() == ClockState::Unknown {
            return;
        }
        cx.store.clock_follow(stamp);
        if !std::mem::replace(&mut self.logged_ahead, true) {
            tracing::warn!(
                node = from.0,
                ahead_seconds = ahead_us / 1_000_000,
                "the cluster's timestamps are ahead of its clocks because a clock was once wrong; \
                 new writes get greater timestamps"
            );
        }
    }
}
