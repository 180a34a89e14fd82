//! Catch-up: writes that this replica lacks and nodes that have them; hints to drop; writes lost for good.
//!
//! The lagging replica sends the set of writes that it has seen; the helper streams every record with a dot
//! that is not in it, page by page, with what the helper had seen when the page began; the lagging replica
//! merges the records and then adopts the set of the **first** page, provided that the set of every later
//! page covers it. `anti_entropy/tests/model.rs` has the rule and its proof by search.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use annulus_engine::model::seen::SeenSet;
use annulus_engine::model::{Dot, Instant, PartitionId, Timestamp};

use super::{PeerShard, Replica, Shared, Tracking, origin_of};
use crate::member::NodeId;

/// Partitions that one search checks: some 50 us, which a request may have to wait for.
const SEARCHED_AT_ONCE: usize = 256;

/// Most writes of a catch-up that counts as small: a message or two, and one scan.
pub(super) const SMALL_SYNC: u64 = 64;
/// So many small catch-ups count as one.
const SMALL_SYNCS: usize = 4;
/// So many sequences include those that a new data directory skips and declares void. If a replica lacks them,
/// its count of missing writes says nothing about the number of records.
pub(super) const UNKNOWN_SYNC: u64 = 1 << 32;
/// So many sequences may be those that a node has skipped after a crash, in every partition.
pub(super) const SKIPPED_SYNC: u64 = 1 << 11;

/// Writes that peers have had since then, some of which this replica lacked.
pub(super) struct Behind {
    since: Instant,
    target: SeenSet,
}

/// Catch-ups in progress, and helpers that failed.
#[derive(Default)]
pub(super) struct CatchUp {
    under_way: BTreeMap<PartitionId, ActiveCatchUp>,
    failed: BTreeMap<(PartitionId, NodeId), Failed>,
    /// Partitions whose adopted set is not visible yet, with the log position at which it will be.
    adopting: BTreeMap<PartitionId, u64>,
    /// Partitions that are behind.
    pub(super) waiting: BTreeSet<PartitionId>,
    searched_at: Option<Instant>,
    /// The partition that was checked last, so that each has its turn.
    last: PartitionId,
    /// The records that the last catch-up of unknown size has fetched: the estimate for the next one.
    last_fetched: Option<u64>,
    /// Whether that catch-up was large enough to be written straight to tables.
    was_last_bulk: bool,
    /// Whether the catch-ups of partitions that move here are slowed down.
    are_moves_throttled: bool,
    is_disk_full: bool,
}

impl CatchUp {
    /// Whether one more may begin.
    fn has_room(&self, syncs_max: usize) -> bool {
        let fetching = self.under_way.values().filter(|it| !it.is_received);
        let parts = fetching.map(|it| if it.is_small { 1 } else { SMALL_SYNCS });
        parts.sum::<usize>() < syncs_max * SMALL_SYNCS
    }

    /// Whether a large catch-up of a partition that moves here may begin. Throttled ones take long, so they leave half
    /// of the room to the writes that this replica has missed.
    fn has_room_for_move(&self, shared: &Shared, syncs_max: usize) -> bool {
        let large = self.under_way.iter().filter(|(_, it)| !it.is_small && !it.is_received);
        let moving = large.filter(|(partition, _)| shared.moves.here_from.contains_key(partition));
        !self.are_moves_throttled || moving.count() < syncs_max.div_ceil(2)
    }

    /// Whether catch-ups are in progress that will probably fetch nothing, and so end within a round trip.
    pub(super) fn expects_empty_ones(&self) -> bool {
        self.last_fetched == Some(0) && self.under_way.values().any(|it| it.is_size_unknown)
    }

    /// The next partition that is behind, round-robin.
    fn next_waiting(&self) -> Option<PartitionId> {
        let mut after = self.waiting.range((Bound::Excluded(self.last), Bound::Unbounded));
        after.next().or_else(|| self.waiting.first()).copied()
    }

    /// Searches again after a change of replicas: a new one may lack everything.
    pub(super) fn restart_search(&mut self, shared: &Shared) {
        let new = shared.moves.here_from.keys().copied();
        self.waiting.extend(new);
        self.searched_at = None;
    }
}

struct ActiveCatchUp {
    helper: NodeId,
    is_small: bool,
    is_size_unknown: bool,
    /// It only waits for its commit, and the engine limits how many do.
    is_received: bool,
}

#[derive(Default)]
struct Failed {
    times: u32,
    until: Instant,
    /// Whether this replica or the helper was damaged at the last check.
    is_damaged: bool,
}

/// A catch-up to start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SyncWanted {
    /// The partition.
    pub partition: PartitionId,
    /// The shard to fetch from.
    pub helper: PeerShard,
}

/// No own write from before a crash is missing any more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GapClosed {
    /// The partition.
    pub partition: PartitionId,
    /// All writes of the gap that exist are here: the rest may be declared void. A fallback replica may not
    /// do so, as it would claim that writes which only the replicas have were replaced; for it the gap just
    /// stops limiting the promise.
    pub is_void: bool,
}

/// Whether `seen` lacks the sequences that a data directory has skipped. [`SeenSet::lacked`] may count them, and
/// the writes that follow them without a gap, as one.
fn lacks_void(seen: &SeenSet, theirs: &SeenSet) -> bool {
    theirs
        .iter()
        .any(|(origin, it)| it.base().saturating_sub(seen.of(origin).base()) >= UNKNOWN_SYNC)
}

impl Tracking {
    /// Records what a peer has seen, if that is more than this replica has.
    pub(super) fn note_behind(
        &mut self,
        now: Instant,
        partition: PartitionId,
        seen: &SeenSet,
        replica: &impl Replica,
    ) {
        if !self.is_holder(partition) || self.catch_up.waiting.contains(&partition) {
            return;
        }
        if !replica.seen(partition).covers(seen) {
            self.catch_up.waiting.insert(partition);
            let target = seen.clone();
            if let Some(local) = self.local_mut(partition) {
                local.behind = Some(Behind { since: now, target });
            }
        }
    }

    /// Catch-ups to start. Each of them counts as in progress until [`Tracking::sync_ended`].
    pub fn sync_wanted(
        &mut self,
        now: Instant,
        replica: &impl Replica,
        is_up: &impl Fn(NodeId) -> bool,
    ) -> Vec<SyncWanted> {
        self.sync_wanted_from(now, replica, &|_, node, _| is_up(node))
    }

    /// The same, if the nodes to fetch from depend on the partition.
    #[doc(hidden)]
    pub fn sync_wanted_from(
        &mut self,
        now: Instant,
        replica: &impl Replica,
        is_source: &impl Fn(&Tracking, NodeId, PartitionId) -> bool,
    ) -> Vec<SyncWanted> {
        let mut wanted = Vec::new();
        let searched_at = self.catch_up.searched_at;
        if searched_at.is_some_and(|at| now.nanos_since(at) < self.options.search_every) {
            return wanted;
        }
        self.catch_up.searched_at = Some(now);
        let visible = replica.visible();
        self.catch_up.adopting.retain(|_, position| *position > visible);
        for _ in 0..SEARCHED_AT_ONCE.min(self.catch_up.waiting.len()) {
            if !self.catch_up.has_room(self.options.syncs_max) {
                break;
            }
            let Some(partition) = self.catch_up.next_waiting() else { break };
            self.catch_up.last = partition;
            if !self.is_holder(partition) {
                // No longer a replica, since the partition moved.
                self.catch_up.waiting.remove(&partition);
                continue;
            }
            if self.catch_up.adopting.contains_key(&partition)
                || !self.is_due(now, partition, replica)
                || self.catch_up.under_way.contains_key(&partition)
            {
                continue;
            }
            let seen = replica.seen(partition);
            if let Some((helper, lacked)) =
                self.helper(now, partition, &seen, &|node| is_source(self, node, partition))
            {
                let theirs = self.entry(helper.node, partition);
                let is_size_unknown = lacked >= UNKNOWN_SYNC
                    || theirs.is_some_and(|entry| lacks_void(&seen, &entry.seen));
                let estimate = self.catch_up.last_fetched.filter(|_| is_size_unknown);
                // A shard ingests only as many partitions at once as there is room for large catch-ups.
                let is_bulk = is_size_unknown && self.catch_up.was_last_bulk;
                let is_small = !is_bulk && estimate.unwrap_or(lacked).min(lacked) <= SMALL_SYNC;
                if !is_small
                    && self.shared.moves.here_from.contains_key(&partition)
                    && !self.catch_up.has_room_for_move(&self.shared, self.options.syncs_max)
                {
                    continue;
                }
                // Its helper may have to scan the partition to find nothing, so it does not count as small.
                let is_size_unknown = is_size_unknown || lacked >= SKIPPED_SYNC;
                let under_way = ActiveCatchUp {
                    helper: helper.node,
                    is_small,
                    is_size_unknown,
                    is_received: false,
                };
                self.catch_up.under_way.insert(partition, under_way);
                wanted.push(SyncWanted { partition, helper });
            }
        }
        wanted
    }

    /// Whether the partition has lacked the same writes for longer than any write is in flight.
    fn is_due(&mut self, now: Instant, partition: PartitionId, replica: &impl Replica) -> bool {
        let seen = replica.seen(partition);
        let behind = self.local(partition).and_then(|local| local.behind.as_ref());
        if let Some(behind) = behind.filter(|behind| !seen.covers(&behind.target)) {
            return now.nanos_since(behind.since) >= self.options.grace;
        }
        let mut target = SeenSet::new();
        for (_, peer) in self.others(partition) {
            if let Some(entry) = peer.entries.get(&partition)
                && !seen.covers(&entry.seen)
            {
                target.union(&entry.seen);
            }
        }
        let behind = (!target.is_empty()).then_some(Behind { since: now, target });
        if behind.is_none() {
            self.catch_up.waiting.remove(&partition);
            let partitions = (partition, NodeId(0))..=(partition, NodeId(u32::MAX));
            self.catch_up.failed.retain(|key, _| !partitions.contains(key));
        }
        if let Some(local) = self.local_mut(partition) {
            local.behind = behind;
        }
        false
    }

    /// The live node to catch up from, and how many writes it has that are missing: preferably an origin of them, then
    /// the one with most.
    fn helper(
        &self,
        now: Instant,
        partition: PartitionId,
        seen: &SeenSet,
        is_up: &impl Fn(NodeId) -> bool,
    ) -> Option<(PeerShard, u64)> {
        let is_waiting = |node: NodeId| {
            let failed = self.catch_up.failed.get(&(partition, node));
            failed.is_some_and(|failed| now < failed.until)
        };
        let old_replicas = self.shared.moves.here_from.get(&partition);
        let held_since = self.local(partition).map_or(0, |local| local.held_since);
        let candidates = self.others(partition).filter_map(|(node, peer)| {
            let entry = peer.entries.get(&partition)?;
            // A node that does not know this one as a replica does not send it all that replicas receive.
            if peer.epoch < held_since {
                return None;
            }
            // A hint may have been deleted since, and the tombstone purged.
            if old_replicas.is_some_and(|replicas| !replicas.contains(&node)) {
                return None;
            }
            let lacked = seen.lacked(&entry.seen);
            if lacked == 0 || !is_up(node) || is_waiting(node) {
                return None;
            }
            let origin = origin_of(node);
            let is_origin = !seen.of(origin).covers(entry.seen.of(origin));
            // With many partitions, the back-off of a damaged node is over before the partition's next turn.
            let failures = self.catch_up.failed.get(&(partition, node)).map_or(0, |it| it.times);
            Some((std::cmp::Reverse(failures), is_origin, lacked, std::cmp::Reverse(node)))
        });
        let (.., lacked, std::cmp::Reverse(node)) = candidates.max()?;
        Some((self.peer_shard(node, partition)?, lacked))
    }

    /// Records how many records a catch-up has fetched in all; call it before [`Tracking::sync_ended`]. A new
    /// replica catches up on every partition, also on empty ones. Those do not count for the rate limit.
    pub fn note_fetched(&mut self, partition: PartitionId, records: u64) {
        if self.catch_up.under_way.get(&partition).is_some_and(|it| it.is_size_unknown) {
            self.catch_up.last_fetched = Some(records);
            if records == 0 {
                self.catch_up.searched_at = None;
            }
        }
    }

    /// Records whether a catch-up has fetched enough to bypass the log; call it before [`Tracking::sync_ended`].
    /// The next catch-up then begins at once. A pause would limit the partitions that a join copies per second.
    #[doc(hidden)]
    pub fn note_bulk(&mut self, partition: PartitionId, is_bulk: bool) {
        if self.catch_up.under_way.get(&partition).is_some_and(|it| it.is_size_unknown) {
            self.catch_up.was_last_bulk = is_bulk;
            if is_bulk {
                self.catch_up.searched_at = None;
            }
        }
    }

    /// Records that a bulk catch-up has received its last page. The next one begins while this one is committed.
    #[doc(hidden)]
    pub fn note_received(&mut self, partition: PartitionId) {
        if let Some(active) = self.catch_up.under_way.get_mut(&partition) {
            active.is_received = true;
        }
        self.note_bulk(partition, true);
    }

    /// Whether the end of a bulk catch-up has made [`Tracking::sync_wanted`] due.
    #[doc(hidden)]
    #[must_use]
    pub fn continues_bulk(&self) -> bool {
        self.catch_up.was_last_bulk && self.catch_up.searched_at.is_none()
    }

    /// Records that the helper's set becomes visible at this log position. Until then the partition still seems
    /// to be behind, and another catch-up would make the helper read all of it again.
    pub fn note_adopted(&mut self, partition: PartitionId, position: u64) {
        self.catch_up.adopting.insert(partition, position);
    }

    /// Ends a catch-up; `is_done`: the helper's set was adopted.
    pub fn sync_ended(&mut self, now: Instant, partition: PartitionId, is_done: bool) {
        let Some(ActiveCatchUp { helper, .. }) = self.catch_up.under_way.remove(&partition) else {
            return;
        };
        let key = (partition, helper);
        if is_done {
            self.catch_up.failed.remove(&key);
            return;
        }
        let failed = self.catch_up.failed.entry(key).or_default();
        let pause = self.options.back_off_min.saturating_mul(1 << failed.times.min(20));
        failed.until = now.after_nanos(pause.min(self.options.back_off_max));
        failed.times += 1;
    }

    /// Ends the back-off of the catch-ups that damage no longer hinders. `is_damaged` is whether this replica or that helper
    /// has damage in the partition.
    #[doc(hidden)]
    pub fn follow_damage(&mut self, is_damaged: &impl Fn(PartitionId, NodeId) -> bool) {
        self.catch_up.failed.retain(|(partition, helper), failed| {
            let was_damaged =
                std::mem::replace(&mut failed.is_damaged, is_damaged(*partition, *helper));
            failed.is_damaged || !was_damaged
        });
    }

    /// Records whether the disk is full. Catch-ups fail while it is, so their back-off ends when space returns.
    #[doc(hidden)]
    #[inline]
    pub fn set_disk_full(&mut self, is_full: bool) {
        if std::mem::replace(&mut self.catch_up.is_disk_full, is_full) && !is_full {
            self.catch_up.failed.clear();
        }
    }

    /// Records whether the catch-ups of partitions that move here are slowed down.
    #[doc(hidden)]
    pub fn set_moves_throttled(&mut self, are_throttled: bool) {
        self.catch_up.are_moves_throttled = are_throttled;
    }

    /// Number of catch-ups in progress.
    #[must_use]
    pub fn syncs(&self) -> usize {
        self.catch_up.under_way.len()
    }

    /// Whether all hints of the partition on this fallback replica are on the disk of every replica, so that
    /// they may be dropped at once: before anything else is written to it.
    #[must_use]
    pub fn fallback_done(&self, partition: PartitionId, replica: &impl Replica) -> bool {
        let seen = replica.seen(partition);
        self.is_hosted(partition, replica)
            && !replica.is_busy(partition)
            && self.announced(partition).all(|(_, _, theirs)| theirs.covers(&seen))
    }

    /// Partitions of which this node is a fallback replica and may drop its hints. Checks only those that
    /// were announced.
    #[must_use]
    pub fn fallbacks_done(&self, replica: &impl Replica) -> Vec<PartitionId> {
        let fallbacks = self.fallbacks_from(PartitionId(0));
        fallbacks.filter(|partition| self.fallback_done(*partition, replica)).collect()
    }

    /// The partitions from `first` on of which this node has announced hints, in order.
    #[doc(hidden)]
    pub fn fallbacks_from(&self, first: PartitionId) -> impl Iterator<Item = PartitionId> {
        self.fallbacks.range(first..).copied()
    }

    /// Gaps from a crash that are closed: every member knows this boot epoch, has announced since then which
    /// of this node's writes it has, and none of them can be missed any more. From the moment that a member
    /// knows a boot epoch it must refuse messages of earlier ones: [`Tracking::knows_later_boot_epoch`].
    #[must_use]
    pub fn gaps_closed(&self, replica: &impl Replica) -> Vec<GapClosed> {
        self.closed_among(replica.gaps().into_iter(), replica)
    }

    /// The same for these partitions, each of which has a gap.
    #[doc(hidden)]
    #[must_use]
    pub fn closed_among(
        &self,
        gaps: impl Iterator<Item = PartitionId>,
        replica: &impl Replica,
    ) -> Vec<GapClosed> {
        // Also where no namespace has records: a gap there limits the promise as well.
        let gaps = gaps.filter(|partition| self.index_of(*partition).is_some());
        gaps.filter(|partition| self.is_closed(*partition, &replica.seen(*partition)))
            .map(|partition| GapClosed { partition, is_void: self.is_holder(partition) })
            .collect()
    }

    /// The partitions that this node holds and in which a gap may be declared void, among those that `has_gap`
    /// selects. It is for gaps that were closed while the node was not a replica yet.
    #[must_use]
    pub fn held_gaps_closed(
        &self,
        replica: &impl Replica,
        has_gap: impl Fn(PartitionId) -> bool,
    ) -> Vec<GapClosed> {
        let gaps = self.partitions().filter(|it| self.is_holder(*it) && has_gap(*it));
        self.held_closed_among(gaps, replica)
    }

    /// The same for these partitions, each of which this node holds.
    #[doc(hidden)]
    #[must_use]
    pub fn held_closed_among(
        &self,
        gaps: impl Iterator<Item = PartitionId>,
        replica: &impl Replica,
    ) -> Vec<GapClosed> {
        gaps.filter(|partition| self.is_closed(*partition, &replica.seen(*partition)))
            .filter(|partition| self.has_all(*partition, replica))
            .map(|partition| GapClosed { partition, is_void: true })
            .collect()
    }

    /// For a new replica that need not wait for the `removed` members: if all others have replied and it has reached
    /// their targets, the greatest of their clocks at the time of the reply.
    #[must_use]
    pub fn caught_up_without(
        &self,
        partition: PartitionId,
        removed: &[NodeId],
        replica: &impl Replica,
    ) -> Option<Timestamp> {
        let seen = self.is_holder(partition).then(|| replica.seen(partition))?;
        let mut others = self.others(partition).filter(|(node, _)| !removed.contains(node));
        others.try_fold(Timestamp::ZERO, |greatest, (_, peer)| {
            // Until a peer knows of the removal, it may fetch writes of the lost shard from those members.
            let is_informed = self.succession == super::Succession::None
                || peer.epoch >= self.shared.moves.generation;
            let is_reached =
                is_informed && peer.has_answered() && peer.is_target_reached(partition, &seen);
            let replied = peer.knows_us_since.filter(|_| is_reached)?;
            Some(greatest.max(replied))
        })
    }

    /// Whether this replica has seen all that any other has announced of the partition.
    #[must_use]
    pub fn has_all(&self, partition: PartitionId, replica: &impl Replica) -> bool {
        let seen = replica.seen(partition);
        let mut entries = self.others(partition).filter_map(|(_, p)| p.entries.get(&partition));
        entries.all(|entry| seen.covers(&entry.seen))
    }

    /// Whether this node, which is no longer a replica of the partition, may void a write that it has offered as one. Once
    /// the replicas have confirmed the present topology, no such offer can reach them. If they agree on the write, a void
    /// makes none of them skip it.
    #[doc(hidden)]
    #[must_use]
    pub fn may_void_offer(&self, partition: PartitionId, dot: Dot) -> bool {
        let has_confirmed = |node| {
            self.peer(node, partition).is_some_and(|it| it.epoch >= self.shared.moves.generation)
        };
        let all = |is_seen: bool| {
            self.announced(partition)
                .all(|(node, _, seen)| has_confirmed(node) && seen.contains(dot) == is_seen)
        };
        !self.is_holder(partition) && (all(true) || all(false))
    }

    fn is_closed(&self, partition: PartitionId, seen: &SeenSet) -> bool {
        if !self.others(partition).all(|(_, peer)| peer.has_answered()) {
            return false;
        }
        if self.is_holder(partition) {
            return self.is_own_among(partition, seen);
        }
        // A fallback replica does not fetch its own writes from others: each replica must have them.
        self.announced(partition).all(|(_, _, theirs)| {
            let mut kept = seen.clone();
            kept.union(theirs);
            self.is_own_among(partition, &kept)
        })
    }

    /// Whether these contain all own writes that any other node has announced.
    fn is_own_among(&self, partition: PartitionId, kept: &SeenSet) -> bool {
        let origin = origin_of(self.own);
        let mut entries = self.others(partition).filter_map(|(_, p)| p.entries.get(&partition));
        entries.all(|entry| kept.of(origin).covers(entry.seen.of(origin)))
    }

    /// Whether this node may coordinate a write in mode `siblings`. The write declares all earlier writes of
    /// the key by this node that are not in the state as replaced, so the node must know them: not while a
    /// gap may contain one, nor as a fallback replica that has dropped or lost some that others have.
    ///
    /// A replica has the writes that it once dropped: it dropped them when all replicas had them, and has since caught
    /// up with the replicas. So only a crash can have taken one.
    #[must_use]
    pub fn may_write_siblings(&self, partition: PartitionId, replica: &impl Replica) -> bool {
        let is_replica =
            self.is_holder(partition) && !self.shared.moves.here_from.contains_key(&partition);
        !replica.has_gap(partition)
            && (is_replica || self.is_own_among(partition, &replica.seen(partition)))
    }
}
