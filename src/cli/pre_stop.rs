//! `annulus pre-stop`: the `preStop` hook of a Kubernetes pod. It prepares the local node for the SIGTERM that follows.
//!
//! | The StatefulSet | The hook |
//! | --- | --- |
//! | still includes the pod | waits until the node can stop without breaking a quorum, and announces the downtime |
//! | was scaled down | decommissions the node, and waits until it has handed over its partitions |
//! | was deleted or scaled to zero | returns at once |
//!
//! Invariant: a node is decommissioned only if the API server has reported the scale-down. Kubernetes stops the pod
//! even if the hook fails, so every obstacle is retried until `--wait` is over, unless the node is cut off.

mod stateful_set;

use std::time::{Duration, Instant};

use annulus_node::commands::{AdminRequest, ClusterStatus};
use annulus_node::metadata::member_commands::MemberArgs;
use serde_json::Value;

use crate::cli::arguments::{DrainArguments, PreStopArguments};
use crate::cli::output::print_notice;
pub(crate) use crate::cli::pre_stop::stateful_set::PodName;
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
    let began = Instant::now();
    let mut last_contact = began;
    loop {
        let is_over = began.elapsed() >= arguments.wait.0;
        let prepared = match arguments.pod.cause() {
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

/// Announces the downtime, unless the cluster would lose a quorum without the node.
fn announce(arguments: &PreStopArguments, node: u32) -> Outcome {
    drain::run(DrainArguments {
        node,
        time: Some(arguments.time),
        keep_running: true,
        force: false,
        check: false,
        cancel: false,
        server: arguments.server.clone(),
    })
}

/// Decommissions the node. It exits when that is complete, which ends the container and this process.
fn leave(arguments: &PreStopArguments, node: u32, position: Option<u64>) -> Outcome {
    let server = &arguments.server;
    let status: ClusterStatus = remote::command(server, &AdminRequest::Status)?;
    let membership = status.details.get(&node).and_then(|it| it.membership.as_ref());
    let replicas = membership.map_or(0, |it| u64::from(it.replicas_max));
    // The cluster refuses to shrink below its replicas, so the first pods must not use up the permitted removals.
    if position.is_some_and(|position| position < replicas) {
        print_notice(&format!(
            "node {node} remains a member, because a namespace has {replicas} replicas"
        ));
        return announce(arguments, node);
    }
    if status.nodes.iter().any(|row| row.id == node && row.state != "leaving") {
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

/// Whether the node reaches no other node. Its stop then takes no quorum away.
fn is_cut_off(arguments: &PreStopArguments, node: u32) -> bool {
    remote::command::<ClusterStatus>(&arguments.server, &AdminRequest::Status).is_ok_and(|status| {
        status
            .nodes
            .iter()
            .all(|row| row.id == node || ["down", "unreachable"].contains(&row.state.as_str()))
    })
}
