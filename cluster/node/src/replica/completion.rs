//! Decides whether a replica whose data directory replaces a lost one may count again once it has caught up.
//!
//! The lost directory was part of majorities that acknowledged linearizable writes. Catching up recovers those writes
//! only if each such majority has another member that kept its data. A shard with an incomplete replica announces the
//! promise zero, so the evidence arrives with the announcements that the catch-up is based on.
//!
//! Invariant: without that evidence, a partition of a linearizable namespace stays incomplete until an operator accepts
//! the loss with `annulus recover --force`. Only its linearizable keys are unavailable meanwhile (`context/withheld.rs`).
//! Off the request path.

use std::collections::BTreeSet;

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::{GapClosed, Tracking};
use annulus_cluster::member::majority;
use annulus_cluster::rebalance::MemberState;
use annulus_engine::disk::Disk;
use annulus_engine::model::{PartitionId, Timestamp};
use annulus_engine::runtime::Runtime;

use crate::commands::loss::linearizable_groups;
use crate::context::Context;
use crate::context::view::View;
use crate::replica::succession;
use crate::timeouts::WITHHELD_NANOS;

/// Removes from `closed` the partitions that must stay incomplete. Returns whether any waits for an operator.
pub(crate) fn withhold<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    tracking: &Tracking,
    closed: &mut Vec<GapClosed>,
) -> bool {
    let serving = &cx.watched.serving;
    if closed.is_empty() || !cx.may_lack_data() {
        return false;
    }
    // The namespaces and the replicas of an established cluster are not known here yet.
    if cx.schema.is_initial() && serving.schema_epoch_reported > cx.schema.generation() {
        closed.clear();
        return false;
    }
    if cx.services.is_loss_accepted() {
        return false;
    }
    let (topology, groups) = (&cx.network.topology, linearizable_groups(&cx.schema));
    let may_revert = |partition: PartitionId| {
        let replicas = topology.replicas(partition);
        let is_intact = |node: &&NodeId| {
            tracking.promise_of(**node, partition).is_some_and(|it| it > Timestamp::ZERO)
        };
        replicas.contains(&topology.own())
            && !cx.store.is_founded(partition)
            && replicas.len() - replicas.iter().filter(is_intact).count()
                >= majority(replicas.len())
    };
    let before = closed.len();
    closed.retain(|gap| {
        let group = gap.partition.placement_group(topology.partition_bits());
        let is_withheld = groups.contains(&group) && may_revert(gap.partition);
        if is_withheld {
            serving.withheld.insert(gap.partition);
        }
        !is_withheld
    });
    closed.len() < before
}

/// The same for a partition that cannot close, because force-removed members never reply. They stay listed while
/// `succession.rs` keeps the partition from moving.
pub(crate) fn withhold_beside_removed<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    tracking: &Tracking,
    partition: PartitionId,
) -> bool {
    let (removed, view) = (force_removed(cx), View { shard: &cx.store, wall: cx.wall });
    let is_withheld = !removed.is_empty()
        && succession::may_revert(cx, tracking, partition)
        && tracking.caught_up_without(partition, &removed, &view).is_some();
    if is_withheld {
        cx.watched.serving.withheld.insert(partition);
    }
    is_withheld
}

fn force_removed<D: Disk, R: Runtime>(cx: &Context<D, R>) -> Vec<NodeId> {
    let members = cx.schema.map().into_iter().flat_map(|map| &map.members);
    members.filter(|it| it.state == MemberState::Dead).map(|it| it.info.id).collect()
}

/// Records whether a check of all partitions has withheld any.
pub(crate) fn note_withheld<D: Disk, R: Runtime>(cx: &Context<D, R>, is_any: bool) {
    let since = &cx.watched.serving.withheld_since;
    since.set(is_any.then(|| since.get().unwrap_or(cx.now)));
}

/// Completes the replicas of a node that has joined while force-removed members are still listed.
///
/// Those members never reply, and are listed until their partitions have moved. A move may need this node's vote on a
/// linearizable key, so waiting for them could last for ever. A new node has no earlier writes that they could report,
/// and an operator who accepts a loss gives up those of a successor.
pub(crate) fn add_joined<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    tracking: &Tracking,
    gaps: impl Iterator<Item = PartitionId>,
    closed: &mut Vec<GapClosed>,
) {
    let removed = force_removed(cx);
    if removed.is_empty() || (cx.may_lack_data() && !cx.services.is_loss_accepted()) {
        return;
    }
    let (store, view) = (&cx.store, View { shard: &cx.store, wall: cx.wall });
    let is_passed =
        |clock| store.clock_observe(clock, cx.wall).is_ok() && store.clock_now(cx.wall) >= clock;
    let known: BTreeSet<PartitionId> = closed.iter().map(|gap| gap.partition).collect();
    for partition in gaps {
        if cx.network.topology.is_replica(partition)
            && !store.is_founded(partition)
            && !known.contains(&partition)
            && tracking.caught_up_without(partition, &removed, &view).is_some_and(is_passed)
        {
            closed.push(GapClosed { partition, is_void: true });
        }
    }
}

/// Whether replicas stay incomplete until an operator accepts the loss.
pub(crate) fn awaits_operator<D: Disk, R: Runtime>(cx: &Context<D, R>) -> bool {
    let since = cx.watched.serving.withheld_since.get();
    since.is_some_and(|since| cx.now.nanos_since(since) >= WITHHELD_NANOS)
}
