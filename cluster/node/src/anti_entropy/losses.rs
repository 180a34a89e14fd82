//! Stores the losses that a shard has found in the schema.
//!
//! Invariant: a range counts as recorded only once this node has adopted a schema with its loss. Until then its replica
//! stays damaged or incomplete, so a restart finds the loss again.

use std::collections::BTreeMap;

use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, TokenRange};
use annulus_engine::runtime::Runtime;
use annulus_engine::tables::Ranges;

use crate::commands::change::MetadataChange;
use crate::context::Context;
use crate::membership::consensus::Registers;
use crate::metadata::namespaces::losses::{Loss, LossCause};
use crate::timeouts::RENEWAL_RETRY_NANOS;

/// The ranges whose loss is in the schema. Each cause has other consequences, so none stands for another.
#[derive(Clone, Debug, Default)]
pub(crate) struct Recorded(BTreeMap<LossCause, Ranges>);

impl Recorded {
    pub(crate) fn covers(&self, cause: LossCause, range: TokenRange) -> bool {
        self.0.get(&cause).is_some_and(|it| it.covers(&range))
    }

    pub(crate) fn within(&self, range: TokenRange) -> Recorded {
        Recorded(self.0.iter().map(|(cause, it)| (*cause, it.within(&range).collect())).collect())
    }
}

/// The losses of one service of a shard.
#[derive(Debug, Default)]
pub(crate) struct LossRecorder {
    /// At most one for each cause and state of acceptance.
    pending: Vec<Loss>,
    recorded: Recorded,
    next_attempt: Instant,
}

impl LossRecorder {
    /// `loss.epoch` is the present schema epoch.
    pub(crate) fn report(&mut self, loss: Loss) {
        let is_alike =
            |it: &&mut Loss| (it.cause, it.is_accepted) == (loss.cause, loss.is_accepted);
        match self.pending.iter_mut().find(is_alike) {
            Some(pending) if loss.ranges.iter().all(|it| pending.ranges.covers(&it)) => {}
            Some(pending) => pending.absorb(&loss),
            None => self.pending.push(loss),
        }
    }

    pub(crate) fn is_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    pub(crate) fn recorded(&self) -> &Recorded {
        &self.recorded
    }

    /// A further loss in this range is a new one.
    pub(crate) fn forget(&mut self, range: TokenRange) {
        self.recorded.0.values_mut().for_each(|it| it.subtract(&range));
    }

    /// Returns whether a loss has been recorded since the last call.
    #[inline]
    pub(crate) fn turn<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        registers: &mut Registers,
    ) -> bool {
        self.is_pending() && self.submit(cx, registers)
    }

    #[cold]
    fn submit<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        registers: &mut Registers,
    ) -> bool {
        let count = self.pending.len();
        for loss in self.pending.extract_if(.., |it| cx.schema.has_recorded(it)) {
            let recorded = self.recorded.0.entry(loss.cause).or_default();
            loss.ranges.iter().for_each(|range| recorded.add(range));
        }
        if cx.now >= self.next_attempt {
            self.next_attempt = cx.now.after_nanos(RENEWAL_RETRY_NANOS);
            for loss in &self.pending {
                tracing::error!(
                    cause = ?loss.cause,
                    nodes = ?loss.nodes.iter().map(|it| it.0).collect::<Vec<_>>(),
                    "acknowledged writes may be lost; recording the loss"
                );
                registers.submit(cx, MetadataChange::RecordLoss(loss.clone()));
            }
        }
        self.pending.len() < count
    }
}
