//! Flush: writes a sealed, already sorted memtable as one upper table (more when it is large).
//!
//! The edit is returned, not committed: the shard commits it, which makes the tables visible, and
//! only then drops the memtable and releases the log. A crash before that leaves files that no edit
//! names, and the log still has the records. On the write path, in the background.

use std::cell::Cell;
use std::rc::Rc;

use super::merge::Retention;
use super::output::{Ended, Outcome, Output, Yielder};
use super::overlap::Overlap;
use super::plan::Cutter;
use crate::disk::Disk;
use crate::error::Result;
use crate::log::Lsn;
use crate::model::RecordRef;
use crate::replicas::SealedReplicas;
use crate::runtime::Runtime;
use crate::sstable::{Table, TableOptions};
use crate::steps::{POINTER_BYTES, Steps};
use crate::tables::Layout;
use crate::tables::edit::{Level, TableSetEdit};
use crate::tables::store::Tables;

/// Partitions that are compared with the manifest between two counts of the work.
const PARTITIONS_AT_ONCE: u32 = 128;
/// The work of finding that a partition has not changed, as [`Steps`] counts it.
const UNCHANGED_BYTES: usize = 64;

/// What to flush, and how.
#[derive(Clone, Debug)]
pub struct FlushOptions {
    /// How upper tables are written.
    pub table: TableOptions,
    /// Bytes after which a new table starts at the next partition.
    pub table_size: u64,
    /// From [`Tables::next_order`], taken in the order in which memtables were sealed.
    pub order: u64,
    /// All records up to this LSN are in this memtable or in tables.
    pub released: Lsn,
    /// State of the partitions when the memtable was sealed.
    pub(crate) replicas: Rc<SealedReplicas>,
}

/// A flush that has not been committed.
pub struct Flushed<D: Disk> {
    /// The new tables, open.
    pub opened: Vec<Rc<Table<D::File>>>,
    /// Adds the tables, and records how far the log may be released.
    pub edit: TableSetEdit,
    /// State of the partitions when the memtable was sealed.
    replicas: Rc<SealedReplicas>,
    /// Bytes written.
    pub bytes: u64,
    /// Duration in nanoseconds.
    pub nanos: u64,
}

impl<D: Disk> Flushed<D> {
    /// Makes the flush durable and visible. `logged` is the LSN up to which the log is known durable.
    ///
    /// # Errors
    /// As [`Tables::commit`]: nothing is visible; flush again.
    pub async fn commit(self, tables: &Tables<D>, logged: Lsn) -> Result<()> {
        let Flushed { opened, mut edit, replicas, .. } = self;
        let (count, mut steps) = (replicas.partition_count(), Steps::default());
        let complete = async |layout: &Layout| {
            for first in (0..count).step_by(PARTITIONS_AT_ONCE as usize) {
                let (part, before) =
                    (first..count.min(first + PARTITIONS_AT_ONCE), edit.facts.replicas.len());
                let compared = part.len() * UNCHANGED_BYTES;
                replicas.note_in(&mut edit.facts, layout, part);
                steps
                    .advance(compared + (edit.facts.replicas.len() - before) * POINTER_BYTES)
                    .await;
            }
            edit.facts.logged = logged;
            edit
        };
        tables.commit_to(opened, complete).await.map(drop)
    }
}

/// Writes `records`, in `(token, namespace, key)` order and without duplicates, to new upper
/// tables. Yields after each MiB and each 200 us. `None` if `stop` was set meanwhile.
///
/// # Errors
/// Disk errors, `Full` included. State: nothing is visible, the files are removed.
pub async fn flush<'a, D: Disk, R: Runtime>(
    tables: &Tables<D>,
    runtime: &R,
    retention: &dyn Retention,
    records: impl Iterator<Item = RecordRef<'a>>,
    options: FlushOptions,
    stop: &Rc<Cell<bool>>,
) -> Result<Option<Flushed<D>>> {
    let mut yielder = Yielder::new(runtime.clone(), Rc::clone(stop));
    // The remaining size is not known.
    let cutter = Cutter::new(options.table.partition_bits, options.table_size, u64::MAX);
    let level = Level::Upper { order: options.order };
    let (table, overlap) = (options.table.clone(), Overlap::default());
    let mut output = Output::new(tables.clone(), table, level, runtime.wall(), cutter, &overlap);
    let write = async {
        output.add_all(records, retention, &mut yielder).await?;
        Outcome::Ok(output.finish().await?)
    };
    match overlap.run(write).await {
        Ok((added, opened)) => {
            let bytes = added.iter().map(|table| table.summary.size).sum();
            let next_order = options.order + 1;
            let released = Some(options.released);
            let edit = TableSetEdit { added, released, next_order, ..TableSetEdit::default() };
            let (replicas, nanos) = (options.replicas, yielder.worked());
            Ok(Some(Flushed { opened, edit, replicas, bytes, nanos }))
        }
        Err(ended) => {
            output.abandon().await;
            match ended {
                Ended::Stopped => Ok(None),
                Ended::Failed(error) => Err(error),
            }
        }
    }
}
