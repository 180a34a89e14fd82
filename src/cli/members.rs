//! The options of `annulus decommission` and `annulus replace` that do more than remove a node. `admin.rs` removes it.
//!
//! Invariant: `replace --with` removes nothing before the new node is a member. A join cannot finish while a node is
//! down, so a node that had finished joining before the command is not the replacement.

use annulus_node::commands::{AdminRequest, ClusterStatus, NodeRow, NodeState};
use annulus_node::metadata::member_commands::MemberArgs;

use crate::cli::arguments::{DecommissionArguments, ReplaceArguments};
use crate::cli::output::print_error;
use crate::cli::wait::wait_until;
use crate::cli::{Exit, Outcome, admin, remote};

pub(super) fn decommission(
    DecommissionArguments { cancel, member }: DecommissionArguments,
) -> Outcome {
    if !cancel {
        return admin::decommission(member);
    }
    let node = member.node;
    let done = format!("node {node} stays in the cluster; its partitions move back");
    admin::change_cluster(&member.server, &AdminRequest::MembersStay(MemberArgs { node }), &done)?;
    Ok(Exit::Success)
}

pub(super) fn replace(ReplaceArguments { with, member }: ReplaceArguments) -> Outcome {
    if let Some(host) = with {
        let before: ClusterStatus = remote::command(&member.server, &AdminRequest::Status)?;
        let is_new =
            |row: &NodeRow| is_running_at(row, &host) && is_new(row, member.node, &before.nodes);
        if !before.nodes.iter().any(is_new) {
            print_error(&format!(
                "waiting until a new node joins at {host}. To let the existing nodes take over instead, omit --with"
            ));
        }
        wait_until(&member.server, |status| status.nodes.iter().any(is_new))?;
    }
    admin::replace(member)
}

/// Whether the node has joined in place of the node `lost`. `before` are the nodes when the command began.
fn is_new(row: &NodeRow, lost: u32, before: &[NodeRow]) -> bool {
    let state_before = |id| before.iter().find(|it| it.id == id).map(|it| it.state());
    match state_before(lost) {
        _ if row.id == lost => false,
        // The removal has begun earlier, so the join may have finished.
        None | Some(NodeState::Replaced) => row.id > lost,
        Some(_) => {
            row.state() == NodeState::Joining
                || state_before(row.id).is_none_or(|it| it == NodeState::Joining)
        }
    }
}

/// Whether the node takes partitions, and has this client address or host.
fn is_running_at(row: &NodeRow, host: &str) -> bool {
    let is_at =
        |address: &str| address == host || address.rsplit_once(':').is_some_and(|it| it.0 == host);
    matches!(row.state(), NodeState::Joining | NodeState::Up)
        && row.address.as_deref().is_some_and(is_at)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn row(id: u32, state: &str) -> NodeRow {
        let row = json!({ "id": id, "address": "db4:7301", "dc": "", "rack": "", "state": state, "weight": 100,
            "partitions": 0 });
        serde_json::from_value(row).unwrap()
    }

    #[test]
    fn established_node_on_the_host_is_not_the_replacement() {
        let before = [row(1, "up"), row(2, "down"), row(3, "up"), row(4, "joining")];
        let accepted = [1, 2, 3, 4, 5].map(|id| is_new(&row(id, "up"), 2, &before));
        assert_eq!(accepted, [false, false, false, true, true]);
        let after_removal = [row(1, "up"), row(4, "up")];
        assert_eq!([1, 4].map(|id| is_new(&row(id, "up"), 2, &after_removal)), [false, true]);
    }

    #[test]
    fn replacement_is_a_running_node_with_the_host_or_the_address() {
        let is_at = |state: &str, host: &str| is_running_at(&row(4, state), host);
        assert!(is_at("joining", "db4") && is_at("up", "db4:7301"));
        assert!(!is_at("down", "db4") && !is_at("up", "db") && !is_at("up", "db4:7311"));
    }
}
