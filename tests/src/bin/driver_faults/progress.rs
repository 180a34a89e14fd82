//! What each driver must achieve before a phase ends.
//!
//! Invariant: the goals count calls and not seconds, so a slow host only lengthens a phase. A driver that keeps using a
//! faulty node fails about every third call, and does not reach them in any time.

use std::collections::BTreeSet;

use annulus_tests::history::Answer;

use crate::cluster::NODE_COUNT;
use crate::command::{Command, Namespace};
use crate::reply::Exchange;
use crate::workload::COMMAND_NAMES;

/// The timeout of the calls that count. The others are meant to time out.
pub(crate) const TIMEOUT_MS: u64 = 2000;
/// Successes in a row, in the order in which the calls began.
pub(crate) const STREAK_MIN: usize = 60;
/// Calls that each driver may make in a phase, however long they take.
const CALLS_ALLOWED: usize = 1000;

/// The driver's exchanges that count, among those of the phase.
fn counted(phase: &[Exchange], driver: usize) -> Vec<&Exchange> {
    phase.iter().filter(|it| it.driver == driver && it.timeout_ms == Some(TIMEOUT_MS)).collect()
}

/// Whether the driver has made enough calls to reach its goals.
pub(crate) fn is_exhausted(phase: &[Exchange], driver: usize) -> bool {
    counted(phase, driver).len() >= CALLS_ALLOWED
}

/// Describes what is missing, unless the driver has a streak of successes that includes every command.
pub(crate) fn missing_streak(phase: &[Exchange], driver: usize) -> Option<String> {
    let calls = counted(phase, driver);
    let is_complete = |streak: &[&Exchange]| {
        let includes = |name: &&str| streak.iter().any(|it| it.command.name() == *name);
        streak.len() >= STREAK_MIN && COMMAND_NAMES.iter().all(includes)
    };
    if calls.split(|it| !it.is_success()).any(is_complete) {
        return None;
    }
    let failed: Vec<_> = calls.iter().filter(|it| !it.is_success()).collect();
    let examples: String = failed.iter().rev().take(8).map(|it| format!("\n  {it}")).collect();
    Some(format!(
        "has no {STREAK_MIN} successes in a row that include every command; {} of {} calls failed{examples}",
        failed.len(),
        calls.len(),
    ))
}

/// Describes what is missing, unless the driver uses every node. A version names the node that coordinated its write.
pub(crate) fn missing_node(phase: &[Exchange], driver: usize) -> Option<String> {
    let origin = |it: &Exchange| match (&it.command, &it.reply.entries.first()?.answer) {
        (Command::Write { .. }, Answer::Written(receipt)) if it.namespace == Namespace::Lww => {
            Some(receipt.version.dot.origin.0)
        }
        _ => None,
    };
    let origins: BTreeSet<u32> = counted(phase, driver).into_iter().filter_map(origin).collect();
    (origins.len() < NODE_COUNT.into())
        .then(|| format!("writes only through the nodes {origins:?}"))
}
