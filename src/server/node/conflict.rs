//! Detects that a single node stands where another cluster expects one of its members.
//!
//! That happens when the first node of a cluster loses its disk: it has no `join`, so it creates a second cluster. Its
//! former peers keep dialling it, whereas nothing dials a node that has never had a peer.
//!
//! Invariant: the dialler cannot be authenticated, so a conflict changes no data, and cannot stop an established node. A
//! node with a new data directory refuses data requests, backups and changes of its metadata, but still allows a
//! single-replica export. An older node only fails the readiness check and refuses joins. A conflict concerns only nodes
//! that have always been alone.

use std::sync::atomic::{AtomicU64, Ordering};

use annulus_engine::driver::host_clocks;

use crate::node::Node;
use crate::service_error::conflict_message;

/// How long a conflict lasts after the last contact, in microseconds. Peers dial again within 2 s.
const QUIET_US: u64 = 30_000_000;
/// If the data directory is younger than this, in microseconds, the conflict lasts until the process ends: the other
/// cluster stops dialling when it removes its lost node.
const NEW_DIRECTORY_US: u64 = 600_000_000;

/// Whether another cluster has dialled this single node.
#[derive(Debug, Default)]
pub(crate) struct Conflict {
    /// When it ends, by the host's steady clock.
    until_us: AtomicU64,
}

/// A node of another cluster has dialled the peer port.
pub(crate) fn note_contact(node: &Node) {
    let Some(identity) = node.identity().filter(|_| node.was_always_alone()) else { return };
    let now_us = host_clocks().steady_us;
    let age_us = node.clock().wall_at(now_us).0.saturating_sub(identity.created.0);
    let until_us = if age_us < NEW_DIRECTORY_US { u64::MAX } else { now_us + QUIET_US };
    if node.admission.conflict.until_us.fetch_max(until_us, Ordering::AcqRel) <= now_us {
        node.changed();
        tracing::error!("{}", conflict_message());
    }
}

/// Whether the node is in conflict with another cluster.
pub(crate) fn exists(node: &Node) -> bool {
    host_clocks().steady_us < node.admission.conflict.until_us.load(Ordering::Acquire)
        && node.was_always_alone()
}

/// Whether the conflict began while the data directory was new.
pub(crate) fn stops_requests(node: &Node) -> bool {
    node.admission.conflict.until_us.load(Ordering::Acquire) == u64::MAX && node.was_always_alone()
}
