//! The write path below the shard server: timestamp, condition, log. The log's sink updates memory.
//!
//! Invariant: a write for which [`Shard::apply`] returned an LSN takes effect exactly once, in LSN
//! order, when the log makes it visible; a refused write never takes effect.
//!
//! A blind write is one append. A write that depends on the key's state (a condition, siblings)
//! reads first; it is then appended only if the token was not written in between, otherwise it
//! reads again. The loop terminates because each iteration means that another write succeeded.

use super::Shard;
use super::backlog::BacklogWait;
use super::read::Probe;
use super::replicate::check_single_write;
use crate::disk::Disk;
use crate::log::Lsn;
use crate::model::causality::{InvalidState, KeyState, Sibling};
use crate::model::{
    Context, Dot, Kind, NamespaceId, OriginId, Record, RecordRef, Timestamp, Token, Value,
    VersionVector, WallMicros, limits,
};
use crate::options::{Durability, Options};
use crate::runtime::Runtime;
use crate::{Error, Result};

/// How a namespace resolves concurrent writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Merge {
    /// The greatest version wins.
    LastWriteWins,
    /// Concurrent values are kept as siblings.
    Siblings,
}

/// The condition of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// Nothing.
    None,
    /// The key has no live value.
    Absent,
    /// The key's live value has this version.
    Version(Timestamp, Dot),
}

/// A put or delete.
#[derive(Clone, Copy, Debug)]
pub struct Mutation<'a> {
    /// Hash of the key.
    pub token: Token,
    /// Namespace of the key.
    pub namespace: NamespaceId,
    /// How the namespace resolves concurrent writes.
    pub merge: Merge,
    /// 1 to `KEY_SIZE_MAX` bytes.
    pub key: &'a [u8],
    /// The value, or `None` to delete.
    pub value: Option<Value<'a>>,
    /// Expiry time in milliseconds since 2024-01-01; 0 is never.
    pub expiry_ms: u64,
    /// The context of the client's last read.
    pub context: Option<&'a Context>,
    /// The condition of the write.
    pub condition: Condition,
}

/// A write that was appended to the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Applied {
    /// Its LSN: visible, and in `sync` mode durable, once the log's `visible` reaches it.
    pub lsn: Lsn,
    /// Its timestamp.
    pub timestamp: Timestamp,
    /// Its dot.
    pub dot: Dot,
}

/// The result of a conditional write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Appended to the log.
    Applied(Applied),
    /// The condition is false; nothing was written. The version found, if the key is live.
    ConditionFalse(Option<(Timestamp, Dot)>),
}

impl<D: Disk, R: Runtime> Shard<D, R> {
    /// Whether the mutation requires [`Shard::apply_after_read`].
    #[must_use]
    pub fn needs_read(mutation: &Mutation<'_>) -> bool {
        mutation.merge == Merge::Siblings || mutation.condition != Condition::None
    }

    /// Appends a blind write to the log, without a read.
    ///
    /// # Errors
    /// `Invalid` (sizes), `ClockSkew` (of the context), `Full`, `Busy`, `Poisoned`. State: unchanged,
    /// the write has not started.
    pub fn apply(&self, mutation: &Mutation<'_>, wall: WallMicros) -> Result<Applied> {
        debug_assert!(!Self::needs_read(mutation));
        self.admit_mutation(mutation)?;
        let (timestamp, dot) = self.stamp(mutation.token, mutation.context, wall)?;
        let record = self.record_of(mutation, timestamp, dot);
        let lsn = self.append(&record, true)?;
        self.issue(mutation.token, dot);
        Ok(Applied { lsn, timestamp, dot })
    }

    /// The version of the next write of a token, for a value that depends on it. Pass the record to [`Shard::apply_next`]
    /// before any other write, or drop the version.
    ///
    /// # Errors
    /// `Full`, `Busy`, `Poisoned`. State: unchanged.
    #[doc(hidden)]
    #[inline]
    pub fn next_version(&self, token: Token, wall: WallMicros) -> Result<(Timestamp, Dot)> {
        self.stamp(token, None, wall)
    }

    /// Appends the record of [`Shard::next_version`], with the `kind` of [`Shard::merge_as`].
    ///
    /// # Errors
    /// As [`Shard::apply`].
    #[doc(hidden)]
    #[inline]
    pub fn apply_next(&self, kind: Kind, record: &RecordRef<'_>) -> Result<Applied> {
        let RecordRef { token, timestamp, dot, .. } = *record;
        assert_eq!(timestamp, self.clock_last(), "no other version was assigned in between");
        check_single_write(record)?;
        self.admit(record.key, record.value.len(), kind == Kind::Put)?;
        let incarnation = self.state.incarnation_of(token);
        let lsn = self.append(&RecordRef { incarnation, ..*record }, true)?;
        self.issue(token, dot);
        Ok(Applied { lsn, timestamp, dot })
    }

    /// The last write that may concern the key, unless it is visible.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn last_unsettled(&self, token: Token, namespace: NamespaceId, key: &[u8]) -> Option<Lsn> {
        self.unsettled(token.for_key(namespace, key), Some(namespace))
    }

    /// Applies a write whose condition can be judged from memory; blind writes always can. `None`: the key has to be
    /// read first, by [`Shard::apply_after_read`], and nothing has happened.
    ///
    /// # Errors
    /// As [`Shard::apply`]. State: unchanged.
    #[inline]
    pub fn apply_from_memory(
        &self,
        mutation: &Mutation<'_>,
        wall: WallMicros,
    ) -> Result<Option<Outcome>> {
        if !Self::needs_read(mutation) {
            return self.apply(mutation, wall).map(|applied| Some(Outcome::Applied(applied)));
        }
        if mutation.merge == Merge::Siblings
            || matches!(mutation.condition, Condition::Version(_, Dot::ABSENT))
        {
            return Ok(None);
        }
        self.admit_mutation(mutation)?;
        let Mutation { token, namespace, key, .. } = *mutation;
        if self.is_settling_in(token.for_key(namespace, key), namespace) {
            return Ok(None);
        }
        let live = |record: RecordRef<'_>| live_version(&record, wall);
        match self.probe(token, namespace, key, |found| found.and_then(live)) {
            Probe::Done(version) => self.apply_to(mutation, version, None, wall).map(Some),
            Probe::Pending(_) => Ok(None),
        }
    }

    /// Reads the key, checks the condition, merges siblings, and appends the result. Waits up to 2 s while the log or
    /// the memtables are full.
    ///
    /// # Errors
    /// As [`Shard::apply`], and read errors. State: unchanged.
    pub async fn apply_after_read(&self, mutation: &Mutation<'_>) -> Result<Outcome> {
        self.apply_after_read_unless(mutation, || false).await
    }

    /// As [`Shard::apply_after_read`], unless `is_late` returns true when the timestamp is about to be assigned.
    ///
    /// # Errors
    /// As [`Shard::apply_after_read`]; `Busy` if the write is late. State: unchanged.
    #[doc(hidden)]
    pub async fn apply_after_read_unless(
        &self,
        mutation: &Mutation<'_>,
        is_late: impl Fn() -> bool,
    ) -> Result<Outcome> {
        let mut wait = BacklogWait::default();
        loop {
            if self.must_wait(&wait) {
                self.pause_for_backlog(&mut wait).await;
            }
            self.admit_mutation(mutation)?;
            let current =
                self.get_settled(mutation.token, mutation.namespace, mutation.key).await?;
            let Some(current) = current.filter(|_| !self.must_wait(&wait)) else { continue };
            // No await from here to the append, so no other write can intervene.
            let wall = self.state.runtime.wall();
            if is_late() {
                return Err(Error::Busy { what: "the write has waited too long for its key" });
            }
            let version = current.as_ref().and_then(|record| live_version(&record.as_ref(), wall));
            return self.apply_to(mutation, version, current.as_ref(), wall);
        }
    }

    /// Applies a write to a key whose live version is known. Only siblings and [`Dot::ABSENT`] need its record, `current`.
    fn apply_to(
        &self,
        mutation: &Mutation<'_>,
        version: Option<(Timestamp, Dot)>,
        current: Option<&Record>,
        wall: WallMicros,
    ) -> Result<Outcome> {
        let holds = match mutation.condition {
            Condition::None => true,
            Condition::Absent => version.is_none(),
            Condition::Version(since, Dot::ABSENT) => {
                let written = current.map(|record| record.as_ref().timestamp);
                version.is_none() && written.unwrap_or(self.purged_up_to(mutation.token)) <= since
            }
            Condition::Version(timestamp, dot) => {
                version == Some((timestamp, dot)) && !has_unread_delete(mutation, dot, current)
            }
        };
        if !holds {
            return Ok(Outcome::ConditionFalse(version));
        }
        let applied = match mutation.merge {
            Merge::LastWriteWins => {
                self.apply(&Mutation { condition: Condition::None, ..*mutation }, wall)?
            }
            Merge::Siblings => self.apply_siblings(mutation, current, wall)?,
        };
        Ok(Outcome::Applied(applied))
    }

    /// The last write that may concern the key and that reads do not see.
    pub(super) fn unsettled(&self, token: Token, namespace: Option<NamespaceId>) -> Option<Lsn> {
        let state = &*self.state;
        let last =
            state.unsettled.borrow().last_of(token, namespace).max(Some(state.dropped_at.get()));
        last.filter(|lsn| *lsn > state.log.visible())
    }

    fn apply_siblings(
        &self,
        mutation: &Mutation<'_>,
        current: Option<&Record>,
        wall: WallMicros,
    ) -> Result<Applied> {
        let (timestamp, dot) = self.stamp(mutation.token, mutation.context, wall)?;
        let written = self.record_of(mutation, timestamp, dot);
        let base = self.base_of(mutation.token);
        let mut state = self.state_of(current, &base)?;
        let sibling = Sibling {
            dot,
            timestamp,
            is_delete: mutation.value.is_none(),
            is_blind: false,
            expiry_ms: mutation.expiry_ms,
            value: written.value,
        };
        let everything;
        let context = match (mutation.context, mutation.value) {
            (Some(context), _) => context,
            // A delete without context deletes all siblings.
            (None, None) => {
                everything = state.context();
                &everything
            }
            (None, Some(_)) => &Context::default(),
        };
        let Options { replicated, alone, .. } = self.state.options;
        match replicated && !alone && self.has_gap(self.partition_of(mutation.token)) {
            true => state.write_in_block(sibling, context)?,
            false => state.write(sibling, context)?,
        }
        let record = self.stored(state, &base, &written, current);
        let lsn = self.append(&record.as_ref(), true)?;
        self.issue(mutation.token, dot);
        Ok(Applied { lsn, timestamp, dot })
    }

    /// For each origin, the dot up to which all writes of the token's partition have been merged
    /// here.
    pub(super) fn base_of(&self, token: Token) -> VersionVector {
        let memory = self.state.memory.borrow();
        let replicas = memory.replicas();
        replicas.of(replicas.partition(token)).seen.base()
    }

    /// The key's local state, filled.
    pub(super) fn state_of<'a>(
        &self,
        current: Option<&'a Record>,
        base: &VersionVector,
    ) -> Result<KeyState<'a>> {
        let path = &self.state.dir;
        let damaged = |error: InvalidState| Error::corrupt(path, 0, error.to_string());
        let mut state = match current {
            Some(record) => KeyState::of_borrowed(record).map_err(damaged)?,
            None => KeyState::new(),
        };
        state.fill(base);
        Ok(state)
    }

    /// The record of a state to be stored, stripped. It supersedes the record that it was derived
    /// from: its version is not smaller, even if it contains only older siblings.
    pub(super) fn stored(
        &self,
        mut state: KeyState<'_>,
        base: &VersionVector,
        like: &RecordRef<'_>,
        current: Option<&Record>,
    ) -> Record {
        state.prune(limits::VECTOR_ENTRIES_MAX, base);
        let earlier = current.and_then(|it| KeyState::of_borrowed(it).ok());
        state.strip_after(&earlier.unwrap_or_default(), base);
        let mut record = state.to_record(like);
        if let Some(current) = current {
            let newest = record.as_ref().version().max(current.as_ref().version());
            (record.timestamp, record.dot) = newest;
        }
        record
    }

    /// The greatest sequence that an origin is known to have issued for the token's partition.
    /// `None` for other origins: their seen writes may lag behind what a client has read elsewhere,
    /// so they bound nothing.
    #[must_use]
    pub fn issued(&self, token: Token, origin: OriginId) -> Option<u64> {
        let own = origin == self.state.identity.node;
        let partition = self.partition_of(token);
        own.then(|| self.state.versions.borrow().last_sequence(partition))
    }

    /// Every own write at or below this timestamp that will ever exist is visible now: later ones
    /// are above it, whatever crashes and wall clocks do meanwhile. So after a long idle time it
    /// lags behind the clock once, until the log has a later ceiling.
    #[must_use]
    pub fn complete_up_to(&self, wall: WallMicros) -> Timestamp {
        let visible = self.state.log.visible();
        let unsettled = self.state.unsettled.borrow_mut().oldest(visible);
        let complete = match unsettled {
            // Its ceiling may not be durable either: after a crash it could be lost with the write.
            Some(oldest) => {
                let mut versions = self.state.versions.borrow_mut();
                versions.settle(self.state.log.durable());
                let below = Timestamp(oldest.0 - 1).min(versions.durable_ceilings().0);
                self.state.held_back(below)
            }
            None => self.clock_now(wall),
        };
        self.parked_after().map_or(complete, |it| it.min(complete))
    }

    /// How long an acknowledged write may wait for its sync, in ms; 0 if it is synced first.
    #[inline]
    #[must_use]
    pub fn durability_window_ms(&self) -> u32 {
        match self.state.options.log.durability {
            Durability::Sync => 0,
            Durability::Periodic { window_ms } => u32::try_from(window_ms).unwrap_or(u32::MAX),
        }
    }

    /// Refuses an invalid write before anything is changed.
    #[inline(always)]
    fn admit_mutation(&self, mutation: &Mutation<'_>) -> Result<()> {
        let size = mutation.value.map_or(0, |value| value.len());
        let size_max = self.state.options.value_size_max;
        if size > size_max {
            return Err(value_too_large(size, size_max));
        }
        self.admit(mutation.key, size, mutation.value.is_some())
    }

    /// As [`Shard::admit_mutation`], for any record with a value of `size` bytes.
    #[inline(always)]
    pub(super) fn admit(&self, key: &[u8], size: usize, is_put: bool) -> Result<()> {
        if key.is_empty() || key.len() > limits::KEY_SIZE_MAX {
            return Err(invalid_key_size(key.len()));
        }
        let memory = self.state.memory.borrow();
        let held = memory.bytes() + self.coming_bytes();
        if !self.fits_memory(memory.sealed_count(), held, key.len() + size, is_put) {
            return Err(self.memory_refusal());
        }
        drop(memory);
        let unflushed = (held + size) as u64;
        if is_put && self.state.space.refuses_data(unflushed) {
            return Err(self.state.space.refusal(unflushed));
        }
        Ok(())
    }

    /// Bytes in the log that are not visible in memory.
    fn coming_bytes(&self) -> usize {
        match self.state.options.log.durability {
            Durability::Sync => self.state.log.pending_bytes(),
            Durability::Periodic { .. } => 0,
        }
    }

    /// Bytes that will take space in tables.
    pub(super) fn unflushed_bytes(&self) -> u64 {
        (self.state.memory.borrow().bytes() + self.coming_bytes()) as u64
    }

    /// Whether memory stays within the active memtable, the sealed ones that may wait, and one
    /// more. `held` includes what is in the log and not yet visible, because it will be added too.
    /// Deletes, which free space, may use a little more than new data.
    fn fits_memory(&self, sealed: usize, held: usize, bytes: usize, is_put: bool) -> bool {
        let options = &self.state.options;
        let more = usize::from(!is_put);
        let sealed_max = options.memtables_sealed_max + more;
        let bytes_max = options.memtable_size.saturating_mul(options.memtables_sealed_max + 2);
        let fits = held + bytes <= bytes_max + options.memtable_size / 8 * more;
        // A record larger than the limit is accepted when no other is pending.
        sealed <= sealed_max && (fits || (sealed == 0 && self.coming_bytes() == 0))
    }

    /// Approximate bytes of new data that log and memory would accept now. Unlimited if a write
    /// would be refused for another reason, which should be returned to its client.
    #[must_use]
    pub fn room(&self) -> usize {
        let options = &self.state.options;
        if self.has_disk_problem() {
            return usize::MAX;
        }
        let log = options.log.pending_size_max.saturating_sub(self.state.log.pending_bytes());
        let memory = self.state.memory.borrow();
        if memory.sealed_count() > options.memtables_sealed_max {
            return 0;
        }
        let memory_max = options.memtable_size.saturating_mul(options.memtables_sealed_max + 2);
        log.min(memory_max.saturating_sub(memory.bytes() + self.coming_bytes()))
    }

    /// The error for full memory, with its cause.
    #[cold]
    fn memory_refusal(&self) -> Error {
        match &*self.state.background_error.borrow() {
            Some(error) if error.is_full() => {
                Error::Full { what: format!("memory is full and cannot be flushed: {error}") }
            }
            Some(_) => Error::Busy { what: "memory is full and flushes are failing; see the log" },
            None => Error::Busy { what: "memory is full until the next flush is done" },
        }
    }

    /// Assigns timestamp and dot to a new write; reserves a new ceiling in the log if necessary.
    /// The dot is used up by [`Shard::issue`], when the log has accepted the write.
    #[inline(always)]
    fn stamp(
        &self,
        token: Token,
        context: Option<&Context>,
        wall: WallMicros,
    ) -> Result<(Timestamp, Dot)> {
        self.state.handover.admit_version()?;
        let mut versions = self.state.versions.borrow_mut();
        if let Some(context) = context {
            versions.clock.observe(context.timestamp, wall, limits::CLOCK_OFFSET_MAX_US)?;
        }
        let wall = self.state.runtime.stamping(wall);
        let timestamp = versions.clock.tick(wall);
        let partition = self.partition_of(token);
        let sequence = versions.next_sequence(partition);
        self.state.reserve(&mut versions, timestamp, sequence, wall)?;
        if sequence > versions.durable_ceilings().1 {
            return Err(Error::Busy { what: "waiting for write sequence numbers to be reserved" });
        }
        Ok((timestamp, Dot { origin: self.state.identity.node, sequence }))
    }

    /// Marks an own dot as used.
    pub(super) fn issue(&self, token: Token, dot: Dot) {
        let partition = self.partition_of(token);
        self.state.versions.borrow_mut().issue(partition, dot.sequence);
    }

    /// The record of a mutation with this timestamp.
    fn record_of<'a>(
        &self,
        mutation: &Mutation<'a>,
        timestamp: Timestamp,
        dot: Dot,
    ) -> RecordRef<'a> {
        RecordRef {
            token: mutation.token,
            namespace: mutation.namespace,
            incarnation: self.state.incarnation_of(mutation.token),
            kind: if mutation.value.is_some() { Kind::Put } else { Kind::Delete },
            dot,
            timestamp,
            expiry_ms: mutation.expiry_ms,
            key: mutation.key,
            value: mutation.value.unwrap_or_default(),
        }
    }

    /// Appends a record to the log; `is_own` if this shard assigned its timestamp.
    pub(super) fn append(&self, record: &RecordRef<'_>, is_own: bool) -> Result<Lsn> {
        let lsn = self.state.log.append(record)?;
        self.state.unsettled.borrow_mut().push(lsn, record, is_own, self.state.log.visible());
        Ok(lsn)
    }

    /// The record of a key when no write of it is pending in the log: until the caller awaits
    /// again, a write may be based on it. The outer `None`: the key changed; call again.
    pub(super) async fn get_settled(
        &self,
        token: Token,
        namespace: NamespaceId,
        key: &[u8],
    ) -> Result<Option<Option<Record>>> {
        self.read_settled(token.for_key(namespace, key), namespace, || {
            self.get(token, namespace, key)
        })
        .await
    }

    /// As [`Shard::get_settled`], for any read of the key.
    pub(super) async fn read_settled<T, F: Future<Output = Result<T>>>(
        &self,
        key_token: Token,
        namespace: NamespaceId,
        read: impl FnOnce() -> F,
    ) -> Result<Option<T>> {
        let state = &*self.state;
        while let Some(lsn) = self.unsettled(key_token, Some(namespace)) {
            state.log.wait_visible(lsn).await?;
        }
        let before = (state.writes_of(key_token), state.dropped_at.get());
        let current = read().await?;
        let after = (state.writes_of(key_token), state.dropped_at.get());
        Ok((before == after).then_some(current))
    }
}

#[cold]
fn value_too_large(size: usize, size_max: usize) -> Error {
    Error::Invalid {
        what: format!(
            "a value can have at most {size_max} bytes (`value-size-max`), but this one has {size}",
        ),
    }
}

#[cold]
fn invalid_key_size(size: usize) -> Error {
    let size_max = limits::KEY_SIZE_MAX;
    Error::Invalid { what: format!("invalid key size: expected 1 to {size_max} bytes, got {size}") }
}

/// Whether a sibling was deleted after the client had read the version `read`. That leaves the greatest live version
/// unchanged, but a value that was merged from the siblings would bring the deleted one back.
fn has_unread_delete(mutation: &Mutation<'_>, read: Dot, current: Option<&Record>) -> bool {
    let context = mutation.context.filter(|it| it.vector.covers(read));
    let Some((context, record)) = context.zip(current.filter(|it| it.kind == Kind::Siblings))
    else {
        return false;
    };
    let is_unread = |it: &Sibling<'_>| it.is_delete && !context.vector.covers(it.dot);
    KeyState::of_borrowed(record).is_ok_and(|state| state.siblings().iter().any(is_unread))
}

/// The version of a record's live value; of siblings, of the newest live one.
fn live_version(record: &RecordRef<'_>, wall: WallMicros) -> Option<(Timestamp, Dot)> {
    if record.kind != Kind::Siblings {
        return record.is_live(wall).then(|| record.version());
    }
    let state = KeyState::of_record(record).ok()?;
    state.live(wall).map(Sibling::version).max()
}
