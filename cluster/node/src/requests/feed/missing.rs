//! Chooses the nodes that a cursor with exceptions leaves out.
//!
//! A node that was restarted cleanly keeps its promise, and is not left out. A node that has crashed is left out until all
//! members have replied to it, although it runs again: a member that is down may have a write that the crash has lost.
//!
//! Invariant: any choice is safe. Such a cursor claims nothing about the writes that those nodes have coordinated above
//! its leading timestamp, and the reader requests all of them again until a cursor no longer names the nodes.

use std::collections::BTreeSet;

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::Tracking;
use annulus_engine::disk::Disk;
use annulus_engine::runtime::Runtime;
use annulus_net::wire::changes::Exceptions;

use super::horizon;
use crate::context::Context;
use crate::health::abilities::PRESENT;
use crate::timeouts::SILENT_MS;

/// The members that hold back the watermark because they are down or promise nothing; none if a cursor cannot name them
/// all.
pub(super) fn nodes<D: Disk, R: Runtime>(cx: &Context<D, R>, tracking: &Tracking) -> Vec<NodeId> {
    let stopped = tracking.handover().map(|handover| handover.node);
    let is_down = |node| !cx.can(node, PRESENT, None) && Some(node) != stopped;
    let oldest = horizon(cx.store.clock_last(), SILENT_MS);
    let late = tracking.promises().filter(|(node, promise)| *promise < oldest || is_down(*node));
    let mut missing: BTreeSet<NodeId> = late.map(|(node, _)| node).collect();
    missing.extend(cx.store.lost_in_crash_after().map(|_| cx.network.topology.own()));
    // A missing node does not vouch for a handover.
    missing.extend(stopped.filter(|_| !missing.is_empty()));
    match missing.len() <= Exceptions::NODES_MAX {
        true => missing.into_iter().collect(),
        false => Vec::new(),
    }
}
