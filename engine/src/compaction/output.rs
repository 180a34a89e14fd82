//! Shared by flush and compaction: yielding between pieces of work, and writing a series of tables.
//!
//! Invariant: a table returned by [`Output::finish`] is complete, synced, and its name is durable.
//! Unfinished files are removed by `abandon` or at the next open.

use std::cell::Cell;
use std::rc::Rc;

use super::merge::Retention;
use super::overlap::{Overlap, WriteBehind};
use super::plan::Cutter;
use crate::disk::Disk;
use crate::error::{Error, Result};
use crate::model::{Instant, RecordRef, WallMicros};
use crate::runtime::Runtime;
use crate::sstable::{StoredBlock, Table, TableId, TableOptions, TableWriter};
use crate::tables::edit::{AddedTable, Level, TableSummary};
use crate::tables::store::Tables;

/// Longest work between two yields, in nanoseconds.
const SLICE_NANOS: u64 = 200_000;
/// Bytes of work between two clock readings.
const CLOCK_CHECK_BYTES: usize = 16 << 10;
/// Bytes of work after which it always yields.
const SLICE_BYTES: usize = 1 << 20;

/// Longest sleep between two checks of the stop flag, in nanoseconds.
const STOP_CHECK_NANOS: u64 = 100_000_000;

/// Why background work ended early.
#[derive(Debug)]
pub(super) enum Ended {
    /// The shard is closing, or a step must be planned again.
    Stopped,
    Failed(Error),
}

/// Result of background work that may be stopped.
pub(super) type Outcome<T> = std::result::Result<T, Ended>;

impl From<Error> for Ended {
    fn from(error: Error) -> Ended {
        Ended::Failed(error)
    }
}

/// Yields to other tasks between pieces of work, and checks for a stop.
pub(super) struct Yielder<R> {
    runtime: R,
    stop: Rc<Cell<bool>>,
    /// When it last yielded.
    started: Instant,
    bytes_since_check: usize,
    since_yield: usize,
    began: Instant,
    /// Time slept to limit the rate, in nanoseconds.
    slept: u64,
}

impl<R: Runtime> Yielder<R> {
    pub(super) fn new(runtime: R, stop: Rc<Cell<bool>>) -> Yielder<R> {
        let started = runtime.now();
        Yielder {
            runtime,
            stop,
            started,
            bytes_since_check: 0,
            since_yield: 0,
            began: started,
            slept: 0,
        }
    }

    /// Whether [`Yielder::take`] is due, after `bytes` more of work.
    #[inline]
    pub(super) fn is_due(&mut self, bytes: usize) -> bool {
        self.bytes_since_check += bytes;
        if self.bytes_since_check < CLOCK_CHECK_BYTES {
            return false;
        }
        self.since_yield += std::mem::take(&mut self.bytes_since_check);
        self.since_yield >= SLICE_BYTES
            || self.runtime.now().nanos_since(self.started) >= SLICE_NANOS
    }

    /// Yields to other tasks; waits until `not_before` if the rate is limited.
    pub(super) async fn take(&mut self, not_before: Option<Instant>) -> Outcome<()> {
        let now = self.runtime.now();
        match not_before {
            Some(at) if at > now => {
                while self.runtime.now() < at && !self.stop.get() {
                    let look = self.runtime.now().after_nanos(STOP_CHECK_NANOS);
                    self.runtime.sleep_until(at.min(look)).await;
                }
                self.slept += self.runtime.now().nanos_since(now);
            }
            _ => self.runtime.yield_now().await,
        }
        self.started = self.runtime.now();
        (self.bytes_since_check, self.since_yield) = (0, 0);
        if self.stop.get() { Err(Ended::Stopped) } else { Ok(()) }
    }

    /// Duration without rate-limiting sleeps, in nanoseconds. Time yielded to other tasks counts:
    /// it limits what background work can achieve beside them.
    pub(super) fn worked(&self) -> u64 {
        self.runtime.now().nanos_since(self.began).saturating_sub(self.slept)
    }
}

/// Estimated bytes of work for a record.
#[inline]
pub(crate) fn work_of(record: &RecordRef<'_>) -> usize {
    record.key.len() + record.value.len() + 40
}

/// Tables that were written but not committed.
pub(crate) type Written<D> = (Vec<AddedTable>, Vec<Rc<Table<<D as Disk>::File>>>);

/// A series of new tables, split by a [`Cutter`]. They are written within [`Overlap::run`].
pub(super) struct Output<D: Disk> {
    tables: Tables<D>,
    options: TableOptions,
    level: Level,
    written_at: WallMicros,
    cutter: Cutter,
    /// Limits the memory of the writer, which grows with the records of a table.
    records_max: u64,
    /// Set if a table may have a second buffer.
    overlap: Option<Overlap>,
    current: Option<TableWriter<WriteBehind<D::File>>>,
    /// Every file that was created.
    begun: Vec<TableId>,
    added: Vec<AddedTable>,
    opened: Vec<Rc<Table<D::File>>>,
    bytes: u64,
}

impl<D: Disk> Output<D> {
    pub(super) fn new(
        tables: Tables<D>,
        options: TableOptions,
        level: Level,
        written_at: WallMicros,
        cutter: Cutter,
        overlap: &Overlap,
    ) -> Output<D> {
        let limits = tables.buffer_limits();
        Output {
            records_max: limits.table_records_max,
            overlap: limits.writes_behind.then(|| overlap.clone()),
            tables,
            options,
            level,
            written_at,
            cutter,
            current: None,
            begun: Vec::new(),
            added: Vec::new(),
            opened: Vec::new(),
            bytes: 0,
        }
    }

    /// An output into the last level that shares one writer's memory with `count - 1` others. It needs no [`Overlap`].
    pub(super) fn one_of(
        count: u64,
        tables: Tables<D>,
        options: TableOptions,
        written_at: WallMicros,
        cutter: Cutter,
    ) -> Output<D> {
        let whole =
            Output::new(tables, options, Level::Last, written_at, cutter, &Overlap::default());
        Output { records_max: whole.records_max.div_ceil(count), overlap: None, ..whole }
    }

    /// Adds sorted records, except dropped ones. Yields after each MiB and each 200 us.
    pub(super) async fn add_all<'a, R: Runtime>(
        &mut self,
        records: impl Iterator<Item = RecordRef<'a>>,
        retention: &dyn Retention,
        yielder: &mut Yielder<R>,
    ) -> Outcome<()> {
        for record in records {
            if retention.is_dropped(&record) {
                continue;
            }
            if self.needs_table(&record) {
                self.next_table().await?;
            }
            if self.add(&record, yielder).await? {
                self.flush().await?;
                yielder.take(None).await?;
            } else if yielder.is_due(work_of(&record)) {
                yielder.take(None).await?;
            }
        }
        Ok(())
    }

    /// Whether [`Output::next_table`] must be called before this record. Called once per record.
    #[inline]
    pub(super) fn needs_table(&mut self, record: &RecordRef<'_>) -> bool {
        let size = u64::try_from(work_of(record)).expect("a record is small");
        let written = self.current.as_ref().map_or(0, TableWriter::data_bytes);
        let is_full = |writer: &TableWriter<_>| {
            writer.record_count() >= self.records_max && writer.last_token() != Some(record.token)
        };
        self.cutter.starts_table(record.token, size, written)
            || self.current.as_ref().is_none_or(is_full)
    }

    /// Finishes the current table, if there is one, and starts the next.
    pub(super) async fn next_table(&mut self) -> Result<()> {
        self.finish_current().await?;
        let id = self.tables.next_table_id();
        self.begun.push(id);
        let file = WriteBehind::new(self.tables.create_file(id).await?, self.overlap.clone());
        let identity = self.tables.identity(id);
        let writer = self.current.insert(TableWriter::new(file, identity, self.options.clone()));
        if self.tables.indexes_namespaces() {
            writer.index_namespaces();
        }
        if self.tables.filters_by_namespace() {
            writer.filter_by_namespace();
        }
        Ok(())
    }

    /// Adds a record; true when [`Output::flush`] is due.
    #[inline]
    pub(super) async fn add<R: Runtime>(
        &mut self,
        record: &RecordRef<'_>,
        yielder: &Yielder<R>,
    ) -> Result<bool> {
        let writer = self.current.as_mut().expect("needs_table was asked");
        writer.append(record, &async || yielder.runtime.yield_now().await).await?;
        Ok(writer.should_flush())
    }

    /// As [`Output::add`], for the record of a stored block.
    pub(super) async fn carry<R: Runtime>(
        &mut self,
        stored: &StoredBlock,
        yielder: &Yielder<R>,
    ) -> Result<bool> {
        let writer = self.current.as_mut().expect("needs_table was asked");
        writer.carry(stored, &async || yielder.runtime.yield_now().await).await?;
        Ok(writer.should_flush())
    }

    /// Starts to write the buffered bytes, and returns their number.
    pub(super) async fn flush(&mut self) -> Result<u64> {
        let Some(writer) = self.current.as_mut() else { return Ok(0) };
        let before = self.bytes;
        writer.flush().await?;
        self.bytes =
            self.added.iter().map(|table| table.summary.size).sum::<u64>() + writer.data_bytes();
        Ok(self.bytes.saturating_sub(before))
    }

    pub(super) async fn finish_current(&mut self) -> Result<()> {
        let Some(writer) = self.current.take() else { return Ok(()) };
        let meta = writer.finish().await?;
        // Read back from the disk: filter and index are verified before they are used.
        self.opened.push(self.tables.open_file(meta.id).await?);
        self.added.push(AddedTable {
            level: self.level,
            summary: TableSummary::of(&meta, self.written_at),
        });
        Ok(())
    }

    /// Finishes the last table and makes the names durable.
    pub(super) async fn finish(&mut self) -> Result<Written<D>> {
        self.finish_current().await?;
        if !self.added.is_empty() {
            self.tables.sync_dir().await?;
        }
        Ok((std::mem::take(&mut self.added), std::mem::take(&mut self.opened)))
    }

    /// Removes every file that was created.
    pub(super) async fn abandon(mut self) {
        self.current = None;
        self.opened.clear();
        self.tables.abandon(&self.begun).await;
    }
}
