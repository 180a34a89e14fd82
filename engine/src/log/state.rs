//! State shared by the log's handle and its tasks: batches, segments, counters, and waiters.
//!
//! Invariant: nothing here awaits, and no borrow of the state outlives a call, so each change is
//! atomic for the handle and the tasks.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::task::Waker;

use super::Lsn;
use super::format::{BATCH_HEADER_SIZE, Control, Records, encode_control};
use super::large::Large;
use super::segments::{Segment, SegmentMaker};
use super::writer::{LogStats, Prefetcher, Sink};
use crate::buffer::AlignedBuf;
use crate::disk::Disk;
use crate::error::{Error, Result};
use crate::model::{Kind, Token};
use crate::options::LogOptions;
use crate::runtime::Runtime;

/// State shared by the log's handle and its tasks.
pub(super) struct Shared<D: Disk, R: Runtime> {
    pub(super) runtime: R,
    pub(super) maker: SegmentMaker<D>,
    pub(super) options: LogOptions,
    pub(super) record_salt: u64,
    pub(super) periodic: bool,
    /// Numbers of the last record appended, passed to the sink, and durable.
    pub(super) appended: Cell<u64>,
    pub(super) visible: Cell<u64>,
    pub(super) durable: Cell<u64>,
    /// Bytes appended whose write has not completed.
    pub(super) pending: Cell<usize>,
    pub(super) state: RefCell<State<D::File>>,
    pub(super) sink: RefCell<Sink>,
    pub(super) prefetcher: RefCell<Option<Prefetcher>>,
}

/// Records that are written together.
pub(super) struct Batch {
    /// Space for the header, then the records.
    pub(super) buf: AlignedBuf,
    pub(super) first: u64,
    pub(super) count: u32,
    /// Whether it holds the close record, which declares everything before it durable.
    pub(super) close: bool,
    /// Its only record, if that is a long one: it is not in `buf`, but encoded when it is written.
    pub(super) large: Option<Box<Large>>,
}

/// A segment of this boot epoch that batches were written to, or one of an earlier epoch.
pub(super) struct Used {
    pub(super) id: u64,
    pub(super) path: PathBuf,
    pub(super) last: u64,
    /// Writes in progress.
    pub(super) writes: usize,
    /// Whether it is the current segment.
    pub(super) current: bool,
}

pub(super) struct State<F> {
    /// Set when `append` must first check `poison`, `closing`, `full`, `short` and `late`.
    pub(super) refuse: bool,
    pub(super) poison: Option<Error>,
    pub(super) closing: bool,
    /// Why no segment can be made, while the disk is full.
    pub(super) full: Option<String>,
    /// No segment can be created for lack of file descriptors or memory.
    pub(super) short: bool,
    /// Periodic: records that a power failure would lose have waited for too long.
    pub(super) late: bool,
    /// Bytes left in the current and the ready segments; only kept while the disk is full.
    pub(super) room: u64,
    /// Bytes at the end of the current segment that have not been written yet.
    pub(super) unwritten: u64,
    /// Whether free segments are kept for reuse; otherwise they are removed to return their space.
    pub(super) keeps_free: bool,
    /// The segments that are free now are removed, even if later ones are kept.
    pub(super) removes_free: bool,
    /// Whether new segments may be created. On a full disk a flush, which frees old segments, needs
    /// the space first.
    pub(super) may_create: bool,
    /// All handles of the log were dropped.
    pub(super) stop: bool,
    /// The open batch.
    pub(super) open: Batch,
    /// Full batches waiting to be written.
    pub(super) sealed: VecDeque<Batch>,
    pub(super) pool: Vec<AlignedBuf>,
    /// Size of the open batch at which an append wakes the writer.
    pub(super) wake_at: usize,
    pub(super) is_notified: bool,
    pub(super) writer: Option<Waker>,
    pub(super) preparer: Option<Waker>,
    pub(super) tasks: usize,
    pub(super) used: VecDeque<Used>,
    pub(super) ready: VecDeque<Segment<F>>,
    pub(super) free: VecDeque<PathBuf>,
    pub(super) next_segment: u64,
    pub(super) released: u64,
    /// Records up to this one must be synced now, not only at the end of the window.
    pub(super) sync_until: u64,
    /// The writer waits for a segment.
    pub(super) starved: bool,
    pub(super) waiters: BTreeMap<(u64, u64), Waker>,
    pub(super) next_waiter: u64,
    pub(super) stats: LogStats,
}

impl Batch {
    pub(super) fn new(mut buf: AlignedBuf, first: u64) -> Batch {
        buf.clear();
        buf.extend_from_slice(&[0; BATCH_HEADER_SIZE]);
        Batch { buf, first, count: 0, close: false, large: None }
    }

    /// Size of its records in bytes; meaningless once the buffer was padded.
    pub(super) fn records_size(&self) -> usize {
        match &self.large {
            Some(large) => large.size(),
            None => self.buf.len() - BATCH_HEADER_SIZE,
        }
    }

    /// Bytes of header and records.
    pub(super) fn size(&self) -> usize {
        BATCH_HEADER_SIZE + self.records_size()
    }

    /// Number of its last record; of the one before its first when it is empty.
    pub(super) fn last(&self) -> u64 {
        self.first + u64::from(self.count) - 1
    }
}

/// Bytes of the last segment that are reserved on a full disk: for the padding of the batches in
/// flight, and for the few control records without which nothing can be flushed.
const ROOM_KEPT: u64 = 64 << 10;
/// The part of [`ROOM_KEPT`] that control records may not use either.
pub(super) const ROOM_KEPT_URGENT: u64 = 16 << 10;

/// Records whose memory is prefetched together: more than a core has misses in flight, and few enough for its first cache.
const SHOWN_GROUP_LEN: usize = 32;

/// Priority of an append. On a full disk the higher ones may use more of the last segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Urgency {
    /// New data: half of a segment is reserved for deletes.
    Data,
    /// Deletes free space.
    Delete,
    /// Control records, which a full log must still accept so that it can be emptied.
    Control,
}

impl Urgency {
    pub(super) fn of(kind: Kind) -> Urgency {
        if kind == Kind::Delete { Urgency::Delete } else { Urgency::Data }
    }
}

/// A buffer that holds a batch without reallocation.
fn buffer(batch_size: usize) -> AlignedBuf {
    AlignedBuf::with_capacity(batch_size.next_multiple_of(4096))
}

impl<D: Disk, R: Runtime> Shared<D, R> {
    #[inline(always)]
    pub(super) fn append_with(
        &self,
        size: usize,
        urgency: Urgency,
        encode: impl FnOnce(&mut AlignedBuf, Lsn),
    ) -> Result<Lsn> {
        let mut state = self.state.borrow_mut();
        let pending = self.admit(&state, size, urgency)?;
        let mut wake = false;
        if state.open.buf.len() + size > self.options.batch_size && state.open.count > 0 {
            self.seal(&mut state);
            wake = true;
        }
        let lsn = Lsn(self.appended.get() + 1);
        encode(&mut state.open.buf, lsn);
        state.open.count += 1;
        self.appended.set(lsn.0);
        self.pending.set(pending + size);
        if wake || state.open.buf.len() >= state.wake_at {
            state.is_notified = true;
            if let Some(waker) = state.writer.take() {
                drop(state);
                waker.wake();
            }
        }
        Ok(lsn)
    }

    /// Assigns a number to a long record, and a batch of its own after all earlier ones. The cost
    /// does not depend on its size: it is encoded when the batch is written.
    #[cold]
    pub(super) fn append_large(&self, large: Large) -> Result<Lsn> {
        let mut state = self.state.borrow_mut();
        let size = large.size();
        let pending = self.admit(&state, size, Urgency::Data)?;
        if state.open.count > 0 {
            self.seal(&mut state);
        }
        let lsn = Lsn(self.appended.get() + 1);
        let (buf, large) = (AlignedBuf::with_capacity(0), Some(Box::new(large)));
        state.sealed.push_back(Batch { buf, first: lsn.0, count: 1, close: false, large });
        state.open.first = lsn.0 + 1;
        self.appended.set(lsn.0);
        self.pending.set(pending + size);
        drop(state);
        self.wake_writer();
        Ok(lsn)
    }

    /// Checks whether `size` more bytes may be appended; returns the number of pending bytes.
    #[inline]
    fn admit(&self, state: &State<D::File>, size: usize, urgency: Urgency) -> Result<usize> {
        let pending = self.pending.get();
        if state.refuse {
            state.admit(pending + size, urgency, self.options.segment_size)?;
        }
        // Checked before the record is counted, so that small records do not keep out a large one;
        // the limit is exceeded by at most one record.
        if pending >= self.options.pending_size_max && urgency != Urgency::Control {
            return Err(Error::Busy { what: "the commit log's write queue is full" });
        }
        Ok(pending)
    }

    /// Passes the records of a durable batch to the sink. Each group of them is announced to the prefetcher first, so that
    /// their cache misses overlap.
    pub(super) fn show(&self, mut records: Records<'_>) {
        let (mut sink, prefetcher) = (self.sink.borrow_mut(), self.prefetcher.borrow());
        let mut tokens = [Token::MIN; SHOWN_GROUP_LEN];
        loop {
            let group = records.peek_tokens(&mut tokens);
            match (group, &*prefetcher) {
                ([], _) => return,
                // A single record has nothing to overlap with.
                ([_], _) | (_, None) => {}
                (_, Some(prefetch)) => prefetch(group),
            }
            for _ in group {
                let Some(Ok((lsn, item))) = records.next() else {
                    unreachable!("the log encoded it")
                };
                self.visible.set(lsn.0);
                sink(lsn, &item);
            }
        }
    }

    /// Size of a pooled buffer.
    pub(super) fn chunk_size(&self) -> usize {
        self.options.batch_size.next_multiple_of(4096)
    }

    /// An empty buffer from the pool.
    pub(super) fn buffer(&self) -> AlignedBuf {
        let pooled = self.state.borrow_mut().pool.pop();
        let mut buf = pooled.unwrap_or_else(|| buffer(self.options.batch_size));
        buf.clear();
        buf
    }

    /// Closes the open batch and begins the next.
    #[cold]
    fn seal(&self, state: &mut State<D::File>) {
        let batch = self.take_open(state);
        state.sealed.push_back(batch);
    }

    /// Takes the open batch and begins the next.
    pub(super) fn take_open(&self, state: &mut State<D::File>) -> Batch {
        let buf = state.pool.pop().unwrap_or_else(|| buffer(self.options.batch_size));
        let next = Batch::new(buf, state.open.last() + 1);
        std::mem::replace(&mut state.open, next)
    }

    /// Returns a buffer to the pool, or frees it if its size differs from the pool's.
    pub(super) fn give_back(&self, state: &mut State<D::File>, buf: AlignedBuf) {
        let usual = buf.capacity() == self.chunk_size();
        if usual && state.pool.len() < self.options.batches_in_flight + 2 {
            state.pool.push(buf);
        }
    }

    /// Queues the log's last record as a batch of its own, once.
    pub(super) fn append_close(&self, last: Control<'_>) {
        let mut state = self.state.borrow_mut();
        if state.closing || state.poison.is_some() {
            return;
        }
        state.closing = true;
        state.refuse = true;
        if state.open.count > 0 {
            self.seal(&mut state);
        }
        let lsn = Lsn(self.appended.get() + 1);
        let mut batch = self.take_open(&mut state);
        encode_control(&mut batch.buf, self.record_salt, lsn, last);
        batch.count = 1;
        batch.close = true;
        state.open.first = lsn.0 + 1;
        self.appended.set(lsn.0);
        self.pending.set(self.pending.get() + batch.records_size());
        state.sealed.push_back(batch);
        state.sync_until = lsn.0;
    }

    /// Poisons the log: nothing is acknowledged any more.
    pub(super) fn poison(&self, cause: &Error) {
        let mut state = self.state.borrow_mut();
        if state.poison.is_none() {
            tracing::error!(%cause, dir = %self.maker.dir.display(), "the commit log is poisoned");
            state.poison = Some(Error::Poisoned { what: cause.to_string() });
            state.refuse = true;
        }
        drop(state);
        self.wake_log_tasks();
    }

    /// Sets or clears the reason why the disk is full.
    pub(super) fn set_full(&self, why: Option<String>) {
        self.state.borrow_mut().set_full(why);
    }

    /// Sets whether file descriptors or memory have run out.
    pub(super) fn set_short(&self, short: bool) {
        let mut state = self.state.borrow_mut();
        state.short = short;
        state.note_refusal();
    }

    /// Sets whether the disk is too slow for the window.
    pub(super) fn set_late(&self, late: bool) {
        let mut state = self.state.borrow_mut();
        if state.late != late {
            state.late = late;
            state.note_refusal();
        }
    }

    pub(super) fn ended(&self) -> u64 {
        u64::from(self.state.borrow().tasks == 0)
    }

    pub(super) fn wake_writer(&self) {
        let waker = {
            let mut state = self.state.borrow_mut();
            state.is_notified = true;
            state.writer.take()
        };
        waker.into_iter().for_each(Waker::wake);
    }

    pub(super) fn wake_preparer(&self) {
        let waker = self.state.borrow_mut().preparer.take();
        waker.into_iter().for_each(Waker::wake);
    }

    /// Wakes the tasks that wait for a number up to `reached`.
    pub(super) fn wake_waiters(&self, reached: u64) {
        let ready = {
            let mut state = self.state.borrow_mut();
            if state.waiters.first_key_value().is_none_or(|(key, _)| key.0 > reached) {
                return;
            }
            let later = state.waiters.split_off(&(reached + 1, 0));
            std::mem::replace(&mut state.waiters, later)
        };
        ready.into_values().for_each(Waker::wake);
    }

    pub(super) fn wake_log_tasks(&self) {
        self.wake_writer();
        self.wake_preparer();
        self.wake_waiters(u64::MAX - 1);
    }
}

impl<F> State<F> {
    /// The state of a log whose next record is `next`, without any segment.
    pub(super) fn new(options: &LogOptions, next: Lsn) -> State<F> {
        State {
            refuse: false,
            poison: None,
            closing: false,
            full: None,
            short: false,
            late: false,
            room: 0,
            unwritten: 0,
            keeps_free: true,
            removes_free: false,
            may_create: true,
            stop: false,
            open: Batch::new(buffer(options.batch_size), next.0),
            sealed: VecDeque::with_capacity(64),
            pool: Vec::with_capacity(options.batches_in_flight + 2),
            wake_at: 0,
            is_notified: false,
            writer: None,
            preparer: None,
            tasks: 2,
            used: VecDeque::new(),
            ready: VecDeque::new(),
            free: VecDeque::new(),
            next_segment: 1,
            released: 0,
            sync_until: 0,
            starved: false,
            waiters: BTreeMap::new(),
            next_waiter: 0,
            stats: LogStats::default(),
        }
    }

    pub(super) fn set_full(&mut self, why: Option<String>) {
        self.full = why;
        self.note_refusal();
    }

    fn note_refusal(&mut self) {
        let is_held_up = self.full.is_some() || self.short || self.late;
        self.refuse = is_held_up || self.closing || self.poison.is_some();
    }

    /// Whether an append is allowed in spite of a problem.
    #[cold]
    fn admit(&self, pending: usize, urgency: Urgency, segment_size: u64) -> Result<()> {
        if let Some(poison) = &self.poison {
            return Err(poison.clone());
        }
        if self.closing {
            return Err(Error::Busy { what: "the commit log is closed" });
        }
        if self.late && urgency != Urgency::Control {
            let what =
                "the disk is too slow: unsynced writes would exceed twice the durability window";
            return Err(Error::Busy { what });
        }
        let kept_back = match urgency {
            Urgency::Data => ROOM_KEPT.max(segment_size / 2),
            Urgency::Delete => ROOM_KEPT,
            Urgency::Control => ROOM_KEPT_URGENT,
        };
        match &self.full {
            Some(what) if pending as u64 + kept_back > self.room => {
                Err(Error::Full { what: what.clone() })
            }
            None if self.short && pending as u64 + kept_back > self.room => {
                let what = "cannot open the next commit log segment: out of file descriptors or memory; raise \
                     LimitNOFILE, or lower --connections-max";
                Err(Error::Busy { what })
            }
            _ => Ok(()),
        }
    }

    /// Moves segments that are no longer needed to the free list. Returns whether there were any.
    pub(super) fn free_segments(&mut self) -> bool {
        let before = self.free.len();
        while let Some(used) = self.used.front()
            && !used.current
            && used.writes == 0
            && used.last <= self.released
        {
            self.free.extend(self.used.pop_front().map(|used| used.path));
        }
        self.free.len() > before
    }
}
