//! Limits the time for which background tasks keep the core from a busy event loop.
//!
//! glommio runs the queue that has had less than its share, until that queue has caught up. The loop sleeps inside its
//! task, so background tasks would be owed a tenth of every sleep. glommio also polls a task that has woken itself again
//! at once.
//!
//! Invariant: no step of a background task begins once [`SHARE_NANOS`] are used. A task that is held back still counts
//! as runnable, so the loop yields again, which renews the share.

use std::cell::{Cell, RefCell};
use std::task::{Poll, Waker};

use crate::runtime::Runtime;

/// Time after which background tasks wait until the loop has checked for work, in nanoseconds.
const SHARE_NANOS: u64 = 200_000;

/// The time that the background tasks of a shard have used since its loop checked for work.
#[derive(Default)]
pub(super) struct BackgroundShare {
    used_nanos: Cell<u64>,
    is_in_step: Cell<bool>,
    held_back: RefCell<Vec<Waker>>,
}

impl BackgroundShare {
    /// Runs one step of a task, unless the share is used up. Then `waker` is woken when the share is renewed.
    pub(super) fn run(
        &self,
        clock: &impl Runtime,
        waker: &Waker,
        step: impl FnOnce() -> Poll<()>,
    ) -> Option<Poll<()>> {
        if self.used_nanos.get() >= SHARE_NANOS {
            self.held_back.borrow_mut().push(waker.clone());
            return None;
        }
        let began = clock.now();
        self.is_in_step.set(true);
        let polled = step();
        self.is_in_step.set(false);
        self.used_nanos.set(self.used_nanos.get() + clock.now().nanos_since(began));
        Some(polled)
    }

    /// The loop yields, or has no work. A background task cannot renew its own share.
    pub(super) fn renew(&self) {
        if !self.is_in_step.get() {
            self.used_nanos.set(0);
            self.held_back.take().into_iter().for_each(Waker::wake);
        }
    }
}
