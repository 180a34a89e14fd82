//! A restored key without siblings has a value of the time that was restored.
//!
//! Invariant checked: the value's write began before the end of the window. The value is not older than any write that
//! a majority had on disk before the window, and still had at its end.

use std::ops::RangeInclusive;

use super::ledger::Ledger;
use super::versions::misses;
use crate::history::{History, Seen};

/// Returns the wrong ones of these keys and their restored values, each with a description.
pub(crate) fn check(
    history: &History,
    keys: &[(u32, Vec<Seen>)],
    window: &RangeInclusive<u64>,
) -> Vec<(u32, String)> {
    let (ledger, earliest, latest) = (Ledger::of(history), *window.start(), *window.end());
    let check_key = |key: u32, found: Option<&Seen>| {
        let writes = ledger.of_key(key);
        if let Some(seen) = found
            && history.put_of(seen.value).is_none_or(|put| put.invoked > latest)
        {
            return Some(format!("{seen:?} was written after {latest} ns"));
        }
        let required = writes.iter().filter(|write| {
            let copies = write.survival.during(0, latest).total;
            write.acked.is_some_and(|acked| acked < earliest)
                && write
                    .receipt
                    .is_some_and(|it| it.durable.min(copies) > history.rules.replicas / 2)
        });
        let floor = required.max_by_key(|write| write.version)?;
        let what = misses(history, writes, latest, found, floor)?;
        Some(format!("{what}, which was acknowledged before {earliest} ns"))
    };
    keys.iter().filter_map(|(key, values)| Some((*key, check_key(*key, values.first())?))).collect()
}
