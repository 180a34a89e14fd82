//! Failure detection: members probe each other, and gossip spreads the results.
//!
//! From the result the coordinator chooses nodes: suspected ones last, those that are down not at all.
//! Broken links are handled elsewhere (`coordinator/health.rs`), and so is the question who is a
//! member. Invariants: no member is down because of one reporter; two suspect it, from two racks if
//! there are live members in several, and it has had time to refute. What a node sends in a
//! second does not grow with the cluster. The state machine draws from one seeded generator and reads
//! no clock: the same events give the same messages.
//!
//! ```text
//! probe.rs          every 500 ms the next of a shuffled list; no reply: three others try it
//! suspicion.rs      how long a suspect has to refute, and which reporters are enough
//! member.rs         the state of one member, and how claims change it
//! dissemination.rs  broadcasts are added to all messages; a window covers all members in turn
//! ```
//!
//! SWIM (Das, Gupta, Motivala, 2002) with Lifeguard's local health (Dadgar, Phillips, Currey, 2018:
//! a node that misses replies which others should have sent is slow itself, so it waits longer
//! and suspects less), heartbeat counters, and the rule of two reporters.

mod dissemination;
mod gossip;
mod member;
mod probe;
mod suspicion;

#[cfg(test)]
mod tests;

use annulus_engine::model::Instant;

pub use annulus_engine::model::rng::Rng;
pub use member::Status;

#[doc(hidden)]
pub use self::Rng as Chance;

use crate::clock::Moment;
use crate::member::NodeId;
use crate::member::NodeInfo;
use crate::message::{Claim, ClaimedStatus, NodeHealth, PeerMessage, Report};
use dissemination::{Broadcasts, Cursor, times_sent};
use member::{ClaimEffect, Row, State, first_incarnation};
use probe::Prober;
use suspicion::Bounds;

/// Intervals and limits.
///
/// In simulation (`examples/gossip.rs`) with the defaults and up to 5% message loss, all nodes detect a failure
/// in about 3 s with 3 to 10 nodes, 5.5 s with 100 and 8.5 s with 1,000. In 24 hours with 1,000 nodes, no live
/// node was declared down at 1% loss; at 20% loss that happened 337 times. Each node sends 10 messages
/// (2.9 kB) per second.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// Time between two probes of a node in good health. Default 500 ms.
    pub probe_interval_nanos: u64,
    /// Shortest timeout of a direct reply. Default 100 ms.
    pub probe_timeout_min_nanos: u64,
    /// How many members are requested to probe one that does not reply. Default 3.
    pub helpers: usize,
    /// Time between two exchanges of gossip, each with one random member. Default a third of a second.
    pub gossip_interval_nanos: u64,
    /// How many must suspect a member before it is down: 2. With 1, which a test uses to show this, the bad
    /// link of a single node takes healthy members down.
    pub reporters_min: usize,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            probe_interval_nanos: 500_000_000,
            probe_timeout_min_nanos: 100_000_000,
            helpers: 3,
            gossip_interval_nanos: 333_000_000,
            reporters_min: 2,
        }
    }
}

/// Output of the state machine, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// A message for a member. It may be lost.
    Send(NodeId, PeerMessage<'static>),
    /// The status of a member has changed.
    Changed(NodeId, Status),
}

/// What is known of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberView {
    /// The member.
    pub node: NodeId,
    /// Its status.
    pub status: Status,
    /// Boot epoch (high half) and refutations since then (low half); 0 if nothing was received of it.
    pub incarnation: u64,
    /// Heartbeat counter of its newest report; 0 if there is none.
    pub heartbeat: u64,
    /// Age of that report, in nanoseconds.
    pub heartbeat_age_nanos: u64,
    /// Health in that report.
    pub health: NodeHealth,
    /// How far its clock is ahead of this node's time, in microseconds, if the caller knows: see
    /// [`crate::clock`].
    pub clock_ahead_us: Option<i64>,
}

/// Counters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Figures {
    /// Probes sent.
    pub probes: u64,
    /// Probes that neither the member nor a helper answered.
    pub probes_failed: u64,
    /// Suspicions made by this node.
    pub suspicions: u64,
    /// Suspicions not made, because this node itself receives too few replies.
    pub withheld: u64,
    /// Suspicions of this node that it refuted.
    pub contradictions: u64,
    /// Members that became down.
    pub downs: u64,
    /// Local health: 0 is good, 7 the worst. Not a counter.
    pub local_health: u32,
    /// Broadcasts that wait for a message. Not a counter.
    pub broadcasts: usize,
}

/// A node whose timer is this late was paused: replies of others are still unread.
const LATE_NANOS: u64 = 500_000_000;
/// One exchange in so many is also made with a member that is down, in case it is not.
const DOWN_ONE_IN: u64 = 15;

/// The failure detector, with the status of every member. One for each node.
#[derive(Clone, Debug)]
pub struct Membership {
    options: Options,
    bounds: Bounds,
    /// How many times a broadcast is sent.
    times: u32,
    /// Sorted by node, this one among them.
    rows: Vec<Row>,
    own: usize,
    racks: Racks,
    /// Members with a suspicion that has not ended.
    suspects: Vec<usize>,
    prober: Prober,
    broadcasts: Broadcasts,
    /// All other members, in the order of the window.
    order: Vec<usize>,
    reports: Cursor,
    claims: Cursor,
    next_gossip: Instant,
    exchanges: u64,
    /// The earliest end of a suspicion.
    next_end: Option<Instant>,
    rng: Rng,
    figures: Figures,
}

/// The rack of every member, and the number of live members in each.
#[derive(Clone, Debug)]
struct Racks {
    /// Sorted by node.
    of: Vec<(NodeId, u16)>,
    alive: Vec<u32>,
}

impl Racks {
    fn of(&self, node: NodeId) -> u16 {
        // A member that has left counts as a separate rack.
        self.of.binary_search_by_key(&node, |it| it.0).map_or(u16::MAX, |at| self.of[at].1)
    }

    fn are_several_alive(&self) -> bool {
        self.alive.iter().filter(|count| **count > 0).count() > 1
    }

    fn alive(&self) -> usize {
        self.alive.iter().map(|count| *count as usize).sum()
    }
}

impl Membership {
    /// The state machine of `own`. `boot_epoch` is its boot epoch, which is greater than all earlier ones.
    /// It starts at once: [`Membership::next_timeout`] is `now`.
    ///
    /// # Panics
    /// If `own` is not among the members.
    #[must_use]
    pub fn new(
        now: Instant,
        own: NodeId,
        boot_epoch: u64,
        members: &[NodeInfo],
        options: Options,
        mut rng: Rng,
    ) -> Membership {
        let mut names: Vec<(&str, &str)> =
            members.iter().map(|it| (it.dc.as_str(), it.rack.as_str())).collect();
        names.sort_unstable();
        names.dedup();
        let rack_of = |it: &NodeInfo| {
            let at = names.binary_search(&(it.dc.as_str(), it.rack.as_str())).expect("just put in");
            u16::try_from(at).expect("fewer racks than 2^16")
        };
        let mut of: Vec<(NodeId, u16)> = members.iter().map(|it| (it.id, rack_of(it))).collect();
        of.sort_unstable();
        let mut alive = vec![0; names.len()];
        of.iter().for_each(|(_, rack)| alive[usize::from(*rack)] += 1);
        let mut rows: Vec<Row> = of.iter().map(|(node, _)| Row::new(*node, now)).collect();
        let own = rows.binary_search_by_key(&own, |row| row.node).expect("own is a member");
        rows[own].incarnation = first_incarnation(boot_epoch);
        let mut order: Vec<usize> = (0..rows.len()).filter(|at| *at != own).collect();
        rng.shuffle(&mut order);
        Membership {
            bounds: Bounds::new(rows.len(), options.probe_interval_nanos),
            times: times_sent(rows.len()),
            prober: Prober::new(now, boot_epoch, order.clone(), &options, &mut rng),
            rows,
            own,
            racks: Racks { of, alive },
            suspects: Vec::new(),
            broadcasts: Broadcasts::default(),
            order,
            reports: Cursor::default(),
            claims: Cursor::default(),
            next_gossip: now,
            exchanges: 0,
            next_end: None,
            rng,
            figures: Figures::default(),
            options,
        }
    }

    /// Replaces the members; this node is one of them. The state of those that remain, and this node's own
    /// report, are kept.
    ///
    /// # Panics
    /// If this node is not among them.
    pub fn set_members(&mut self, now: Instant, members: &[NodeInfo]) {
        let own = self.own();
        let (boot_epoch, rng) = (self.rows[self.own].incarnation >> 32, self.rng.clone());
        let mut next = Membership::new(now, own, boot_epoch, members, self.options, rng);
        for at in 0..next.rows.len() {
            if let Some(known) = self.find(next.rows[at].node) {
                next.rows[at] = self.rows[known].clone();
            }
            if matches!(next.rows[at].state, State::Suspect(_)) {
                next.suspects.push(at);
            }
            if !next.rows[at].is_alive() {
                next.count_alive(at, true);
            }
        }
        next.prober.continue_from(&self.prober);
        next.figures = self.figures;
        next.note_ends();
        *self = next;
    }

    /// Sets what this node reports of itself. Greater epochs and a new disk level are broadcast at once.
    pub fn set_health(&mut self, health: NodeHealth) {
        let own = &mut self.rows[self.own];
        let before = std::mem::replace(&mut own.health, health);
        if member::is_urgent(&before, &health) {
            self.broadcasts.epochs(own.node);
        }
    }

    /// The state of all members, this node included, by id.
    pub fn views(&self, now: Instant) -> impl Iterator<Item = MemberView> + '_ {
        self.rows.iter().map(move |row| view(row, now, row.node == self.own()))
    }

    /// Status of a member.
    #[must_use]
    pub fn status(&self, node: NodeId) -> Option<Status> {
        self.find(node).map(|at| self.rows[at].status())
    }

    /// Counters.
    #[must_use]
    pub fn figures(&self) -> Figures {
        let local_health = self.prober.local_health();
        Figures { local_health, broadcasts: self.broadcasts.len(), ..self.figures }
    }

    /// When [`Membership::handle_timeout`] must be called at the latest.
    #[must_use]
    pub fn next_timeout(&self) -> Instant {
        let soonest = self.prober.next_timeout().min(self.next_gossip);
        self.next_end.map_or(soonest, |end| end.min(soonest))
    }

    /// Handles expired timers.
    pub fn handle_timeout(&mut self, moment: Moment, out: &mut Vec<Output>) {
        let now = moment.now;
        let late = now.nanos_since(self.next_timeout());
        if late > LATE_NANOS {
            self.was_stopped(now, late);
        }
        self.probe_turn(moment, out);
        self.gossip_turn(now, out);
        if self.next_end.is_some_and(|end| end <= now) {
            self.expire_suspicions(now, out);
        }
    }

    fn own(&self) -> NodeId {
        self.rows[self.own].node
    }

    fn find(&self, node: NodeId) -> Option<usize> {
        // Ids are assigned consecutively, so the index mostly follows from the id. A binary search would
        // touch a dozen rows of thousands, for each of the dozen members that a message names.
        let place = node.0.checked_sub(self.rows[0].node.0)? as usize;
        if self.rows.get(place).is_some_and(|row| row.node == node) {
            return Some(place);
        }
        self.rows.binary_search_by_key(&node, |row| row.node).ok()
    }

    /// This node was paused, and could receive no reply or refutation in that time.
    fn was_stopped(&mut self, now: Instant, nanos: u64) {
        self.prober.was_stopped(now);
        for at in &self.suspects {
            if let State::Suspect(suspicion) = &mut self.rows[*at].state {
                suspicion.since = suspicion.since.after_nanos(nanos);
            }
        }
        self.note_ends();
    }

    /// Handles a claim, whichever member made it.
    fn apply_claim(&mut self, now: Instant, claim: Claim, out: &mut Vec<Output>) {
        let Some(at) = self.find(claim.node) else { return };
        if at == self.own {
            return self.apply_claim_about_self(claim);
        }
        match claim.said {
            ClaimedStatus::Alive => self.apply_alive(at, claim.incarnation, out),
            ClaimedStatus::Suspect { reporter } => {
                self.suspected(now, at, claim.incarnation, reporter, out)
            }
            // Accepted only if its two reporters are enough here too.
            ClaimedStatus::Down { reporters } => {
                for reporter in reporters {
                    self.suspected(now, at, claim.incarnation, reporter, out);
                }
                if claim.incarnation == self.rows[at].incarnation {
                    self.confirm_down(at, out);
                }
            }
        }
    }

    /// A member suspects this node, or knows an incarnation of it that it does not know itself.
    fn apply_claim_about_self(&mut self, claim: Claim) {
        let own = &mut self.rows[self.own];
        let is_suspected =
            claim.said != ClaimedStatus::Alive && claim.incarnation >= own.incarnation;
        if !is_suspected && claim.incarnation <= own.incarnation {
            return;
        }
        own.incarnation = claim.incarnation + 1;
        let (node, incarnation) = (own.node, own.incarnation);
        if is_suspected {
            self.prober.degrade_health();
            self.figures.contradictions += 1;
        }
        self.broadcasts.claim(Claim { node, incarnation, said: ClaimedStatus::Alive });
    }

    fn apply_alive(&mut self, at: usize, incarnation: u64, out: &mut Vec<Output>) {
        let was_alive = self.rows[at].is_alive();
        // A node to which a member is new has itself just started: the others know that member. If
        // thousands started at once, each would broadcast thousands of such claims for minutes.
        let is_new = self.rows[at].incarnation > 0;
        if self.rows[at].apply_alive(incarnation) == ClaimEffect::Returned {
            self.count_alive(at, was_alive);
            let node = self.rows[at].node;
            self.broadcasts.forget(node);
            if is_new {
                self.broadcasts.claim(Claim { node, incarnation, said: ClaimedStatus::Alive });
            }
            self.settle(at, out);
        }
    }

    fn suspected(
        &mut self,
        now: Instant,
        at: usize,
        incarnation: u64,
        reporter: NodeId,
        out: &mut Vec<Output>,
    ) {
        let Membership { rows, racks, .. } = self;
        if rows.binary_search_by_key(&reporter, |row| row.node).is_err() {
            return;
        }
        let was_alive = rows[at].is_alive();
        let node = rows[at].node;
        match rows[at].apply_suspect(now, incarnation, reporter, |node| racks.of(node)) {
            ClaimEffect::Nothing | ClaimEffect::Returned => return,
            ClaimEffect::Suspected => {
                self.count_alive(at, was_alive);
                self.broadcasts.forget(node);
                if !self.suspects.contains(&at) {
                    self.suspects.push(at);
                }
            }
            ClaimEffect::Confirmed => {}
        }
        self.broadcasts.claim(Claim {
            node,
            incarnation,
            said: ClaimedStatus::Suspect { reporter },
        });
        self.note_ends();
        self.settle(at, out);
    }

    /// Updates the number of live members in its rack.
    fn count_alive(&mut self, at: usize, was_alive: bool) {
        let count = &mut self.racks.alive[usize::from(self.racks.of[at].1)];
        match (was_alive, self.rows[at].is_alive()) {
            (false, true) => *count += 1,
            (true, false) => *count -= 1,
            _ => {}
        }
    }

    /// Marks a suspect as down if it has enough reporters. Returns whether it has.
    fn confirm_down(&mut self, at: usize, out: &mut Vec<Output>) -> bool {
        let State::Suspect(suspicion) = self.rows[at].state else { return false };
        // Suspected members count neither as live nor as possible reporters.
        let must_differ = self.racks.are_several_alive();
        let enough = suspicion.witnesses(must_differ, |node| self.racks.of(node));
        let alone = || {
            let first = suspicion.reporters()[0];
            (self.options.reporters_min < 2).then_some([first, first])
        };
        let Some(reporters) = enough.or_else(alone) else { return false };
        let row = &mut self.rows[at];
        row.state = State::Down(reporters);
        let (node, incarnation) = (row.node, row.incarnation);
        self.figures.downs += 1;
        self.broadcasts.forget(node);
        self.broadcasts.claim(Claim { node, incarnation, said: ClaimedStatus::Down { reporters } });
        self.settle(at, out);
        true
    }

    /// Ends expired suspicions: the member is down, or "unreachable" until there are enough reporters.
    fn expire_suspicions(&mut self, now: Instant, out: &mut Vec<Output>) {
        let possible = self.racks.alive();
        for at in std::mem::take(&mut self.suspects) {
            let State::Suspect(suspicion) = self.rows[at].state else { continue };
            let is_over = suspicion.ends(self.bounds, possible) <= now;
            if is_over && self.confirm_down(at, out) {
                continue;
            }
            if let State::Suspect(suspicion) = &mut self.rows[at].state {
                suspicion.is_over |= is_over;
            }
            self.suspects.push(at);
            self.settle(at, out);
        }
        self.note_ends();
    }

    /// Finds the earliest end of a suspicion. Expired ones are checked again at each exchange of gossip:
    /// other members may be alive by then.
    fn note_ends(&mut self) {
        let possible = self.racks.alive();
        let ends = self.suspects.iter().filter_map(|at| match &self.rows[*at].state {
            State::Suspect(suspicion) if !suspicion.is_over => {
                Some(suspicion.ends(self.bounds, possible))
            }
            _ => None,
        });
        self.next_end = ends.min();
    }

    /// Reports the status of a member if it has changed.
    fn settle(&mut self, at: usize, out: &mut Vec<Output>) {
        let row = &mut self.rows[at];
        let status = row.status();
        if std::mem::replace(&mut row.reported_status, status) != status {
            out.push(Output::Changed(row.node, status));
        }
    }

    fn own_report(&self) -> Report {
        let own = &self.rows[self.own];
        Report {
            node: own.node,
            incarnation: own.incarnation,
            heartbeat: own.heartbeat,
            health: own.health,
        }
    }
}

fn view(row: &Row, now: Instant, is_own: bool) -> MemberView {
    MemberView {
        node: row.node,
        status: row.status(),
        incarnation: row.incarnation,
        heartbeat: row.heartbeat,
        heartbeat_age_nanos: if is_own { 0 } else { now.nanos_since(row.reported) },
        health: row.health,
        clock_ahead_us: None,
    }
}
