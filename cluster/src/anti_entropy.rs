//! Replication progress: which replica has seen which writes. It determines when to catch up and from which
//! replica, which tombstones may be purged, and when a fallback replica may drop its hints.
//!
//! It works between the shard server, which sends its messages and gives it access to the engine
//! ([`Replica`]), and the messages `Track` and `TrackDone`. One instance for each shard of a node; it
//! communicates with those shards of other nodes that have partitions in common with it.
//!
//! | file | what |
//! |---|---|
//! | `announce.rs` | announcements: cumulative, acknowledged, sent in full after a restart of either side |
//! | `heartbeats.rs` | the announcements of idle shards, bundled for the whole node |
//! | `floors.rs` | up to which timestamp a replica, and all replicas, are complete |
//! | `exceptions.rs` | up to which timestamp a replica is complete apart from the writes of some nodes |
//! | `majority.rs` | when a replica has all acknowledged linearizable writes, although nodes are missing |
//! | `basis.rs` | what two replicas know of each other at the beginning of a read |
//! | `catch_up.rs` | which partitions to catch up and from where; hints to drop; gaps that are void |
//! | `targets.rs` | the announcements that an incomplete replica must catch up with |
//! | `succession.rs` | what replicas know about each other's data directories: which are new, and which lack data |
//! | `promises.rs` | the watermark of a change feed, and the first timestamp of a new data directory |
//! | `handover.rs` | the promise of a node that has stopped cleanly |
//! | `figures.rs` | how far replicas agree, and which nodes hold back the purge |
//!
//! # What is announced, and what it promises
//! A node that is no replica of a partition and still has records of it is its *fallback replica*: the same
//! code serves both. An announcement gives for each partition that changed the writes that the replica has
//! seen and up to which timestamp it is complete, and for the node a promise: **every write of this node's
//! origin stamped at or below it is in what was announced, and every later one is stamped later.** From the
//! promises of *all* members, fallback replicas or not, each replica computes its own completeness: for an
//! origin whose announced writes are all here it reaches to the promise, for any other to the end of what
//! has arrived without a gap. So a write that only a slow fallback replica has holds back the purge by
//! itself; there is no separate floor of hints.
//!
//! Invariants:
//! - Only what survives a crash is announced: a snapshot waits until the log that holds it is durable. In
//!   `periodic` mode a replica that forgets what it announced could otherwise receive, from a peer that has
//!   purged, a tombstone's dot without the tombstone.
//! - A version identifies one moment of the sender. The state of a peer is as of one version, never a
//!   mixture, so its promise fits its sets. Lost, duplicated and late messages change nothing.
//! - The upper bits of a version are the sender's boot epoch, so a restarted peer is recognized by its first
//!   message, and its earlier state is discarded.
//! - A replica may announce too little, never too much.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use annulus_engine::model::internal::PartitionSet;
use annulus_engine::model::placement_group::{PLACEMENT_GROUP_BITS, bits_within};
use annulus_engine::model::seen::{InvalidSeen, SeenSet};
use annulus_engine::model::{Instant, OriginId, PartitionId, Timestamp};

use crate::member::NodeId;
pub use crate::member::PeerShard;
use crate::partition_map::PartitionMap;
use crate::partitioning::Partitioning;
use crate::timeouts::{ANNOUNCE_NANOS, ANNOUNCE_NANOS_MAX, HEARTBEAT_NANOS};
use crate::topology::Topology;

mod announce;
mod basis;
mod catch_up;
mod exceptions;
mod figures;
mod floors;
mod handover;
mod heartbeats;
mod majority;
mod promises;
mod succession;
mod targets;

pub use catch_up::{GapClosed, SyncWanted};
pub use figures::{Census, Convergence};
pub use floors::Floor;
#[doc(hidden)]
pub use {
    basis::Basis,
    handover::{Handover, Presence},
    majority::{MajorityRounds, Voters},
    succession::Succession,
};

/// The shard's engine, as tracking sees it. All results during one call of [`Tracking`] are of the same
/// moment.
pub trait Replica {
    /// The writes merged into the partition, as readers see it.
    fn seen(&self, partition: PartitionId) -> Rc<SeenSet>;

    /// Partitions whose `seen` changed since the last call: all of them, and possibly others.
    fn take_changed(&mut self) -> Vec<PartitionId>;

    /// A timestamp below that of every future write of this node, also after a crash: the shard's clock,
    /// never above its durable ceiling, and never decreasing.
    fn clock(&self) -> Timestamp;

    /// `Some` while other replicas may have own writes that this one lacks, for example in a gap from a crash. All of
    /// them have later timestamps. Zero is always true.
    fn lost_after(&self) -> Option<Timestamp>;

    /// Whether own writes of the partition may have been lost in a crash, and others may still have
    /// them; ends with [`GapClosed`].
    fn has_gap(&self, partition: PartitionId) -> bool;

    /// Kept for programs of release 0.4.0. It is never called.
    #[doc(hidden)]
    fn has_kept_own_siblings(&self, _partition: PartitionId) -> bool {
        false
    }

    /// False from the creation of the data directory until the partition's first gap has closed.
    #[doc(hidden)]
    fn is_founded(&self, _partition: PartitionId) -> bool {
        true
    }
    /// An upper bound on the records that are stored of the partition.
    #[doc(hidden)]
    fn records_max(&self, _partition: PartitionId) -> u64 {
        u64::MAX
    }

    /// All partitions with a gap, in order.
    fn gaps(&self) -> Vec<PartitionId>;

    /// Whether writes to the partition are on their way to its log that `seen` does not contain.
    fn is_busy(&self, partition: PartitionId) -> bool;

    /// The end of the log: position after the last accepted write.
    fn appended(&self) -> u64;

    /// Position up to which `seen` contains the accepted writes.
    fn visible(&self) -> u64;

    /// Position up to which the log survives a crash.
    fn durable(&self) -> u64;
}

/// The part of the topology that tracking needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shared {
    /// How the ring is divided into partitions.
    pub cut: Partitioning,
    /// Every member with its number of shards, including this node.
    pub members: BTreeMap<NodeId, u32>,
    /// The partitions of the shard in each placement group: [`Partitioning::run_of`].
    pub run: (u32, u32),
    /// Those of them that namespaces use, in order, and their replicas.
    pub holders: Vec<(PartitionId, Vec<NodeId>)>,
    /// Changes of members and partition moves.
    pub moves: Moves,
}

/// Changes of members and partition moves, as far as tracking needs them (`rebalance.rs`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Moves {
    /// The topology generation; 0 where members never change.
    pub generation: u32,
    /// The generation in which a member was last removed; 0: never.
    pub removed_at: u32,
    /// The old replicas of partitions that move to this node: it catches up only from them.
    pub here_from: BTreeMap<PartitionId, Vec<NodeId>>,
}

impl Moves {
    /// Whether the members have changed since the cluster was created. Then a partition may have had other
    /// replicas, whose writes `as_of` must wait for as well.
    fn have_changed(&self) -> bool {
        self.generation > 1
    }
}

impl Shared {
    /// What a shard shares with others, where all nodes have `shard_count` shards.
    #[must_use]
    pub fn new(topology: &Topology, shard: u32, shard_count: u32) -> Shared {
        let partitioning = topology.partitioning();
        let of_shard = |it: &PartitionId| partitioning.shard_of(*it, shard_count) == shard;
        let partitions = topology.partitions().filter(of_shard);
        let holders: Vec<_> = partitions.map(|it| (it, topology.holders(it))).collect();
        let held = holders.iter().filter(|(_, them)| them.contains(&topology.own()));
        let here_from = held.filter_map(|(it, _)| Some((*it, topology.moves_here_from(*it)?)));
        Shared {
            cut: partitioning,
            members: topology.nodes().iter().map(|node| (node.id, shard_count)).collect(),
            run: partitioning.run_of(shard, shard_count),
            moves: Moves {
                generation: topology.generation(),
                removed_at: topology.removed_at(),
                here_from: here_from.collect(),
            },
            holders,
        }
    }
}

/// Intervals in nanoseconds, and limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// Shortest interval between announcements while something changes.
    pub announce_every: u64,
    /// The interval for each line of the last round, if that is longer in total. A line costs some 8 us on
    /// both sides together, so a busy shard with thousands of partitions spends 3 % of its time on them.
    pub announce_line: u64,
    /// Upper limit of the interval by lines.
    pub announce_every_max: u64,
    /// Interval between updates of the floors.
    pub floors_every: u64,
    /// Interval between announcements while nothing changes.
    pub heartbeat_every: u64,
    /// After which an announcement without a reply is repeated.
    pub repeat_after: u64,
    /// How long a write may be in flight before it counts as missed.
    pub grace: u64,
    /// Interval between searches for partitions to catch up. With [`Options::syncs_max`] it is also a rate
    /// limit, so that a node which comes back leaves its shards and its helpers time for requests.
    pub search_every: u64,
    /// Most concurrent catch-ups, and so most that begin in one search; four times as many of a few writes each.
    /// With 4 every 20 ms, a node that missed 300,000 writes caught up in 22 s, with the p99 of requests at 1.17
    /// times normal. Twice that rate took 11 s, with the p99 at 1.8 times normal.
    pub syncs_max: usize,
    /// Delay before a helper that failed is tried again; doubled each time.
    pub back_off_min: u64,
    /// The longest of these delays.
    pub back_off_max: u64,
    /// Largest message, unless one partition's line alone is larger.
    pub message_size_max: usize,
}

impl Default for Options {
    fn default() -> Options {
        const MILLISECOND: u64 = 1_000_000;
        Options {
            announce_every: ANNOUNCE_NANOS,
            announce_line: MILLISECOND / 2,
            announce_every_max: ANNOUNCE_NANOS_MAX,
            floors_every: 2000 * MILLISECOND,
            heartbeat_every: HEARTBEAT_NANOS,
            repeat_after: 1000 * MILLISECOND,
            grace: 300 * MILLISECOND,
            search_every: 20 * MILLISECOND,
            syncs_max: 4,
            back_off_min: 500 * MILLISECOND,
            back_off_max: 60_000 * MILLISECOND,
            message_size_max: 64 << 10,
        }
    }
}

/// A partition of this shard: with this node as a replica, with hints, or empty.
struct Local {
    holders: Vec<NodeId>,
    /// The topology generation by which this node became a replica: a node with an older one has not sent it
    /// everything that a replica receives, whatever it promises.
    held_since: u32,
    /// Every write of any node stamped at or below this is here.
    complete: Timestamp,
    /// What may be announced: it is durable.
    announced: Announced,
    /// Writes that peers have had for a while and this replica has not.
    behind: Option<catch_up::Behind>,
}

/// What a replica of a partition can tell a reader about the writes of others.
#[derive(Clone, Copy, Debug, Default)]
#[repr(align(32))] // So that none lies in two cache lines.
struct Known {
    /// [`Tracking::received`] at that time.
    received: u64,
    /// Every write that another node coordinated and stamped at or below this is here.
    others: Timestamp,
    /// Every write of any node stamped at or below this is here.
    complete: Timestamp,
    /// All that they have announced is here: until they announce more, `others` follows their promises.
    lacks_nothing: bool,
}

impl Local {
    /// Whether the partition has replicas, and this node is none of them.
    fn is_of_others(&self, own: NodeId) -> bool {
        !self.holders.is_empty() && !self.holders.contains(&own)
    }
}

#[derive(Clone)]
struct Announced {
    /// Of the last change; 0 if there was nothing to announce.
    version: u128,
    seen: Rc<SeenSet>,
    complete: Timestamp,
    /// The replica has lost its data, and has not caught up.
    is_lost: bool,
}

/// A partition in a peer's announcements.
struct Entry {
    /// [`Tracking::received`] when it arrived.
    received: u64,
    complete: Timestamp,
    seen: Rc<SeenSet>,
}

/// The state of a shard of another node, and what it has of this one.
#[derive(Default)]
struct Peer {
    /// The sender's boot epoch.
    boot_epoch: u64,
    /// Everything below is as of this announcement.
    version: u128,
    /// The announcement contains all that it accepted before this time of its clock.
    clock: Timestamp,
    promise: Timestamp,
    /// The announcement contains all that it accepted before it confirmed this topology generation.
    epoch: u32,
    entries: PartitionMap<Entry>,
    /// The partitions whose data it has lost, and not copied again.
    lost: PartitionSet,
    /// The sequence above which its data directory began.
    first_sequence: Option<u64>,
    /// Earlier announcements of partitions that are incomplete here: see `targets.rs`.
    targets: BTreeMap<PartitionId, Rc<SeenSet>>,
    /// It has acknowledged all up to this announcement.
    acked: u128,
    /// All up to this announcement was sent to it.
    sent: u128,
    sent_at: Option<Instant>,
    /// The confirmed topology generation of the last round that was begun for it.
    sent_epoch: u32,
    /// Whether the last message did not complete its round.
    has_more: bool,
    /// It waits for a round with a later clock than this one, for example because it has just started.
    awaits_round_after: Option<Timestamp>,
    /// Since when a reply is outstanding.
    waiting_since: Instant,
    /// Its clock when it first replied to this boot epoch.
    knows_us_since: Option<Timestamp>,
    /// When its last bundled heartbeat arrived.
    bundled_at: Option<Instant>,
    /// Whether it has replied since the link to its node came up.
    has_replied_on_link: bool,
    signals: handover::PeerSignals,
}

/// What one shard knows about the writes that it and the other replicas have seen.
pub struct Tracking {
    own: NodeId,
    options: Options,
    shared: Shared,
    /// By partition, one placement group after the other, including unused ones: peers may know of a
    /// namespace before this node does. On a single node only up to the last that is in use.
    locals: Vec<Local>,
    /// For the same partitions, apart from them: each read needs it, and no more than this.
    known: Vec<Cell<Known>>,
    /// For the same partitions, whether this node is among their `holders`: each write needs it.
    is_held: Vec<bool>,
    /// No partition from this position on has `holders`. With one placement group in use, that is seven in eight.
    used_end: usize,
    peers: BTreeMap<PeerShard, Peer>,
    /// The last version assigned.
    version: u128,
    /// Clock and promise of the announced state, `None` before there is one.
    round_header: Option<announce::RoundHeader>,
    /// A position of the log that `seen` had not reached, with the clock and the confirmed topology
    /// generation at that time.
    mark: Option<(u64, Timestamp, u32)>,
    /// All that was accepted before this moment is visible.
    visible: Timestamp,
    /// All that was accepted before this topology generation was confirmed is visible.
    visible_epoch: u32,
    /// The topology generation below which this shard refuses requests.
    epoch: u32,
    /// Partitions by the version of their last change.
    changes: BTreeMap<u128, PartitionId>,
    /// Those among them of which this node is a fallback replica.
    fallbacks: BTreeSet<PartitionId>,
    /// Partitions to check for the next snapshot.
    dirty: PartitionSet,
    /// Those whose announced completeness has not passed their newest write.
    unsettled: PartitionSet,
    snapshot: Option<announce::Snapshot>,
    snapshot_at: Option<Instant>,
    /// Delay before the next snapshot.
    announce_pause: u64,
    /// The clock in the last reply that was the first to a boot epoch of a peer.
    first_reply_at: Timestamp,
    /// Counts received messages and changes that may raise `as_of`.
    received: u64,
    /// That count at the last change of replicas or restart of a peer: what was known earlier is computed anew.
    known_since: u64,
    /// Partitions whose floor may have changed.
    moved: PartitionSet,
    /// When all floors were last reported; `None` while they are being reported.
    floors_at: Option<Instant>,
    catch_up: catch_up::CatchUp,
    handovers: handover::Handovers,
    succession: Succession,
    /// The sequence above which this data directory began, if peers can read that signal.
    first_sequence: Option<u64>,
}

impl Tracking {
    /// The tracking of one shard of `own`, with boot epoch `boot_epoch`.
    #[must_use]
    pub fn new(own: NodeId, boot_epoch: u64, options: Options, shared: Shared) -> Tracking {
        let mut tracking = Tracking {
            own,
            options,
            shared: Shared {
                holders: Vec::new(),
                members: BTreeMap::new(),
                moves: Moves::default(),
                ..shared
            },
            locals: Vec::new(),
            known: Vec::new(),
            is_held: Vec::new(),
            used_end: 0,
            peers: BTreeMap::new(),
            version: announce::first_version(boot_epoch),
            round_header: None,
            mark: None,
            visible: Timestamp::ZERO,
            visible_epoch: 0,
            epoch: 0,
            changes: BTreeMap::new(),
            fallbacks: BTreeSet::new(),
            dirty: PartitionSet::default(),
            unsettled: PartitionSet::default(),
            snapshot: None,
            snapshot_at: None,
            announce_pause: options.announce_every,
            first_reply_at: Timestamp::ZERO,
            received: 0,
            known_since: 0,
            moved: PartitionSet::default(),
            floors_at: None,
            catch_up: catch_up::CatchUp::default(),
            handovers: handover::Handovers::default(),
            succession: Succession::None,
            first_sequence: None,
        };
        tracking.set_shared(shared);
        tracking
    }

    /// Updates members, their shards, or replicas. The shard's own partitions stay the same. A partition is
    /// announced again, as a new change, to nodes whose role in it may have changed: a reply to an earlier
    /// announcement does not acknowledge this one.
    pub fn set_shared(&mut self, mut shared: Shared) {
        let holders = std::mem::take(&mut shared.holders);
        // A single node receives no namespace from others.
        let placement_groups = match shared.members.len() {
            0 | 1 => {
                holders.last().map_or(0, |(it, _)| it.placement_group(shared.cut.bits).index()) + 1
            }
            _ => 1 << (shared.cut.bits - bits_within(shared.cut.bits)),
        };
        let count = placement_groups * (shared.run.1 - shared.run.0) as usize;
        if (self.shared.cut, self.shared.run) != (shared.cut, shared.run) {
            self.locals.clear();
            self.known.clear();
            self.is_held.clear();
            self.fallbacks.clear();
        }
        if self.locals.len() < count {
            self.locals.resize_with(count, || Local {
                holders: Vec::new(),
                held_since: 0,
                complete: Timestamp::ZERO,
                announced: Announced {
                    version: 0,
                    seen: Rc::default(),
                    complete: Timestamp::ZERO,
                    is_lost: false,
                },
                behind: None,
            });
            self.known.resize_with(count, Cell::default);
            self.is_held.resize(count, false);
        }
        self.shared = shared;
        let mut peers = BTreeSet::new();
        for (node, shard_count) in self.shared.members.iter().filter(|(node, _)| **node != self.own)
        {
            // All placement groups are divided alike.
            let of_first = (self.shared.run.0..self.shared.run.1).map(PartitionId);
            let shard = |partition| self.shared.cut.shard_of(partition, *shard_count);
            let mut shards: Vec<u32> = of_first.map(shard).collect();
            shards.dedup();
            peers.extend(shards.into_iter().map(|shard| PeerShard { node: *node, shard }));
        }
        self.peers.retain(|peer, _| peers.contains(peer));
        for peer in peers {
            self.peers.entry(peer).or_default();
        }
        self.forget_removed_handover();
        let last = holders.iter().rev().find_map(|(it, _)| self.index_of(*it));
        let end = self.used_end.max(last.map_or(0, |at| at + 1));
        let mut holders = holders.into_iter().peekable();
        for partition in self.partitions().take(end) {
            let them = holders.next_if(|(it, _)| *it == partition).map(|(_, them)| them);
            self.set_holders(partition, them.unwrap_or_default());
        }
        self.restart_search();
    }

    /// Applies a topology that differs from the previous one only in where these partitions are: see
    /// [`Topology::moved_since`].
    pub fn follow(&mut self, topology: &Topology, moved: &[PartitionId]) {
        self.shared.moves.generation = topology.generation();
        for partition in moved.iter().copied() {
            if self.index_of(partition).is_none() {
                continue;
            }
            let holders = topology.holders(partition);
            let old = topology.moves_here_from(partition);
            match old.filter(|_| holders.contains(&self.own)) {
                Some(old) => self.shared.moves.here_from.insert(partition, old),
                None => self.shared.moves.here_from.remove(&partition),
            };
            self.set_holders(partition, holders);
        }
        self.restart_search();
    }

    fn set_holders(&mut self, partition: PartitionId, holders: Vec<NodeId>) {
        let (own, generation) = (self.own, self.shared.moves.generation);
        let Some(at) = self.index_of(partition) else { return };
        let local = &mut self.locals[at];
        if local.holders.is_empty() && holders.is_empty() {
            return;
        }
        self.used_end = self.used_end.max(at + 1);
        let is_holder = holders.contains(&own);
        let was_holder = std::mem::replace(&mut self.is_held[at], is_holder);
        if was_holder != is_holder {
            // The completeness of a fallback replica ends with its hints.
            local.complete = Timestamp::ZERO;
            local.held_since = generation;
        }
        local.behind = None;
        if local.holders != holders {
            local.holders = holders;
            self.repeat(partition);
        }
        // Earlier announcements of others were ignored, and they may send no more.
        if is_holder
            && !was_holder
            && self.others(partition).any(|(_, peer)| peer.entries.contains_key(&partition))
        {
            self.catch_up.waiting.insert(partition);
        }
        self.note_fallback(partition);
        self.dirty.insert(partition);
        self.moved.insert(partition);
    }

    /// Updates `fallbacks` after a change of the partition's announcement or replicas.
    fn note_fallback(&mut self, partition: PartitionId) {
        let is_fallback = self
            .local(partition)
            .is_some_and(|local| local.is_of_others(self.own) && !local.announced.seen.is_empty());
        match is_fallback {
            true => self.fallbacks.insert(partition),
            false => self.fallbacks.remove(&partition),
        };
    }

    /// Searches again: a new replica may lack everything.
    fn restart_search(&mut self) {
        self.received += 1;
        self.known_since = self.received;
        self.peers.values_mut().for_each(|peer| peer.targets.clear());
        self.catch_up.restart_search(&self.shared);
    }

    /// Sets the topology generation below which the shard refuses requests.
    pub fn set_epoch(&mut self, epoch: u32) {
        self.epoch = self.epoch.max(epoch);
    }

    /// Whether this new replica of the partition has all that each of these old replicas had when it
    /// confirmed that topology generation. Later writes are sent to it anyway.
    #[must_use]
    pub fn has_all_of(
        &self,
        partition: PartitionId,
        replicas: &[NodeId],
        generation: u32,
        replica: &impl Replica,
    ) -> bool {
        let seen = replica.seen(partition);
        replicas.iter().filter(|node| **node != self.own).all(|node| {
            let Some(peer) = self.peer(*node, partition) else { return false };
            let theirs = peer.entries.get(&partition);
            peer.epoch >= generation && theirs.is_none_or(|entry| seen.covers(&entry.seen))
        })
    }

    /// The shard's partitions, in the order of `locals`.
    fn partitions(&self) -> impl Iterator<Item = PartitionId> + use<> {
        let ((first, end), bits) = (self.shared.run, bits_within(self.shared.cut.bits));
        let run = move |placement_group: u32| {
            (first..end).map(move |number| placement_group << bits | number)
        };
        (0..1 << PLACEMENT_GROUP_BITS).flat_map(run).map(PartitionId).take(self.locals.len())
    }

    #[inline]
    fn index_of(&self, partition: PartitionId) -> Option<usize> {
        let ((first, end), bits) = (self.shared.run, self.shared.cut.bits);
        let number = partition.in_placement_group(bits).0;
        let at = partition.placement_group(bits).index() * (end - first) as usize;
        let at = at + number.checked_sub(first)? as usize;
        (number < end && at < self.locals.len()).then_some(at)
    }

    fn local(&self, partition: PartitionId) -> Option<&Local> {
        Some(&self.locals[self.index_of(partition)?])
    }

    fn local_mut(&mut self, partition: PartitionId) -> Option<&mut Local> {
        let at = self.index_of(partition)?;
        Some(&mut self.locals[at])
    }

    /// Shards of other nodes that have partitions in common with this one.
    pub fn peer_shards(&self) -> impl Iterator<Item = PeerShard> + '_ {
        self.peers.keys().copied()
    }

    /// Partitions of which this node is a fallback replica: it has records of them, is no replica, and there
    /// are some.
    pub fn hosted(&self, replica: &impl Replica) -> impl Iterator<Item = PartitionId> {
        let used = self.partitions().take(self.used_end);
        used.filter(|partition| self.is_hosted(*partition, replica))
    }

    /// Whether this node is a fallback replica of the partition and has records of it.
    #[must_use]
    pub fn is_hosted(&self, partition: PartitionId, replica: &impl Replica) -> bool {
        self.local(partition).is_some_and(|local| local.is_of_others(self.own))
            && !replica.seen(partition).is_empty()
    }

    /// Whether this node is one of the partition's replicas.
    #[inline]
    #[must_use]
    pub fn is_holder(&self, partition: PartitionId) -> bool {
        self.index_of(partition).is_some_and(|at| self.is_held[at])
    }

    /// The shard of another node that has the partition.
    fn peer_shard(&self, node: NodeId, partition: PartitionId) -> Option<PeerShard> {
        let shard_count = *self.shared.members.get(&node)?;
        let shard = self.shared.cut.shard_of(partition, shard_count);
        Some(PeerShard { node, shard })
    }

    fn peer(&self, node: NodeId, partition: PartitionId) -> Option<&Peer> {
        self.peers.get(&self.peer_shard(node, partition)?)
    }

    fn entry(&self, node: NodeId, partition: PartitionId) -> Option<&Entry> {
        self.peer(node, partition)?.entries.get(&partition)
    }

    /// The other members, with the state of their shard that has the partition.
    fn others(&self, partition: PartitionId) -> impl Iterator<Item = (NodeId, &Peer)> {
        let members = self.shared.members.keys().filter(|node| **node != self.own);
        members.filter_map(move |node| Some((*node, self.peer(*node, partition)?)))
    }

    /// Nodes that are no replicas of the partition and have records of it.
    pub fn fallbacks(&self, partition: PartitionId) -> impl Iterator<Item = NodeId> {
        let holders = self.local(partition).map_or(&[][..], |local| &local.holders[..]);
        self.others(partition)
            .filter(move |(node, peer)| {
                !holders.contains(node) && peer.entries.contains_key(&partition)
            })
            .map(|(node, _)| node)
    }
}

fn origin_of(node: NodeId) -> OriginId {
    OriginId(node.0)
}

/// Why an announcement of a peer is invalid; nothing of it was applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadTrack {
    /// Invalid set in a line.
    #[error(transparent)]
    Seen(#[from] InvalidSeen),
    /// The sender has no partitions in common with this shard.
    #[error("announcement of shard {shard} of node {node}, which has nothing in common with this one", node = .0.node, shard = .0.shard)]
    Stranger(PeerShard),
    /// It contains a partition of another shard.
    #[error("announcement of partition {}, which is on another shard", .0.0)]
    Partition(PartitionId),
}

#[cfg(test)]
mod tests;
