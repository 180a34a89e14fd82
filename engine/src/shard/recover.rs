//! Opening a shard: identity, tables, log, in this order; each error names the file.
//!
//! Invariant: the time to open depends on the size of the log's tail and the tables' indexes, not
//! of the data. A shard is created only in an empty directory; anything missing from a directory
//! that is not empty is corruption, never a new shard.
//!
//! Corruption before valid records of the log is an error, unless the caller accepts the loss. Then
//! everything readable is written to tables by one manifest edit, which also releases the log and,
//! in a cluster, marks the shard's whole token range as unknown. Until that edit is durable, the
//! next start finds the corruption again; afterwards it is irrelevant.

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::rc::Rc;

use crate::cache::BlockCache;
use crate::compaction::flush::FlushOptions;
use crate::compaction::{Compactor, CompactorOptions, Flushed, Pace, WriteThrottle, flush};
use crate::disk::{Disk, File};
use crate::identity::Identity;
use crate::log::{
    CommitLog, Control, LogIdentity, Loss, Lsn, OnDamage, Relief, ReplayEnd, ReplayItem,
    keep_aside, remove_damaged, replay_with,
};
use crate::model::blocks::block_end;
use crate::model::{NamespaceId, PartitionId, Timestamp, Token, TokenRange, WallMicros, limits};
use crate::options::{Compression, Options};
use crate::runtime::Runtime;
use crate::shard::{
    Ballast, Counters, FIRST_INCARNATION, Journals, LongReads, Memory, Notify, Replicas,
    RetentionRules, ScanBuffers, Scrub, Shard, ShardState, SpaceWatch, Tails, Thresholds,
    Unsettled, Versions, give_up_ballast,
};
use crate::sstable::{Codec, TableOptions};
use crate::tables::metadata::{EditMetadata, LOG, Lost};
use crate::tables::salvage::Salvage;
use crate::tables::{
    DamagePolicy, Layout, Owner, TableLimits, TablePool, TableSet, TableSetEdit, Tables,
};
use crate::{Error, Result};

/// Directory of the log inside a shard's directory.
pub const LOG_DIR: &str = "log";

/// The compression of each namespace's blocks; the server changes it when namespaces change.
pub type CompressionOf = Rc<dyn Fn(NamespaceId) -> Compression>;

/// How [`Shard::open_with_options`] opens a shard.
#[derive(Clone)]
#[non_exhaustive]
pub struct OpenOptions {
    /// Called for each namespace when tables are written. Default: [`Options::compression`].
    pub compression: Option<CompressionOf>,
    /// What to do if durable records of the log cannot be read. Default: refuse to open.
    pub on_damage: OnDamage,
    /// Limits on the resources of tables. Default: none.
    pub limits: TableLimits,
}

impl Default for OpenOptions {
    fn default() -> OpenOptions {
        let limits = TableLimits::default();
        OpenOptions { compression: None, on_damage: OnDamage::Refuse, limits }
    }
}

/// The arguments of [`prepare`] besides the directory and its options.
#[derive(Clone)]
pub(crate) struct Startup<F> {
    pub(crate) compression: Option<CompressionOf>,
    pub(crate) on_damage: OnDamage,
    pub(crate) pool: TablePool<F>,
}

impl<F: File> Startup<F> {
    fn new<D: Disk<File = F>>(disk: &D, options: &Options, open: OpenOptions) -> Startup<F> {
        let OpenOptions { compression, on_damage, limits } = open;
        Startup { compression, on_damage, pool: TablePool::new(disk, limits, options.cache_size) }
    }
}

/// The identity that the log of a shard must have.
#[must_use]
pub fn log_identity(identity: &Identity) -> LogIdentity {
    LogIdentity { cluster: identity.cluster, shard: identity.shard }
}

/// State collected during replay.
struct Replayed {
    ceiling: Timestamp,
    sequence: u64,
    greatest: Timestamp,
    /// An upper bound of the sequences in the lost part of a single node's log.
    sequences_lost: u64,
}

/// Records that are not in tables occupy at most a few GiB of log, and at least 40 bytes each.
const SEQUENCES_LOST_MAX: u64 = 1 << 32;

impl<D: Disk, R: Runtime> Shard<D, R> {
    /// Opens the shard in `dir`, or creates it when the directory is missing or empty.
    ///
    /// `wanted` is the expected identity. `compression` is called for each namespace when tables
    /// are written. The caller holds the lock of the node's directory.
    ///
    /// # Errors
    /// `Mismatch` when the directory belongs to another shard, `Corrupt` (file, offset, remedy)
    /// when durable data is missing or damaged, `Invalid` for options, `Io`. State: the files are
    /// unchanged, except that leftovers of a crash may have been removed.
    pub async fn open(
        disk: D,
        runtime: R,
        dir: &Path,
        wanted: &Identity,
        options: Options,
        compression: Option<CompressionOf>,
    ) -> Result<Shard<D, R>> {
        let refuse = OnDamage::Refuse;
        Shard::open_with(disk, runtime, dir, wanted, options, compression, refuse).await
    }

    /// Opens a snapshot that [`Shard::end_snapshot`] has ended, as it was at that moment or at a later one before the end
    /// of its log. For reading: no background task runs.
    ///
    /// # Errors
    /// As [`Shard::open`].
    pub async fn open_at(
        disk: D,
        runtime: R,
        dir: &Path,
        wanted: &Identity,
        options: Options,
        moment: Timestamp,
    ) -> Result<Shard<D, R>> {
        let (startup, allowed) =
            (Startup::new(&disk, &options, OpenOptions::default()), Spilling::Allowed);
        prepare_with(disk, runtime, dir, wanted, options, startup, allowed, Some(moment)).await
    }

    /// As [`Shard::open`], with a choice of what to do if durable records of the log cannot be
    /// read. If their loss is accepted it is logged and counted, and the damaged segments are kept
    /// beside the log as `*.log.damaged`. A single node may then return an older value of a key
    /// whose newer write is lost; in a cluster the shard's whole range is unknown instead, until it
    /// is rebuilt from other replicas.
    ///
    /// # Errors
    /// As [`Shard::open`].
    pub async fn open_with(
        disk: D,
        runtime: R,
        dir: &Path,
        wanted: &Identity,
        options: Options,
        compression: Option<CompressionOf>,
        on_damage: OnDamage,
    ) -> Result<Shard<D, R>> {
        let open = OpenOptions { compression, on_damage, ..OpenOptions::default() };
        Shard::open_with_options(disk, runtime, dir, wanted, options, open).await
    }

    /// As [`Shard::open_with`], with limits on the resources of tables.
    ///
    /// # Errors
    /// As [`Shard::open`].
    pub async fn open_with_options(
        disk: D,
        runtime: R,
        dir: &Path,
        wanted: &Identity,
        options: Options,
        open: OpenOptions,
    ) -> Result<Shard<D, R>> {
        let startup = Startup::new(&disk, &options, open);
        let shard = prepare(disk, runtime, dir, wanted, options, startup).await?;
        shard.reserve_at_start().await;
        shard.start_tasks();
        shard.release_old_segments().await;
        Ok(shard)
    }
}

/// Opens the shard, but starts none of its tasks. A failed attempt leaves no task running.
///
/// On a full disk it deletes the ballast file, and keeps in memory what replay would write to
/// tables: then the shard can at least serve reads.
pub(crate) async fn prepare<D: Disk, R: Runtime>(
    disk: D,
    runtime: R,
    dir: &Path,
    wanted: &Identity,
    options: Options,
    startup: Startup<D::File>,
) -> Result<Shard<D, R>> {
    let attempt = |spilling| {
        let (disk, runtime, startup) = (disk.clone(), runtime.clone(), startup.clone());
        prepare_with(disk, runtime, dir, wanted, options, startup, spilling, None)
    };
    match attempt(Spilling::Allowed).await {
        Err(error) if error.is_full() => {
            tracing::debug!(dir = %dir.display(), %error, "reopened the shard without writing tables");
            give_up_ballast(&disk, dir).await;
            attempt(Spilling::Off).await
        }
        opened => opened,
    }
}

/// Whether replay may write tables.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Spilling {
    Allowed,
    Off,
}

#[expect(clippy::too_many_arguments, reason = "those of `prepare`, and how")]
async fn prepare_with<D: Disk, R: Runtime>(
    disk: D,
    runtime: R,
    dir: &Path,
    wanted: &Identity,
    options: Options,
    startup: Startup<D::File>,
    spilling: Spilling,
    moment: Option<Timestamp>,
) -> Result<Shard<D, R>> {
    let Startup { compression, on_damage, mut pool } = startup;
    options.validate()?;
    let has_others = options.replicated && !options.alone;
    let identity = Identity::open_or_create(&disk, dir, wanted).await?;
    let partition_bits = identity.partition_bits;
    pool.damage = DamagePolicy {
        has_replicas: has_others,
        accepts_missing: on_damage == OnDamage::Accept,
        rescue: Some(TableOptions {
            partition_bits,
            ..table_options(&options, compression.clone())
        }),
    };
    let owner = Owner::of(&identity);
    let log_dir = dir.join(LOG_DIR);
    let tables = match open_tables(&disk, dir, owner, &pool).await {
        Err(error @ Error::Corrupt { .. }) => {
            let (identity, now) = (&identity, runtime.wall());
            let salvage = Salvage {
                disk: &disk,
                dir,
                log_dir: &log_dir,
                identity,
                on_damage,
                has_others,
                now,
            };
            if !salvage.run().await? {
                return Err(error);
            }
            open_tables(&disk, dir, owner, &pool).await?
        }
        opened => opened?,
    };
    let set = tables.current();
    let released = set.layout().released;
    let replicas = Replicas::new(identity.partition_bits, set.layout());
    // Tables are split at partition boundaries, whatever the options say.
    let options = Options { partition_bits: replicas.bits(), ..options };
    let memory = Rc::new(RefCell::new(Memory::new(options.memtable_size, replicas)));
    disk.create_dir(&log_dir).await?;
    disk.sync_dir(dir).await?;

    let table_options = table_options(&options, compression.clone());
    let compactor_options = CompactorOptions::of(&options, &table_options);
    let upper_tables = compactor_options.upper.clone();
    let spill = Spill {
        tables: tables.clone(),
        runtime: runtime.clone(),
        memory: Rc::clone(&memory),
        upper_tables: upper_tables.clone(),
        options,
        spilling,
        spilled: Rc::default(),
    };
    let mut found = Replayed {
        ceiling: Timestamp::ZERO,
        sequence: 0,
        greatest: Timestamp::ZERO,
        sequences_lost: 0,
    };
    let mut filter = super::moment::MomentFilter::new(moment.unwrap_or(Timestamp::MAX));
    let mut visit = |lsn: Lsn, item: ReplayItem<'_>| {
        if !filter.show(&mut memory.borrow_mut(), lsn, &item) {
            return;
        }
        match item {
            ReplayItem::Record(record) => found.greatest = found.greatest.max(record.timestamp),
            ReplayItem::Control(Control::Ceiling { timestamp, sequence }) => {
                found.ceiling = found.ceiling.max(timestamp);
                found.sequence = found.sequence.max(sequence);
            }
            ReplayItem::Control(_) => {}
        }
    };
    let from = released.next();
    let mut relief = || spill.relief();
    let log_id = log_identity(&identity);
    let replayed = replay_with(&disk, &log_dir, log_id, from, on_damage, &mut visit, &mut relief);
    let end = replayed.await;
    let mut end = match end {
        Ok(end) => end,
        Err(error) => return spill.abandon(error).await,
    };
    if let Some(torn) = &end.torn {
        tracing::info!(
            file = %torn.path.display(),
            offset = torn.offset,
            "truncated an incomplete write at the end of the commit log; it was never acknowledged"
        );
    }
    tracing::debug!(dir = %dir.display(), records = end.records, bytes = end.bytes, "replayed");
    let (log_replayed_records, log_replayed_bytes) = (end.records, end.bytes);
    let logged = set.layout().logged;
    if end.last < logged {
        let what = format!(
            "the log ends with record {}, but records up to {} had been synced: its end is missing or damaged",
            end.last.0, logged.0
        );
        if on_damage == OnDamage::Refuse {
            let remedy = crate::error::LOST_LOG_REMEDY;
            return spill.abandon(Error::Corrupt { path: log_dir, offset: 0, what, remedy }).await;
        }
        end.lose_end(&log_dir, what, logged);
    }
    let marker_files = async {
        let names = disk.list(dir).await?;
        let is_whole = end.clean && end.losses.is_empty();
        let handover = super::HandoverFiles::open(&disk, dir, &names, &options, is_whole).await?;
        let has_lost_data = !end.losses.is_empty() || !set.layout().lost.is_empty();
        let bounds = super::FoundBounds::open(&disk, dir, &names, has_lost_data).await?;
        Ok((handover, bounds))
    };
    let (handover, bounds) = match marker_files.await {
        Ok(found) => found,
        Err(error) => return spill.abandon(error).await,
    };
    // After a loss the log no longer shows how far it had reached.
    let recovered = if end.losses.is_empty() { end.last } else { Lsn(u64::MAX) };
    let old_boot_epochs = if end.losses.is_empty() { end.needed_boot_epochs() } else { 0 };
    let losses = std::mem::take(&mut end.losses);
    let damaged = std::mem::take(&mut end.damaged);
    let gave_up = (!losses.is_empty()).then_some(end.last);
    if gave_up.is_some() {
        log_losses(&losses, &end);
        let kept = match spill.all().await {
            Ok(()) => keep_aside(&disk, &log_dir, &damaged).await,
            failed => failed,
        };
        if let Err(error) = kept {
            return spill.abandon(error).await;
        }
        found.advance_past_lost_ceilings(runtime.wall(), options.replicated);
    }
    // The log was closed cleanly, and is not that of a snapshot: nothing can have been lost.
    let is_clean = end.clean && logged >= end.last && end.last > Lsn::ZERO;

    let tables_max = greatest_stamp(&set);
    let floor = found.ceiling.max(found.greatest).max(tables_max);
    let space = match disk.space(dir).await {
        Ok(space) => space,
        Err(error) => return spill.abandon(error).await,
    };
    let tails = Rc::new(Tails::default());
    let journals = Rc::new(Journals::default());
    let (sink_memory, sink_tails) = (Rc::clone(&memory), Rc::clone(&tails));
    let sink_journals = Rc::clone(&journals);
    let sink = Box::new(move |lsn: Lsn, item: &ReplayItem<'_>| {
        sink_tails.note(item);
        let memory = &mut *sink_memory.borrow_mut();
        memory.show(lsn, item);
        sink_journals.note(item, memory);
    });
    let started =
        CommitLog::start(disk.clone(), runtime.clone(), log_dir.clone(), options.log, end, sink)
            .await;
    let log = match started {
        Ok(log) => log,
        Err(error) => return spill.abandon(error).await,
    };
    let prefetched = Rc::clone(&memory);
    log.set_prefetcher(move |tokens| prefetched.borrow().prefetch_inserts(tokens));
    let versions = versions(&memory, &identity, &options, &found, floor, is_clean);
    let committed = match gave_up {
        None => spill.commit(&log, versions.ceiling()).await,
        Some(last) => match spill.commit_rest(&log, versions.ceiling(), last).await {
            // The damaged segments are no longer needed.
            Ok(at) => remove_damaged(&disk, &log_dir, &damaged).await.map(|()| at),
            failed => failed,
        },
    };
    let ceiling_at = match committed {
        Ok(ceiling_at) => ceiling_at,
        Err(error) => {
            // Stop the log's tasks after a failed start.
            let _ = log.close().await;
            return Err(error);
        }
    };
    // Each start scrubs from a different position, because the shard may be closed before a round
    // is complete.
    let begun = [u64::from(identity.node.0), u64::from(identity.shard), runtime.wall().0];
    let begun: Vec<u8> = begun.iter().flat_map(|part| part.to_le_bytes()).collect();
    let scrub_start = Token::of_key(&begun, identity.hash_seed);
    let counters = Counters {
        log_losses: losses.len() as u64,
        log_records_lost: losses.iter().map(Loss::count).sum(),
        log_replayed_records,
        log_replayed_bytes,
        ..Counters::default()
    };
    let tables_max = greatest_stamp(&tables.current());
    let pace = Rc::new(RefCell::new(Pace::new(&options.compaction)));
    let stop = Rc::new(Cell::new(false));
    let keep = Rc::new(RetentionRules::new(Rc::clone(&memory), options.replicated));
    let compactor = Compactor::new(
        tables.clone(),
        runtime.clone(),
        compactor_options,
        Rc::clone(&keep) as Rc<_>,
        Rc::clone(&pace),
        Rc::clone(&stop),
    );
    // The log may contain a split.
    let partition_bits = memory.borrow().replicas().bits();
    compactor.set_partition_bits(partition_bits);
    let thresholds = Thresholds {
        pace: options.space.pace_below,
        refuse: options.space.refuse_below,
        reserve: options.space.reserve,
        flush: options.memtable_size as u64 / 4 * 5,
        shards: tables.limits().shards_on_disk.map_or(identity.shard_count, u32::from).into(),
    };
    let ballast = Ballast::find(&disk, dir, options.ballast_size).await;
    let scan_buffers = RefCell::new(ScanBuffers::new(tables.buffer_limits().scan_bytes));
    let state = Rc::new(ShardState {
        disk,
        runtime,
        dir: dir.to_owned(),
        identity,
        partition_bits: Cell::new(partition_bits),
        options,
        log,
        recovered,
        old_boot_epochs,
        memory,
        tables,
        tails,
        journals,
        ingests: crate::shard::Ingests::default(),
        tables_max: Cell::new(tables_max),
        compactor,
        cache: RefCell::new(BlockCache::new(options.cache_size)),
        spare_reads: RefCell::default(),
        versions: RefCell::new(versions),
        ceiling_at: Cell::new(ceiling_at),
        control_at: Cell::default(),
        gaps: RefCell::new((0..1 << partition_bits).map(PartitionId).collect()),
        open_gap: Cell::new(None),
        has_crash_gaps: Cell::new(!is_clean || gave_up.is_some()),
        shared_groups: Cell::new(0),
        handover,
        bounds,
        unsettled: RefCell::new(Unsettled::new()),
        reserved: RefCell::default(),
        space: SpaceWatch::new(thresholds, space),
        ballast,
        space_unknown: Cell::new(false),
        scrub: Scrub::new(scrub_start, !options.replicated),
        scrub_requested: Notify::default(),
        stats: RefCell::new(counters),
        dropped_at: Cell::new(Lsn::ZERO),
        keep,
        damaged: RefCell::default(),
        has_damage_changed: Cell::new(false),
        compression,
        upper_tables,
        pace,
        delay_per_byte: Cell::new(0.0),
        delay_max: Cell::new(crate::compaction::pace::DELAY_MAX_NANOS),
        bytes_since_pressure: Cell::new(0),
        pressure_epoch: Cell::new(0),
        throttle: RefCell::new(WriteThrottle::default()),
        // The same limit as for pending writes.
        long_reads: LongReads::new(options.log.pending_size_max),
        scan_buffers,
        read_times: crate::shard::ReadTimes::default(),
        memory_hits: Cell::new(0),
        watch_nanos: Cell::new(0),
        stop,
        lifecycle: Notify::default(),
        work: Notify::default(),
        requested: RefCell::new(None),
        tasks_running: Cell::new(0),
        closing: Cell::default(),
        background_error: RefCell::new(None),
    });
    let weak = Rc::downgrade(&state);
    state.tables.on_removed(move |table| {
        if let Some(state) = weak.upgrade() {
            state.cache.borrow_mut().remove_table(table);
            if !state.damaged.borrow().is_empty() {
                state.has_damage_changed.set(true);
            }
        }
    });
    let shard = Shard { state };
    shard.load_damage();
    shard.fit_cache();
    shard.update_pressure();
    Ok(shard)
}

impl Replayed {
    /// The lost part may contain ceilings. Timestamps are reserved only this far ahead of the
    /// clock, and no partition receives one write per microsecond, so both restart above everything
    /// that was used. Sequences of a single node stay below those of cluster members, which always
    /// distinguishes them.
    fn advance_past_lost_ceilings(&mut self, wall: WallMicros, replicated: bool) {
        if replicated {
            self.sequence = self.sequence.max(wall.0);
        } else {
            self.sequences_lost = SEQUENCES_LOST_MAX;
        }
        let ahead = WallMicros(wall.0 + limits::CLOCK_OFFSET_MAX_US / 2);
        self.ceiling = self.ceiling.max(Timestamp::new(ahead, 0));
    }
}

/// Logs the accepted losses.
fn log_losses(losses: &[Loss], end: &ReplayEnd) {
    for loss in losses {
        tracing::warn!(
            file = %loss.path.display(),
            offset = loss.offset,
            damage = %loss.what,
            lost = %loss.extent(),
            "discarding a damaged part of the commit log; its bytes are kept in *.log.damaged"
        );
    }
    tracing::warn!(records = end.records, "recovered the valid remainder of the commit log");
}

/// The greatest timestamp of any record in tables, including those lost to corruption.
fn greatest_stamp<F>(set: &TableSet<F>) -> Timestamp {
    let layout = set.layout();
    let live = layout.entries().map(|entry| entry.summary.max_timestamp);
    live.chain(layout.lost.iter().map(|lost| lost.max_timestamp)).max().unwrap_or_default()
}

/// The sequences of a data directory start above this. A node that has lost its directory restarts
/// under the same id, and must not reissue a dot that only other nodes remember: so sequences start
/// at the microsecond in which the directory was created, and no partition ever receives one write
/// per microsecond. The sequences below are a gap like that after a crash: it is closed when all
/// members have reported which of these writes they have, and returned them.
pub(crate) fn first_sequence(identity: &Identity, options: &Options) -> u64 {
    if options.replicated { identity.created.0 } else { 0 }
}

/// Initial clock, sequences and partition generations.
fn versions(
    memory: &RefCell<Memory>,
    identity: &Identity,
    options: &Options,
    found: &Replayed,
    floor: Timestamp,
    is_clean: bool,
) -> Versions {
    let own = identity.node;
    let memory = &mut *memory.borrow_mut();
    let replicas = memory.replicas();
    let first = first_sequence(identity, options);
    let seen = replicas.touched().map(|id| replicas.of(id).seen.last(own));
    let sequence = seen.fold(found.sequence.max(first), u64::max) + found.sequences_lost;
    // A block must contain no write that a crash has lost.
    let begins_block = options.replicated && !options.alone && !is_clean && sequence > first;
    let sequence = if begins_block { block_end(sequence) } else { sequence };
    let mut versions = Versions::starting_above(floor, sequence, replicas.bits());
    let continues = is_clean && options.replicated && !options.alone;
    if continues {
        versions.continue_all_from(first);
    }
    for partition in replicas.touched() {
        let replica = replicas.of(partition);
        if replica.incarnation > FIRST_INCARNATION {
            // It is unknown which sequences earlier generations had issued: continue above the
            // ceiling in any case.
            versions.continue_from(partition, sequence);
            versions.begin(partition, replica.incarnation);
        } else if continues {
            versions.continue_from(partition, replica.seen.last(own).max(first));
        }
    }
    if !options.replicated || options.alone {
        // No other node has the lost writes, so they are void. This also applies after a clean
        // close: the log does not show which earlier boot epochs began this way, and contexts
        // issued in those reach up to its ceiling.
        memory.replicas_mut().void(own, sequence, floor);
    }
    versions
}

/// Flushes that are not committed, and the last record of each.
type Spilled<D> = Vec<(Flushed<D>, Lsn)>;

/// Writes memtables to tables during replay if they do not all fit in memory.
///
/// The tables become live only when the log has started its next boot epoch and contains the
/// ceiling again, because from then on replay begins after them. Until then no manifest edit refers
/// to them: a crash, or corruption found later in the log, leaves everything unchanged.
struct Spill<D: Disk, R: Runtime> {
    tables: Tables<D>,
    runtime: R,
    memory: Rc<RefCell<Memory>>,
    upper_tables: TableOptions,
    options: Options,
    spilling: Spilling,
    spilled: Rc<RefCell<Spilled<D>>>,
}

impl<D: Disk, R: Runtime> Spill<D, R> {
    /// The flush of the oldest memtable, if more are sealed than allowed.
    fn relief(&self) -> Option<Relief> {
        if self.spilling == Spilling::Off {
            return None;
        }
        self.flush_beyond(self.options.memtables_sealed_max)
    }

    /// Flushes everything in memory.
    async fn all(&self) -> Result<()> {
        self.memory.borrow_mut().seal();
        while let Some(relief) = self.flush_beyond(0) {
            relief.await?;
        }
        Ok(())
    }

    /// The flush of the oldest memtable, if more than `count` are sealed.
    fn flush_beyond(&self, count: usize) -> Option<Relief> {
        let memory = self.memory.borrow();
        if memory.sealed_count() <= count {
            return None;
        }
        let sealed = memory.oldest_sealed()?;
        let options = FlushOptions {
            table: self.upper_tables.clone(),
            table_size: self.options.compaction.table_size,
            order: self.tables.next_order(),
            released: sealed.last,
            replicas: Rc::clone(&sealed.replicas),
        };
        let (tables, runtime) = (self.tables.clone(), self.runtime.clone());
        let (memory, spilled) = (Rc::clone(&self.memory), Rc::clone(&self.spilled));
        let retention = RetentionRules::new(Rc::clone(&memory), self.options.replicated);
        Some(Box::pin(async move {
            let never = Rc::new(Cell::new(false));
            let records = sealed.memtable.sorted();
            let written = flush(&tables, &runtime, &retention, records, options, &never).await?;
            let flushed = written.expect("nobody stops it");
            spilled.borrow_mut().push((flushed, sealed.last));
            memory.borrow_mut().remove_oldest_sealed();
            Ok(())
        }))
    }

    /// Removes the written tables, because the shard cannot be opened.
    async fn abandon<T>(&self, error: Error) -> Result<T> {
        for (flushed, _) in self.spilled.take() {
            let ids: Vec<_> = flushed.opened.iter().map(|table| table.id()).collect();
            drop(flushed);
            self.tables.abandon(&ids).await;
        }
        Err(error)
    }

    /// Makes the tables live. Returns the record of the log that holds the ceiling, if one does.
    async fn commit(&self, log: &CommitLog<D, R>, ceiling: Control<'_>) -> Result<Lsn> {
        let spilled = self.spilled.take();
        let Some((_, last)) = spilled.last() else { return Ok(Lsn::ZERO) };
        let last = *last;
        tracing::info!(
            tables = spilled.len(),
            "flushed memtables during replay to stay within the memory limit"
        );
        let ceiling_at = log.append_control(ceiling)?;
        log.wait_durable(ceiling_at).await?;
        for (flushed, _) in spilled {
            flushed.commit(&self.tables, log.durable()).await?;
        }
        log.release(last);
        Ok(ceiling_at)
    }

    /// Call after [`Spill::all`]: by one manifest edit, makes all readable records of a log up to
    /// `last` live and releases the log. In a cluster it also declares that records of any token
    /// may be missing. Returns the record of the log that holds the ceiling.
    async fn commit_rest(
        &self,
        log: &CommitLog<D, R>,
        ceiling: Control<'_>,
        last: Lsn,
    ) -> Result<Lsn> {
        let ceiling_at = log.append_control(ceiling)?;
        log.wait_durable(ceiling_at).await?;
        let spilled = self.spilled.take();
        let opened = spilled.iter().flat_map(|(flushed, _)| flushed.opened.clone()).collect();
        let added = spilled.iter().flat_map(|(flushed, _)| flushed.edit.added.clone()).collect();
        let Control::Ceiling { timestamp: max_timestamp, .. } = ceiling else {
            unreachable!("nothing else is a ceiling")
        };
        let replicas = self.memory.borrow().replicas().seal();
        let edit = |layout: &Layout| {
            let has_others = self.options.replicated && !self.options.alone;
            let lost = has_others.then(|| {
                let earlier = layout.lost.iter().filter(|lost| lost.table != LOG).copied();
                earlier
                    .chain([Lost { table: LOG, range: TokenRange::FULL, max_timestamp }])
                    .collect()
            });
            let mut metadata =
                EditMetadata { logged: log.durable(), lost, ..EditMetadata::default() };
            replicas.note_in(&mut metadata, layout, 0..replicas.partition_count());
            TableSetEdit { added, released: Some(last), facts: metadata, ..TableSetEdit::default() }
        };
        self.tables.commit(opened, edit).await?;
        log.release(last);
        Ok(ceiling_at)
    }
}

/// Opens the live tables; creates an empty set only if the directory contains nothing but the
/// identity.
async fn open_tables<D: Disk>(
    disk: &D,
    dir: &Path,
    owner: Owner,
    pool: &TablePool<D::File>,
) -> Result<Tables<D>> {
    let names = disk.list(dir).await?;
    if names.iter().any(|name| crate::tables::manifest::parse_manifest_name(name).is_some()) {
        return Tables::open_in(disk.clone(), dir, owner, Some(pool)).await;
    }
    // The first start may have been interrupted before it wrote the manifest: then there is no log
    // either.
    let log = match disk.list(&dir.join(LOG_DIR)).await {
        Err(error) if error.is_not_found() => Vec::new(),
        names => names?,
    };
    if !log.is_empty() {
        return Err(Error::corrupt(
            dir,
            0,
            "the manifest is missing, but the shard has a commit log",
        ));
    }
    Tables::create_in(disk.clone(), dir, owner, Some(pool)).await
}

fn table_options(options: &Options, compression: Option<CompressionOf>) -> TableOptions {
    let default = options.compression;
    let codec = |compression| match compression {
        Compression::None => Codec::None,
        Compression::Lz4 => Codec::Lz4,
        Compression::Zstd { .. } => Codec::Zstd,
    };
    let zstd_level = if let Compression::Zstd { level } = default { level } else { 1 };
    TableOptions {
        codec_of: Rc::new(move |namespace| {
            codec(compression.as_ref().map_or(default, |compression| compression(namespace)))
        }),
        zstd_level,
        ..TableOptions::default()
    }
}
