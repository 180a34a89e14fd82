//! The state of each shard, from which the main thread reports what takes too long.
//!
//! Invariant: a shard writes its own health, and nothing waits for it; values are as of its last update, and
//! consistent only one by one. A shard updates them at most ten times a second.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering};
use std::sync::{PoisonError, RwLock};

use annulus_engine::log::LogStats;
use annulus_engine::model::Instant;
use annulus_engine::shard::{BackgroundTask, Closing, ClosingStage};
use annulus_node::health::{Fault, Faults};
use annulus_node::internal::ShardObservation;
use annulus_node::metrics::{DiskLevel, RowCacheMetrics, TimingMetrics};

/// Shortest time between two updates, in nanoseconds.
pub(crate) const NOTE_NANOS: u64 = 100_000_000;

/// The phases of a shard, from start to end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub(crate) enum Phase {
    /// Its thread starts, or it opens its directory.
    Opening = 0,
    /// It serves.
    Serving,
    /// It finishes the requests it has.
    Draining,
    /// It has no requests of its own, and answers the other shards until they have none either.
    Drained,
    /// Its sockets are closed; background tasks end.
    StoppingTasks,
    /// The log is being closed.
    ClosingLog,
    /// The list of hot blocks is being written.
    SavingWarmList,
    /// Everything is durable; the kernel still has to complete the ring's operations.
    LeavingRing,
    /// Its thread has ended.
    Ended,
}

impl Phase {
    const ALL: [Phase; 9] = [
        Phase::Opening,
        Phase::Serving,
        Phase::Draining,
        Phase::Drained,
        Phase::StoppingTasks,
        Phase::ClosingLog,
        Phase::SavingWarmList,
        Phase::LeavingRing,
        Phase::Ended,
    ];
}

/// What a shard must finish before it is drained.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Load {
    pub(crate) sessions: usize,
    pub(crate) requests: usize,
    pub(crate) unsent_bytes: usize,
}

#[derive(Debug)]
pub(crate) struct ShardHealth {
    phase: AtomicU8,
    /// The shard's clock at its last update.
    turned: AtomicU64,
    sessions: AtomicUsize,
    requests: AtomicUsize,
    unsent_bytes: AtomicUsize,
    tasks: AtomicU8,
    log_pending_bytes: AtomicUsize,
    log_writes: AtomicUsize,
    log_unsynced: AtomicU64,
    ring_files: AtomicUsize,
    ring_sockets: AtomicUsize,
    /// The space level of its disk, a `DiskLevel`.
    disk_level: AtomicU8,
    /// The faults that it finds in its log and its data, as `Faults::bits`.
    faults: AtomicU64,
    /// 0 while no write of its log is in flight. Otherwise a number that changes when a write or sync completes.
    log_progress: AtomicU64,
    /// Whether its loop has not run for several seconds. The main thread sets this.
    is_stalled: AtomicBool,
    /// Whether it was logged that its loop does not run.
    is_stall_logged: AtomicBool,
    /// It can vote on its partitions in the topologies below this generation.
    votes_below: AtomicU64,
    pub(crate) table_bytes: AtomicU64,
    /// Updated with each snapshot of its metrics.
    pub(crate) row_cache: RowCacheMetrics,
    /// Likewise.
    timing: RwLock<TimingMetrics>,
}

impl ShardHealth {
    pub(crate) fn new() -> ShardHealth {
        ShardHealth {
            phase: AtomicU8::new(Phase::Opening as u8),
            turned: AtomicU64::new(0),
            sessions: AtomicUsize::new(0),
            requests: AtomicUsize::new(0),
            unsent_bytes: AtomicUsize::new(0),
            tasks: AtomicU8::new(0),
            log_pending_bytes: AtomicUsize::new(0),
            log_writes: AtomicUsize::new(0),
            log_unsynced: AtomicU64::new(0),
            ring_files: AtomicUsize::new(0),
            ring_sockets: AtomicUsize::new(0),
            disk_level: AtomicU8::new(0),
            faults: AtomicU64::new(0),
            log_progress: AtomicU64::new(0),
            is_stalled: AtomicBool::new(false),
            is_stall_logged: AtomicBool::new(false),
            votes_below: AtomicU64::new(0),
            table_bytes: AtomicU64::new(0),
            row_cache: RowCacheMetrics::default(),
            timing: RwLock::default(),
        }
    }

    /// Skips the update instead of waiting for a reader.
    pub(crate) fn publish_timing(&self, metrics: TimingMetrics) {
        if let Ok(mut published) = self.timing.try_write() {
            *published = metrics;
        }
    }

    pub(crate) fn add_timing_to(&self, sum: &mut TimingMetrics) {
        sum.merge(&self.timing.read().unwrap_or_else(PoisonError::into_inner));
    }

    pub(crate) fn phase(&self) -> Phase {
        Phase::ALL[usize::from(self.phase.load(Ordering::Acquire))]
    }

    pub(crate) fn set_phase(&self, phase: Phase) {
        self.phase.store(phase as u8, Ordering::Release);
    }

    /// Records that the shard's loop runs.
    pub(crate) fn note_turn(&self, now: Instant) {
        self.turned.store(now.0, Ordering::Relaxed);
    }

    /// The shard's clock at its last update.
    pub(crate) fn turned(&self) -> u64 {
        self.turned.load(Ordering::Relaxed)
    }

    /// Records the space level that the shard has measured.
    pub(crate) fn note_disk_level(&self, level: DiskLevel) {
        self.disk_level.store(level as u8, Ordering::Release);
    }

    pub(crate) fn disk_level(&self) -> u8 {
        self.disk_level.load(Ordering::Acquire)
    }

    pub(crate) fn note_faults(&self, faults: Faults) {
        self.faults.store(faults.bits(), Ordering::Relaxed);
    }

    pub(crate) fn faults(&self) -> Faults {
        Faults::from_bits(self.faults.load(Ordering::Relaxed))
    }

    pub(crate) fn note_can_vote(&self, generation: u32) {
        self.votes_below.store(u64::from(generation) + 1, Ordering::Relaxed);
    }

    pub(crate) fn observe(&self) -> ShardObservation {
        ShardObservation {
            faults: self.faults().with(Fault::ShardStalled, self.is_stalled()),
            disk_level: DiskLevel::of(self.disk_level()),
            votes_below: self.votes_below.load(Ordering::Relaxed),
        }
    }

    pub(crate) fn note_log(&self, log: &LogStats) {
        let progress = if log.writes_in_flight == 0 { 0 } else { 1 + log.batches + log.syncs };
        self.log_progress.store(progress, Ordering::Relaxed);
    }

    /// While a write of the log is in flight, a number that changes when a write or sync completes.
    pub(crate) fn pending_log_write(&self) -> Option<u64> {
        Some(self.log_progress.load(Ordering::Relaxed)).filter(|progress| *progress != 0)
    }

    pub(crate) fn set_stalled(&self, is_stalled: bool) {
        self.is_stalled.store(is_stalled, Ordering::Relaxed);
    }

    pub(crate) fn is_stalled(&self) -> bool {
        self.is_stalled.load(Ordering::Relaxed)
    }

    /// Records what the shard must still finish.
    pub(crate) fn note_load(&self, load: Load) {
        self.sessions.store(load.sessions, Ordering::Relaxed);
        self.requests.store(load.requests, Ordering::Relaxed);
        self.unsent_bytes.store(load.unsent_bytes, Ordering::Relaxed);
    }

    /// Records how far the shard is with closing.
    pub(crate) fn note_closing(&self, closing: Closing) {
        self.tasks.store(closing.tasks, Ordering::Relaxed);
        self.log_pending_bytes.store(closing.log_pending_bytes, Ordering::Relaxed);
        self.log_writes.store(closing.log_writes, Ordering::Relaxed);
        self.log_unsynced.store(closing.log_unsynced, Ordering::Relaxed);
        self.set_phase(match closing.stage {
            ClosingStage::Open | ClosingStage::Tasks => Phase::StoppingTasks,
            ClosingStage::WarmList => Phase::SavingWarmList,
            ClosingStage::Log => Phase::ClosingLog,
            ClosingStage::Closed => Phase::LeavingRing,
        });
    }

    /// Records the operations on files and sockets that the kernel has not completed.
    pub(crate) fn note_ring(&self, (files, sockets): (usize, usize)) {
        self.ring_files.store(files, Ordering::Relaxed);
        self.ring_sockets.store(sockets, Ordering::Relaxed);
    }

    /// Whether the shard has no request of its own, and will get none.
    pub(crate) fn is_drained(&self) -> bool {
        !matches!(self.phase(), Phase::Serving | Phase::Draining)
    }

    /// Whether the shard's loop should run when it is woken.
    pub(crate) fn takes_turns(&self) -> bool {
        (Phase::Serving..Phase::LeavingRing).contains(&self.phase())
    }

    /// Sets whether it was logged that the loop does not run; returns the previous value.
    pub(crate) fn set_stall_logged(&self, is_stall_logged: bool) -> bool {
        self.is_stall_logged.swap(is_stall_logged, Ordering::Relaxed)
    }
}

impl fmt::Display for ShardHealth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let of = |number: &AtomicUsize| number.load(Ordering::Relaxed);
        match self.phase() {
            Phase::Opening => f.write_str("opening"),
            Phase::Serving => f.write_str("serving"),
            Phase::Draining => write!(
                f,
                "draining: {} sessions, {} requests in flight, {} bytes unsent",
                of(&self.sessions),
                of(&self.requests),
                of(&self.unsent_bytes)
            ),
            Phase::Drained => {
                write!(
                    f,
                    "drained: waiting for the other shards, {} bytes unsent",
                    of(&self.unsent_bytes)
                )
            }
            Phase::StoppingTasks => {
                f.write_str("stopping background tasks:")?;
                let running = self.tasks.load(Ordering::Relaxed);
                let mut none = true;
                for task in BackgroundTask::ALL {
                    if running & task.bit() != 0 {
                        write!(f, " {}", task.name())?;
                        none = false;
                    }
                }
                if none { f.write_str(" all have ended") } else { Ok(()) }
            }
            Phase::SavingWarmList => f.write_str("saving the list of hot blocks"),
            Phase::ClosingLog => write!(
                f,
                "closing the log: {} bytes pending, {} writes in flight, {} records not synced",
                of(&self.log_pending_bytes),
                of(&self.log_writes),
                self.log_unsynced.load(Ordering::Relaxed)
            ),
            Phase::LeavingRing => write!(
                f,
                "closed: the kernel still has {} operations on files and {} on sockets",
                of(&self.ring_files),
                of(&self.ring_sockets)
            ),
            Phase::Ended => f.write_str("ended"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn phases_round_trip_and_report_their_wait_reason() {
        let health = ShardHealth::new();
        for phase in Phase::ALL {
            health.set_phase(phase);
            assert_eq!(health.phase(), phase);
            assert!(!health.to_string().is_empty());
        }
        health.set_phase(Phase::Draining);
        health.note_load(Load { sessions: 3, requests: 2, unsent_bytes: 17 });
        let line = health.to_string();
        assert_eq!(line, "draining: 3 sessions, 2 requests in flight, 17 bytes unsent");
    }

    #[test]
    fn closing_phase_reports_running_tasks_and_log_state() {
        let health = ShardHealth::new();
        let tasks = BackgroundTask::Flush.bit() | BackgroundTask::Watch.bit();
        health.note_closing(Closing { stage: ClosingStage::Tasks, tasks, ..Closing::default() });
        assert_eq!(health.to_string(), "stopping background tasks: flush watch");
        health.note_closing(Closing {
            stage: ClosingStage::Log,
            tasks: 0,
            log_pending_bytes: 9,
            log_writes: 1,
            log_unsynced: 4,
        });
        let line = health.to_string();
        assert!(line.ends_with("9 bytes pending, 1 writes in flight, 4 records not synced"));
    }

    #[test]
    fn only_serving_or_draining_shards_are_awaited() {
        let health = ShardHealth::new();
        let waited: Vec<Phase> = Phase::ALL
            .into_iter()
            .filter(|phase| {
                health.set_phase(*phase);
                !health.is_drained()
            })
            .collect();
        assert_eq!(waited, [Phase::Serving, Phase::Draining]);
    }
}
