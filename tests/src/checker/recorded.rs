//! The losses in the schema are the real ones.
//!
//! Invariant checked: if damage has helped to lose a write that was on two disks, the schema records a loss that covers the
//! write. It records none for a range unless faults have struck two nodes there, a sole replica, or a drive whose loss
//! the operator has accepted.

use annulus_engine::model::TokenRange;

use super::Violation;
use super::as_of::missing;
use super::ledger::Ledger;
use super::siblings::Replacements;
use crate::history::{History, Mark, RecordedLoss};

/// Returns the reads that miss a write without a recorded loss, although all rebuilds had ended.
pub(super) fn check(history: &History) -> Vec<Violation> {
    if history.damage.is_empty() {
        return Vec::new();
    }
    let ledger = Ledger::of(history);
    let replacements = Replacements::of(history, &ledger);
    let mut found = Vec::new();
    for (id, event, reading) in history.readings() {
        let Some(converged) = history.converged_before(event.invoked) else { continue };
        let (writes, token) = (ledger.of_key(event.key), history.placement.tokens[&event.key]);
        let unrecorded = writes.iter().find_map(|write| {
            let receipt = write.receipt.filter(|it| it.durable >= 2)?;
            let covers = |loss: &RecordedLoss| {
                loss.range.contains(token) && loss.timestamp >= receipt.version.timestamp
            };
            write.survival.lost_to_damage_at.filter(|at| *at <= converged)?;
            let what = missing(history, &replacements, writes, event, reading, write)?;
            (!history.recorded_losses.iter().any(covers))
                .then(|| format!("{what}; damage lost event {}, and no loss is recorded", write.id))
        });
        found.extend(unrecorded.map(|what| Violation {
            checker: "losses",
            key: event.key,
            event: Some(id),
            what,
        }));
    }
    found
}

/// The nodes that have lost data of this range so far, by the injected faults. A node can appear more than once.
pub(crate) fn struck_nodes(history: &History, range: TokenRange) -> impl Iterator<Item = u32> {
    history.marks.iter().filter_map(move |mark| match *mark {
        Mark::Damaged { node, fault, .. } => {
            history.damage[fault].ranges.iter().any(|it| it.overlaps(&range)).then_some(node)
        }
        _ => mark.disks_gone().map(|(node, _)| node),
    })
}
