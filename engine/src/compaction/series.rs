//! Writes sorted records that arrive in batches to a series of tables, for `shard/ingest.rs`.
//!
//! Invariant: as for a flush, the tables are returned and not committed. A crash before the commit leaves files that no
//! edit names, and the next open removes them.

use std::cell::Cell;
use std::rc::Rc;

use super::merge::Retention;
use super::output::{Ended, Output, Written, Yielder};
use super::plan::Cutter;
use crate::disk::Disk;
use crate::error::{Error, Result};
use crate::model::Record;
use crate::runtime::Runtime;
use crate::sstable::TableOptions;
use crate::tables::store::Tables;

/// Most large series that a shard writes at once. Together their filters and indexes use the memory of one flush.
pub(crate) const SERIES_MAX: u64 = 4;

/// Tables for the last level that are being written.
pub(crate) struct TableSeries<D: Disk, R> {
    output: Output<D>,
    yielder: Yielder<R>,
}

impl<D: Disk, R: Runtime> TableSeries<D, R> {
    /// Creates no file before the first record.
    pub(crate) fn new(
        tables: Tables<D>,
        runtime: R,
        options: TableOptions,
        table_size: u64,
        stop: Rc<Cell<bool>>,
    ) -> TableSeries<D, R> {
        let cutter = Cutter::new(options.partition_bits, table_size, u64::MAX);
        let output = Output::one_of(SERIES_MAX, tables, options, runtime.wall(), cutter);
        TableSeries { output, yielder: Yielder::new(runtime, stop) }
    }

    /// Appends records that follow all earlier ones in `(token, namespace, key)` order.
    ///
    /// # Errors
    /// Disk errors; `Invalid` if the order is wrong; `Busy` on a stop. The series must then be abandoned.
    pub(crate) async fn add(
        &mut self,
        records: &[Record],
        retention: &dyn Retention,
    ) -> Result<()> {
        let records = records.iter().map(Record::as_ref);
        match self.output.add_all(records, retention, &mut self.yielder).await {
            Ok(()) => Ok(()),
            Err(Ended::Stopped) => Err(Error::Busy { what: "the shard is closing" }),
            Err(Ended::Failed(error)) => Err(error),
        }
    }

    /// Completes the current table, so that the next record begins another.
    pub(crate) async fn end_table(&mut self) -> Result<()> {
        self.output.finish_current().await
    }

    /// Completes the tables and makes them durable.
    pub(crate) async fn finish(&mut self) -> Result<Written<D>> {
        self.output.finish().await
    }

    /// Removes every file that was created.
    pub(crate) async fn abandon(self) {
        self.output.abandon().await;
    }
}
