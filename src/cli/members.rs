//! The options of `annulus decommission` and `annulus replace` that do more than remove a node. `admin.rs` removes it.
//!
//! Invariant: `replace --with` removes nothing before the new node is a member.

use annulus_node::commands::{AdminRequest, NodeRow};
use annulus_node::metadata::member_commands::MemberArgs;

use crate::cli::arguments::{DecommissionArguments, ReplaceArguments};
use crate::cli::output::print_notice;
use crate::cli::wait::wait_until;
use crate::cli::{Exit, Outcome, admin};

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
        print_notice(&format!("waiting until `annulus status` lists a new node at {host}"));
        let is_new = |row: &NodeRow| row.id != member.node && is_running_at(row, &host);
        wait_until(&member.server, |status| status.nodes.iter().any(is_new))?;
    }
    admin::replace(member)
}

/// Whether the node takes partitions, and has this client address or host.
fn is_running_at(row: &NodeRow, host: &str) -> bool {
    let is_at =
        |address: &str| address == host || address.rsplit_once(':').is_some_and(|it| it.0 == host);
    ["joining", "up"].contains(&row.state.as_str()) && row.address.as_deref().is_some_and(is_at)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn replacement_is_a_running_node_with_the_host_or_the_address() {
        let is_at = |state: &str, host: &str| {
            let row = json!({ "id": 4, "address": "db4:7301", "dc": "", "rack": "", "state": state, "weight": 100,
                "partitions": 0 });
            is_running_at(&serde_json::from_value(row).unwrap(), host)
        };
        assert!(is_at("joining", "db4") && is_at("up", "db4:7301"));
        assert!(!is_at("down", "db4") && !is_at("up", "db") && !is_at("up", "db4:7311"));
    }
}
