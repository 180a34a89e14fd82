//! Replays the log of a snapshot without the writes after its moment (`tail.rs`).
//!
//! Invariant: no key state claims a write that was left out. A stored state omits what its partition's seen-set implies, and
//! a restore fills it from the final set. If that set covered a sibling that was left out, the state would replace the
//! sibling on the other replicas. Off every hot path.

use std::collections::BTreeSet;

use super::Memory;
use crate::log::{Control, Lsn, ReplayItem};
use crate::model::{Kind, NamespaceId, Record, Timestamp};
use crate::replicas::Replicas;

/// Decides what a replay shows.
pub(super) struct MomentFilter {
    moment: Timestamp,
    /// The seen-sets that the shard really had. `None` until a key state is left out.
    actual: Option<Replicas>,
    /// The keys of those states. Overlapping tails repeat their earlier states, which must not be filled again.
    late_keys: BTreeSet<(NamespaceId, Vec<u8>)>,
}

impl MomentFilter {
    pub(super) fn new(moment: Timestamp) -> MomentFilter {
        MomentFilter { moment, actual: None, late_keys: BTreeSet::new() }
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
        let mut is_late = record.timestamp > self.moment;
        if record.kind == Kind::Siblings && (is_late || self.actual.is_some()) {
            self.actual.get_or_insert_with(|| memory.replicas().clone());
            let key = (record.namespace, record.key.to_vec());
            is_late |= self.late_keys.contains(&key);
            self.late_keys.extend(is_late.then_some(key));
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
