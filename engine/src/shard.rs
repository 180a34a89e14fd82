//! One shard: its log, memory and tables, and its read and write paths.
//!
//! ```text
//! write: apply -> log (group commit: one write, one fsync) -> memory, once durable
//! read:  probe -> memory -> filters -> cached row, or index -> cached block | finish: a single disk read
//! in the background:
//!        full memtable -> table -> manifest -> log segment released
//!        sorted records of a partition -> tables -> manifest
//!        compaction plan (pure) -> compaction run -> manifest
//! ```
//!
//! Invariants: a read never returns a write that a crash could undo (in `sync` mode). A record
//! stays in memory until the manifest lists the table that holds it. No crash loses an acknowledged
//! write, and a refused write never appears.

mod alone;
mod background;
mod backlog;
mod ballast;
mod bounds;
mod ceiling;
mod closing;
mod compact;
mod garbage;
mod groups;
mod handover;
pub(crate) mod holes;
mod ingest;
mod journal;
mod key_ring;
mod log_mark;
mod log_space;
mod long_reads;
mod memory;
mod moment;
mod notify;
mod prefetch;
mod progress;
mod range;
mod read;
mod read_times;
mod reclaim;
pub mod recover;
mod reopen;
mod replicate;
mod reserved;
mod retention;
mod scan;
mod scrub;
mod skip;
mod snapshot;
mod space;
mod split;
mod tail;
mod touched;
mod unknown;
mod unseen;
mod versions;
mod write;

use std::cell::{Cell, RefCell};
use std::path::{Path, PathBuf};
use std::rc::Rc;

pub use ballast::FILE_NAME as BALLAST_NAME;
pub use closing::{BackgroundTask, Closing, ClosingStage};
pub use compact::CompactionProgress;
pub use groups::SampledItem;
pub use ingest::Ingest;
pub use journal::{EndedJournal, Journal, JournalFile};
pub use key_ring::{ChangedKeys, KeyRingPosition};
pub use range::RangeRequest;
pub use read::{Found, PendingRead, Probe};
pub use replicate::MergedIn;
pub use scan::ScanRequest;
pub use space::SpaceLevel;
pub use touched::Touch;
pub use write::{Applied, Condition, Merge, Mutation, Outcome};

pub(crate) use crate::replicas::{FIRST_INCARNATION, Replicas};
pub(crate) use ballast::Ballast;
pub(crate) use ballast::give_up as give_up_ballast;
pub(crate) use bounds::FoundBounds;
pub(crate) use handover::HandoverFiles;
pub(crate) use ingest::Ingests;
pub(crate) use journal::Journals;
pub(crate) use long_reads::LongReads;
pub(crate) use memory::Memory;
pub(crate) use notify::Notify;
pub(crate) use read_times::ReadTimes;
pub(crate) use reserved::Reserved;
pub(crate) use retention::RetentionRules;
pub(crate) use scan::ScanBuffers;
pub(crate) use scrub::Scrub;
pub(crate) use space::{SpaceWatch, Thresholds};
pub(crate) use tail::Tails;
pub(crate) use unknown::Damaged;
pub(crate) use versions::{Unsettled, Versions};

use crate::cache::{BlockCache, RowCacheStats};
use crate::compaction::pace::{DELAY_FULL_MAX_NANOS, last_memtable_delay, log_delay, release_time};
use crate::compaction::{Compactor, Pace, WriteThrottle};
use crate::disk::Disk;
use crate::identity::Identity;
use crate::log::{CommitLog, LogIdentity, LogStats, Lsn};
use crate::model::{Instant, NamespaceId, PartitionId, Timestamp, Token};
use crate::options::{Durability, Options};
use crate::runtime::Runtime;
use crate::sstable::TableOptions;
use crate::tables::Tables;
use crate::{Error, Result};

/// One shard of a node. Clones share it.
pub struct Shard<D: Disk, R: Runtime> {
    pub(crate) state: Rc<ShardState<D, R>>,
}

impl<D: Disk, R: Runtime> Clone for Shard<D, R> {
    fn clone(&self) -> Shard<D, R> {
        Shard { state: Rc::clone(&self.state) }
    }
}

impl<D: Disk, R: Runtime> std::fmt::Debug for Shard<D, R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shard").field("dir", &self.state.dir).finish_non_exhaustive()
    }
}

/// State shared by all tasks of a shard. No borrow of a cell is held across an await.
pub(crate) struct ShardState<D: Disk, R: Runtime> {
    pub(crate) disk: D,
    pub(crate) runtime: R,
    pub(crate) dir: PathBuf,
    pub(crate) identity: Identity,
    /// Current partition bits of the ring; `identity` has the initial ones.
    pub(crate) partition_bits: Cell<u32>,
    pub(crate) options: Options,
    pub(crate) log: CommitLog<D, R>,
    /// The last record in the log when it was opened.
    pub(crate) recovered: Lsn,
    /// Earlier boot epochs that had log segments in use when it was opened.
    pub(crate) old_boot_epochs: usize,
    pub(crate) memory: Rc<RefCell<Memory>>,
    pub(crate) tables: Tables<D>,
    /// Snapshots to which new writes are added.
    pub(crate) tails: Rc<Tails<D, R>>,
    pub(crate) journals: Rc<Journals<D, R>>,
    pub(crate) ingests: Ingests,
    /// Greatest timestamp in any table that was ever live: a newer record in memory needs no table
    /// lookup.
    pub(crate) tables_max: Cell<Timestamp>,
    pub(crate) compactor: Compactor<D, R>,
    pub(crate) cache: RefCell<BlockCache>,
    /// Finished reads, kept for their allocations.
    #[expect(clippy::vec_box, reason = "the boxes are what is reused")]
    pub(crate) spare_reads: RefCell<Vec<Box<PendingRead<D::File>>>>,
    pub(crate) versions: RefCell<Versions>,
    /// The log record that holds the current ceiling; zero if none of this boot epoch does.
    pub(crate) ceiling_at: Cell<Lsn>,
    /// The last log record that changes a partition's `seen`.
    pub(crate) control_at: Cell<Lsn>,
    /// Partitions in which own writes of an earlier boot epoch may be missing: see `progress.rs`.
    pub(crate) gaps: RefCell<crate::model::internal::PartitionSet>,
    /// The partition in which an open gap was found last.
    pub(crate) open_gap: Cell<Option<PartitionId>>,
    /// Whether a gap may contain a write that a crash has lost: see `progress.rs`.
    pub(crate) has_crash_gaps: Cell<bool>,
    /// One bit for each placement group that other nodes have shared in this boot epoch: see `alone.rs`.
    pub(crate) shared_groups: Cell<u32>,
    pub(crate) handover: HandoverFiles,
    pub(crate) bounds: FoundBounds,
    pub(crate) unsettled: RefCell<Unsettled>,
    /// Versions that were issued before their write.
    pub(crate) reserved: RefCell<Reserved>,
    pub(crate) space: SpaceWatch,
    pub(crate) ballast: Ballast,
    /// The last query of the disk's free space failed.
    pub(crate) space_unknown: Cell<bool>,
    pub(crate) stats: RefCell<Counters>,
    /// The log record of the last drop of a partition.
    pub(crate) dropped_at: Cell<Lsn>,
    /// Which records may be purged.
    pub(crate) keep: Rc<RetentionRules>,
    /// Blocks with checksum errors.
    pub(crate) damaged: RefCell<Vec<Damaged>>,
    /// Whether the manifest's list of them is outdated.
    pub(crate) has_damage_changed: Cell<bool>,
    /// Kept for reopening the shard.
    pub(crate) compression: Option<crate::shard::recover::CompressionOf>,
    /// Options of tables above the last level.
    pub(crate) upper_tables: TableOptions,
    pub(crate) pace: Rc<RefCell<Pace>>,
    /// Current write delay in nanoseconds per byte.
    pub(crate) delay_per_byte: Cell<f64>,
    /// Maximum delay of a write in nanoseconds, while memory has space.
    pub(crate) delay_max: Cell<u64>,
    /// Bytes written since the delay was last computed, and the epoch of the memtables at that
    /// time.
    pub(crate) bytes_since_pressure: Cell<usize>,
    pub(crate) pressure_epoch: Cell<u64>,
    pub(crate) throttle: RefCell<WriteThrottle>,
    pub(crate) long_reads: LongReads,
    pub(crate) scan_buffers: RefCell<ScanBuffers>,
    /// Recent block read times of point reads.
    pub(crate) read_times: ReadTimes,
    /// Point reads that a memtable has answered.
    pub(crate) memory_hits: Cell<u64>,
    /// Interval between checks of the disk's free space, in nanoseconds; simulations increase it.
    pub(crate) watch_nanos: Cell<u64>,
    /// Set once to stop all tasks.
    pub(crate) stop: Rc<Cell<bool>>,
    /// Notified when closing begins and when a background task ends.
    pub(crate) lifecycle: Notify,
    /// Position and state of scrubbing.
    pub(crate) scrub: Scrub,
    /// Notified when a full scrub is requested.
    pub(crate) scrub_requested: Notify,
    /// Notified when a flush has created work for compaction.
    pub(crate) work: Notify,
    /// The latest compaction that an operator has requested.
    pub(crate) requested: RefCell<Option<compact::RequestedCompaction>>,
    /// The [`BackgroundTask::bit`]s of the running tasks.
    pub(crate) tasks_running: Cell<u8>,
    pub(crate) closing: Cell<ClosingStage>,
    /// The last failure of a background task, until it succeeds again.
    pub(crate) background_error: RefCell<Option<Error>>,
}

/// Counters of one shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Table blocks read from the disk for point reads.
    pub blocks_read: u64,
    /// Their bytes.
    pub block_bytes_read: u64,
    /// How long these reads have taken, in nanoseconds.
    pub block_read_nanos: u64,
    /// Memtables flushed.
    pub flushes: u64,
    /// Bytes of tables written by flushes and ingestions.
    pub flushed_bytes: u64,
    /// Reads that hit a block with a checksum error.
    pub corrupt_reads: u64,
    /// Reads that failed with an I/O error.
    pub failed_reads: u64,
    /// Token ranges scrubbed.
    pub scrubbed_pieces: u64,
    /// Their bytes.
    pub scrubbed_bytes: u64,
    /// Damaged blocks found by scrubbing.
    pub scrub_damaged: u64,
    /// Damaged parts of the log whose loss was accepted when the shard was opened.
    pub log_losses: u64,
    /// Records lost with them, as far as known.
    pub log_records_lost: u64,
    /// Records that were read from the log when the shard was opened.
    pub log_replayed_records: u64,
    /// Bytes of them.
    pub log_replayed_bytes: u64,
}

/// Statistics of a shard, for metrics and `stats`.
#[derive(Clone, Debug)]
pub struct ShardStats {
    /// Counters.
    pub counters: Counters,
    /// Counters of the commit log.
    pub log: LogStats,
    /// Bytes appended to the log and not yet written.
    pub log_pending_bytes: usize,
    /// Upper bound of the log bytes that a restart would replay.
    pub log_replay_bytes: u64,
    /// Keys in memory; a key counts once for each memtable that contains it.
    pub memory_keys: usize,
    /// Bytes of memtables.
    pub memory_bytes: usize,
    /// Memtables that wait for a flush.
    pub memtables_sealed: usize,
    /// Bytes of blocks and rows in the cache.
    pub cache_bytes: usize,
    /// Cache hits and misses of point reads.
    pub cache_hits: u64,
    /// See `cache_hits`.
    pub cache_misses: u64,
    /// Live tables.
    pub tables: usize,
    /// Bytes of live tables.
    pub table_bytes: u64,
    /// Records in live tables, counting each version.
    pub table_records: u64,
    /// Memory of filters and indexes.
    pub pinned_bytes: usize,
    /// Compaction steps done.
    pub compactions: u64,
    /// Steps that failed.
    pub compactions_failed: u64,
    /// Table ranges that compaction skips because it cannot read them.
    pub ranges_unreadable: usize,
    /// Token ranges in which records are known to be missing.
    pub ranges_unknown: usize,
    /// Bytes that compaction has read.
    pub compaction_read_bytes: u64,
    /// Bytes that compaction has written.
    pub compacted_bytes: u64,
    /// Compaction debt: bytes of newer runs above the last level.
    pub debt_bytes: u64,
    /// Free bytes of the file system.
    pub disk_free_bytes: u64,
    /// Size of the file system.
    pub disk_total_bytes: u64,
    /// How full the disk is.
    pub space_level: SpaceLevel,
    /// The write that failed for lack of space, if the free space does not explain the level.
    pub space_cause: Option<String>,
    /// The error that poisoned the log, if any.
    pub poisoned: Option<String>,
    /// The error that blocks a background task, if any.
    pub background_error: Option<String>,
}

impl<D: Disk, R: Runtime> ShardState<D, R> {
    /// The partition generation under which writes of the token are logged.
    #[inline]
    pub(crate) fn incarnation_of(&self, token: Token) -> u32 {
        let partition = token.partition(self.partition_bits.get());
        self.versions.borrow().incarnation(partition)
    }

    /// The identity of the log.
    pub(crate) fn log_identity(&self) -> LogIdentity {
        crate::shard::recover::log_identity(&self.identity)
    }

    pub(crate) fn writes_of(&self, token: Token) -> u32 {
        self.unsettled.borrow().writes_of(token)
    }
}

impl<D: Disk, R: Runtime> Shard<D, R> {
    /// The identity of this shard.
    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.state.identity
    }

    /// The directory of this shard.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.state.dir
    }

    /// The options it was opened with.
    #[must_use]
    pub fn options(&self) -> &Options {
        &self.state.options
    }

    /// All writes up to this one can be read, and in `sync` mode are durable.
    #[inline]
    #[must_use]
    pub fn visible(&self) -> Lsn {
        self.state.log.visible()
    }

    /// Waits until the write with this LSN can be read.
    ///
    /// # Errors
    /// `Poisoned`: the write may or may not survive.
    pub async fn wait_visible(&self, lsn: Lsn) -> Result<()> {
        self.state.log.wait_visible(lsn).await
    }

    /// The error that poisoned the log, if any.
    #[must_use]
    pub fn poisoned(&self) -> Option<Error> {
        self.state.log.poisoned()
    }

    /// Whether [`Shard::poisoned`] returns an error. Cheap enough to call in each loop iteration.
    #[inline]
    #[must_use]
    pub fn is_poisoned(&self) -> bool {
        self.state.log.is_poisoned()
    }

    /// Moves the shard's flushes ahead by about `phase` / 256 of a memtable. Shards that receive the same load then flush
    /// at different times if their phases differ.
    #[doc(hidden)]
    pub fn set_flush_phase(&self, phase: u8) {
        self.state.memory.borrow_mut().set_flush_phase(phase);
    }

    /// Flushes all records in memory, and waits for it.
    ///
    /// # Errors
    /// Errors of the flush. State: the records stay in memory and in the log.
    pub async fn flush(&self) -> Result<()> {
        self.state.memory.borrow_mut().seal_on_request();
        loop {
            let changed = Rc::clone(&self.state.memory.borrow().changed);
            let ticket = changed.ticket();
            if self.state.memory.borrow().sealed_count() == 0 {
                return Ok(());
            }
            if let Some(error) = self.state.background_error.borrow().clone() {
                return Err(error);
            }
            if self.state.stop.get() {
                return Err(Error::Busy { what: "the shard is closing" });
            }
            changed.changed(ticket).await;
        }
    }

    /// Ends all tasks, closes the log cleanly, and saves the warm list.
    ///
    /// Records in memory stay in the log: the next open replays them.
    ///
    /// # Errors
    /// `Poisoned` or `Io` if the log could not be closed; nothing that was synced is lost.
    pub async fn close(&self) -> Result<()> {
        let stage = |stage| self.state.closing.set(stage);
        stage(ClosingStage::Tasks);
        self.stop_tasks().await;
        // The log first, because the next start needs it; the list of hot blocks only warms the
        // cache.
        stage(ClosingStage::Log);
        if self.state.log.is_full() {
            // Pending log writes still need space.
            give_up_ballast(&self.state.disk, &self.state.dir).await;
        }
        // A clean close does not restore writes that an earlier boot epoch may have lost: their
        // sequences must not be reissued in the next one. Without other replicas (`alone`) they do
        // not count as missing, but may be lost all the same.
        // The same holds for a reserved version, whose write other replicas may have.
        let is_alone = self.state.options.alone && self.state.shared_groups.get() == 0;
        let is_decided = is_alone || !self.state.reserved.borrow().has_open();
        let closed = match self.lost_in_crash_after() {
            None if is_decided && self.log_voids().await => self.state.log.close().await,
            _ => {
                let ceiling = self.state.versions.borrow().ceiling();
                self.state.log.close_with(ceiling).await
            }
        };
        if closed.is_ok()
            // From here on, a missing end of the log is detected.
            && let Err(error) = self.state.tables.note_logged(self.state.log.durable()).await
        {
            tracing::warn!(%error, "cannot record the end of the commit log in the manifest");
        }
        if closed.is_ok() {
            self.save_closing_note().await;
        }
        stage(ClosingStage::WarmList);
        if let Err(error) = self.state.save_warm_list().await {
            tracing::warn!(%error, "cannot save the list of hot blocks; the next start begins with a cold cache");
        }
        stage(ClosingStage::Closed);
        closed
    }

    /// How long to delay the reply to a write of `bytes`, in nanoseconds, so that flush and
    /// compaction debts stay bounded. Each call advances the shared throttle.
    #[inline]
    #[must_use]
    pub fn write_delay_nanos(&self, bytes: usize, now: Instant) -> u64 {
        // Memory may fill up between two periodic updates.
        let written = self.state.bytes_since_pressure.get() + bytes;
        self.state.bytes_since_pressure.set(written);
        if written >= self.state.options.memtable_size / 16
            || self.state.pressure_epoch.get() != self.state.memory.borrow().epoch()
        {
            self.update_pressure();
        }
        let log_nanos = self.log_delay_nanos();
        let per_byte = self.state.delay_per_byte.get();
        if per_byte <= 0.0 {
            return log_nanos;
        }
        let (nanos_min, nanos_max) = self.delay_bounds();
        let earliest = release_time(now, now.after_nanos(nanos_min));
        let mut throttle = self.state.throttle.borrow_mut();
        throttle
            .admit(now, bytes, per_byte, nanos_max)
            .max(earliest)
            .nanos_since(now)
            .max(log_nanos)
    }

    /// Minimum write delay due to the bytes that the log has not written; at its limit the log
    /// refuses writes. In `sync` mode every reply waits for the log anyway.
    fn log_delay_nanos(&self) -> u64 {
        let log = &self.state.options.log;
        match log.durability {
            Durability::Sync => 0,
            Durability::Periodic { .. } => {
                log_delay(self.state.log.pending_bytes() as u64, log.pending_size_max as u64)
            }
        }
    }

    /// Minimum and maximum write delay. Both increase while the last memtable fills up, because
    /// writes are refused once it is full: this gives the flush time, however fast it has been so
    /// far.
    fn delay_bounds(&self) -> (u64, u64) {
        let options = &self.state.options;
        if self.state.memory.borrow().sealed_count() < options.memtables_sealed_max {
            return (0, self.state.delay_max.get());
        }
        let size = options.memtable_size as u64;
        let sealed = size * options.memtables_sealed_max as u64;
        // A memtable that was sealed early is smaller.
        let active = self.state.memory.borrow().active_bytes() as u64;
        let last = self.unflushed_bytes().saturating_sub(sealed).max(active);
        (last_memtable_delay(last, size), DELAY_FULL_MAX_NANOS)
    }

    /// Sets the namespaces whose records the next flush or compaction removes.
    pub fn set_dropped_namespaces(&self, namespaces: impl IntoIterator<Item = NamespaceId>) {
        self.state.keep.set_dropped(namespaces.into_iter().map(|id| id..=id).collect());
    }

    /// The same for disjoint ranges of IDs.
    pub fn set_dropped_namespace_ranges(&self, ranges: Vec<std::ops::Range<NamespaceId>>) {
        let ranges = ranges.into_iter().filter(|range| !range.is_empty());
        self.state
            .keep
            .set_dropped(ranges.map(|it| it.start..=NamespaceId(it.end.0 - 1)).collect());
    }

    /// Keeps the tombstones and expired records of each of these namespaces that are above its timestamp, whatever the
    /// purge floors allow. Replaces the list of the previous call.
    pub fn set_purge_horizons(&self, horizons: impl IntoIterator<Item = (NamespaceId, Timestamp)>) {
        self.state.keep.set_horizons(horizons);
    }

    /// How full the disk is.
    #[must_use]
    pub fn space_level(&self) -> SpaceLevel {
        self.state.space.level()
    }

    /// Returns the part of the cache statistics that concerns rows.
    #[must_use]
    pub fn row_cache_stats(&self) -> RowCacheStats {
        self.state.cache.borrow().rows().stats()
    }

    /// Returns the statistics of the shard.
    #[must_use]
    pub fn stats(&self) -> ShardStats {
        let state = &*self.state;
        let memory = state.memory.borrow();
        let cache = state.cache.borrow().stats();
        let set = state.tables.current();
        let tables = set.layout().stats();
        let compactor = state.compactor.stats();
        let log = state.log.stats();
        ShardStats {
            counters: *state.stats.borrow(),
            log,
            log_pending_bytes: state.log.pending_bytes(),
            log_replay_bytes: state.log.replay_bytes(state.options.log.segment_size),
            memory_keys: memory.keys(),
            memory_bytes: memory.bytes(),
            memtables_sealed: memory.sealed_count(),
            cache_bytes: state.cache.borrow().bytes(),
            cache_hits: cache.hits,
            cache_misses: cache.misses,
            tables: tables.upper_tables + tables.last_tables,
            table_bytes: tables.upper_bytes + tables.last_bytes,
            table_records: tables.records,
            pinned_bytes: set.tables().map(|table| table.memory()).sum(),
            compactions: compactor.steps + compactor.tier_steps,
            compactions_failed: compactor.failed,
            ranges_unreadable: compactor.avoided,
            ranges_unknown: self.unknown_ranges().len(),
            compaction_read_bytes: compactor.bytes_read,
            compacted_bytes: compactor.bytes_written,
            debt_bytes: tables.upper_bytes,
            disk_free_bytes: state.space.last().free,
            disk_total_bytes: state.space.last().total,
            space_level: state.space.level(),
            space_cause: state.space.why(),
            poisoned: state.log.poisoned().map(|error| error.to_string()),
            background_error: state.background_error.borrow().as_ref().map(Error::to_string),
        }
    }
}

#[cfg(all(test, feature = "sim"))]
mod tests;
