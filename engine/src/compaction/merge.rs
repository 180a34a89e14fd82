//! The records that a compaction step keeps, merged from sorted sources. Pure: it never blocks.
//!
//! Sources are ordered newest first, and return records from memory. When one runs out, the merge
//! names the source to refill and resumes afterwards.
//!
//! Invariant: records are returned in strictly ascending order, and each key of any source exactly
//! once, unless [`Retention`] allows dropping it.

use crate::log::Lsn;
use crate::merge::{KeyMerge, newest};
use crate::model::siblings::KeyState;
use crate::model::{Kind, RecordRef, Token, Value, WallMicros};
use crate::sstable::PartitionRun;

/// Sorted records, some of them in memory.
pub trait Source {
    /// Token of the next record, if it is in memory.
    fn token(&self) -> Option<Token>;
    /// The next record.
    ///
    /// # Panics
    /// When [`Source::token`] is `None`.
    fn record(&self) -> RecordRef<'_>;
    /// Advances to the next record.
    fn advance(&mut self);
    /// Whether no records follow those in memory.
    fn is_finished(&self) -> bool;
}

/// Decides which records may be dropped. Implemented by the shard; in a cluster the decision
/// depends on what all replicas have seen.
pub trait Retention {
    /// Whether the record belongs to a dropped generation of its partition. Such records are
    /// removed wherever they are found, before any comparison with others.
    fn is_dropped(&self, record: &RecordRef<'_>) -> bool;
    /// Estimated bytes of such records in a partition of a table; exact if it is all of them. The
    /// table was written for a ring of `2^partition_bits`.
    fn dropped_bytes(&self, _run: &PartitionRun, _partition_bits: u32) -> u64 {
        0
    }
    /// Whether a tombstone or an expired record may be purged. Called only where the other records
    /// of its key that were logged up to `released` are superseded and dropped with it.
    fn is_purgeable(&self, record: &RecordRef<'_>, released: Lsn) -> bool;
    /// Whether an expired put that is not purged is replaced by a tombstone of the same version.
    #[doc(hidden)]
    fn drops_expired_value(&self, _record: &RecordRef<'_>) -> bool {
        false
    }
    /// Values that expire after this time are kept, whatever the clock shows.
    #[doc(hidden)]
    fn expiry_limit(&self) -> WallMicros {
        WallMicros(u64::MAX)
    }
}

/// Nothing was dropped, and every dead record may be purged: a shard without replicas.
#[derive(Clone, Copy, Debug, Default)]
pub struct PurgeAll;

impl Retention for PurgeAll {
    fn is_dropped(&self, _record: &RecordRef<'_>) -> bool {
        false
    }
    fn is_purgeable(&self, _record: &RecordRef<'_>, _released: Lsn) -> bool {
        true
    }
}

/// What the merge needs next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// [`Merge::record`] is the next record; then [`Merge::advance`].
    Ready,
    /// A key was dropped; call again. Returned so that the caller can yield in long runs of dead keys.
    Gone,
    /// Refill this source, then call again.
    Dry(usize),
    /// Every source has ended.
    Finished,
}

/// Counters of a merge.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct MergeStats {
    /// Records read.
    pub read: u64,
    /// Records of dropped partition generations.
    pub dropped: u64,
    /// Tombstones and expired records that were purged.
    pub purged: u64,
    /// Records returned.
    pub kept: u64,
}

/// A merge of sorted sources.
#[derive(Debug)]
pub struct Merge<S> {
    sources: Vec<S>,
    /// The sources that have records in memory and are not in `moved`.
    keys: KeyMerge<usize>,
    /// Sources whose first record must be read again.
    moved: Vec<usize>,
    /// The source that holds the newest record of the current key.
    winner: Option<usize>,
    /// Whether that record has expired, and is returned as a tombstone.
    drops_value: bool,
    /// Records that are dead at this time may be purged, if any may.
    now: WallMicros,
    bottom: Option<Lsn>,
    stats: MergeStats,
}

impl<S: Source> Merge<S> {
    /// A merge of sources, newest first, as of `now`. `bottom` means that every record logged up to
    /// that LSN, unless superseded by a newer one, is in the sources, so that dead records have
    /// nothing left to hide.
    #[must_use]
    pub fn new(sources: Vec<S>, now: WallMicros, bottom: Option<Lsn>) -> Merge<S> {
        let moved = (0..sources.len()).rev().collect();
        Merge {
            keys: KeyMerge::default(),
            moved,
            winner: None,
            drops_value: false,
            sources,
            now,
            bottom,
            stats: MergeStats::default(),
        }
    }

    /// The sources, to refill one.
    pub fn sources_mut(&mut self) -> &mut [S] {
        &mut self.sources
    }

    /// Counters so far.
    #[must_use]
    pub fn stats(&self) -> MergeStats {
        self.stats
    }

    /// Finds the next record, if memory holds enough to determine it.
    pub fn poll<R: Retention + ?Sized>(&mut self, retention: &R) -> Step {
        if self.winner.is_some() {
            return Step::Ready;
        }
        while let Some(&index) = self.moved.last() {
            let source = &self.sources[index];
            match source.token() {
                Some(token) => self.keys.push_loaded(token, index),
                None if source.is_finished() => {}
                None => return Step::Dry(index),
            }
            self.moved.pop();
        }
        let (sources, stats) = (&self.sources, &mut self.stats);
        if !self.keys.select_key(|index| sources[*index].record()) {
            return Step::Finished;
        }
        let versions = self.keys.current().map(|index| (*index, sources[*index].record()));
        let versions = versions.filter(|(_, record)| {
            let is_dropped = retention.is_dropped(record);
            stats.dropped += u64::from(is_dropped);
            !is_dropped
        });
        if let Some((winner, record)) = newest(versions) {
            let is_purged = self.bottom.is_some_and(|released| {
                is_dead(&record, self.now) && retention.is_purgeable(&record, released)
            });
            stats.purged += u64::from(is_purged);
            self.drops_value = record.kind == Kind::Put
                && record.is_expired(self.now)
                && retention.drops_expired_value(&record);
            if !is_purged {
                stats.kept += 1;
                self.winner = Some(winner);
                return Step::Ready;
            }
        }
        self.advance();
        Step::Gone
    }

    /// The current record, after [`Step::Ready`].
    ///
    /// # Panics
    /// When `poll` did not return [`Step::Ready`].
    #[must_use]
    pub fn record(&self) -> RecordRef<'_> {
        let record = self.sources[self.winner.expect("poll said that a record is ready")].record();
        match self.drops_value {
            true => RecordRef { kind: Kind::Delete, expiry_ms: 0, value: Value::EMPTY, ..record },
            false => record,
        }
    }

    /// The source of [`Merge::record`], unless that is a tombstone in place of an expired value.
    pub(crate) fn source(&self) -> Option<&S> {
        self.winner.filter(|_| !self.drops_value).map(|winner| &self.sources[winner])
    }

    /// Whether [`Merge::record`] is a tombstone in place of an expired value.
    pub(crate) fn drops_value(&self) -> bool {
        self.drops_value
    }

    /// Moves past the current key in every source.
    pub fn advance(&mut self) {
        self.winner = None;
        while let Some(index) = self.keys.pop_current() {
            self.sources[index].advance();
            self.stats.read += 1;
            self.moved.push(index);
        }
    }
}

/// Whether the record has no readable value at `now`.
fn is_dead(record: &RecordRef<'_>, now: WallMicros) -> bool {
    match record.kind {
        Kind::Siblings => {
            KeyState::of_record(record).is_ok_and(|state| state.live(now).next().is_none())
        }
        Kind::Put | Kind::Delete => !record.is_live(now),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Dot, NamespaceId, OriginId, Record, Timestamp};
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    /// A source that loads a few records at a time.
    struct Batches {
        records: Vec<Record>,
        next: usize,
        in_memory: usize,
        batch: usize,
    }

    impl Source for Batches {
        fn token(&self) -> Option<Token> {
            (self.next < self.in_memory).then(|| self.records[self.next].token)
        }
        fn record(&self) -> RecordRef<'_> {
            assert!(self.next < self.in_memory);
            self.records[self.next].as_ref()
        }
        fn advance(&mut self) {
            self.next += 1;
        }
        fn is_finished(&self) -> bool {
            self.in_memory == self.records.len()
        }
    }

    type Key = (Token, NamespaceId, Vec<u8>);

    fn record() -> impl Strategy<Value = Record> {
        // Few tokens and keys, so that versions, and different keys of one token, often meet. All
        // else follows from the timestamp, because one write has one content.
        (0u64..4, 0u32..2, 0u8..4, 1u64..60, 0u32..3).prop_map(
            |(token, namespace, key, stamp, incarnation)| {
                let live = !stamp.is_multiple_of(3);
                Record {
                    token: Token(token << 60),
                    namespace: NamespaceId(namespace),
                    incarnation,
                    kind: if live { Kind::Put } else { Kind::Delete },
                    dot: Dot { origin: OriginId(incarnation), sequence: stamp },
                    timestamp: Timestamp(stamp),
                    expiry_ms: if live { (stamp * 7) % 20 } else { 0 },
                    key: vec![key + 1],
                    value: if live { stamp.to_le_bytes().to_vec() } else { Vec::new() },
                }
            },
        )
    }

    struct Rules;
    impl Retention for Rules {
        fn is_dropped(&self, record: &RecordRef<'_>) -> bool {
            record.incarnation == 0
        }
        fn is_purgeable(&self, record: &RecordRef<'_>, released: Lsn) -> bool {
            assert_eq!(released, Lsn(7));
            record.timestamp.0.is_multiple_of(2)
        }
    }

    fn key_of(record: &Record) -> Key {
        (record.token, record.namespace, record.key.clone())
    }

    /// Sources with each key at most once, as in tables.
    fn sources(tables: &[Vec<Record>], batch: usize) -> Vec<Batches> {
        tables
            .iter()
            .map(|table| {
                let sorted: BTreeMap<Key, Record> =
                    table.iter().map(|record| (key_of(record), record.clone())).collect();
                Batches { records: sorted.into_values().collect(), next: 0, in_memory: 0, batch }
            })
            .collect()
    }

    fn run(mut merge: Merge<Batches>) -> (Vec<Record>, MergeStats) {
        let mut merged = Vec::new();
        loop {
            match merge.poll(&Rules) {
                Step::Ready => {
                    merged.push(merge.record().to_owned());
                    merge.advance();
                }
                Step::Gone => {}
                Step::Dry(index) => {
                    let source = &mut merge.sources_mut()[index];
                    source.in_memory = (source.in_memory + source.batch).min(source.records.len());
                }
                Step::Finished => return (merged, merge.stats()),
            }
        }
    }

    proptest! {
        #[test]
        fn merge_yields_the_newest_version_of_each_key(
            tables in prop::collection::vec(prop::collection::vec(record(), 0..20), 0..7),
            batch in 1usize..5, now in 0u64..20_000, is_bottom: bool,
        ) {
            let now = WallMicros(now);
            let mut model: BTreeMap<Key, Record> = BTreeMap::new();
            let made = sources(&tables, batch);
            let read: usize = made.iter().map(|source| source.records.len()).sum();
            for record in made.iter().flat_map(|source| &source.records) {
                if record.incarnation == 0 {
                    continue;
                }
                let best = model.entry(key_of(record)).or_insert_with(|| record.clone());
                let rank = |record: &Record| (record.incarnation, record.as_ref().version());
                if rank(record) > rank(best) {
                    *best = record.clone();
                }
            }
            model.retain(|_, record| {
                !is_bottom || record.as_ref().is_live(now) || record.timestamp.0 % 2 == 1
            });
            let (merged, stats) = run(Merge::new(made, now, is_bottom.then_some(Lsn(7))));
            let expected: Vec<_> = model.into_values().map(|r| (key_of(&r), r.as_ref().version().0)).collect();
            let found: Vec<_> = merged.iter().map(|r| (key_of(r), r.as_ref().version().0)).collect();
            prop_assert_eq!(found, expected);
            prop_assert_eq!((stats.read, stats.kept), (read as u64, merged.len() as u64));
        }
    }

    #[test]
    fn later_state_wins_between_equal_versions() {
        // A merge that found only older siblings has its predecessor's version.
        let state = |value: &[u8]| Record {
            token: Token(7),
            namespace: NamespaceId(0),
            incarnation: 1,
            kind: Kind::Siblings,
            dot: Dot { origin: OriginId(1), sequence: 9 },
            timestamp: Timestamp(9),
            expiry_ms: 0,
            key: b"k".to_vec(),
            value: value.to_vec(),
        };
        for (newer, older) in [(b"aa", b"zz"), (b"zz", b"aa")] {
            let tables = [vec![state(newer)], vec![state(older)], vec![state(b"mm")]];
            let (merged, _) = run(Merge::new(sources(&tables, 9), WallMicros(0), None));
            assert_eq!(merged, [state(newer)]);
        }
    }

    #[test]
    fn keys_with_one_token_are_merged_in_key_order() {
        let record = |key: u32, stamp: u64| Record {
            token: Token(7),
            namespace: NamespaceId(0),
            incarnation: 1,
            kind: Kind::Put,
            dot: Dot { origin: OriginId(1), sequence: stamp },
            timestamp: Timestamp(stamp),
            expiry_ms: 0,
            key: key.to_be_bytes().to_vec(),
            value: Vec::new(),
        };
        let tables: Vec<Vec<Record>> =
            (1..=3).map(|n| (0..2000).map(|key| record(key * n, u64::from(n))).collect()).collect();
        let (merged, _) = run(Merge::new(sources(&tables, 100), WallMicros(0), Some(Lsn(7))));
        assert!(merged.is_sorted_by(|a, b| a.key < b.key));
        // Keys 0..2000, the evens to 4000, the multiples of 3 to 6000.
        assert_eq!(merged.len(), 2000 + 1000 + 667 - 333 + 1000 - 334 + 333 - 333);
    }
}
