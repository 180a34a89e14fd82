//! Waits until a decommissioned node has left, and checks that it handed over its partitions.
//!
//! Before format version 4, the cluster does not record how a former member left. The outcome then follows from the
//! statuses during the wait.
//!
//! Invariant: a node that any status lists as removed by force never counts as handed over.

use std::cell::Cell;

use annulus_node::commands::{ClusterStatus, NodeState};

use crate::cli::Failure;
use crate::cli::arguments::Server;
use crate::cli::wait::wait_until;

/// A node that vanishes after it was down, with partitions, in this many consecutive statuses was probably removed by
/// force between two of them.
const DOWN_CHECKS_MIN: u32 = 3;

/// A node that is `up` in this many consecutive statuses is no longer leaving. The first status after the command may come
/// from a shard that has not applied the change.
const UP_CHECKS_MIN: u32 = 10;

const ADVICE: &str = "Writes that only this node had, such as its keys in namespaces with one replica, are missing \
    after a forced removal. Keep its disk: to export them, open it with `annulus serve --standalone`";

/// Returns when the node has handed over its partitions and left the cluster.
pub(super) fn wait(server: &Server, node: u32) -> Result<(), Failure> {
    let (handover, up_checks) = (Cell::new(Handover::Running { down_checks: 0 }), Cell::new(0));
    wait_until(server, |status| {
        handover.set(handover.get().after(status, node));
        let is_up = status.nodes.iter().any(|row| row.id == node && row.state() == NodeState::Up);
        up_checks.set(if is_up && status.is_settled() { up_checks.get() + 1 } else { 0 });
        !matches!(handover.get(), Handover::Running { .. }) || up_checks.get() >= UP_CHECKS_MIN
    })
    .map_err(Failure::after_change)?;
    match handover.get() {
        Handover::Finished => Ok(()),
        Handover::Running { .. } => Err(Failure::negative(format!(
            "the decommissioning of node {node} was cancelled; the node stays in the cluster"
        ))),
        Handover::Forced => Err(Failure::negative(format!(
            "cannot decommission node {node}: it was removed by force before its handover had finished. {ADVICE}"
        ))),
        Handover::Unconfirmed => Err(Failure::negative(format!(
            "cannot confirm that node {node} has handed over its data: it was down and still held partitions just \
             before it left the cluster, so it was probably removed by force. {ADVICE}"
        ))),
    }
}

/// What the statuses so far show of a leaving node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Handover {
    /// It is still a member. The latest `down_checks` statuses showed it down and holding partitions.
    Running { down_checks: u32 },
    /// It has left, with no sign of a forced removal.
    Finished,
    /// It was listed as removed by force.
    Forced,
    /// It has left, but see [`DOWN_CHECKS_MIN`].
    Unconfirmed,
}

impl Handover {
    fn after(self, status: &ClusterStatus, node: u32) -> Handover {
        let Handover::Running { down_checks } = self else { return self };
        // The row of a node that is down does not show its removal.
        let mut reported = status.details.values().filter_map(|it| it.membership.as_ref());
        if reported.any(|it| it.replaced.contains(&node) || it.forced_removals.contains(&node)) {
            return Handover::Forced;
        }
        match status.nodes.iter().find(|row| row.id == node) {
            Some(row) if row.state() == NodeState::Replaced => Handover::Forced,
            Some(row) if row.state() == NodeState::Down && row.partitions > 0 => {
                Handover::Running { down_checks: down_checks.saturating_add(1) }
            }
            Some(_) => Handover::Running { down_checks: 0 },
            None if down_checks >= DOWN_CHECKS_MIN => Handover::Unconfirmed,
            None => Handover::Finished,
        }
    }
}

#[cfg(test)]
mod tests {
    use annulus_node::commands::recovery::Membership;
    use serde_json::json;

    use super::*;

    /// A status with node 1, which lists `replaced`, and with node 6 unless its state is `gone`.
    fn status(state: &str, partitions: u32, replaced: &[u32]) -> ClusterStatus {
        let row = |id: u32, state: &str| {
            json!({
                "id": id, "dc": "", "rack": "", "state": state, "weight": 100, "partitions": partitions
            })
        };
        let mut membership = json!(Membership::default());
        membership["replaced"] = json!(replaced);
        let mut nodes = vec![row(1, "up")];
        nodes[0]["membership"] = membership;
        nodes.extend((state != "gone").then(|| row(6, state)));
        serde_json::from_value(json!({ "cluster": "", "nodes": nodes })).unwrap()
    }

    fn outcome(statuses: &[&ClusterStatus]) -> Handover {
        let start = Handover::Running { down_checks: 0 };
        statuses.iter().fold(start, |handover, status| handover.after(status, 6))
    }

    #[test]
    fn forced_removal_is_not_a_finished_handover() {
        let (down, gone) = (status("down", 9, &[]), status("gone", 0, &[]));
        assert_eq!(outcome(&[&status("down", 9, &[6]), &gone]), Handover::Forced);
        assert_eq!(outcome(&[&status("replaced", 9, &[]), &gone]), Handover::Forced);
        assert_eq!(outcome(&[&down, &down, &down, &gone]), Handover::Unconfirmed);
    }

    #[test]
    fn handover_finishes_despite_a_restart_or_an_early_exit() {
        let (down, gone) = (status("down", 9, &[]), status("gone", 0, &[]));
        let (leaving, exited) = (status("leaving", 9, &[5]), status("down", 0, &[]));
        assert_eq!(outcome(&[&down, &down, &down, &leaving, &gone]), Handover::Finished);
        assert_eq!(outcome(&[&leaving, &exited, &exited, &exited, &gone]), Handover::Finished);
    }
}
