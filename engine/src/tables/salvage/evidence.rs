//! Searches the tables for traces of a compaction step whose manifest edit was lost, and which
//! consumed a part of an upper table that still exists.
//!
//! Such a part must not be read again: it may contain values whose tombstones the step has purged.
//! The step left a hole in the table, or an output with a higher ID. That output contains copies of
//! the table's records, or has replaced other tables, or has been replaced itself.

use std::collections::BTreeMap;
use std::rc::Rc;

use super::{Inventory, Salvage};
use crate::disk::{Disk, File};
use crate::error::{Error, Result};
use crate::model::{Token, TokenRange};
use crate::sstable::{Table, TableId, TableMeta, TableScan};
use crate::tables::edit::Consumed;
use crate::tables::layout::Layout;

const READ_SIZE: usize = 1 << 20;
/// Holes consist of whole pages of this size.
const PAGE: usize = 4096;

/// The result of the search.
#[derive(Default)]
pub(super) struct Evidence {
    /// A table of which a part may have been consumed.
    pub(super) doubtful: Option<TableId>,
    /// Ranges that were certainly consumed, because their bytes have been freed.
    pub(super) holes: Vec<Consumed>,
}

/// Reads all upper tables of `layout` that existed before the last lost edit.
pub(super) async fn search<D: Disk>(
    salvage: &Salvage<'_, D>,
    inventory: &Inventory,
    layout: &Layout,
    metas: &BTreeMap<TableId, TableMeta>,
) -> Result<Evidence> {
    let mut evidence = Evidence::default();
    let unlisted: Vec<_> = metas.values().filter(|meta| inventory.is_unlisted(meta.id)).collect();
    let replaced = newest_replaced(inventory);
    for entry in layout.upper().iter().filter(|entry| !inventory.recent.contains(&entry.id())) {
        let Some(meta) = metas.get(&entry.id()) else { continue };
        let (id, table) = (meta.id, salvage.open(meta.id).await?);
        let holes_before = evidence.holes.len();
        for range in entry.live.iter() {
            find_holes(&table, range, &mut evidence.holes).await?;
        }
        let mut is_doubtful = evidence.holes.len() > holes_before || replaced > Some(id);
        for output in unlisted.iter().filter(|it| it.id > id) {
            if is_doubtful || evidence.doubtful.is_some() {
                break;
            }
            if output.token_range().overlaps(&meta.token_range()) {
                let mut between =
                    ((id.0 + 1).max(inventory.base.next_table)..output.id.0).map(TableId);
                is_doubtful = between.any(|id| !inventory.on_disk.contains(&id))
                    || (output.min_timestamp <= meta.max_timestamp
                        && shares_a_record(salvage.open(output.id).await?, &table).await?);
            }
        }
        evidence.doubtful = evidence.doubtful.or(is_doubtful.then_some(id));
    }
    Ok(evidence)
}

/// The newest table that is gone, and that a lost step may have written or taken tombstones from.
fn newest_replaced(inventory: &Inventory) -> Option<TableId> {
    let in_base = inventory.base.entries().map(|entry| entry.id());
    let named = inventory.later.iter().flat_map(|edit| {
        edit.added.iter().map(|table| table.summary.id).chain(edit.removed.iter().copied())
    });
    let gone = in_base.chain(named).filter(|id| !inventory.is_live(*id));
    let is_accounted_for = |id: &TableId| {
        let has_only_values = inventory
            .added
            .get(id)
            .is_some_and(|summary| summary.tombstone_count == 0 && summary.expiring_count == 0);
        inventory.recent.contains(id) || (has_only_values && inventory.removed.contains(id))
    };
    gone.filter(|id| !is_accounted_for(id)).max()
}

/// Appends the parts of `range` whose blocks were freed. Other unreadable blocks stay live, so that
/// reads report them as damage.
async fn find_holes<F: File>(
    table: &Rc<Table<F>>,
    range: TokenRange,
    holes: &mut Vec<Consumed>,
) -> Result<()> {
    let mut scan = TableScan::new(Rc::clone(table), range, READ_SIZE);
    let mut push = |first, last| {
        let range = TokenRange { first, last: range.last.min(last) };
        holes.push(Consumed { table: table.id(), range, bytes: table.bytes_touching(range) });
    };
    // The first token of the hole that is being passed.
    let mut hole: Option<Token> = None;
    loop {
        match scan.next_block().await {
            Ok(Some(block)) => {
                // A consumed range ends between two tokens, so a freed block's first token is in it.
                if let Some(first) = hole.take() {
                    push(first, first.max(Token(block.token(0).0.saturating_sub(1))));
                }
            }
            Ok(None) => break,
            Err(Error::Corrupt { offset, .. }) if hole.is_none() => {
                if touches_hole(table, offset).await? {
                    hole = table.tokens_at(offset).map(|tokens| tokens.first.max(range.first));
                }
            }
            Err(Error::Corrupt { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    if let Some(first) = hole {
        push(first, range.last);
    }
    Ok(())
}

/// Whether the block at `offset` begins in a freed page or just before one.
async fn touches_hole<F: File>(table: &Table<F>, offset: u64) -> Result<bool> {
    let start = offset - offset % PAGE as u64;
    let left = table.meta().data_bytes.saturating_sub(start);
    let len = usize::try_from(left).map_or(2 * PAGE, |left| left.min(2 * PAGE));
    let (buf, at) = table.read_span(start, len).await?;
    Ok(buf[at..at + len].as_chunks().0.contains(&[0; PAGE]))
}

/// Whether both tables contain the same version of some key. Flushes do not repeat records.
async fn shares_a_record<F: File>(output: Rc<Table<F>>, input: &Table<F>) -> Result<bool> {
    let timestamps = input.meta().min_timestamp..=input.meta().max_timestamp;
    let mut scan = TableScan::new(output, input.meta().token_range(), READ_SIZE);
    loop {
        let block = match scan.next_block().await {
            Ok(Some(block)) => block,
            Ok(None) => return Ok(false),
            Err(Error::Corrupt { .. }) => continue,
            Err(error) => return Err(error),
        };
        for record in block.iter().filter(|record| timestamps.contains(&record.timestamp)) {
            match input.get(record.token, record.namespace, record.key).await {
                Ok(Some(found)) if found.as_ref().version() == record.version() => return Ok(true),
                Ok(_) | Err(Error::Corrupt { .. }) => {}
                Err(error) => return Err(error),
            }
        }
    }
}
