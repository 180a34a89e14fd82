//! `Layout`: which tables are live, on which level, and which of their tokens are live. Pure.
//!
//! Invariants: upper tables are sorted newest first; last-level tables by token, and their spans do
//! not overlap; an upper table has live tokens (else an edit has removed it); ids are below
//! `next_table` and orders below `next_order`. `apply` is the only way to change it, and rejects an
//! inconsistent edit, which at replay means damage. The plan, the manifest and the open tables
//! (`TableSet`) all use this description.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;

use super::arcs::Arcs;
use super::edit::{AddedTable, Consumed, Level, TableSetEdit, TableSummary};
use super::metadata::{CONDEMNED, EditMetadata, Lost, Replica};
use super::ranges::Ranges;
use crate::error::Error;
use crate::log::Lsn;
use crate::model::{PartitionId, Token, TokenRange};
use crate::sstable::TableId;
use crate::steps::{POINTER_BYTES, Steps};

/// One live table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Its level.
    pub level: Level,
    /// Its properties.
    pub summary: TableSummary,
    /// The tokens that may be read in it.
    pub live: Ranges,
    /// Estimated live bytes of its file.
    pub live_bytes: u64,
    /// Whether the file is shared with a snapshot, so that no byte of it may change.
    pub shared: bool,
}

impl Entry {
    fn new(table: &AddedTable) -> Entry {
        Entry {
            level: table.level,
            summary: table.summary,
            live: Ranges::of(table.summary.span),
            live_bytes: table.summary.size,
            shared: false,
        }
    }

    /// The table's id.
    #[must_use]
    pub fn id(&self) -> TableId {
        #[cfg(test)]
        tests::count_visit();
        self.summary.id
    }

    /// Estimated bytes of live records with tokens in `range`; tokens are hashes, so evenly distributed.
    #[must_use]
    pub fn bytes_within(&self, range: &TokenRange) -> f64 {
        #[cfg(test)]
        tests::count_visit();
        let width = self.live.width();
        if width == 0.0 {
            0.0
        } else {
            to_f64(self.live_bytes) * self.live.width_within(range) / width
        }
    }

    /// Live tombstones, estimated like [`Entry::bytes_within`].
    #[must_use]
    pub fn live_tombstones(&self) -> f64 {
        #[cfg(test)]
        tests::count_visit();
        let size = to_f64(self.summary.size).max(1.0);
        to_f64(self.summary.tombstone_count) * (to_f64(self.live_bytes) / size)
    }
}

/// Totals of a layout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct LayoutStats {
    /// Upper tables.
    pub upper_tables: usize,
    /// Their live bytes.
    pub upper_bytes: u64,
    /// Last-level tables.
    pub last_tables: usize,
    /// Their bytes.
    pub last_bytes: u64,
    /// Records in all live tables, overwritten ones included.
    pub records: u64,
    /// Most upper tables that hold one token.
    pub depth_max: usize,
}

/// Sums over all tables of a layout, which are needed many times per second.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Totals {
    pub(crate) upper_bytes: u64,
    pub(crate) upper_records: u64,
    /// Estimated live tombstones of the upper tables.
    pub(crate) upper_tombstones: f64,
    pub(crate) last_bytes: u64,
    pub(crate) last_records: u64,
}

/// The live tables of a shard.
#[derive(Clone, Debug, Default)]
pub struct Layout {
    upper: Vec<Rc<Entry>>,
    last: Vec<Rc<Entry>>,
    arcs: OnceCell<Arcs>,
    totals: OnceCell<Totals>,
    /// Records up to here are in tables.
    pub released: Lsn,
    /// Where the next compaction step starts.
    pub hand: Token,
    /// No table id at or above it has been used.
    pub next_table: u64,
    /// No upper table has this order or a greater one.
    pub next_order: u64,
    /// The log was once durable up to here.
    pub logged: Lsn,
    /// Records lost with quarantined tables or abandoned parts of the log.
    pub lost: Vec<Lost>,
    /// Blocks of live tables, by offset, that are unreadable but no longer needed. Offsets from 2^63 on mark the blocks
    /// that must not be read again.
    pub voided: BTreeSet<(TableId, u64)>,
    /// Partitions that have seen writes or were dropped, as of `released`.
    pub replicas: Rc<BTreeMap<PartitionId, Replica>>,
    /// How often each partition of the initial ring has been split in two, as of `released`.
    pub splits: u32,
}

impl PartialEq for Layout {
    fn eq(&self, other: &Layout) -> bool {
        let key =
            |layout: &Layout| (layout.released, layout.hand, layout.next_table, layout.next_order);
        self.upper == other.upper
            && self.last == other.last
            && key(self) == key(other)
            && (self.logged, &self.lost) == (other.logged, &other.lost)
            && self.voided == other.voided
            && (self.splits, &self.replicas) == (other.splits, &other.replicas)
    }
}

/// The rule that an edit violates.
#[derive(Debug, thiserror::Error)]
pub(super) enum LayoutError {
    #[error("table {} is added twice", .0.0)]
    AddedTwice(TableId),
    #[error("removed table {} is not live", .0.0)]
    RemovedNotLive(TableId),
    #[error("shared table {} is not live", .0.0)]
    SharedNotLive(TableId),
    #[error("consumed upper table {} is not live", .0.0)]
    ConsumedNotLive(TableId),
    #[error("table {} has no token left, but is not removed", .0.0)]
    Exhausted(TableId),
    #[error("last-level tables {} and {} overlap", .0.0, .1.0)]
    Overlap(TableId, TableId),
}

impl Layout {
    /// Whether an error concerns a damaged block of this table that was declared void.
    pub(crate) fn is_voided(&self, table: TableId, error: &Error) -> bool {
        match error {
            Error::Corrupt { offset, .. } => self.voided.contains(&(table, *offset)),
            _ => false,
        }
    }

    /// The tables and offsets of the blocks that must not be read again.
    #[doc(hidden)]
    pub fn condemned_blocks(&self) -> impl Iterator<Item = (TableId, u64)> {
        let marks = self.voided.iter().filter(|(_, offset)| offset & CONDEMNED != 0);
        marks.map(|(table, offset)| (*table, offset & !CONDEMNED))
    }

    /// Upper tables, newest first.
    #[must_use]
    pub fn upper(&self) -> &[Rc<Entry>] {
        &self.upper
    }

    /// Last-level tables by token.
    #[must_use]
    pub fn last(&self) -> &[Rc<Entry>] {
        &self.last
    }

    /// All tables: upper newest first, then the last level by token.
    pub fn entries(&self) -> impl Iterator<Item = &Rc<Entry>> {
        self.upper.iter().chain(&self.last)
    }

    /// The upper tables of each token. Built at the first call.
    #[must_use]
    pub fn arcs(&self) -> &Arcs {
        self.arcs.get_or_init(|| Arcs::build(&self.upper))
    }

    /// Index in [`Layout::last`] of the table whose span holds the token.
    #[inline]
    #[must_use]
    pub fn last_at(&self, token: Token) -> Option<usize> {
        let after = self.last.partition_point(|entry| entry.summary.span.first <= token);
        let place = after.checked_sub(1)?;
        (token <= self.last[place].summary.span.last).then_some(place)
    }

    /// Indices in [`Layout::upper`] of the tables with live tokens in `range`, ascending. For a
    /// narrow range, the cost does not depend on the other tables.
    pub(crate) fn upper_places(&self, range: &TokenRange) -> Vec<usize> {
        let listed = self.arcs().within(range);
        if listed.len() >= self.upper.len() {
            return (0..self.upper.len())
                .filter(|&at| self.upper[at].live.overlaps(range))
                .collect();
        }
        let mut places: Vec<usize> = listed.iter().map(|table| table.place as usize).collect();
        places.sort_unstable();
        places.dedup();
        places
    }

    /// Indices in [`Layout::last`] of the tables whose span overlaps `range`.
    pub(crate) fn last_places(&self, range: &TokenRange) -> Range<usize> {
        let start = self.last.partition_point(|entry| entry.summary.span.last < range.first);
        let end = self.last.partition_point(|entry| entry.summary.span.first <= range.last);
        start..end.max(start)
    }

    /// The upper tables with live tokens in `range`, newest first.
    pub(crate) fn upper_in(&self, range: &TokenRange) -> impl Iterator<Item = &Entry> + use<'_> {
        self.upper_places(range).into_iter().map(|at| &*self.upper[at])
    }

    /// The last-level tables whose span overlaps `range`.
    pub(crate) fn last_in(&self, range: &TokenRange) -> &[Rc<Entry>] {
        &self.last[self.last_places(range)]
    }

    /// Computed at the first call.
    pub(crate) fn totals(&self) -> &Totals {
        let bytes = |level: &[Rc<Entry>]| level.iter().map(|it| it.live_bytes).sum();
        let records = |level: &[Rc<Entry>]| level.iter().map(|it| it.summary.record_count).sum();
        self.totals.get_or_init(|| Totals {
            upper_bytes: bytes(&self.upper),
            upper_records: records(&self.upper),
            upper_tombstones: self.upper.iter().map(|entry| entry.live_tombstones()).sum(),
            last_bytes: bytes(&self.last),
            last_records: records(&self.last),
        })
    }

    /// Live bytes of the upper tables with tokens in `range`, estimated.
    #[must_use]
    pub fn upper_within(&self, range: &TokenRange) -> f64 {
        self.upper_in(range).map(|entry| entry.bytes_within(range)).sum()
    }

    /// Totals.
    #[must_use]
    pub fn stats(&self) -> LayoutStats {
        let totals = self.totals();
        LayoutStats {
            upper_tables: self.upper.len(),
            upper_bytes: totals.upper_bytes,
            last_tables: self.last.len(),
            last_bytes: totals.last_bytes,
            records: totals.upper_records + totals.last_records,
            depth_max: self.arcs().depth_max(),
        }
    }

    /// The layout after an edit. Costs O(tables).
    ///
    /// # Errors
    /// The first inconsistency between the edit and this layout.
    pub fn apply(&self, edit: &TableSetEdit) -> Result<Layout, String> {
        // The arcs are large, and would be discarded.
        let copy = Layout {
            upper: self.upper.clone(),
            last: self.last.clone(),
            arcs: OnceCell::new(),
            totals: OnceCell::new(),
            lost: self.lost.clone(),
            voided: self.voided.clone(),
            replicas: Rc::clone(&self.replicas),
            ..*self
        };
        copy.edited(edit).map_err(|error| error.to_string())
    }

    /// As [`Layout::apply`], but the partitions are copied in steps. Leaves `edit` as it was.
    pub(super) async fn apply_in_steps(&self, edit: &mut TableSetEdit) -> crate::Result<Layout> {
        let changed = std::mem::take(&mut edit.facts.replicas);
        let applied = self.apply(edit);
        edit.facts.replicas = changed;
        let mut next =
            applied.map_err(|what| Error::Invalid { what: format!("table set edit: {what}") })?;
        if !edit.facts.replicas.is_empty() {
            let (mut replicas, mut steps) = (BTreeMap::new(), Steps::default());
            for (partition, replica) in &edit.facts.replicas {
                replicas.insert(*partition, replica.clone());
                steps.advance(POINTER_BYTES).await;
            }
            for (partition, replica) in &*next.replicas {
                replicas.entry(*partition).or_insert_with(|| replica.clone());
                steps.advance(POINTER_BYTES).await;
            }
            next.replicas = Rc::new(replicas);
        }
        Ok(next)
    }

    /// As [`Layout::apply`], without a copy of the tables and the partitions.
    pub(super) fn edited(self, edit: &TableSetEdit) -> Result<Layout, LayoutError> {
        let mut next = if edit.whole { Layout::default() } else { self };
        (next.arcs, next.totals) = (OnceCell::new(), OnceCell::new());
        next.remove(&edit.removed)?;
        // Only live tables with an id as high as a new one can conflict.
        let mut ids: BTreeSet<TableId> = match edit.added.iter().map(|it| it.summary.id).min() {
            None => BTreeSet::new(),
            Some(least) => next.entries().map(|it| it.id()).filter(|id| *id >= least).collect(),
        };
        let mut last_added = false;
        for table in &edit.added {
            if !ids.insert(table.summary.id) {
                return Err(LayoutError::AddedTwice(table.summary.id));
            }
            next.next_table = next.next_table.max(table.summary.id.0.saturating_add(1));
            match table.level {
                Level::Upper { order } => {
                    next.next_order = next.next_order.max(order.saturating_add(1));
                    next.upper.push(Rc::new(Entry::new(table)));
                }
                Level::Last => {
                    last_added = true;
                    next.last.push(Rc::new(Entry::new(table)));
                }
            }
        }
        next.upper.sort_by_key(|entry| match entry.level {
            Level::Upper { order } => (std::cmp::Reverse(order), entry.summary.span.first),
            Level::Last => unreachable!("only upper tables are pushed to upper"),
        });
        if last_added {
            next.last.sort_by_key(|entry| entry.summary.span.first);
            next.check_last()?;
        }
        next.consume(&edit.consumed)?;
        next.share(&edit.shared)?;
        next.released = next.released.max(edit.released.unwrap_or_default());
        next.hand = edit.hand.unwrap_or(next.hand);
        next.next_table = next.next_table.max(edit.next_table);
        next.next_order = next.next_order.max(edit.next_order);
        next.learn(&edit.facts);
        Ok(next)
    }

    /// An edit that contains this layout as full state.
    #[must_use]
    pub fn to_edit(&self) -> TableSetEdit {
        let mut edit = self.to_edit_without_partitions();
        edit.facts.replicas = self.replicas.iter().map(|(id, it)| (*id, it.clone())).collect();
        edit
    }

    /// Encodes [`Layout::to_edit`], without a copy of the partitions.
    pub(super) async fn encode_in_steps(&self) -> Vec<u8> {
        self.to_edit_without_partitions().encode_with(self.replicas.iter()).await
    }

    fn to_edit_without_partitions(&self) -> TableSetEdit {
        let added = self
            .entries()
            .map(|entry| AddedTable { level: entry.level, summary: entry.summary })
            .collect();
        TableSetEdit {
            whole: true,
            added,
            removed: Vec::new(),
            consumed: self.upper.iter().flat_map(|entry| consumed_parts(entry)).collect(),
            shared: self.entries().filter(|entry| entry.shared).map(|entry| entry.id()).collect(),
            released: Some(self.released),
            hand: Some(self.hand),
            next_table: self.next_table,
            next_order: self.next_order,
            facts: EditMetadata {
                logged: self.logged,
                lost: Some(self.lost.clone()),
                voided: Some(self.voided.iter().copied().collect()),
                replicas: Vec::new(),
                splits: self.splits,
            },
        }
    }

    fn learn(&mut self, metadata: &EditMetadata) {
        self.logged = self.logged.max(metadata.logged);
        if let Some(lost) = &metadata.lost {
            self.lost.clone_from(lost);
        }
        if let Some(voided) = &metadata.voided {
            self.voided = voided.iter().copied().collect();
        }
        if !self.voided.is_empty() {
            let live: BTreeSet<TableId> = self.entries().map(|entry| entry.id()).collect();
            self.voided.retain(|(table, _)| live.contains(table));
        }
        if metadata.splits > self.splits {
            self.splits = metadata.splits;
            self.replicas = Rc::default();
        }
        if !metadata.replicas.is_empty() {
            let replicas = Rc::make_mut(&mut self.replicas);
            replicas.extend(metadata.replicas.iter().cloned());
        }
    }

    fn remove(&mut self, removed: &[TableId]) -> Result<(), LayoutError> {
        let mut left: BTreeSet<TableId> = removed.iter().copied().collect();
        if !left.is_empty() {
            self.upper.retain(|entry| !left.remove(&entry.id()));
            self.last.retain(|entry| !left.remove(&entry.id()));
        }
        left.first().map_or(Ok(()), |id| Err(LayoutError::RemovedNotLive(*id)))
    }

    fn share(&mut self, shared: &[TableId]) -> Result<(), LayoutError> {
        let mut left: BTreeSet<TableId> = shared.iter().copied().collect();
        if !left.is_empty() {
            for entry in self.upper.iter_mut().chain(&mut self.last) {
                if left.remove(&entry.id()) && !entry.shared {
                    Rc::make_mut(entry).shared = true;
                }
            }
        }
        left.first().map_or(Ok(()), |id| Err(LayoutError::SharedNotLive(*id)))
    }

    fn consume(&mut self, parts: &[Consumed]) -> Result<(), LayoutError> {
        for part in parts {
            let entry = self.upper.iter_mut().find(|entry| entry.id() == part.table);
            let entry = entry.ok_or(LayoutError::ConsumedNotLive(part.table))?;
            let entry = Rc::make_mut(entry);
            entry.live.subtract(&part.range);
            entry.live_bytes = entry.live_bytes.saturating_sub(part.bytes);
            if entry.live.is_empty() {
                return Err(LayoutError::Exhausted(part.table));
            }
        }
        Ok(())
    }

    fn check_last(&self) -> Result<(), LayoutError> {
        for pair in self.last.windows(2) {
            if pair[0].summary.span.overlaps(&pair[1].summary.span) {
                return Err(LayoutError::Overlap(pair[0].id(), pair[1].id()));
            }
        }
        Ok(())
    }
}

/// The consumed ranges of an entry, as edit records; the first one has all the bytes.
fn consumed_parts(entry: &Entry) -> Vec<Consumed> {
    let mut gone = Ranges::of(entry.summary.span);
    entry.live.iter().for_each(|range| gone.subtract(&range));
    let mut bytes = entry.summary.size - entry.live_bytes;
    gone.iter()
        .map(|range| Consumed { table: entry.id(), range, bytes: std::mem::take(&mut bytes) })
        .collect()
}

/// A byte count as a weight.
#[expect(clippy::cast_precision_loss, reason = "a weight; 53 bits are plenty")]
pub(crate) fn to_f64(bytes: u64) -> f64 {
    bytes as f64
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::model::Timestamp;
    use proptest::prelude::*;

    thread_local! {
        static VISITS: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
    }

    pub(super) fn count_visit() {
        VISITS.set(VISITS.get() + 1);
    }

    /// How often `work` calls a method of an [`Entry`].
    pub(crate) fn visits(work: impl FnOnce()) -> u64 {
        let before = VISITS.get();
        work();
        VISITS.get() - before
    }

    proptest! {
        #[test]
        fn range_lookup_finds_exactly_the_overlapping_tables(
            spans in prop::collection::vec((0u64..200, 2u64..40), 0..30),
            first in 0u64..250, width in 0u64..60,
        ) {
            let mut edit = TableSetEdit::default();
            for (id, (first, width)) in (0u64..).zip(spans) {
                edit.added.push(table(2 * id, UPPER(id), (first, first + width), 9));
                edit.added.push(table(2 * id + 1, Level::Last, (8 * id, 8 * id + width % 8), 9));
                edit.consumed.push(consumed(2 * id, (first + 1, first + width / 2), 1));
            }
            let layout = Layout::default().apply(&edit).unwrap();
            let range = TokenRange { first: Token(first), last: Token(first + width) };
            let found = layout.upper_in(&range).chain(layout.last_in(&range).iter().map(|it| &**it));
            let expected = layout.entries().filter(|entry| entry.live.overlaps(&range));
            prop_assert!(found.map(Entry::id).eq(expected.map(|entry| entry.id())));
        }
    }

    pub(crate) fn table(id: u64, level: Level, span: (u64, u64), size: u64) -> AddedTable {
        AddedTable {
            level,
            summary: TableSummary {
                id: TableId(id),
                size,
                span: TokenRange { first: Token(span.0), last: Token(span.1) },
                record_count: size / 1024,
                tombstone_count: 0,
                expiring_count: 0,
                min_expiry_ms: 0,
                max_expiry_ms: 0,
                max_timestamp: Timestamp(id),
                written_ms: 0,
            },
        }
    }

    fn adding(tables: &[AddedTable]) -> TableSetEdit {
        TableSetEdit { added: tables.to_vec(), ..TableSetEdit::default() }
    }

    fn consumed(table: u64, range: (u64, u64), bytes: u64) -> Consumed {
        let range = TokenRange { first: Token(range.0), last: Token(range.1) };
        Consumed { table: TableId(table), range, bytes }
    }

    const UPPER: fn(u64) -> Level = |order| Level::Upper { order };

    #[test]
    fn upper_tables_sort_by_age_and_last_level_by_token() {
        let layout = Layout::default()
            .apply(&adding(&[
                table(1, UPPER(1), (0, 9), 10),
                table(2, Level::Last, (50, 99), 10),
                table(3, UPPER(2), (0, 9), 10),
                table(4, Level::Last, (0, 49), 10),
            ]))
            .unwrap();
        let ids = |level: &[Rc<Entry>]| level.iter().map(|e| e.id().0).collect::<Vec<_>>();
        assert_eq!((ids(layout.upper()), ids(layout.last())), (vec![3, 1], vec![4, 2]));
        assert_eq!((layout.next_table, layout.next_order), (5, 3));
        assert_eq!(layout.last_at(Token(50)), Some(1));
        assert_eq!(layout.last_at(Token(100)), None);
    }

    #[test]
    fn inconsistent_edits_are_refused() {
        let base = Layout::default()
            .apply(&adding(&[table(1, UPPER(0), (0, 9), 10), table(2, Level::Last, (0, 9), 10)]))
            .unwrap();
        let edit = TableSetEdit::default;
        for (wrong, why) in [
            (adding(&[table(1, UPPER(3), (0, 1), 1)]), "added twice"),
            (adding(&[table(3, Level::Last, (9, 10), 1)]), "overlap"),
            (TableSetEdit { removed: vec![TableId(7)], ..edit() }, "not live"),
            (TableSetEdit { consumed: vec![consumed(2, (0, 1), 1)], ..edit() }, "not live"),
            (TableSetEdit { consumed: vec![consumed(1, (0, 9), 1)], ..edit() }, "no token left"),
            (TableSetEdit { shared: vec![TableId(7)], ..edit() }, "not live"),
        ] {
            let error = base.apply(&wrong).unwrap_err();
            assert!(error.contains(why), "{error}");
        }
    }

    #[test]
    fn layout_round_trips_through_one_edit() {
        let layout = Layout::default()
            .apply(&adding(&[table(1, UPPER(0), (0, 99), 100), table(2, Level::Last, (0, 9), 10)]))
            .unwrap()
            .apply(&TableSetEdit {
                consumed: vec![consumed(1, (10, 19), 7), consumed(1, (40, 49), 8)],
                shared: vec![TableId(2)],
                released: Some(Lsn(77)),
                hand: Some(Token(50)),
                next_table: 9,
                next_order: 4,
                facts: EditMetadata {
                    logged: Lsn(99),
                    lost: Some(vec![Lost {
                        table: TableId(7),
                        range: TokenRange::FULL,
                        max_timestamp: Timestamp(3),
                    }]),
                    voided: Some(vec![(TableId(1), 4096), (TableId(8), 0)]),
                    replicas: vec![(PartitionId(3), Replica::default())],
                    splits: 1,
                },
                ..TableSetEdit::default()
            })
            .unwrap();
        assert_eq!(layout.upper()[0].live_bytes, 85);
        assert_eq!(layout.voided, BTreeSet::from([(TableId(1), 4096)]), "only of live tables");
        assert_eq!(Layout::default().apply(&layout.to_edit()), Ok(layout));
    }
}
