//! The set of writes that have been merged into a replica of a partition.
//!
//! The replica of a partition consists of its records and this set. Replication, catch-up, hints
//! and the purge of tombstones all use it to check whether a dot has been merged. The idea is the
//! node clock of Gonçalves, Almeida, Baquero and Fonte, "Anti-Entropy without Merkle Trees, Deletes
//! without Tombstones" (SRDS 2017).
//!
//! For each origin it stores *runs* of consecutive dots: the first, from 1 to `base`, and those
//! above it. Each run stores the timestamp at its end. The timestamps of an origin increase, so
//! every write after a run has a later timestamp than its end; [`SeenSet::lacks`] returns that
//! bound. Only a node that has lost its disks may restart with earlier timestamps.
//!
//! Invariant: runs neither touch nor overlap, so equal sets have equal encodings, and
//! [`SeenSet::union`] is commutative, associative and idempotent. The set is bounded, so it may
//! contain less than was merged, but never more: a missing dot costs a repeated transfer, a wrong
//! one costs data.
//!
//! # Format, version 1
//!
//! | size   | field  | meaning                                                         |
//! |--------|--------|-----------------------------------------------------------------|
//! | 1      | format | 1                                                               |
//! | varint | count  | origins, at most [`ORIGINS_MAX`]                                |
//! | each   | origin | id (varint, rising), base (varint), its timestamp (8), runs (varint) |
//! | each   | run    | dots missing before it (varint, not 0), its length less one (varint), timestamp (8) |
//!
//! Nothing follows.

pub(crate) mod spans;

use std::collections::BTreeMap;

use smallvec::SmallVec;

use super::varint::{self, Reader};
use super::{Dot, OriginId, Timestamp, VersionVector};

/// Maximum number of runs above the base, for each origin.
pub const RUNS_MAX: usize = 1 << 16;
/// Maximum number of origins in one set.
pub const ORIGINS_MAX: usize = 4096;

/// A gap of this length consists of skipped sequences: no partition has so many consecutive unseen
/// writes.
const VOID_MIN: u64 = 1 << 40;
/// A data directory that replaces a lost one starts at least this many sequences later, because it
/// was created at least as many microseconds later. Its clock may have started below the timestamps
/// of the lost one, before it received them from other nodes, so timestamps need not increase
/// across such a gap.
const DIRECTORY_MIN: u64 = 1 << 20;
const FORMAT: u8 = 1;
/// Minimum size of an encoded origin, in bytes.
const ORIGIN_SIZE_MIN: usize = 11;
/// Minimum size of an encoded run, in bytes.
const RUN_SIZE_MIN: usize = 10;

/// The bytes are not an encoded set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid seen-set: {0}")]
pub struct InvalidSeen(pub &'static str);

/// The end of a run of consecutive dots of one origin; its first dot is the key in the map. When
/// two runs are joined, the greater one defines the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Run {
    last: u64,
    stamp: Timestamp,
}

/// What has been seen of one origin.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct SeenOrigin {
    base: u64,
    base_stamp: Timestamp,
    /// Keyed by first dot; each begins more than one beyond the end of the previous run.
    above: BTreeMap<u64, Run>,
}

type Origins = SmallVec<(OriginId, SeenOrigin), 1>;

/// A set of dots. Equal sets contain the same writes with the same timestamps.
#[derive(Clone, Debug, Default)]
pub struct SeenSet {
    /// Sorted by origin; none is empty. The first needs no memory of its own: each write looks for its origin in another
    /// partition, and most nodes are the origin of most writes that they get.
    origins: Origins,
    unnoted: u64,
}

impl SeenOrigin {
    /// All dots from 1 to here have been seen.
    #[inline]
    #[must_use]
    pub fn base(&self) -> u64 {
        self.base
    }

    /// No write of this origin above the base has a timestamp at or below this.
    #[must_use]
    pub fn base_stamp(&self) -> Timestamp {
        self.base_stamp
    }

    /// The least dot seen.
    #[must_use]
    pub fn first(&self) -> Option<u64> {
        self.runs().next().map(|(first, ..)| first)
    }

    /// The greatest dot seen.
    #[inline]
    #[must_use]
    pub fn last(&self) -> u64 {
        self.above.last_key_value().map_or(self.base, |(_, run)| run.last)
    }

    /// No write of this origin above the last one has a timestamp at or below this.
    #[must_use]
    pub fn last_stamp(&self) -> Timestamp {
        self.above.last_key_value().map_or(self.base_stamp, |(_, run)| run.stamp)
    }

    /// Whether every dot up to the last has been seen.
    #[must_use]
    pub fn is_contiguous(&self) -> bool {
        self.above.is_empty()
    }

    /// Runs of dots above the base.
    #[must_use]
    pub fn run_count(&self) -> usize {
        self.above.len()
    }

    /// Whether this dot has been seen.
    #[must_use]
    pub fn contains(&self, sequence: u64) -> bool {
        sequence <= self.base
            || self
                .above
                .range(..=sequence)
                .next_back()
                .is_some_and(|(_, run)| sequence <= run.last)
    }

    /// Whether every dot that the other has seen has been seen here.
    #[inline]
    #[must_use]
    pub fn covers(&self, other: &SeenOrigin) -> bool {
        self.base_covers(other) || self.lacked_runs(other).next().is_none()
    }

    /// `Some(t0)` if the other has seen dots that are not here: all of them have later timestamps.
    #[inline]
    #[must_use]
    pub fn lacks(&self, other: &SeenOrigin) -> Option<Timestamp> {
        if self.base_covers(other) { None } else { self.lacks_in_runs(other, u64::MAX) }
    }

    /// The usual case between replicas, which needs no walk over runs.
    #[inline]
    fn base_covers(&self, other: &SeenOrigin) -> bool {
        other.base <= self.base && other.above.is_empty()
    }

    /// All dots above `created` are known to be of one data directory.
    fn lacks_in_runs(&self, other: &SeenOrigin, created: u64) -> Option<Timestamp> {
        let stamps_before = self.lacked_runs(other).map(|(first, last)| {
            let (end, stamp) = self.end_before(first);
            if end >= created || last - end < DIRECTORY_MIN { stamp } else { Timestamp::ZERO }
        });
        stamps_before.min()
    }

    /// `(first, last, timestamp)` of every run, ascending.
    fn runs(&self) -> impl Iterator<Item = (u64, u64, Timestamp)> + '_ {
        let base = (self.base > 0).then_some((1, self.base, self.base_stamp));
        base.into_iter().chain(self.above.iter().map(|(first, run)| (*first, run.last, run.stamp)))
    }

    fn is_empty(&self) -> bool {
        self.base == 0 && self.base_stamp == Timestamp::ZERO && self.above.is_empty()
    }

    /// Adds a dot that is not contained. Returns `false` if the set is full.
    fn note(&mut self, sequence: u64, stamp: Timestamp) -> bool {
        if sequence == self.base + 1 {
            self.raise(sequence, stamp);
            return true;
        }
        // In order above a gap: the last run grows, and nothing is allocated.
        if let Some((first, run)) = self.above.range_mut(..sequence).next_back()
            && run.last + 1 == sequence
        {
            let first = *first;
            *run = Run { last: sequence, stamp };
            if let Some(next) = self.above.remove(&sequence.saturating_add(1)) {
                self.above.insert(first, next);
            }
            return true;
        }
        let next = self.above.remove(&sequence.saturating_add(1));
        if next.is_none() && self.above.len() >= RUNS_MAX {
            return false;
        }
        self.above.insert(sequence, next.unwrap_or(Run { last: sequence, stamp }));
        true
    }

    /// All dots up to `base` have been seen.
    fn raise(&mut self, base: u64, stamp: Timestamp) {
        let own = Run { last: self.base, stamp: self.base_stamp };
        let mut joined = own.max(Run { last: base, stamp });
        while let Some(entry) = self.above.first_entry()
            && *entry.key() <= joined.last.saturating_add(1)
        {
            joined = joined.max(entry.remove());
        }
        (self.base, self.base_stamp) = (joined.last, joined.stamp);
    }

    fn add_run(&mut self, first: u64, last: u64, stamp: Timestamp) {
        if first <= self.base.saturating_add(1) {
            return self.raise(last, stamp);
        }
        let mut joined = (first, Run { last, stamp });
        // All that touch or overlap: they begin no later than just behind the end of this one.
        while let Some((begin, run)) = self.above.range(..=last.saturating_add(1)).next_back()
            && run.last.saturating_add(1) >= first
        {
            let (begin, run) = (*begin, *run);
            self.above.remove(&begin);
            joined = (joined.0.min(begin), joined.1.max(run));
        }
        self.above.insert(joined.0, joined.1);
    }

    /// Adds all dots of the other; returns how many runs did not fit.
    fn union(&mut self, other: &SeenOrigin) -> u64 {
        self.raise(other.base, other.base_stamp);
        for (first, run) in &other.above {
            self.add_run(*first, run.last, run.stamp);
        }
        let mut dropped = 0;
        while self.above.len() > RUNS_MAX {
            // Drop the greatest run: the remaining ones join the base first.
            self.above.pop_last();
            dropped += 1;
        }
        dropped
    }

    /// Dots that the other has and this one lacks: the first and last of each range, ascending.
    fn lacked_runs(&self, other: &SeenOrigin) -> impl Iterator<Item = (u64, u64)> {
        let mut theirs = other.runs().map(|(first, last, _)| (first, last));
        let (mut own, mut rest) = (self.runs().peekable(), None);
        std::iter::from_fn(move || {
            loop {
                let (first, last) = rest.take().or_else(|| theirs.next())?;
                while own.next_if(|run| run.1 < first).is_some() {}
                match own.peek() {
                    // Runs do not touch, so what follows the end is not in this set.
                    Some((begin, end, _)) if *begin <= first => {
                        rest = (*end < last).then(|| (end + 1, last));
                    }
                    Some((begin, ..)) if *begin <= last => {
                        rest = Some((*begin, last));
                        return Some((first, begin - 1));
                    }
                    _ => return Some((first, last)),
                }
            }
        })
    }

    /// Number of dots that the other has and this one lacks. A range of [`VOID_MIN`] or more counts
    /// as one: it contains no writes, only the sequences that were skipped when a data directory
    /// was created.
    fn lacked(&self, other: &SeenOrigin) -> u64 {
        let lengths = self.lacked_runs(other).map(|(first, last)| last - first + 1);
        let counted = lengths.map(|length| if length < VOID_MIN { length } else { 1 });
        counted.fold(0, u64::saturating_add)
    }

    /// End of the last run before this dot, and its timestamp.
    fn end_before(&self, sequence: u64) -> (u64, Timestamp) {
        match self.above.range(..sequence).next_back() {
            Some((_, run)) => (run.last, run.stamp),
            None => (self.base, self.base_stamp),
        }
    }
}

/// The value for origins that are not in the set.
static NOTHING: SeenOrigin =
    SeenOrigin { base: 0, base_stamp: Timestamp::ZERO, above: BTreeMap::new() };

impl SeenSet {
    /// An empty set.
    #[must_use]
    pub const fn new() -> SeenSet {
        SeenSet { origins: SmallVec::new(), unnoted: 0 }
    }

    /// Whether nothing has been seen.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.origins.is_empty()
    }

    /// All origins of which something has been seen, ascending.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (OriginId, &SeenOrigin)> + '_ {
        self.origins.iter().map(|(origin, seen)| (*origin, seen))
    }

    /// What has been seen of this origin.
    #[inline]
    #[must_use]
    pub fn of(&self, origin: OriginId) -> &SeenOrigin {
        match self.position_of(origin) {
            Ok(at) => &self.origins[at].1,
            Err(_) => &NOTHING,
        }
    }

    /// Adds a write; returns whether it is new. Adding dots in order does not allocate. Beyond
    /// [`RUNS_MAX`] gaps a new write is not recorded; catch-up repairs that.
    #[inline]
    pub fn see(&mut self, dot: Dot, stamp: Timestamp) -> bool {
        if dot.sequence == 0 || self.contains(dot) {
            return false;
        }
        let is_noted = match self.position_or_insert(dot.origin) {
            Some(at) => self.origins[at].1.note(dot.sequence, stamp),
            None => false,
        };
        self.unnoted += u64::from(!is_noted);
        true
    }

    /// Adds all dots of an origin from its last one up to `last`, whose timestamp is `stamp`. Does nothing if the set
    /// contains no dot of the origin.
    #[doc(hidden)]
    pub fn extend_last_run(&mut self, last: Dot, stamp: Timestamp) {
        let Ok(at) = self.position_of(last.origin) else { return };
        let seen = &mut self.origins[at].1;
        if !(1..last.sequence).contains(&seen.last()) {
            return;
        }
        match seen.above.last_entry() {
            Some(mut run) => *run.get_mut() = Run { last: last.sequence, stamp },
            None => (seen.base, seen.base_stamp) = (last.sequence, stamp),
        }
    }

    /// Prefetches the first three origins: the usual number of replicas.
    #[doc(hidden)]
    #[inline]
    pub fn prefetch(&self) {
        if self.origins.spilled() {
            crate::prefetch::lines(&self.origins, 3);
        }
    }

    /// Whether this write has been seen.
    #[must_use]
    pub fn contains(&self, dot: Dot) -> bool {
        self.of(dot.origin).contains(dot.sequence)
    }

    /// For each origin, the dot up to which all have been seen.
    #[must_use]
    pub fn base(&self) -> VersionVector {
        self.iter().map(|(origin, seen)| Dot { origin, sequence: seen.base }).collect()
    }

    /// The greatest dot seen of this origin; 0 if none.
    #[must_use]
    pub fn last(&self, origin: OriginId) -> u64 {
        self.of(origin).last()
    }

    /// The greatest timestamp at the end of a run: no write in the set is later.
    #[must_use]
    pub fn newest(&self) -> Timestamp {
        self.iter().map(|(_, seen)| seen.last_stamp()).max().unwrap_or_default()
    }

    /// Adds everything that the other has seen.
    pub fn union(&mut self, other: &SeenSet) {
        for (origin, seen) in other.iter() {
            self.unnoted += match self.position_or_insert(origin) {
                Some(at) => self.origins[at].1.union(seen),
                None => 1,
            };
        }
    }

    /// Whether everything that the other has seen has been seen here.
    #[must_use]
    pub fn covers(&self, other: &SeenSet) -> bool {
        other.iter().all(|(origin, seen)| self.of(origin).covers(seen))
    }

    /// Whether both have seen the same writes.
    #[must_use]
    pub fn is_same(&self, other: &SeenSet) -> bool {
        self.covers(other) && other.covers(self)
    }

    /// `Some(t0)` if the other has seen writes that this set lacks: all of them are later than
    /// `t0`. Gaps that both sets have do not affect it.
    #[must_use]
    pub fn lacks(&self, other: &SeenSet) -> Option<Timestamp> {
        other.iter().filter_map(|(origin, seen)| self.of(origin).lacks(seen)).min()
    }

    /// As [`SeenSet::lacks`], given the sequence above which each origin's present data directory began. Sequences that an
    /// origin has skipped since are then not taken for a new directory, whose timestamps may be earlier.
    #[doc(hidden)]
    #[must_use]
    pub fn lacks_given(
        &self,
        other: &SeenSet,
        created: impl Fn(OriginId) -> Option<u64>,
    ) -> Option<Timestamp> {
        let lacks = |(origin, seen)| {
            self.of(origin).lacks_in_runs(seen, created(origin).unwrap_or(u64::MAX))
        };
        other.iter().filter_map(lacks).min()
    }

    /// How many writes the other has seen that this set lacks.
    #[must_use]
    pub fn lacked(&self, other: &SeenSet) -> u64 {
        let count = |(origin, seen)| self.of(origin).lacked(seen);
        other.iter().map(count).fold(0, u64::saturating_add)
    }

    /// Declares that no write of this origin up to `sequence` is missing: those not in the set were
    /// never made, or are lost. Only the origin itself may declare this. Later writes have
    /// timestamps above `stamp`.
    pub fn void_up_to(&mut self, origin: OriginId, sequence: u64, stamp: Timestamp) {
        if sequence == 0 {
            return;
        }
        match self.position_or_insert(origin) {
            Some(at) => self.origins[at].1.raise(sequence, stamp),
            None => self.unnoted += 1,
        }
    }

    /// How often an addition did not fit. Not part of the set.
    #[must_use]
    pub fn unnoted(&self) -> u64 {
        self.unnoted
    }

    /// A digest that is equal for all sets of the same writes.
    #[must_use]
    pub fn digest(&self) -> u64 {
        let mut bytes = Vec::with_capacity(64);
        for (origin, seen) in self.iter().filter(|(_, seen)| seen.last() > 0) {
            varint::put(&mut bytes, u64::from(origin.0));
            varint::put(&mut bytes, seen.base);
            for (first, run) in &seen.above {
                varint::put(&mut bytes, *first);
                varint::put(&mut bytes, run.last);
            }
            // No run begins at 0, so this ends them.
            bytes.push(0);
        }
        twox_hash::XxHash3_64::oneshot(&bytes)
    }

    /// Appends the encoded set.
    pub fn encode(&self, out: &mut Vec<u8>) {
        self.encode_within(out, usize::MAX);
    }

    /// Appends the encoded set, or as much of it as fits in about `size_max` bytes: a subset is
    /// still correct. Bases and the last run of each origin are always included.
    pub fn encode_within(&self, out: &mut Vec<u8>, size_max: usize) {
        let mut room = size_max / (2 * RUN_SIZE_MIN + 8);
        out.push(FORMAT);
        varint::put(out, self.origins.len() as u64);
        for (origin, seen) in self.iter() {
            varint::put(out, u64::from(origin.0));
            varint::put(out, seen.base);
            out.extend_from_slice(&seen.base_stamp.0.to_le_bytes());
            let kept = seen.above.len().saturating_sub(1).min(room);
            room -= kept;
            let last = seen.above.last_key_value();
            varint::put(out, (kept + usize::from(last.is_some())) as u64);
            let mut end = seen.base;
            for (first, run) in seen.above.iter().take(kept).chain(last) {
                varint::put(out, first - end - 1);
                varint::put(out, run.last - first);
                out.extend_from_slice(&run.stamp.0.to_le_bytes());
                end = run.last;
            }
        }
    }

    /// Decodes a set from untrusted bytes.
    ///
    /// # Errors
    /// [`InvalidSeen`] unless they are exactly what `encode` writes.
    pub fn decode(bytes: &[u8]) -> Result<SeenSet, InvalidSeen> {
        let mut reader = Reader::new(bytes);
        if reader.byte() != Some(FORMAT) {
            return Err(InvalidSeen("unknown format version"));
        }
        let count = reader.length().filter(|count| *count <= ORIGINS_MAX);
        let count = count.ok_or(InvalidSeen("too many origins"))?;
        let mut origins: Origins =
            Origins::with_capacity(count.min(reader.len() / ORIGIN_SIZE_MIN));
        for _ in 0..count {
            let origin = OriginId(reader.small().ok_or(InvalidSeen("truncated"))?);
            if origins.last().is_some_and(|last| last.0 >= origin) {
                return Err(InvalidSeen("origins out of order"));
            }
            let seen = take_origin(&mut reader)?;
            if seen.is_empty() {
                return Err(InvalidSeen("an origin has no writes"));
            }
            origins.push((origin, seen));
        }
        if !reader.is_empty() {
            return Err(InvalidSeen("trailing bytes"));
        }
        Ok(SeenSet { origins, unnoted: 0 })
    }

    #[inline]
    fn position_of(&self, origin: OriginId) -> Result<usize, usize> {
        self.origins.binary_search_by_key(&origin, |entry| entry.0)
    }

    fn position_or_insert(&mut self, origin: OriginId) -> Option<usize> {
        match self.position_of(origin) {
            Ok(at) => Some(at),
            Err(_) if self.origins.len() >= ORIGINS_MAX => None,
            Err(at) => {
                self.origins.insert(at, (origin, SeenOrigin::default()));
                Some(at)
            }
        }
    }
}

fn take_origin(reader: &mut Reader<'_>) -> Result<SeenOrigin, InvalidSeen> {
    let cut = InvalidSeen("truncated");
    let base = reader.number().ok_or(cut)?;
    let base_stamp = Timestamp(reader.fixed().ok_or(cut)?);
    let count = reader.number().ok_or(cut)?;
    let room = (reader.len() / RUN_SIZE_MIN).min(RUNS_MAX);
    if usize::try_from(count).map_or(true, |count| count > room) {
        return Err(InvalidSeen("too many runs"));
    }
    let mut above = BTreeMap::new();
    let mut end = base;
    for _ in 0..count {
        let missing = reader.number().filter(|missing| *missing > 0);
        let missing = missing.ok_or(InvalidSeen("a run without a gap before it"))?;
        let first = end.checked_add(missing).and_then(|first| first.checked_add(1));
        let first = first.ok_or(InvalidSeen("run out of range"))?;
        let length = reader.number().ok_or(cut)?;
        let last = first.checked_add(length).ok_or(InvalidSeen("run out of range"))?;
        let stamp = Timestamp(reader.fixed().ok_or(cut)?);
        above.insert(first, Run { last, stamp });
        end = last;
    }
    Ok(SeenOrigin { base, base_stamp, above })
}

/// Equal if they contain the same writes with the same timestamps.
impl PartialEq for SeenSet {
    fn eq(&self, other: &SeenSet) -> bool {
        self.origins == other.origins
    }
}

impl Eq for SeenSet {}

#[cfg(test)]
mod tests;
