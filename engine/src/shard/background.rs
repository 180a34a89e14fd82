//! The background tasks of a shard: flush, compaction, monitoring of disk space, cache warm-up.
//!
//! Invariant: each task ends soon after `stop` is set, and leaves nothing partially visible. A
//! flush commits before its memtable is dropped, and the log is released after that.

use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::select;

use super::{BackgroundTask, Shard, ShardState, SpaceLevel};
use crate::buffer::AlignedBuf;
use crate::cache::{decode_warm_list, encode_warm_list};
use crate::compaction::Mode;
use crate::compaction::flush::{FlushOptions, flush};
use crate::compaction::pace::{DELAY_FULL_MAX_NANOS, backlog, delay_max};
use crate::compaction::{Means, SharedSpace, Unflushed, write_delay};
use crate::disk::{Disk, File, OpenMode, WriteMode, remove_if_present};
use crate::model::Instant;
use crate::runtime::{Class, Runtime, named};
use crate::sstable::{Located, TableId, TableOptions};
use crate::tables::layout::to_f64;
use crate::{Error, Result};

const NANOS_PER_MS: u64 = 1_000_000;
/// Slices of about 4 ms, with which a join keeps most of the rate of a volume with a latency of 1 ms.
const INGESTION_BACKLOG: f64 = 0.75;
/// Delay before a failed flush or compaction is retried.
const RETRY_NANOS: u64 = 500 * NANOS_PER_MS;
/// Interval at which a compaction step checks whether other shards have released its disk space.
const CLAIM_NANOS: u64 = 250 * NANOS_PER_MS;
/// Interval between checks of disk space and pace.
const WATCH_NANOS: u64 = 100 * NANOS_PER_MS;
/// Minimum interval between early flushes that free space when the disk is nearly full.
const RELIEF_NANOS: u64 = 1_000 * NANOS_PER_MS;
/// Log size that a memtable may always retain, in bytes.
const LOG_KEPT_BYTES: u64 = 256 << 20;
/// Time without writes after which a shard is idle.
const SETTLE_NANOS: u64 = 2_000 * NANOS_PER_MS;
/// Maximum number of blocks read when the cache is warmed.
const WARM_BLOCKS_MAX: usize = 16_384;
/// File name of the list of hot blocks.
const WARM_NAME: &str = "WARM";
const WARM_NAME_NEW: &str = "WARM.new";

impl<D: Disk, R: Runtime> Shard<D, R> {
    /// Changes the greatest rate of background work, in bytes a second.
    pub fn set_background_rate(&self, rate_max: u64) {
        self.state.pace.borrow_mut().set_rate_max(rate_max);
    }

    /// Shares the free disk space with the other shards of the node: a compaction step then waits
    /// until its output fits beside theirs. Call it right after opening the shard.
    pub fn share_space(&self, space: Arc<SharedSpace>) {
        self.state.compactor.share_space(space, self.state.identity.shard);
    }

    /// Starts the background tasks.
    pub(crate) fn start_tasks(&self) {
        use BackgroundTask::{Compaction, Flush, WarmUp, Watch};
        self.start(Flush, |shard| async move { shard.flush_loop().await });
        self.start(Compaction, |shard| async move { shard.compaction_loop().await });
        self.start(Watch, |shard| async move { shard.watch_loop().await });
        self.start(WarmUp, |shard| async move { shard.warm_up().await });
        if !self.state.options.replicated {
            self.start_scrubbing();
        }
    }

    /// Starts scrubbing, unless it is running.
    pub(super) fn start_scrubbing(&self) {
        if !self.state.is_running(BackgroundTask::Scrub) {
            self.start(BackgroundTask::Scrub, |shard| async move { shard.scrub_loop().await });
        }
    }

    fn start<F: Future<Output = ()> + 'static>(
        &self,
        name: BackgroundTask,
        task: impl FnOnce(Shard<D, R>) -> F,
    ) {
        let state = Rc::clone(&self.state);
        state.set_running(name, true);
        let running = named(&state.runtime, name.name(), task(self.clone()));
        self.state.runtime.spawn(Class::Background, async move {
            running.await;
            state.set_running(name, false);
            state.lifecycle.notify();
        });
    }

    /// Stops all tasks and waits until they have ended.
    pub(crate) async fn stop_tasks(&self) {
        self.state.stop.set(true);
        self.state.disk.set_backlog(1.0);
        self.state.memory.borrow().changed.notify();
        self.state.lifecycle.notify();
        loop {
            let ticket = self.state.lifecycle.ticket();
            if self.state.tasks_running.get() == 0 && self.state.ingests.running.get() == 0 {
                return;
            }
            self.state.lifecycle.changed(ticket).await;
        }
    }

    /// Sleeps until the time has passed or the shard stops.
    pub(super) async fn pause(&self, nanos: u64) {
        let until = self.state.runtime.now().after_nanos(nanos);
        let ticket = self.state.lifecycle.ticket();
        if self.state.stop.get() {
            return;
        }
        let sleep = self.state.runtime.sleep_until(until);
        let stopped = self.state.lifecycle.changed(ticket);
        let (sleep, stopped) = (std::pin::pin!(sleep), std::pin::pin!(stopped));
        select(sleep, stopped).await;
    }

    async fn flush_loop(&self) {
        let state = &*self.state;
        let changed = Rc::clone(&state.memory.borrow().changed);
        while !state.stop.get() {
            let ticket = changed.ticket();
            if state.memory.borrow().sealed_count() == 0 {
                changed.changed(ticket).await;
                continue;
            }
            match self.flush_oldest().await {
                Ok(()) => {
                    let failed = state.background_error.borrow_mut().take();
                    if failed.is_some_and(|error| !error.is_full()) {
                        tracing::info!(dir = %state.dir.display(), "flushes are succeeding again");
                    }
                    state.work.notify();
                }
                Err(error) => {
                    if error.is_full() && self.note_no_space(&error.to_string()).await {
                        // The ballast's space is free now.
                        continue;
                    }
                    let before = state.background_error.borrow_mut().replace(error.clone());
                    if should_log_failure(before.as_ref(), &error) {
                        tracing::error!(
                            dir = %state.dir.display(), %error, "flush failed; retrying"
                        );
                    }
                    changed.notify();
                    self.update_pressure();
                    self.pause(RETRY_NANOS).await;
                }
            }
        }
    }

    /// Writes the oldest sealed memtable to a table, makes it live, and releases its part of the
    /// log.
    async fn flush_oldest(&self) -> Result<()> {
        let state = &*self.state;
        let Some(sealed) = state.memory.borrow().oldest_sealed() else { return Ok(()) };
        // Once the flush is committed, replay begins after the memtable, so the log must contain
        // the ceiling again after it before that. A retried flush reuses that record, or a full log
        // would fill up with ceilings.
        if state.ceiling_at.get() <= sealed.last {
            let ceiling = state.versions.borrow().ceiling();
            state.ceiling_at.set(state.log.append_control(ceiling)?);
        }
        state.log.wait_durable(state.ceiling_at.get()).await?;
        state.tables.settle().await?;
        let options = FlushOptions {
            table: TableOptions {
                partition_bits: self.partition_bits(),
                ..state.upper_tables.clone()
            },
            table_size: state.options.compaction.table_size,
            order: state.tables.next_order(),
            released: sealed.last,
            replicas: Rc::clone(&sealed.replicas),
        };
        let retention = &*state.keep;
        let records = sealed.memtable.sorted();
        let written =
            flush(&state.tables, &state.runtime, retention, records, options, &state.stop).await?;
        let Some(flushed) = written else { return Ok(()) };
        let (bytes, nanos) = (flushed.bytes, flushed.nanos);
        flushed.commit(&state.tables, state.log.durable()).await?;
        state.tables_max.set(state.tables_max.get().max(sealed.memtable.max_timestamp()));
        state.memory.borrow_mut().remove_oldest_sealed();
        state.pace.borrow_mut().flushed(state.runtime.now(), bytes, nanos);
        {
            let stats = &mut *state.stats.borrow_mut();
            stats.flushes += 1;
            stats.flushed_bytes += bytes;
        }
        state.log.release(sealed.last);
        // Flushed data no longer counts as memory.
        self.refresh_free_space().await;
        self.update_pressure();
        state.tables.free_superseded().await;
        // If a scan still holds the memtable, the scan drops it.
        if let Ok(mut sealed) = Rc::try_unwrap(sealed) {
            while sealed.memtable.dismantle() {
                state.runtime.yield_now().await;
            }
            if let Some(replicas) = Rc::into_inner(sealed.replicas) {
                replicas.discard().await;
            }
        }
        Ok(())
    }

    async fn compaction_loop(&self) {
        let state = &*self.state;
        // Number of writes at the last check, and since when there was none. Other log records do
        // not count: a cluster member keeps advancing its ceiling.
        let mut written = state.unsettled.borrow().count();
        let mut quiet_since = state.runtime.now();
        let mut failed: Option<Error> = None;
        let mut reclaimer = self.new_reclaimer();
        let mut reads = self.table_reads();
        while !state.stop.get() {
            let ticket = state.work.ticket();
            let now = state.runtime.now();
            let count = state.unsettled.borrow().count();
            if count != written {
                (written, quiet_since) = (count, now);
            }
            let idle = now.nanos_since(quiet_since) >= SETTLE_NANOS;
            let is_requested = self.is_compaction_requested();
            self.observe_activity(&mut reclaimer);
            self.refresh_room().await;
            self.choose_targets(&mut reads);
            let tidies = idle && !is_requested && state.compactor.targets().tidies;
            // While new data is refused, only what deletes and overwrites left behind can free
            // space.
            let mode = match (state.space.level() >= SpaceLevel::RefuseData, tidies) {
                (true, _) => Mode::Relieve,
                (false, true) => Mode::Idle,
                (false, false) => Mode::Busy,
            };
            let mut result = state.compactor.step(mode).await;
            let has_turn = !state.compactor.awaits_space() && !state.stop.get();
            if has_turn && is_requested {
                self.refresh_room().await;
                let has_worked = self.continue_compaction(&mut reclaimer.survey).await;
                result = result.map(|has_stepped| has_stepped || has_worked);
            } else if has_turn && matches!(result, Ok(false)) {
                result = self.reclaim(&mut reclaimer).await;
            }
            match result {
                Ok(true) => {
                    failed = None;
                    self.update_pressure();
                }
                Ok(false) if is_requested || state.compactor.awaits_space() => {
                    self.pause(CLAIM_NANOS).await
                }
                Ok(false) => {
                    // No compaction debt: the next flush creates new work.
                    let stopped = state.lifecycle.ticket();
                    if state.stop.get() {
                        break;
                    }
                    // Drops, expiry, purge floors and the end of the writes create work too.
                    let soon = state.runtime.now().after_nanos(SETTLE_NANOS / 4);
                    let later = if idle { reclaimer.due } else { soon };
                    let work = std::pin::pin!(state.work.changed(ticket));
                    let stop = std::pin::pin!(state.lifecycle.changed(stopped));
                    let later = std::pin::pin!(state.runtime.sleep_until(later));
                    select(select(work, stop), later).await;
                }
                Err(error) => {
                    if should_log_failure(failed.as_ref(), &error) {
                        tracing::error!(dir = %state.dir.display(), %error, "compaction failed");
                    }
                    self.note_failed_step(&error).await;
                    failed = Some(error);
                    self.pause(RETRY_NANOS).await;
                }
            }
        }
        state.compactor.release_space();
    }

    /// Measures how much the next compaction step may write.
    async fn refresh_room(&self) {
        let state = &*self.state;
        self.refresh_free_space().await;
        state.compactor.set_room(state.space.room(state.options.memtable_size as u64));
    }

    /// Point reads so far that the memtables could not answer alone.
    fn table_reads(&self) -> u64 {
        self.lookups().saturating_sub(self.state.memory_hits.get())
    }

    /// Adapts the targets of compaction to the free space. `reads` is [`Self::table_reads`] at the last call.
    fn choose_targets(&self, reads: &mut u64) {
        let (state, now) = (&*self.state, self.table_reads());
        state.compactor.note_reads(now.saturating_sub(std::mem::replace(reads, now)));
        let sizes = state.options.compaction.table_size + state.options.memtable_size as u64;
        state.compactor.choose_targets(&Means {
            spare_bytes: state.space.spare(2 * sizes),
            is_short: state.space.level() != SpaceLevel::Normal,
            memory_bytes: state.tables.limits().memory_size as u64,
        });
        self.update_pressure();
    }

    /// Records what a failed compaction step has revealed: damage, or a full disk.
    pub(super) async fn note_failed_step(&self, error: &Error) {
        self.note_damage(error);
        if error.is_full() {
            self.note_no_space(&error.to_string()).await;
        }
    }

    /// Recomputes the write delay, and the rate that compaction needs.
    pub(crate) fn update_pressure(&self) {
        let state = &*self.state;
        let options = &state.options;
        if state.bytes_since_pressure.take() > 0 {
            state.disk.note_clients();
        }
        state.pressure_epoch.set(state.memory.borrow().epoch());
        let room = options.memtable_size as u64 * (1 + options.memtables_sealed_max as u64);
        let unflushed = Unflushed {
            bytes: state.memory.borrow().bytes() as u64,
            bytes_max: room,
            memtable_size: options.memtable_size as u64,
        };
        let capacity = state.pace.borrow().capacity();
        let pressure = state.compactor.pressure();
        state.pace.borrow_mut().set_pressure(&pressure);
        let mut delay = write_delay(&pressure, &unflushed, &capacity);
        let mut delay_most = delay_max(&pressure);
        if state.space.level() != super::SpaceLevel::Normal {
            // Compaction has priority: writers get a tenth of the flush throughput.
            delay = delay.max(1e9 * 10.0 / capacity.flush.max(1.0));
            delay_most = DELAY_FULL_MAX_NANOS;
        }
        state.disk.set_backlog(self.drive_backlog(backlog(&pressure, &unflushed)));
        state.delay_max.set(delay_most);
        state.delay_per_byte.set(delay);
    }

    /// How urgent the shard's bulk transfers are, given the `backlog` of flush and compaction.
    fn drive_backlog(&self, backlog: f64) -> f64 {
        let state = &*self.state;
        if state.stop.get()
            || state.space.level() != SpaceLevel::Normal
            || state.memory.borrow().sealed_count() > 1
        {
            return 1.0;
        }
        // The next segment must be zeroed before the log has used half of this one.
        let log_room = to_f64(state.log.prepared_bytes()) / to_f64(state.options.log.segment_size);
        let of_ingestion = if state.ingests.running.get() > 0 { INGESTION_BACKLOG } else { 0.0 };
        backlog.max(2.0 - 2.0 * log_room).max(of_ingestion)
    }

    async fn watch_loop(&self) {
        let state = &*self.state;
        let mut relieved = state.runtime.now();
        let mut log_mark = super::log_mark::LogMark::new(relieved);
        let mut lookups = self.lookups();
        while !state.stop.get() {
            self.pause(state.watch_nanos.get().max(WATCH_NANOS)).await;
            self.refresh_free_space().await;
            self.balance().await;
            state.tables.balance_memory().await;
            self.fit_cache();
            self.seal_to_release_log(&mut relieved);
            state.scan_buffers.borrow_mut().expire(state.runtime.now());
            state.pace.borrow_mut().observe_latency(state.read_times.take_p99_us());
            if std::mem::replace(&mut lookups, self.lookups()) != lookups {
                state.disk.note_clients();
            }
            self.update_pressure();
            log_mark.advance(self).await;
            if state.has_damage_changed.take() {
                Box::pin(self.store_damage()).await;
            }
        }
    }

    /// Gives the block cache the memory that filters and indexes leave.
    pub(super) fn fit_cache(&self) {
        self.state.cache.borrow_mut().set_budget(self.state.tables.cache_budget());
    }

    /// Seals the memtable if it retains too much log though it is not full: overwrites of a few
    /// keys fill only the log, and small records of a single writer take at least a sector each.
    /// When space is short, it is flushed whatever it contains, so that log segments and deleted
    /// records free their space. `last` is the time of the last such flush.
    fn seal_to_release_log(&self, last: &mut Instant) {
        let state = &*self.state;
        let mut memory = state.memory.borrow_mut();
        if memory.sealed_count() > 0 {
            return;
        }
        let options = &state.options;
        let segments = state.log.stats().segments_live;
        let kept = segments as u64 * options.log.segment_size;
        // Less on a small disk, but enough that not every segment causes a flush.
        let part = state.space.total_per_shard() / 8;
        let most = (2 * options.memtable_size as u64)
            .max(4 * options.log.segment_size)
            .max(LOG_KEPT_BYTES)
            .min(part.max(2 * options.log.segment_size));
        let now = state.runtime.now();
        // Deletes are still accepted, and one by one they fill megabytes of log per second.
        let short = state.space.level() >= SpaceLevel::RefuseData
            && (segments > 2 || state.log.is_full() || now.nanos_since(*last) >= RELIEF_NANOS);
        if short || kept > most {
            *last = now;
            memory.seal();
        }
    }

    /// Loads the blocks that were hot before the restart, as far as they still exist.
    async fn warm_up(&self) {
        let state = &*self.state;
        let Ok(list) = state.load_warm_list().await else { return };
        let set = state.tables.current();
        let by_id: BTreeMap<_, _> = set.tables().map(|live| (live.id(), live)).collect();
        for (table, offset) in list.into_iter().take(WARM_BLOCKS_MAX) {
            if state.stop.get() {
                return;
            }
            let Some(&live) = by_id.get(&table) else { continue };
            let handle = match live.find_offset(offset) {
                Located::Block(handle) => handle,
                Located::Page(page) => {
                    let mut index = state.cache.borrow_mut().page(table, page);
                    if index.is_none() {
                        index = self.read_page(live, page).await.ok();
                    }
                    index.and_then(|index| index.handle_at(offset))
                }
            };
            let Some(handle) = handle else { continue };
            if state.cache.borrow().contains(table, offset) {
                continue;
            }
            if let Ok(block) = live.read_block(handle).await {
                state.cache.borrow_mut().insert(table, Rc::new(block));
            }
        }
    }
}

/// Whether to log a failure. A full disk is reported once, by its space level, not by every write
/// attempt.
fn should_log_failure(before: Option<&Error>, now: &Error) -> bool {
    !now.is_full() && before.is_none_or(|before| before.to_string() != now.to_string())
}

impl<D: Disk, R: Runtime> ShardState<D, R> {
    /// The cached blocks, then the blocks of the hottest rows, as far as they fit into the cache.
    fn warm_list(&self) -> Vec<(TableId, u64)> {
        let (cache, set) = (self.cache.borrow(), self.tables.current());
        let by_id: BTreeMap<_, _> = set.tables().map(|live| (live.id(), live)).collect();
        let mut list = cache.warm_list();
        let room = cache.block_capacity().min(WARM_BLOCKS_MAX);
        for (id, row) in cache.rows().hottest(room.saturating_sub(list.len())) {
            let located = by_id.get(&id).map(|table| table.find(row.token, row.namespace, row.key));
            if let Some(Located::Block(Some(handle))) = located {
                list.push((id, handle.offset));
            }
        }
        list
    }

    /// Saves the list of hot blocks. Losing it only means a cold cache.
    pub(crate) async fn save_warm_list(&self) -> Result<()> {
        let bytes = encode_warm_list(&self.warm_list());
        let (new, name) = (self.dir.join(WARM_NAME_NEW), self.dir.join(WARM_NAME));
        remove_if_present(&self.disk, &new).await?;
        let written = async {
            let file = self.disk.open(&new, OpenMode::Create).await?;
            let mut buf = AlignedBuf::with_capacity(bytes.len() + 4096);
            buf.extend_from_slice(&bytes);
            buf.pad_to(file.alignment());
            file.write_at(0, buf, WriteMode::Cached).await.1?;
            file.set_len(bytes.len() as u64).await?;
            file.sync().await?;
            self.disk.rename(&new, &name).await
        };
        if let Err(error) = written.await {
            // Remove the partial file.
            let _ = self.disk.remove(&new).await;
            return Err(error);
        }
        self.disk.sync_dir(&self.dir).await
    }

    async fn load_warm_list(&self) -> Result<Vec<(TableId, u64)>> {
        let path = self.dir.join(WARM_NAME);
        let file = self.disk.open(&path, OpenMode::Read).await?;
        let len = file.len().await?;
        let size = usize::try_from(len.min(64 << 20)).unwrap_or(0);
        let bytes = file.read_at(0, size.next_multiple_of(file.alignment())).await?;
        let bytes = &bytes[..size.min(bytes.len())];
        decode_warm_list(bytes).ok_or_else(|| Error::corrupt(Path::new(&path), 0, "warm list"))
    }
}
