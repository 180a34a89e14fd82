//! Collects the slow logs of all nodes, and notes which replica a request has waited for.
//!
//! Invariant: each node of the cluster is either included in the reply, or named as not reporting. The requests are
//! sent only when an operator wants the log, and earlier releases refuse them as unsupported.

use annulus_cluster::NodeId;
use annulus_engine::disk::Disk;
use annulus_engine::runtime::Runtime;
use annulus_net::wire::status::Status;
use futures_util::future::{join, join_all};

use crate::commands::{AdminRequest, SilentNode, SlowLog, SlowQuery, SlowReply};
use crate::context::done::Done;
use crate::context::{Context, TaskOwner};
use crate::delivery::answer::Origin;
use crate::forward::PendingReply;
use crate::operator::{Commands, to_json};
use crate::timeouts::REPLY_NANOS;

impl Commands<'_> {
    /// Replies to `slow`.
    pub(super) fn gather_slow_logs<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        origin: Origin,
        query: SlowQuery,
    ) {
        let (topology, deadline) = (&cx.network.topology, cx.now.after_nanos(REPLY_NANOS));
        let others: Vec<NodeId> =
            topology.nodes().iter().map(|it| it.id).filter(|id| *id != topology.own()).collect();
        let request = AdminRequest::NodeSlowLog(query.clone());
        let (name, arguments) = (request.name(), request.arguments());
        let send =
            |node| log_of(node, self.forwards.send_to_member(cx, node, deadline, name, &arguments));
        let replies = join_all(others.into_iter().map(send).collect::<Vec<_>>());
        let own = cx.slow_log_of_node(&query);
        cx.spawn_as(TaskOwner::Client, "slow log", async move {
            let (own, replies) = join(own, replies).await;
            let (mut logs, mut not_reporting) = (vec![own], Vec::new());
            for reply in replies {
                match reply {
                    Ok(log) => logs.push(log),
                    Err(silent) => not_reporting.push(silent),
                }
            }
            let reply = SlowReply { not_reporting, ..SlowReply::new(logs, &query) };
            Done::Admin { origin, reply: to_json(&reply) }
        });
    }

    /// Replies to a node that collects the slow logs.
    pub(super) fn report_slow_log<D: Disk, R: Runtime>(
        cx: &Context<D, R>,
        origin: Origin,
        query: &SlowQuery,
    ) {
        let log = cx.slow_log_of_node(query);
        cx.spawn_as(TaskOwner::Client, "slow log", async move {
            Done::Admin { origin, reply: to_json(&log.await) }
        });
    }
}

async fn log_of(node: NodeId, reply: Option<PendingReply>) -> Result<SlowLog, SilentNode> {
    let silent = |reason: &str| SilentNode { node: node.0, reason: reason.to_owned() };
    match reply.ok_or_else(|| silent("it is unreachable"))?.await {
        Ok((Status::OK, json)) => {
            serde_json::from_slice(&json).map_err(|_| silent("its reply is invalid"))
        }
        Ok((Status::UNSUPPORTED | Status::BAD_REQUEST, _)) => {
            Err(silent("it runs an earlier release"))
        }
        _ => Err(silent("it did not reply within 1 s")),
    }
}
