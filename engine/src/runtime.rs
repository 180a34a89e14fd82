//! The `Runtime` interface: time and tasks of one shard.
//!
//! Production: `driver/executor.rs` (a glommio executor). Simulation: `sim/executor.rs`.
//! Everything here belongs to one thread; nothing is `Send`.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::rc::Rc;

use crate::model::{HostClocks, Instant, NodeClock, WallMicros};
use crate::timing::ShardTiming;

/// How urgent a task is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// A client waits for it: the log writer, point reads.
    Foreground,
    /// Flush, compaction, scrub: few shares, rate-limited.
    Background,
}

/// Time and tasks of one shard.
pub trait Runtime: Clone + 'static {
    /// The monotonic clock. Costs about 25 ns in production: read it once per loop iteration.
    fn now(&self) -> Instant;
    /// The wall clock: the node's if there is one, else the host's, which may jump.
    fn wall(&self) -> WallMicros;
    /// The host's clocks, without the node's corrections.
    fn host_clocks(&self) -> HostClocks;
    /// The clock shared by the node's shards; `None`: the host's wall clock, uncorrected.
    fn node_clock(&self) -> Option<&NodeClock>;
    /// The wall time for new timestamps: zero while the clock has not been compared with other
    /// nodes, so that timestamps only follow the last one.
    #[inline]
    fn stamping(&self, wall: WallMicros) -> WallMicros {
        match self.node_clock() {
            Some(clock) if !clock.is_known() => WallMicros(0),
            _ => wall,
        }
    }
    /// Waits until the monotonic clock has reached `deadline`.
    fn sleep_until(&self, deadline: Instant) -> impl Future<Output = ()> + 'static;
    /// Yields to other tasks of the shard.
    fn yield_now(&self) -> impl Future<Output = ()> + 'static;
    /// Starts a task on this shard. It must end by itself when its owner requests it.
    fn spawn(&self, class: Class, task: impl Future<Output = ()> + 'static);
    /// A seed for random choices; the same in each run of one simulation.
    fn seed(&self) -> u64;
    /// Where the thread's time is recorded, if it is.
    #[doc(hidden)]
    #[inline]
    fn timing(&self) -> Option<&Rc<ShardTiming>> {
        None
    }
}

/// Records the duration of a block read.
#[inline]
pub(crate) fn note_disk_read(runtime: &impl Runtime, nanos: u64) {
    if let Some(timing) = runtime.timing() {
        timing.disk_reads.borrow_mut().record(nanos, 1);
    }
}

/// Records the duration of a sync of the commit log.
#[inline]
pub(crate) fn note_log_sync(runtime: &impl Runtime, nanos: u64) {
    if let Some(timing) = runtime.timing() {
        timing.log_syncs.borrow_mut().record(nanos, 1);
    }
}

/// Runs `work`, and attributes its time to the task with this name.
#[inline]
#[doc(hidden)]
pub fn run_as<R: Runtime, T>(runtime: &R, task: &'static str, work: impl FnOnce() -> T) -> T {
    let began = runtime.timing().map(|timing| (timing, runtime.now()));
    let output = work();
    if let Some((timing, began)) = began {
        timing.stalls.note_task(task, began, runtime.now());
    }
    output
}

/// Attributes the time of each poll of `future` to the task with this name.
#[doc(hidden)]
pub fn named<R: Runtime, F: Future>(
    runtime: &R,
    task: &'static str,
    future: F,
) -> impl Future<Output = F::Output> + use<R, F> {
    let runtime = runtime.clone();
    async move {
        let mut future = pin!(future);
        poll_fn(|context| run_as(&runtime, task, || future.as_mut().poll(context))).await
    }
}
