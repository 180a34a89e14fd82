//! Invalidates the cursors of change feeds when a successor finds that a majority of its replicas is lost. Readers may
//! then have writes that the cluster lacks.
//!
//! Invariant: the successor stays incomplete until the feeds are renewed, so a restart finds the loss again.

use std::collections::BTreeMap;

use annulus_engine::disk::Disk;
use annulus_engine::model::{Instant, NamespaceId, PlacementGroup};
use annulus_engine::runtime::Runtime;

use crate::commands::change::MetadataChange;
use crate::context::Context;
use crate::metadata::namespaces::Schema;
use crate::replication::membership::consensus::Registers;
use crate::timeouts::RENEWAL_RETRY_NANOS;

#[derive(Default)]
pub(in crate::replication) struct FeedRenewal {
    /// The ID that the feed of each namespace had when its loss was found.
    outdated: BTreeMap<NamespaceId, u64>,
    next_attempt: Instant,
}

impl FeedRenewal {
    pub(super) fn note_loss(&mut self, schema: &Schema, group: PlacementGroup) {
        let feeds = schema.feeds().filter(|(namespace, _)| namespace.id.placement_group() == group);
        for (namespace, feed) in feeds {
            self.outdated.entry(namespace.id).or_insert(feed.id());
        }
    }

    /// The IDs of the feeds that are still to be renewed.
    pub(super) fn pending(&self, schema: &Schema) -> Vec<u64> {
        let ids = self.outdated.values().copied();
        ids.filter(|id| schema.feeds().any(|(_, feed)| feed.id() == *id)).collect()
    }

    #[inline]
    pub(in crate::replication) fn turn<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        registers: &mut Registers,
    ) {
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
