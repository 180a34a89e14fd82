//! Estimates how much space a compaction step would free, from a sample of each table's records.
//!
//! A table's metadata shows neither the namespaces of its records nor which of them are deleted by
//! newer tables. So up to [`SAMPLES_MAX`] records of each table are read once, at random byte
//! positions: a large value is chosen as often as its size deserves. The samples stay in memory, so
//! a dropped namespace, an expiry or a new purge floor is evaluated without any read. Each newer
//! table is searched for the sampled keys once.
//!
//! Invariant: a sample counts as garbage only if a step over its token would remove it, so a rewrite
//! leaves no reason for another one. An estimate only selects steps: the merge decides what is kept.

use std::collections::{BTreeMap, BTreeSet};

use super::RetentionRules;
use crate::compaction::plan::to_u64;
use crate::compaction::{Retention, Step, work_of};
use crate::disk::File;
use crate::error::{Error, Result};
use crate::log::Lsn;
use crate::model::siblings::KeyState;
use crate::model::{
    Dot, Kind, NamespaceId, RecordRef, Timestamp, Token, TokenRange, Value, VersionVector,
    WallMicros,
};
use crate::sstable::{Block, TableId};
use crate::tables::edit::Level;
use crate::tables::layout::to_f64;
use crate::tables::set::{LiveTable, TableSet};

/// Most samples of a table. A power of two.
const SAMPLES_MAX: u64 = 64;
/// A small table gets one sample for this many bytes.
const SAMPLE_DISTANCE_MIN: u64 = 512;
/// The last-level tables of a step share about this many samples. A join leaves hundreds of small tables in one step.
const STEP_SAMPLES: u64 = 512;
/// Sampling reads at most an eighth of a table, or this many bytes. Only large states of keys with
/// siblings reach the limit, because they cannot be read without their values.
const READ_BYTES_MIN: u64 = 4 << 20;

/// A record of a table, without its value.
#[derive(Debug)]
struct Sample {
    token: Token,
    namespace: NamespaceId,
    incarnation: u32,
    key: Box<[u8]>,
    timestamp: Timestamp,
    /// From when it has no readable value, in milliseconds; `u64::MAX` is never.
    dead_from_ms: u64,
    /// For a key with siblings that is or will be dead: the writes that every replica must have seen.
    writes: Option<Box<VersionVector>>,
    /// If a newer table has a newer record of the key: `dead_from_ms` of the newest one.
    successor_dead_from_ms: Option<u64>,
    /// For a put: the share of its bytes that a tombstone in its place would free.
    value_share: f64,
}

impl Sample {
    fn of(record: &RecordRef<'_>) -> Sample {
        let expiry_ms = if record.expiry_ms == 0 { u64::MAX } else { record.expiry_ms };
        let (dead_from_ms, writes) = match record.kind {
            Kind::Put => (expiry_ms, None),
            Kind::Delete => (0, None),
            Kind::Siblings => match KeyState::of_record(record) {
                Ok(state) => {
                    let is_deleted = state.live(WallMicros(0)).next().is_none();
                    let mut writes = state.vector();
                    state.siblings().iter().for_each(|sibling| writes.observe(sibling.dot));
                    let dead_from_ms = if is_deleted { 0 } else { expiry_ms };
                    (dead_from_ms, (dead_from_ms < u64::MAX).then(|| Box::new(writes)))
                }
                Err(_) => (u64::MAX, None),
            },
        };
        let value_share = match (record.kind, record.value.len()) {
            (Kind::Delete | Kind::Siblings, _) => 0.0,
            // A large value is not read.
            (Kind::Put, 0) => 1.0,
            (Kind::Put, size) => to_f64(size as u64) / to_f64(work_of(record) as u64),
        };
        Sample {
            token: record.token,
            namespace: record.namespace,
            incarnation: record.incarnation,
            key: record.key.into(),
            timestamp: record.timestamp,
            dead_from_ms,
            writes,
            successor_dead_from_ms: None,
            value_share,
        }
    }

    /// A tombstone that the retention rules treat like the sampled record.
    fn as_tombstone(&self) -> RecordRef<'_> {
        RecordRef {
            token: self.token,
            namespace: self.namespace,
            incarnation: self.incarnation,
            kind: Kind::Delete,
            dot: Dot::default(),
            timestamp: self.timestamp,
            expiry_ms: 0,
            key: &self.key,
            value: Value::EMPTY,
        }
    }

    /// The share of its bytes that a step frees without removing it.
    fn expired_share(&self, rules: &RetentionRules, now: WallMicros) -> f64 {
        let record = RecordRef { expiry_ms: self.dead_from_ms, ..self.as_tombstone() };
        let is_dropped = record.is_expired(now) && rules.drops_expired_value(&record);
        if is_dropped { self.value_share } else { 0.0 }
    }

    /// Whether a step removes it, if the records up to `released` are in tables.
    fn is_removed(&self, rules: &RetentionRules, now: WallMicros, released: Lsn) -> bool {
        let is_purgeable = || match &self.writes {
            Some(writes) => rules.is_stable(self.token, writes),
            None => rules.is_purgeable(
                &RecordRef { expiry_ms: self.dead_from_ms, ..self.as_tombstone() },
                released,
            ),
        };
        self.successor_dead_from_ms.is_some()
            || (self.dead_from_ms <= now.as_millis() && is_purgeable())
    }

    /// Whether a newer table has a readable value of the key.
    fn is_overwritten(&self, now: WallMicros) -> bool {
        self.successor_dead_from_ms.is_some_and(|dead_from_ms| dead_from_ms > now.as_millis())
    }

    /// The record of the same key in another table. Adds the bytes read to `total`.
    async fn find_in<F: File>(
        &self,
        table: &LiveTable<F>,
        total: &mut u64,
    ) -> Result<Option<Sample>> {
        table.read_head_of(self.token, self.namespace, &self.key, total, Sample::of).await
    }
}

/// The samples of one table.
#[derive(Debug)]
struct TableSample {
    /// Sorted by token.
    samples: Vec<Sample>,
    /// Bytes of the table that each sample stands for.
    weight: f64,
    /// Upper tables of a smaller order have been searched for the sampled keys, or are older.
    next_order: u64,
}

impl TableSample {
    /// Reads the samples, and adds the bytes read to `total`. A damaged block yields none: scrubbing reports it.
    async fn read<F: File>(
        table: &LiveTable<F>,
        step: &Step,
        total: &mut u64,
    ) -> Result<TableSample> {
        let size = table.meta().data_bytes;
        let distance = match table.entry().level {
            Level::Last => (step.bytes / STEP_SAMPLES).max(SAMPLE_DISTANCE_MIN),
            Level::Upper { .. } => SAMPLE_DISTANCE_MIN,
        };
        let count = (size / distance).next_power_of_two().clamp(2, SAMPLES_MAX);
        let (mut samples, mut visited, mut bytes_read) = (Vec::new(), 0, 0);
        let mut last: Option<Block> = None;
        while visited < count && bytes_read < (size / 8).max(READ_BYTES_MIN) {
            let offset = position(table.id(), size, count, visited);
            visited += 1;
            let Some((handle, first)) = table.block_around(offset).await? else { continue };
            // The blocks of a consumed range may have been freed.
            if !table.entry().live.contains(first) {
                continue;
            }
            if last.as_ref().is_none_or(|block| block.handle() != handle) {
                let (block, bytes) = match table.read_heads(handle).await {
                    Err(Error::Corrupt { .. }) => continue,
                    read => read?,
                };
                (last, bytes_read) = (Some(block), bytes_read + bytes);
                *total += bytes;
            }
            let share = to_f64(offset - handle.offset) / f64::from(handle.len);
            let record = last.as_ref().and_then(|block| record_at(block, share));
            samples.extend(record.as_ref().map(Sample::of));
        }
        samples.sort_unstable_by_key(|sample| sample.token);
        samples.shrink_to_fit();
        let next_order = order_of(table).map_or(0, |order| order + 1);
        Ok(TableSample { samples, weight: to_f64(size) / to_f64(visited), next_order })
    }

    /// Searches the tables that were flushed since the last call for the sampled keys, and adds the bytes
    /// read to `total`.
    async fn compare<F: File>(&mut self, set: &TableSet<F>, total: &mut u64) -> Result<()> {
        let is_new = |table: &LiveTable<F>| order_of(table) >= Some(self.next_order);
        let Some(newest) = set.upper().first().filter(|table| is_new(table)) else { return Ok(()) };
        for sample in &mut self.samples {
            for (table, _) in set.tables_at(sample.token).take_while(|(table, _)| is_new(table)) {
                let found = match sample.find_in(table, total).await {
                    Err(Error::Corrupt { .. }) => None,
                    found => found?,
                };
                if let Some(newer) = found.filter(|it| it.timestamp >= sample.timestamp) {
                    sample.successor_dead_from_ms = Some(newer.dead_from_ms);
                    break;
                }
            }
        }
        self.next_order = order_of(newest).map_or(0, |order| order + 1);
        Ok(())
    }

    fn within(&self, range: TokenRange) -> impl Iterator<Item = &Sample> {
        let start = self.samples.partition_point(|sample| sample.token < range.first);
        self.samples[start..].iter().take_while(move |sample| sample.token <= range.last)
    }
}

/// The order of an upper table.
fn order_of<F>(table: &LiveTable<F>) -> Option<u64> {
    match table.entry().level {
        Level::Upper { order } => Some(order),
        Level::Last => None,
    }
}

/// A random offset in one of `count` equal parts of `size` bytes. The parts are visited in
/// bit-reversed order, so that the first few already cover the table evenly. Fixed offsets could
/// always hit the same one of two namespaces that have the same keys.
fn position(table: TableId, size: u64, count: u64, visit: u64) -> u64 {
    debug_assert!(count.is_power_of_two() && count > 1 && visit < count);
    let part = visit.reverse_bits() >> (u64::BITS - count.ilog2());
    let width = (size / count).max(1);
    part * width + Token::of_key(&visit.to_le_bytes(), table.0).0 % width
}

/// The record at this share of a block's bytes.
pub(super) fn record_at(block: &Block, share: f64) -> Option<RecordRef<'_>> {
    let size = |record: &RecordRef<'_>| work_of(record) as u64;
    let wanted = to_u64(share * to_f64(block.iter().map(|record| size(&record)).sum()));
    let mut end = 0;
    block.iter().find(|record| {
        end += size(record);
        end > wanted
    })
}

/// Which records an estimate counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Counted {
    /// Those of dropped namespaces and partition generations. No newer table is searched.
    Dropped,
    /// Also superseded records, and tombstones and expired records that may be purged.
    All,
}

/// What a step would free and write, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Estimate {
    /// Freed if it ran now.
    pub(crate) freed: u64,
    /// The part of `freed` whose keys have a newer value.
    pub(crate) overwritten: u64,
    /// Freed after a flush, which brings recent deletes into tables and purge floors into effect.
    pub(crate) freed_after_flush: u64,
    /// Written if it ran now, with a margin for the error of the sample.
    pub(crate) written: u64,
}

/// The samples of a shard's tables.
#[derive(Debug, Default)]
pub(crate) struct Survey {
    tables: BTreeMap<TableId, TableSample>,
    /// Bytes read from the device that the statistics of compaction do not include yet.
    pub(super) uncounted_bytes: u64,
}

impl Survey {
    /// Forgets the samples of removed tables.
    pub(crate) fn retain<F>(&mut self, set: &TableSet<F>) {
        let live: BTreeSet<TableId> = set.layout().entries().map(|entry| entry.id()).collect();
        self.tables.retain(|id, _| live.contains(id));
    }

    /// Estimates a step into the last level. Records that expired by `now` may be purged. A table
    /// that cannot be read counts as live, and is tried again by the next call.
    pub(crate) async fn estimate<F: File>(
        &mut self,
        set: &TableSet<F>,
        step: &Step,
        rules: &RetentionRules,
        now: WallMicros,
        counted: Counted,
    ) -> Estimate {
        debug_assert!(step.is_bottom());
        let (mut freed, mut overwritten, mut freed_after_flush, mut kept) = (0.0, 0.0, 0.0, 0.0);
        for table in set.overlapping(step.range) {
            let Ok(sampled) = self.samples_of(set, table, step, counted).await else {
                kept += table.entry().bytes_within(&step.range);
                continue;
            };
            let live = &table.entry().live;
            for sample in sampled.within(step.range).filter(|it| live.contains(it.token)) {
                let (record, counts_all) = (sample.as_tombstone(), counted == Counted::All);
                let is_removed = |released| counts_all && sample.is_removed(rules, now, released);
                let is_dropped = rules.is_dropped(&record);
                if is_dropped || is_removed(set.layout().released) {
                    freed += sampled.weight;
                    if !is_dropped && sample.is_overwritten(now) {
                        overwritten += sampled.weight;
                    }
                    continue;
                }
                let expired = if counts_all { sample.expired_share(rules, now) } else { 0.0 };
                let rest = sampled.weight * (1.0 - expired);
                (freed, kept) = (freed + sampled.weight * expired, kept + rest);
                if is_removed(Lsn(u64::MAX)) || (counts_all && rules.has_newer_in_memory(&record)) {
                    freed_after_flush += rest;
                }
            }
        }
        let kept_share = if freed > 0.0 { kept / (kept + freed) } else { 1.0 };
        let margin = if kept > 0.0 { step.bytes / 16 } else { 0 };
        Estimate {
            freed: to_u64(freed),
            overwritten: to_u64(overwritten),
            freed_after_flush: to_u64(freed + freed_after_flush),
            written: (to_u64(kept_share * to_f64(step.bytes)) + margin).min(step.bytes),
        }
    }

    async fn samples_of<F: File>(
        &mut self,
        set: &TableSet<F>,
        table: &LiveTable<F>,
        step: &Step,
        counted: Counted,
    ) -> Result<&TableSample> {
        use std::collections::btree_map::Entry;
        let sampled = match self.tables.entry(table.id()) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                new.insert(TableSample::read(table, step, &mut self.uncounted_bytes).await?)
            }
        };
        if counted == Counted::All {
            sampled.compare(set, &mut self.uncounted_bytes).await?;
        }
        Ok(sampled)
    }
}
