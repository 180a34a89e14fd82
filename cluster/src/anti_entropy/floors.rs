//! Purge floors: up to which timestamp a replica has everything, and all replicas have.
//!
//! Invariant: a bound that was true stays true, so bounds only rise. All writes stamped at or below a
//! partition's purge floor are on the disk of every replica; no older write can arrive any more, so a
//! tombstone at or below it has nothing left to hide.

use annulus_engine::model::seen::SeenSet;
use annulus_engine::model::{Dot, Instant, PartitionId, Timestamp, VersionVector, prefetch};

use super::{Known, Peer, Replica, Tracking, origin_of};
use crate::member::NodeId;

/// Floors that are computed between two polls.
const FLOORS_AT_ONCE: usize = 64;

/// What may be purged from a partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Floor {
    /// The partition.
    pub partition: PartitionId,
    /// Tombstones and expired values stamped at or below it may be purged. Sufficient for every kind of
    /// record, key states as well.
    pub purge: Timestamp,
    /// Every replica has seen all these writes. A key state all of whose siblings are tombstones may also be
    /// purged if all its dots and its *stripped* vector are below this: what the stripping removed is in this
    /// replica's own base.
    pub stable: VersionVector,
}

impl Tracking {
    /// The timestamp up to which a replica that has `seen` has all writes of an origin, and whether it has all
    /// that the origin has announced.
    fn bound(
        partition: PartitionId,
        seen: &SeenSet,
        node: NodeId,
        peer: &Peer,
    ) -> (Timestamp, bool) {
        let origin = origin_of(node);
        let here = seen.of(origin);
        let lacked_after = peer.entries.get(&partition).and_then(|e| here.lacks(e.seen.of(origin)));
        // All that it announced is here, up to the first missing write; and it has announced all that is
        // stamped up to the promise.
        let promised = peer.promise.min(lacked_after.unwrap_or(Timestamp::MAX));
        (promised.max(here.base_stamp()), lacked_after.is_none())
    }

    /// The timestamp up to which a replica that has `seen` has every write of every member.
    pub(super) fn completeness(
        &self,
        partition: PartitionId,
        seen: &SeenSet,
        promise: Timestamp,
    ) -> Timestamp {
        let of_members = self.bound_of_members(&[], partition, seen);
        of_members.min(promise).min(self.bound_of_removed(partition, |theirs| seen.lacks(theirs)))
    }

    /// The timestamp up to which a replica that has `seen` has every write of the other members, except the `missing` ones.
    pub(super) fn bound_of_members(
        &self,
        missing: &[NodeId],
        partition: PartitionId,
        seen: &SeenSet,
    ) -> Timestamp {
        let since = match self.local(partition) {
            Some(local) if local.holders.contains(&self.own) => local.held_since,
            _ => 0,
        };
        let origins = self.others(partition).filter(|(node, _)| !missing.contains(node));
        let bounds =
            origins.map(|(node, peer)| match self.does_promise_hold(peer, partition, since) {
                true => Tracking::bound(partition, seen, node, peer).0,
                false => Timestamp::ZERO,
            });
        bounds.fold(Timestamp::MAX, Timestamp::min)
    }

    /// The timestamp up to which a replica has all writes of removed members. They send none since all members have
    /// confirmed the removal; what members have of theirs was announced by then. `lacks` is [`SeenSet::lacks`] of the
    /// replica, at least for those origins.
    pub(super) fn bound_of_removed(
        &self,
        partition: PartitionId,
        lacks: impl Fn(&SeenSet) -> Option<Timestamp>,
    ) -> Timestamp {
        let removed_at = self.shared.moves.removed_at;
        if removed_at == 0 {
            return Timestamp::MAX;
        }
        let bound = |peer: &Peer| {
            if peer.epoch < removed_at {
                return Timestamp::ZERO;
            }
            let lacked = peer.entries.get(&partition).and_then(|entry| lacks(&entry.seen));
            lacked.unwrap_or(Timestamp::MAX)
        };
        let bounds = self.others(partition).map(|(_, peer)| bound(peer));
        bounds.fold(Timestamp::MAX, Timestamp::min)
    }

    /// Every write that a replica coordinated and stamped at or below this is here: every one acknowledged
    /// with PW >= 1. For the reply to a read.
    #[inline]
    #[must_use]
    pub fn as_of(&self, partition: PartitionId, replica: &impl Replica) -> Timestamp {
        let Some(at) = self.index_of(partition) else { return Timestamp::ZERO };
        let known = match self.known[at].get() {
            known if known.received == self.received => known,
            _ => self.find_known(at, partition, replica),
        };
        known.others.min(self.own_promise(replica)).max(known.complete)
    }

    /// Prefetches what [`Tracking::as_of`] reads.
    #[inline]
    pub fn prefetch(&self, partition: PartitionId) {
        if let Some(at) = self.index_of(partition) {
            prefetch::value(&self.known[at]);
        }
    }

    /// A replica computes it once for all messages received, since it stays true; the hints of a fallback
    /// replica may be dropped. Most messages only bring a new promise, and then the sets of writes, each a few
    /// cache misses away, are not compared again.
    fn find_known(&self, at: usize, partition: PartitionId, replica: &impl Replica) -> Known {
        let before = self.known[at].get();
        let (others, lacks_nothing) = if before.lacks_nothing && before.received >= self.known_since
        {
            let promise = |peer: Option<&Peer>| peer.map_or(Timestamp::ZERO, |peer| peer.promise);
            let promises = self.origins(at, partition).map(|(_, peer)| promise(peer));
            (promises.fold(Timestamp::MAX, Timestamp::min).max(before.others), true)
        } else {
            self.compare_with_origins(at, partition, &replica.seen(partition))
        };
        let complete = self.locals[at].complete;
        let known = Known { received: self.received, others, complete, lacks_nothing };
        if self.is_held[at] {
            self.known[at].set(known);
        }
        known
    }

    /// The other nodes whose writes `as_of` waits for: the replicas; after a change of members all nodes, because a
    /// former replica may have acknowledged writes that the current ones do not know.
    fn origins(
        &self,
        at: usize,
        partition: PartitionId,
    ) -> impl Iterator<Item = (NodeId, Option<&Peer>)> {
        let have_changed = self.shared.moves.have_changed();
        let members = have_changed.then(|| self.shared.members.keys());
        let replicas = (!have_changed).then(|| &self.locals[at].holders);
        let nodes = members.into_iter().flatten().chain(replicas.into_iter().flatten());
        nodes
            .filter(|node| **node != self.own)
            .map(move |node| (*node, self.peer(*node, partition)))
    }

    /// The timestamp up to which a replica that has `seen` has all writes of these nodes, and whether nothing but
    /// their promises holds it back.
    pub(super) fn compare_with_origins(
        &self,
        at: usize,
        partition: PartitionId,
        seen: &SeenSet,
    ) -> (Timestamp, bool) {
        let have_changed = self.shared.moves.have_changed();
        let since = if have_changed && self.is_held[at] { self.locals[at].held_since } else { 0 };
        let removed = match have_changed {
            true => self.bound_of_removed(partition, |theirs| seen.lacks(theirs)),
            false => Timestamp::MAX,
        };
        let (mut bound, mut lacks_nothing) = (removed, removed == Timestamp::MAX);
        for (node, peer) in self.origins(at, partition) {
            let Some(peer) = peer.filter(|peer| self.does_promise_hold(peer, partition, since))
            else {
                return (Timestamp::ZERO, false);
            };
            let (of_node, is_all) = Tracking::bound(partition, seen, node, peer);
            (bound, lacks_nothing) = (bound.min(of_node), lacks_nothing && is_all);
        }
        (bound, lacks_nothing)
    }

    /// Every write of any node, including fallback replicas, stamped at or below this is here. For the reply
    /// to a read where PW may be 0.
    #[must_use]
    pub fn complete(&self, partition: PartitionId, replica: &impl Replica) -> Timestamp {
        let Some(local) = self.local(partition) else { return Timestamp::ZERO };
        let (seen, promise) = (replica.seen(partition), self.own_promise(replica));
        self.completeness(partition, &seen, promise).max(local.complete)
    }

    /// Timestamp up to which every replica has announced to be complete. A fallback replica purges nothing.
    #[must_use]
    pub fn purge_floor(&self, partition: PartitionId) -> Timestamp {
        if !self.is_holder(partition) {
            return Timestamp::ZERO;
        }
        self.announced(partition).map(|(_, complete, _)| complete).min().unwrap_or_default()
    }

    /// The writes that every replica has announced as seen, without a gap.
    #[must_use]
    pub fn stable(&self, partition: PartitionId) -> VersionVector {
        if !self.is_holder(partition) {
            return VersionVector::new();
        }
        let sets: Vec<&SeenSet> = self.announced(partition).map(|(_, _, seen)| seen).collect();
        let Some((first, others)) = sets.split_first() else { return VersionVector::new() };
        let least = |dot: Dot| {
            let bases = others.iter().map(|seen| seen.of(dot.origin).base());
            Dot { sequence: bases.fold(dot.sequence, u64::min), ..dot }
        };
        first.base().iter().map(least).collect()
    }

    /// Floors of partitions that have changed, some of them if there are many. When all are reported it
    /// pauses for [`Options::floors_every`](super::Options): only disk space waits for them.
    pub fn take_floors(&mut self, now: Instant) -> Vec<Floor> {
        let rested = self.floors_at.map_or(u64::MAX, |at| now.nanos_since(at));
        if rested < self.floors_pause() {
            return Vec::new();
        }
        let moved: Vec<_> = (0..FLOORS_AT_ONCE).map_while(|_| self.moved.pop_first()).collect();
        self.floors_at = self.moved.is_empty().then_some(now);
        let floor = |partition| Floor {
            partition,
            purge: self.purge_floor(partition),
            stable: self.stable(partition),
        };
        moved.into_iter().map(floor).collect()
    }

    /// The announcement of each replica, including this node; an empty set if there is none.
    pub(super) fn announced(
        &self,
        partition: PartitionId,
    ) -> impl Iterator<Item = (NodeId, Timestamp, &SeenSet)> {
        let holders = self.local(partition).map_or(&[][..], |local| &local.holders[..]);
        holders.iter().map(move |node| {
            if *node == self.own {
                let announced = &self.local(partition).expect("it has holders").announced;
                return (*node, announced.complete, &*announced.seen);
            }
            match self.entry(*node, partition) {
                Some(entry) => (*node, entry.complete, &*entry.seen),
                None => (*node, Timestamp::ZERO, &NOTHING),
            }
        })
    }
}

/// The set of a replica that has announced nothing.
static NOTHING: SeenSet = SeenSet::new();
