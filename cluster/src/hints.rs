//! The hint quota: it limits the hints that a node keeps for partitions that it is no replica of.
//!
//! One for each shard; the node's limit is divided among its shards, so that they need not coordinate. A
//! coordinator's write is refused if it does not fit; tracking reports when a partition's replicas have
//! everything. Follows `DeCandia` et al., "Dynamo" (2007), section 4.6, with a limit that the paper does
//! not have.
//!
//! Invariant: the counted size is at most the limit and one record. It is never less than a partition's records
//! take uncompressed, apart from merges of siblings that were in progress at its last count. Until the next
//! count, it also includes overwritten records, duplicate messages, and writes that failed.

use std::collections::BTreeMap;

use annulus_engine::model::{Instant, PartitionId, Value};

/// The overhead of a record beside key and value, in bytes.
const RECORD_OVERHEAD_BYTES: u64 = 48;
/// How often a node repeats that its quota is nearly full, in nanoseconds.
const BROADCAST_INTERVAL_NANOS: u64 = 1_000_000_000;
/// How long such a message is valid, in nanoseconds: some repeats.
pub const BELIEVED_NANOS: u64 = 3 * BROADCAST_INTERVAL_NANOS;
/// The quota counts as full while this much is left, or a sixteenth if that is less: writes in flight still
/// fit, so that none which has begun lacks a replica.
const MARGIN_BYTES_MAX: u64 = 64 << 20;

/// Bytes counted for a record with this key and value.
#[must_use]
pub fn size_of(key: &[u8], value: Value<'_>) -> u64 {
    RECORD_OVERHEAD_BYTES + (key.len() + value.len()) as u64
}

/// Counts the bytes of one shard's hints by partition, against a limit.
#[derive(Clone, Debug)]
pub struct HintQuota {
    bytes_max: u64,
    kept: BTreeMap<PartitionId, u64>,
    bytes: u64,
    refused: u64,
    /// Last sent to other nodes: whether there is room.
    reported_room: bool,
    reported_at: Instant,
}

#[doc(hidden)]
pub use self::HintQuota as Room;

impl HintQuota {
    /// An empty quota of this many bytes.
    #[must_use]
    pub fn new(bytes_max: u64) -> HintQuota {
        HintQuota {
            bytes_max,
            kept: BTreeMap::new(),
            bytes: 0,
            refused: 0,
            reported_room: true,
            reported_at: Instant(0),
        }
    }

    /// Whether a hint of this size fits; a refusal is counted.
    pub fn admit(&mut self, bytes: u64) -> bool {
        let fits = self.bytes.saturating_add(bytes) <= self.bytes_max;
        self.refused += u64::from(!fits);
        fits
    }

    /// Counts a stored hint.
    pub fn keep(&mut self, partition: PartitionId, bytes: u64) {
        *self.kept.entry(partition).or_insert(0) += bytes;
        self.bytes += bytes;
    }

    /// Forgets the hints of a partition: its replicas have everything, or this node has become one.
    pub fn forget(&mut self, partition: PartitionId) {
        self.bytes -= self.kept.remove(&partition).unwrap_or(0);
    }

    /// Replaces all counts: only these partitions have hints.
    pub fn count_anew(&mut self, kept: impl IntoIterator<Item = (PartitionId, u64)>) {
        self.kept = kept.into_iter().collect();
        self.bytes = self.kept.values().fold(0, |sum, bytes| sum.saturating_add(*bytes));
    }

    /// Lowers the count of a partition to the bytes that it has turned out to take.
    #[doc(hidden)]
    pub fn lower(&mut self, partition: PartitionId, bytes: u64) {
        if let Some(counted) = self.kept.get_mut(&partition).filter(|counted| **counted > bytes) {
            self.bytes -= std::mem::replace(counted, bytes) - bytes;
        }
    }

    /// The first partition with hints, from this one on.
    #[doc(hidden)]
    #[must_use]
    pub fn first_from(&self, partition: PartitionId) -> Option<PartitionId> {
        self.kept.range(partition..).next().map(|(partition, _)| *partition)
    }

    /// Partitions that have hints.
    pub fn partitions(&self) -> impl Iterator<Item = PartitionId> + '_ {
        self.kept.keys().copied()
    }

    /// The state to send to the other nodes, if it is time: whether this node accepts hints.
    pub fn poll_broadcast(&mut self, now: Instant) -> Option<bool> {
        let has_room = self.bytes < self.bytes_max - (self.bytes_max / 16).min(MARGIN_BYTES_MAX);
        let again = !has_room && now.nanos_since(self.reported_at) >= BROADCAST_INTERVAL_NANOS;
        if has_room == self.reported_room && !again {
            return None;
        }
        (self.reported_room, self.reported_at) = (has_room, now);
        Some(has_room)
    }

    /// Counted bytes of all hints.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The quota, in bytes.
    #[must_use]
    pub fn bytes_max(&self) -> u64 {
        self.bytes_max
    }

    /// Number of hints that did not fit.
    #[must_use]
    pub fn refused(&self) -> u64 {
        self.refused
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000_000;

    #[test]
    fn hints_over_quota_are_refused_until_a_handoff() {
        let mut quota = HintQuota::new(1000);
        for partition in [PartitionId(3), PartitionId(4)] {
            assert!(quota.admit(500));
            quota.keep(partition, 500);
        }
        assert!(!quota.admit(1), "full");
        assert_eq!((quota.bytes(), quota.refused()), (1000, 1));
        quota.forget(PartitionId(3));
        quota.forget(PartitionId(3));
        assert!(quota.admit(500) && !quota.admit(501));
        assert_eq!(quota.bytes(), 500);
    }

    #[test]
    fn zero_quota_refuses_all_hints_and_announces_it() {
        let mut quota = HintQuota::new(0);
        assert!(!quota.admit(1));
        assert_eq!(quota.poll_broadcast(Instant(5 * SECOND)), Some(false));
    }

    #[test]
    fn recount_replaces_the_previous_count() {
        let mut quota = HintQuota::new(1000);
        quota.keep(PartitionId(1), 900);
        quota.count_anew([(PartitionId(2), 100), (PartitionId(7), 50)]);
        assert_eq!(quota.bytes(), 150);
        assert_eq!(quota.partitions().collect::<Vec<_>>(), [PartitionId(2), PartitionId(7)]);
        quota.forget(PartitionId(1));
        assert_eq!(quota.bytes(), 150);
    }

    #[test]
    fn low_space_is_announced_repeatedly_and_recovery_once() {
        let mut quota = HintQuota::new(1600);
        quota.keep(PartitionId(1), 1499);
        assert_eq!(quota.poll_broadcast(Instant(SECOND)), None);
        quota.keep(PartitionId(1), 1);
        assert!(quota.admit(100), "what is on its way still fits");
        assert_eq!(quota.poll_broadcast(Instant(SECOND)), Some(false));
        assert_eq!(quota.poll_broadcast(Instant(SECOND + 1)), None);
        assert_eq!(quota.poll_broadcast(Instant(2 * SECOND)), Some(false));
        quota.forget(PartitionId(1));
        assert_eq!(quota.poll_broadcast(Instant(2 * SECOND + 1)), Some(true));
        assert_eq!(quota.poll_broadcast(Instant(9 * SECOND)), None);
    }
}
