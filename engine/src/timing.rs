//! Measures where the time of a shard's thread goes. Nothing here affects what the shard does.
//!
//! Invariant: a runtime without a [`ShardTiming`], such as the simulated one, reads no additional clock.

mod histogram;
mod stalls;

use std::cell::RefCell;

pub use crate::timing::histogram::Histogram;
pub use crate::timing::stalls::{
    LongStep, STALL_NANOS, SchedulerDelays, StallCause, StallDetector, ThreadProbe, ThreadUsage,
    Wait,
};

/// The measurements of one shard's thread.
#[derive(Default)]
pub struct ShardTiming {
    /// Finds the times in which the shard did not look for requests.
    pub stalls: StallDetector,
    /// Reads of table blocks for requests.
    pub disk_reads: RefCell<Histogram>,
    /// Syncs and durable writes of the commit log.
    pub log_syncs: RefCell<Histogram>,
}
