//! Merges data from other replicas: their records, their seen-sets, and the time of their clocks.
//!
//! Invariant: a dot is in the partition's seen-set exactly if its write, or one that replaced it,
//! was merged here or adopted as merged. So a record whose dot is seen is not merged again, and a
//! dot up to the partition's base that a key's state lacks is obsolete. This module does not know
//! about nodes: the cluster layer decides what is sent where.
//!
//! Plain records are appended blindly, like own writes: reads and compaction select the greatest
//! version. `ingest.rs` writes many of them at once. Key states are read, filled, merged, stripped
//! and appended.

use super::backlog::BacklogWait;
use super::read::Readable;
use super::{Merge, Shard};
use crate::disk::Disk;
use crate::log::{Control, Lsn};
use crate::model::causality::KeyState;
use crate::model::internal::Span;
use crate::model::{
    Dot, Kind, PartitionId, Record, RecordRef, SeenSet, Timestamp, Token, VersionVector,
    WallMicros, limits,
};
use crate::replicas::set_of;
use crate::runtime::Runtime;
use crate::{Error, Result};

/// The result of merging a received record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MergedIn {
    /// Its write was already merged: nothing was written.
    Duplicate,
    /// It is visible once the log's `visible` reaches this.
    Applied(Lsn),
}

impl<D: Disk, R: Runtime> Shard<D, R> {
    /// Merges a put or delete of another replica: one append, no read. The record keeps its dot and
    /// timestamp. For namespaces with last-write-wins.
    ///
    /// # Errors
    /// `Invalid` (sizes, kind), `ClockSkew` (a timestamp too far ahead of the clock), `Full`,
    /// `Busy`, `Poisoned`. State: unchanged.
    #[inline]
    pub fn merge_in(&self, record: &RecordRef<'_>, wall: WallMicros) -> Result<MergedIn> {
        if self.has_seen(record.token, record.dot) && !self.is_unknown(record.token) {
            return Ok(MergedIn::Duplicate);
        }
        self.merge_again(record, wall).map(MergedIn::Applied)
    }

    /// As [`Shard::merge_in`], but never merges a write that was seen, even in an unknown range. The record may be an old
    /// hint, whose tombstone is the missing record.
    ///
    /// # Errors
    /// As [`Shard::merge_in`].
    #[doc(hidden)]
    #[inline]
    pub fn merge_unseen(&self, record: &RecordRef<'_>, wall: WallMicros) -> Result<MergedIn> {
        if self.has_seen(record.token, record.dot) {
            return Ok(MergedIn::Duplicate);
        }
        self.merge_again(record, wall).map(MergedIn::Applied)
    }

    /// As [`Shard::merge_in`], even if the write was seen: for records that turned out to be
    /// missing.
    ///
    /// # Errors
    /// As [`Shard::merge_in`].
    #[inline]
    pub fn merge_again(&self, record: &RecordRef<'_>, wall: WallMicros) -> Result<Lsn> {
        self.merge_as(record.kind, record, wall)
    }

    /// As [`Shard::merge_again`], but a full disk or memory treats the record as one of `kind`. A
    /// linearizable key stores some deletes as short puts, which must be accepted like any delete.
    ///
    /// # Errors
    /// As [`Shard::merge_in`].
    pub fn merge_as(&self, kind: Kind, record: &RecordRef<'_>, wall: WallMicros) -> Result<Lsn> {
        check_single_write(record)?;
        self.admit(record.key, record.value.len(), kind == Kind::Put)?;
        self.clock_observe(record.timestamp, wall)?;
        let incarnation = self.state.incarnation_of(record.token);
        let lsn = self.append(&RecordRef { incarnation, ..*record }, false)?;
        self.note_own(record.token, [record.dot]);
        Ok(lsn)
    }

    /// Merges a complete key state of another replica, filled there, or a plain record, into the
    /// key's state. For namespaces that keep siblings.
    ///
    /// # Errors
    /// As [`Shard::merge_in`], and read errors. State: unchanged.
    pub async fn merge_in_state(&self, record: &RecordRef<'_>) -> Result<MergedIn> {
        let bad = |error| Error::Invalid { what: format!("invalid replicated record: {error}") };
        let theirs = KeyState::of_record(record).map_err(bad)?;
        let is_put = theirs.siblings().iter().any(|sibling| !sibling.is_delete);
        if self.has_write_backlog() {
            self.pause_for_backlog(&mut BacklogWait::default()).await;
        }
        self.admit(record.key, record.value.len(), is_put)?;
        let own_dots = theirs.siblings().iter().map(|it| (it.dot, it.timestamp));
        let dots: Vec<_> = own_dots.chain([(record.dot, record.timestamp)]).collect();
        let newest = dots.iter().map(|(_, stamp)| *stamp).max().unwrap_or_default();
        self.clock_observe(newest, self.state.runtime.wall())?;
        loop {
            let is_known = dots.iter().all(|(dot, _)| self.has_seen(record.token, *dot));
            if is_known && !self.is_unknown(record.token) {
                return Ok(MergedIn::Duplicate);
            }
            let current = self.get_settled(record.token, record.namespace, record.key).await?;
            let Some(current) = current else { continue };
            // No await from here on, so no other write can intervene.
            let base = self.base_of(record.token);
            let ours = self.state_of(current.as_ref(), &base)?;
            let merged = ours.merge(&theirs);
            let mut noted: Vec<Dot> = Vec::new();
            let mut lsn = None;
            if merged != ours || (current.is_none() && !merged.siblings().is_empty()) {
                noted.extend(merged.siblings().iter().map(|sibling| sibling.dot));
                let incarnation = self.state.incarnation_of(record.token);
                let like = RecordRef { incarnation, ..*record };
                let stored = self.stored(merged, &base, &like, current.as_ref());
                noted.push(stored.dot);
                lsn = Some(self.append(&stored.as_ref(), false)?);
            }
            self.note_own(record.token, dots.iter().map(|(dot, _)| *dot));
            // Writes that were already obsolete are not in the record.
            let rest = dots.iter().filter(|(dot, _)| !noted.contains(dot)).copied();
            let rest = set_of(rest.filter(|(dot, _)| !self.has_seen(record.token, *dot)));
            if !rest.is_empty() {
                lsn = Some(self.adopt_seen(self.partition_of(record.token), &rest)?);
            }
            return Ok(lsn.map_or(MergedIn::Duplicate, MergedIn::Applied));
        }
    }

    /// Merges a key state of another replica with the local one, both as stored: a value does not
    /// count as obsolete because the partition has seen it, since the record that replaced it may
    /// be the missing one. Unreadable local data is skipped. Returns `Duplicate` if nothing
    /// changes.
    ///
    /// # Errors
    /// As [`Shard::merge_in_state`].
    pub async fn merge_state_again(&self, record: &RecordRef<'_>) -> Result<MergedIn> {
        self.merge_stored_state(record, None).await
    }

    /// The same for a replica that had seen `sender`. If it lacks a write, that write may have replaced its values,
    /// which a stripped state does not show. The local state is then filled, unless a later one may be unreadable.
    ///
    /// # Errors
    /// As [`Shard::merge_in_state`].
    #[doc(hidden)]
    pub async fn restore_state(
        &self,
        record: &RecordRef<'_>,
        sender: &SeenSet,
    ) -> Result<MergedIn> {
        self.merge_stored_state(record, Some(sender)).await
    }

    async fn merge_stored_state(
        &self,
        record: &RecordRef<'_>,
        sender: Option<&SeenSet>,
    ) -> Result<MergedIn> {
        let bad = |error| Error::Invalid { what: format!("invalid replicated record: {error}") };
        let theirs = KeyState::of_record(record).map_err(bad)?;
        let is_put = theirs.siblings().iter().any(|sibling| !sibling.is_delete);
        self.admit(record.key, record.value.len(), is_put)?;
        let stamps = theirs.siblings().iter().map(|sibling| sibling.timestamp);
        let newest = stamps.chain([record.timestamp]).max().unwrap_or_default();
        self.clock_observe(newest, self.state.runtime.wall())?;
        loop {
            let (token, namespace, key) = (record.token, record.namespace, record.key);
            let read = || self.get_past_damage(token, namespace, key);
            let read = self.read_settled(token.for_key(namespace, key), namespace, read).await?;
            let Some(Readable { record: current, is_latest }) = read else { continue };
            // No await from here on, so no other write can intervene.
            let is_behind = |sender: &SeenSet| {
                !self.with_seen(self.partition_of(token), |own| sender.covers(own))
            };
            let base = self.base_of(token);
            let ours = match is_latest && sender.is_some_and(is_behind) {
                true => self.state_of(current.as_ref(), &base)?,
                false => self.state_of(current.as_ref(), &VersionVector::new())?,
            };
            let merged = ours.merge(&theirs);
            let is_same = merged.siblings() == ours.siblings() && !self.is_in_damaged_block(token);
            if is_same || (current.is_none() && merged.siblings().is_empty()) {
                return Ok(MergedIn::Duplicate);
            }
            return self
                .append_state(merged, &base, record, current.as_ref())
                .map(MergedIn::Applied);
        }
    }

    /// Stores a state in place of `current`, the readable record of the key of `like`.
    pub(super) fn append_state(
        &self,
        state: KeyState<'_>,
        base: &VersionVector,
        like: &RecordRef<'_>,
        current: Option<&Record>,
    ) -> Result<Lsn> {
        let noted: Vec<Dot> = state.siblings().iter().map(|sibling| sibling.dot).collect();
        let like = RecordRef { incarnation: self.state.incarnation_of(like.token), ..*like };
        let lsn = self.append(&self.stored(state, base, &like, current).as_ref(), false)?;
        self.note_own(like.token, noted);
        Ok(lsn)
    }

    /// For each origin, the dot up to which all writes of the token's partition have been merged
    /// here. Records whose read begins now are [filled](Shard::filled_by) with it.
    #[must_use]
    pub fn base(&self, token: Token) -> VersionVector {
        self.base_of(token)
    }

    /// Fills a record that was just read, so that it can be sent or returned.
    ///
    /// # Errors
    /// As [`Shard::filled_by`].
    pub fn filled(&self, record: &Record) -> Result<Record> {
        self.filled_by(record, &self.base_of(record.token))
    }

    /// Fills a stripped key state, so that the record can be sent or returned. `base` must be taken
    /// when the read begins. A later one may cover a write of the key that arrived in between: the
    /// state would claim to have seen it, and a replica that merges it would drop that write. An
    /// earlier one may lack entries that the state was stripped of since: a replica that merges it
    /// would keep replaced values.
    ///
    /// # Errors
    /// `Corrupt` when its value is not a key state.
    pub fn filled_by(&self, record: &Record, base: &VersionVector) -> Result<Record> {
        if record.kind != Kind::Siblings {
            return Ok(record.clone());
        }
        let state = self.state_of(Some(record), base)?;
        let filled = state.to_record(&record.as_ref());
        Ok(Record { timestamp: record.timestamp, dot: record.dot, ..filled })
    }

    /// Passes the seen-set of a partition to `show`: exactly the visible writes, and what was
    /// adopted. `show` must not call the shard.
    pub fn with_seen<T>(&self, partition: PartitionId, show: impl FnOnce(&SeenSet) -> T) -> T {
        let bits = self.partition_bits();
        show(&self.state.memory.borrow().replicas().of_part(partition, bits).seen)
    }

    /// The partition generation: how often it was dropped, plus one.
    #[must_use]
    pub fn incarnation(&self, partition: PartitionId) -> u32 {
        let bits = self.partition_bits();
        self.state.memory.borrow().replicas().of_part(partition, bits).incarnation
    }

    /// Counts everything in `seen` as merged here. The caller has merged every record of it that is
    /// still needed. Visible with the LSN.
    ///
    /// # Errors
    /// `Poisoned`, `Busy`, `Full`. State: unchanged.
    pub fn adopt_seen(&self, partition: PartitionId, seen: &SeenSet) -> Result<Lsn> {
        let mut bytes = Vec::new();
        seen.encode(&mut bytes);
        let own = self.state.identity.node;
        let last = seen.last(own);
        let incarnation = {
            let mut versions = self.state.versions.borrow_mut();
            versions.issue(partition, last);
            versions.incarnation(partition)
        };
        let control = Control::Seen { partition, incarnation, seen: &bytes };
        let lsn = self.state.log.append_control(control)?;
        self.state.control_at.set(lsn);
        Ok(lsn)
    }

    /// Declares that no own write from before this boot epoch, or before the partition was dropped,
    /// is missing any more: those not seen were never made, or are lost. Call it when the other
    /// replicas have returned what they had, or when there are none.
    ///
    /// # Errors
    /// As [`Shard::adopt_seen`].
    pub fn declare_own_void(&self, partition: PartitionId) -> Result<()> {
        let own = self.state.identity.node;
        let (end, stamp) = self.state.versions.borrow().void_end(partition);
        if self.with_seen(partition, |seen| seen.of(own).base() < end) {
            let mut void = SeenSet::new();
            void.void_up_to(own, end, stamp);
            let was_founded = self.is_founded(partition);
            let unseen = self.with_seen(partition, |seen| Span::lacked(seen, &void).last());
            let lsn = self.adopt_seen(partition, &void)?;
            if let Some(span) = unseen.filter(|span| span.last == end) {
                self.state.versions.borrow_mut().note_void(partition, span.first);
            }
            // The replica now reports that it is complete, and an operator may replace the next
            // disk. If a crash undid this record, the partition would then have lost its majority.
            if !was_founded {
                self.state.log.sync_soon(lsn);
            }
            if self
                .with_seen(partition, |seen| seen.of(own).first().is_none_or(|first| first > end))
            {
                self.state.versions.borrow_mut().note_unused(partition);
            }
        }
        Ok(())
    }

    /// Adds to what another replica has seen the own sequences that were skipped when this directory was
    /// created: it lacks no write there. Otherwise all records would be read to find that out.
    pub fn add_unused(&self, partition: PartitionId, seen: &mut SeenSet) {
        let versions = self.state.versions.borrow();
        if versions.is_unused(partition) {
            let (end, stamp) = versions.void_end(partition);
            seen.void_up_to(self.state.identity.node, end, stamp);
        }
    }

    /// Drops the partition: its records and its seen-set are discarded, also after any crash that
    /// this log record survives. Later writes belong to the next partition generation. Visible with
    /// the LSN.
    ///
    /// # Errors
    /// `Poisoned`, `Busy`, `Full`. State: unchanged.
    pub fn drop_partition(&self, partition: PartitionId) -> Result<Lsn> {
        let mut versions = self.state.versions.borrow_mut();
        let incarnation = versions.incarnation(partition);
        let next = incarnation
            .checked_add(1)
            .ok_or(Error::Busy { what: "the partition was dropped too often" })?;
        let lsn =
            self.state.log.append_control(Control::DropPartition { partition, incarnation })?;
        versions.begin(partition, next);
        drop(versions);
        self.state.dropped_at.set(lsn);
        self.state.gaps.borrow_mut().insert(partition);
        self.state.keep.forget(partition);
        Ok(lsn)
    }

    /// Declares that every write at or below `floor` that will ever exist in this partition, on any
    /// node, is merged here: its tombstones and expired records may be purged once what is visible
    /// now is in tables. No effect for a shard that was opened without replicas: it may purge them
    /// at once.
    pub fn set_purge_floor(&self, partition: PartitionId, floor: Timestamp) {
        let released = self.state.tables.current().layout().released;
        self.state.keep.set_floor(partition, floor, self.state.log.visible(), released);
    }

    /// The newest timestamp of a tombstone or expired value that this replica may have purged from the token's
    /// partition. It is never above the purge floor, and zero without replicas.
    #[doc(hidden)]
    #[must_use]
    pub fn purged_up_to(&self, token: Token) -> Timestamp {
        self.state.keep.purged_up_to(token, self.floor())
    }

    /// Declares that every replica of the partition has merged these writes: deleted key states
    /// among them may be purged.
    pub fn set_stable(&self, partition: PartitionId, stable: VersionVector) {
        self.state.keep.set_stable(partition, stable);
    }

    /// Advances the clock to another clock's timestamp: later own writes are above it.
    ///
    /// # Errors
    /// `ClockSkew` when it is too far ahead. State: unchanged.
    pub fn clock_observe(&self, stamp: Timestamp, wall: WallMicros) -> Result<()> {
        let clock = &mut self.state.versions.borrow_mut().clock;
        Ok(clock.observe(stamp, wall, limits::CLOCK_OFFSET_MAX_US)?)
    }

    /// Advances the clock to a timestamp however far ahead it is: it was issued in the cluster,
    /// whose clocks are correct again.
    pub fn clock_follow(&self, stamp: Timestamp) {
        self.state.versions.borrow_mut().clock.follow(stamp);
    }

    /// The reference time for checking received timestamps: later than `wall` only if own
    /// timestamps run far ahead of it.
    #[must_use]
    pub fn clock_horizon(&self, wall: WallMicros) -> WallMicros {
        self.state.versions.borrow().clock.horizon(wall, limits::CLOCK_OFFSET_MAX_US)
    }

    /// A timestamp below that of every own write from now on, including those after a crash: it
    /// lags behind the clock while the log is writing a later ceiling.
    #[must_use]
    pub fn clock_now(&self, wall: WallMicros) -> Timestamp {
        let state = &*self.state;
        let wall = state.runtime.stamping(wall);
        let mut versions = state.versions.borrow_mut();
        let now = versions.clock.tick(wall);
        // If the log does not accept the reservation, it is requested again later.
        let _ = state.reserve(&mut versions, now, 0, wall);
        state.held_back(now.min(versions.durable_ceilings().0))
    }

    /// Whether this write has been merged into the token's partition here.
    #[inline]
    #[must_use]
    pub fn has_seen(&self, token: Token, dot: Dot) -> bool {
        self.state.memory.borrow().replicas().has_seen(token, dot)
    }

    /// Marks the sequences of own writes that other replicas return as used.
    pub(super) fn note_own(&self, token: Token, dots: impl IntoIterator<Item = Dot>) {
        let own = self.state.identity.node;
        for dot in dots.into_iter().filter(|dot| dot.origin == own) {
            self.issue(token, dot);
        }
    }

    /// Merges a received record by the merge mode of its namespace.
    ///
    /// # Errors
    /// As [`Shard::merge_in`] and [`Shard::merge_in_state`].
    pub async fn merge_in_by(
        &self,
        merge: Merge,
        record: &RecordRef<'_>,
        wall: WallMicros,
    ) -> Result<MergedIn> {
        if merge == Merge::LastWriteWins && record.kind != Kind::Siblings {
            return self.merge_in(record, wall);
        }
        self.merge_in_state(record).await
    }
}

/// Refuses a received record that is not a put or delete of a valid size.
#[inline]
pub(super) fn check_single_write(record: &RecordRef<'_>) -> Result<()> {
    #[cold]
    fn too_large(size: usize) -> Error {
        Error::Invalid { what: format!("a value of {size} bytes exceeds the maximum size") }
    }
    if record.kind == Kind::Siblings || record.dot.sequence == 0 {
        return Err(Error::Invalid { what: "expected the record of a single write".to_owned() });
    }
    if record.value.len() > limits::VALUE_SIZE_CEILING {
        return Err(too_large(record.value.len()));
    }
    Ok(())
}
