//! Requests the Redis options of the other nodes: to choose the mode of a new database, and for the slot map.
//!
//! Invariant: a node that is down or silent delays the result by at most the deadline, and never prevents it.

use std::future::Future;

use annulus_cluster::NodeId;
use annulus_engine::disk::Disk;
use annulus_engine::model::Instant;
use annulus_engine::runtime::Runtime;
use annulus_net::wire::status::Status;

use crate::commands::change::{MetadataChange, SchemaChange};
use crate::commands::redis::{REDIS_OPTIONS, RedisOptions, database_mode};
use crate::commands::{Command, Named, NsChange};
use crate::context::Context;
use crate::context::done::ServiceResult;
use crate::delivery::answer::Origin;
use crate::forward::{Forwards, PendingReply};
use crate::health::abilities::PRESENT;
use crate::metadata::namespaces::Settings;
use crate::operator::CommandStep;
use crate::timeouts::OPTIONS_NANOS;

/// The options of this node.
pub(crate) fn own<D: Disk, R: Runtime>(cx: &Context<D, R>) -> RedisOptions {
    RedisOptions { is_synced: cx.store.durability_window_ms() == 0, ..cx.network.redis }
}

/// Sends a command to each other node that is connected and not considered down.
pub(crate) fn send_to_live_nodes<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    forwards: &mut Forwards,
    deadline: Instant,
    command: &str,
    arguments: &str,
) -> Vec<(NodeId, PendingReply)> {
    let peers = cx.network.peers.linked();
    let peers: Vec<NodeId> = peers.filter(|it| cx.can(*it, PRESENT, None)).collect();
    let send =
        |node| Some((node, forwards.send_to_member(cx, node, deadline, command, arguments)?));
    peers.into_iter().filter_map(send).collect()
}

/// The other nodes that have replied, with their options; `None` for an earlier release.
pub(crate) fn request<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    forwards: &mut Forwards,
    deadline: Instant,
) -> impl Future<Output = Vec<(NodeId, Option<RedisOptions>)>> + use<D, R> {
    let requests = send_to_live_nodes(cx, forwards, deadline, REDIS_OPTIONS, "{}");
    async move {
        let mut replies = Vec::new();
        for (node, pending) in requests {
            match pending.await {
                Ok((Status::OK, body)) => replies.push((node, serde_json::from_slice(&body).ok())),
                Ok((Status::UNSUPPORTED, _)) => replies.push((node, None)),
                _ => {}
            }
        }
        replies
    }
}

/// Creates the namespace of a database, in the mode that follows from the options of all reachable nodes.
pub(super) fn create_database<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    forwards: &mut Forwards,
    origin: Origin,
    deadline: Instant,
    Named { name }: Named,
) {
    // The change itself needs time too.
    let until = cx.now.after_nanos(OPTIONS_NANOS.min(deadline.nanos_since(cx.now) / 2));
    let (own, others, wall) = (own(cx), request(cx, forwards, until), cx.wall);
    cx.spawn(async move {
        let nodes: Vec<_> =
            others.await.into_iter().filter_map(|(_, it)| it).chain([own]).collect();
        let mode = database_mode(&nodes);
        if nodes.iter().any(|it| it.mode.is_some_and(|configured| configured != mode)) {
            tracing::warn!(namespace = name, "the nodes differ in redis-mode; using linearizable");
        }
        let settings = Settings { mode: Some(mode), ..Settings::default() };
        let create = SchemaChange::Namespaces(Command::NsCreate(NsChange { name, settings }));
        let change = Ok(Box::new(MetadataChange::Base(create.at(wall))));
        CommandStep::Checked { origin, deadline, change }.done()
    });
}
