//! A compaction that an operator has requested: removes everything that may be removed, whatever it
//! costs.
//!
//! ```text
//! wait for purge floors -> flush -> for each token range: search for garbage, rewrite if found
//! ```
//! A range that cannot be rewritten is tried again as long as other ranges make progress, because
//! they may free the space that it needs.
//!
//! Invariant: it is reported as done only if every token was examined after the flush. The request
//! is not stored: it ends with the shard.

use super::Shard;
use super::garbage::{Counted, Survey};
use crate::disk::Disk;
use crate::log::Lsn;
use crate::model::{Instant, NamespaceId, Token, TokenRange};
use crate::runtime::Runtime;
use crate::tables::ranges::Ranges;

/// Time after a write in which the purge floor usually passes it, in microseconds.
const FLOOR_DELAY_US: u64 = 3_000_000;

/// The progress of a requested compaction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CompactionProgress {
    /// Whether it has not ended yet.
    pub is_running: bool,
    /// Why it has ended without doing everything.
    pub error: Option<String>,
    /// Bytes of tables to examine.
    pub total_bytes: u64,
    /// Bytes of them that are done.
    pub done_bytes: u64,
    /// Size of the tables and the log at the time of the request.
    pub before_bytes: u64,
    /// Their size now, or when the compaction ended.
    pub after_bytes: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// Begins at this time.
    Waiting(Instant),
    /// Waits until the records up to this one are in tables.
    Flushing(Lsn),
    /// Continues at this token.
    Rewriting(Token),
    Ended,
}

/// The latest request of a shard.
#[derive(Clone, Debug)]
pub(crate) struct RequestedCompaction {
    /// Distinguishes it from the request that it has replaced.
    number: u64,
    only: Option<NamespaceId>,
    stage: Stage,
    /// The flush up to this record has failed, and is retried while the ranges are rewritten.
    unflushed: Option<Lsn>,
    /// The tokens that are not done.
    left: Ranges,
    /// Whether a range was done in the current round of the ring.
    has_advanced: bool,
    /// Why a range was skipped in the current round.
    obstacle: Option<String>,
    progress: CompactionProgress,
}

/// What became of one range.
enum RangeOutcome {
    /// Rewritten, or without garbage. It had this many bytes.
    Done(u64),
    /// Left for the next round, for this reason.
    Skipped(String),
    /// To be tried again: other shards have claimed the disk space, or the shard is closing.
    Postponed,
}

impl<D: Disk, R: Runtime> Shard<D, R> {
    /// Starts a compaction of all token ranges that have something to remove, or of those in which the
    /// namespace `only` has. It begins no earlier than `not_before`. A request that is still running
    /// starts over, and then covers both requests.
    pub fn request_compaction(&self, only: Option<NamespaceId>, not_before: Instant) {
        let state = &*self.state;
        let newest = state.memory.borrow().newest_first().map(|it| it.max_timestamp()).max();
        let age_us = state.runtime.wall().0.saturating_sub(newest.unwrap_or_default().wall().0);
        let delay_us =
            if state.options.replicated { FLOOR_DELAY_US.saturating_sub(age_us) } else { 0 };
        let begin = not_before.max(state.runtime.now().after_nanos(delay_us * 1000));
        let before = state.requested.take();
        let running = before.as_ref().filter(|it| it.progress.is_running);
        let spare = state.log.stats().segments_free as u64 * state.options.log.segment_size;
        let progress = CompactionProgress {
            is_running: true,
            total_bytes: self.table_bytes(),
            before_bytes: running
                .map_or(self.stored_bytes() + spare, |it| it.progress.before_bytes),
            ..CompactionProgress::default()
        };
        state.requested.replace(Some(RequestedCompaction {
            number: before.as_ref().map_or(0, |it| it.number + 1),
            only: only.filter(|_| running.is_none_or(|it| it.only == only)),
            stage: Stage::Waiting(begin),
            unflushed: None,
            left: Ranges::default(),
            has_advanced: false,
            obstacle: None,
            progress,
        }));
        state.work.notify();
    }

    /// The progress of the latest request since the shard was opened, if there was one.
    #[must_use]
    pub fn compaction_progress(&self) -> Option<CompactionProgress> {
        let mut progress = self.state.requested.borrow().as_ref()?.progress.clone();
        if progress.is_running {
            progress.after_bytes = self.stored_bytes();
        }
        Some(progress)
    }

    pub(super) fn is_compaction_requested(&self) -> bool {
        self.state.requested.borrow().as_ref().is_some_and(|it| it.progress.is_running)
    }

    /// Does the next part of the requested compaction. Returns false if it must wait.
    pub(super) async fn continue_compaction(&self, survey: &mut Survey) -> bool {
        let state = &*self.state;
        let Some(mut request) = state.requested.borrow().clone() else { return false };
        match request.stage {
            Stage::Waiting(begin) if state.runtime.now() < begin => return false,
            Stage::Waiting(_) => {
                let visible = state.log.visible();
                state.memory.borrow_mut().seal_through(visible);
                request.stage = Stage::Flushing(visible);
            }
            Stage::Flushing(last) => {
                let is_flushed = state.tables.current().layout().released >= last;
                if !is_flushed && self.flush_obstacle().is_none() {
                    return false;
                }
                request.unflushed = (!is_flushed).then_some(last);
                request.left = Ranges::of(TokenRange::FULL);
                (request.progress.total_bytes, request.progress.done_bytes) =
                    (self.table_bytes(), 0);
                request.stage = Stage::Rewriting(Token(0));
                state.log.remove_free_segments();
            }
            Stage::Rewriting(cursor) => {
                let rest = TokenRange { first: cursor, last: Token::MAX };
                let start = request.left.within(&rest).next().map(|range| range.first);
                let mut next = None;
                if let Some(start) = start {
                    let (range, outcome) = self.compact_range(start, request.only, survey).await;
                    match outcome {
                        RangeOutcome::Postponed => return false,
                        RangeOutcome::Skipped(why) => request.obstacle = Some(why),
                        RangeOutcome::Done(bytes) => {
                            request.left.subtract(&range);
                            request.has_advanced = true;
                            let progress = &mut request.progress;
                            progress.done_bytes =
                                (progress.done_bytes + bytes).min(progress.total_bytes);
                        }
                    }
                    next = range.last.0.checked_add(1).map(Token);
                }
                match next {
                    Some(next) => request.stage = Stage::Rewriting(next),
                    None => {
                        survey.retain(&state.tables.current());
                        self.end_round(&mut request);
                    }
                }
            }
            Stage::Ended => return false,
        }
        let mut current = state.requested.borrow_mut();
        if current.as_ref().is_some_and(|it| it.number == request.number) {
            *current = Some(request);
        }
        true
    }

    /// At the end of the ring: begins another round, or ends the compaction.
    fn end_round(&self, request: &mut RequestedCompaction) {
        let (has_advanced, obstacle) =
            (std::mem::take(&mut request.has_advanced), request.obstacle.take());
        if has_advanced && !request.left.is_empty() {
            request.stage = Stage::Rewriting(Token(0));
            return;
        }
        let mut error = obstacle;
        if let Some(last) = request.unflushed {
            let is_flushed = self.state.tables.current().layout().released >= last;
            match self.flush_obstacle().filter(|_| !is_flushed) {
                Some(why) => error = Some(format!("cannot flush the memtable: {why}")),
                None => {
                    request.stage = Stage::Flushing(last);
                    return;
                }
            }
        }
        assert!(error.is_some() || request.left.is_empty(), "done means every token");
        self.state.log.remove_free_segments();
        let progress = &mut request.progress;
        if error.is_none() {
            progress.done_bytes = progress.total_bytes;
        }
        (progress.is_running, progress.error) = (false, error);
        progress.after_bytes = self.stored_bytes();
        request.stage = Stage::Ended;
    }

    /// Rewrites the range that begins at `start`, if that removes anything.
    async fn compact_range(
        &self,
        start: Token,
        only: Option<NamespaceId>,
        survey: &mut Survey,
    ) -> (TokenRange, RangeOutcome) {
        let compactor = &self.state.compactor;
        let set = self.state.tables.current();
        let (step, estimate) = self.step_that_fits(&set, start, survey, Counted::All).await;
        let outcome = async {
            if !compactor.can_read(&step) {
                let why = "a table cannot be read; run `annulus repair --scrub`, and try again";
                return Ok(RangeOutcome::Skipped(why.to_owned()));
            }
            match compactor.finds_garbage(&set, &step, only).await? {
                None => return Ok(RangeOutcome::Postponed),
                Some(false) => return Ok(RangeOutcome::Done(step.bytes)),
                Some(true) => {}
            }
            let (needed, room) = (estimate.written, compactor.room());
            if needed > room {
                return Ok(RangeOutcome::Skipped(format!(
                    "not enough disk space: a step must write {needed} bytes, and {room} are available; \
                     delete a snapshot or other files on this disk, and try again"
                )));
            }
            crate::Result::Ok(match compactor.rewrite(set, &step, needed).await? {
                true => RangeOutcome::Done(step.bytes),
                false => RangeOutcome::Postponed,
            })
        };
        let outcome = match outcome.await {
            Ok(outcome) => outcome,
            Err(error) => {
                self.note_failed_step(&error).await;
                RangeOutcome::Skipped(error.to_string())
            }
        };
        (step.range, outcome)
    }

    /// Why a flush cannot be expected to end, if there is a reason.
    fn flush_obstacle(&self) -> Option<String> {
        let state = &*self.state;
        let error = state.log.poisoned().or_else(|| state.background_error.borrow().clone());
        error.map(|error| error.to_string()).or_else(|| state.log.full())
    }

    /// Bytes of the tables, and of the log segments that are not about to be removed.
    fn stored_bytes(&self) -> u64 {
        let log = self.state.log.stats();
        let segments = (log.segments_live + log.segments_ready) as u64;
        self.table_bytes() + segments * self.state.options.log.segment_size
    }
}
