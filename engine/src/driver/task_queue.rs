//! Runs a shard's main future and its background tasks without glommio, which needs io_uring.
//!
//! Invariant: a background task runs only while the main future is pending, one step at a time. While the main future
//! only yields, background tasks get a fixed share of the time, as they do in glommio.

#![expect(clippy::disallowed_types, reason = "other threads wake tasks")]

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};

use super::executor::monotonic;
use crate::model::Instant;

type Task = Pin<Box<dyn Future<Output = ()>>>;

/// The background tasks of the calling thread.
pub(super) struct TaskQueue {
    /// By ID. A task is absent while it is being polled.
    tasks: RefCell<BTreeMap<u64, (Task, Arc<TaskWaker>)>>,
    next_id: Cell<u64>,
    woken: Arc<Woken>,
}

/// What has been woken, from any thread.
struct Woken {
    main: AtomicBool,
    tasks: Mutex<VecDeque<u64>>,
    thread: Thread,
}

impl Woken {
    fn tasks(&self) -> MutexGuard<'_, VecDeque<u64>> {
        self.tasks.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.main.store(true, Ordering::Release);
        self.thread.unpark();
    }
}

struct TaskWaker {
    id: u64,
    is_queued: AtomicBool,
    woken: Arc<Woken>,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        if !self.is_queued.swap(true, Ordering::AcqRel) {
            self.woken.tasks().push_back(self.id);
            self.woken.thread.unpark();
        }
    }
}

impl TaskQueue {
    pub(super) fn new() -> TaskQueue {
        let (main, thread) = (AtomicBool::new(true), thread::current());
        let woken = Arc::new(Woken { main, tasks: Mutex::default(), thread });
        TaskQueue { tasks: RefCell::default(), next_id: 0.into(), woken }
    }

    pub(super) fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        let id = self.next_id.replace(self.next_id.get() + 1);
        let (is_queued, woken) = (AtomicBool::new(false), Arc::clone(&self.woken));
        let waker = Arc::new(TaskWaker { id, is_queued, woken });
        self.tasks.borrow_mut().insert(id, (Box::pin(task), Arc::clone(&waker)));
        waker.wake();
    }

    /// Runs `main` to completion, and then drops the remaining tasks. While `main` stays runnable, it gets
    /// `main_shares` times as much time as the tasks.
    pub(super) fn run<T>(&self, main_shares: u64, main: impl Future<Output = T>) -> T {
        let (mut main, waker) = (pin!(main), Waker::from(Arc::clone(&self.woken)));
        let mut next_share = Instant(0);
        loop {
            if self.woken.main.swap(false, Ordering::AcqRel)
                && let Poll::Ready(output) = main.as_mut().poll(&mut Context::from_waker(&waker))
            {
                // A task that is dropped may spawn another.
                while !self.tasks.take().is_empty() {}
                return output;
            }
            if !self.woken.main.load(Ordering::Acquire) {
                if !self.step() {
                    thread::park();
                }
            } else if let began = monotonic()
                && began >= next_share
                && self.step()
            {
                let now = monotonic();
                next_share = now.after_nanos(now.nanos_since(began) * main_shares);
            }
        }
    }

    /// Polls the task that was woken first. Returns whether any had been woken.
    fn step(&self) -> bool {
        let Some(id) = self.woken.tasks().pop_front() else { return false };
        // It was woken in its last step, or after that.
        let Some((mut task, waker)) = self.tasks.borrow_mut().remove(&id) else { return true };
        waker.is_queued.swap(false, Ordering::AcqRel);
        let polled = task.as_mut().poll(&mut Context::from_waker(&Waker::from(Arc::clone(&waker))));
        if polled.is_pending() {
            self.tasks.borrow_mut().insert(id, (task, waker));
        }
        true
    }
}
