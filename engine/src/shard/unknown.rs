//! Token ranges whose records are not all readable: a block has a checksum error, a table was
//! quarantined when the shard was opened, or the loss of a part of a cluster member's log was
//! accepted.
//!
//! Invariant: a read of a key whose record may be in such a range returns `Corrupt`, never
//! "absent", until the range is declared complete again ([`Shard::clear_unknown`]). From then on
//! the unreadable data is void: the manifest records it, reads skip it, and compaction drops it.
//! Damaged blocks are known once a read finds them. The manifest lists them soon afterwards, and
//! also the quarantined tables. Compaction purges nothing in such a range.
//!
//! A damaged block may become readable again, but its records can be obsolete: a rebuild does not delete a value that it
//! cannot read, and does not restore a tombstone that the other replicas have purged. So a rebuilt block is *condemned*:
//! it is never read again. A void block that is not condemned is still read if possible, because earlier releases did
//! not store its readable records again.

use std::collections::BTreeSet;

use crate::disk::Disk;
use crate::log::Lsn;
use crate::model::{Timestamp, Token, TokenRange};
use crate::runtime::Runtime;
use crate::shard::recover::LOG_DIR;
use crate::sstable::TableId;
use crate::tables::metadata::{CONDEMNED, DAMAGED, EditMetadata, LOG, Lost};
use crate::tables::{Layout, Ranges, TableSet, TableSetEdit, quarantine_name};
use crate::{Error, Result};

use super::Shard;

/// A block with a checksum error.
#[derive(Clone, Debug)]
pub(crate) struct Damaged {
    pub(super) table: TableId,
    offset: u64,
    /// Tokens that it may contain.
    pub(super) tokens: TokenRange,
    /// Those of them that have not been cleared.
    pub(super) left: Ranges,
    /// Whether a rebuild could not read it, and so has not deleted its obsolete records.
    was_skipped: bool,
}

/// Why a range is no longer unknown.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Clearance {
    Rebuilt,
    GivenUp,
}

impl Damaged {
    pub(super) fn block(&self) -> (TableId, u64) {
        (self.table, self.offset)
    }
}

impl<D: Disk, R: Runtime> Shard<D, R> {
    /// Ranges in which records are missing. They may overlap.
    #[must_use]
    pub fn unknown_ranges(&self) -> Vec<TokenRange> {
        let set = self.state.tables.current();
        let damaged = self.state.damaged.borrow();
        let live = damaged.iter().filter(|damaged| self.is_live(damaged));
        let blocks = live.flat_map(|damaged| damaged.left.iter());
        blocks.chain(set.layout().lost.iter().map(|lost| lost.range)).collect()
    }

    /// Whether a record of this token may be missing.
    #[must_use]
    pub fn is_unknown(&self, token: Token) -> bool {
        self.is_in_damaged_block(token) || self.is_lost(token)
    }

    /// Whether a damaged block may contain this token. Such a block may still be read, from the cache or because the error
    /// was transient. A rebuild must store its records again all the same, because the block then becomes void.
    #[doc(hidden)]
    #[must_use]
    pub fn is_in_damaged_block(&self, token: Token) -> bool {
        let damaged = self.state.damaged.borrow();
        damaged.iter().any(|damaged| damaged.left.contains(token) && self.is_live(damaged))
    }

    /// Whether a read of this token may fail. That includes the rebuilt tokens of a block that is not void yet.
    #[doc(hidden)]
    #[must_use]
    pub fn may_be_unreadable(&self, token: Token) -> bool {
        let damaged = self.state.damaged.borrow();
        damaged.iter().any(|damaged| damaged.tokens.contains(token) && self.is_live(damaged))
            || self.is_lost(token)
    }

    fn is_lost(&self, token: Token) -> bool {
        self.state.tables.current().layout().lost.iter().any(|lost| lost.range.contains(token))
    }

    /// The table and the offset of each damaged block in the range.
    #[doc(hidden)]
    #[must_use]
    pub fn damaged_blocks(&self, range: TokenRange) -> Vec<(TableId, u64)> {
        let damaged = self.state.damaged.borrow();
        let within = damaged.iter().filter(|it| self.is_live(it) && it.left.overlaps(&range));
        within.map(Damaged::block).collect()
    }

    /// Declares the range complete: every missing record in it has been merged in again
    /// ([`Shard::merge_in`] accepts them although their dots are seen). That includes all records
    /// of a damaged block, even if it was readable meanwhile. Waits until they are durable.
    ///
    /// # Errors
    /// Log and I/O errors. State: the range is still unknown.
    pub async fn clear_unknown(&self, range: TokenRange) -> Result<()> {
        self.clear(range, Clearance::Rebuilt).await
    }

    /// As [`Shard::clear_unknown`], for a range whose missing records are not needed here. Nothing has stored them again,
    /// so their blocks are still read if possible.
    ///
    /// # Errors
    /// As [`Shard::clear_unknown`].
    #[doc(hidden)]
    pub async fn give_up_unknown(&self, range: TokenRange) -> Result<()> {
        self.clear(range, Clearance::GivenUp).await
    }

    async fn clear(&self, range: TokenRange, clearance: Clearance) -> Result<()> {
        let state = &*self.state;
        // The caller has not replaced the blocks that are found from now on.
        let mut damaged = state.damaged.borrow().clone();
        damaged.retain(|it| self.is_live(it) && it.left.overlaps(&range));
        let mut condemned = match clearance {
            Clearance::Rebuilt => self.overlapping_damage(range),
            Clearance::GivenUp => Vec::new(),
        };
        let may_be_obsolete = !condemned.is_empty();
        let appended: Lsn = state.log.appended();
        state.log.wait_durable(appended).await?;
        damaged.iter_mut().for_each(|it| it.left.subtract(&range));
        let voided = || damaged.iter().filter(|it| it.left.is_empty());
        if clearance == Clearance::Rebuilt {
            condemned.extend(voided().map(Damaged::block));
        }
        let set = state.tables.current();
        for (table, offset) in &condemned {
            set.table(*table).inspect(|table| table.condemn(*offset));
        }
        drop(set);
        // The rebuild has seen neither a cached record of one block, nor its tombstone in another.
        if may_be_obsolete {
            state.cache.borrow_mut().evict_all();
        }
        let edit = |layout: &Layout| {
            let marks = condemned.iter().map(|(table, offset)| (*table, offset | CONDEMNED));
            let all =
                layout.voided.iter().copied().chain(voided().map(Damaged::block)).chain(marks);
            let metadata = EditMetadata {
                lost: Some(without(&layout.lost, &range)),
                voided: Some(all.collect()),
                ..EditMetadata::default()
            };
            TableSetEdit { facts: metadata, ..TableSetEdit::default() }
        };
        state.tables.commit(Vec::new(), edit).await?;
        for known in &mut *state.damaged.borrow_mut() {
            if damaged.iter().any(|it| it.block() == known.block()) {
                known.left.subtract(&range);
            }
        }
        state.damaged.borrow_mut().retain(|damaged| !damaged.left.is_empty());
        state.has_damage_changed.set(true);
        self.hold_purges();
        state.compactor.try_again(&range);
        state.work.notify();
        Ok(())
    }

    /// Restores the damaged blocks that the manifest lists.
    pub(super) fn load_damage(&self) {
        let set = self.state.tables.current();
        for (table, mark) in set.layout().voided.iter().filter(|it| it.1 & DAMAGED != 0) {
            self.add_damaged(*table, mark & !DAMAGED);
        }
        self.hold_purges();
    }

    /// Lists the damaged blocks in the manifest, so that a restart does not hide them.
    pub(super) async fn store_damage(&self) {
        self.hold_purges();
        let entries = |layout: &Layout| -> BTreeSet<(TableId, u64)> {
            let damaged = self.state.damaged.borrow();
            let marks = damaged.iter().filter(|it| self.is_live(it));
            let others = layout.voided.iter().copied().filter(|it| it.1 & DAMAGED == 0);
            others.chain(marks.map(|it| (it.table, it.offset | DAMAGED))).collect()
        };
        let set = self.state.tables.current();
        if entries(set.layout()) == set.layout().voided {
            return;
        }
        drop(set);
        let edit = |layout: &Layout| {
            let voided = Some(entries(layout).into_iter().collect());
            let metadata = EditMetadata { voided, ..EditMetadata::default() };
            TableSetEdit { facts: metadata, ..TableSetEdit::default() }
        };
        if self.state.tables.commit(Vec::new(), edit).await.is_err() {
            self.state.has_damage_changed.set(true);
        }
    }

    /// A tombstone in an unknown range may be the last proof that a record of another replica is obsolete.
    fn hold_purges(&self) {
        *self.state.keep.unknown.borrow_mut() = self.unknown_ranges().into_iter().collect();
    }

    /// Makes reads of an unknown range fail for all records up to `newest`, also after a restart, until the range is
    /// cleared. Records that may be incomplete can be merged afterwards.
    ///
    /// # Errors
    /// `ClockSkew`, and I/O errors. State: unchanged.
    #[doc(hidden)]
    pub async fn extend_unknown(&self, range: TokenRange, newest: Timestamp) -> Result<()> {
        let (state, set) = (&*self.state, self.state.tables.current());
        self.clock_observe(newest, state.runtime.wall())?;
        let lost = set.layout().lost.iter().filter(|lost| lost.range.overlaps(&range));
        if lost.clone().any(|lost| lost.range == range && lost.max_timestamp >= newest) {
            return Ok(());
        }
        let damaged = || {
            let all = state.damaged.borrow();
            all.iter().find(|it| it.left.contains(range.first)).map(|it| it.table)
        };
        let table = lost.map(|lost| lost.table).next().or_else(damaged).unwrap_or(LOG);
        let edit = |layout: &Layout| {
            let is_superseded =
                |it: &&Lost| (it.table, it.range) == (table, range) && it.max_timestamp <= newest;
            let kept = layout.lost.iter().filter(|it| !is_superseded(it)).copied();
            let lost = kept.chain([Lost { table, range, max_timestamp: newest }]).collect();
            let metadata = EditMetadata { lost: Some(lost), ..EditMetadata::default() };
            TableSetEdit { facts: metadata, ..TableSetEdit::default() }
        };
        state.tables.commit(Vec::new(), edit).await?;
        state.tables_max.set(state.tables_max.get().max(newest));
        self.hold_purges();
        Ok(())
    }

    /// The blocks that a rebuild has skipped, and that share a token of `range` with the damage of another table, which may
    /// contain the tombstones of their records. Other blocks may be read until they are void: their remaining records may
    /// exist nowhere else.
    fn overlapping_damage(&self, range: TokenRange) -> Vec<(TableId, u64)> {
        let (set, damaged) = (self.state.tables.current(), self.state.damaged.borrow());
        let live = || damaged.iter().filter(|it| self.is_live(it));
        let overlaps_other = |block: &&Damaged| {
            let lost = set.layout().lost.iter().map(|it| (it.table, it.range));
            // Three ranges have a common token if each two of them do.
            live().map(|it| (it.table, it.tokens)).chain(lost).any(|(table, tokens)| {
                table != block.table && tokens.overlaps(&block.tokens) && tokens.overlaps(&range)
            })
        };
        let skipped = live().filter(|it| it.was_skipped && it.tokens.overlaps(&range));
        skipped.filter(overlaps_other).map(Damaged::block).collect()
    }

    /// Compaction removes the table if the error was transient.
    fn is_live(&self, damaged: &Damaged) -> bool {
        self.state.tables.current().table(damaged.table).is_some()
    }

    /// Records a damaged block. Returns whether it is new.
    pub(super) fn note_damage(&self, error: &Error) -> bool {
        block_of(error).is_some_and(|(table, offset)| self.add_damaged(table, offset))
    }

    fn add_damaged(&self, table: TableId, offset: u64) -> bool {
        let set = self.state.tables.current();
        let Some(live) = set.table(table) else { return false };
        let Some(tokens) = live.tokens_at(offset) else { return false };
        let mut damaged = self.state.damaged.borrow_mut();
        let known = |known: &Damaged| known.block() == (table, offset);
        if damaged.iter().any(known) || set.layout().voided.contains(&(table, offset)) {
            return false;
        }
        self.state.has_damage_changed.set(true);
        self.state.keep.unknown.borrow_mut().add(tokens);
        damaged.retain(|damaged| set.table(damaged.table).is_some());
        damaged.push(Damaged {
            table,
            offset,
            tokens,
            left: Ranges::of(tokens),
            was_skipped: false,
        });
        true
    }

    /// Records that the scan of a rebuild has continued without a damaged block.
    pub(super) fn note_skipped(&self, error: &Error) {
        let (mut damaged, block) = (self.state.damaged.borrow_mut(), block_of(error));
        if let Some(known) = damaged.iter_mut().find(|it| Some(it.block()) == block) {
            known.was_skipped = true;
        }
    }

    /// Returns an error if a record of the token that was lost with its table could be newer than
    /// `found`.
    pub(super) fn check_lost(
        &self,
        set: &TableSet<D::File>,
        token: Token,
        found: Option<Timestamp>,
    ) -> Result<()> {
        let hides = |lost: &&Lost| {
            lost.range.contains(token) && found.is_none_or(|found| found <= lost.max_timestamp)
        };
        match set.layout().lost.iter().find(hides) {
            None => Ok(()),
            Some(lost) => Err(self.lost_error(lost)),
        }
    }

    /// The first lost range in a scan of `range`, and its error.
    pub(super) fn first_lost(
        &self,
        set: &TableSet<D::File>,
        range: &TokenRange,
    ) -> Option<(Token, Error)> {
        let met = set.layout().lost.iter().filter(|lost| lost.range.overlaps(range));
        let first = met.min_by_key(|lost| lost.range.first)?;
        Some((first.range.first, self.lost_error(first)))
    }

    #[cold]
    fn lost_error(&self, lost: &Lost) -> Error {
        if lost.table == LOG {
            let dir = self.state.dir.join(LOG_DIR);
            return Error::corrupt(
                dir,
                0,
                "the commit log was damaged, and some of its records were discarded",
            );
        }
        let path = self.state.tables.identity(lost.table).path;
        if self.state.tables.current().table(lost.table).is_some() {
            return Error::corrupt(
                path,
                0,
                "the table has a damaged block; its records are missing",
            );
        }
        let path = path.with_file_name(quarantine_name(lost.table));
        Error::corrupt(path, 0, "the table was damaged and quarantined; its records are missing")
    }
}

/// The table and the offset that a checksum error names.
pub(super) fn block_of(error: &Error) -> Option<(TableId, u64)> {
    let Error::Corrupt { path, offset, .. } = error else { return None };
    Some((TableId::from_file_name(path.file_name()?.to_str()?)?, *offset))
}

/// The lost ranges outside of a range.
fn without(lost: &[Lost], range: &TokenRange) -> Vec<Lost> {
    let left = lost.iter().flat_map(|lost| {
        let mut left = Ranges::of(lost.range);
        left.subtract(range);
        left.iter().map(|range| Lost { range, ..*lost }).collect::<Vec<_>>()
    });
    left.collect()
}
