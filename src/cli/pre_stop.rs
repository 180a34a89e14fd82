//! `annulus pre-stop`: the `preStop` hook of a Kubernetes pod. It prepares the local node for the SIGTERM that follows.
//!
//! | The StatefulSet | The hook |
//! | --- | --- |
//! | still includes the pod | waits while another node keeps this one from stopping safely, and announces the downtime |
//! | was scaled down | decommissions the node, and waits until it has handed over its partitions |
//! | was deleted or scaled to zero | returns at once |
//!
//! Invariant: a node is decommissioned only if the API server has reported the scale-down. Kubernetes stops the pod
//! even if the hook fails, so every obstacle is retried until `--wait` is over, unless the node is cut off.

pub(super) mod exit_lock;
mod stateful_set;

use std::time::{Duration, Instant};

use annulus_node::commands::{AdminRequest, ClusterStatus, NodeState};
use annulus_node::metadata::member_commands::MemberArgs;
use serde_json::Value;

use crate::cli::arguments::PreStopArguments;
use crate::cli::output::print_notice;
use crate::cli::pre_stop::stateful_set::{ApiError, Cause};
use crate::cli::wait::pause;
use crate::cli::{Exit, Failure, Outcome, drain, http, login, remote};

const PAUSE: Duration = Duration::from_millis(500);
/// How long the API server may fail before the stop is handled as a restart.
const API_WAIT: Duration = Duration::from_secs(30);
/// How long the node may reach no other node before the hook gives up.
const CUT_OFF_WAIT: Duration = Duration::from_secs(30);

#[expect(clippy::disallowed_methods, reason = "a tool that waits for a cluster, not a shard")]
pub(super) fn run(arguments: &PreStopArguments) -> Outcome {
    let Some(node) = login::node_of(&arguments.data_dir) else {
        print_notice("the node has not joined a cluster");
        return Ok(Exit::Success);
    };
    // Unlike the mounted file, the directory follows rotations of the cluster secret.
    login::use_for_process(login::operator_of(&arguments.data_dir, Vec::new())?);
    exit_lock::hold(&arguments.data_dir);
    let began = Instant::now();
    let mut last_contact = began;
    loop {
        let is_over = began.elapsed() >= arguments.wait.0;
        let prepared = match stateful_set::cause(&arguments.pod) {
            Ok(Cause::Shutdown) => return Ok(Exit::Success),
            Ok(Cause::Restart) => announce(arguments, node),
            Ok(Cause::ScaleDown { position }) => leave(arguments, node, position),
            Err(error) => {
                let what = format!("cannot read the StatefulSet to detect a scale-down: {error}");
                // Without its service account, the whole cluster is probably being deleted.
                let is_last = is_over || matches!(error, ApiError::Unauthorized);
                if is_last || began.elapsed() >= API_WAIT {
                    let announced = announce(arguments, node);
                    if announced.is_ok() || is_last {
                        return Err(Failure::negative(what));
                    }
                }
                Err(Failure::negative(what))
            }
        };
        if prepared.is_ok() || is_over || !is_listening(arguments) {
            return prepared;
        }
        if !is_cut_off(arguments, node) {
            last_contact = Instant::now();
        } else if last_contact.elapsed() >= CUT_OFF_WAIT {
            let what =
                format!("node {node} reaches no other node, so it stops without preparation");
            return Err(Failure::negative(what));
        }
        pause(PAUSE);
    }
}

/// Whether the node's process has its client port open.
fn is_listening(arguments: &PreStopArguments) -> bool {
    let addresses = remote::addresses(&arguments.server.addr).unwrap_or_default();
    addresses.iter().any(|address| http::connect(address, remote::TIMEOUT_LONG).is_ok())
}

/// Announces the downtime, unless waiting could keep a quorum that the stop would break.
fn announce(arguments: &PreStopArguments, node: u32) -> Outcome {
    drain::announce(&arguments.server, node, arguments.time, temporary_blocker)?;
    print_notice(&format!("node {node} will not be replaced for {}", arguments.time));
    Ok(Exit::Success)
}

/// Why the node cannot be stopped safely yet. If the cluster is settled and all nodes work, a quorum that the stop would
/// break is one that always needs this node, as in a namespace with one replica.
fn temporary_blocker(status: &ClusterStatus, node: u32) -> Option<String> {
    let is_at_its_best = status.is_settled()
        && status.health.as_ref().is_some_and(|health| health.are_all_nodes_working())
        && status.nodes.iter().all(|row| row.id == node || status.state_of(row) == "up");
    drain::stop_blocker(status, node).filter(|_| !is_at_its_best)
}

/// Decommissions the node. It closes its ports when that is complete, and exits after this process.
fn leave(arguments: &PreStopArguments, node: u32, position: Option<u64>) -> Outcome {
    let server = &arguments.server;
    let status: ClusterStatus = remote::command(server, &AdminRequest::Status)?;
    let membership = status.details.get(&node).and_then(|it| it.membership.as_ref());
    let replicas = membership.map_or(0, |it| u64::from(it.replicas_max));
    // The cluster refuses to shrink below its replicas, so the first pods must not use up the permitted removals.
    if position.is_some_and(|position| position < replicas) {
        wait_for_handovers(arguments, status, replicas)?;
        print_notice(&format!(
            "node {node} remains a member, because a namespace has {replicas} replicas"
        ));
        return announce(arguments, node);
    }
    if status.nodes.iter().any(|row| row.id == node && row.state() != NodeState::Leaving) {
        remote::command::<Value>(server, &AdminRequest::MembersLeave(MemberArgs { node }))?;
    }
    // A stop during the move would leave a dead member, so only the pod's grace period limits this wait.
    while is_listening(arguments) {
        pause(PAUSE);
    }
    if !login::has_handed_over(&arguments.data_dir, node) {
        return Err(Failure::negative(format!(
            "node {node} has exited before it had handed over its data; keep its volume, and scale up again to \
             complete the move"
        )));
    }
    print_notice(&format!("node {node} has handed over its data and exited"));
    Ok(Exit::Success)
}

/// Keeps a node that remains a member running while the pods after it hand over their data, which they cannot do without
/// it. Fails if one of them has not begun to leave yet.
fn wait_for_handovers(
    arguments: &PreStopArguments,
    mut status: ClusterStatus,
    replicas: u64,
) -> Result<(), Failure> {
    while status.nodes.iter().any(|row| row.state() == NodeState::Leaving) {
        pause(PAUSE);
        status = remote::command(&arguments.server, &AdminRequest::Status)?;
    }
    match running_nodes(&status) > replicas {
        true => Err(Failure::negative("other pods have not handed over their data yet")),
        false => Ok(()),
    }
}

fn running_nodes(status: &ClusterStatus) -> u64 {
    status
        .nodes
        .iter()
        .filter(|row| !matches!(row.state(), NodeState::Down | NodeState::Replaced))
        .count() as u64
}

/// Whether the node reaches no other node. Its stop then takes no quorum away.
fn is_cut_off(arguments: &PreStopArguments, node: u32) -> bool {
    remote::command::<ClusterStatus>(&arguments.server, &AdminRequest::Status).is_ok_and(|status| {
        status.nodes.iter().all(|row| {
            row.id == node || matches!(row.state(), NodeState::Down | NodeState::Unreachable)
        })
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Two nodes, which both hold a namespace with one replica.
    fn status(second: &Value, reasons: &[&str]) -> ClusterStatus {
        let row = |id: u32| {
            json!({ "id": id, "dc": "", "rack": "", "state": "up", "weight": 100, "partitions": 8,
                "stop_blocker": "one replica" })
        };
        let mut nodes = [row(1), row(2)];
        nodes[1].as_object_mut().unwrap().extend(second.as_object().unwrap().clone());
        let health = json!({ "state": "healthy", "metadata_quorum": true, "namespaces": [], "reasons": reasons });
        serde_json::from_value(json!({ "cluster": "", "nodes": nodes, "health": health })).unwrap()
    }

    #[test]
    fn hook_waits_only_for_what_can_improve() {
        let waits = |second, reasons| temporary_blocker(&status(&second, reasons), 1).is_some();
        assert!(!waits(json!({}), &[]));
        assert!(waits(json!({ "drained": true }), &[]));
        assert!(waits(json!({ "state": "joining" }), &[]));
        assert!(waits(json!({}), &["node 2 has incomplete replicas"]));
    }
}
