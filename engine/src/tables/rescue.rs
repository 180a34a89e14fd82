//! Copies the intact blocks of a table that cannot be opened into a new table, before the old one is quarantined.
//!
//! Invariant: a block is used only with its checksum, which covers the table's identity and the offset. The new table
//! takes the place of the old one, and the old one's tokens still count as lost, because some blocks may be missing.

use std::rc::Rc;

use super::edit::{AddedTable, Consumed, TableSetEdit, TableSummary};
use super::layout::{Entry, Layout};
use super::metadata::{CONDEMNED, DAMAGED};
use super::ranges::Ranges;
use crate::buffer::AlignedBuf;
use crate::disk::{Disk, File, OpenMode};
use crate::error::Result;
use crate::model::WallMicros;
use crate::sstable::bad_sectors::read_around;
use crate::sstable::format::{BLOCK_UNIT, BlockHeader};
use crate::sstable::table::{check_complete, round_out};
use crate::sstable::{Block, BlockHandle, TableIdentity, TableMeta, TableOptions, TableWriter};
use crate::steps::YieldOnce;

/// Bytes per read.
const READ_SIZE: usize = 1 << 20;
/// The search ends after this many reads with bad sectors, each of which can take seconds.
const FAILED_READS_MAX: u32 = 8;

/// One table to rescue.
pub(super) struct Rescue<'a, D> {
    pub(super) disk: &'a D,
    pub(super) layout: &'a Layout,
    pub(super) entry: &'a Entry,
    pub(super) old: TableIdentity,
    pub(super) new: TableIdentity,
}

/// Finds blocks by their headers, without an index.
struct Search<'a, F> {
    file: F,
    identity: &'a TableIdentity,
    offset: u64,
    end: u64,
    /// The last read, and its offset in the file.
    chunk: Rc<AlignedBuf>,
    chunk_offset: u64,
    failed_reads: u32,
}

impl<D: Disk> Rescue<'_, D> {
    /// Writes the new table and syncs its file. `None` if no live record is intact.
    ///
    /// # Errors
    /// Disk errors. The caller removes the new file.
    pub(super) async fn copy(&self, options: TableOptions) -> Result<Option<TableMeta>> {
        let file = self.disk.open(&self.old.path, OpenMode::Read).await?;
        let (end, chunk) = (file.len().await?, Rc::new(AlignedBuf::with_capacity(0)));
        let identity = &self.old;
        let mut search =
            Search { file, identity, offset: 0, end, chunk, chunk_offset: 0, failed_reads: 0 };
        let file = self.disk.open(&self.new.path, OpenMode::Create).await?;
        let mut writer = TableWriter::new(file, self.new.clone(), options);
        let mut records_left = self.entry.summary.record_count;
        while records_left > 0
            && let Some(block) = search.next().await?
        {
            records_left = records_left.saturating_sub(block.len() as u64);
            let is_marked =
                |mark| self.layout.voided.contains(&(identity.id, block.handle().offset | mark));
            if [0, CONDEMNED, DAMAGED].into_iter().any(is_marked) {
                continue;
            }
            for record in block.iter().filter(|it| self.entry.live.contains(it.token)) {
                writer.append(&record, &async || {}).await?;
            }
            if writer.should_flush() {
                writer.flush().await?;
            }
        }
        match writer.record_count() {
            0 => Ok(None),
            _ => writer.finish().await.map(Some),
        }
    }

    /// Adds the new table to the edit that removes the old one.
    pub(super) fn add_to(&self, edit: &mut TableSetEdit, meta: &TableMeta) {
        let summary = TableSummary::of(meta, WallMicros(self.entry.summary.written_ms * 1000));
        let mut consumed = Ranges::of(summary.span);
        self.entry.live.iter().for_each(|range| consumed.subtract(&range));
        edit.consumed.extend(consumed.iter().map(|range| Consumed {
            table: meta.id,
            range,
            bytes: 0,
        }));
        edit.added.push(AddedTable { level: self.entry.level, summary });
    }
}

impl<F: File> Search<'_, F> {
    async fn next(&mut self) -> Result<Option<Block>> {
        while self.offset + BLOCK_UNIT as u64 <= self.end && self.failed_reads < FAILED_READS_MAX {
            let at = self.load(BLOCK_UNIT).await?;
            let len = BlockHeader::parse(&self.chunk[at..]).ok().map(|it| it.block_len());
            if let Some(len) = len.filter(|len| *len as u64 <= self.end - self.offset) {
                let at = self.load(len).await?;
                let len = u32::try_from(len).expect("checked by the header");
                let handle = BlockHandle { offset: self.offset, len };
                if let Ok(block) = Block::parse_shared(&self.chunk, at, handle, self.identity.salt)
                {
                    self.offset += u64::from(len);
                    return Ok(Some(block));
                }
            }
            self.offset += BLOCK_UNIT as u64;
        }
        Ok(None)
    }

    /// Returns the position in the chunk of `len` bytes from the current offset.
    async fn load(&mut self, len: usize) -> Result<usize> {
        if self.offset + len as u64 > self.chunk_offset + self.chunk.len() as u64 {
            let left = usize::try_from(self.end - self.offset).unwrap_or(usize::MAX);
            let len = len.max(READ_SIZE.min(left));
            let (start, at, rounded) = round_out(self.file.alignment(), self.offset, len);
            let buf = match self.file.read_at(start, rounded).await {
                Ok(buf) => buf,
                Err(error) => {
                    self.failed_reads += 1;
                    read_around(&self.file, &self.identity.path, start, rounded, error).await?
                }
            };
            check_complete(&buf, at + len, self.identity, self.offset)?;
            (self.chunk, self.chunk_offset) = (Rc::new(buf), start);
            YieldOnce::default().await;
        }
        Ok(usize::try_from(self.offset - self.chunk_offset).expect("inside the chunk"))
    }
}
