//! Probes: whether the next member replies, whether others can reach one that does not, and whether
//! this node itself is at fault.
//!
//! ```text
//! probe   ------------------------------>  reply: it is alive, local health improves
//!         no reply in time
//! three others probe it  --------------->  one reaches it: it is alive
//!                                          they reply that they do not: suspect it
//!                                          they do not reply: local health worsens
//! ```
//!
//! Invariants: one probe of its own is in flight at a time, and [`RELAYS_MAX`] for others. A node
//! that receives nothing suspects no member: a reporter has received a reply in the last second, from
//! a helper of this very probe or from any member. All times are multiplied by the local health
//! (Lifeguard, section IV-A).

use annulus_engine::model::Instant;

use super::gossip::Extent;
use super::member::Row;
use super::{Membership, Options, Output, Rng};
use crate::clock::Moment;
use crate::member::NodeId;
use crate::message::PeerMessage;

/// The worst local health.
const LOCAL_HEALTH_MAX: u32 = 7;
/// Part of the interval after which helpers are used at the latest, so that they have the rest.
const DIRECT_PARTS: u64 = 2;
/// Part of the interval after which a helper reports a failure at the latest.
const HELPER_PARTS: u64 = 3;
/// Number of reply times that are kept: the longest of them stands for the 99th percentile.
const ANSWERS_KEPT: usize = 64;
/// The timeout as a multiple of that.
const ANSWER_FACTOR: u64 = 3;
/// Probes for others in flight; further requests are ignored.
const RELAYS_MAX: usize = 64;
/// A node that received a reply within this time can receive, in nanoseconds.
const RECEIVE_WINDOW_NANOS: u64 = 1_000_000_000;
/// If so many of the last eight probes brought no reply from any member, this node is nearly isolated.
const SILENT_MAX: u32 = 6;
/// Candidates considered for each helper.
const CANDIDATES: usize = 4;

/// The probe in flight.
#[derive(Clone, Debug)]
struct Probing {
    id: u64,
    target: usize,
    sent: Instant,
    /// When helpers are used; `None` once they have been.
    direct_until: Option<Instant>,
    helper_count: usize,
    refusals: usize,
}

/// A probe for another member.
#[derive(Clone, Debug)]
struct Relay {
    id: u64,
    requester: NodeId,
    request_id: u64,
    target: usize,
    until: Instant,
}

/// This node's probes of other members, and its estimate of its own health.
#[derive(Clone, Debug)]
pub(super) struct Prober {
    /// The members, in the order in which they are probed.
    list: Vec<usize>,
    place: usize,
    next_id: u64,
    next_probe: Instant,
    probing: Option<Probing>,
    relays: Vec<Relay>,
    /// Local health; 0 is good.
    health: u32,
    /// One bit for each of the last probes: whether no member at all replied.
    silent: u8,
    last_reply: Instant,
    /// The last reply times, in microseconds.
    answers: [u32; ANSWERS_KEPT],
    answered: usize,
}

impl Prober {
    /// Continues after a change of members: keeps this node's local health and its ids.
    pub(super) fn continue_from(&mut self, before: &Prober) {
        self.next_id = before.next_id + 1;
        (self.health, self.silent, self.last_reply) =
            (before.health, before.silent, before.last_reply);
        (self.answers, self.answered) = (before.answers, before.answered);
        self.next_probe = before.next_probe;
    }

    pub(super) fn new(
        now: Instant,
        boot_epoch: u64,
        mut list: Vec<usize>,
        options: &Options,
        rng: &mut Rng,
    ) -> Prober {
        rng.shuffle(&mut list);
        Prober {
            list,
            place: 0,
            // So that a reply to a probe from before a restart matches none.
            next_id: boot_epoch << 32,
            next_probe: now.after_nanos(rng.below(options.probe_interval_nanos)),
            probing: None,
            relays: Vec::new(),
            health: 0,
            silent: 0,
            last_reply: now,
            answers: [0; ANSWERS_KEPT],
            answered: 0,
        }
    }

    pub(super) fn local_health(&self) -> u32 {
        self.health
    }

    pub(super) fn degrade_health(&mut self) {
        self.health = (self.health + 1).min(LOCAL_HEALTH_MAX);
    }

    /// A member replied to this node.
    pub(super) fn reply_received(&mut self, now: Instant) {
        self.last_reply = now;
    }

    pub(super) fn next_timeout(&self) -> Instant {
        let direct = self.probing.as_ref().and_then(|probing| probing.direct_until);
        let relays = self.relays.iter().map(|relay| relay.until);
        relays.chain(direct).fold(self.next_probe, Instant::min)
    }

    /// This node was paused: the probes in flight prove nothing.
    pub(super) fn was_stopped(&mut self, now: Instant) {
        self.probing = None;
        self.relays.clear();
        self.next_probe = self.next_probe.max(now);
        self.degrade_health();
    }

    fn factor(&self) -> u64 {
        u64::from(1 + self.health)
    }

    fn id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    fn note_time(&mut self, nanos: u64) {
        self.answers[self.answered % ANSWERS_KEPT] =
            u32::try_from(nanos / 1000).unwrap_or(u32::MAX);
        self.answered += 1;
    }

    /// Timeout of a direct reply, without the factor for local health.
    fn timeout(&self, options: &Options) -> u64 {
        let longest = self.answers.iter().max().map_or(0, |micros| u64::from(*micros) * 1000);
        let most = options.probe_interval_nanos / DIRECT_PARTS;
        (ANSWER_FACTOR * longest).max(options.probe_timeout_min_nanos).min(most)
    }
}

impl Membership {
    /// Ends expired probes for others and the current probe, and starts the next one.
    pub(super) fn probe_turn(&mut self, moment: Moment, out: &mut Vec<Output>) {
        let now = moment.now;
        self.expire_relays(now, out);
        let direct = self.prober.probing.as_ref().and_then(|probing| probing.direct_until);
        if now < self.prober.next_probe {
            if direct.is_some_and(|until| until <= now) {
                self.send_indirect_probes(out);
            }
            return;
        }
        if let Some(probing) = self.prober.probing.take() {
            self.probe_failed(now, &probing, out);
        }
        let interval = self.options.probe_interval_nanos * self.prober.factor();
        self.prober.next_probe = now.after_nanos(interval);
        let Some(target) = self.next_target() else { return };
        let timeout = self.prober.timeout(&self.options) * self.prober.factor();
        let id = self.prober.id();
        self.prober.probing = Some(Probing {
            id,
            target,
            sent: now,
            direct_until: Some(now.after_nanos(timeout)),
            helper_count: 0,
            refusals: 0,
        });
        self.figures.probes += 1;
        self.send_probe(moment, id, target, out);
    }

    /// A probe in addition to the current one: a reply shows that the member is alive, no reply shows
    /// nothing.
    pub(super) fn start_probe(&mut self, moment: Moment, target: usize, out: &mut Vec<Output>) {
        let id = self.prober.id();
        self.send_probe(moment, id, target, out);
    }

    fn send_probe(&mut self, moment: Moment, id: u64, target: usize, out: &mut Vec<Output>) {
        let gossip = self.gossip_for(target, Extent::Broadcasts);
        let probe = PeerMessage::Probe { id, sent_wall_us: moment.wall.0, gossip };
        out.push(Output::Send(self.rows[target].node, probe));
    }

    /// The next of the list that is not down; each comes once before any comes twice.
    fn next_target(&mut self) -> Option<usize> {
        for _ in 0..self.prober.list.len() {
            if self.prober.place == self.prober.list.len() {
                self.prober.place = 0;
                self.rng.shuffle(&mut self.prober.list);
            }
            let target = self.prober.list[self.prober.place];
            self.prober.place += 1;
            if !self.rows[target].is_down() {
                return Some(target);
            }
        }
        None
    }

    fn send_indirect_probes(&mut self, out: &mut Vec<Output>) {
        let Some(probing) = &self.prober.probing else { return };
        let (id, target) = (probing.id, probing.target);
        let helpers = self.draw_helpers(target);
        if let Some(probing) = &mut self.prober.probing {
            probing.direct_until = None;
            probing.helper_count = helpers.len();
        }
        for helper in helpers {
            let gossip = self.gossip_for(helper, Extent::Broadcasts);
            let target = self.rows[target].node;
            let request = PeerMessage::ProbeFor { id, target, gossip };
            out.push(Output::Send(self.rows[helper].node, request));
        }
    }

    /// Random members that should reply, those of other racks first: their network path differs.
    fn draw_helpers(&mut self, target: usize) -> Vec<usize> {
        let may_help = |row: &Row| row.is_alive() && !row.is_unreached;
        let mut found: Vec<usize> = Vec::new();
        let wanted = CANDIDATES * self.options.helpers;
        if self.order.len() <= wanted {
            let able = self.order.iter().filter(|at| **at != target && may_help(&self.rows[**at]));
            found = able.copied().collect();
            self.rng.shuffle(&mut found);
        } else {
            for _ in 0..wanted {
                let drawn = self.draw(may_help);
                found.extend(drawn.filter(|at| *at != target && !found.contains(at)));
            }
        }
        let own = self.racks.of[self.own].1;
        found.sort_by_key(|at| self.racks.of[*at].1 == own);
        found.truncate(self.options.helpers);
        found
    }

    /// A member replied to a probe that this node sent for itself or for another.
    pub(super) fn probe_answered(
        &mut self,
        now: Instant,
        from: usize,
        id: u64,
        out: &mut Vec<Output>,
    ) {
        self.prober.reply_received(now);
        if self.rows[from].is_unreached {
            self.rows[from].is_unreached = false;
            self.settle(from, out);
        }
        if let Some(at) = self.prober.relays.iter().position(|relay| relay.id == id) {
            let relay = self.prober.relays.swap_remove(at);
            self.reply_to_requester(&relay, true, out);
        }
        let is_current = |probing: &Probing| probing.id == id && probing.target == from;
        if let Some(probing) = self.prober.probing.take_if(|it| is_current(it)) {
            let prober = &mut self.prober;
            prober.note_time(now.nanos_since(probing.sent));
            prober.silent <<= 1;
            if probing.direct_until.is_some() {
                prober.health = prober.health.saturating_sub(1);
            }
        }
    }

    /// A helper reports whether it reached the member.
    pub(super) fn helper_answered(
        &mut self,
        now: Instant,
        id: u64,
        target: NodeId,
        is_reached: bool,
        out: &mut Vec<Output>,
    ) {
        self.prober.reply_received(now);
        let Some(probing) = &mut self.prober.probing else { return };
        let at = probing.target;
        if probing.id != id || self.rows[at].node != target {
            return;
        }
        if !is_reached {
            probing.refusals += 1;
            return;
        }
        self.prober.probing = None;
        self.prober.silent <<= 1;
        if std::mem::replace(&mut self.rows[at].is_unreached, false) {
            self.settle(at, out);
        }
    }

    /// Neither the member nor a helper confirmed that it is alive.
    fn probe_failed(&mut self, now: Instant, probing: &Probing, out: &mut Vec<Output>) {
        self.figures.probes_failed += 1;
        let prober = &mut self.prober;
        prober.silent = prober.silent << 1 | u8::from(probing.refusals == 0);
        if probing.refusals < probing.helper_count {
            prober.degrade_health();
        }
        let can_receive =
            probing.refusals > 0 || now.nanos_since(prober.last_reply) <= RECEIVE_WINDOW_NANOS;
        let is_deaf = prober.silent.count_ones() >= SILENT_MAX;
        let at = probing.target;
        self.rows[at].is_unreached = true;
        if can_receive && !is_deaf {
            let (reporter, incarnation) = (self.own(), self.rows[at].incarnation);
            self.figures.suspicions += 1;
            self.suspected(now, at, incarnation, reporter, out);
        } else {
            self.figures.withheld += 1;
            self.prober.degrade_health();
        }
        self.settle(at, out);
    }

    /// Another member requests that this one probes `target`.
    pub(super) fn probe_for(
        &mut self,
        moment: Moment,
        requester: NodeId,
        request_id: u64,
        target: NodeId,
        out: &mut Vec<Output>,
    ) {
        let Some(target) = self.find(target) else { return };
        if self.prober.relays.len() >= RELAYS_MAX {
            return;
        }
        let id = self.prober.id();
        let wait = self.options.probe_interval_nanos / HELPER_PARTS;
        let wait = self.prober.timeout(&self.options).min(wait);
        let until = moment.now.after_nanos(wait);
        let relay = Relay { id, requester, request_id, target, until };
        if target == self.own {
            return self.reply_to_requester(&relay, true, out);
        }
        self.prober.relays.push(relay);
        self.send_probe(moment, id, target, out);
    }

    fn expire_relays(&mut self, now: Instant, out: &mut Vec<Output>) {
        let late = |relay: &mut Relay| relay.until <= now;
        let late: Vec<Relay> = self.prober.relays.extract_if(.., late).collect();
        late.iter().for_each(|relay| self.reply_to_requester(relay, false, out));
    }

    fn reply_to_requester(&mut self, relay: &Relay, is_reached: bool, out: &mut Vec<Output>) {
        let Some(requester) = self.find(relay.requester) else { return };
        let answer = PeerMessage::ProbeForDone {
            id: relay.request_id,
            target: self.rows[relay.target].node,
            is_reached,
            gossip: self.gossip_for(requester, Extent::Broadcasts),
        };
        out.push(Output::Send(relay.requester, answer));
    }
}
