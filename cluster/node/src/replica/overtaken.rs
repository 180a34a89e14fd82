//! Refuses the delayed writes that a rebuild on another member may already have given up.
//!
//! A rebuild that finds no copy of a write keeps it in the seen-set, and the other replicas adopt that seen-set. If a
//! delayed message then delivered the write to one member, the replicas would differ although they have seen the same.
//!
//! Invariant: only writes that the rebuilding member had seen are refused. If it still has one, catch-up delivers it.

use std::collections::BTreeMap;

use annulus_engine::model::seen::SeenSet;
use annulus_engine::model::{Instant, PartitionId, RecordRef, Timestamp};

/// How long the writes are refused after the last read of a rebuild. A link closes long before a message is that late.
const REFUSAL_NANOS: u64 = 120_000_000_000;

/// The writes that rebuilds have looked for on this shard.
#[derive(Debug, Default)]
pub(crate) struct OvertakenWrites {
    /// The greatest timestamp of all partitions, so that a new write needs no lookup.
    newest: Timestamp,
    partitions: BTreeMap<PartitionId, Sought>,
}

/// The writes of a seen-set up to a timestamp.
#[derive(Debug, Default)]
struct Sought {
    seen: SeenSet,
    newest: Timestamp,
    until: Instant,
}

impl OvertakenWrites {
    /// A rebuild is about to read this shard. Its holes may contain the writes of `seen` up to `newest`.
    pub(crate) fn add(
        &mut self,
        partition: PartitionId,
        seen: &SeenSet,
        newest: Timestamp,
        now: Instant,
    ) {
        self.partitions.retain(|_, it| now < it.until);
        let sought = self.partitions.entry(partition).or_default();
        sought.seen.union(seen);
        (sought.newest, sought.until) = (sought.newest.max(newest), now.after_nanos(REFUSAL_NANOS));
        self.newest = self.newest.max(newest);
    }

    #[inline(always)]
    pub(crate) fn contains(
        &self,
        record: &RecordRef<'_>,
        partition_bits: u32,
        now: Instant,
    ) -> bool {
        record.timestamp <= self.newest
            && self.partitions.get(&record.token.partition(partition_bits)).is_some_and(|it| {
                now < it.until && record.timestamp <= it.newest && it.seen.contains(record.dot)
            })
    }
}
