//! Records the loss when a successor finds that a majority of its replicas is lost. Readers of change feeds may then have
//! writes that the cluster lacks. Before format version 6, it only invalidates their cursors.
//!
//! Invariant: the successor stays incomplete until that is done, so a restart finds the loss again.

use std::collections::BTreeMap;

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::{Succession, Tracking};
use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, NamespaceId, PartitionId, Timestamp};
use annulus_engine::runtime::Runtime;
use annulus_engine::tables::Ranges;

use crate::anti_entropy::losses::LossRecorder;
use crate::commands::change::MetadataChange;
use crate::context::Context;
use crate::context::view::View;
use crate::health::is_replaced;
use crate::membership::consensus::Registers;
use crate::metadata::namespaces::Schema;
use crate::metadata::namespaces::losses::{Loss, LossCause};
use crate::metadata::upgrade::Feature;
use crate::timeouts::RENEWAL_RETRY_NANOS;

#[derive(Default)]
pub(crate) struct FeedRenewal {
    /// The ID that the feed of each namespace had when its loss was found.
    outdated: BTreeMap<NamespaceId, u64>,
    next_attempt: Instant,
    losses: LossRecorder,
}

impl FeedRenewal {
    pub(super) fn note_loss<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        tracking: &Tracking,
        partition: PartitionId,
    ) {
        let (schema, range) = (&cx.schema, partition.range(cx.map.partition_bits()));
        if !schema.has(Feature::Losses) {
            let group = partition.placement_group(cx.map.partition_bits());
            let feeds =
                schema.feeds().filter(|(namespace, _)| namespace.id.placement_group() == group);
            for (namespace, feed) in feeds {
                self.outdated.entry(namespace.id).or_insert(feed.id());
            }
        } else if !self.losses.recorded().covers(LossCause::LostDrives, range) {
            let (topology, view) = (&cx.network.topology, View { shard: &cx.store, wall: cx.wall });
            let has_lost = |node: &NodeId| {
                is_replaced(schema, *node) || tracking.has_lost(*node, partition, &view)
            };
            let lost = topology.replicas(partition).iter().copied().filter(has_lost);
            self.losses.report(Loss {
                cause: LossCause::LostDrives,
                ranges: Ranges::of(range),
                newest: Timestamp::new(cx.wall, 0),
                nodes: lost.chain([topology.own()]).collect(),
                found_at: cx.wall,
                epoch: schema.epoch(),
                is_accepted: tracking.succession() == Succession::LossAccepted,
            });
        }
    }

    pub(super) fn is_pending(&self, schema: &Schema) -> bool {
        self.losses.is_pending() || !self.pending(schema).is_empty()
    }

    /// The IDs of the feeds that are still to be renewed.
    fn pending(&self, schema: &Schema) -> Vec<u64> {
        let ids = self.outdated.values().copied();
        ids.filter(|id| schema.feeds().any(|(_, feed)| feed.id() == *id)).collect()
    }

    #[inline]
    pub(crate) fn turn<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        registers: &mut Registers,
    ) {
        self.losses.turn(cx, registers);
        if self.outdated.is_empty() || cx.now < self.next_attempt {
            return;
        }
        self.next_attempt = cx.now.after_nanos(RENEWAL_RETRY_NANOS);
        let ids = self.pending(&cx.schema);
        if !ids.is_empty() {
            tracing::warn!(
                "a majority of some replicas is lost; invalidating the cursors of their change feeds"
            );
            registers.submit(cx, MetadataChange::RenewFeeds(ids));
        }
    }
}
