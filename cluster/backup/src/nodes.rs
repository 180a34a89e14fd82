//! The nodes of the cluster that is backed up: connections to each, and the steps of their journals.
//!
//! Invariant: each request names the node that it is meant for, so a reply never comes from another
//! one after the driver has failed over.

use std::cell::RefCell;
use std::time::Duration;

use annulus_net::client::{Client, Error};
use annulus_net::wire::Status;
use annulus_node::commands::{
    AdminCommand, ClusterStatus, Command, JournalRequest, JournalStep, NodeRow, NodeState,
    StatusReply,
};
use annulus_node::health::Fault;
use annulus_node::internal::Feature;
use futures_util::future::join_all;
use serde::de::DeserializeOwned;

use super::cluster::{micros, monotonic_now};
use super::interval::NodeReport;
use super::recorder::Rotated;
use super::reply::{Collected, Offer};
use super::{BackupError, Connector, Result, backup_error, send_command};

/// Time for a node to accept a connection, or to reply to a request that needs no disk.
pub(super) const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for a node that no other node reaches to accept a connection. It is still tried, because it may only be cut off
/// from its peers.
const DOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for the list of members, if the caller can do without it.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for a node to flush its memory.
pub(super) const FLUSH_TIMEOUT: Duration = Duration::from_secs(120);

/// A node that has replied.
pub(super) struct Node {
    pub(super) id: u32,
    address: String,
    client: RefCell<Client>,
}

/// The nodes that reply.
pub(super) struct ReachableNodes {
    pub(super) nodes: Vec<Node>,
    pub(super) unreachable: Vec<u32>,
    /// Those of `nodes` that run a release without journals.
    pub(super) outdated: Vec<u32>,
}

/// The status of all nodes.
pub(super) async fn rows(connector: &Connector) -> Result<Vec<NodeRow>> {
    let client = connector.connect(None).await?;
    let status: StatusReply = send_command(&client, &Command::Status, FLUSH_TIMEOUT).await?;
    let addresses = status.nodes.iter().filter_map(|row| row.address.clone());
    connector.session.addresses.replace(addresses.collect());
    Ok(status.nodes)
}

/// Whether the node is known to be no longer a member.
pub(super) async fn has_left(connector: &Connector, node: u32) -> bool {
    let rows = tokio::time::timeout(MEMBERS_TIMEOUT, rows(connector)).await;
    matches!(rows, Ok(Ok(rows)) if rows.iter().all(|row| row.id != node))
}

/// Connects to all nodes.
pub(super) async fn reach(connector: &Connector) -> Result<ReachableNodes> {
    let probes = rows(connector).await?.into_iter().map(async |row| {
        let id = row.id;
        let Some(node) = Node::of_row(connector, row).await else { return (id, None) };
        let probe = node.journal_command("probe", JournalStep::Renew);
        let reply =
            node.client().admin(probe.name(), &probe.arguments(), Some(REPLY_TIMEOUT)).await;
        (id, Some((node, reply)))
    });
    let mut reached =
        ReachableNodes { nodes: Vec::new(), unreachable: Vec::new(), outdated: Vec::new() };
    for (id, probed) in join_all(probes).await {
        match probed {
            Some((node, Ok(_))) => reached.nodes.push(node),
            Some((node, Err(Error::Refused { status: Status::UNSUPPORTED, .. }))) => {
                reached.outdated.push(id);
                reached.nodes.push(node);
            }
            Some((_, Err(error @ Error::Refused { status: Status::DENIED, .. }))) => {
                return Err(backup_error(error));
            }
            _ => reached.unreachable.push(id),
        }
    }
    Ok(reached)
}

impl ReachableNodes {
    /// Treats these nodes as if they had not replied.
    pub(super) fn leave_out(&mut self, ids: &[u32]) {
        let left_out = self.nodes.extract_if(.., |node| ids.contains(&node.id));
        self.unreachable.extend(left_out.map(|node| node.id));
        self.unreachable.sort_unstable();
        self.outdated.retain(|id| !ids.contains(id));
    }
}

/// The nodes whose disks cannot take a snapshot.
#[derive(Default)]
pub(super) struct DiskFaults {
    pub(super) left_out: Vec<u32>,
    /// Whether another such node takes part with its working drives.
    pub(super) has_partial_node: bool,
}

impl DiskFaults {
    /// Considers the nodes that report one of these faults; none if the status is unavailable.
    pub(super) async fn find(connector: &Connector, faults: &[Fault]) -> DiskFaults {
        let mut found = DiskFaults::default();
        let Ok(client) = connector.connect(None).await else { return found };
        let status = send_command::<ClusterStatus>(&client, &Command::Status, REPLY_TIMEOUT).await;
        let Ok(status) = status else { return found };
        for (id, node) in &status.details {
            let has = |fault: &Fault| faults.contains(fault) && node.faults.contains(*fault);
            let is_partial = status.reply.level >= Feature::PartialOffers.level()
                && node.drives.iter().any(|it| !it.has_failed)
                && !has(&Fault::DiskFull)
                && (!has(&Fault::Damaged) || has(&Fault::DiskFailed));
            match faults.iter().any(has) {
                true if is_partial => found.has_partial_node = true,
                true => found.left_out.push(*id),
                false => {}
            }
        }
        found
    }

    pub(super) fn is_empty(&self) -> bool {
        self.left_out.is_empty() && !self.has_partial_node
    }
}

impl Node {
    /// Connects to a node of the status. A node that is down gets little time.
    pub(super) async fn of_row(connector: &Connector, row: NodeRow) -> Option<Node> {
        let timeout = if row.state() == NodeState::Down { DOWN_TIMEOUT } else { REPLY_TIMEOUT };
        let connecting = Node::connect(connector, row.id, row.address);
        tokio::time::timeout(timeout, connecting).await.ok()?.ok()
    }

    pub(super) async fn connect(
        connector: &Connector,
        id: u32,
        address: Option<String>,
    ) -> Result<Node> {
        let unreachable = || BackupError::Unreachable(format!("node {id} does not reply"));
        let address = address.ok_or_else(unreachable)?;
        let connected =
            tokio::time::timeout(REPLY_TIMEOUT, connector.connect(Some(&address))).await;
        let client = RefCell::new(connected.map_err(|_| unreachable())??);
        Ok(Node { id, address, client })
    }

    /// Replaces the connection: after a restart of the node, the driver talks to another one.
    pub(super) async fn reconnect(&self, connector: &Connector) -> Result<()> {
        self.client.swap(&self.connect_again(connector).await?.client);
        Ok(())
    }

    /// Another connection to the same node, which is probably served by another shard.
    pub(super) async fn connect_again(&self, connector: &Connector) -> Result<Node> {
        Node::connect(connector, self.id, Some(self.address.clone())).await
    }

    pub(super) fn client(&self) -> Client {
        self.client.borrow().clone()
    }

    pub(super) async fn call<T: DeserializeOwned>(
        &self,
        command: &(impl Clone + Into<AdminCommand>),
        timeout: Duration,
    ) -> Result<T> {
        let reply = send_command(&self.client(), command, timeout).await;
        reply.map_err(|error| BackupError::Failed(format!("node {}: {error}", self.id)))
    }

    pub(super) async fn step<T: DeserializeOwned>(
        &self,
        series: &str,
        step: JournalStep,
        timeout: Duration,
    ) -> Result<T> {
        self.call(&self.journal_command(series, step), timeout).await
    }

    fn journal_command(&self, series: &str, step: JournalStep) -> AdminCommand {
        AdminCommand::BackupJournal(JournalRequest { node: self.id, name: series.to_owned(), step })
    }
}

/// The replies of all nodes to a rotation.
pub(super) struct Rotation {
    /// In the order of the nodes.
    pub(super) replies: Vec<Result<Rotated>>,
    /// From the first request to the last successful reply, in microseconds.
    pub(super) round_us: u64,
}

/// Makes all nodes open journal `sequence` of a series.
pub(super) async fn rotate(nodes: &[Node], series: &str, sequence: u64, pause_ms: u32) -> Rotation {
    let (began, step) = (monotonic_now(), JournalStep::Rotate { sequence, pause_ms });
    let replies = nodes.iter().map(async |node| {
        let reply: Result<Rotated> = node.step(series, step, REPLY_TIMEOUT).await;
        (reply, micros(began.elapsed()))
    });
    let replies = join_all(replies).await;
    let round_us = replies.iter().filter(|(reply, _)| reply.is_ok()).map(|(_, us)| *us).max();
    Rotation {
        round_us: round_us.unwrap_or(0),
        replies: replies.into_iter().map(|it| it.0).collect(),
    }
}

impl Rotation {
    /// Sends `step`, which lists files, to the nodes that have rotated. In the order of the nodes.
    pub(super) async fn collect(
        &self,
        nodes: &[Node],
        series: &str,
        step: JournalStep,
    ) -> Vec<Result<(NodeReport, Collected)>> {
        join_all(nodes.iter().zip(&self.replies).map(async |(node, rotated)| {
            let rotated = rotated.clone()?;
            let (collected, missing_shards, is_stalled) =
                match node.step(series, step, FLUSH_TIMEOUT).await? {
                    Offer::Whole(collected) => (collected, Vec::new(), false),
                    Offer::Partial { partial, missing_shards, is_stalled } => {
                        (partial, missing_shards, is_stalled)
                    }
                };
            let shards = collected.shards.iter().map(|shard| shard.report.clone()).collect();
            Ok((
                NodeReport { node: node.id, rotated, shards, missing_shards, is_stalled },
                collected,
            ))
        }))
        .await
    }

    /// The greatest timestamp that the nodes have reported.
    pub(super) fn moment(&self) -> u64 {
        self.replies.iter().flatten().map(|rotated| rotated.moment).max().unwrap_or(0)
    }
}

/// "node 2" or "nodes 2, 3".
pub fn name_nodes(ids: &[u32]) -> String {
    let list = ids.iter().map(u32::to_string).collect::<Vec<_>>().join(", ");
    format!("{} {list}", if ids.len() == 1 { "node" } else { "nodes" })
}
