//! The compactor: runs the planned steps, one at a time, in the background class.
//!
//! A step reads slices of its input tables in large reads, merges them, writes new tables, syncs
//! them, and commits one edit. Invariant: before the commit nothing changes for readers; after it
//! every input slice is either replaced or still live, never both. A failure or stop in between
//! leaves files that `abandon`, or the next open, removes.

mod chosen;
mod input;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::try_join_all;

use self::input::Slice;
use super::merge::{Merge, MergeStats, Retention, Step as Want};
use super::output::{Ended, Outcome, Output, Written, Yielder, work_of};
use super::overlap::Overlap;
use super::pace::Pace;
use super::plan::room::{is_worthwhile, output_of};
use super::plan::{
    Avoid, Cutter, Mode, PlanOptions, Pressure, Step, UnreadableRange, plan_around, to_u64,
};
use super::ratio::{Means, RatioPolicy, Shape, Targets};
use super::reclaim::{Reclaim, reclaim};
use super::shared_space::SharedSpace;
use crate::disk::Disk;
use crate::error::{Error, Result};
use crate::model::limits::CLOCK_OFFSET_MAX_US;
use crate::model::{Instant, TokenRange, WallMicros};
use crate::options::Options;
use crate::runtime::Runtime;
use crate::sstable::{TableId, TableOptions};
use crate::tables::edit::{AddedTable, TableSetEdit};
use crate::tables::layout::{Layout, to_f64};
use crate::tables::set::TableSet;
use crate::tables::store::Tables;

/// Size of the largest read, in bytes.
const READ_MAX: usize = 1 << 20;

/// How long a damaged range is avoided before a step tries it again, in nanoseconds.
const DAMAGE_NANOS: u64 = 600_000_000_000;
/// The same for a range with read errors.
const FAULT_NANOS: u64 = 60_000_000_000;
/// How long large steps are avoided after one found the disk full, in nanoseconds.
const NO_ROOM_NANOS: u64 = 10_000_000_000;

/// How to compact.
#[derive(Clone, Debug)]
pub struct CompactorOptions {
    /// The policy's options.
    pub plan: PlanOptions,
    /// How upper tables are written.
    pub upper: TableOptions,
    /// How last-level tables are written.
    pub last: TableOptions,
}

impl CompactorOptions {
    /// From a shard's options; `table` has the options common to its tables, the codec above all.
    #[must_use]
    pub fn of(options: &Options, table: &TableOptions) -> CompactorOptions {
        let with_bits = |bits| TableOptions {
            filter_bits_per_key: bits,
            block_size: options.block_size,
            partition_bits: options.partition_bits,
            ..table.clone()
        };
        CompactorOptions {
            plan: PlanOptions::of(options),
            upper: with_bits(options.filter_bits_upper),
            last: with_bits(options.filter_bits_last),
        }
    }
}

/// Compaction counters since the shard was opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct CompactorStats {
    /// Steps into the last level.
    pub steps: u64,
    /// Steps that merged upper tables among themselves.
    pub tier_steps: u64,
    /// Steps that failed.
    pub failed: u64,
    /// Table ranges that are avoided at present, because they could not be read.
    pub avoided: usize,
    /// Bytes read from tables.
    pub bytes_read: u64,
    /// Bytes written to tables.
    pub bytes_written: u64,
    /// Records of all steps.
    pub records: MergeStats,
}

/// The compactor of a shard. The shard runs [`Compactor::step`] in one background task.
pub struct Compactor<D: Disk, R: Runtime> {
    tables: Tables<D>,
    runtime: R,
    options: CompactorOptions,
    ratio: RefCell<RatioPolicy>,
    targets: Cell<Targets>,
    /// Reads of the tables since the targets were chosen, in point reads.
    reads: Cell<u64>,
    /// The counter of written bytes at that time.
    written_before: Cell<u64>,
    /// Bytes of upper tables that the running step has merged into the last level so far.
    merged_bytes: Cell<u64>,
    /// Partitioning by which new tables are split and counted.
    partition_bits: Cell<u32>,
    retention: Rc<dyn Retention>,
    pace: Rc<RefCell<Pace>>,
    stop: Rc<Cell<bool>>,
    running: Cell<bool>,
    /// The range of the last level that the running step will replace.
    rewritten: Cell<Option<TokenRange>>,
    /// The hand has started in idle time and has not finished.
    settling: Cell<bool>,
    /// Ranges that could not be read recently.
    avoid: RefCell<Avoid>,
    /// Bytes for which there was recently no space although it seemed to suffice, and until when no
    /// step may need as many.
    no_room: Cell<Option<(u64, Instant)>>,
    /// The claims of all shards on this disk, and this shard's number among them.
    shared_space: RefCell<Option<(Arc<SharedSpace>, u32)>>,
    /// The last planned step has not started, because other shards have claimed the space.
    awaits_space: Cell<bool>,
    stats: Cell<CompactorStats>,
}

impl<D: Disk, R: Runtime> Compactor<D, R> {
    /// A compactor for these tables. `stop` belongs to the shard; setting it ends a step within 1 MiB.
    #[must_use]
    pub fn new(
        tables: Tables<D>,
        runtime: R,
        options: CompactorOptions,
        retention: Rc<dyn Retention>,
        pace: Rc<RefCell<Pace>>,
        stop: Rc<Cell<bool>>,
    ) -> Compactor<D, R> {
        let (is_adaptive, filter_bits) =
            (tables.limits().uses_spare_space, options.upper.filter_bits_per_key);
        Compactor {
            ratio: RefCell::new(RatioPolicy::new(options.plan, is_adaptive, filter_bits)),
            targets: Cell::new(Targets::of(options.plan)),
            reads: Cell::new(0),
            written_before: Cell::new(0),
            merged_bytes: Cell::new(0),
            tables,
            runtime,
            partition_bits: Cell::new(options.plan.partition_bits),
            options,
            retention,
            pace,
            stop,
            running: Cell::new(false),
            rewritten: Cell::new(None),
            settling: Cell::new(false),
            avoid: RefCell::default(),
            no_room: Cell::new(None),
            shared_space: RefCell::new(None),
            awaits_space: Cell::new(false),
            stats: Cell::default(),
        }
    }

    /// Called after partitions were split: tables written from then on use the new partitions.
    pub fn set_partition_bits(&self, partition_bits: u32) {
        self.partition_bits.set(partition_bits);
    }

    /// Runs the next step, if one is due; false when there was nothing to do, or on a stop.
    ///
    /// # Errors
    /// Disk errors or damaged inputs. State: unchanged, the step's files are removed; an input that
    /// could not be read is avoided for a while, so that the next step works elsewhere.
    ///
    /// # Panics
    /// When a step is running: there is one background task.
    pub async fn step(&self, mode: Mode) -> Result<bool> {
        self.begin_step();
        let result = self.plan_and_run(mode).await;
        self.end_step(mode != Mode::Busy && matches!(result, Ok(true))).await;
        result
    }

    fn begin_step(&self) {
        assert!(!self.running.replace(true), "one compaction step at a time");
        self.awaits_space.set(false);
    }

    /// Removes the files that are no longer needed, durably if `syncs`.
    async fn end_step(&self, syncs: bool) {
        self.running.set(false);
        self.rewritten.set(None);
        self.merged_bytes.set(0);
        // What is left when the shard closes is removed at the next open.
        if !self.stop.get() {
            self.tables.collect_garbage().await;
            if syncs {
                // Some file systems free space only once a removal is durable, and nothing else may
                // be written before.
                let _ = self.tables.sync_dir().await;
            }
        }
        if !self.awaits_space.get() {
            self.release_space();
        }
    }

    async fn plan_and_run(&self, mode: Mode) -> Result<bool> {
        if self.stop.get() {
            return Ok(false);
        }
        self.tables.settle().await?;
        let set = self.tables.current();
        self.pace.borrow_mut().set_pressure(&self.pressure());
        let mode = match mode {
            Mode::Idle if self.settling.get() => Mode::Settle,
            mode => mode,
        };
        self.forget_avoided(&set);
        let step = {
            let (avoid, now) = (self.avoid.borrow(), self.runtime.wall());
            plan_around(set.layout(), &self.targets().plan, now, mode, &avoid)
        };
        if mode != Mode::Busy {
            self.settling.set(step.as_ref().is_some_and(|step| step.hand.is_some()));
        }
        let step = match step {
            Some(step) => step,
            None => {
                let (avoid, now) = (self.avoid.borrow().clone(), self.runtime.wall());
                let found = reclaim(&set, &self.options.plan, &*self.retention, &avoid, now);
                match found {
                    None => return Ok(false),
                    Some(Reclaim::Remove(edit)) => {
                        drop(set);
                        self.tables.commit(Vec::new(), |_| edit).await?;
                        return Ok(true);
                    }
                    Some(Reclaim::Rewrite(step)) => step,
                }
            }
        };
        let output = output_of(set.layout(), &step, self.runtime.wall());
        self.claim_and_run(set, &step, output).await
    }

    /// Runs a step that is expected to write `output` bytes, unless other shards need that space.
    async fn claim_and_run(
        &self,
        set: Rc<TableSet<D::File>>,
        step: &Step,
        output: u64,
    ) -> Result<bool> {
        if !self.claim_space(output) {
            self.awaits_space.set(true);
            return Ok(false);
        }
        self.rewritten.set(step.is_bottom().then_some(step.range));
        match self.run(set, step).await {
            Ok(()) => Ok(true),
            Err(Ended::Stopped) => Ok(false),
            Err(Ended::Failed(error)) => {
                self.count(|stats| stats.failed += 1);
                self.avoid_input(step, &error);
                // Other processes write to the same disk: try a smaller step next, unless it
                // would be too small to free any space.
                if error.is_full() && is_worthwhile(step.bytes / 2, &self.options.plan) {
                    let until = self.runtime.now().after_nanos(NO_ROOM_NANOS);
                    self.no_room.set(Some((step.bytes / 2, until)));
                }
                if let (Error::Corrupt { .. }, Some(hand)) = (&error, step.hand) {
                    let edit = TableSetEdit { hand: Some(hand), ..TableSetEdit::default() };
                    self.tables.commit(Vec::new(), |_| edit).await?;
                }
                Err(error)
            }
        }
    }

    /// Whether the running step may write last-level tables within this range.
    pub(crate) fn is_rewriting(&self, range: &TokenRange) -> bool {
        self.rewritten.get().is_some_and(|rewritten| rewritten.overlaps(range))
    }

    /// How a new table of the last level, or else an upper one, is written.
    pub(crate) fn table_options_of(&self, is_last: bool) -> TableOptions {
        let options = if is_last { &self.options.last } else { &self.options.upper };
        TableOptions { partition_bits: self.partition_bits.get(), ..options.clone() }
    }

    /// Chooses the targets for the following steps.
    pub(crate) fn choose_targets(&self, means: &Means) {
        let shape = Shape::of(&self.tables.current(), &self.options.plan, self.runtime.wall());
        let total = self.stats().bytes_written;
        let (reads, written) = (self.reads.take(), total - self.written_before.replace(total));
        self.targets.set(self.ratio.borrow_mut().choose(&shape, means, reads, written));
    }

    /// What compaction aims at.
    pub(crate) fn targets(&self) -> Targets {
        self.targets.get()
    }

    /// Counts work that grows with the number of upper tables, in point reads.
    #[inline]
    pub(crate) fn note_reads(&self, count: u64) {
        self.reads.set(self.reads.get() + count);
    }

    /// Sets how many bytes a step may write before it frees any.
    pub(crate) fn set_room(&self, bytes: u64) {
        let cap = self.no_room.get().filter(|(_, until)| *until > self.runtime.now());
        self.no_room.set(cap);
        self.avoid.borrow_mut().room = cap.map_or(bytes, |(cap, _)| bytes.min(cap));
    }

    /// Makes each further step claim its output in `space`, under this shard number.
    pub(crate) fn share_space(&self, space: Arc<SharedSpace>, shard: u32) {
        self.release_space();
        self.shared_space.replace(Some((space, shard)));
    }

    /// Shares disk space with the same shards as `other` does.
    pub(crate) fn share_space_like(&self, other: &Compactor<D, R>) {
        self.shared_space.replace(other.shared_space.borrow().clone());
    }

    /// Whether a step is due, but other shards have claimed the space for it. The caller must call
    /// [`Self::step`] again soon, or [`Self::release_space`]: later claims wait for this one.
    pub(crate) fn awaits_space(&self) -> bool {
        self.awaits_space.get()
    }

    fn claim_space(&self, bytes: u64) -> bool {
        let room = self.avoid.borrow().room;
        let shared = self.shared_space.borrow();
        shared.as_ref().is_none_or(|(space, shard)| space.claim(*shard, bytes, room))
    }

    /// Ends this shard's claim on the shared disk space.
    pub(crate) fn release_space(&self) {
        if let Some((space, shard)) = &*self.shared_space.borrow() {
            space.release(*shard);
        }
    }

    /// How far the tables are from the size at which writes are delayed.
    #[must_use]
    pub fn pressure(&self) -> Pressure {
        let (avoid, targets) = (self.avoid.borrow(), self.targets());
        let options = PlanOptions { space_target: targets.delay_ratio, ..targets.plan };
        let pressure = Pressure::around(self.tables.current().layout(), &options, &avoid);
        // Otherwise writes would slow down throughout each step, however well it keeps up.
        let merged = self.merged_bytes.get().min(targets.credit_bytes_max);
        Pressure { upper: (pressure.upper - to_f64(merged)).max(0.0), ..pressure }
    }

    /// After a failed step: if an input could not be read, no step uses that table in that range
    /// for a while.
    fn avoid_input(&self, step: &Step, error: &Error) {
        let (path, nanos) = match error {
            Error::Corrupt { path, .. } => (path, DAMAGE_NANOS),
            // A lack of descriptors is not a fault of the table.
            Error::Io { path, .. } if !error.is_shortage() => (path, FAULT_NANOS),
            _ => return,
        };
        let mut inputs = step.upper.iter().chain(&step.last);
        let Some(&table) = inputs.find(|&&id| self.tables.identity(id).path == *path) else {
            return;
        };
        tracing::error!(
            %error,
            minutes = nanos / 60_000_000_000,
            "compaction is skipping the unreadable part of a table; intact blocks are still served"
        );
        let until = self.runtime.now().after_nanos(nanos);
        let avoid = &mut *self.avoid.borrow_mut();
        avoid.places.push(UnreadableRange { table, range: step.range, until });
        self.count(|stats| stats.avoided = avoid.places.len());
    }

    /// Allows unreadable ranges that overlap this one to be tried again immediately.
    pub(crate) fn try_again(&self, range: &TokenRange) {
        let avoid = &mut *self.avoid.borrow_mut();
        avoid.places.retain(|place| !place.range.overlaps(range));
        self.count(|stats| stats.avoided = avoid.places.len());
    }

    /// Removes ranges that are due for another try, and those of removed tables.
    fn forget_avoided(&self, set: &TableSet<D::File>) {
        let avoid = &mut *self.avoid.borrow_mut();
        if avoid.places.is_empty() {
            return;
        }
        let now = self.runtime.now();
        avoid.places.retain(|place| place.until > now && set.table(place.table).is_some());
        self.count(|stats| stats.avoided = avoid.places.len());
    }

    /// The counters.
    #[must_use]
    pub fn stats(&self) -> CompactorStats {
        self.stats.get()
    }

    /// Counts bytes that were read in order to select a step.
    pub(crate) fn count_sampled(&self, bytes: u64) {
        self.count(|stats| stats.bytes_read += bytes);
    }

    fn count(&self, change: impl FnOnce(&mut CompactorStats)) {
        let mut stats = self.stats.get();
        change(&mut stats);
        self.stats.set(stats);
    }

    async fn run(&self, set: Rc<TableSet<D::File>>, step: &Step) -> Outcome<()> {
        let mut yielder = Yielder::new(self.runtime.clone(), Rc::clone(&self.stop));
        let overlap = Overlap::default();
        let mut merge = self.open_inputs(&set, step, &overlap);
        let mut output = self.open_output(step, &overlap);
        let writing = self.write(step, &mut merge, &mut output, &mut yielder);
        let (added, opened) = match overlap.run(writing).await {
            Ok(written) => written,
            Err(ended) => {
                output.abandon().await;
                return Err(ended);
            }
        };
        let bytes: u64 = added.iter().map(|table| table.summary.size).sum();
        let mut read: BTreeMap<TableId, u64> = BTreeMap::new();
        for source in merge.sources_mut() {
            *read.entry(source.table.id()).or_default() += source.bytes;
        }
        let records = merge.stats();
        // The inputs are released before the commit, so that their files can be removed after it.
        drop((merge, set));
        let of = |id| read.get(&id).copied().unwrap_or(0);
        let edit = |layout: &Layout| {
            // An ingested table may have joined the last level between the plan and the start of the step.
            let is_overlapped = |table: &AddedTable| {
                layout.last_in(&table.summary.span).iter().any(|it| !step.last.contains(&it.id()))
            };
            let is_outdated = step.is_bottom() && added.iter().any(is_overlapped);
            (!is_outdated).then(|| step.edit(layout, added, &of))
        };
        if !self.tables.commit_if(opened, edit).await? {
            return Err(Ended::Stopped);
        }
        self.count(|stats| {
            *(if step.is_bottom() { &mut stats.steps } else { &mut stats.tier_steps }) += 1;
            stats.bytes_read += read.values().sum::<u64>();
            stats.bytes_written += bytes;
            stats.records.read += records.read;
            stats.records.dropped += records.dropped;
            stats.records.purged += records.purged;
            stats.records.kept += records.kept;
        });
        self.pace.borrow_mut().compacted(bytes, yielder.worked());
        Ok(())
    }

    fn open_inputs(
        &self,
        set: &Rc<TableSet<D::File>>,
        step: &Step,
        overlap: &Overlap,
    ) -> Merge<Slice<D::File>> {
        let inputs: Vec<_> = set
            .overlapping(step.range)
            .filter(|live| {
                let id = live.entry().id();
                step.upper.contains(&id) || step.last.contains(&id)
            })
            .flat_map(|live| {
                let ranges: Vec<_> = live.entry().live.within(&step.range).collect();
                ranges
                    .into_iter()
                    .map(move |range| (live, range, live.entry().bytes_within(&range)))
            })
            .collect();
        // An input keeps two reads. Half of the memory is divided equally, and half by size.
        let half = to_f64(self.tables.buffer_limits().compaction_read_bytes as u64) / 2.0;
        let count = to_f64(inputs.len() as u64);
        let total = inputs.iter().map(|(_, _, bytes)| bytes).sum::<f64>().max(1.0);
        let output = Rc::new(self.table_options_of(step.is_bottom()));
        let slices = inputs
            .into_iter()
            .map(|(live, range, bytes)| {
                let memory = to_u64(half / count + half * bytes / total);
                let read_size = usize::try_from(memory / 2).map_or(READ_MAX, |it| it.min(READ_MAX));
                Slice::new(Rc::clone(live.table()), range, read_size, set, overlap, &output)
            })
            .collect();
        let bottom = step.is_bottom().then_some(set.layout().released);
        Merge::new(slices, self.expiry_horizon(), bottom)
    }

    /// Records that had expired by this time may be purged. Replicas must drop an expired record at
    /// the same time, within the accuracy of their clocks.
    pub(crate) fn expiry_horizon(&self) -> WallMicros {
        let by_clock = WallMicros(self.runtime.wall().0.saturating_sub(CLOCK_OFFSET_MAX_US));
        by_clock.min(self.retention.expiry_limit())
    }

    fn open_output(&self, step: &Step, overlap: &Overlap) -> Output<D> {
        let options = self.table_options_of(step.is_bottom());
        let cutter = Cutter::new(options.partition_bits, self.options.plan.table_size, step.bytes);
        let now = self.runtime.wall();
        Output::new(self.tables.clone(), options, step.into, now, cutter, overlap)
    }

    async fn write(
        &self,
        step: &Step,
        merge: &mut Merge<Slice<D::File>>,
        output: &mut Output<D>,
        yielder: &mut Yielder<R>,
    ) -> Outcome<Written<D>> {
        try_join_all(merge.sources_mut().iter_mut().map(Slice::refill)).await?;
        loop {
            match merge.poll(&*self.retention) {
                Want::Ready => {
                    let record = merge.record();
                    let work = work_of(&record);
                    if output.needs_table(&record) {
                        output.next_table().await?;
                    }
                    let is_full = match merge.source().and_then(Slice::stored) {
                        Some(stored) => output.carry(stored, yielder).await?,
                        None => output.add(&record, yielder).await?,
                    };
                    merge.advance();
                    if is_full {
                        let bytes = output.flush().await?;
                        self.note_progress(step, merge);
                        let not_before = self.pace.borrow_mut().take(self.runtime.now(), bytes);
                        yielder.take(Some(not_before)).await?;
                    } else if yielder.is_due(work) {
                        yielder.take(None).await?;
                    }
                }
                Want::Gone => {
                    if yielder.is_due(40) {
                        yielder.take(None).await?;
                    }
                }
                Want::Dry(index) => {
                    merge.sources_mut()[index].refill().await?;
                    if self.stop.get() {
                        return Err(Ended::Stopped);
                    }
                }
                Want::Finished => return Ok(output.finish().await?),
            }
        }
    }

    fn note_progress(&self, step: &Step, merge: &mut Merge<Slice<D::File>>) {
        if step.is_bottom() {
            let upper = merge.sources_mut().iter().filter(|it| !step.last.contains(&it.table.id()));
            self.merged_bytes.set(upper.map(|input| input.bytes).sum());
        }
    }
}

#[cfg(test)]
#[cfg(feature = "sim")]
mod tests;
