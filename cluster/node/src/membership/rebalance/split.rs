//! Splits partitions in two while the shard serves requests. `admit_peer` handles messages while some nodes have split
//! theirs and others have not.
//!
//! ```text
//! a topology with more splits -> the shard's log, topology, tracking, trees, promises: between two requests
//! until another node's first message after its split:  it counts as unreachable, so that requests that
//!                                                      need it are refused before they begin; at first,
//!                                                      no fallback replica replaces it
//! an envelope of a node with fewer splits:   its writes are accepted; it is sent the topology
//!                       ... with more splits: its writes are refused, until the topology arrives
//! ```
//!
//! Invariant: a write that was numbered after a split is merged only after that split; why the opposite case
//! is correct is in `annulus_cluster::message::envelope`. No node needs to be up: one that was away splits
//! when it receives the topology.

use annulus_cluster::NodeId;
use annulus_engine::disk::Disk;
use annulus_engine::runtime::Runtime;

use crate::context::Context;
use crate::ids::BOOT_EPOCHS_PER_START;
use crate::peers::PeerEvent;

/// Splits the shard's partitions if the topology has more; `reopenings`: how often the shard was reopened.
/// Returns whether the shard has as many partitions as the topology.
pub(crate) fn split_shard<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    split_promises: impl FnOnce(u32),
    reopenings: u64,
) -> bool {
    let (before, splits) = (cx.map.partitioning().splits, cx.schema.map().map(|map| map.splits));
    let Some(splits) = splits.filter(|splits| *splits != before) else { return true };
    // Each split begins a tracking epoch.
    if reopenings + 1 >= BOOT_EPOCHS_PER_START {
        let what = "the shard was reopened too often; restart the node";
        tracing::warn!(shard = cx.map.own(), what, "cannot split partitions yet");
        return false;
    }
    if let Err(error) = cx.store.split_to(splits) {
        tracing::warn!(shard = cx.map.own(), what = %error, "cannot split partitions yet");
        return false;
    }
    cx.map = cx.map.split_to(splits);
    assert_eq!(cx.store.splits(), splits, "the store is split before writes are numbered anew");
    split_promises(splits - before);
    // They refer to the partitions before the split; what matters is sent again.
    cx.network.outbox.drop_background();
    let own = cx.network.topology.own();
    let others = cx.network.topology.nodes().iter().map(|node| node.id);
    for node in others.filter(|node| *node != own) {
        cx.network.peers.note(cx.now, node, PeerEvent::SplitAwaited);
    }
    tracing::info!(
        shard = cx.map.own(),
        partition_bits = cx.map.partition_bits(),
        "partitions were split"
    );
    true
}

/// Whether one of these replicas is connected, and counts as unreachable only until it reports its split. No
/// fallback replica may replace it: the replica serves the reads of other coordinators, which would miss the write.
#[inline]
pub(crate) fn is_any_splitting<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    replicas: &[NodeId],
) -> bool {
    replicas.iter().any(|node| {
        cx.network.peers.split_due(*node) > Some(cx.now) && cx.network.peers.is_linked(*node)
    })
}
