//! Reserves disk space at a start, so that the node can store the cluster's metadata when its disk is full.
//! [`annulus_node::durable`] uses that space.
//!
//! Invariant: a start never fails for lack of this space.

use annulus_engine::driver::RingDisk;
use annulus_node::durable::allocate_spares;
use annulus_node::metadata::{acceptor, namespaces};

use crate::node::Node;

/// Allocates the spare files that are missing.
pub(crate) async fn allocate(node: &Node, disk: &RingDisk) {
    // Other shards may already be serving.
    let _no_writes = (node.changing.lock().await, node.registers.lock().await);
    let schemas = node.drives().iter().map(|drive| (drive.dir(), namespaces::FILE_NAME));
    for (dir, name) in schemas.chain([(&*node.config().data_dir, acceptor::FILE_NAME)]) {
        if let Err(error) = allocate_spares(disk, dir, name).await {
            return tracing::warn!(%error, "cannot reserve disk space for the cluster's metadata");
        }
    }
}
