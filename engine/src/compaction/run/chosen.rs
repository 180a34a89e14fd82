//! Steps that the shard chooses instead of the planner: to reclaim space, or for an operator.
//!
//! Invariant: such a step is checked and run against the table set for which it was made, like a
//! planned one, so it purges only what a planned step over the same range would purge.

use std::cell::Cell;
use std::rc::Rc;

use futures_util::future::try_join_all;

use super::{Compactor, Slice};
use crate::compaction::merge::{Retention, Step as Want};
use crate::compaction::output::{Ended, Outcome, Yielder, work_of};
use crate::compaction::overlap::Overlap;
use crate::compaction::plan::{PlanOptions, Step, step_from};
use crate::disk::Disk;
use crate::error::Result;
use crate::log::Lsn;
use crate::model::{NamespaceId, RecordRef, Token};
use crate::runtime::Runtime;
use crate::tables::layout::Layout;
use crate::tables::set::TableSet;

/// Bytes that [`Compactor::finds_garbage`] reads between two checks of the rate limit.
const PACED_BYTES: usize = 1 << 20;

/// Retention rules that count the records of a namespace which a merge has read.
struct Counting<'a> {
    rules: &'a dyn Retention,
    only: Option<NamespaceId>,
    read: Cell<u64>,
}

impl Counting<'_> {
    fn is_wanted(&self, record: &RecordRef<'_>) -> bool {
        self.only.is_none_or(|only| only == record.namespace)
    }
}

impl Retention for Counting<'_> {
    /// The merge calls this once for each record. Dropped records always count, because a truncated
    /// namespace had another ID.
    fn is_dropped(&self, record: &RecordRef<'_>) -> bool {
        let is_dropped = self.rules.is_dropped(record);
        self.read.set(self.read.get() + u64::from(is_dropped || self.is_wanted(record)));
        is_dropped
    }

    fn is_purgeable(&self, record: &RecordRef<'_>, released: Lsn) -> bool {
        self.rules.is_purgeable(record, released)
    }

    fn drops_expired_value(&self, record: &RecordRef<'_>) -> bool {
        self.rules.drops_expired_value(record)
    }
}

impl<D: Disk, R: Runtime> Compactor<D, R> {
    /// The step into the last level that begins at `start`, for tables of `1 / part` of the usual
    /// size.
    pub(crate) fn step_from(&self, layout: &Layout, start: Token, part: u64) -> Step {
        let table_size = (self.options.plan.table_size / part).max(1);
        step_from(layout, &PlanOptions { table_size, ..self.options.plan }, start)
    }

    /// Whether no input of the step has failed to be read recently.
    pub(crate) fn can_read(&self, step: &Step) -> bool {
        !self.avoid.borrow().forbids(step)
    }

    /// Bytes that a step may write before it frees any.
    pub(crate) fn room(&self) -> u64 {
        self.avoid.borrow().room
    }

    /// Runs a step of `set` that is expected to write `output` bytes. False on a stop, and if the
    /// step [awaits space](Compactor::awaits_space).
    ///
    /// # Errors
    /// As [`Compactor::step`].
    pub(crate) async fn rewrite(
        &self,
        set: Rc<TableSet<D::File>>,
        step: &Step,
        output: u64,
    ) -> Result<bool> {
        self.begin_step();
        let result = self.claim_and_run(set, step, output).await;
        self.end_step(matches!(result, Ok(true))).await;
        result
    }

    /// Reads the inputs of a step until it finds a record that the step would remove: one of the
    /// namespace `only`, if given. Writes nothing. `None` on a stop.
    ///
    /// # Errors
    /// Disk errors or damaged inputs, which are then avoided for a while.
    pub(crate) async fn finds_garbage(
        &self,
        set: &Rc<TableSet<D::File>>,
        step: &Step,
        only: Option<NamespaceId>,
    ) -> Result<Option<bool>> {
        let overlap = Overlap::default();
        match overlap.run(self.search(set, step, only, &overlap)).await {
            Ok(is_found) => Ok(Some(is_found)),
            Err(Ended::Stopped) => Ok(None),
            Err(Ended::Failed(error)) => {
                self.avoid_input(step, &error);
                Err(error)
            }
        }
    }

    async fn search(
        &self,
        set: &Rc<TableSet<D::File>>,
        step: &Step,
        only: Option<NamespaceId>,
        overlap: &Overlap,
    ) -> Outcome<bool> {
        let mut yielder = Yielder::new(self.runtime.clone(), Rc::clone(&self.stop));
        let mut merge = self.open_inputs(set, step, overlap);
        let counting = Counting { rules: &*self.retention, only, read: Cell::new(0) };
        let (mut kept, mut unpaced) = (0, 0);
        try_join_all(merge.sources_mut().iter_mut().map(Slice::refill)).await?;
        while counting.read.get() == kept {
            let work = match merge.poll(&counting) {
                Want::Ready => {
                    let record = merge.record();
                    let work = work_of(&record);
                    kept += u64::from(counting.is_wanted(&record) && !merge.drops_value());
                    merge.advance();
                    work
                }
                Want::Gone => 40,
                Want::Dry(index) => {
                    merge.sources_mut()[index].refill().await?;
                    0
                }
                Want::Finished => return Ok(false),
            };
            unpaced += work;
            if unpaced >= PACED_BYTES {
                let bytes = std::mem::take(&mut unpaced) as u64;
                let not_before = self.pace.borrow_mut().take(self.runtime.now(), bytes);
                yielder.take(Some(not_before)).await?;
            } else if yielder.is_due(work) {
                yielder.take(None).await?;
            }
        }
        Ok(true)
    }
}
