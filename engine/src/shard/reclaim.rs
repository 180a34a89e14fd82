//! Returns disk space that no further write would return: after deletes, drops and expiry.
//!
//! Every few seconds, if the planner has no step, a *pass* goes around the token ring, estimates what
//! a step over each range would free (`garbage.rs`), and runs the steps that are worth it.
//!
//! Invariant: a step runs only if it is expected to free a fixed share of what it reads, so the work
//! is in proportion to the gain. A pass causes at most one flush, and only for such a step.

use super::garbage::{Counted, Estimate, Survey};
use super::{Shard, SpaceLevel};
use crate::Result;
use crate::compaction::Step;
use crate::compaction::plan::room::SMALLER;
use crate::disk::Disk;
use crate::model::{Instant, Token};
use crate::runtime::Runtime;
use crate::tables::TableSet;

const NANOS_PER_SECOND: u64 = 1_000_000_000;
/// Pause between two passes. Simulations of long periods extend it.
const PASS_NANOS: u64 = 5 * NANOS_PER_SECOND;
/// Additional pause for each table: about 200 times what a pass without reads spends on it.
const PASS_NANOS_PER_TABLE: u64 = 2_000_000;
/// Ranges that a pass examines before the planner runs again.
const RANGES_AT_ONCE: usize = 64;
/// Shortest period over which the rate of writes is measured.
const WINDOW_NANOS: u64 = 2 * NANOS_PER_SECOND;
/// A shard is quiet up to these rates. Heartbeats and the like must not keep space from returning.
const QUIET_WRITES_PER_SECOND: u64 = 64;
const QUIET_BYTES_PER_SECOND: u64 = 256 << 10;
/// Time after which a quiet shard shrinks its log.
const LOG_QUIET_NANOS: u64 = 15 * NANOS_PER_SECOND;
/// Above this rate of reads from memtables, the log is not shrunk: its flush would send those reads to the disk.
const COLD_HITS_PER_SECOND: u64 = 1_000;
/// Longest wait for a flush. On a full disk, the flush may need the space that the pass frees.
const FLUSH_NANOS: u64 = 2 * NANOS_PER_SECOND;
/// A step must free this many bytes, or a sixteenth of a table if that is less.
const FREED_BYTES_MIN: u64 = 64 << 10;
/// While the disk has space to spare, overwritten values justify only a step that frees this multiple of what it
/// writes. The hand does the same at a ratio of 1.
const FREED_PER_WRITTEN: u64 = 2;

/// Which steps a pass runs.
#[derive(Clone, Copy, Debug)]
struct Goal {
    counted: Counted,
    /// A step may read this many bytes for each byte that it frees.
    cost_max: u64,
}

/// Under load, the planner removes deleted and expired records as part of its regular work.
const BUSY: Goal = Goal { counted: Counted::Dropped, cost_max: 2 };
const QUIET: Goal = Goal { counted: Counted::All, cost_max: 8 };
const SHORT_OF_SPACE: Goal = Goal { counted: Counted::All, cost_max: 40 };

/// The writes that a shard had accepted at one time, and the reads that its memtables had answered.
#[derive(Clone, Copy, Debug)]
struct Activity {
    at: Instant,
    writes: u64,
    bytes: u64,
    memory_hits: u64,
}

/// The state of reclamation, owned by the compaction task.
#[derive(Debug)]
pub(super) struct Reclaimer {
    pub(super) survey: Survey,
    /// When the next pass begins.
    pub(super) due: Instant,
    /// Where the current pass continues.
    cursor: Option<Token>,
    has_flushed: bool,
    activity: Activity,
    quiet_since: Option<Instant>,
    is_memory_hot: bool,
}

impl<D: Disk, R: Runtime> Shard<D, R> {
    pub(super) fn new_reclaimer(&self) -> Reclaimer {
        let activity = self.activity();
        Reclaimer {
            survey: Survey::default(),
            due: activity.at.after_nanos(PASS_NANOS),
            cursor: None,
            has_flushed: false,
            activity,
            quiet_since: None,
            is_memory_hot: false,
        }
    }

    fn activity(&self) -> Activity {
        let state = &*self.state;
        let writes = state.unsettled.borrow().count();
        let (bytes, memory_hits) = (state.log.stats().bytes, state.memory_hits.get());
        Activity { at: state.runtime.now(), writes, bytes, memory_hits }
    }

    /// Measures whether the shard is quiet.
    pub(super) fn observe_activity(&self, reclaimer: &mut Reclaimer) {
        let (before, now) = (reclaimer.activity, self.activity());
        let nanos = now.at.nanos_since(before.at);
        if nanos < WINDOW_NANOS {
            return;
        }
        let seconds = nanos.div_ceil(NANOS_PER_SECOND);
        let is_quiet = now.writes - before.writes <= QUIET_WRITES_PER_SECOND * seconds
            && now.bytes - before.bytes <= QUIET_BYTES_PER_SECOND * seconds;
        reclaimer.quiet_since = is_quiet.then(|| reclaimer.quiet_since.unwrap_or(before.at));
        reclaimer.is_memory_hot =
            now.memory_hits - before.memory_hits > COLD_HITS_PER_SECOND * seconds;
        reclaimer.activity = now;
    }

    /// Continues the pass, or begins one if it is due. Returns whether there may be more to do now.
    ///
    /// # Errors
    /// Those of a compaction step. The pass continues after the step's range.
    pub(super) async fn reclaim(&self, reclaimer: &mut Reclaimer) -> Result<bool> {
        let state = &*self.state;
        if reclaimer.cursor.is_none() && !self.begin_pass(reclaimer) {
            return Ok(false);
        }
        for _ in 0..RANGES_AT_ONCE {
            let (Some(start), Some(goal)) = (reclaimer.cursor, self.goal(reclaimer)) else {
                self.move_cursor(reclaimer, Token::MAX);
                return Ok(false);
            };
            if state.stop.get() {
                return Ok(false);
            }
            let set = state.tables.current();
            let (step, estimate) =
                self.step_that_fits(&set, start, &mut reclaimer.survey, goal.counted).await;
            let least = FREED_BYTES_MIN.min(state.options.compaction.table_size / 16);
            let tolerated =
                if state.compactor.targets().is_roomy { estimate.overwritten } else { 0 };
            let is_worthwhile = |freed: u64| {
                let is_cheap = freed / FREED_PER_WRITTEN >= step.bytes.saturating_sub(freed);
                freed >= least.max(1)
                    && (is_cheap || (freed - tolerated).saturating_mul(goal.cost_max) >= step.bytes)
                    && state.compactor.can_read(&step)
            };
            if estimate.freed_after_flush > estimate.freed
                && is_worthwhile(estimate.freed_after_flush)
                && !std::mem::replace(&mut reclaimer.has_flushed, true)
            {
                drop(set);
                self.seal_log();
                self.wait_for_flush(FLUSH_NANOS).await;
                return Ok(true);
            }
            self.move_cursor(reclaimer, step.range.last);
            if is_worthwhile(estimate.freed) && estimate.written <= state.compactor.room() {
                let result = state.compactor.rewrite(set, &step, estimate.written).await;
                if state.compactor.awaits_space() {
                    reclaimer.cursor = Some(start);
                }
                return result;
            }
            state.runtime.yield_now().await;
        }
        Ok(true)
    }

    /// Begins a pass if one is due.
    fn begin_pass(&self, reclaimer: &mut Reclaimer) -> bool {
        let now = self.state.runtime.now();
        if now < reclaimer.due {
            return false;
        }
        let is_quiet = |since: Instant| now.nanos_since(since) >= LOG_QUIET_NANOS;
        if reclaimer.quiet_since.is_some_and(is_quiet) && !reclaimer.is_memory_hot {
            self.shrink_log();
        }
        reclaimer.survey.retain(&self.state.tables.current());
        (reclaimer.cursor, reclaimer.has_flushed) = (Some(Token(0)), false);
        true
    }

    /// Continues the pass after this token, or ends it at the end of the ring.
    fn move_cursor(&self, reclaimer: &mut Reclaimer, last: Token) {
        let state = &*self.state;
        reclaimer.cursor = last.0.checked_add(1).map(Token);
        if reclaimer.cursor.is_none() {
            let set = state.tables.current();
            let tables = (set.upper().len() + set.last().len()) as u64;
            let pause = state.watch_nanos.get().max(PASS_NANOS);
            reclaimer.due = state.runtime.now().after_nanos(pause + tables * PASS_NANOS_PER_TABLE);
        }
    }

    /// Which steps to run at present, if any.
    fn goal(&self, reclaimer: &Reclaimer) -> Option<Goal> {
        match (self.state.space.level(), reclaimer.quiet_since) {
            (SpaceLevel::RefuseData | SpaceLevel::Reserve, _) | (SpaceLevel::Pace, Some(_)) => {
                Some(SHORT_OF_SPACE)
            }
            (SpaceLevel::Normal, Some(_)) => Some(QUIET),
            (SpaceLevel::Normal | SpaceLevel::Pace, None) => {
                self.state.keep.has_dropped_namespaces().then_some(BUSY)
            }
        }
    }

    /// The widest step from `start` whose output fits on the disk, or else the narrowest one.
    pub(super) async fn step_that_fits(
        &self,
        set: &TableSet<D::File>,
        start: Token,
        survey: &mut Survey,
        counted: Counted,
    ) -> (Step, Estimate) {
        let compactor = &self.state.compactor;
        let mut parts = SMALLER.into_iter().peekable();
        loop {
            let step = compactor.step_from(set.layout(), start, parts.next().unwrap_or(1));
            assert!(step.range.contains(start), "each step advances a pass");
            let now = compactor.expiry_horizon();
            let estimate = survey.estimate(set, &step, &self.state.keep, now, counted).await;
            compactor.count_sampled(std::mem::take(&mut survey.uncounted_bytes));
            if estimate.written <= compactor.room() || parts.peek().is_none() {
                return (step, estimate);
            }
        }
    }
}
