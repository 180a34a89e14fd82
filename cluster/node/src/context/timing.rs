//! Records why the requests of a shard take their time.
//!
//! Invariant: this only observes. No decision of the shard depends on it.

use std::cell::RefCell;
use std::rc::Rc;

use annulus_engine::timing::{LongStep, ShardTiming};

use crate::metrics::TimingMetrics;

/// A stall of this length is logged, in nanoseconds. The log limits the rate of repeated warnings.
const WARNING_NANOS: u64 = 250_000_000;

/// The measurements of one shard.
pub(crate) struct Timings {
    shard: u32,
    pub(crate) thread: Rc<ShardTiming>,
    metrics: RefCell<TimingMetrics>,
}

impl Timings {
    pub(crate) fn new(shard: u32, thread: Rc<ShardTiming>) -> Timings {
        Timings { shard, thread, metrics: RefCell::default() }
    }

    /// Records what has happened since the last loop iteration.
    #[inline]
    pub(crate) fn begin_turn(&self) {
        self.thread.stalls.take_long_steps(|step| self.note_long_step(step));
    }

    #[cold]
    fn note_long_step(&self, step: LongStep) {
        let metrics = &mut *self.metrics.borrow_mut();
        if let Some(nanos) = step.cpu_nanos {
            metrics.step_cpu.entry(step.task).or_default().record(nanos, 1);
        }
        let Some(cause) = step.cause else { return };
        metrics.stalls[cause as usize].record(step.nanos, 1);
        if step.nanos >= WARNING_NANOS {
            let (shard, ms, cause) = (self.shard, step.nanos / 1_000_000, cause.name());
            tracing::warn!(shard, ms, cause, task = step.task, "a stall has delayed requests");
        }
    }

    /// The histograms since the start.
    pub(crate) fn metrics(&self) -> TimingMetrics {
        self.metrics.borrow().clone()
    }
}
