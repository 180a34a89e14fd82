//! What a record counts in the size of its namespace, and in its storage quota.
//!
//! Invariant: a record counts as live data, as a tombstone that a change feed keeps, or not at all. A dead record counts
//! only its key, because compaction removes its value.

use std::collections::{BTreeMap, BTreeSet};

use annulus_cluster::linearizable::Head;
use annulus_cluster::linearizable::value::head_size;
use annulus_engine::model::causality::KeyState;
use annulus_engine::model::items::GroupSize;
use annulus_engine::model::{Kind, NamespaceId, RecordRef, WallMicros};

use crate::accounting::quotas::StoredBytes;
use crate::accounting::sizes::Expiring;
use crate::metadata::namespaces::{Mode, Schema};
use crate::metrics::StoredSize;

/// Bytes that a tombstone counts in addition to its key, for its version.
const TOMBSTONE_OVERHEAD: usize = 16;

/// Estimated sums over some records of one namespace.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Tally {
    keys: f64,
    live_bytes: f64,
    tombstone_bytes: f64,
    /// The live keys with a TTL, and the sum of their expiry times in seconds.
    expiring_keys: f64,
    expiry_seconds: f64,
    /// When the first of the records stops counting as it does now, in milliseconds.
    pub(super) changes_at_ms: Option<u64>,
}

#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a positive estimate")]
fn rounded(estimate: f64) -> u64 {
    estimate.round() as u64
}

impl Tally {
    /// Counts all items of a group as live.
    pub(super) fn add_group(&mut self, group: &GroupSize) {
        self.keys += group.items as f64;
        self.live_bytes += group.bytes as f64;
    }

    pub(super) fn size(&self) -> StoredSize {
        StoredSize { keys: rounded(self.keys), bytes: rounded(self.live_bytes) }
    }

    pub(super) fn add_expiring_to(&self, sum: &mut Expiring) {
        let keys = rounded(self.expiring_keys);
        if keys > 0 {
            // The sum must match the rounded count, because their quotient is shown.
            let mean = rounded(self.expiry_seconds / self.expiring_keys);
            sum.keys += keys;
            sum.expiry_seconds = sum.expiry_seconds.saturating_add(mean.saturating_mul(keys));
        }
    }

    pub(super) fn stored_bytes(&self, factor: f64) -> StoredBytes {
        let [live, tombstones] =
            [self.live_bytes, self.tombstone_bytes].map(|bytes| rounded(bytes * factor));
        StoredBytes { live, tombstones }
    }

    fn note_change(&mut self, at_ms: u64) {
        self.changes_at_ms = Some(self.changes_at_ms.map_or(at_ms, |it| it.min(at_ms)));
    }
}

/// What one count needs from the schema.
pub(super) struct CountingRules {
    wall: WallMicros,
    registers: BTreeSet<NamespaceId>,
    /// Of the namespaces that have both a change feed and a storage quota.
    retentions_ms: BTreeMap<NamespaceId, u64>,
}

impl CountingRules {
    pub(super) fn new(schema: &Schema, wall: WallMicros) -> CountingRules {
        let registers = schema.iter().filter(|it| it.mode == Mode::Linearizable).map(|it| it.id);
        let feeds = schema.feeds().filter(|(it, _)| schema.quota(&it.name).stored_bytes > 0);
        let retentions_ms = feeds.map(|(it, feed)| (it.id, feed.retention_ms())).collect();
        CountingRules { wall, registers: registers.collect(), retentions_ms }
    }

    /// Adds the newest record of a key, which stands for `weight` keys. Returns whether it is live.
    pub(super) fn count(
        &self,
        tally: &mut Tally,
        record: &RecordRef<'_>,
        value_size: usize,
        weight: f64,
    ) -> bool {
        let wall = self.wall;
        let is_live = match record.kind {
            Kind::Siblings => {
                KeyState::of_record(record).map_or(true, |state| state.live(wall).next().is_some())
            }
            _ if self.registers.contains(&record.namespace) => Head::of(record).is_live(wall),
            _ => record.is_live(wall),
        };
        if is_live {
            tally.keys += weight;
            // The header is not the user's data.
            let (expiry_ms, extra_size) = match self.registers.contains(&record.namespace) {
                true => (Head::of(record).expiry_ms, head_size(record)),
                false => (record.expiry_ms, 0),
            };
            tally.live_bytes +=
                weight * (record.key.len() + value_size.saturating_sub(extra_size)) as f64;
            if expiry_ms != 0 {
                tally.expiring_keys += weight;
                tally.expiry_seconds += weight * (expiry_ms / 1000) as f64;
                tally.note_change(expiry_ms);
            }
        } else if let Some(retention_ms) = self.retentions_ms.get(&record.namespace) {
            let kept_until_ms = record.timestamp.wall().as_millis() + retention_ms;
            if kept_until_ms > wall.as_millis() {
                tally.tombstone_bytes += weight * (record.key.len() + TOMBSTONE_OVERHEAD) as f64;
                tally.note_change(kept_until_ms);
            }
        }
        is_live
    }
}
