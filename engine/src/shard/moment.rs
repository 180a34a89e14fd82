//! Replays the log of a snapshot without the writes after its moment (`tail.rs`).
//!
//! Invariant: no key state claims a write that was left out. A stored state omits what its partition's seen-set implies, and
//! a restore fills it from the final set. If that set covered a sibling that was left out, the state would replace the
//! sibling on the other replicas. Off every hot path.

use super::Memory;
use crate::log::{Control, Lsn, ReplayItem};
use crate::model::{Kind, Record, Timestamp};
use crate::replicas::Replicas;

/// Decides what a replay shows.
pub(super) struct MomentFilter {
    moment: Timestamp,
    /// The seen-sets that the shard really had. `None` until a key state is left out.
    actual: Option<Replicas>,
}

impl MomentFilter {
    pub(super) fn new(moment: Timestamp) -> MomentFilter {
        MomentFilter { moment, actual: None }
    }

    /// Applies the next item of the log. Returns whether it belongs to the state at the moment.
    pub(super) fn show(&mut self, memory: &mut Memory, lsn: Lsn, item: &ReplayItem<'_>) -> bool {
        let record = match item {
            ReplayItem::Record(record) => record,
            ReplayItem::Control(control) => {
                if let Some(actual) = &mut self.actual {
                    actual.control(control);
                }
                let is_shown = self.actual.is_none() || !matches!(control, Control::Seen { .. });
                if is_shown {
                    memory.show(lsn, item);
                }
                return is_shown;
            }
        };
        let is_late = record.timestamp > self.moment;
        if is_late && record.kind == Kind::Siblings && self.actual.is_none() {
            self.actual = Some(memory.replicas().clone());
        }
        // The state may omit writes that the shown seen-set lacks.
        let filled = self.actual.as_mut().filter(|it| it.is_current(record)).and_then(|actual| {
            actual.mark(actual.partition(record.token), record);
            actual.filled(record)
        });
        if !is_late {
            memory.follow_incarnation(record);
            memory.show(lsn, &ReplayItem::Record(filled.as_ref().map_or(*record, Record::as_ref)));
        }
        !is_late
    }
}
