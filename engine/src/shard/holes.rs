//! The shard's damage as a rebuild sees it. `unknown.rs` keeps track of that damage.
//!
//! Invariant: a page names every hole that existed while it was read.

use std::cell::RefCell;
use std::rc::Rc;

use super::read::{Damage, Readable};
use super::unknown::{Damaged, block_of};
use super::{MergedIn, ScanRequest, Shard};
use crate::disk::Disk;
use crate::model::causality::{KeyState, Sibling};
use crate::model::internal::{Hole, Span};
use crate::model::{NamespaceId, PartitionId, RecordRef, Token, TokenRange, VersionVector};
use crate::runtime::Runtime;
use crate::sstable::TableScan;
use crate::tables::metadata::LOG;
use crate::{Error, Result};

/// The result of [`Holes::scan`].
#[derive(Debug)]
pub struct ReadablePage {
    /// As returned by [`Shard::scan`].
    pub next: Option<(Token, Vec<u8>)>,
    /// The shard's holes when the scan began, and those that it found.
    pub holes: Vec<Hole>,
}

/// The operations of a rebuild on a shard.
#[derive(Debug)]
pub struct Holes<'a, D: Disk, R: Runtime>(pub &'a Shard<D, R>);

impl<D: Disk, R: Runtime> Holes<'_, D, R> {
    /// All known holes. They may overlap.
    #[must_use]
    pub fn list(&self) -> Vec<Hole> {
        let (set, damaged) = (self.0.state.tables.current(), self.0.state.damaged.borrow());
        let blocks = damaged.iter().filter_map(|block| {
            let newest = set.table(block.table)?.entry().summary.max_timestamp;
            Some(block.left.iter().map(move |range| Hole::new(range, newest)))
        });
        let lost = set.layout().lost.iter().map(|it| Hole::new(it.range, it.max_timestamp));
        blocks.flatten().chain(lost).collect()
    }

    /// Whether the seen-set may lack writes that this shard has acknowledged, because a part of its log was lost.
    #[must_use]
    pub fn has_amnesia(&self, range: TokenRange) -> bool {
        let set = self.0.state.tables.current();
        set.layout().lost.iter().any(|it| it.table == LOG && it.range.overlaps(&range))
    }

    /// Whether a hole in the range may contain records of the namespace. False is certain.
    #[must_use]
    pub fn may_contain(&self, range: TokenRange, namespace: NamespaceId) -> bool {
        let (set, damaged) = (self.0.state.tables.current(), self.0.state.damaged.borrow());
        let blocks = damaged.iter().filter(|it| it.left.overlaps(&range));
        blocks.filter_map(|it| set.table(it.table)).any(|it| it.may_contain_namespace(namespace))
            || set.layout().lost.iter().any(|it| it.range.overlaps(&range))
    }

    /// The own sequences that this boot epoch has declared void. No hole contains a write of theirs.
    #[must_use]
    pub fn void_span(&self, partition: PartitionId) -> Option<Span> {
        let versions = self.0.state.versions.borrow();
        let ((last, after), origin) = (versions.void_end(partition), self.0.state.identity.node);
        Some(Span { origin, first: versions.void_start(partition)?, last, after })
    }

    /// As [`Shard::scan_readable`]. The visitor also learns whether a record is certain to be the latest of its key.
    ///
    /// # Errors
    /// I/O errors, and `Corrupt` if the tokens of an unreadable block are unknown.
    pub async fn scan(
        &self,
        request: &ScanRequest<'_>,
        visit: &mut dyn FnMut(&RecordRef<'_>, bool) -> bool,
    ) -> Result<ReadablePage> {
        let shard = self.0;
        let known: Vec<_> = shard.state.damaged.borrow().iter().map(Damaged::block).collect();
        let holes = RefCell::new(self.list());
        let mut skip = |error: &Error| {
            let block = block_of(error).ok_or_else(|| error.clone())?;
            if !known.contains(&block) {
                let (set, (table, offset)) = (shard.state.tables.current(), block);
                let hole = set.table(table).and_then(|table| {
                    Some(Hole::new(table.tokens_at(offset)?, table.entry().summary.max_timestamp))
                });
                holes.borrow_mut().push(hole.ok_or_else(|| error.clone())?);
            }
            Ok(())
        };
        let mut visit = |record: &RecordRef<'_>| {
            let is_latest = Hole::newest_at(&holes.borrow(), record.token) < Some(record.timestamp);
            visit(record, is_latest)
        };
        let next = shard
            .scan_by(Damage::Skip, request, request.namespace, &mut 0, &mut skip, &mut visit)
            .await?;
        Ok(ReadablePage { next, holes: holes.into_inner() })
    }

    /// Empties the cache if the range has damaged blocks. A lookup could otherwise return a record that the scan of a
    /// rebuild, and so every other replica, has not seen.
    pub fn evict(&self, range: TokenRange) {
        if !self.0.damaged_blocks(range).is_empty() {
            self.0.state.cache.borrow_mut().evict_all();
        }
    }

    /// Forgets the damaged blocks in the range that can be read again, unless a part of them has been rebuilt.
    pub async fn recheck(&self, range: TokenRange) {
        let state = &*self.0.state;
        let is_untouched = |it: &Damaged| it.left.iter().eq([it.tokens]);
        let mut blocks = state.damaged.borrow().clone();
        blocks.retain(|it| it.left.overlaps(&range) && is_untouched(it));
        for block in blocks {
            let set = state.tables.current();
            let Some(table) = set.table(block.table) else { continue };
            let mut scan = TableScan::new(Rc::clone(table.table()), block.tokens, 0);
            let is_readable = loop {
                match scan.next_block().await {
                    Ok(None) => break true,
                    Err(error) if block_of(&error).is_none_or(|it| it == block.block()) => {
                        break false;
                    }
                    Ok(Some(_)) | Err(_) => {}
                }
            };
            if is_readable {
                let is_healed = |it: &Damaged| it.block() == block.block() && is_untouched(it);
                state.damaged.borrow_mut().retain(|it| !is_healed(it));
                state.has_damage_changed.set(true);
                state.compactor.try_again(&block.tokens);
            }
        }
    }

    /// Merges `theirs` into the readable state of a key, and removes the siblings that are obsolete. The local state is
    /// filled only if it is the latest: an earlier one would replace the siblings of the unreadable state.
    ///
    /// # Errors
    /// As [`Shard::merge_in_state`].
    pub async fn restore_siblings(
        &self,
        like: &RecordRef<'_>,
        theirs: &KeyState<'_>,
        is_obsolete: &dyn Fn(&Sibling<'_>) -> bool,
    ) -> Result<MergedIn> {
        let (shard, RecordRef { token, namespace, key, .. }) = (self.0, *like);
        let siblings = || theirs.siblings().iter();
        shard.admit(key, like.value.len(), siblings().any(|it| !it.is_delete))?;
        let newest = siblings().map(|it| it.timestamp).max().unwrap_or_default();
        shard.clock_observe(newest, shard.state.runtime.wall())?;
        loop {
            let read = || shard.get_past_damage(token, namespace, key);
            let read = shard.read_settled(token.for_key(namespace, key), namespace, read).await?;
            let Some(Readable { record: current, is_latest }) = read else { continue };
            // No await from here on, so no other write can intervene.
            let (base, nothing) = (shard.base_of(token), VersionVector::new());
            let ours =
                shard.state_of(current.as_ref(), if is_latest { &base } else { &nothing })?;
            let mut merged = ours.merge(theirs);
            merged.retain_siblings(|it| !is_obsolete(it));
            let is_same = merged == ours && !shard.is_in_damaged_block(token);
            if is_same || (current.is_none() && merged.siblings().is_empty()) {
                return Ok(MergedIn::Duplicate);
            }
            return shard
                .append_state(merged, &base, like, current.as_ref())
                .map(MergedIn::Applied);
        }
    }
}
