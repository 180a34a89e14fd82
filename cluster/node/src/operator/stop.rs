//! Stops this node or another one, for `annulus drain`.
//!
//! A request to a frozen or cut-off node is delivered when that node resumes, perhaps much later.
//!
//! Invariant: from format version 3 on, a request that was reported as failed does not stop a node afterwards. It carries
//! the time at which it expires, and a failure is reported only after that time.

use annulus_cluster::NodeId;
use annulus_engine::disk::Disk;
use annulus_engine::model::limits::CLOCK_OFFSET_MAX_US;
use annulus_engine::model::{ClockState, Instant};
use annulus_engine::runtime::Runtime;
use annulus_net::wire::status::Status;

use crate::commands::AdminRequest;
use crate::commands::error::AdminError;
use crate::context::Context;
use crate::context::done::Done;
use crate::delivery::answer::Origin;
use crate::metadata::member_commands::MemberArgs;
use crate::metadata::upgrade::Feature;
use crate::operator::{Commands, reply};
use crate::timeouts::STOP_VALID_US_MAX;

impl Commands<'_> {
    /// Stops this node, or lets another one stop.
    pub(super) fn stop_member<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        origin: Origin,
        deadline: Instant,
        which: MemberArgs,
    ) {
        let node = NodeId(which.node);
        if node == cx.network.topology.own() {
            cx.services.stop();
            return reply(cx, origin, Ok(b"{}".to_vec()));
        }
        let valid_us = STOP_VALID_US_MAX.min(deadline.nanos_since(cx.now) / 2000);
        let expires = cx.schema.has(Feature::ExpiringStops);
        let (command, deadline) = match expires {
            true => (
                AdminRequest::StopBefore(cx.wall.0 + valid_us),
                deadline.min(cx.now.after_nanos((valid_us + CLOCK_OFFSET_MAX_US) * 1000)),
            ),
            false => (AdminRequest::MembersStop(which), deadline),
        };
        let pending = cx.network.peers.is_linked(node).then(|| {
            self.forwards.send_to_member(cx, node, deadline, command.name(), &command.arguments())
        });
        let Some(pending) = pending.flatten() else {
            return reply(cx, origin, Err(AdminError::Unreachable(node)));
        };
        let runtime = cx.runtime.clone();
        cx.spawn(async move {
            let reply = match pending.await {
                Ok((Status::OK, reply)) => Ok(reply),
                Ok((Status::UNSUPPORTED, _)) => Err(AdminError::RemoteStopUnsupported(node)),
                _ if expires => {
                    runtime.sleep_until(deadline).await;
                    Err(AdminError::StopExpired(node))
                }
                _ => Err(AdminError::StopUnconfirmed(node)),
            };
            Done::Admin { origin, reply }
        });
    }
}

/// Executes another node's request to stop. A node that knows that its clock is wrong cannot tell whether the request
/// has expired, and stops.
pub(super) fn stop_before<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    origin: Origin,
    clock: ClockState,
    until_us: u64,
) {
    if cx.runtime.wall().0 > until_us && !matches!(clock, ClockState::Off(_)) {
        tracing::warn!("ignored an expired request to stop");
        return reply(cx, origin, Err(AdminError::StopExpired(cx.network.topology.own())));
    }
    cx.services.stop();
    reply(cx, origin, Ok(b"{}".to_vec()));
}
