//! The rules of a *successor*: an empty shard that takes the place of a lost one. It is a new replica, although the
//! topology does not show that. `completion.rs` decides when it counts again.
//!
//! | rule | what it prevents |
//! | --- | --- |
//! | It stores nothing until each of its partitions is known to have an intact replica. | A wrong mount would disown the only copies. |
//! | It copies nothing until every replica has replied to it. | A replica would purge tombstones on the word of the lost shard. |
//! | It takes hints only after it has copied the replicas. | A hint may be older than a purged tombstone. |
//! | A partition with linearizable keys does not move while it lacks a majority. | The new replicas would vote for old values. |
//!
//! Invariant: a successor never holds a record that a purged tombstone would have hidden. Every purge floor that rests on
//! the lost shard was set before the replies, when all other replicas had the tombstones below it.

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::{Succession, Tracking};
use annulus_cluster::member::majority;
use annulus_engine::disk::Disk;
use annulus_engine::model::PartitionId;
use annulus_engine::runtime::Runtime;

use crate::commands::loss::linearizable_groups;
use crate::context::Context;
use crate::context::view::View;
use crate::health::Fault;
use crate::health::is_replaced;
use crate::lifecycle::SafetyRule;
use crate::metadata::upgrade::Feature;

/// Whether other replicas have a partition of an unconfirmed successor. The greatest value decides for the shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Survival {
    Confirmed,
    Unknown,
    Lost,
}

/// Passes the state of the data directory to tracking.
pub(crate) fn follow<D: Disk, R: Runtime>(cx: &Context<D, R>, tracking: &mut Tracking) {
    tracking.set_succession(if !cx.services.may_lack_data() {
        Succession::None
    } else if cx.services.is_unconfirmed(cx.map.own()) {
        Succession::Unconfirmed
    } else if cx.services.is_loss_accepted() {
        Succession::LossAccepted
    } else {
        Succession::Rebuilding
    });
    if cx.schema.has(Feature::BlockEntries) {
        tracking.set_first_sequence(cx.store.identity().created.0);
    }
}

/// Whether this replica may merge old records of the partition that `source` has sent.
#[inline]
pub(crate) fn may_copy<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    tracking: &Tracking,
    source: NodeId,
    partition: PartitionId,
) -> bool {
    match tracking.succession() {
        // A successor may declare the writes void that only such a node has.
        _ if is_replaced(&cx.schema, source) && cx.services.obeys(SafetyRule::IgnoreRemoved) => {
            false
        }
        Succession::None => true,
        Succession::Unconfirmed => false,
        _ => {
            !tracking.is_holder(partition)
                || cx.store.is_founded(partition)
                || is_safe_source(cx, tracking, source, partition)
        }
    }
}

#[cold]
fn is_safe_source<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    tracking: &Tracking,
    source: NodeId,
    partition: PartitionId,
) -> bool {
    let (topology, view) = (&cx.network.topology, View { shard: &cx.store, wall: cx.wall });
    let counts = |node: &NodeId| *node != topology.own() && !is_replaced(&cx.schema, *node);
    let (holders, replicas) = (topology.holders(partition), topology.replicas(partition));
    let is_known =
        holders.into_iter().filter(counts).all(|node| tracking.has_replied(node, partition));
    let has_copied = || {
        replicas
            .iter()
            .copied()
            .filter(counts)
            .all(|node| tracking.has_copied(node, partition, &view))
    };
    source != topology.own()
        && !tracking.lacks_topology()
        && !is_outnumbered(cx, tracking, partition)
        && (is_known || !cx.services.obeys(SafetyRule::AwaitReplicas))
        && (replicas.contains(&source)
            || has_copied()
            || !cx.services.obeys(SafetyRule::DistrustHints))
}

/// Whether the lost shard has used higher sequences than this successor, which began at the time of its creation. Its
/// writes would then pass as duplicates, and its first catch-up as the last.
pub(crate) fn is_outnumbered<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    tracking: &Tracking,
    partition: PartitionId,
) -> bool {
    let issued = || {
        cx.store.issued(partition.range(cx.map.partition_bits()).first, cx.store.identity().node)
    };
    tracking.succession() != Succession::None
        && !cx.store.is_founded(partition)
        && Some(tracking.last_own_sequence(partition)) > issued()
}

/// What is known about the other replicas of a partition.
pub(crate) fn survival<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    tracking: &Tracking,
    partition: PartitionId,
) -> Survival {
    let (topology, view) = (&cx.network.topology, View { shard: &cx.store, wall: cx.wall });
    if !topology.is_replica(partition) {
        return Survival::Confirmed;
    }
    let token = partition.range(topology.partition_bits()).first;
    let of_replica = |node: &NodeId| {
        let faults = cx.reported_faults(*node, token);
        // A replica that has never been complete waits for this one, so this one cannot wait for it.
        let has_kept = tracking.has_kept(*node, partition);
        if tracking.has_lost(*node, partition, &view)
            || has_kept == Some(false)
            || is_replaced(&cx.schema, *node)
            || faults.contains(Fault::DiskFailed)
        {
            Survival::Lost
        } else if has_kept == Some(true) && cx.network.peers.is_linked(*node) {
            Survival::Confirmed
        } else {
            Survival::Unknown
        }
    };
    topology.replicas(partition).iter().map(of_replica).min().unwrap_or(Survival::Lost)
}

/// Whether successors and force-removed nodes are a majority of the partition's replicas. Without a successor among
/// them, an operator has accepted that already.
pub(crate) fn has_lost_majority<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    tracking: &Tracking,
    partition: PartitionId,
) -> bool {
    let (replicas, view) =
        (cx.network.topology.replicas(partition), View { shard: &cx.store, wall: cx.wall });
    let kept = || replicas.iter().filter(|node| !is_replaced(&cx.schema, **node));
    let successors = kept().filter(|node| tracking.has_lost(**node, partition, &view)).count();
    successors > 0 && successors + replicas.len() - kept().count() >= majority(replicas.len())
}

/// The same for a partition with linearizable keys.
pub(crate) fn may_revert<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    tracking: &Tracking,
    partition: PartitionId,
) -> bool {
    has_lost_majority(cx, tracking, partition)
        && linearizable_groups(&cx.schema)
            .contains(&partition.placement_group(cx.map.partition_bits()))
        && cx.services.obeys(SafetyRule::HoldMoves)
}
