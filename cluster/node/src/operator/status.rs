//! Collects the status and the hot keys of all connected nodes, and replies to the same request of another node.
//!
//! Invariant: the reply waits at most [`REPLY_NANOS`] for other nodes. The health in it is computed from the same
//! reports as its rows, so the two agree.

use std::collections::BTreeSet;
use std::future::Future;
use std::rc::Rc;

use annulus_cluster::NodeId;
use annulus_cluster::membership::Status as MemberStatus;
use annulus_cluster::rebalance::ClusterMap;
use annulus_engine::disk::Disk;
use annulus_engine::runtime::Runtime;
use annulus_net::wire::status::Status;
use futures_util::future::join_all;
use serde::de::DeserializeOwned;

use crate::commands::error::AdminError;
use crate::commands::{ClusterStatus, Command, HotReply, MemberReport, MovesRow};
use crate::context::Context;
use crate::context::admin::AdminJob;
use crate::context::done::Done;
use crate::delivery::answer::Origin;
use crate::health::moves::blockers;
use crate::health::{Reach, assess};
use crate::membership::conditions;
use crate::membership::rebalance::places::may_be_new;
use crate::operator::{Commands, to_json};
use crate::timeouts::{DOWN_STATUS_NANOS, REPLY_NANOS};

/// What became of a request to another node.
enum PeerReply<T> {
    Received(T),
    TimedOut,
    /// The link broke, or the reply is invalid.
    Failed,
}

impl Commands<'_> {
    /// Replies with the status of the whole cluster.
    pub(super) fn gather_status<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        origin: Origin,
    ) {
        let members = self.member_info(cx);
        let mut nodes = conditions::of_members(cx, self.gossip);
        let (topology, schema) = (Rc::clone(&cx.network.topology), Rc::clone(&cx.schema));
        // The progress covers only the changes since this shard started.
        let partitions_left = schema.map().map_or(0, ClusterMap::partitions_left);
        let moves = MovesRow { partitions_left, ..MovesRow::of(&self.moves.progress, cx.now) };
        let (cluster, is_new) = (cx.server_info.welcome.cluster, may_be_new(cx));
        let replies = self.request_from_peers::<MemberReport, D, R>(cx, &Command::Status);
        let own = cx.services.execute(Command::Status.into());
        let mut kept = self.absent.kept(cx.now);
        let status = async move {
            let (own, replies) = futures_util::future::join(parsed(own), replies).await;
            let (own, mut reports): (ClusterStatus, _) = (own?, Vec::new());
            for (node, reply) in replies {
                let at = nodes.binary_search_by_key(&node, |it| it.node);
                let Ok(condition) = at.map(|at| &mut nodes[at]) else { continue };
                condition.reach = match reply {
                    PeerReply::Received(mut report) if report.node() == node.0 => {
                        kept.append(&mut report.kept);
                        reports.push(report);
                        Reach::Reachable
                    }
                    PeerReply::TimedOut if condition.reach == Reach::Reachable => Reach::Slow,
                    _ => Reach::Unreachable,
                };
            }
            let is_complete = reports.len() + 1 == members.len();
            let agrees = |it: &MemberReport| it.agrees_with(topology.generation());
            let awaits_bootstrap = is_new && reports.iter().all(|it| it.may_be_new);
            // The last steps of a change require all nodes, so they count only while all nodes reply.
            let has_steps = is_complete && (awaits_bootstrap || schema.has_topology_steps(cluster));
            let is_quiet = !has_steps && reports.iter().all(agrees);

            let mut status = own.with_reports(&members, reports);
            let partitions = u32::try_from(topology.partitions().count()).unwrap_or(u32::MAX);
            (status.reply.partitions, status.reply.moves) = (partitions, moves);
            status.settled = Some(is_quiet && status.reply.is_settled());
            status.exchange_conditions(&mut nodes);
            status.set_assessment(assess(&topology, &schema, &nodes));
            status.set_move_blockers(&blockers(&topology, &schema, &nodes));
            status.set_removal_blockers(kept);
            to_json(&status)
        };
        cx.spawn(async move { Done::Admin { origin, reply: status.await } });
    }

    /// Replies to a node that collects the status.
    pub(super) fn report_status<D: Disk, R: Runtime>(&self, cx: &Context<D, R>, origin: Origin) {
        let (generation, is_new) = (cx.network.topology.generation(), may_be_new(cx));
        let nodes = conditions::of_members(cx, self.gossip).into_iter();
        let others = nodes.filter(|it| it.node != cx.network.topology.own());
        let reaches: BTreeSet<u32> =
            others.filter(|it| it.reach == Reach::Reachable).map(|it| it.node.0).collect();
        let (own, kept) = (cx.services.execute(Command::Status.into()), self.absent.kept(cx.now));
        cx.spawn(async move {
            let reply = parsed(own).await.and_then(|status: ClusterStatus| {
                let report = status.into_report(reaches, generation, is_new);
                let mut report = report.ok_or(AdminError::EmptyStatus)?;
                report.kept = kept;
                to_json(&report)
            });
            Done::Admin { origin, reply }
        });
    }

    /// Replies with the hot keys of this node and of the others that report theirs.
    pub(crate) fn gather_hot_keys<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        origin: Origin,
    ) {
        let replies = self.request_from_peers::<HotReply, D, R>(cx, &Command::Hot);
        let own = cx.services.execute(Command::Hot.into());
        cx.spawn(async move {
            let others = replies.await.into_iter().filter_map(|(_, reply)| match reply {
                PeerReply::Received(hot) => Some(hot),
                PeerReply::TimedOut | PeerReply::Failed => None,
            });
            let sum = parsed(own).await.map(|own| HotReply::sum(others.chain([own])));
            Done::Admin { origin, reply: sum.and_then(|sum| to_json(&sum)) }
        });
    }

    /// Sends a command to all connected nodes.
    fn request_from_peers<T: DeserializeOwned, D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        command: &Command,
    ) -> impl Future<Output = Vec<(NodeId, PeerReply<T>)>> + use<T, D, R> {
        let views = self.gossip.views();
        let peers: Vec<NodeId> = cx.network.peers.linked().collect();
        let request = |node: NodeId| {
            let is_down = views.iter().any(|it| it.node == node && it.status == MemberStatus::Down);
            let deadline =
                cx.now.after_nanos(if is_down { DOWN_STATUS_NANOS } else { REPLY_NANOS });
            let pending = self.forwards.send_to_member(cx, node, deadline, command.name(), "{}")?;
            let runtime = cx.runtime.clone();
            Some(async move {
                let reply = match pending.await {
                    Ok((Status::OK, body)) => {
                        serde_json::from_slice(&body).map_or(PeerReply::Failed, PeerReply::Received)
                    }
                    _ if runtime.now() >= deadline => PeerReply::TimedOut,
                    _ => PeerReply::Failed,
                };
                (node, reply)
            })
        };
        join_all(peers.into_iter().filter_map(request).collect::<Vec<_>>())
    }
}

/// The reply of this node's own services.
async fn parsed<T: DeserializeOwned>(job: AdminJob) -> Result<T, AdminError> {
    Ok(serde_json::from_slice(&job.await?)?)
}
