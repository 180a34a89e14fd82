//! Executes the commands that treat nodes as lost: `members.rejoin` and `members.recover`.
//! `commands/recovery.rs` has the rules.
//!
//! ```text
//! status of all nodes -> is any of them connected to the lost node? -> a change of the register
//!                                                                   -> without a majority: a superseding schema
//! ```
//!
//! Invariant: each command takes effect in one durable step. A superseding schema is stored on this node, and reaches
//! the other survivors by the usual schema exchange, also after a crash.

use std::collections::BTreeSet;
use std::rc::Rc;

use annulus_cluster::NodeId;
use annulus_cluster::rebalance::{MapMember, MemberState};
use annulus_engine::disk::Disk;
use annulus_engine::model::Instant;
use annulus_engine::runtime::Runtime;
use annulus_net::wire::status::Status;
use futures_channel::oneshot;

use crate::commands::ClusterStatus;
use crate::commands::change::MetadataChange;
use crate::commands::error::AdminError;
use crate::commands::loss::check_removal;
use crate::commands::recovery::{Method, Recover, RecoveryError, RecoveryPlan};
use crate::context::Context;
use crate::context::done::{Done, ServiceResult};
use crate::delivery::answer::Origin;
use crate::forward::Forwards;
use crate::metadata::member_commands::{ACCEPT_LOSS, Join};
use crate::operator::{CommandStep, to_json};

/// The reply to a `status` command that has begun.
pub(super) type PendingStatus = oneshot::Receiver<(Status, Vec<u8>)>;

/// The member whose place a joining node claims: it has the same address, and has had data. A member that has had none
/// is the joining node itself, which repeats its request.
pub(super) fn predecessor<D: Disk, R: Runtime>(cx: &Context<D, R>, join: &Join) -> Option<NodeId> {
    let has_address = |it: &&MapMember| it.info.peer == join.peer && it.state != MemberState::Dead;
    let member = cx.schema.map()?.members.iter().find(has_address)?;
    let (node, topology) = (member.info.id, &cx.network.topology);
    let has_had_data = member.state != MemberState::Joining
        || topology.partitions().any(|partition| topology.is_replica_of(partition, node));
    has_had_data.then_some(node)
}

/// Lets the joining node replace its predecessor, if that is down.
pub(super) fn rejoin<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    origin: Origin,
    deadline: Instant,
    status: PendingStatus,
    lost: NodeId,
    join: Join,
) {
    let is_linked = cx.network.peers.is_linked(lost);
    let (schema, topology) = (Rc::clone(&cx.schema), Rc::clone(&cx.network.topology));
    let (services, admitted_under) =
        (Rc::clone(&cx.services), cx.schema.secrets().first().copied());
    cx.spawn(async move {
        let change = received(status).await.and_then(|status| {
            if admitted_under.is_some_and(|it| !services.schema().secrets().contains(&it)) {
                return Err(AdminError::RevokedDuringJoin);
            }
            if is_linked || !status.is_down(lost.0) {
                return Err(RecoveryError::AddressInUse { address: join.peer, node: lost }.into());
            }
            check_removal(&schema, &topology, &[lost.0], &status.nodes_with_lost_data())?;
            tracing::warn!(
                node = lost.0,
                address = join.peer,
                "a node with an empty data directory joins at the address of a node that is down; replacing it"
            );
            Ok(Box::new(MetadataChange::Rejoin(lost, join)))
        });
        CommandStep::Checked { origin, deadline, change }.done()
    });
}

/// Replies with the plan of a recovery, and applies it if it is confirmed.
pub(crate) fn recover<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    origin: Origin,
    deadline: Instant,
    status: PendingStatus,
    request: Recover,
) {
    let (schema, topology) = (Rc::clone(&cx.schema), Rc::clone(&cx.network.topology));
    let linked: BTreeSet<u32> = cx.network.peers.linked().map(|node| node.0).collect();
    cx.spawn(async move {
        let checked = received(status)
            .await
            .and_then(|status| Ok(request.check(&schema, &topology, &status, &linked)?));
        match checked {
            Ok((plan, method)) if request.confirmed && !plan.is_applied => {
                CommandStep::Recovery { origin, deadline, plan: Box::new(plan), method }.done()
            }
            checked => Done::Admin { origin, reply: checked.and_then(|(plan, _)| to_json(&plan)) },
        }
    });
}

/// Applies a confirmed recovery. First the incomplete survivors learn that the loss is accepted.
pub(crate) fn apply<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    forwards: &mut Forwards,
    origin: Origin,
    deadline: Instant,
    mut plan: RecoveryPlan,
    method: Method,
) {
    tracing::warn!(lost = ?plan.lost, incomplete = ?plan.incomplete, ?method, "recovering from the loss of a majority");
    plan.note_removal(&cx.schema, cx.wall);
    let mut requests = Vec::new();
    for node in plan.incomplete.iter().copied().map(NodeId) {
        match node == cx.network.topology.own() {
            true => cx.services.accept_loss(),
            false => requests
                .push((node, forwards.send_to_member(cx, node, deadline, ACCEPT_LOSS, "{}"))),
        }
    }
    let (services, schema) = (Rc::clone(&cx.services), Rc::clone(&cx.schema));
    let cluster = cx.server_info.welcome.cluster;
    cx.spawn(async move {
        for (node, pending) in requests {
            let is_confirmed = match pending {
                Some(pending) => matches!(pending.await, Ok((Status::OK, _))),
                None => false,
            };
            if !is_confirmed {
                return Done::Admin {
                    origin,
                    reply: Err(RecoveryError::Unreachable(node.0).into()),
                };
            }
        }
        if method == Method::Register {
            let change = Ok(Box::new(MetadataChange::Recover(plan)));
            return CommandStep::Checked { origin, deadline, change }.done();
        }
        let reply = async {
            services.adopt_schema(&plan.force(cluster, &schema)?.encode()).await?;
            to_json(&plan)
        };
        Done::Admin { origin, reply: reply.await }
    });
}

async fn received(status: PendingStatus) -> Result<ClusterStatus, AdminError> {
    match status.await {
        Ok((Status::OK, json)) => Ok(serde_json::from_slice(&json)?),
        _ => Err(AdminError::NoStatus),
    }
}
