//! The log's preparer task: prepares segments in advance, and recycles or removes free ones.
//!
//! Invariant: segments become ready in the order of their ids, which is the order of their use. A
//! failure here affects no record and is retried. It poisons the log only if the writer has no
//! segment left and the cause is an I/O error; running out of file descriptors is temporary.

use std::future::poll_fn;
use std::path::PathBuf;
use std::rc::Rc;
use std::task::Poll;

use super::segments::Segment;
use super::state::{ROOM_KEPT_URGENT, Shared};
use super::task::FULL_RETRY_NANOS;
use crate::disk::Disk;
use crate::error::Error;
use crate::runtime::Runtime;

/// Delay before the next attempt after a failure other than a full disk.
const FAULT_RETRY_NANOS: u64 = 1_000_000_000;

/// The preparer's next action.
enum PreparerAction {
    Make { id: u64, recycled: Option<PathBuf> },
    Remove(PathBuf),
    Wait,
    End,
}

/// Prepares segments in advance, and removes free ones beyond the limit.
pub(super) async fn prepare<D: Disk, R: Runtime>(shared: Rc<Shared<D, R>>) {
    loop {
        match shared.next_action() {
            PreparerAction::Make { id, recycled } => {
                let made = match &recycled {
                    Some(path) => shared.maker.recycle(path, id).await,
                    None => shared.maker.create(id, &|| shared.needs_no_segment()).await,
                };
                match made {
                    Ok(segment) => shared.add_ready(segment, recycled.is_none()),
                    // Cancelled: check again what is needed.
                    Err(_) if shared.needs_no_segment() => {}
                    Err(error) => {
                        let nanos = shared.note_failure(&error);
                        let now = shared.runtime.now();
                        shared.runtime.sleep_until(now.after_nanos(nanos)).await;
                    }
                }
            }
            PreparerAction::Remove(path) => {
                // Best effort: the next start finds and frees what remains.
                let _ = shared.maker.disk.remove(&path).await;
            }
            PreparerAction::Wait => shared.wait_for_action().await,
            PreparerAction::End => break,
        }
    }
    shared.end_task();
}

impl<D: Disk, R: Runtime> Shared<D, R> {
    /// Whether the segment being created is no longer needed: on a slow disk, zeroing it would
    /// delay shutdown.
    fn needs_no_segment(&self) -> bool {
        let state = self.state.borrow();
        state.stop || state.poison.is_some() || (state.closing && !state.starved)
    }

    fn next_action(&self) -> PreparerAction {
        let mut state = self.state.borrow_mut();
        let writer_ended = state.tasks == 1;
        if state.stop || state.poison.is_some() || writer_ended {
            return PreparerAction::End;
        }
        let wanted =
            if state.closing { usize::from(state.starved) } else { self.options.segments_ready };
        if state.ready.len() < wanted {
            // Without any space left, no flush could log its ceiling record.
            let has_room = state.room > ROOM_KEPT_URGENT && !state.starved;
            if state.free.is_empty() && !state.may_create && has_room {
                if state.full.is_none() {
                    state.set_full(Some(
                        "the commit log is waiting for a flush to free a segment".to_owned(),
                    ));
                }
                return PreparerAction::Wait;
            }
            // Free space is measured again only later.
            state.may_create &= state.keeps_free;
            let id = state.next_segment;
            state.next_segment += 1;
            return PreparerAction::Make { id, recycled: state.free.pop_front() };
        }
        state.removes_free &= !state.free.is_empty();
        let keeps_free = state.keeps_free && !state.removes_free;
        let free_max = if keeps_free { self.options.segments_free_max } else { 0 };
        if state.free.len() > free_max {
            return state.free.pop_front().map_or(PreparerAction::Wait, PreparerAction::Remove);
        }
        PreparerAction::Wait
    }

    /// Waits until [`Shared::wake_preparer`].
    async fn wait_for_action(&self) {
        let mut waited = false;
        poll_fn(|context| {
            if waited {
                return Poll::Ready(());
            }
            waited = true;
            self.state.borrow_mut().preparer = Some(context.waker().clone());
            Poll::Pending
        })
        .await;
    }

    fn add_ready(&self, segment: Segment<D::File>, created: bool) {
        {
            let mut state = self.state.borrow_mut();
            state.room += segment.capacity;
            state.ready.push_back(segment);
            state.stats.segments_created += u64::from(created);
        }
        self.set_full(None);
        self.set_short(false);
        self.wake_writer();
    }

    /// Records why no segment could be created; returns the delay before the next attempt.
    fn note_failure(&self, error: &Error) -> u64 {
        if error.is_full() {
            self.set_full(Some(error.to_string()));
            self.end_without_close();
            return FULL_RETRY_NANOS;
        }
        tracing::warn!(%error, "cannot prepare a log segment");
        if error.is_shortage() {
            self.set_short(true);
            return FULL_RETRY_NANOS;
        }
        let starved = self.state.borrow().starved;
        if starved {
            self.poison(error);
        }
        FAULT_RETRY_NANOS
    }

    /// Stops a log that is being closed and only lacks space for the close record: the next start
    /// finds all records, as after a crash.
    fn end_without_close(&self) {
        let is_last = self.durable.get() + 1 == self.appended.get();
        let mut state = self.state.borrow_mut();
        if state.closing && is_last {
            state.stop = true;
            drop(state);
            self.wake_log_tasks();
        }
    }

    pub(super) fn end_task(&self) {
        self.state.borrow_mut().tasks -= 1;
        self.wake_log_tasks();
    }
}
