//! The state of a key in `siblings` mode: the values that no later write replaced, and what has
//! been seen.
//!
//! The shard reads, merges and writes it; it is stored as the value of `Siblings` records.
//! Invariant: [`KeyState::merge`] is commutative, associative and idempotent, and drops a value
//! only if the other side has seen and replaced it. A dot that is covered by the vector and not
//! among the siblings is obsolete.
//!
//! A plain record (mode `lww`) is merged as a *blind* sibling. Only the greatest blind sibling is
//! kept; `floor` stores its version even after it is gone, so that no merge order restores an older
//! one. A namespace can therefore change its mode without losing unseen writes.
//!
//! Vectors may be stored *stripped* of entries that the partition's seen-set implies. A stripped
//! state must be filled before it is merged, sent or returned.

use super::limits::{SIBLING_BYTES_MAX, SIBLINGS_MAX};
use super::varint::{self, Reader};
use super::{
    Context, Dot, Kind, OriginId, Record, RecordRef, Timestamp, Value, VersionVector, WallMicros,
};

/// A value that was not replaced, or a delete that was not overwritten.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sibling<'a> {
    /// The write that created it.
    pub dot: Dot,
    /// Timestamp of the write, for last-write-wins.
    pub timestamp: Timestamp,
    /// Whether it is a delete; its value is then empty.
    pub is_delete: bool,
    /// Whether it was written in mode `lww`, without a context.
    pub is_blind: bool,
    /// Milliseconds since 2024-01-01 from which it reads as deleted; 0 is never.
    pub expiry_ms: u64,
    /// The value.
    pub value: Value<'a>,
}

impl Sibling<'_> {
    /// The total order of last-write-wins.
    #[must_use]
    pub fn version(&self) -> (Timestamp, Dot) {
        (self.timestamp, self.dot)
    }

    /// Whether it has a live value at `now`.
    #[must_use]
    pub fn is_live(&self, now: WallMicros) -> bool {
        !self.is_delete && (self.expiry_ms == 0 || now.as_millis() < self.expiry_ms)
    }

    /// Makes the order of two different contents of one dot total; only corruption can produce
    /// them.
    fn rank(&self) -> impl Ord + '_ {
        (self.timestamp, self.is_delete, self.is_blind, self.expiry_ms, self.value)
    }
}

/// An entry of a key's vector, with the timestamp of its last change, which is used to find the
/// oldest entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Seen {
    origin: OriginId,
    sequence: u64,
    timestamp: Timestamp,
}

impl Seen {
    fn entry(&self) -> Dot {
        Dot { origin: self.origin, sequence: self.sequence }
    }
}

/// State of a key in `siblings` mode. Borrows its values, so that decoding and merging copy none.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct KeyState<'a> {
    /// Sorted by dot, no dot twice.
    siblings: Vec<Sibling<'a>>,
    /// Sorted by origin, no origin twice, no sequence 0.
    seen: Vec<Seen>,
    /// The greatest version ever merged in from a plain record.
    floor: Option<(Timestamp, Dot)>,
}

/// A write was refused because the key has too many siblings. State: unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the key would have {count} siblings of {bytes} bytes; read it, and write with its context"
)]
pub struct TooManySiblings {
    /// Number of siblings that the key would have.
    pub count: usize,
    /// Bytes of all their values.
    pub bytes: usize,
}

/// The bytes are not an encoded key state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid key state: {0}")]
pub struct InvalidState(pub &'static str);

/// What [`KeyState::prune`] removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Pruned {
    /// Entries that the base implies: dropping them has no effect.
    pub implied: usize,
    /// Entries that nothing implies: a stale replica's value may reappear as a sibling.
    pub truncated: usize,
}

impl<'a> KeyState<'a> {
    /// The state of a key that was never written.
    #[must_use]
    pub fn new() -> KeyState<'a> {
        KeyState::default()
    }

    /// The state of a record; a plain record becomes one blind sibling.
    ///
    /// # Errors
    /// [`InvalidState`] if the value of a `Siblings` record is no key state.
    pub fn of_record(record: &RecordRef<'a>) -> Result<KeyState<'a>, InvalidState> {
        if record.kind == Kind::Siblings {
            let encoded = record.value.whole().ok_or(InvalidState("it is in pieces"))?;
            return KeyState::decode(encoded);
        }
        let sibling = Sibling {
            dot: record.dot,
            timestamp: record.timestamp,
            is_delete: record.kind == Kind::Delete,
            is_blind: true,
            expiry_ms: record.expiry_ms,
            value: record.value,
        };
        Ok(KeyState { siblings: vec![sibling], seen: Vec::new(), floor: Some(record.version()) })
    }

    /// As [`KeyState::of_record`], for an owned record.
    ///
    /// # Errors
    /// As [`KeyState::of_record`].
    pub fn of_borrowed(record: &'a Record) -> Result<KeyState<'a>, InvalidState> {
        KeyState::of_record(&record.as_ref())
    }

    /// The state as a record of kind `Siblings`, with the key and partition generation of `like`.
    /// Its dot and timestamp are those of the newest sibling; it expires with its last sibling.
    #[must_use]
    pub fn to_record(&self, like: &RecordRef<'_>) -> Record {
        let (timestamp, dot) = self.newest().map(Sibling::version).unwrap_or_default();
        let expires = |sibling: &Sibling<'_>| !sibling.is_delete && sibling.expiry_ms == 0;
        let expiry_ms = match self.siblings.iter().any(expires) {
            true => 0,
            false => self.siblings.iter().map(|sibling| sibling.expiry_ms).max().unwrap_or(0),
        };
        Record {
            token: like.token,
            namespace: like.namespace,
            incarnation: like.incarnation,
            kind: Kind::Siblings,
            dot,
            timestamp,
            expiry_ms,
            key: like.key.to_vec(),
            value: self.encode(),
        }
    }

    /// All siblings, including deletes and expired ones, sorted by dot.
    #[must_use]
    pub fn siblings(&self) -> &[Sibling<'a>] {
        &self.siblings
    }

    /// The siblings that are live at `now`.
    pub fn live(&self, now: WallMicros) -> impl Iterator<Item = &Sibling<'a>> {
        self.siblings.iter().filter(move |sibling| sibling.is_live(now))
    }

    /// The winner under last-write-wins.
    #[must_use]
    pub fn newest(&self) -> Option<&Sibling<'a>> {
        self.siblings.iter().max_by_key(|sibling| sibling.version())
    }

    /// The vector as stored.
    #[must_use]
    pub fn vector(&self) -> VersionVector {
        self.seen.iter().map(Seen::entry).collect()
    }

    /// The context of a reader of this state: a write with this context replaces all of it.
    #[must_use]
    pub fn context(&self) -> Context {
        let mut vector = self.vector();
        self.sibling_entries().for_each(|entry| vector.observe(entry));
        let stamps = self.siblings.iter().map(|sibling| sibling.timestamp);
        let stamps = stamps.chain(self.seen.iter().map(|seen| seen.timestamp));
        Context { vector, timestamp: stamps.max().unwrap_or_default() }
    }

    /// For each sibling, the entry with which a context covers it and nothing that this state has not seen.
    pub(crate) fn sibling_entries(&self) -> impl Iterator<Item = Dot> {
        self.siblings.iter().map(|Sibling { dot, .. }| {
            let is_in_block = self.sequence_of(dot.origin) < dot.sequence && self.has_seen(*dot);
            if is_in_block { dot.block_entry() } else { *dot }
        })
    }

    /// Merges two states of one key.
    #[must_use]
    pub fn merge(&self, other: &KeyState<'a>) -> KeyState<'a> {
        let floor = self.floor.max(other.floor);
        let mut siblings = Vec::with_capacity(self.siblings.len() + other.siblings.len());
        for sibling in &self.siblings {
            match other.sibling(sibling.dot) {
                Some(twin) if twin.rank() > sibling.rank() => siblings.push(*twin),
                Some(_) => siblings.push(*sibling),
                None if !other.has_seen(sibling.dot) => siblings.push(*sibling),
                None => {}
            }
        }
        let news = |sibling: &&Sibling<'a>| {
            self.sibling(sibling.dot).is_none() && !self.has_seen(sibling.dot)
        };
        siblings.extend(other.siblings.iter().filter(news));
        siblings.retain(|sibling| !sibling.is_blind || Some(sibling.version()) >= floor);
        siblings.sort_unstable_by_key(|sibling| sibling.dot);
        let mut merged = KeyState { siblings, seen: self.seen.clone(), floor };
        other.seen.iter().for_each(|seen| merged.see(*seen));
        merged
    }

    /// Applies a write: replaces what the context covers, keeps the rest. The dot must be new,
    /// issued by this replica for this write.
    ///
    /// # Errors
    /// [`TooManySiblings`] if the write would take the key further beyond a limit; a write that
    /// replaces all other siblings is never refused.
    pub fn write(&mut self, write: Sibling<'a>, context: &Context) -> Result<(), TooManySiblings> {
        self.write_with_entry(write, write.dot, context)
    }

    /// As [`KeyState::write`], for a replica that may lack its own writes from before the dot's block: see `blocks.rs`.
    ///
    /// # Errors
    /// As [`KeyState::write`].
    #[doc(hidden)]
    pub fn write_in_block(
        &mut self,
        write: Sibling<'a>,
        context: &Context,
    ) -> Result<(), TooManySiblings> {
        self.write_with_entry(write, write.dot.block_entry(), context)
    }

    fn write_with_entry(
        &mut self,
        write: Sibling<'a>,
        entry: Dot,
        context: &Context,
    ) -> Result<(), TooManySiblings> {
        let stays = |sibling: &&Sibling<'_>| !context.vector.covers(sibling.dot);
        let size = |sibling: &Sibling<'_>| sibling.value.len();
        let count = self.siblings.iter().filter(stays).count() + 1;
        let bytes = self.siblings.iter().filter(stays).map(size).sum::<usize>() + write.value.len();
        let bytes_before = self.siblings.iter().map(size).sum();
        let has_more = count > SIBLINGS_MAX && count > self.siblings.len();
        let is_larger = bytes > SIBLING_BYTES_MAX && bytes > bytes_before;
        if count > 1 && (has_more || is_larger) {
            return Err(TooManySiblings { count, bytes });
        }
        self.siblings.retain(|sibling| !context.vector.covers(sibling.dot));
        for Dot { origin, sequence } in context.vector.iter() {
            self.see(Seen { origin, sequence, timestamp: context.timestamp });
        }
        let Dot { origin, sequence } = entry;
        self.see(Seen { origin, sequence, timestamp: write.timestamp });
        let at = self.siblings.partition_point(|sibling| sibling.dot < write.dot);
        self.siblings.insert(at, write);
        Ok(())
    }

    /// Keeps only some siblings. A rebuild uses it for those that another replica has seen and replaced.
    #[doc(hidden)]
    pub fn retain_siblings(&mut self, is_kept: impl FnMut(&Sibling<'a>) -> bool) {
        self.siblings.retain(is_kept);
    }

    /// Adds the entries that the partition's seen-set implies: every write up to `base` has been
    /// seen here.
    pub fn fill(&mut self, base: &VersionVector) {
        for Dot { origin, sequence } in base.iter() {
            self.see(Seen { origin, sequence, timestamp: Timestamp::ZERO });
        }
    }

    /// Removes the entries that the partition's seen-set implies; `fill` with the same or a later
    /// base restores them.
    pub fn strip(&mut self, base: &VersionVector) {
        self.seen.retain(|seen| !base.implies(seen.entry()));
    }

    /// The same for a state that replaces the stored state `earlier`, but keeps the entries of the origins that the key
    /// has had. The state then shows what it has replaced even if damage makes the seen-set unusable.
    #[doc(hidden)]
    pub fn strip_after(&mut self, earlier: &KeyState<'_>, base: &VersionVector) {
        let has_had = |origin: OriginId| {
            let mut dots = earlier.siblings.iter().map(|it| it.dot);
            earlier.sequence_of(origin) > 0
                || dots.any(|it| it.origin == origin || it.block_entry().origin == origin)
        };
        self.seen.retain(|seen| !base.implies(seen.entry()) || has_had(seen.origin));
    }

    /// Shortens the vector to `entries_max`, oldest entry first, as far as possible without
    /// dropping a value: it never removes an entry whose origin has a sibling here, and first
    /// removes those that `base`, the partition's seen-set, implies.
    pub fn prune(&mut self, entries_max: usize, base: &VersionVector) -> Pruned {
        let mut pruned = Pruned::default();
        while self.seen.len() > entries_max {
            let has_sibling = |seen: &Seen| {
                let mut entries =
                    self.siblings.iter().map(|it| it.dot).chain(self.sibling_entries());
                entries.any(|entry| entry.origin == seen.origin)
            };
            let oldest = self
                .seen
                .iter()
                .enumerate()
                .filter(|(_, seen)| !has_sibling(seen))
                .map(|(at, seen)| (!base.implies(seen.entry()), seen.timestamp, seen.origin, at))
                .min();
            let Some((is_needed, _, _, at)) = oldest else { break };
            self.seen.remove(at);
            if is_needed {
                pruned.truncated += 1;
            } else {
                pruned.implied += 1;
            }
        }
        pruned
    }

    fn sibling(&self, dot: Dot) -> Option<&Sibling<'a>> {
        let at = self.siblings.binary_search_by_key(&dot, |sibling| sibling.dot).ok()?;
        Some(&self.siblings[at])
    }

    fn has_seen(&self, dot: Dot) -> bool {
        dot.is_covered(|origin| self.sequence_of(origin))
    }

    fn sequence_of(&self, origin: OriginId) -> u64 {
        let found = self.seen.binary_search_by_key(&origin, |seen| seen.origin);
        found.map_or(0, |at| self.seen[at].sequence)
    }

    fn see(&mut self, seen: Seen) {
        if seen.sequence == 0 {
            return;
        }
        match self.seen.binary_search_by_key(&seen.origin, |entry| entry.origin) {
            // Ordered by sequence, then timestamp: a total order, so the maximum of two is their
            // merge.
            Ok(at) => self.seen[at] = self.seen[at].max(seen),
            Err(at) => self.seen.insert(at, seen),
        }
    }
}

/// First byte of an encoded state.
const FORMAT: u8 = 1;
const IS_DELETE: u8 = 1;
const IS_BLIND: u8 = 2;

/// # Format, version 1
///
/// | size     | field    | meaning                                                          |
/// |----------|----------|------------------------------------------------------------------|
/// | 1        | format   | 1                                                                |
/// | 1        | floor    | 0, or 1 and timestamp (8), origin (varint), sequence (varint)    |
/// | varint   | count    | entries of the vector                                            |
/// | each     | entry    | origin (varint, rising), sequence (varint, not 0), timestamp (8) |
/// | varint   | count    | siblings                                                         |
/// | each     | sibling  | see below                                                        |
///
/// A sibling: flags (1: delete 1, blind 2), origin, sequence (varints, dots ascending), timestamp (8),
/// expiry (varint), length (varint), value.
///
/// Nothing follows. The checksum is that of the record that contains it.
impl<'a> KeyState<'a> {
    /// Encodes the state.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let values: usize = self.siblings.iter().map(|sibling| sibling.value.len()).sum();
        let entries = self.siblings.len() + self.seen.len() + 1;
        let mut out = Vec::with_capacity(values + entries * 32);
        out.push(FORMAT);
        out.push(u8::from(self.floor.is_some()));
        if let Some((timestamp, dot)) = self.floor {
            out.extend_from_slice(&timestamp.0.to_le_bytes());
            put_dot(&mut out, dot);
        }
        varint::put(&mut out, self.seen.len() as u64);
        for seen in &self.seen {
            put_dot(&mut out, Dot { origin: seen.origin, sequence: seen.sequence });
            out.extend_from_slice(&seen.timestamp.0.to_le_bytes());
        }
        varint::put(&mut out, self.siblings.len() as u64);
        for sibling in &self.siblings {
            let flags = u8::from(sibling.is_delete) * IS_DELETE;
            out.push(flags | (u8::from(sibling.is_blind) * IS_BLIND));
            put_dot(&mut out, sibling.dot);
            out.extend_from_slice(&sibling.timestamp.0.to_le_bytes());
            varint::put(&mut out, sibling.expiry_ms);
            varint::put(&mut out, sibling.value.len() as u64);
            sibling.value.copy_to(&mut out);
        }
        out
    }

    /// Decodes a state, which borrows the bytes. Accepts only what `encode` can have written.
    ///
    /// # Errors
    /// [`InvalidState`] with the first rule broken.
    pub fn decode(bytes: &'a [u8]) -> Result<KeyState<'a>, InvalidState> {
        let mut reader = Reader::new(bytes);
        if reader.byte() != Some(FORMAT) {
            return Err(InvalidState("unknown format version"));
        }
        let floor = match reader.byte() {
            Some(0) => None,
            Some(1) => Some(take_version(&mut reader).ok_or(InvalidState("truncated floor"))?),
            _ => return Err(InvalidState("floor is neither absent nor present")),
        };
        let seen = take_seen(&mut reader)?;
        let siblings = take_siblings(&mut reader)?;
        if !reader.is_empty() {
            return Err(InvalidState("trailing bytes"));
        }
        let blind = |sibling: &Sibling<'_>| sibling.is_blind && Some(sibling.version()) != floor;
        if siblings.iter().any(blind) {
            return Err(InvalidState("a blind sibling is not at the floor"));
        }
        Ok(KeyState { siblings, seen, floor })
    }
}

fn put_dot(out: &mut Vec<u8>, dot: Dot) {
    varint::put(out, u64::from(dot.origin.0));
    varint::put(out, dot.sequence);
}

fn take_dot(reader: &mut Reader<'_>) -> Option<Dot> {
    Some(Dot { origin: OriginId(reader.small()?), sequence: reader.number()? })
}

fn take_version(reader: &mut Reader<'_>) -> Option<(Timestamp, Dot)> {
    Some((Timestamp(reader.fixed()?), take_dot(reader)?))
}

fn take_seen(reader: &mut Reader<'_>) -> Result<Vec<Seen>, InvalidState> {
    let cut = InvalidState("truncated vector");
    // Each entry has at least ten bytes, so the remaining length bounds the allocation.
    let count = reader.length().ok_or(cut)?;
    let mut entries: Vec<Seen> = Vec::with_capacity(count.min(reader.len() / 10));
    for _ in 0..count {
        let Dot { origin, sequence } = take_dot(reader).ok_or(cut)?;
        let timestamp = Timestamp(reader.fixed().ok_or(cut)?);
        if sequence == 0 || entries.last().is_some_and(|last| last.origin >= origin) {
            return Err(InvalidState("vector out of order"));
        }
        entries.push(Seen { origin, sequence, timestamp });
    }
    Ok(entries)
}

fn take_siblings<'a>(reader: &mut Reader<'a>) -> Result<Vec<Sibling<'a>>, InvalidState> {
    let cut = InvalidState("truncated siblings");
    let count = reader.length().ok_or(cut)?;
    let mut siblings: Vec<Sibling<'a>> = Vec::with_capacity(count.min(reader.len() / 13));
    for _ in 0..count {
        let flags = reader.byte().ok_or(cut)?;
        let dot = take_dot(reader).ok_or(cut)?;
        let timestamp = Timestamp(reader.fixed().ok_or(cut)?);
        let expiry_ms = reader.number().ok_or(cut)?;
        let len = reader.length().ok_or(cut)?;
        let value = reader.bytes(len).ok_or(cut)?;
        if flags > (IS_DELETE | IS_BLIND) || (flags & IS_DELETE != 0 && !value.is_empty()) {
            return Err(InvalidState("a sibling with unknown flags, or a delete with a value"));
        }
        if siblings.last().is_some_and(|last| last.dot >= dot) {
            return Err(InvalidState("siblings out of order"));
        }
        siblings.push(Sibling {
            dot,
            timestamp,
            is_delete: flags & IS_DELETE != 0,
            is_blind: flags & IS_BLIND != 0,
            expiry_ms,
            value: Value::Whole(value),
        });
    }
    Ok(siblings)
}

#[cfg(test)]
pub(super) mod tests;
