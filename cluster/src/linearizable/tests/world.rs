//! A simulated group of replicas that hold one key: its state, messages and faults.
//!
//! Invariant: everything that happens is a step drawn from the seed. In a crash a random part of the
//! unsynced records survives, up to some record.

mod batches;
mod calls;
mod offers;
mod replica;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use annulus_engine::model::limits::MEMBER_SEQUENCE_MIN;
use annulus_engine::model::{Instant, NamespaceId, Timestamp, Token, WallMicros};

use crate::clock::Moment;
use crate::consensus::tests::history::{Call, Operation};
use crate::internal::{BatchProposer, ClockRange, KeyToken, OfferTerms};
use crate::linearizable::expiry::ExpiryView;
use crate::linearizable::{
    AcceptedState, Contents, Ended, Goal, Head, KeyOp, Memory, Promises, Recent, Step, Version,
};
use crate::member::NodeId;

const T: Token = Token(7);
const KEY: KeyToken = KeyToken::raw(T.0);
pub(super) const MS: u64 = 1_000_000;
const NS: NamespaceId = NamespaceId(0);
/// For how many microseconds an ACCEPT promises ballots.
const PROMISED_US: u64 = 8_000;
/// More microseconds than a ballot can be ahead of any clock.
const HORIZON_US: u64 = PROMISED_US + 3_000;
/// For how many microseconds a value may outlive its TTL if one clock is behind and another replica is late.
const GRACE_US: u64 = 2_000;

/// A rule that is left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Broken {
    Nothing,
    /// Replicas accept whatever is above what they hold.
    Promises,
    /// Promises are sent before a ceiling on disk is above them.
    Ceiling,
    /// Late records are merged whatever was promised.
    Late,
    /// Promises stay valid after another replica has restarted.
    Bar,
    /// A replica that lost its disk votes at once.
    Founding,
    /// A tombstone equals a missing record, whatever was purged.
    Purged,
    /// Reads return the greatest record of a majority without repair.
    Settling,
    /// A proposer retries without checking whether its write was made.
    Memory,
    /// Replicas promise nothing with an ACCEPT, but accept the next one without ASK.
    Ahead,
    /// A proposer builds on its last state although the result of its last write is unknown.
    Doubt,
    /// Keys do not remember the writes that were made.
    Once,
    /// The refusal of a repeated write is not stored.
    Fence,
    /// A clock alone decides that a value has expired.
    Expiry,
    /// Promises carry no clocks.
    Clocks,
    /// A replica promises the ballot of a batch without reporting its newer record.
    Newer,
    /// A write that leaves its batch forgets that it was proposed.
    Continuation,
    /// A replica takes an offer although its record is above the base.
    OfferBase,
    /// It takes an offer below a ballot that it has promised.
    OfferPromise,
    /// A blind offer replaces a record that remembers writes.
    OfferWindow,
    /// A proposer logs its offer before another replica has taken it.
    OfferLast,
    /// A write that leaves its batch forgets that it was offered.
    OfferFate,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Rec {
    stored: Version,
    version: Version,
    value: Option<u64>,
    expiry_ms: u64,
    /// It remembers writes, so after its deletion it is kept for longer than a run takes.
    remembers: bool,
}

impl Rec {
    fn head(&self) -> Head {
        let is_put = self.value.is_some();
        let kept_until_ms = if is_put || self.remembers { u64::MAX } else { 0 };
        let Rec { stored, version, expiry_ms, .. } = *self;
        Head { stored, version, is_put, expiry_ms, kept_until_ms }
    }

    fn is_kept(&self, dropped: Timestamp) -> bool {
        self.value.is_some() || self.remembers || self.stored.0 > dropped
    }
}

#[derive(Clone, Copy, Debug)]
enum Body {
    Prepare(Timestamp),
    Promise(Timestamp, Timestamp, Option<Rec>),
    Refused(Timestamp, Timestamp),
    /// With the timestamp up to which to promise ballots.
    Accept(Rec, Timestamp),
    Accepted(Timestamp),
    Offer(Rec, Timestamp, OfferTerms),
    /// With a ballot that the offer had to exceed.
    Declined(Timestamp),
}

/// A record that is about to be proposed or offered.
#[derive(Clone, Debug)]
struct Proposal {
    rec: Rec,
    memory: Memory,
    until: Timestamp,
    /// If it starts or ends a TTL: whether it does so early by true time.
    is_early: Option<bool>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Message {
    pub(super) from: usize,
    pub(super) to: usize,
    boot_epochs: (u64, u64),
    op: u64,
    body: Body,
    /// The sender's clock.
    wall: WallMicros,
}

/// A batch of one write. It keeps the own record, and whether that is still being read.
type Batch = BatchProposer<(Contents, bool)>;

struct Op {
    batch: Option<Batch>,
    machine: KeyOp,
    /// Index in the history; none for a repair.
    event: Option<usize>,
    write: Option<Option<u64>>,
    version: Option<Version>,
    /// Its offer, unless that is in the own log or nowhere.
    offer: Option<Proposal>,
    /// The replicas that its batch has lost. A node sends them no offer.
    lost: Vec<usize>,
    record: Option<Rec>,
    until: Timestamp,
    whole: BTreeMap<NodeId, Option<Rec>>,
}

pub(super) struct KeyReplica {
    pub(super) is_up: bool,
    boot_epoch: u64,
    founded: bool,
    clock: u64,
    pub(super) skew: i64,
    sequence: u64,
    pub(super) ceiling: u64,
    ceiling_requested: u64,
    promises: Promises,
    recent: Recent,
    pub(super) log: Vec<Rec>,
    pub(super) synced: usize,
    /// Dead records up to it are removed.
    dropped: Timestamp,
    /// The purge floor that it reports since its start.
    purged: Timestamp,
    out: BTreeSet<Timestamp>,
    /// Those among `out` that were offered by operations which have ended.
    open_offers: Vec<Timestamp>,
    ops: BTreeMap<u64, Op>,
    queue: VecDeque<u64>,
    /// ASKs whose ballot waits for the ceiling.
    waiting_requests: Vec<Message>,
    drawn: Vec<(u64, Version)>,
    /// ACCEPTs that wait for the log.
    accepted: Vec<(usize, Message)>,
}

pub(super) struct World {
    broken: Broken,
    rng: u64,
    pub(super) now: u64,
    pub(super) replicas: Vec<KeyReplica>,
    pub(super) wire: Vec<Message>,
    pub(super) history: Vec<Operation>,
    values: BTreeMap<Version, u64>,
    versions: BTreeMap<u64, Version>,
    next: u64,
    lost: Option<usize>,
    /// Restarts that replicas know of: the observer, the replica, and its boot epoch.
    knows: BTreeSet<(usize, usize, u64)>,
    pub(super) repaired: u64,
    /// Writes that were proposed without ASK.
    pub(super) without_prepare: u64,
    /// Writes have ids and are retried on any replica at any time.
    pub(super) repeats: bool,
    /// Every second write requests no promise with its ACCEPT.
    pub(super) has_cold_writes: bool,
    /// Most values expire within milliseconds.
    pub(super) has_ttls: bool,
    /// If set, the wall clock of the first replica is wrong by this many microseconds, and all others are right.
    pub(super) wrong_clock_us: Option<i64>,
    /// Proposals that have started or ended a TTL, and those among them that were early by true time.
    pub(super) ttl_proposals: u64,
    pub(super) early_ttl_proposals: u64,
    /// Results that depend on a live value with a TTL, and those among them whose call began after [`GRACE_US`].
    pub(super) ttl_uses: u64,
    pub(super) late_ttl_uses: u64,
    /// The expiry time of each version, in milliseconds.
    expiries: BTreeMap<Version, u64>,
    /// The most by which the start of a TTL was ahead of true time.
    pub(super) ttl_lead_ms_max: u64,
    /// All replicas have all writes up to this timestamp.
    complete: u64,
    /// Retries to come, with the index of their operation.
    copies: Vec<(usize, Goal, Call)>,
    /// Attempts that were started, by operation.
    begun: BTreeMap<usize, u32>,
    /// The writes that each record remembers, by its version.
    memories: BTreeMap<Version, Memory>,
    /// Retries that were answered with the result of an earlier attempt.
    pub(super) recalled: u64,
    has_batches: bool,
    pub(super) chosen_in_batch: u64,
    /// Writes that have failed in a batch, by their fate.
    pub(super) continued: [u64; 3],
    /// Most batches take one round.
    has_offers: bool,
    /// Offers that a replica has taken although its record was above the base.
    pub(super) blind_replacements: u64,
    /// Offers that were voided after their operations had ended.
    pub(super) closed_offers: u64,
}

impl World {
    pub(super) fn new(seed: u64, broken: Broken) -> World {
        let mut world = World {
            broken,
            rng: seed,
            now: 1_000 * MS,
            replicas: Vec::new(),
            wire: Vec::new(),
            history: Vec::new(),
            values: BTreeMap::new(),
            versions: BTreeMap::new(),
            next: 0,
            lost: None,
            knows: BTreeSet::new(),
            repaired: 0,
            without_prepare: 0,
            repeats: false,
            has_cold_writes: false,
            has_ttls: false,
            wrong_clock_us: None,
            ttl_proposals: 0,
            early_ttl_proposals: 0,
            ttl_uses: 0,
            late_ttl_uses: 0,
            expiries: BTreeMap::new(),
            ttl_lead_ms_max: 0,
            complete: 0,
            copies: Vec::new(),
            begun: BTreeMap::new(),
            memories: BTreeMap::new(),
            recalled: 0,
            has_batches: false,
            chosen_in_batch: 0,
            continued: [0; 3],
            has_offers: false,
            blind_replacements: 0,
            closed_offers: 0,
        };
        let count = if world.below(3) == 0 { 5 } else { 3 };
        for _ in 0..count {
            let skew = [0, 0, 30, -30, 400][world.index(5)];
            world.replicas.push(KeyReplica {
                is_up: true,
                boot_epoch: 1,
                founded: true,
                clock: 0,
                skew,
                sequence: MEMBER_SEQUENCE_MIN,
                ceiling: 0,
                ceiling_requested: 0,
                promises: Promises::new(3, Timestamp::ZERO),
                recent: Recent::default(),
                log: Vec::new(),
                synced: 0,
                dropped: Timestamp::ZERO,
                purged: Timestamp::ZERO,
                out: BTreeSet::new(),
                open_offers: Vec::new(),
                ops: BTreeMap::new(),
                queue: VecDeque::new(),
                waiting_requests: Vec::new(),
                drawn: Vec::new(),
                accepted: Vec::new(),
            });
        }
        world
    }

    /// Three replicas, on which most writes begin in a batch if they can. The seed selects the other options.
    pub(super) fn with_batches(seed: u64, broken: Broken) -> World {
        let mut world = World::new(seed, broken);
        world.replicas.truncate(3);
        world.has_batches = true;
        [world.has_cold_writes, world.repeats, world.has_ttls] =
            [2, 3, 5].map(|it| seed.is_multiple_of(it));
        world
    }

    /// The same with offers.
    pub(super) fn with_offers(seed: u64, broken: Broken) -> World {
        World { has_offers: true, ..World::with_batches(seed, broken) }
    }

    fn below(&mut self, most: u64) -> u64 {
        self.rng = self.rng.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.rng;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        (z ^ (z >> 31)) % most
    }

    fn index(&mut self, most: usize) -> usize {
        usize::try_from(self.below(most as u64)).unwrap()
    }

    fn moment(&self, at: usize) -> Moment {
        let error_us = match self.wrong_clock_us {
            Some(error_us) => i64::from(at == 0) * error_us,
            None => 4 * self.replicas[at].skew,
        };
        let wall = (self.now / 1000).saturating_add_signed(error_us);
        Moment { now: Instant(self.now), wall: WallMicros(wall) }
    }

    fn expiry_view(&self) -> ExpiryView {
        let complete = match self.broken {
            Broken::Expiry => u64::MAX,
            _ => self.complete.min(self.now / 1000),
        };
        ExpiryView {
            horizon: WallMicros(complete.saturating_sub(HORIZON_US)),
            is_clock_unchecked: false,
        }
    }

    fn tick(&mut self, replica: usize) -> u64 {
        let (now, replica) = (self.now / 1000, &mut self.replicas[replica]);
        let wall = now.saturating_add_signed(replica.skew);
        replica.clock = wall.max(replica.clock + 1);
        replica.clock
    }

    fn send(&mut self, from: usize, to: usize, op: u64, body: Body) {
        let boot_epochs = (self.replicas[from].boot_epoch, self.replicas[to].boot_epoch);
        let message = Message { from, to, boot_epochs, op, body, wall: self.moment(from).wall };
        if from == to {
            return self.deliver(message);
        }
        if self.below(50) > 0 {
            self.wire.push(message);
        }
    }

    pub(super) fn deliver(&mut self, message: Message) {
        let Message { from, to, boot_epochs, op, body, wall } = message;
        // Messages from before a restart are accepted until the receiver knows of it.
        let is_over = self
            .knows
            .iter()
            .any(|(at, of, boot_epoch)| (*at, *of) == (to, from) && *boot_epoch > boot_epochs.0);
        if is_over || self.replicas[to].boot_epoch != boot_epochs.1 || !self.replicas[to].is_up {
            return;
        }
        if boot_epochs.0 == self.replicas[from].boot_epoch && boot_epochs.0 > 1 {
            self.learn_of_restart(to, from);
        }
        match body {
            Body::Prepare(ballot) => self.prepare(message, ballot),
            Body::Accept(rec, until) => self.accept(message, rec, until),
            Body::Offer(rec, until, terms) => self.take_offer(message, rec, until, terms),
            answer if self.reply_to_batch(to, op, from, answer) => {}
            answer => {
                let moment = self.moment(to);
                let node = id(from);
                let mut steps = Vec::new();
                let (broken, count) = (self.broken, self.replicas.len());
                let memory = match answer {
                    Body::Promise(_, _, Some(rec)) => self.memory_of(&rec),
                    _ => Memory::default(),
                };
                let Some(op_of) = self.replicas[to].ops.get_mut(&op) else { return };
                let machine = &mut op_of.machine;
                match answer {
                    Body::Promise(ballot, purged, rec) => {
                        if broken != Broken::Clocks {
                            machine.note_clock(node, ballot, ClockRange::at(wall));
                        }
                        let head = rec.map(|rec| rec.head());
                        let accepted = AcceptedState { purged, head };
                        if machine.handle_reply(
                            moment,
                            node,
                            ballot,
                            (accepted, memory, true),
                            &mut steps,
                        ) {
                            op_of.whole.insert(node, rec);
                        }
                        let is_read = machine.goal() == Goal::Read;
                        if broken == Broken::Settling && is_read && op_of.whole.len() > count / 2 {
                            let best =
                                op_of.whole.iter().max_by_key(|(_, it)| it.map(|r| r.stored));
                            let from = *best.unwrap().0;
                            steps.push(Step::End(Ended::Read { from, answers: 2 }));
                        }
                    }
                    Body::Refused(ballot, seen) => {
                        machine.refused(moment, node, ballot, seen, &mut steps);
                    }
                    Body::Accepted(ballot) => machine.accepted(moment, node, ballot, &mut steps),
                    Body::Prepare(_) | Body::Accept(..) | Body::Offer(..) | Body::Declined(_) => {}
                }
                self.execute(to, op, steps);
            }
        }
    }

    pub(super) fn crash(&mut self, at: usize, loses_disk: bool) {
        let kept = self.index(self.replicas[at].log.len() - self.replicas[at].synced + 1);
        let broken = self.broken;
        let replica = &mut self.replicas[at];
        replica.boot_epoch += 1;
        replica.log.truncate(replica.synced + kept);
        if loses_disk {
            replica.log.clear();
            (replica.ceiling, replica.clock, replica.dropped) = (0, 0, Timestamp::ZERO);
            replica.founded = broken == Broken::Founding;
        }
        replica.synced = replica.log.len();
        let greatest = replica.log.iter().map(|rec| rec.stored.0.0).max().unwrap_or(0);
        let floor = if broken == Broken::Ceiling { 0 } else { replica.ceiling.max(greatest) };
        replica.clock = replica.ceiling.max(greatest);
        replica.ceiling_requested = replica.ceiling;
        replica.promises = Promises::new(3, Timestamp(floor));
        replica.purged = Timestamp::ZERO;
        replica.recent.clear();
        replica.out.clear();
        replica.open_offers.clear();
        replica.ops.clear();
        replica.queue.clear();
        replica.waiting_requests.clear();
        replica.drawn.clear();
        replica.accepted.clear();
        replica.is_up = false;
    }

    /// A replica is informed that another one has restarted.
    pub(super) fn learn_of_restart(&mut self, at: usize, of: usize) {
        if at == of || !self.knows.insert((at, of, self.replicas[of].boot_epoch)) {
            return;
        }
        if self.broken != Broken::Bar {
            self.replicas[at].promises.bar();
        }
        self.replicas[at].recent.clear();
        let moment = self.moment(at);
        let ops: Vec<u64> = self.replicas[at].ops.keys().copied().collect();
        self.replicas[at].ops.values_mut().for_each(|it| it.lost.push(of));
        for op in ops {
            let mut steps = Vec::new();
            if !self.drive_batch(at, op, |_, batch| batch.replica_lost(id(of)))
                && let Some(op) = self.replicas[at].ops.get_mut(&op)
            {
                op.machine.failed(moment, id(of), &mut steps);
            }
            self.execute(at, op, steps);
        }
    }

    pub(super) fn step(&mut self, calls: &mut u64) {
        self.now += self.below(200_000);
        if self.repeats && self.below(12) == 0 {
            self.repeat();
        }
        let at = self.index(self.replicas.len());
        let other = self.index(self.replicas.len());
        // With five replicas a disk is lost early, with three later or never.
        let rarely = if self.replicas.len() == 5 { 1 } else { 3 };
        let founded =
            self.replicas.iter().filter(|replica| replica.founded && replica.is_up).count();
        match self.below(100) {
            0..8 if *calls > 0 && self.replicas[at].is_up && self.replicas[at].founded => {
                *calls -= 1;
                self.call(at);
            }
            8..60 if !self.wire.is_empty() => {
                let index = self.index(self.wire.len());
                let message = self.wire.swap_remove(index);
                self.deliver(message);
            }
            60..76 => self.sync(at),
            76 if self.replicas[at].is_up && self.below(2) == 0 => self.crash(at, false),
            77 if self.lost.is_none()
                && founded == self.replicas.len()
                && self.below(rarely) == 0 =>
            {
                self.lost = Some(at);
                self.crash(at, true);
            }
            78..83 => self.replicas[at].is_up = true,
            83..88 if self.replicas[at].is_up && self.replicas[other].is_up => {
                self.learn_of_restart(at, other)
            }
            88..94 if self.replicas[at].is_up && self.replicas[other].is_up => self.pull(at, other),
            94..97 if self.below(2) == 0 => self.purge(),
            97 => {
                let lost =
                    self.replicas.iter().position(|replica| !replica.founded && replica.is_up);
                lost.into_iter().for_each(|at| self.found(at));
            }
            98 => self.replicas[at].skew = [0, 30, -30, 400, -400][self.index(5)],
            _ => self.time(at),
        }
    }

    pub(super) fn time(&mut self, at: usize) {
        self.check_open_offers(at);
        let moment = self.moment(at);
        let ops: Vec<u64> = self.replicas[at].ops.keys().copied().collect();
        for op in ops {
            let mut steps = Vec::new();
            if !self.drive_batch(at, op, |_, _| {})
                && let Some(op) = self.replicas[at].ops.get_mut(&op)
                && op.machine.next_timeout() <= moment.now
            {
                op.machine.handle_timeout(moment, &mut steps);
            }
            self.execute(at, op, steps);
        }
    }
}

fn id(place: usize) -> NodeId {
    NodeId(u32::try_from(place).unwrap() + 1)
}

fn node_index(node: NodeId) -> usize {
    node.0 as usize - 1
}
