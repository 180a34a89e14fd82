//! `CommitLog`: the handle through which a shard uses its log. `append` encodes into the open batch
//! and returns (`state.rs`); `task.rs` writes batches and calls the sink when records may become
//! visible.
//!
//! Invariant: numbers are assigned in the order of the bytes, and the sink receives every record
//! once, in that order: in `Sync` mode only after it and all earlier ones are durable, in
//! `Periodic` mode inside `append`.
//!
//! On the write path, directly above the disk. `append` allocates nothing as long as the disk keeps
//! up (otherwise a batch buffer a few hundred times a second).

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::path::PathBuf;
use std::rc::Rc;

use super::format::{
    BATCH_SIZE_CEILING, Control, ReplayItem, encode_control, encode_record, record_size,
};
use super::large::Large;
use super::loss::kept_aside;
use super::replay::ReplayEnd;
use super::segments::{BootEpoch, SegmentMaker, make_durable, never, remove_temporaries};
use super::state::{Shared, State, Urgency, Used};
use super::wait::Wait;
use super::{Lsn, prepare, task};
use crate::disk::Disk;
use crate::error::{Error, Result};
use crate::model::limits::KEY_SIZE_MAX;
use crate::model::{Kind, RecordRef, Token};
use crate::options::{Durability, LogOptions};
use crate::runtime::{Class, Runtime, named};

/// Called once for each record, including control records, in order, when it may become visible.
/// Must not append.
pub type Sink = Box<dyn FnMut(Lsn, &ReplayItem<'_>)>;

/// Called with the tokens of the records that the sink will receive next. Must not append.
pub(super) type Prefetcher = Box<dyn Fn(&[Token])>;

/// Maximum size of a record, so that a batch of one always fits [`BATCH_SIZE_CEILING`].
const RECORD_SIZE_MAX: usize = BATCH_SIZE_CEILING / 2;
const _: () =
    assert!(crate::model::limits::VALUE_SIZE_CEILING + 2 * KEY_SIZE_MAX < RECORD_SIZE_MAX);

/// A record larger than this fraction of a batch is long: it gets a batch of its own.
const LARGE_PART: usize = 2;

/// Counters since the log was started, and its current state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogStats {
    /// Batches written.
    pub batches: u64,
    /// Records in them.
    pub records: u64,
    /// Bytes of the records, headers included.
    pub bytes: u64,
    /// Bytes written to the device for them, padding included.
    pub device_bytes: u64,
    /// Syncs, and writes that were durable when they returned.
    pub syncs: u64,
    /// How long these have taken, in nanoseconds.
    pub sync_nanos: u64,
    /// Writes in progress.
    pub writes_in_flight: usize,
    /// Segments that hold records not yet released, the current one included.
    pub segments_live: usize,
    /// Segments ready for use.
    pub segments_ready: usize,
    /// Segments waiting to be recycled or removed.
    pub segments_free: usize,
    /// Segments created; the others were recycled.
    pub segments_created: u64,
}

/// The commit log of one shard. Clones share it; when the last is dropped, the log's tasks end.
pub struct CommitLog<D: Disk, R: Runtime> {
    shared: Rc<Shared<D, R>>,
    _owner: Rc<Owner<D, R>>,
}

impl<D: Disk, R: Runtime> Clone for CommitLog<D, R> {
    fn clone(&self) -> Self {
        CommitLog { shared: Rc::clone(&self.shared), _owner: Rc::clone(&self._owner) }
    }
}

/// Stops the tasks when the last handle is dropped.
struct Owner<D: Disk, R: Runtime>(Rc<Shared<D, R>>);

impl<D: Disk, R: Runtime> Drop for Owner<D, R> {
    fn drop(&mut self) {
        self.0.state.borrow_mut().stop = true;
        self.0.wake_log_tasks();
    }
}

impl<D: Disk, R: Runtime> CommitLog<D, R> {
    /// Starts a new boot epoch of the log in `dir`, after replay. Makes durable what replay could
    /// read but had no evidence for, then opens a new segment; otherwise it does not write to old
    /// segments. On a full disk it starts without a segment, and accepts records when it has one.
    ///
    /// # Errors
    /// `Invalid` for options, or I/O errors. The directory can be replayed again.
    pub async fn start(
        disk: D,
        runtime: R,
        dir: PathBuf,
        options: LogOptions,
        end: ReplayEnd,
        sink: Sink,
    ) -> Result<CommitLog<D, R>> {
        options.validate()?;
        disk.create_dir(&dir).await?;
        if let Some(parent) = dir.parent() {
            disk.sync_dir(parent).await?;
        }
        remove_temporaries(&disk, &dir).await?;
        make_durable(&disk, &end.unproven).await?;
        let boot_epoch = BootEpoch { number: end.boot_epoch + 1, after: end.last, first: end.next };
        let maker = SegmentMaker {
            disk,
            dir,
            identity: end.identity,
            boot_epoch,
            size: options.segment_size,
        };
        let newest_is_free = end.segments.last().is_some_and(|old| old.last == Lsn::ZERO);
        let (mut used, mut free) = (VecDeque::new(), VecDeque::new());
        for old in end.segments {
            if old.last == Lsn::ZERO {
                free.push_back(old.path);
            } else {
                let (path, last) = (old.path, old.last.0);
                used.push_back(Used { id: 0, path, last, writes: 0, current: false });
            }
        }
        // The newest segment is kept until the new one exists: its header is the log's only record
        // of earlier epochs.
        let mut newest = if newest_is_free { free.pop_back() } else { None };
        // A start that accepted the loss of corrupt segments was interrupted before it could remove
        // them.
        let aside = kept_aside(&maker.disk, &maker.dir).await?;
        let (kept, mut free): (VecDeque<_>, VecDeque<_>) =
            free.into_iter().partition(|path| aside.contains(path));
        let recycled = free.pop_front();
        let first = match &recycled {
            Some(path) => maker.recycle(path, end.next_segment).await,
            None => maker.create(end.next_segment, &never).await,
        };
        let last = end.next.0 - 1;
        let mut state = State::new(&options, end.next);
        state.next_segment = end.next_segment + 1;
        state.stats.segments_created = u64::from(recycled.is_none() && first.is_ok());
        match first {
            Ok(first) => state.ready.push_back(first),
            Err(error) if error.is_full() && aside.is_empty() => {
                // In use until a newer one exists.
                let last = used.back().map_or(0, |used: &Used| used.last);
                used.extend(newest.take().map(|path| Used {
                    id: 0,
                    path,
                    last,
                    writes: 0,
                    current: false,
                }));
                state.set_full(Some(error.to_string()));
            }
            Err(error) => return Err(error),
        }
        for path in kept.iter().chain(newest.iter().filter(|path| aside.contains(path))) {
            maker.disk.remove(path).await?;
        }
        free.extend(newest.filter(|path| !aside.contains(path)));
        state.used = used;
        state.free = free;
        let shared = Rc::new(Shared {
            runtime: runtime.clone(),
            record_salt: maker.identity.record_salt(boot_epoch.number),
            maker,
            options,
            periodic: matches!(options.durability, Durability::Periodic { .. }),
            appended: Cell::new(last),
            visible: Cell::new(last),
            durable: Cell::new(last),
            pending: Cell::new(0),
            state: RefCell::new(state),
            sink: RefCell::new(sink),
            prefetcher: RefCell::new(None),
        });
        runtime.spawn(
            Class::Foreground,
            named(&runtime, "commit log", task::write(Rc::clone(&shared))),
        );
        runtime.spawn(
            Class::Background,
            named(&runtime, "log segments", prepare::prepare(Rc::clone(&shared))),
        );
        Ok(CommitLog { _owner: Rc::new(Owner(Rc::clone(&shared))), shared })
    }

    /// In `Sync` mode, has `prefetch` called with the tokens of each group of records before the sink receives them.
    pub(crate) fn set_prefetcher(&self, prefetch: impl Fn(&[Token]) + 'static) {
        self.shared.prefetcher.replace(Some(Box::new(prefetch)));
    }

    /// Appends a record to the open batch and returns its number. Costs a copy and a checksum; a
    /// long record whose value is in pieces costs neither, see `large.rs`.
    ///
    /// # Errors
    /// `Busy`, `Full`, `Poisoned` or `Invalid` (size of key or value); the record is not logged.
    #[inline]
    pub fn append(&self, record: &RecordRef<'_>) -> Result<Lsn> {
        let size = record_size(record.key.len(), record.value.len());
        if record.key.is_empty() || record.key.len() > KEY_SIZE_MAX || size > RECORD_SIZE_MAX {
            return Err(bad_size(record));
        }
        // Sibling states stay in one slice; their size is limited too.
        if size > self.shared.options.batch_size / LARGE_PART && record.kind == Kind::Put {
            return self.append_large(record);
        }
        let salt = self.shared.record_salt;
        let lsn = self.shared.append_with(size, Urgency::of(record.kind), |buf, lsn| {
            encode_record(buf, salt, lsn, record)
        })?;
        if self.shared.periodic {
            self.shared.visible.set(lsn.0);
            (self.shared.sink.borrow_mut())(lsn, &ReplayItem::Record(*record));
        }
        Ok(lsn)
    }

    /// [`CommitLog::append`] for a record that would take up most of a batch.
    #[cold]
    fn append_large(&self, record: &RecordRef<'_>) -> Result<Lsn> {
        let large = Large::new(record);
        let value = large.value.clone();
        let lsn = self.shared.append_large(large)?;
        if self.shared.periodic {
            self.shared.visible.set(lsn.0);
            let record = RecordRef { value: value.value(), ..*record };
            (self.shared.sink.borrow_mut())(lsn, &ReplayItem::Record(record));
        }
        Ok(lsn)
    }

    /// Appends a control record. It is accepted even when data records no longer are, because
    /// without it no memtable can be flushed.
    ///
    /// # Errors
    /// As `append`; `Invalid` for [`Control::Close`], which only [`CommitLog::close`] writes.
    pub fn append_control(&self, control: Control<'_>) -> Result<Lsn> {
        if control == Control::Close {
            return Err(Error::Invalid { what: "only closing the log writes that".to_owned() });
        }
        let salt = self.shared.record_salt;
        let size = control.size();
        if size > RECORD_SIZE_MAX {
            return Err(Error::Invalid { what: format!("a control record of {size} bytes") });
        }
        let lsn = self.shared.append_with(size, Urgency::Control, |buf, lsn| {
            encode_control(buf, salt, lsn, control);
        })?;
        if self.shared.periodic {
            self.shared.visible.set(lsn.0);
            (self.shared.sink.borrow_mut())(lsn, &ReplayItem::Control(control));
        }
        Ok(lsn)
    }

    /// Number of the last record appended.
    #[must_use]
    pub fn appended(&self) -> Lsn {
        Lsn(self.shared.appended.get())
    }

    /// Number of the last record passed to the sink.
    #[must_use]
    pub fn visible(&self) -> Lsn {
        Lsn(self.shared.visible.get())
    }

    /// Number of the last record that is durable, with all records before it.
    #[must_use]
    pub fn durable(&self) -> Lsn {
        Lsn(self.shared.durable.get())
    }

    /// Upper bound of the bytes that a restart would replay: the live segments, without the rest of the current one.
    pub(crate) fn replay_bytes(&self, segment_size: u64) -> u64 {
        let state = self.shared.state.borrow();
        let has_current = state.used.back().is_some_and(|used| used.current);
        let unwritten = if has_current { state.unwritten } else { 0 };
        (state.used.len() as u64 * segment_size).saturating_sub(unwritten)
    }

    /// Bytes that can be written before another segment must be ready.
    pub(crate) fn prepared_bytes(&self) -> u64 {
        let state = self.shared.state.borrow();
        let ready = state.ready.iter().map(|it| it.capacity).sum::<u64>();
        if state.starved { 0 } else { state.unwritten + ready }
    }

    /// Bytes appended whose write has not completed.
    #[must_use]
    pub fn pending_bytes(&self) -> usize {
        self.shared.pending.get()
    }

    /// Waits until the record has been passed to the sink.
    ///
    /// # Errors
    /// `Poisoned` if the log failed first: the record may or may not survive.
    pub async fn wait_visible(&self, lsn: Lsn) -> Result<()> {
        self.wait(lsn, |shared| shared.visible.get()).await
    }

    /// Waits until the record is durable; in `Periodic` mode syncs immediately, not at the end of
    /// the window.
    ///
    /// # Errors
    /// `Poisoned` if the log failed first: the record may or may not survive.
    pub async fn wait_durable(&self, lsn: Lsn) -> Result<()> {
        self.sync_soon(lsn);
        self.wait(lsn, |shared| shared.durable.get()).await
    }

    /// In `Periodic` mode syncs the record immediately, not at the end of the window.
    pub fn sync_soon(&self, lsn: Lsn) {
        if self.shared.durable.get() < lsn.0 {
            {
                let mut state = self.shared.state.borrow_mut();
                state.sync_until = state.sync_until.max(lsn.0);
            }
            self.shared.wake_writer();
        }
    }

    async fn wait(&self, lsn: Lsn, reached: fn(&Shared<D, R>) -> u64) -> Result<()> {
        Wait::new(&self.shared, lsn, reached).await
    }

    /// Declares that all records up to `up_to` are in tables: segments that hold only such records
    /// are recycled in the background.
    pub fn release(&self, up_to: Lsn) {
        let freed = {
            let mut state = self.shared.state.borrow_mut();
            state.released = state.released.max(up_to.0);
            state.free_segments()
        };
        if freed {
            self.shared.wake_preparer();
        }
    }

    /// The failure that poisoned the log, if any.
    #[must_use]
    pub fn poisoned(&self) -> Option<Error> {
        self.shared.state.borrow().poison.clone()
    }

    /// Whether a failure poisoned the log. Cheap enough to call in each loop iteration.
    #[inline]
    #[must_use]
    pub fn is_poisoned(&self) -> bool {
        self.shared.state.borrow().poison.is_some()
    }

    /// Why the log cannot get its next segment, while the disk is full.
    #[must_use]
    pub fn full(&self) -> Option<String> {
        self.shared.state.borrow().full.clone()
    }

    /// Whether [`CommitLog::full`] returns a reason.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.shared.state.borrow().full.is_some()
    }

    /// On a full disk (`is_short`) free segments are removed, and a new one is created only if
    /// `may_create`.
    pub fn set_short(&self, is_short: bool, may_create: bool) {
        let mut state = self.shared.state.borrow_mut();
        let may_create = may_create || !is_short;
        let is_changed = state.keeps_free == is_short || state.may_create != may_create;
        (state.keeps_free, state.may_create) = (!is_short, may_create);
        drop(state);
        if is_changed {
            self.shared.wake_preparer();
        }
    }

    /// Removes the segments that are kept for reuse, in the background.
    pub(crate) fn remove_free_segments(&self) {
        if !self.shared.state.borrow().free.is_empty() {
            self.shared.state.borrow_mut().removes_free = true;
            self.shared.wake_preparer();
        }
    }

    /// Returns the counters of the log.
    #[must_use]
    pub fn stats(&self) -> LogStats {
        let state = self.shared.state.borrow();
        LogStats {
            writes_in_flight: state.used.iter().map(|used| used.writes).sum(),
            segments_live: state.used.len(),
            segments_ready: state.ready.len(),
            segments_free: state.free.len(),
            ..state.stats
        }
    }

    /// Refuses further appends, waits for all earlier ones, writes a close record, and ends the
    /// log's tasks. After a failure it waits until no operation of the log is in progress, so that
    /// the directory can be replayed again in this process. Idempotent.
    ///
    /// # Errors
    /// `Poisoned` if a write or sync has failed, earlier or during the close.
    pub async fn close(&self) -> Result<()> {
        self.close_with(Control::Close).await
    }

    /// Ends the log as durably as [`CommitLog::close`], with another last record: the next start
    /// finds everything that was written, but does not count it as a clean close.
    ///
    /// # Errors
    /// As [`CommitLog::close`].
    pub async fn close_with(&self, last: Control<'_>) -> Result<()> {
        self.shared.append_close(last);
        self.shared.wake_log_tasks();
        Wait::new(&self.shared, Lsn(1), Shared::ended).until_ended().await;
        match self.poisoned() {
            None => Ok(()),
            Some(error) => Err(error),
        }
    }
}

#[cold]
fn bad_size(record: &RecordRef<'_>) -> Error {
    Error::Invalid {
        what: format!(
            "a record with a key of {} and a value of {} bytes; keys have 1 to {KEY_SIZE_MAX} \
             bytes, records up to {RECORD_SIZE_MAX}",
            record.key.len(),
            record.value.len()
        ),
    }
}
