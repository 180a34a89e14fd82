//! Versions that are issued before their write: a proposer needs the timestamp, which is its
//! ballot, before it knows what it will write, or whether it will.
//!
//! Invariant: timestamps and sequences of an origin increase together, as those of plain writes do,
//! because both are drawn in one step. Each version ends as a write or is voided, and until that is
//! visible, no promise of this shard ("no own write at or below this timestamp is missing") covers
//! its timestamp. If the log does not accept a void, it is retried later. Other replicas may have the
//! write of an undecided version, so a shard that closes with one leaves a gap, as a crash does.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::{Shard, ShardState};
use crate::disk::Disk;
use crate::log::Lsn;
use crate::model::{
    Dot, Kind, NamespaceId, PartitionId, Record, RecordRef, Timestamp, Token, WallMicros,
};
use crate::replicas::set_of;
use crate::runtime::Runtime;
use crate::{Error, Result};

/// The list of versions gives back its memory beyond this many entries when it becomes empty.
const CAPACITY_KEPT: usize = 4096;

#[derive(Clone, Copy, Debug)]
enum ReservationState {
    /// Undecided.
    Open(Token, Dot),
    /// To be voided, in the partition of this token.
    Void(Token, Dot),
    /// Ends with this log record.
    Ends(Lsn),
    /// The first timestamp of a span, which ends with the next version in the list.
    Span,
}

/// The reserved versions of this shard that are undecided.
#[derive(Debug, Default)]
pub(crate) struct Reserved {
    /// Sorted by timestamp, which is the order in which they are drawn.
    versions: VecDeque<(Timestamp, ReservationState)>,
    /// Those that may stay undecided for long. They hold back the shard's promise, but not its clock.
    parked: BTreeMap<Timestamp, ReservationState>,
    /// The versions whose void is not in the log yet.
    late: BTreeSet<Timestamp>,
    /// Undecided versions at the time of a split, and the half that will not get them.
    elsewhere: Vec<(PartitionId, Timestamp, Dot)>,
}

impl Reserved {
    /// The smallest timestamp of an undecided version.
    #[inline]
    pub(super) fn oldest(&mut self, visible: Lsn) -> Option<Timestamp> {
        while let Some((stamp, state)) = self.versions.front() {
            let state =
                if matches!(state, ReservationState::Span) { &self.versions[1].1 } else { state };
            if !matches!(state, ReservationState::Ends(lsn) if *lsn <= visible) {
                return Some(*stamp);
            }
            self.versions.pop_front();
        }
        if self.versions.capacity() > CAPACITY_KEPT {
            self.versions.shrink_to(CAPACITY_KEPT);
        }
        None
    }

    /// The same among the parked versions.
    #[inline]
    fn oldest_parked(&mut self, visible: Lsn) -> Option<Timestamp> {
        if self.parked.is_empty() {
            return None;
        }
        self.parked.retain(|_, it| !matches!(it, ReservationState::Ends(lsn) if *lsn <= visible));
        self.parked.keys().next().copied()
    }

    fn park(&mut self, stamp: Timestamp) {
        // Otherwise it was drawn before the shard was reopened.
        if let Ok(at) = self.position(stamp) {
            self.parked.extend(self.versions.remove(at));
        }
    }

    fn all(&self) -> impl Iterator<Item = (Timestamp, ReservationState)> {
        self.versions.iter().copied().chain(self.parked.iter().map(|(stamp, it)| (*stamp, *it)))
    }

    fn set(&mut self, stamp: Timestamp, state: ReservationState) {
        if matches!(state, ReservationState::Void(..)) {
            self.late.insert(stamp);
        } else if !self.late.is_empty() {
            self.late.remove(&stamp);
        }
        if let Some(parked) = self.parked.get_mut(&stamp) {
            *parked = state;
            return;
        }
        if self.versions.back().is_none_or(|(last, _)| *last < stamp) {
            return self.versions.push_back((stamp, state));
        }
        match self.position(stamp) {
            Ok(at) => self.versions[at].1 = state,
            // It was drawn before the shard was reopened.
            Err(at) => self.versions.insert(at, (stamp, state)),
        }
    }

    fn position(&self, stamp: Timestamp) -> std::result::Result<usize, usize> {
        self.versions.binary_search_by_key(&stamp, |(stamp, _)| *stamp)
    }

    /// Whether a version has ended neither as a write nor as a void.
    pub(super) fn has_open(&self) -> bool {
        self.all().any(|(_, state)| matches!(state, ReservationState::Open(..)))
    }

    /// The oldest version whose void is not in the log yet.
    fn first_late(&self) -> Option<(Timestamp, Token, Dot)> {
        let stamp = *self.late.first()?;
        let listed = || Some(&self.versions[self.position(stamp).ok()?].1);
        match self.parked.get(&stamp).or_else(listed) {
            Some(&ReservationState::Void(token, dot)) => Some((stamp, token, dot)),
            _ => unreachable!("a version is late only while it is to be voided"),
        }
    }

    /// Splits each partition, on a ring that has `2^bits` afterwards: an undecided version belongs
    /// to one half.
    pub(super) fn split(&mut self, bits: u32) {
        let known = std::mem::take(&mut self.elsewhere);
        let known = known
            .into_iter()
            .flat_map(|(whole, stamp, dot)| whole.parts(1).map(move |part| (part, stamp, dot)));
        let out = self.all().filter_map(|(stamp, fate)| match fate {
            ReservationState::Open(token, dot) | ReservationState::Void(token, dot) => {
                Some((PartitionId(token.partition(bits).0 ^ 1), stamp, dot))
            }
            ReservationState::Ends(_) | ReservationState::Span => None,
        });
        self.elsewhere = known.chain(out).collect();
    }
}

impl<D: Disk, R: Runtime> ShardState<D, R> {
    /// Limits a timestamp to below those of all undecided versions that are not parked.
    pub(super) fn held_back(&self, stamp: Timestamp) -> Timestamp {
        match self.reserved.borrow_mut().oldest(self.log.visible()) {
            Some(oldest) => stamp.min(Timestamp(oldest.0 - 1)),
            None => stamp,
        }
    }
}

impl<D: Disk, R: Runtime> Shard<D, R> {
    /// Reserves the version of a write of this token that may follow: it ends with
    /// [`Shard::apply_reserved`] or [`Shard::void_reserved`]. The timestamp may be sent to other
    /// nodes once [`Shard::ceiling_above`] allows it.
    ///
    /// # Errors
    /// `Busy`, `Full`, `Poisoned`. State: unchanged.
    pub fn reserve_version(&self, token: Token, wall: WallMicros) -> Result<(Timestamp, Dot)> {
        self.state.handover.admit_version()?;
        self.void_late();
        let wall = self.state.runtime.stamping(wall);
        let mut versions = self.state.versions.borrow_mut();
        let stamp = versions.clock.tick(wall);
        let partition = self.partition_of(token);
        let sequence = versions.next_sequence(partition);
        self.state.reserve(&mut versions, stamp, sequence, wall)?;
        if sequence > versions.durable_ceilings().1 {
            return Err(Error::Busy { what: "waiting for write sequence numbers to be reserved" });
        }
        versions.issue(partition, sequence);
        drop(versions);
        let dot = Dot { origin: self.state.identity.node, sequence };
        let mut reserved = self.state.reserved.borrow_mut();
        // Removing the versions that have ended keeps the searches short.
        reserved.oldest(self.state.log.visible());
        reserved.set(stamp, ReservationState::Open(token, dot));
        Ok((stamp, dot))
    }

    /// As [`Shard::reserve_version`], and also reserves the `count` timestamps below that version, for writes that its
    /// record replaces at once.
    ///
    /// # Errors
    /// As [`Shard::reserve_version`].
    #[doc(hidden)]
    pub fn reserve_span(
        &self,
        token: Token,
        count: u16,
        wall: WallMicros,
    ) -> Result<(Timestamp, Dot)> {
        assert!(count > 0, "a span begins below its version");
        let skipped = Timestamp(self.clock_last().0 + u64::from(count));
        self.clock_observe(skipped, skipped.wall())?;
        let version = self.reserve_version(token, wall)?;
        let versions = &mut self.state.reserved.borrow_mut().versions;
        let first = Timestamp(version.0.0 - u64::from(count));
        versions.insert(versions.len() - 1, (first, ReservationState::Span));
        Ok(version)
    }

    /// Appends the write of a reserved version to the log.
    ///
    /// # Errors
    /// As [`Shard::merge_again`]. State: unchanged, the version is still reserved.
    pub fn apply_reserved(&self, record: &RecordRef<'_>, wall: WallMicros) -> Result<Lsn> {
        self.apply_reserved_as(record.kind, record, wall)
    }

    /// As [`Shard::apply_reserved`], with the `kind` of [`Shard::merge_as`].
    ///
    /// # Errors
    /// As [`Shard::apply_reserved`].
    pub fn apply_reserved_as(
        &self,
        kind: Kind,
        record: &RecordRef<'_>,
        wall: WallMicros,
    ) -> Result<Lsn> {
        let lsn = self.merge_as(kind, record, wall)?;
        self.state.reserved.borrow_mut().set(record.timestamp, ReservationState::Ends(lsn));
        Ok(lsn)
    }

    /// Declares that other replicas may have the write of a [reserved version](Shard::reserve_version), which this shard
    /// will not append. Until it is voided, [`Shard::clock_now`] passes it, but [`Shard::complete_up_to`] does not.
    #[doc(hidden)]
    pub fn park_reserved(&self, stamp: Timestamp) {
        self.state.reserved.borrow_mut().park(stamp);
    }

    /// `Some` while a version is parked: a timestamp below all such versions.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn parked_after(&self) -> Option<Timestamp> {
        let oldest = self.state.reserved.borrow_mut().oldest_parked(self.state.log.visible());
        oldest.map(|it| Timestamp(it.0 - 1))
    }

    /// Declares that no write has this version: immediately, or as soon as the log accepts it.
    pub fn void_reserved(&self, token: Token, (stamp, dot): (Timestamp, Dot)) {
        self.state.reserved.borrow_mut().set(stamp, ReservationState::Void(token, dot));
        self.void_late();
    }

    pub(super) fn void_late(&self) {
        let elsewhere = || self.state.reserved.borrow().elsewhere.first().copied();
        while let Some((partition, stamp, dot)) = elsewhere() {
            let Ok(_) = self.adopt_seen(partition, &set_of([(dot, stamp)])) else { return };
            self.state.reserved.borrow_mut().elsewhere.remove(0);
        }
        let late = || self.state.reserved.borrow().first_late();
        while let Some((stamp, token, dot)) = late() {
            let partition = self.partition_of(token);
            let Ok(lsn) = self.adopt_seen(partition, &set_of([(dot, stamp)])) else { return };
            self.state.reserved.borrow_mut().set(stamp, ReservationState::Ends(lsn));
        }
    }

    /// Logs a ceiling at or above this timestamp, so that after any crash [`Shard::floor`] is not
    /// below it. Returns `None` if one is durable already, otherwise the LSN up to which the log
    /// must become durable.
    ///
    /// # Errors
    /// `ClockSkew` when the timestamp is too far ahead of the clock; `Busy`, `Full`, `Poisoned`.
    pub fn ceiling_above(&self, stamp: Timestamp, wall: WallMicros) -> Result<Option<Lsn>> {
        self.clock_observe(stamp, wall)?;
        let wall = self.state.runtime.stamping(wall);
        let mut versions = self.state.versions.borrow_mut();
        self.state.reserve(&mut versions, stamp, 0, wall)?;
        if versions.durable_ceilings().0 >= stamp {
            return Ok(None);
        }
        Ok(Some(self.state.ceiling_at.get()))
    }

    /// As [`Shard::ceiling_above`], if the timestamp is only sent with a record that is appended
    /// next: the ceiling is durable before that record. The clock does not advance to the
    /// timestamp.
    ///
    /// # Errors
    /// `Busy`, `Full`, `Poisoned`.
    pub fn ceiling_before(&self, stamp: Timestamp, wall: WallMicros) -> Result<()> {
        let wall = self.state.runtime.stamping(wall);
        let mut versions = self.state.versions.borrow_mut();
        self.state.reserve(&mut versions, stamp, 0, wall).map(drop)
    }

    /// Waits until the log is durable up to this record.
    ///
    /// # Errors
    /// `Poisoned`.
    pub async fn wait_durable(&self, lsn: Lsn) -> Result<()> {
        self.state.log.wait_durable(lsn).await
    }

    /// Every timestamp that an earlier boot epoch of this shard issued, stored, or requested a
    /// ceiling for is at or below this one.
    #[must_use]
    pub fn floor(&self) -> Timestamp {
        self.state.versions.borrow().void_end(PartitionId(0)).1
    }

    /// Whether a write of the token is in the log and not yet visible.
    #[must_use]
    pub fn is_settling(&self, token: Token) -> bool {
        self.unsettled(token, None).is_some()
    }

    /// The same for one namespace. Equal keys of several namespaces can have the same token.
    #[doc(hidden)]
    #[must_use]
    pub fn is_settling_in(&self, token: Token, namespace: NamespaceId) -> bool {
        self.unsettled(token, Some(namespace)).is_some()
    }

    /// The record of a key, including every write that the log had accepted before this returns.
    ///
    /// # Errors
    /// Read errors.
    pub async fn get_taken(
        &self,
        token: Token,
        namespace: NamespaceId,
        key: &[u8],
    ) -> Result<Option<Record>> {
        loop {
            if let Some(found) = self.get_settled(token, namespace, key).await? {
                return Ok(found);
            }
        }
    }

    /// Whether this replica of the partition is complete: false if the data directory replaced a
    /// lost one and has not caught up. Such a directory starts with a gap in every partition;
    /// [`Shard::declare_own_void`] or [`Shard::forget_gap`] closes it when everything that other
    /// replicas have is here. Later gaps, after crashes, do not affect durable data, and are
    /// recognized by what was declared void earlier. A partition that was moved away leaves no gap:
    /// it may return.
    #[must_use]
    pub fn is_founded(&self, partition: PartitionId) -> bool {
        if self.state.gaps.borrow().is_empty() {
            debug_assert!(!self.has_gap(partition), "every gap is listed");
            return true;
        }
        let first =
            crate::shard::recover::first_sequence(&self.state.identity, &self.state.options);
        !self.has_gap(partition)
            || self.with_seen(partition, |seen| seen.of(self.state.identity.node).base() >= first)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn promises_wait_for_reserved_versions_in_any_order() {
        let mut reserved = Reserved::default();
        for stamp in [5, 7, 9] {
            reserved.set(Timestamp(stamp), ReservationState::Open(Token::MIN, Dot::default()));
        }
        reserved.set(Timestamp(7), ReservationState::Ends(Lsn(1)));
        assert_eq!(reserved.oldest(Lsn(1)), Some(Timestamp(5)));
        reserved.set(Timestamp(5), ReservationState::Ends(Lsn(2)));
        assert_eq!(reserved.oldest(Lsn(1)), Some(Timestamp(5)));
        assert_eq!(reserved.oldest(Lsn(2)), Some(Timestamp(9)));
    }

    #[test]
    fn parked_version_lets_later_ones_leave_the_list_and_ends_with_its_void() {
        let (mut reserved, token, dot) = (Reserved::default(), Token::MIN, Dot::default());
        reserved.set(Timestamp(5), ReservationState::Open(token, dot));
        reserved.set(Timestamp(7), ReservationState::Ends(Lsn(1)));
        reserved.park(Timestamp(5));
        assert_eq!((reserved.oldest(Lsn(1)), reserved.versions.len()), (None, 0));
        assert!(reserved.has_open());
        reserved.set(Timestamp(5), ReservationState::Void(token, dot));
        assert_eq!(reserved.first_late(), Some((Timestamp(5), token, dot)));
        reserved.set(Timestamp(5), ReservationState::Ends(Lsn(2)));
        assert_eq!([1, 2].map(|it| reserved.oldest_parked(Lsn(it))), [Some(Timestamp(5)), None]);
    }

    #[test]
    fn voids_are_retried_oldest_first_until_they_are_logged() {
        let mut reserved = Reserved::default();
        let (token, dot) = (Token::MIN, Dot::default());
        for stamp in [5, 7, 9] {
            reserved.set(Timestamp(stamp), ReservationState::Open(token, dot));
        }
        assert_eq!(reserved.first_late(), None);
        // An earlier instance of the shard has drawn version 3.
        for stamp in [9, 3] {
            reserved.set(Timestamp(stamp), ReservationState::Void(token, dot));
        }
        assert_eq!(reserved.oldest(Lsn(0)), Some(Timestamp(3)));
        for stamp in [3, 9] {
            assert_eq!(reserved.first_late(), Some((Timestamp(stamp), token, dot)));
            reserved.set(Timestamp(stamp), ReservationState::Ends(Lsn(1)));
        }
        assert_eq!((reserved.first_late(), reserved.oldest(Lsn(1))), (None, Some(Timestamp(5))));
    }
}
