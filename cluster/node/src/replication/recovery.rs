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
use crate::commands::recovery::{Method, Recover, RecoveryError};
use crate::context::Context;
use crate::context::answer::Origin;
use crate::context::done::Done;
use crate::metadata::member_commands::Join;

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
    let is_linked = cx.network.peers.contains_key(&lost);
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
            tracing::warn!(
                node = lost.0,
                address = join.peer,
                "a node with an empty data directory joins at the address of a node that is down; replacing it"
            );
            Ok(Box::new(MetadataChange::Rejoin(lost, join)))
        });
        Done::Checked { origin, deadline, change }
    });
}

/// Replies with the plan of a recovery, and applies it if it is confirmed.
pub(super) fn recover<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    origin: Origin,
    deadline: Instant,
    status: PendingStatus,
    request: Recover,
) {
    let (schema, topology) = (Rc::clone(&cx.schema), Rc::clone(&cx.network.topology));
    let (services, cluster) = (Rc::clone(&cx.services), cx.server_info.welcome.cluster);
    let linked: BTreeSet<u32> = cx.network.peers.keys().map(|node| node.0).collect();
    cx.spawn(async move {
        let checked = received(status)
            .await
            .and_then(|status| Ok(request.check(&schema, &topology, &status, &linked)?));
        let (plan, method) = match checked {
            Ok(checked) => checked,
            Err(refusal) => return Done::Admin { origin, reply: Err(refusal) },
        };
        let is_due = request.confirmed && !plan.is_applied;
        if is_due {
            tracing::warn!(lost = ?plan.lost, ?method, "recovering from the loss of a majority");
        }
        if is_due && method == Method::Register {
            let change = Ok(Box::new(MetadataChange::Recover(plan)));
            return Done::Checked { origin, deadline, change };
        }
        let reply = async {
            if is_due {
                services.adopt_schema(&plan.force(cluster, &schema)?.encode()).await?;
            }
            Ok::<_, AdminError>(serde_json::to_vec(&plan)?)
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
