//! Ingestion: writes the sorted records of one partition straight to tables, without the log and the memtable.
//!
//! ```text
//! begin_ingest -> merge_into ... -> Ingest::write -> a background task writes tables
//!                                -> Ingest::commit -> one manifest edit makes all of them visible
//! ```
//!
//! A table joins the last level unless it overlaps a table there, so compaction need not rewrite it. Its level does not
//! affect reads, which compare versions. The ingested dots do not enter the seen-set: the caller adopts a set that
//! covers them after the commit. Until then a crash or an error loses the records, and the replica still lacks them.
//!
//! Small partitions share their tables and their commit: see `shared.rs`.
//!
//! Invariants:
//! - A partition with records has a seen-set that is not empty, because only such a partition is ever dropped. The
//!   first record therefore goes through the log, which is durable before the commit.
//! - No committed record is older than a tombstone that compaction has purged without it. A purge floor above a record
//!   implies that its dot is seen, so the commit is refused if the oldest record has meanwhile arrived in another way.
//! - A snapshot and the journals that overlap it contain every ingested record. Journals copy a record when it is
//!   merged, and the commit is refused if a snapshot has begun since the ingestion did.

mod shared;

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;

use futures_util::future::select;

use super::replicate::check_single_write;
use super::{MergedIn, Notify, Shard, SpaceLevel};
use crate::compaction::{SERIES_MAX, TableSeries};
use crate::disk::Disk;
use crate::log::ReplayItem;
use crate::model::{
    Dot, Kind, PartitionId, Record, RecordRef, Timestamp, Token, TokenRange, WallMicros,
};
use crate::runtime::{Class, Runtime, named};
use crate::sstable::Table;
use crate::tables::edit::{AddedTable, Level};
use crate::tables::{Layout, TableSetEdit};
use crate::{Error, Result};

/// Fewer bytes go through the log: a table costs some 20 KiB of padding and metadata, and three syncs.
const INGESTED_BYTES_MIN: u64 = 64 << 10;
/// An upper table must be this many times as large. It saves only the log's copy, and burdens reads and compaction.
const UPPER_FACTOR: u64 = 64;

const INTERRUPTED: Error =
    Error::Busy { what: "a snapshot or another change has interrupted the transfer to tables" };

/// The ingestions of one shard.
#[derive(Debug)]
pub(crate) struct Ingests {
    /// Tasks that have not ended. Closing waits for them.
    pub(super) running: Cell<u64>,
    shared: shared::SharedIngests,
    pub(super) bytes_min: Cell<u64>,
    snapshots_begun: Cell<u64>,
    /// Each snapshot that is being created holds a clone.
    snapshots: Rc<()>,
}

impl Default for Ingests {
    fn default() -> Ingests {
        Ingests {
            running: Cell::new(0),
            shared: shared::SharedIngests::default(),
            bytes_min: Cell::new(INGESTED_BYTES_MIN),
            snapshots_begun: Cell::new(0),
            snapshots: Rc::default(),
        }
    }
}

impl Ingests {
    /// Makes the running ingestions fail, and lets none begin until the result is dropped.
    pub(super) fn exclude_for_snapshot(&self) -> Rc<()> {
        self.snapshots_begun.update(|count| count + 1);
        Rc::clone(&self.snapshots)
    }
}

/// An ingestion in progress. Dropping it discards its records.
#[doc(hidden)]
#[derive(Debug)]
pub struct Ingest {
    scope: Scope,
    has_logged: bool,
    is_finished: bool,
    /// Records that were not passed to the task yet.
    records: Vec<Record>,
    channel: Rc<Channel>,
}

/// What an ingestion covers, and the state of the shard when it began.
#[derive(Clone, Copy, Debug)]
struct Scope {
    range: TokenRange,
    partition_bits: u32,
    incarnation: u32,
    snapshots_begun: u64,
    /// The write with the lowest timestamp among the ingested ones.
    oldest: Option<(Timestamp, Token, Dot)>,
}

/// Connects an [`Ingest`] with its task. Only the task touches the disk, so that a caller which is no longer polled
/// cannot hold the manifest's lock, or create a file after the directory was reopened.
#[derive(Debug, Default)]
struct Channel {
    queued: RefCell<Option<Batch>>,
    is_dropped: Cell<bool>,
    /// Whether the records wait for a shared table.
    is_shared: Cell<bool>,
    /// See [`Ingest::finish`].
    guard: RefCell<Option<Rc<()>>>,
    /// Set when the ingestion has ended.
    outcome: RefCell<Option<Result<()>>>,
    changed: Notify,
}

impl Channel {
    fn end(&self, outcome: Result<()>) {
        self.outcome.replace(Some(outcome));
        self.changed.notify();
    }
}

#[derive(Debug)]
struct Batch {
    records: Vec<Record>,
    is_last: bool,
}

impl Ingest {
    /// Starts to write the records that were merged since the last call. Waits while an earlier batch is queued.
    ///
    /// # Errors
    /// The error that has ended the ingestion. State: none of its records will be visible, except the first.
    pub async fn write(&mut self) -> Result<()> {
        self.send(false).await
    }

    /// Begins the commit, and waits until another ingestion can take the place of this one. `guard` is held until the
    /// commit has ended.
    ///
    /// # Errors
    /// As [`Ingest::write`].
    pub async fn finish(&mut self, guard: Rc<()>) -> Result<()> {
        if !std::mem::replace(&mut self.is_finished, true) {
            self.channel.guard.replace(Some(guard));
            self.send(true).await?;
        }
        let channel = &*self.channel;
        while !channel.is_shared.get() && channel.outcome.borrow().is_none() {
            channel.changed.changed(channel.changed.ticket()).await;
        }
        Ok(())
    }

    /// Makes all records durable and visible.
    ///
    /// # Errors
    /// Disk errors; `Invalid` if the records were not sorted; `Busy` if the shard has changed in a way that the
    /// ingestion cannot follow. State: the records must be merged again, although a crash may leave all of them.
    pub async fn commit(mut self) -> Result<()> {
        self.finish(Rc::default()).await?;
        loop {
            let ticket = self.channel.changed.ticket();
            if let Some(outcome) = self.channel.outcome.take() {
                return outcome;
            }
            self.channel.changed.changed(ticket).await;
        }
    }

    async fn send(&mut self, is_last: bool) -> Result<()> {
        let channel = &*self.channel;
        loop {
            let ticket = channel.changed.ticket();
            if let Some(Err(error)) = &*channel.outcome.borrow() {
                return Err(error.clone());
            }
            if channel.queued.borrow().is_none() {
                let records = std::mem::take(&mut self.records);
                channel.queued.replace(Some(Batch { records, is_last }));
                channel.changed.notify();
                return Ok(());
            }
            channel.changed.changed(ticket).await;
        }
    }
}

impl Drop for Ingest {
    fn drop(&mut self) {
        self.channel.is_dropped.set(true);
        self.channel.changed.notify();
    }
}

impl<D: Disk, R: Runtime> Shard<D, R> {
    /// Begins to ingest about `expected_bytes` of records into a partition. `None` if they should go through the log:
    /// because they are few, the disk is full, or too many ingestions are running.
    #[doc(hidden)]
    #[must_use]
    pub fn begin_ingest(&self, partition: PartitionId, expected_bytes: u64) -> Option<Ingest> {
        let (state, partition_bits) = (&*self.state, self.partition_bits());
        let (ingests, range) = (&state.ingests, partition.range(partition_bits));
        let is_last = state.tables.current().layout().last_in(&range).is_empty();
        let factor = if is_last { 1 } else { UPPER_FACTOR };
        if expected_bytes < ingests.bytes_min.get().saturating_mul(factor)
            || ingests.running.get() == SERIES_MAX + u64::from(ingests.shared.has_writer.get())
            || Rc::strong_count(&ingests.snapshots) > 1
            || state.space.refuses_data(expected_bytes.min(state.options.memtable_size as u64))
            || state.stop.get()
        {
            return None;
        }
        let scope = Scope {
            range,
            partition_bits,
            incarnation: state.incarnation_of(range.first),
            snapshots_begun: ingests.snapshots_begun.get(),
            oldest: None,
        };
        let channel = Rc::new(Channel::default());
        let (shard, shared) = (self.clone(), Rc::clone(&channel));
        self.spawn_ingest_task(async move {
            let outcome = shard.run_ingest(&shared, scope, is_last).await;
            if !shared.is_shared.get() {
                shared.end(outcome);
            }
        });
        Some(Ingest { scope, has_logged: false, is_finished: false, records: Vec::new(), channel })
    }

    /// As [`Shard::merge_in`], for records in `(token, namespace, key)` order. A record is visible when the log has
    /// reached the returned LSN and `ingest` is committed.
    ///
    /// # Errors
    /// As [`Shard::merge_in`].
    #[doc(hidden)]
    pub fn merge_into(
        &self,
        ingest: &mut Ingest,
        record: &RecordRef<'_>,
        wall: WallMicros,
    ) -> Result<MergedIn> {
        let (state, is_inside) = (&*self.state, ingest.scope.range.contains(record.token));
        if !is_inside || !ingest.has_logged || self.has_seen(record.token, record.dot) {
            let merged = self.merge_unseen(record, wall)?;
            ingest.has_logged |= is_inside;
            return Ok(merged);
        }
        check_single_write(record)?;
        self.admit(record.key, record.value.len(), record.kind == Kind::Put)?;
        self.clock_observe(record.timestamp, wall)?;
        self.note_own(record.token, [record.dot]);
        let record = RecordRef { incarnation: ingest.scope.incarnation, ..*record };
        state.tails.note(&ReplayItem::Record(record));
        state.journals.note(&ReplayItem::Record(record), &state.memory.borrow());
        ingest.records.push(record.to_owned());
        Ok(MergedIn::Applied(self.visible()))
    }

    /// The fewest bytes that are ingested.
    #[doc(hidden)]
    #[must_use]
    pub fn ingested_bytes_min(&self) -> u64 {
        self.state.ingests.bytes_min.get()
    }

    /// Sets the fewest bytes that are ingested, for simulations with little data.
    #[doc(hidden)]
    pub fn set_ingested_bytes_min(&self, bytes: u64) {
        self.state.ingests.bytes_min.set(bytes);
    }

    fn spawn_ingest_task(&self, work: impl Future<Output = ()> + 'static) {
        let (shard, runtime) = (self.clone(), &self.state.runtime);
        self.state.ingests.running.update(|count| count + 1);
        let task = async move {
            work.await;
            shard.state.ingests.running.update(|count| count - 1);
            // Only a closing shard waits for this, and the notification would end the pauses of other tasks.
            if shard.state.stop.get() {
                shard.state.lifecycle.notify();
            }
        };
        runtime.spawn(Class::Background, named(runtime, "catch-up", task));
    }

    /// `is_last`: whether the tables are expected to join the last level.
    async fn run_ingest(
        &self,
        channel: &Rc<Channel>,
        mut scope: Scope,
        is_last: bool,
    ) -> Result<()> {
        let state = &*self.state;
        let mut batch = self.next_batch(channel, &mut scope).await?;
        let mut bytes = shared::bytes_of(&batch.records);
        while is_last && bytes <= self.shared_ingest_bytes_max() {
            if batch.is_last {
                self.share_ingest(channel, scope, batch.records).await;
                return Ok(());
            }
            let next = self.next_batch(channel, &mut scope).await?;
            bytes += shared::bytes_of(&next.records);
            batch.records.extend(next.records);
            batch.is_last = next.is_last;
        }
        let fill = async move |series: &mut TableSeries<D, R>| loop {
            series.add(&std::mem::take(&mut batch.records), &*state.keep).await?;
            if batch.is_last {
                return Ok(vec![scope]);
            }
            if state.space.level() != SpaceLevel::Normal {
                self.refresh_free_space().await;
            }
            batch = self.next_batch(channel, &mut scope).await?;
        };
        self.write_ingested(is_last, fill).await
    }

    /// Writes and commits the records that `fill` adds. It returns the scopes of their ingestions.
    async fn write_ingested(
        &self,
        is_last: bool,
        fill: impl AsyncFnOnce(&mut TableSeries<D, R>) -> Result<Vec<Scope>>,
    ) -> Result<()> {
        let state = &*self.state;
        state.tables.settle().await?;
        let mut series = TableSeries::new(
            state.tables.clone(),
            state.runtime.clone(),
            state.compactor.table_options_of(is_last),
            state.options.compaction.table_size,
            Rc::clone(&state.stop),
        );
        let written = async {
            let scopes = fill(&mut series).await?;
            let written = series.finish().await?;
            // The log contains the first record, and the drop that began this partition generation.
            state.log.wait_durable(state.log.appended()).await?;
            Result::Ok((scopes, written))
        };
        match written.await {
            // The records of a dropped partition are not written.
            Ok((scopes, (added, _))) if added.is_empty() => {
                self.are_current(&scopes).then_some(()).ok_or(INTERRUPTED)
            }
            Ok((scopes, (added, opened))) => self.commit_ingested(&scopes, added, opened).await,
            Err(error) => {
                series.abandon().await;
                Err(error)
            }
        }
    }

    async fn next_batch(&self, channel: &Channel, scope: &mut Scope) -> Result<Batch> {
        let lifecycle = &self.state.lifecycle;
        loop {
            let (changed, stopped) = (channel.changed.ticket(), lifecycle.ticket());
            if self.state.stop.get() || channel.is_dropped.get() {
                return Err(Error::Busy { what: "the shard is closing" });
            }
            if let Some(batch) = channel.queued.take() {
                channel.changed.notify();
                let writes = batch.records.iter().map(|it| (it.timestamp, it.token, it.dot));
                scope.oldest = writes.chain(scope.oldest).min();
                return Ok(batch);
            }
            select(pin!(channel.changed.changed(changed)), pin!(lifecycle.changed(stopped))).await;
        }
    }

    /// Whether the shard has not changed in a way that these ingestions cannot follow.
    fn are_current(&self, scopes: &[Scope]) -> bool {
        let state = &*self.state;
        scopes.iter().all(|scope| {
            scope.partition_bits == self.partition_bits()
                && scope.incarnation == state.incarnation_of(scope.range.first)
                && scope.snapshots_begun == state.ingests.snapshots_begun.get()
                && scope.oldest.is_none_or(|(_, token, dot)| !self.has_seen(token, dot))
        })
    }

    async fn commit_ingested(
        &self,
        scopes: &[Scope],
        mut added: Vec<AddedTable>,
        opened: Vec<Rc<Table<D::File>>>,
    ) -> Result<()> {
        let state = &*self.state;
        let bytes: u64 = added.iter().map(|table| table.summary.size).sum();
        let newest = added.iter().map(|table| table.summary.max_timestamp);
        state.tables_max.set(newest.fold(state.tables_max.get(), Timestamp::max));
        let mut has_upper = false;
        // No flush can commit between this check and the edit, so no purge floor that passes `oldest` takes effect.
        let edit = |layout: &Layout| {
            let is_current = self.are_current(scopes);
            for table in &mut added {
                let span = &table.summary.span;
                if !layout.last_in(span).is_empty() || state.compactor.is_rewriting(span) {
                    // As the oldest table. With a new order, a merge of upper tables could lift older sibling states
                    // above those of a flush that is still running.
                    table.level = Level::Upper { order: 0 };
                    has_upper = true;
                }
            }
            is_current.then(|| TableSetEdit { added, ..TableSetEdit::default() })
        };
        if !state.tables.commit_if(opened, edit).await? {
            return Err(INTERRUPTED);
        }
        for scope in scopes {
            let memory = &mut *state.memory.borrow_mut();
            let [first, last] =
                [scope.range.first, scope.range.last].map(|it| memory.replicas().partition(it));
            (first.0..=last.0).for_each(|it| memory.touched().note_whole(PartitionId(it)));
        }
        state.tails.change_rings(|rings| rings.skip());
        state.stats.borrow_mut().flushed_bytes += bytes;
        if has_upper {
            state.work.notify();
        }
        Ok(())
    }
}
