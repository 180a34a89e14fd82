//! The first start of a node with `cluster-secret-file`. All nodes have the same options and start in any order.
//!
//! A node with an empty directory waits until it can join a node in `join`, as `operator`. The node that is listed
//! first creates the cluster instead, once every other listed node has confirmed that it has no data either.
//!
//! An entry of `join` that is the parent domain of the first entry, such as a headless Service of Kubernetes, stands for
//! all nodes that it resolves to.
//!
//! Invariant: a node that does not reply is assumed to have data. So the loss of the first node's disk never creates a
//! second cluster, however long the other nodes are unreachable. Runs before any shard serves.

mod confirmation;
pub(crate) mod recycle;

use std::io;
use std::net::{TcpListener, ToSocketAddrs as _, UdpSocket};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use annulus_net::client::{Access, BlockingClient, ClientOptions};
use annulus_node::metadata::members::Members;
use annulus_node::metadata::secret::ClusterSecret;

use crate::error::NodeError;
use crate::node::{Node, State};
use crate::pause::pause;
use crate::start::initial::Begun;
use crate::start::join;
use crate::start::unattended::confirmation::{Confirmer, Contact};
use annulus_config::cluster_secret;

/// Pause between two attempts.
const PAUSE: Duration = Duration::from_millis(500);
/// An unchanged reason for waiting is logged again after this many attempts.
const LOG_INTERVAL_ATTEMPTS: u32 = 60;
/// Attempts for which a DNS record that leads to another host counts as outdated.
const OUTDATED_RECORD_ATTEMPTS: u32 = 60;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// How a node with an empty directory begins.
pub(crate) enum Start {
    /// It creates a cluster with this secret.
    Create(ClusterSecret),
    Joined(Box<Begun>),
}

/// The result of one attempt.
enum Attempt {
    Done(Start),
    /// The reason, for the log.
    Wait(String),
}

/// Whether this node may create the cluster although it has `join`.
pub(crate) fn is_first(node: &Node) -> bool {
    node.settings.cluster_secret_file().is_some()
        && join::contacts(node).first() == Some(&node.client_address())
}

/// Waits until this node has joined the cluster, or may create it. `listener` is the client port, which no shard uses
/// yet.
pub(crate) fn start(
    node: &Node,
    file: &Path,
    listener: Option<&TcpListener>,
    disk_free: u64,
) -> Result<Start, NodeError> {
    let (config, contacts) = (node.config(), join::contacts(node));
    let Some(first) = contacts.first() else {
        return Ok(Start::Create(cluster_secret::read(file)?));
    };
    if Members::names(&config.join, node.peer_address(), config.advertise.as_deref()) {
        return Err(NodeError::SecretWithPeerList);
    }
    let confirmer = Confirmer::new(file, node.client_address(), first);
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        if let Some(listener) = listener {
            scope.spawn(|| confirmer.serve(listener, &is_done));
        }
        let start = wait(node, |number| attempt(node, file, &confirmer, disk_free, number));
        is_done.store(true, Ordering::Release);
        start
    })
}

fn wait(
    node: &Node,
    attempt: impl Fn(u32) -> Result<Attempt, NodeError>,
) -> Result<Start, NodeError> {
    let (mut logged, mut repeats) = (String::new(), 0);
    let mut number = 0_u32;
    while node.state() != State::Draining {
        match attempt(number)? {
            Attempt::Done(start) => return Ok(start),
            Attempt::Wait(reason) if reason == logged && repeats < LOG_INTERVAL_ATTEMPTS => {
                repeats += 1;
            }
            Attempt::Wait(reason) => {
                tracing::info!("{reason}");
                (logged, repeats) = (reason, 0);
            }
        }
        number = number.saturating_add(1);
        pause(PAUSE);
    }
    Err(NodeError::Starting)
}

/// The nodes that `contacts` stands for, except the one that is listed as `own`.
fn other_nodes(contacts: &[String], own: &str) -> io::Result<Vec<Contact>> {
    let domain = contacts.first().and_then(|first| Some(first.split_once('.')?.1));
    let mut others = Vec::new();
    for address in contacts.iter().filter(|address| *address != own) {
        if Some(address.as_str()) != domain {
            others.push(Contact::Listed(address.clone()));
            continue;
        }
        let found = address.to_socket_addrs().map_err(|error| {
            io::Error::other(format!("waiting for the DNS records of {address}: {error}"))
        })?;
        others.extend(found.map(|it| Contact::Discovered(it.to_string())));
    }
    Ok(others)
}

fn attempt(
    node: &Node,
    file: &Path,
    confirmer: &Confirmer<'_>,
    disk_free: u64,
    number: u32,
) -> Result<Attempt, NodeError> {
    // Read each time, so that a corrected file takes effect without a restart.
    let secret = cluster_secret::read(file)?;
    let own = node.client_address();
    // The other nodes could not reach the new member. Behind NAT, the name never leads to this host.
    match own
        .to_socket_addrs()
        .map(|mut found| found.any(|it| UdpSocket::bind((it.ip(), 0)).is_ok()))
    {
        Err(error) => {
            return Ok(Attempt::Wait(format!("waiting for the DNS record of {own}: {error}")));
        }
        Ok(false) if number < OUTDATED_RECORD_ATTEMPTS => {
            return Ok(Attempt::Wait(format!(
                "waiting up to 30 s for the DNS record of {own} to lead to this host"
            )));
        }
        Ok(_) => {}
    }
    let others = match other_nodes(&join::contacts(node), &own) {
        Ok(others) => others,
        Err(reason) => return Ok(Attempt::Wait(reason.to_string())),
    };
    let addresses: Vec<String> = others.iter().map(|it| it.address().to_owned()).collect();
    let login = cluster_secret::operator(&secret, Vec::new())?;
    let options =
        ClientOptions { connect_timeout: CONNECT_TIMEOUT, ..ClientOptions::new(&addresses) };
    let access = Access { tls: None, login: Some(login.clone()) };
    let reason = match BlockingClient::connect_with(options, access).map(drop) {
        Ok(()) => {
            match confirmer.suspended(|| join::join_as(node, addresses, disk_free, Some(login))) {
                Ok(begun) => return Ok(Attempt::Done(Start::Joined(Box::new(begun)))),
                Err(NodeError::Join { source, .. } | NodeError::JoinRefused { source, .. })
                    if source.may_pass() =>
                {
                    format!("cannot join the cluster yet, and will try again: {source}")
                }
                Err(error) => return Err(error),
            }
        }
        Err(error) if is_first(node) => {
            let Some((other, why)) = others
                .iter()
                .find_map(|it| Some((it.address(), confirmer.request(&secret, it).err()?)))
            else {
                tracing::info!("no node in `join` has data; creating the cluster");
                return Ok(Attempt::Done(Start::Create(secret)));
            };
            format!(
                "waiting to join the cluster ({error}), or for {other} to confirm that it has no data ({why})"
            )
        }
        Err(error) => format!(
            "waiting to join the cluster ({error}). If it is new, the node that advertises the first address \
             in `join` creates it once all listed nodes are running"
        ),
    };
    Ok(Attempt::Wait(reason))
}
