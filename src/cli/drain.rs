//! `annulus drain`: checks that a node can be stopped, announces its downtime, stops it and waits for its exit.
//!
//! Invariant: of two drains that together would break a quorum, at most one proceeds, provided that the nodes which
//! receive them are connected. Each drain announces its node to all nodes and only then makes its last check, so at
//! least one of them sees the other. That drain withdraws its announcement, as does every drain that fails before the
//! node can have begun to stop.

use std::io::{ErrorKind, Read as _};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs as _};
use std::time::{Duration, Instant};

use annulus_node::commands::{AdminRequest, ClusterStatus, NodeState};
use annulus_node::metadata::member_commands::{Drain, MemberArgs};
use annulus_node::units::Span;
use serde_json::{Value, json};

use crate::cli::admin::print_json;
use crate::cli::arguments::{DrainArguments, Server};
use crate::cli::output::print_notice;
use crate::cli::wait::pause;
use crate::cli::{Exit, Failure, Outcome, remote};

/// Attempts after a conflict with another drain, or while a node is slow to report its status.
const ATTEMPTS_MAX: u32 = 3;
/// The pause before another attempt is a multiple of this, which differs between nodes.
const BACKOFF: Duration = Duration::from_millis(150);
/// A node stops within 10 s, unless its disk hangs.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const RECONNECT_PAUSE: Duration = Duration::from_millis(10);

pub(super) fn run(arguments: DrainArguments) -> Outcome {
    let DrainArguments { node, time, keep_running, force, check, cancel, server } = arguments;
    if cancel {
        let reply = withdraw(&server, node)?;
        return report(&server, &reply, &format!("node {node} is no longer drained"));
    }
    let Some(time) = time.filter(|_| !check) else { return report_safety(&server, node) };
    let check: Check = if force { |_, _| None } else { stop_blocker };
    let Announced { status, reply, was_drained } = announce(&server, node, time, check)?;
    if keep_running {
        let done = format!("node {node} will not be replaced for {time}; you can stop it now");
        return report(&server, &reply, &done);
    }
    let watched = exit_address(&status, node);
    // The ports of a frozen process still accept connections.
    if watched.is_none()
        && status.nodes.iter().any(|row| row.id == node && row.state() == NodeState::Down)
    {
        let done = format!("node {node} is already down; it will not be replaced for {time}");
        return report(&server, &reply, &done);
    }
    let stop = AdminRequest::MembersStop(MemberArgs { node });
    let reply = remote::command(&server, &stop).map_err(|failure| {
        let may_stop = failure.exit == Exit::MayBeApplied;
        let outcome = match may_stop || was_drained || withdraw(&server, node).is_err() {
            true => format!(
                "It will not be replaced for {time}, unless you run `annulus drain {node} --cancel`"
            ),
            false => {
                "The announcement was withdrawn; use --keep-running to announce the downtime alone"
                    .to_owned()
            }
        };
        Failure {
            message: format!("cannot stop node {node}: {}. {outcome}", failure.message),
            ..failure
        }
    })?;
    let progress = match watched {
        Some(address) if wait_for_exit(address) => "has stopped",
        Some(_) => {
            let what = format!(
                "node {node} is stopping, but has not exited after 30 s; check its log. If a drive is stalled, the \
                 process exits only once you thaw or detach that drive"
            );
            return Err(Failure::negative(what).after_change());
        }
        None => "is stopping, but this host cannot reach it to wait for its exit",
    };
    report(&server, &reply, &format!("node {node} {progress}; it will not be replaced for {time}"))
}

fn status(server: &Server) -> Result<ClusterStatus, Failure> {
    remote::command(server, &AdminRequest::Status)
}

fn report(server: &Server, reply: &Value, done: &str) -> Outcome {
    print_notice(done);
    match server.json {
        true => print_json(reply).map_err(Failure::after_change),
        false => Ok(Exit::Success),
    }
}

/// `--check`.
fn report_safety(server: &Server, node: u32) -> Outcome {
    let status = status(server)?;
    if status.nodes.iter().all(|row| row.id != node) {
        let what = format!("node {node} is not a member; `annulus status` lists the members");
        return Err(Failure::negative(what));
    }
    let blocker = stop_blocker(&status, node);
    if server.json {
        print_json(&json!({ "node": node, "safe_to_stop": blocker.is_none(), "reason": blocker }))?;
    }
    match blocker {
        Some(blocker) => {
            Err(Failure::negative(format!("node {node} is not safe to stop: {blocker}")))
        }
        None => {
            print_notice(&format!("node {node} is safe to stop"));
            Ok(Exit::Success)
        }
    }
}

/// Returns why a node must not be stopped now, if so.
pub(super) type Check = fn(&ClusterStatus, u32) -> Option<String>;

/// An announcement that has passed its check.
pub(super) struct Announced {
    /// The status after the announcement.
    status: ClusterStatus,
    reply: Value,
    /// Whether it has replaced an earlier one.
    was_drained: bool,
}

/// Announces the downtime of a node, unless `check` objects before or afterwards.
pub(super) fn announce(
    server: &Server,
    node: u32,
    time: Span,
    check: Check,
) -> Result<Announced, Failure> {
    let drain = Drain { node, for_ms: u64::try_from(time.0.as_millis()).unwrap_or(u64::MAX) };
    let mut attempts = 0;
    loop {
        attempts += 1;
        let before = status(server)?;
        let (blocker, may_pass) = match check(&before, node) {
            // The obstacle of a later attempt may be a drain that is about to be withdrawn.
            Some(blocker) => (
                blocker,
                attempts > 1 || before.nodes.iter().any(|it| it.state() == NodeState::Slow),
            ),
            None => {
                let reply = remote::command(server, &AdminRequest::MembersDrain(drain))?;
                let was_drained = before.details.get(&node).is_some_and(|it| it.is_drained);
                let objection = match status(server).map(|after| (check(&after, node), after)) {
                    Ok((None, status)) => return Ok(Announced { status, reply, was_drained }),
                    Ok((Some(blocker), _)) => Ok(blocker),
                    Err(failure) => Err(failure),
                };
                if !was_drained {
                    withdraw(server, node).map_err(Failure::after_change)?;
                }
                (objection?, true)
            }
        };
        if !may_pass || attempts == ATTEMPTS_MAX {
            return Err(Failure::negative(format!(
                "cannot drain node {node} without losing a quorum: {blocker}. If another node is \
                 down or drained, wait until it works again. Otherwise add a node or replicas, or use \
                 --force to accept that requests fail"
            )));
        }
        pause(BACKOFF * (1 + node % 7));
    }
}

/// Replaces the announcement with one that ends at once.
fn withdraw(server: &Server, node: u32) -> Result<Value, Failure> {
    remote::command(server, &AdminRequest::MembersDrain(Drain { node, for_ms: 1 }))
}

/// Why the node cannot be stopped safely. An earlier release does not report that, so all other nodes must be up.
pub(super) fn stop_blocker(status: &ClusterStatus, node: u32) -> Option<String> {
    if status.health.is_some() {
        return status.details.get(&node)?.stop_blocker.clone();
    }
    let other = status.nodes.iter().find(|row| row.id != node && row.state() != NodeState::Up)?;
    Some(format!("node {} is {}", other.id, other.state))
}

/// An address at which this host reaches the node. The peer port closes when the process exits, and the client port
/// slightly earlier.
fn exit_address(status: &ClusterStatus, node: u32) -> Option<SocketAddr> {
    let peer = status.details.get(&node).and_then(|it| it.peer_address.as_ref());
    let client = status.nodes.iter().find(|row| row.id == node)?.address.as_ref();
    let mut addresses =
        peer.into_iter().chain(client).flat_map(|it| it.to_socket_addrs()).flatten();
    addresses.find(|address| TcpStream::connect_timeout(address, CONNECT_TIMEOUT).is_ok())
}

/// Waits until the address no longer accepts connections. Returns whether that happened in time.
#[expect(clippy::disallowed_methods, reason = "a tool that waits for a node, not a shard")]
fn wait_for_exit(address: SocketAddr) -> bool {
    let began = Instant::now();
    while began.elapsed() < EXIT_TIMEOUT {
        match TcpStream::connect_timeout(&address, CONNECT_TIMEOUT) {
            // The read ends when the node closes the connection, at the latest when it exits.
            Ok(mut stream) => {
                let _ = stream.set_read_timeout(Some(CONNECT_TIMEOUT));
                let _ = stream.read(&mut [0]);
            }
            Err(error)
                if matches!(error.kind(), ErrorKind::TimedOut | ErrorKind::ConnectionReset) => {}
            Err(_) => return true,
        }
        pause(RECONNECT_PAUSE);
    }
    false
}
