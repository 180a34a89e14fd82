//! Whether the disks have space for a change of members or replicas: checked before its first step, from the
//! disk usage in gossip. The estimate is [`annulus_cluster::rebalance::space`].

use std::collections::BTreeMap;

use annulus_cluster::rebalance::ClusterMap;
use annulus_cluster::rebalance::space::{DiskUse, NoRoom, check};
use annulus_cluster::{KnownRings, NodeId, PlacementGroups};
use annulus_engine::disk::Disk;
use annulus_engine::runtime::Runtime;

use crate::commands::change::{MetadataChange, SchemaChange, rebalance, stay};
use crate::context::Context;
use crate::membership::gossip::Gossip;
use crate::metadata::compression::Compression;
use crate::units::Size;

impl Gossip {
    /// Why the disks lack space for the change, if so. The register reports all other errors.
    pub(crate) fn lacks_room<D: Disk, R: Runtime>(
        &self,
        cx: &Context<D, R>,
        change: &MetadataChange,
    ) -> Option<String> {
        let known = &cx.schema;
        let outcome = match change {
            MetadataChange::Base(change) => change.apply(known, Compression::None).ok()?,
            MetadataChange::Rejoin(..) => {
                let join =
                    |join: &SchemaChange, schema: &_| Ok(join.apply(schema, Compression::None)?);
                change.apply(known, join).ok()?
            }
            MetadataChange::Namespace(change, _) => {
                change.base().apply(known, Compression::None).ok()?
            }
            MetadataChange::Rebalance(shard_counts) => rebalance(shard_counts, known).ok()?,
            MetadataChange::Stay(node) => stay(*node, known).ok()?,
            // A recovery cannot wait for space, and the others move no data.
            MetadataChange::Recover(_)
            | MetadataChange::RenewFeeds(_)
            | MetadataChange::RecordLoss(_)
            | MetadataChange::Supersede { .. }
            | MetadataChange::Bootstrap(_)
            | MetadataChange::Topology(_)
            | MetadataChange::Truncate(..)
            | MetadataChange::Flush(_)
            | MetadataChange::Grant(_)
            | MetadataChange::Revoke(_)
            | MetadataChange::User(..)
            | MetadataChange::Import(_) => return None,
        };
        let joining = match change {
            MetadataChange::Base(SchemaChange::Join(join)) | MetadataChange::Rejoin(_, join) => {
                join.disk_free
            }
            _ => 0,
        };
        let next = outcome.changed?;
        let map = next.map().filter(|map| known.map() != Some(*map))?;
        self.no_room_for(cx, map, next.placement_groups(), joining)
    }

    /// The same for a topology and its placement groups. `joining`: free disk space of a new member, or 0.
    pub(crate) fn no_room_for<D: Disk, R: Runtime>(
        &self,
        cx: &Context<D, R>,
        next: &ClusterMap,
        copies: PlacementGroups,
        joining: u64,
    ) -> Option<String> {
        let known = cx.schema.map()?;
        let before = &cx.network.topology;
        if next.layouts.last() == known.layouts.last() && *before.placement_groups() == copies {
            return None;
        }
        let after = before.follow(next, copies, KnownRings::default()).ok()?;
        let reported = self.views().iter().map(|view| {
            (view.node, DiskUse { data: view.health.data_bytes, free: view.health.free_bytes })
        });
        let new = next.members.iter().map(|member| member.info.id);
        let new = new.filter(|node| known.member(*node).is_none());
        let disks: BTreeMap<NodeId, DiskUse> = reported
            .chain(new.map(|node| (node, DiskUse { data: 0, free: joining })))
            .filter(|(_, disk)| disk.data + disk.free > 0)
            .collect();
        let NoRoom { node, needed, room } = check(before, (&after, next.last()), &disks).err()?;
        let (needed, room) = (Size(needed).rounded(), Size(room).rounded());
        Some(format!(
            "node {node} would have to hold about {needed}, and its disk has room for {room}; add \
             another node first, or free disk space"
        ))
    }
}
