//! The newest records of a shard, in memory, in token order.
//!
//! ```text
//! token ─► directory.rs ─► slots.rs ─────────► arena.rs
//!          which leaf      which slot in it    entry.rs: header, key, value
//!                                              shared.rs: values in pieces
//! ```
//!
//! Invariant: one entry per key, the newest of all that were inserted for it; iteration is in the
//! order `(token, namespace, key)` without any sorting, so that neither sealing, flushing nor a
//! short scan stalls the shard. Nothing is copied to grow: leaves split, the arena adds chunks.
//! Records are inserted after they are in the log, and flushed to a table.
//!
//! In addition to key and value a key costs a slot (12 bytes, leaves four fifths full) and a header
//! of about 16 bytes: some 32 bytes in all.

mod arena;
mod directory;
mod entry;
mod items;
mod namespaces;
mod recent;
mod shared;
mod slots;

use std::cmp::Ordering;

use arena::{Arena, ArenaOffset};
use directory::{Directory, SlotPosition};
pub(crate) use items::Items;
pub(crate) use recent::RecentSlots;
use shared::SharedValues;
use slots::SHORT_RUN_LEN;

use crate::model::causality::supersedes;
use crate::model::{NamespaceId, PartitionId, RecordRef, Timestamp, Token, TokenRange, Value};
use crate::prefetch;

/// Result of an insert.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Inserted {
    /// The key did not exist.
    New,
    /// The key existed; it now has the new record.
    Replaced,
    /// The key existed with a newer record: nothing changed.
    Kept,
}

/// Sorted, newest only, bounded by the caller: insert until [`Memtable::is_full`], then seal and flush.
pub struct Memtable {
    arena: Arena,
    /// Values in pieces. Boxed, so that a memtable without any pays only for a pointer.
    values: Box<SharedValues>,
    directory: Directory,
    namespaces: namespaces::NamespaceTokens,
    budget: usize,
    len: usize,
    /// Timestamp of the first record; the others are stored as differences to it.
    base: Timestamp,
    max_timestamp: Timestamp,
    expiry_ms: Option<(u64, u64)>,
}

impl Memtable {
    /// An empty memtable that is full at `budget_bytes` allocated in all, at most 4 GiB.
    #[must_use]
    pub fn new(budget_bytes: usize) -> Memtable {
        // One entry of the directory's table per leaf of a memtable of small records.
        let bits = (budget_bytes >> 16).clamp(16, 1 << 14).ilog2();
        Memtable {
            arena: Arena::new(budget_bytes),
            values: Box::default(),
            directory: Directory::new(bits),
            namespaces: namespaces::NamespaceTokens::new(budget_bytes),
            budget: budget_bytes.min(4 << 30),
            len: 0,
            base: Timestamp::ZERO,
            max_timestamp: Timestamp::ZERO,
            expiry_ms: None,
        }
    }

    /// Inserts a record if it supersedes the existing one. Records arrive in log order. Costs a
    /// search, and a copy of the record if it is kept; a value in pieces is shared instead of
    /// copied. An overwrite reuses its predecessor's place if it fits there.
    ///
    /// # Panics
    /// If the key is empty or longer than `KEY_SIZE_MAX`: the shard rejects such requests.
    pub fn insert(&mut self, record: &RecordRef<'_>) -> Inserted {
        self.insert_near(None, record)
    }

    /// As [`Memtable::insert`], without a search if the token was prefetched.
    #[inline]
    pub(crate) fn insert_recent(
        &mut self,
        recent: &RecentSlots,
        record: &RecordRef<'_>,
    ) -> Inserted {
        self.insert_near(recent.get(record.token), record)
    }

    #[inline(always)]
    fn insert_near(&mut self, guess: Option<SlotPosition>, record: &RecordRef<'_>) -> Inserted {
        let mut found = self.directory.find_token(guess, record.token);
        let (spot, address, is_newer) = loop {
            match found {
                Ok((spot, address)) => {
                    let entry = self.entry(record.token, address);
                    if entry.is_key(record.namespace, record.key) {
                        break (spot, address, supersedes(record, &entry));
                    }
                }
                Err(spot) if !self.directory.is_divided(spot.leaf, record.token) => {
                    return self.insert_new(spot, record);
                }
                Err(_) => {}
            }
            // Other keys have the same token. A search by key finds the entry or ends the insert.
            found = self.find(record.token, record.namespace, record.key);
            if let Err(spot) = found {
                return self.insert_new(spot, record);
            }
        };
        if !is_newer {
            return Inserted::Kept;
        }
        self.overwrite(spot, address, record);
        Inserted::Replaced
    }

    /// Inserts a key that has no entry.
    #[inline(never)]
    fn insert_new(&mut self, mut spot: SlotPosition, record: &RecordRef<'_>) -> Inserted {
        if self.len == 0 {
            self.base = record.timestamp;
        }
        let address = self.append(record);
        while !self.directory.insert(spot, record.token, address) {
            spot = match self.find(record.token, record.namespace, record.key) {
                Ok(_) => unreachable!("the key was not there"),
                Err(spot) => spot,
            };
        }
        self.len += 1;
        self.namespaces.note(record.namespace, record.token);
        Inserted::New
    }

    /// The record of this key.
    #[inline]
    #[must_use]
    pub fn get(&self, token: Token, namespace: NamespaceId, key: &[u8]) -> Option<RecordRef<'_>> {
        self.get_near(None, token, namespace, key)
    }

    /// As [`Memtable::get`], without a search if the token was prefetched.
    #[inline(always)]
    pub(crate) fn get_recent(
        &self,
        recent: &RecentSlots,
        token: Token,
        namespace: NamespaceId,
        key: &[u8],
    ) -> Option<RecordRef<'_>> {
        self.get_near(recent.get(token), token, namespace, key)
    }

    #[inline(always)]
    fn get_near(
        &self,
        guess: Option<SlotPosition>,
        token: Token,
        namespace: NamespaceId,
        key: &[u8],
    ) -> Option<RecordRef<'_>> {
        let (_, mut address) = self.directory.find_token(guess, token).ok()?;
        loop {
            let record = self.entry(token, address);
            if record.is_key(namespace, key) {
                return Some(record);
            }
            // Another key has the same token: search by key, also in the leaves before this one.
            (_, address) = self.find(token, namespace, key).ok()?;
        }
    }

    /// Prefetches the slot of this token, without waiting. Call it for all requests of a batch
    /// before the first of them is processed, then [`Memtable::prefetch_entry`] for all.
    #[inline]
    pub fn prefetch(&self, token: Token) {
        self.directory.leaves()[self.directory.leaf_of(token)].prefetch(token);
    }

    /// Prefetches the token's entry. Waits for the slot unless it was prefetched.
    #[inline]
    pub fn prefetch_entry(&self, token: Token) {
        if let Ok((_, address)) = self.directory.search_token(token) {
            prefetch::record(self.arena.tail(address));
        }
    }

    /// The same for the first few entries of the token, and remembers the first slot in `recent`. Returns whether the token has an entry.
    #[inline]
    pub(crate) fn prefetch_recent(&self, recent: &RecentSlots, token: Token) -> bool {
        let Ok((spot, address)) = self.directory.search_token(token) else { return false };
        prefetch::record(self.arena.tail(address));
        let leaf = &self.directory.leaves()[spot.leaf];
        for address in (1..SHORT_RUN_LEN).map_while(|next| leaf.at(spot.slot + next, token)) {
            prefetch::record(self.arena.tail(address));
        }
        recent.set(token, spot);
        true
    }

    /// Bytes allocated: index, entries, and space reserved for both.
    #[inline]
    #[must_use]
    pub fn bytes(&self) -> usize {
        size_of::<Memtable>()
            + self.arena.bytes()
            + self.values.bytes()
            + self.directory.bytes()
            + self.namespaces.bytes()
    }

    /// Whether the memtable has used up its budget and should be sealed.
    #[inline]
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.bytes() >= self.budget || self.arena.is_nearly_exhausted()
    }

    /// Makes the memtable full at `budget_bytes`, unless its budget is lower already.
    pub(crate) fn lower_budget(&mut self, budget_bytes: usize) {
        self.budget = self.budget.min(budget_bytes);
    }

    /// Number of keys.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether there are no keys.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The greatest timestamp of all records stored so far, replaced ones included.
    #[must_use]
    pub fn max_timestamp(&self) -> Timestamp {
        self.max_timestamp
    }

    /// Smallest and greatest expiry, in milliseconds since 2024-01-01, of all expiring records
    /// stored so far.
    #[must_use]
    pub fn expiry_bounds(&self) -> Option<(u64, u64)> {
        self.expiry_ms
    }

    /// Removes the records of a partition (of a ring of `2^bits`) with this generation or an
    /// earlier one, and returns their number. Their space is freed when the memtable is dropped.
    /// Costs a pass over the partition's entries.
    pub fn remove_partition(
        &mut self,
        partition: PartitionId,
        bits: u32,
        incarnation: u32,
    ) -> usize {
        let TokenRange { first, last } = partition.range(bits);
        let (arena, values, base) = (&self.arena, &self.values, self.base);
        let gone = self.directory.retain(first, last, |token, address| {
            entry::decode(arena.tail(address), token, base, values).incarnation > incarnation
        });
        self.len -= gone;
        gone
    }

    /// Frees about 1 MiB of a memtable that is no longer needed; false when no more than that is
    /// left. Dropping tens of MiB at once would take milliseconds. Only drop it after this call.
    pub(crate) fn dismantle(&mut self) -> bool {
        self.values.bytes() + self.arena.held() > DISMANTLE_SIZE
            && (self.values.dismantle(DISMANTLE_SIZE) || self.arena.dismantle(DISMANTLE_SIZE))
    }

    /// All records, in the order `(token, namespace, key)`.
    #[must_use]
    pub fn sorted(&self) -> Sorted<'_> {
        self.sorted_range(TokenRange::FULL)
    }

    /// The records of the range, in the same order. Costs a search, then a step a record.
    #[must_use]
    pub fn sorted_range(&self, range: TokenRange) -> Sorted<'_> {
        Sorted { memtable: self, spot: self.directory.seek(range.first), last: range.last }
    }

    /// A lower bound, at least `first`, for the namespace's next token from `first` on. `None` if there is no such token.
    pub(crate) fn next_token_of(&self, namespace: NamespaceId, first: Token) -> Option<Token> {
        self.namespaces.next(namespace, first)
    }

    /// The records after this key, up to token `last`: resumes a scan after a pause in which the
    /// memtable may have changed.
    #[must_use]
    pub fn sorted_after(
        &self,
        token: Token,
        namespace: NamespaceId,
        key: &[u8],
        last: Token,
    ) -> Sorted<'_> {
        let spot = match self.find(token, namespace, key) {
            Ok((spot, _)) => SlotPosition { slot: spot.slot + 1, ..spot },
            Err(spot) => spot,
        };
        Sorted { memtable: self, spot, last }
    }

    #[inline(always)]
    fn entry(&self, token: Token, address: ArenaOffset) -> RecordRef<'_> {
        entry::decode(self.arena.tail(address), token, self.base, &self.values)
    }

    #[inline(never)]
    fn find(
        &self,
        token: Token,
        namespace: NamespaceId,
        key: &[u8],
    ) -> Result<(SlotPosition, ArenaOffset), SlotPosition> {
        self.directory.find(token, |address| -> Ordering {
            let entry = self.entry(token, address);
            entry.namespace.cmp(&namespace).then_with(|| entry.key.cmp(key))
        })
    }

    #[inline]
    fn note(&mut self, record: &RecordRef<'_>) {
        self.max_timestamp = self.max_timestamp.max(record.timestamp);
        if record.expiry_ms != 0 {
            let (least, greatest) = self.expiry_ms.unwrap_or((u64::MAX, 0));
            self.expiry_ms = Some((least.min(record.expiry_ms), greatest.max(record.expiry_ms)));
        }
    }

    fn append(&mut self, record: &RecordRef<'_>) -> ArenaOffset {
        self.note(record);
        let header = entry::header(record, self.base);
        match record.value {
            Value::Whole(value) => self.arena.append([header.bytes(), record.key, value]),
            Value::Pieces(pieces) => {
                let number = self.values.keep(pieces).to_le_bytes();
                self.arena.append([header.bytes(), record.key, &number])
            }
        }
    }

    #[inline(always)]
    fn overwrite(&mut self, spot: SlotPosition, address: ArenaOffset, record: &RecordRef<'_>) {
        if entry::overwrite_same_size(self.arena.tail_mut(address), record, self.base) {
            self.note(record);
        } else {
            self.overwrite_resized(spot, address, record);
        }
    }

    #[inline(never)]
    fn overwrite_resized(
        &mut self,
        spot: SlotPosition,
        address: ArenaOffset,
        record: &RecordRef<'_>,
    ) {
        let header = entry::header(record, self.base);
        let value_len = record.value.whole().map_or(entry::NUMBER_SIZE, <[u8]>::len);
        let needed = header.bytes().len() + record.key.len() + value_len;
        let room = entry::room(self.arena.tail(address));
        if let Some(number) = entry::shared(self.arena.tail(address)) {
            self.values.release(number);
        }
        if needed <= room {
            self.note(record);
            let number;
            let value = match record.value {
                Value::Whole(value) => value,
                Value::Pieces(pieces) => {
                    number = self.values.keep(pieces).to_le_bytes();
                    &number[..]
                }
            };
            entry::overwrite(self.arena.tail_mut(address), room, &header, record.key, value);
        } else {
            let grown = self.append(record);
            self.directory.replace(spot, grown);
            self.arena.release(address, room);
        }
    }
}

/// Bytes freed at once.
const DISMANTLE_SIZE: usize = 1 << 20;

/// Slots that an iterator prefetches ahead.
const READ_AHEAD: usize = 10;

/// Iterator over a memtable's records in order.
#[derive(Clone)]
pub struct Sorted<'a> {
    memtable: &'a Memtable,
    spot: SlotPosition,
    last: Token,
}

impl<'a> Iterator for Sorted<'a> {
    type Item = RecordRef<'a>;

    fn next(&mut self) -> Option<RecordRef<'a>> {
        let leaves = self.memtable.directory.leaves();
        loop {
            let leaf = leaves.get(self.spot.leaf)?;
            if let Some((slot, token, address)) = leaf.next(self.spot.slot) {
                if token > self.last {
                    return None;
                }
                let record = self.memtable.entry(token, address);
                // Entries are stored in order of arrival: each is a cache miss. Their sizes are usually similar.
                let first =
                    if self.spot.slot == 0 { slot + 1 } else { self.spot.slot + READ_AHEAD };
                for ahead in (first..=slot + READ_AHEAD).filter_map(|it| leaf.peek(it)) {
                    prefetch::sized_record(self.memtable.arena.tail(ahead), record.value.len());
                }
                self.spot.slot = slot + 1;
                return Some(record);
            }
            self.spot = SlotPosition { leaf: self.spot.leaf + 1, slot: 0 };
        }
    }
}

#[cfg(test)]
mod tests;
