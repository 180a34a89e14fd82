//! Consistency levels: a request succeeds only with as many nodes as its client required.
//!
//! Invariant checked: the counts in a reply reach the requested levels in some topology up to that time. The other
//! checkers hold a node to its counts, so a reply can raise their demands but cannot lower them.

use annulus_cluster::{NodeId, Topology};
use annulus_net::wire::fields::Level;

use super::Violation;
use crate::history::{Answer, History};

/// Returns all violations.
#[must_use]
pub fn check(history: &History) -> Vec<Violation> {
    let mut found = Vec::new();
    for (&id, request) in &history.requests {
        let event = &history.events[id];
        let (nodes, replicas) = match &event.answer {
            Answer::Values(reading) => (reading.answers, reading.primaries),
            Answer::Written(it) if history.rules.window_nanos == 0 => (it.durable, it.primary),
            Answer::Written(it) => (it.acks, it.primary),
            _ => continue,
        };
        let is_enough = |topology, layout| {
            let reaches = |count, level| usize::from(count) >= required(level, topology, layout);
            reaches(if request.is_strict { nodes.min(replicas) } else { nodes }, request.level)
                && reaches(replicas, request.primary)
        };
        // During a move, a write reports the lower counts of the two layouts.
        let is_met = history.placement.until(event.key, event.returned).any(|(it, partition)| {
            let other = it.other_replicas(partition).filter(|_| event.receipt().is_some());
            other.into_iter().chain([it.replicas(partition)]).any(|layout| is_enough(it, layout))
        });
        if !is_met {
            let what =
                format!("{nodes} nodes, {replicas} of them replicas, are too few for {request:?}");
            found.push(Violation { checker: "levels", key: event.key, event: Some(id), what });
        }
    }
    found
}

/// Follows the manual, and shares no arithmetic with the coordinator.
pub(crate) fn required(level: Level, topology: &Topology, replicas: &[NodeId]) -> usize {
    let local_majorities = || {
        let mut centres: Vec<_> =
            replicas.iter().map(|it| topology.node(*it).map(|it| &it.dc)).collect();
        centres.sort_unstable();
        centres.chunk_by(PartialEq::eq).map(|it| it.len() / 2 + 1).collect::<Vec<_>>().into_iter()
    };
    match level {
        Level::None => 0,
        Level::Default => 1,
        Level::Count(count) => count.into(),
        Level::Quorum | Level::Global => replicas.len() / 2 + 1,
        Level::All => replicas.len(),
        // The counts cover the coordinator's data centre, which a client does not know.
        Level::Local => local_majorities().min().unwrap_or(1),
        Level::Each => local_majorities().sum(),
    }
}
