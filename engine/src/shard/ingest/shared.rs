//! Writes the ingestions of small partitions together. A table of its own would cost each of them three syncs, a manifest
//! edit and a new table set, which takes longer than the transfer.
//!
//! Such an ingestion stays in memory until it is complete, and then enters a queue. One task writes and commits the
//! whole queue, so its ingestions succeed or fail together.
//!
//! Invariant: only adjacent partitions share a table. A table that spans a missing partition would keep that partition
//! out of the last level.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;

use futures_util::future::{Either, select};

use super::{Channel, Notify, Result, Scope, Shard, SpaceLevel, TableSeries};
use crate::disk::Disk;
use crate::model::Record;
use crate::runtime::Runtime;

/// Most bytes of a small ingestion: the buffer that its own table would need, and a share of a memtable.
const SMALL_BYTES_MAX: usize = 1 << 20;
const MEMTABLE_DIVISOR: usize = 32;
/// The queue is full with this multiple of those bytes, or with this many ingestions.
const QUEUE_FACTOR: usize = 4;
const QUEUE_LEN_MAX: usize = 64;
/// How long the writer waits for the queue to fill. A new topology waits for the commit, so it is shorter than the grace
/// period.
const FILL_NANOS: u64 = 50_000_000;

/// The complete ingestions that wait for the writer.
#[derive(Debug, Default)]
pub(super) struct SharedIngests {
    queue: RefCell<Vec<Queued>>,
    bytes: Cell<usize>,
    pub(super) has_writer: Cell<bool>,
    changed: Notify,
}

#[derive(Debug)]
struct Queued {
    scope: Scope,
    records: Vec<Record>,
    channel: Rc<Channel>,
}

/// The memory of these records.
pub(super) fn bytes_of(records: &[Record]) -> usize {
    size_of_val(records) + records.iter().map(|it| it.key.len() + it.value.len()).sum::<usize>()
}

impl<D: Disk, R: Runtime> Shard<D, R> {
    /// The most bytes of an ingestion that shares its table.
    pub(super) fn shared_ingest_bytes_max(&self) -> usize {
        (self.state.options.memtable_size / MEMTABLE_DIVISOR).min(SMALL_BYTES_MAX)
    }

    /// Adds a complete ingestion to the queue, as soon as that has room. The writer reports the outcome.
    pub(super) async fn share_ingest(
        &self,
        channel: &Rc<Channel>,
        scope: Scope,
        records: Vec<Record>,
    ) {
        let shared = &self.state.ingests.shared;
        while self.is_ingest_queue_full() {
            shared.changed.changed(shared.changed.ticket()).await;
        }
        shared.bytes.update(|bytes| bytes + bytes_of(&records));
        shared.queue.borrow_mut().push(Queued { scope, records, channel: Rc::clone(channel) });
        shared.changed.notify();
        channel.is_shared.set(true);
        channel.changed.notify();
        if !shared.has_writer.replace(true) {
            let shard = self.clone();
            self.spawn_ingest_task(async move { shard.write_ingest_queue().await });
        }
    }

    fn is_ingest_queue_full(&self) -> bool {
        let shared = &self.state.ingests.shared;
        shared.bytes.get() > QUEUE_FACTOR * self.shared_ingest_bytes_max()
            || shared.queue.borrow().len() >= QUEUE_LEN_MAX
    }

    async fn write_ingest_queue(&self) {
        let (state, shared) = (&*self.state, &self.state.ingests.shared);
        while !shared.queue.borrow().is_empty() {
            let mut timer =
                pin!(state.runtime.sleep_until(state.runtime.now().after_nanos(FILL_NANOS)));
            while !self.is_ingest_queue_full() {
                let changed = pin!(shared.changed.changed(shared.changed.ticket()));
                if let Either::Right(_) = select(changed, &mut timer).await {
                    break;
                }
            }
            let mut queue = shared.queue.take();
            shared.bytes.set(0);
            shared.changed.notify();
            // The next attempt of an abandoned ingestion may already be in the queue.
            queue.retain(|it| !it.channel.is_dropped.get());
            queue.sort_by_key(|it| it.scope.range.first);
            let outcome = self.write_queued(&mut queue).await;
            queue.iter().for_each(|it| it.channel.end(outcome.clone()));
            if state.space.level() != SpaceLevel::Normal {
                self.refresh_free_space().await;
            }
        }
        shared.has_writer.set(false);
    }

    async fn write_queued(&self, queue: &mut [Queued]) -> Result<()> {
        let overlaps = queue.windows(2).any(|it| it[0].scope.range.overlaps(&it[1].scope.range));
        if overlaps || self.state.stop.get() {
            return Err(super::INTERRUPTED);
        }
        let fill = async |series: &mut TableSeries<D, R>| {
            let mut scopes: Vec<Scope> = Vec::new();
            for Queued { scope, records, .. } in queue {
                if scopes.last().is_some_and(|it| it.range.last.0 + 1 < scope.range.first.0) {
                    series.end_table().await?;
                }
                series.add(&std::mem::take(records), &*self.state.keep).await?;
                scopes.push(*scope);
            }
            Ok(scopes)
        };
        self.write_ingested(true, fill).await
    }
}
