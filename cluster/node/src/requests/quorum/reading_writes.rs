//! The writes that read their key on this shard first: those with a condition, and those of siblings.
//!
//! Such a write waits for the read, and for earlier writes of its key to become durable here. If the disk stalls
//! meanwhile, the write returns to its sender as `BUSY`, and `routing.rs` chooses another replica for the next attempt.
//!
//! Invariant: a write is either withdrawn or appended to the log, never both.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;

use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, Token};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::response::Failure;
use annulus_net::wire::status::Status;

use crate::context::Context;
use crate::delivery::reply::WITHDRAWN;
use crate::health::abilities::{STORES, UNSTALLED};
use crate::timeouts::STALLED_NANOS;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Progress {
    Reading,
    Withdrawn,
    Logged,
}

#[derive(Debug)]
struct ReadingWrite {
    task: u64,
    began: Instant,
    epoch: u32,
    token: Token,
    progress: Progress,
}

/// The writes whose tasks have not ended, ordered by task ID and thus by age. Each task has a clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReadingWrites(Rc<RefCell<VecDeque<ReadingWrite>>>);

impl ReadingWrites {
    #[inline]
    pub(crate) fn count(&self) -> usize {
        self.0.borrow().len()
    }

    pub(crate) fn first_epoch(&self) -> Option<u32> {
        self.0.borrow().front().map(|write| write.epoch)
    }

    pub(crate) fn add(&self, task: u64, began: Instant, epoch: u32, token: Token) {
        let write = ReadingWrite { task, began, epoch, token, progress: Progress::Reading };
        self.0.borrow_mut().push_back(write);
    }

    /// Decides that the write is appended without a further wait, if its condition holds. Returns false if it was
    /// withdrawn.
    pub(crate) fn try_log(&self, task: u64) -> bool {
        let at = self.position(task);
        let progress = &mut self.0.borrow_mut()[at].progress;
        if *progress == Progress::Reading {
            *progress = Progress::Logged;
        }
        *progress == Progress::Logged
    }

    pub(crate) fn remove(&self, task: u64) {
        let at = self.position(task);
        self.0.borrow_mut().remove(at);
    }

    fn position(&self, task: u64) -> usize {
        self.0.borrow().binary_search_by_key(&task, |it| it.task).expect("the task has not ended")
    }

    /// Refuses the writes that wait for a stalled disk, if another replica can run them.
    #[inline]
    pub(crate) fn withdraw_stalled<D: Disk, R: Runtime>(&self, cx: &mut Context<D, R>) {
        if self.count() > 0 && !cx.can(cx.network.topology.own(), UNSTALLED, None) {
            self.withdraw_old(cx);
        }
    }

    #[cold]
    fn withdraw_old<D: Disk, R: Runtime>(&self, cx: &mut Context<D, R>) {
        let now = cx.now;
        let is_old = |it: &&mut ReadingWrite| now.nanos_since(it.began) >= STALLED_NANOS;
        for write in self.0.borrow_mut().iter_mut().take_while(is_old) {
            let (topology, token) = (&cx.network.topology, write.token);
            let replicas = topology.replicas(token.partition(topology.partition_bits()));
            if write.progress == Progress::Reading
                && cx.best(replicas, STORES, token).is_some()
                && let Some(origin) = cx.waiting.take(write.task)
            {
                write.progress = Progress::Withdrawn;
                cx.refuse_later(origin, Failure::new(Status::BUSY, WITHDRAWN));
            }
        }
    }
}
