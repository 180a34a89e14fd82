//! The turns that a client's updates of one key take instead of conflicting.
//!
//! The function of a blocking update could be waiting for another update of its key, so it keeps its turn only for a
//! while. A function that returns although no other update has progressed was merely slow. The functions after it then
//! keep their turns longer, and each faster one halves that time.
//!
//! Invariant: an update that waits behind a slow function makes an attempt at its deadline instead of expiring.

#![expect(
    clippy::disallowed_types,
    reason = "client threads share state; shards never run this code"
)]

use std::cell::Cell;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex};

use annulus_model::{Instant, Token};

use super::Client;
use super::order::{Intent, OrderGuard};
use super::threads::lock;
use super::timer::Ticked;
use super::types::Result;
use super::update_lines::Line;

/// A function that runs for this long is slow, and by default loses its turn.
const SLOW_RUN_NS: u64 = 250_000_000;

thread_local! {
    /// The address of the [`Line`] whose function this thread is running.
    static RUNNING: Cell<usize> = const { Cell::new(0) };
}

/// The position of one update in its line.
pub(super) struct Turn<'a> {
    client: &'a Client,
    line: Arc<Line>,
    queue: Token,
    /// `None` before the first attempt, and after the turn was lost.
    guard: Option<OrderGuard>,
    /// An update that has lost its turn returns ahead of the later ones.
    rank: Option<u64>,
    /// The duration of the last run of the function, or 0 if that was not slow.
    run_ns: u64,
    began: Instant,
    /// When the last attempt may begin.
    deadline: Instant,
    is_extended: bool,
}

/// A read, a run of the function and a write.
pub(super) struct Attempt {
    line: Arc<Line>,
    ended_before: u64,
}

impl Drop for Attempt {
    fn drop(&mut self) {
        self.line.attempts_ended.fetch_add(1, SeqCst);
    }
}

impl Turn<'_> {
    pub(super) fn new(client: &Client, queue: Token, deadline: Instant) -> Turn<'_> {
        let line = client.pool.update_lines.join(queue);
        Turn {
            client,
            line,
            queue,
            guard: None,
            rank: None,
            run_ns: 0,
            began: client.pool.timer.clock.now(),
            deadline,
            is_extended: false,
        }
    }

    pub(super) fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Whether a slow function of this line has run since this update began.
    fn has_met_slow_function(&self) -> bool {
        self.line.last_slow_ns.load(SeqCst) > self.began.0
    }

    /// Waits for the turn, unless the update has it, or was called by a function of the same line.
    pub(super) async fn begin_attempt(&mut self) -> Result<Attempt> {
        if self.guard.is_none() && RUNNING.get() != Arc::as_ptr(&self.line).addr() {
            let guard =
                self.client.enter_queue(self.queue, Intent::Write, self.rank, self.deadline);
            self.rank = Some(guard.rank());
            match self.client.wait_for_turn(&guard, self.deadline).await {
                Ok(()) => self.guard = Some(guard),
                Err(_) if self.has_met_slow_function() => {}
                Err(expired) => return Err(expired),
            }
        }
        let ended_before = self.line.attempts_ended.load(SeqCst);
        self.line.attempts_begun.fetch_add(1, SeqCst);
        Ok(Attempt { line: Arc::clone(&self.line), ended_before })
    }

    /// Runs the function of a blocking update. Meanwhile, the timer can pass the turn on.
    pub(super) fn run_blocking<T>(&mut self, function: impl FnOnce() -> T) -> T {
        let (timer, line) = (&self.client.pool.timer, &self.line);
        let (began, ended_before) = (timer.clock.now(), line.attempts_ended.load(SeqCst));
        let expected_ns = self.run_ns.max(line.run_ns_max.load(SeqCst));
        let lapsing = Arc::new(LapsingTurn {
            guard: Mutex::new(self.guard.take()),
            line: Arc::clone(line),
            slow_at: began.after_nanos(SLOW_RUN_NS),
            until: began.after_nanos(SLOW_RUN_NS.max(2 * expected_ns)),
        });
        timer.tick_until_idle(Arc::<LapsingTurn>::downgrade(&lapsing));
        let _outer = OuterLine(RUNNING.replace(Arc::as_ptr(line).addr()));
        let result = function();
        self.guard = lock(&lapsing.guard).take();
        let run_ns = timer.clock.now().nanos_since(began);
        self.run_ns = if run_ns < SLOW_RUN_NS { 0 } else { run_ns };
        if self.run_ns > 0 {
            line.last_slow_ns.fetch_max(began.after_nanos(run_ns).0, SeqCst);
        }
        if line.attempts_ended.load(SeqCst) == ended_before {
            line.run_ns_max.store(self.run_ns.max(line.run_ns_max.load(SeqCst) / 2), SeqCst);
        }
        result
    }

    /// Ends an attempt that had a conflict. If strict turns could have prevented it, the deadline moves once to allow
    /// another attempt.
    pub(super) fn note_conflict(&mut self, attempt: Attempt) {
        let has_overlapped = self.line.attempts_begun.load(SeqCst) - attempt.ended_before > 1;
        let needed = self.client.pool.timer.clock.now().after_nanos(SLOW_RUN_NS + 2 * self.run_ns);
        if has_overlapped
            && self.has_met_slow_function()
            && needed > self.deadline
            && !self.is_extended
        {
            // The guard holds others back only until the old deadline.
            (self.deadline, self.is_extended, self.guard) = (needed, true, None);
        }
    }
}

/// Restores [`RUNNING`], also after a panic.
struct OuterLine(usize);

impl Drop for OuterLine {
    fn drop(&mut self) {
        RUNNING.set(self.0);
    }
}

/// A turn that the timer passes on at `until`.
struct LapsingTurn {
    guard: Mutex<Option<OrderGuard>>,
    line: Arc<Line>,
    slow_at: Instant,
    until: Instant,
}

impl Ticked for LapsingTurn {
    fn tick(&self, now: Instant) -> bool {
        if now >= self.slow_at {
            self.line.last_slow_ns.fetch_max(now.0, SeqCst);
        }
        if now >= self.until {
            // Under the lock, so that the update has left the queue before it enters again.
            *lock(&self.guard) = None;
        }
        now < self.until
    }
}
