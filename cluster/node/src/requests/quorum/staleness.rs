//! Explains why no replica is fresh enough for a read with a staleness limit.
//!
//! Invariant: a node is named only as far as this shard knows; the replicas that were read may wait for another one.

use std::time::Duration;

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::Tracking;
use annulus_engine::disk::Disk;
use annulus_engine::model::Timestamp;
use annulus_engine::runtime::Runtime;

use crate::context::Context;
use crate::context::view::View;
use crate::timeouts::USUAL_AGE_MS_MAX;
use crate::units::Span;

/// The message of `STALE_UNAVAILABLE`. `as_of` is that of the freshest replica.
#[cold]
pub(crate) fn message<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    tracking: &Tracking,
    as_of: Timestamp,
) -> String {
    let age_ms = cx.wall.0.saturating_sub(as_of.wall().0) / 1000;
    let is_stalled = age_ms > USUAL_AGE_MS_MAX;
    // A running node may only pass on the wait for one that is down. A handover counts while `as_of` advances.
    let stopped = tracking.handover().map(|handover| handover.node);
    let down =
        tracking.peer_shards().map(|it| it.node).filter(|it| !cx.network.peers.is_linked(*it));
    let down =
        down.filter(|it| is_stalled || Some(*it) != stopped).min_by_key(|it| Some(*it) == stopped);
    let cause = match down {
        Some(NodeId(node)) => format!(
            "`as_of` waits for node {node}, which is down; start it, or if it is lost, run `annulus replace {node}`"
        ),
        None if is_stalled => {
            let NodeId(node) =
                tracking.slowest_member(as_of, &View { shard: &cx.store, wall: cx.wall });
            format!("`as_of` waits for node {node}; see `annulus status`")
        }
        None => format!(
            "`as_of` is {} old; allow a staleness of several seconds",
            Span(Duration::from_millis(age_ms))
        ),
    };
    format!("no replica meets the requested maximum staleness: {cause}")
}
