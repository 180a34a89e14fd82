//! Explores every order of three writes of one key, by OFFER and by two rounds, in small scenes.
//!
//! A record and its dot are named by their ballot, and 0 is no record. Offers, their replies and
//! ACCEPTs arrive however late or never, also after a restart. The scenes add unsynced records,
//! purges, reservations, crashes, one lost or damaged disk, and a move to a fourth node.
//!
//! Invariants:
//! - Every stored record builds on each chosen record below it, or blindly replaces it.
//! - A replica that has seen the dot of an existing record has that record or a greater one, unless
//!   the key was purged since.
//! - No record returns after a purge.
//!
//! Left out: expiry, clocks, idempotency keys (a blind offer may replace any record), and moves
//! that roll back. Announcements are never stale. A round of ASK, a catch-up, a rebuild and the end
//! of a move are one step each. A key repair is a write in two rounds, or learns a chosen record.

use std::collections::{BTreeSet, HashSet};
use std::hash::{BuildHasherDefault, Hasher};

use Kind::*;
use Rule::*;

/// The rules that a test can omit.
///
/// With `ReceiverEpoch`, an offer is valid for only one boot epoch of its receiver. A restart
/// erases the fences, purge floor and known boot epochs by which a replica refuses a late offer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[rustfmt::skip]
enum Rule {
    // The proposer sends an offer, and appends its record.
    OwnPromise, Ceiling, NotMoving, NoResend, AppendLast, StillPromised, RestartVoidsPromise,
    // A replica takes the offer. Only a blind offer needs `AboveRecord`.
    Complete, NoHole, Generation, SenderEpoch, ReceiverEpoch, AbovePromise, AboveFloor,
    AbovePurgeFloor, AboveRecord, AtMostBase, CountUnsynced, AbsenceRefusesBase, ReserveBallots,
    // A reserved version ends.
    HoldBackPurge, BothDecline, GreaterRecord, AllOrNone, GapAwaitsReplies, GapAwaitsWrites,
    // Anti-entropy and moves.
    MergeAbovePromise, PurgeAwaitsAll, EmptyDiskCatchesUp, RebuildFences, MoveCopies,
}

/// A set of nodes or of ballots, one bit each.
type Set = u8;

const A: Set = 1;
const B: Set = 2;
const C: Set = 4;
const D: Set = 8;
const OLD_REPLICAS: Set = A | B | C;
const BALLOTS: [u8; 3] = [2, 3, 4];
/// The generations of a move. Generation 0 has the old replicas.
const BOTH: u8 = 1;
const MOVED: u8 = 2;

fn has(set: Set, member: u8) -> bool {
    set >> member & 1 == 1
}

fn members(set: Set) -> impl Iterator<Item = u8> {
    (0..5).filter(move |it| has(set, *it))
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Kind {
    Offer,
    Blind,
    /// An offer that reserves all later ballots.
    Reserving,
    Ask,
    /// An ACCEPT without ASK, within a reservation.
    Reserved,
}

#[derive(Clone, Copy, Default)]
struct Scene {
    /// The record that all replicas start with: 0 or 1.
    first: u8,
    /// The possible proposers and kinds of each ballot.
    writes: [(Set, &'static [Kind]); 3],
    tombstones: Set,
    /// The nodes that sync an offer in a separate step.
    syncs_late: Set,
    /// Each node restarts at most once, and at most one disk is lost or damaged.
    may_crash: Set,
    may_lose_disk: Set,
    may_be_damaged: Set,
    /// The replica that D replaces.
    leaving: Set,
}

/// The ballots `from..=until` are promised to `proposer`.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Promise {
    from: u8,
    until: u8,
    proposer: u8,
    is_granted: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Node {
    record: u8,
    unsynced: u8,
    seen: Set,
    ceiling: u8,
    generation: u8,
    has_gap: bool,
    is_incomplete: bool,
    has_hole: bool,
    // A restart erases the remaining fields.
    promise: Promise,
    floor: u8,
    purge_floor: u8,
    known_restarts: Set,
}

impl Node {
    fn accepts(&self, ballot: u8, proposer: u8) -> bool {
        let it = self.promise;
        it.is_granted && it.proposer == proposer && (it.from..=it.until).contains(&ballot)
    }

    fn is_above_promise(&self, ballot: u8, proposer: u8) -> bool {
        ballot > self.promise.until || self.accepts(ballot, proposer)
    }

    fn is_idle(&self) -> bool {
        self.unsynced == 0 && !self.has_hole
    }

    fn may_promise(&self, ballot: u8, proposer: u8) -> bool {
        let is_above = ballot > self.record.max(self.floor);
        self.is_idle() && !self.is_incomplete && is_above && self.is_above_promise(ballot, proposer)
    }

    fn grant(&mut self, from: u8, until: u8, proposer: u8) {
        self.promise = Promise { from, until, proposer, is_granted: true };
        self.ceiling = self.ceiling.max(until);
    }

    fn end_promise_up_to(&mut self, ballot: u8) {
        self.promise.from = self.promise.from.max(ballot + 1);
        if self.promise.from > self.promise.until {
            self.promise = Promise::default();
        }
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Write {
    /// `None` until the ballot is drawn.
    kind: Option<Kind>,
    proposer: u8,
    base: u8,
    generation: u8,
    /// The nodes whose present boot epoch is later than the one in the offer.
    outdated: Set,
    /// The nodes to which the offer is still on its way.
    in_flight: Set,
    declined: Set,
    is_reported: bool,
    is_appended: bool,
    /// The complete replicas that have stored the record, until it is chosen.
    votes: Set,
}

impl Write {
    fn is_offer(&self) -> bool {
        matches!(self.kind, Some(Offer | Blind | Reserving))
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct State {
    nodes: [Node; 4],
    writes: [Write; 3],
    restarted: Set,
    has_disk_failed: bool,
    /// The dots that the old replicas had seen when they confirmed the move.
    to_copy: Set,
    chosen: Set,
    /// The greatest tombstone that any replica has purged.
    purged: u8,
}

impl State {
    fn node(&mut self, node: u8) -> &mut Node {
        &mut self.nodes[usize::from(node)]
    }

    fn write(&mut self, ballot: u8) -> &mut Write {
        &mut self.writes[usize::from(ballot - BALLOTS[0])]
    }

    fn select(&self, is_selected: impl Fn(&Node) -> bool) -> Set {
        self.nodes.iter().rev().fold(0, |set, it| set << 1 | Set::from(is_selected(it)))
    }

    fn seen_by(&self, nodes: Set) -> Set {
        members(nodes).fold(0, |seen, it| seen | self.nodes[usize::from(it)].seen)
    }

    fn newest(&self, nodes: Set) -> u8 {
        members(nodes).map(|it| self.nodes[usize::from(it)].record).max().unwrap_or(0)
    }

    fn ballots(&self, is_selected: impl Fn(&Write) -> bool) -> Set {
        let selected = self.writes.iter().map(|it| it.kind.is_some() && is_selected(it));
        selected.rev().fold(0, |set, it| set << 1 | Set::from(it)) << BALLOTS[0]
    }

    fn store(&mut self, node: u8, ballot: u8) {
        if ballot > self.node(node).record.max(1) && !self.node(node).is_incomplete {
            self.write(ballot).votes |= 1 << node;
        }
        let it = self.node(node);
        (it.record, it.ceiling) = (it.record.max(ballot), it.ceiling.max(ballot));
        it.seen |= 1 << ballot & !1;
        it.end_promise_up_to(ballot);
    }

    fn drop_votes(&mut self, node: u8, ballots: Set) {
        for ballot in BALLOTS.into_iter().filter(|it| has(ballots, *it)) {
            self.write(ballot).votes &= !(1 << node);
        }
    }

    fn sync(&mut self, node: u8) {
        let ballot = std::mem::take(&mut self.node(node).unsynced);
        if ballot != 0 {
            self.store(node, ballot);
            self.write(ballot).is_reported = true;
        }
    }
}

/// A node, its action, and the ballot that the action concerns or 0.
type Step = (u8, &'static str, u8);

/// Finds the successors of one state.
struct Model {
    scene: Scene,
    omitted: Option<Rule>,
    state: State,
    successors: Vec<(Step, State)>,
}

impl Model {
    fn obeys(&self, rule: Rule) -> bool {
        self.omitted != Some(rule)
    }

    fn check(&self, rule: Rule, condition: bool) -> bool {
        condition || !self.obeys(rule)
    }

    fn node(&self, node: u8) -> Node {
        self.state.nodes[usize::from(node)]
    }

    fn write(&self, ballot: u8) -> Write {
        self.state.writes[usize::from(ballot - BALLOTS[0])]
    }

    fn replicas_in(&self, generation: u8) -> Set {
        match generation {
            _ if self.scene.leaving == 0 => OLD_REPLICAS,
            MOVED => OLD_REPLICAS & !self.scene.leaving | D,
            _ => OLD_REPLICAS | D,
        }
    }

    fn replicas(&self) -> Set {
        self.replicas_in(self.node(0).generation)
    }

    fn is_quorum(&self, nodes: Set, generation: u8) -> bool {
        let is_majority = |replicas: Set| (nodes & replicas).count_ones() >= 2;
        (generation == MOVED || is_majority(OLD_REPLICAS))
            && (generation == 0 || is_majority(self.replicas_in(MOVED)))
    }

    fn step(&mut self, step: Step, change: impl FnOnce(&mut State)) {
        let mut next = self.state;
        change(&mut next);
        for ballot in BALLOTS {
            let (it, is_moved) = (*next.write(ballot), next.nodes[0].generation == MOVED);
            let generation = if is_moved { MOVED } else { it.generation };
            if has(next.chosen, ballot) || self.is_quorum(it.votes, generation) {
                next.chosen |= 1 << ballot;
                next.write(ballot).votes = 0;
            }
        }
        self.successors.push((step, next));
    }

    fn expand(&mut self) {
        for ballot in BALLOTS {
            let (proposers, kinds) = self.scene.writes[usize::from(ballot - BALLOTS[0])];
            if self.write(ballot).kind.is_some() {
                members(self.write(ballot).in_flight).for_each(|it| self.deliver(it, ballot));
                self.finish(ballot);
            } else if ballot > self.state.purged {
                for node in members(proposers & self.replicas()) {
                    kinds.iter().for_each(|kind| self.propose(node, ballot, *kind));
                }
            }
        }
        for node in members(self.replicas()) {
            self.catch_up(node);
            self.restart(node);
            self.rebuild(node);
        }
        self.move_partition();
    }

    fn propose(&mut self, node: u8, ballot: u8, kind: Kind) {
        let (own, state) = (self.node(node), self.state);
        let Node { record: base, generation, .. } = own;
        let is_rising = state.ballots(|it| it.proposer == node) >> ballot == 0;
        if !is_rising || !own.may_promise(ballot, node) {
            return;
        }
        let write =
            Write { kind: Some(kind), proposer: node, base, generation, ..Write::default() };
        if kind == Ask {
            let able =
                state.select(|it| it.may_promise(ballot, node) && it.generation <= generation);
            for quorum in (0..16).filter(|it| has(*it, node) && it & !able == 0) {
                let is_minimal = members(quorum & !(1 << node))
                    .all(|it| !self.is_quorum(quorum & !(1 << it), generation));
                if is_minimal && self.is_quorum(quorum, generation) {
                    self.step((node, "gets a majority of promises for", ballot), |next| {
                        members(quorum).for_each(|it| next.node(it).grant(ballot, ballot, node));
                        *next.write(ballot) = Write { base: state.newest(quorum), ..write };
                    });
                }
            }
        } else if kind == Reserved {
            if own.accepts(ballot, node) && has(state.chosen, base) {
                self.step((node, USE_RESERVATION, ballot), |next| {
                    *next.write(ballot) = Write { is_appended: true, ..write };
                    next.store(node, ballot);
                });
            }
        } else if self.check(NotMoving, generation != BOTH) {
            let replicas = if generation == MOVED { self.replicas() } else { OLD_REPLICAS };
            let in_flight = replicas & !(1 << node);
            let outdated = state.restarted & !own.known_restarts & in_flight;
            let (promises, logs) = (self.obeys(OwnPromise), self.obeys(Ceiling));
            let action = if kind == Blind { "blindly offers" } else { "offers" };
            self.step((node, action, ballot), |next| {
                *next.write(ballot) = Write { in_flight, outdated, ..write };
                if promises {
                    next.node(node).grant(ballot, ballot, node);
                }
                if !logs {
                    next.node(node).ceiling = own.ceiling;
                }
            });
        }
    }

    fn takes(&self, node: u8, ballot: u8) -> bool {
        let (own, offer) = (self.node(node), self.write(ballot));
        let counted = if self.obeys(CountUnsynced) { own.unsynced } else { 0 };
        let (record, is_blind) = (own.record.max(counted), offer.kind == Some(Blind));
        let is_sender_over = has(offer.outdated & own.known_restarts, offer.proposer);
        has(self.replicas(), node)
            && self.check(Complete, !own.is_incomplete)
            && self.check(NoHole, !own.has_hole)
            && self.check(Generation, offer.generation >= own.generation)
            && self.check(SenderEpoch, !is_sender_over)
            && self.check(ReceiverEpoch, !has(offer.outdated, node))
            && self.check(AbovePromise, own.is_above_promise(ballot, offer.proposer))
            && self.check(AboveFloor, ballot > own.floor)
            && self.check(AbovePurgeFloor, ballot > own.purge_floor)
            && self.check(AboveRecord, ballot > record)
            && self.check(AtMostBase, is_blind || record <= offer.base)
            && self.check(AbsenceRefusesBase, is_blind || record != 0 || offer.base == 0)
    }

    fn deliver(&mut self, node: u8, ballot: u8) {
        let (offer, mut delivered) = (self.write(ballot), self.write(ballot));
        if self.obeys(NoResend) {
            delivered.in_flight &= !(1 << node);
        }
        if !self.takes(node, ballot) {
            delivered.declined |= 1 << node;
            return self.step((node, "declines", ballot), |next| *next.write(ballot) = delivered);
        }
        let reserves = offer.kind == Some(Reserving) && self.obeys(ReserveBallots);
        let syncs_late = has(self.scene.syncs_late, node);
        self.step((node, "takes", ballot), |next| {
            *next.write(ballot) = delivered;
            next.sync(node);
            next.node(node).unsynced = ballot;
            if reserves {
                next.node(node).grant(ballot, BALLOTS[2], offer.proposer);
            }
            if !syncs_late {
                next.sync(node);
            }
        });
    }

    /// The proposer's append or void, and the ACCEPTs of a write in two rounds.
    fn finish(&mut self, ballot: u8) {
        let write = self.write(ballot);
        let (node, own, replicas) = (write.proposer, self.node(write.proposer), self.replicas());
        if write.is_appended {
            let accepting = self.state.select(|it| it.unsynced == 0 && it.accepts(ballot, node));
            for it in members(accepting & replicas) {
                self.step((it, "accepts", ballot), |next| next.store(it, ballot));
            }
        }
        if has(own.seen, ballot) || has(write.outdated, node) || own.unsynced != 0 {
            return;
        }
        let is_promised =
            own.accepts(ballot, node) || !self.obeys(OwnPromise) && own.may_promise(ballot, node);
        let may_append =
            self.check(AppendLast, write.is_reported) && self.check(StillPromised, is_promised);
        if write.is_offer() && may_append || !write.is_offer() && is_promised {
            self.step((node, "appends", ballot), |next| {
                next.store(node, ballot);
                next.write(ballot).is_appended = !write.is_offer();
                next.chosen |= Set::from(write.is_reported) << ballot;
                if write.kind == Some(Reserving) && ballot < BALLOTS[2] {
                    next.node(node).grant(ballot + 1, BALLOTS[2], node);
                }
            });
        }
        let declines_min = if self.obeys(BothDecline) { 2 } else { 1 };
        let having = self.state.select(|it| has(it.seen, ballot)) & replicas;
        let is_uniform = self.check(AllOrNone, having == 0 || having == replicas);
        for (action, is_allowed) in [
            (VOID_DECLINED, write.declined.count_ones() >= declines_min),
            (VOID_REPLACED, self.check(GreaterRecord, own.record >= ballot)),
            (VOID_MOVED, !has(replicas, node) && is_uniform),
        ] {
            if is_allowed {
                self.step((node, action, ballot), |next| next.node(node).seen |= 1 << ballot);
            }
        }
    }

    fn may_merge(&self, node: u8, ballot: u8) -> bool {
        let own = self.node(node);
        ballot <= own.record.max(1)
            || own.is_incomplete
            || !self.obeys(MergeAbovePromise)
            || ballot > own.floor && own.is_above_promise(ballot, self.write(ballot).proposer)
    }

    fn catch_up(&mut self, node: u8) {
        let (own, state, replicas) = (self.node(node), self.state, self.replicas());
        if own.unsynced != 0 {
            return self.step((node, "syncs", own.unsynced), |next| next.sync(node));
        }
        let helpers = state.select(|it| !own.has_hole && !it.has_hole && it.seen & !own.seen != 0);
        for Node { record, seen, .. } in members(helpers).map(|it| state.nodes[usize::from(it)]) {
            let fetched = if has(own.seen, record) { 0 } else { record };
            let is_chosen = self.is_quorum(
                state.select(|it| it.record == record && !it.is_incomplete),
                own.generation,
            );
            if self.may_merge(node, fetched) {
                let action = if fetched == 0 { "adopts a seen-set" } else { "fetches" };
                self.step((node, action, fetched), |next| {
                    next.store(node, fetched);
                    next.node(node).seen |= seen;
                });
            } else if is_chosen {
                self.step((node, "learns the chosen", record), |next| next.store(node, record));
            }
        }
        if has(self.scene.tombstones, own.record) && state.select(|it| it.has_gap) == 0 {
            let is_passed = |ballot| {
                let having = state.select(|it| has(it.seen, ballot));
                match has(having, self.write(ballot).proposer) {
                    true => self.check(PurgeAwaitsAll, having & replicas == replicas),
                    false => !self.obeys(HoldBackPurge),
                }
            };
            if members(state.ballots(|_| true)).filter(|it| *it <= own.record).all(is_passed) {
                self.step((node, PURGE, own.record), |next| {
                    next.purged = next.purged.max(own.record);
                    *next.node(node) = Node { record: 0, purge_floor: own.record, ..own };
                });
            }
        }
    }

    fn restart(&mut self, node: u8) {
        let (own, state, bit) = (self.node(node), self.state, 1 << node);
        let reboot = |next: &mut State, disk: Node| {
            let (promise, floor) = (Promise::default(), disk.ceiling);
            let erased = Node { promise, floor, purge_floor: 0, known_restarts: 0, ..disk };
            *next.node(node) = Node { unsynced: 0, has_gap: true, ..erased };
            next.restarted |= bit;
            members(state.ballots(Write::is_offer)).for_each(|it| next.write(it).outdated |= bit);
        };
        if has(self.scene.may_crash & !state.restarted, node) {
            self.step((node, "crashes", 0), |next| reboot(next, own));
        }
        if has(self.scene.may_lose_disk & !state.restarted, node) && !state.has_disk_failed {
            self.step((node, "loses its disk", 0), |next| {
                let generation = own.generation;
                reboot(next, Node { is_incomplete: true, generation, ..Node::default() });
                next.has_disk_failed = true;
                next.drop_votes(node, Set::MAX);
            });
        }
        for other in members(state.restarted & !own.known_restarts & !bit) {
            let mut informed = Node { known_restarts: own.known_restarts | 1 << other, ..own };
            // A write in two rounds always obeys the rule.
            let is_offered = has(state.ballots(Write::is_offer), own.promise.until);
            informed.promise.is_granted &= is_offered && !self.obeys(RestartVoidsPromise);
            self.step((node, "learns of a restart", 0), |next| *next.node(node) = informed);
        }
        if !own.has_gap {
            return;
        }
        let others = self.replicas() & !bit;
        let replied = state.select(|it| has(it.known_restarts, node) && it.unsynced == 0);
        let missing = state.seen_by(others) & !own.seen;
        let gap = state.ballots(|it| it.proposer == node && has(it.outdated, node));
        if self.check(GapAwaitsReplies, others & !replied == 0)
            && self.check(GapAwaitsWrites, missing & gap == 0)
            && self.check(EmptyDiskCatchesUp, missing == 0 || !own.is_incomplete)
        {
            let closed = Node { has_gap: false, is_incomplete: false, seen: own.seen | gap, ..own };
            self.step((node, CLOSE_GAP, 0), |next| {
                *next.node(node) = closed;
                if own.record > 1 {
                    next.write(own.record).votes |= bit;
                }
            });
        }
    }

    fn rebuild(&mut self, node: u8) {
        let (own, state, replicas) = (self.node(node), self.state, self.replicas());
        if has(self.scene.may_be_damaged, node) && !state.has_disk_failed && own.record != 0 {
            self.step((node, "can no longer read", own.record), |next| {
                let floor = own.floor.max(own.record);
                *next.node(node) = Node { record: 0, has_hole: true, floor, ..own };
                next.has_disk_failed = true;
            });
        }
        if !own.has_hole {
            return;
        }
        let fill = |next: &mut State, record: u8| {
            next.store(node, record);
            next.node(node).has_hole = false;
            next.drop_votes(node, Set::MAX << (record.max(own.record) + 1));
        };
        for voucher in members(state.select(|it| !it.has_hole && own.seen & !it.seen == 0)) {
            let record = self.node(voucher).record;
            if has(own.seen, record) || self.may_merge(node, record) {
                self.step((node, "rebuilds from one replica", record), |next| fill(next, record));
            }
        }
        let fence = if self.obeys(RebuildFences) { own.floor.max(own.promise.until) } else { 0 };
        self.step((node, REBUILD, state.newest(replicas)), |next| {
            for it in members(replicas) {
                next.node(it).floor = next.node(it).floor.max(fence);
                next.node(it).end_promise_up_to(fence);
            }
            fill(next, state.newest(replicas));
        });
    }

    fn move_partition(&mut self) {
        if self.scene.leaving == 0 || self.node(0).generation == MOVED {
            return;
        }
        let confirm = |node: &mut Node, generation| {
            (node.generation, node.promise.is_granted) = (generation, false);
        };
        let (unconfirmed, new) = (self.state.select(|it| it.generation == 0), self.node(3));
        for node in members(unconfirmed) {
            self.step((node, "confirms the move", 0), |next| {
                confirm(next.node(node), BOTH);
                next.to_copy |= next.node(node).seen;
            });
        }
        if unconfirmed == 0 && self.check(MoveCopies, self.state.to_copy & !new.seen == 0) {
            self.step((3, "ends the move", 0), |next| {
                next.nodes.iter_mut().for_each(|it| confirm(it, MOVED));
                next.to_copy = 0;
                next.drop_votes(3, !(1 << new.record));
            });
        }
    }

    fn violation(&self) -> Option<String> {
        let state = &self.state;
        let stored = state.nodes.iter().fold(state.chosen, |set, it| set | 1 << it.record);
        for ballot in BALLOTS.into_iter().filter(|it| has(stored, *it)) {
            let chosen = members(state.chosen).filter(|it| *it < ballot).last().unwrap_or(0);
            let mut ancestor = ballot;
            while ancestor > chosen && self.write(ancestor).kind != Some(Blind) {
                ancestor = self.write(ancestor).base;
            }
            if ancestor < chosen && !(ancestor == 0 && has(self.scene.tombstones, chosen)) {
                return Some(format!("{ballot} skips the chosen {chosen}"));
            }
        }
        members(self.replicas()).find_map(|node| {
            let (own, name) = (self.node(node), char::from(b'A' + node));
            if (1..state.purged).contains(&own.record) {
                return Some(format!("{name} has {} after a purge", own.record));
            }
            let is_lacked = |it: &u8| *it > own.record.max(state.purged) && !own.has_hole;
            let lacked = members(own.seen & stored).find(is_lacked)?;
            Some(format!("{name} has seen {lacked} without having it"))
        })
    }
}

const VOID_DECLINED: &str = "voids the declined";
const VOID_REPLACED: &str = "voids the replaced";
const VOID_MOVED: &str = "is no replica, and voids";
const CLOSE_GAP: &str = "closes its gap";
const REBUILD: &str = "fences all members, and rebuilds";
const USE_RESERVATION: &str = "skips ASK, and appends";
const PURGE: &str = "purges";
const CHOSEN_OFFER: &str = "an offer is chosen";

/// The default hasher would take most of the time, because a state is hashed field by field.
#[derive(Default)]
struct FieldHasher(u64);

impl Hasher for FieldHasher {
    fn write(&mut self, bytes: &[u8]) {
        // Every field fits into one byte, also a discriminant.
        let field = bytes.iter().fold(0, |field, byte| field | byte);
        self.0 = (self.0.rotate_left(5) ^ u64::from(field)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }

    fn finish(&self) -> u64 {
        self.0 ^ self.0 >> 32
    }
}

/// Returns the actions that occur in the scene, or a shortest trace that violates an invariant.
fn explore(scene: Scene, omitted: Option<Rule>) -> Result<BTreeSet<&'static str>, String> {
    let seen = 1 << scene.first & !1;
    let old = Node { record: scene.first, ceiling: scene.first, seen, ..Node::default() };
    let nodes = [old, old, old, Node { generation: BOTH, ..Node::default() }];
    let state = State { nodes, chosen: seen, ..State::default() };
    let mut model = Model { scene, omitted, state, successors: Vec::new() };
    let mut known = HashSet::<State, BuildHasherDefault<FieldHasher>>::from_iter([state]);
    // Each state, with the index of its predecessor and the step between them.
    let mut queue: Vec<(State, usize, Step)> = vec![(state, 0, (0, "", 0))];
    let (mut actions, mut at) = (BTreeSet::new(), 0);
    while let Some((state, ..)) = queue.get(at) {
        model.state = *state;
        if let Some(mut trace) = model.violation() {
            while at != 0 {
                let (_, before, (node, action, ballot)) = queue[at];
                let name = char::from(b'A' + node);
                let ballot = if ballot == 0 { String::new() } else { format!(" {ballot}") };
                (trace, at) = (format!("{name} {action}{ballot}; {trace}"), before);
            }
            return Err(trace);
        }
        if state.chosen & state.ballots(Write::is_offer) != 0 {
            actions.insert(CHOSEN_OFFER);
        }
        model.expand();
        for (step, next) in model.successors.drain(..).filter(|it| known.insert(it.1)) {
            actions.insert(step.1);
            queue.push((next, at, step));
        }
        at += 1;
    }
    println!("{} states", queue.len());
    Ok(actions)
}

/// Checks that the scene is safe, that an offer is chosen, and that the `expected` actions occur.
fn verify(scene: Scene, expected: &[&str]) {
    let actions = explore(scene, None).unwrap_or_else(|trace| panic!("{trace}"));
    for action in expected.iter().chain(&[CHOSEN_OFFER]) {
        assert!(actions.contains(action), "the scene never reaches `{action}`");
    }
}

/// Checks that the scene is unsafe without each of the rules.
fn refute(scene: Scene, rules: &[Rule]) {
    for rule in rules {
        let Err(trace) = explore(scene, Some(*rule)) else { panic!("safe without {rule:?}") };
        println!("without {rule:?}: {trace}");
    }
}

const OFFER: &[Kind] = &[Offer];
const ANY_ROUNDS: &[Kind] = &[Offer, Ask];
const UNUSED: (Set, &[Kind]) = (0, &[]);
const TWO_WRITES: [(Set, &[Kind]); 3] = [(A, ANY_ROUNDS), (B, ANY_ROUNDS), UNUSED];

fn scene(writes: [(Set, &'static [Kind]); 3]) -> Scene {
    Scene { first: 1, writes, ..Scene::default() }
}

#[test]
fn offers_race_with_two_rounds() {
    let scene = scene([A, A | B, A | B | C].map(|it| (it, ANY_ROUNDS)));
    verify(scene, &[VOID_DECLINED, VOID_REPLACED]);
    refute(scene, &[OwnPromise, NoResend, AppendLast, StillPromised, AbovePromise, AtMostBase]);
    refute(scene, &[BothDecline, GreaterRecord, MergeAbovePromise]);
}

#[test]
fn blind_offers_race_with_unsynced_records() {
    let writes = [(A, &[Offer, Blind][..]), (B | C, &[Offer, Blind, Ask]), UNUSED];
    let scene = Scene { syncs_late: OLD_REPLICAS, may_crash: B, ..scene(writes) };
    verify(scene, &[]);
    refute(scene, &[AboveRecord, CountUnsynced]);
}

#[test]
fn purged_key_does_not_return() {
    let writes = [(A, &[Offer, Blind][..]), (B, ANY_ROUNDS), (C, OFFER)];
    let scene = Scene { tombstones: 1 << 3, ..scene(writes) };
    verify(scene, &[PURGE]);
    refute(scene, &[AbovePurgeFloor, AbsenceRefusesBase, PurgeAwaitsAll, HoldBackPurge]);
    let writes = [writes[0], writes[1], UNUSED];
    let scene = Scene { writes, may_lose_disk: OLD_REPLICAS, ..scene };
    verify(scene, &[PURGE, CLOSE_GAP]);
    refute(scene, &[ReceiverEpoch]);
}

#[test]
fn offer_reserves_later_ballots() {
    let writes = [(A, &[Reserving][..]), (B, &[Reserving, Ask]), (A | B, &[Reserved])];
    let scene = Scene { may_lose_disk: OLD_REPLICAS, ..scene(writes) };
    verify(scene, &[USE_RESERVATION]);
    refute(scene, &[ReserveBallots]);
}

#[test]
fn offers_survive_crashes() {
    let scene = Scene { may_crash: B | C, ..scene(TWO_WRITES) };
    verify(scene, &[CLOSE_GAP]);
    refute(scene, &[Ceiling, SenderEpoch, ReceiverEpoch, GapAwaitsReplies, GapAwaitsWrites]);
}

#[test]
fn offers_survive_a_lost_disk() {
    let scene = Scene { first: 0, may_lose_disk: OLD_REPLICAS, ..scene(TWO_WRITES) };
    verify(scene, &[CLOSE_GAP]);
    refute(scene, &[RestartVoidsPromise, Complete, EmptyDiskCatchesUp]);
}

#[test]
fn offers_survive_a_hole() {
    let scene = Scene { first: 0, may_be_damaged: OLD_REPLICAS, may_crash: C, ..scene(TWO_WRITES) };
    verify(scene, &[REBUILD]);
    refute(scene, &[NoHole, AboveFloor, RebuildFences, ReceiverEpoch]);
}

#[test]
fn offers_survive_a_move() {
    let scene = Scene { leaving: A, ..scene([(A | B, ANY_ROUNDS), (A | C, ANY_ROUNDS), UNUSED]) };
    verify(scene, &[VOID_MOVED]);
    refute(scene, &[NotMoving, Generation, AllOrNone, MoveCopies]);
}
