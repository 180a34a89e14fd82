//! How many keys and bytes each namespace has on this shard: an estimate, from as many records as can be read in a
//! moment. A small store is counted completely.
//!
//! For storage quotas, the shard also scales what it finds in its replicas up to all partitions. The sum over the shards
//! of one node then estimates the size of the namespace in the whole cluster.
//!
//! Invariants: counting takes at most one part in [`PAUSE_FACTOR`] of the time or one count per [`PAUSE_NANOS_MAX`],
//! except while a namespace has a storage quota, and nothing while nothing is written or expires. The sample of a node
//! does not grow beyond that of [`FULL_SAMPLES_MAX`] shards. Records are counted as they pass, so the only memory is
//! that of an ordinary scan, which is part of the shard's budget.

mod tally;

use std::collections::BTreeMap;
use std::rc::Rc;

use annulus_cluster::Topology;
use annulus_cluster::coordinator::Moment;
use annulus_engine::disk::Disk;
use annulus_engine::model::items::GroupSize;
use annulus_engine::model::{
    Instant, NamespaceId, PlacementGroup, RecordRef, Timestamp, Token, TokenRange,
};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::{SampledItem, ScanRequest, Shard};

use self::tally::{CountingRules, Tally};
use crate::accounting::groups::{GroupCensus, warn_of_growth};
use crate::accounting::quotas::{Quotas, StoredBytes};
use crate::delivery::mesh::ShardMap;
use crate::metadata::namespaces::Schema;
use crate::metrics::StoredSize;

/// Records in a full sample.
const RECORDS: f64 = 32_768.0;
/// Bytes in a full sample.
const BYTES: f64 = 32.0 * 1024.0 * 1024.0;
/// The shards of a larger node divide this many full samples among them. All of them count at the node's start.
const FULL_SAMPLES_MAX: u32 = 8;
/// Places in each run of partitions from which records are read.
const SAMPLE_RANGES: u64 = 8;
/// Shortest pause between two counts, in nanoseconds.
const PAUSE_NANOS: u64 = 5_000_000_000;
/// A pause is this many times as long as the count before it.
const PAUSE_FACTOR: u64 = 500;
/// The longest pause. A count on a busy shard mostly waits, and must not leave the sizes outdated for minutes.
const PAUSE_NANOS_MAX: u64 = 30_000_000_000;
/// The shortest pause and the factor while a namespace has a storage quota, which is exceeded by what is written between two counts.
const QUOTA_PAUSE_NANOS: u64 = 500_000_000;
const QUOTA_PAUSE_FACTOR: u64 = 100;
/// The longest pause then, so that one stalled count does not suspend the quota.
const QUOTA_PAUSE_NANOS_MAX: u64 = 10_000_000_000;

/// Records and bytes of the shard. With a storage quota also the position of its log, because a delete may change
/// neither of them, and the generations of the topology and the schema.
type ShardState = (u64, u64, Option<(u64, u32, u64)>);

/// The records that are counted together.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct TallyKey {
    namespace: NamespaceId,
    /// Whether this node is a replica of their partitions.
    is_replica: bool,
}

/// The keys of a namespace that have a TTL.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Expiring {
    pub(crate) keys: u64,
    /// The sum of their expiry times, in seconds since 2024-01-01.
    pub(crate) expiry_seconds: u64,
}

/// The result of a count.
pub(crate) struct Counted {
    stored: BTreeMap<NamespaceId, StoredSize>,
    expiring: BTreeMap<NamespaceId, Expiring>,
    cluster_bytes: BTreeMap<NamespaceId, StoredBytes>,
    groups: Vec<GroupSize>,
    /// When it began.
    seen: ShardState,
    /// When the first of the counted records stops counting, in milliseconds.
    expires: Option<u64>,
    began: Instant,
    read_bytes: u64,
}

/// The sizes of the namespaces, as last counted.
#[derive(Default)]
pub(crate) struct Sizes {
    /// When the next count may begin; `None` counts nothing.
    next: Option<Instant>,
    is_counting: bool,
    seen: Option<ShardState>,
    expires: Option<u64>,
    pub(crate) stored: BTreeMap<NamespaceId, StoredSize>,
    pub(crate) expiring: BTreeMap<NamespaceId, Expiring>,
    /// The largest groups of items of each namespace.
    pub(crate) groups: Vec<GroupSize>,
    /// This shard's part of the node's estimate for the whole cluster.
    cluster_bytes: BTreeMap<NamespaceId, StoredBytes>,
    /// By all counts so far.
    pub(crate) read_bytes: u64,
}

impl Sizes {
    /// Counts from now on.
    pub(crate) fn begin(&mut self, now: Instant) {
        self.next = Some(now);
    }

    /// When a count is due.
    pub(crate) fn next_timeout(&self) -> Option<Instant> {
        self.next.filter(|_| !self.is_counting)
    }
}

/// The part of a shard's records that is read, in 0..=1.
fn sampled_part(records: u64, bytes: u64, shard_count: u32) -> f64 {
    let share = f64::from(FULL_SAMPLES_MAX) / f64::from(shard_count.max(FULL_SAMPLES_MAX));
    let full = (RECORDS / records.max(1) as f64).min(BYTES / bytes.max(1) as f64);
    (full * share).min(1.0)
}

/// Splits runs of neighbouring partitions into pieces, and takes the first `part` of each.
fn sample_ranges(runs: &[TokenRange], part: f64) -> Vec<TokenRange> {
    let mut places = Vec::new();
    for run in runs {
        let piece = (run.last.0 - run.first.0) / SAMPLE_RANGES;
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "part is in 0..=1"
        )]
        let taken = (piece as f64 * part) as u64;
        for place in 0..SAMPLE_RANGES {
            let first = run.first.0 + place * piece;
            let last = match (part >= 1.0, place == SAMPLE_RANGES - 1) {
                (true, true) => run.last.0,
                (true, false) => first + piece - 1,
                (false, _) => first + taken.min(piece - 1),
            };
            places.push(TokenRange { first: Token(first), last: Token(last) });
        }
    }
    places
}

fn has_storage_quota(quotas: &Quotas) -> bool {
    quotas.with_storage_limit().next().is_some()
}

/// The pause after a count that took this long.
fn pause_nanos(quotas: &Quotas, count_nanos: u64) -> u64 {
    match has_storage_quota(quotas) {
        true => count_nanos
            .saturating_mul(QUOTA_PAUSE_FACTOR)
            .clamp(QUOTA_PAUSE_NANOS, QUOTA_PAUSE_NANOS_MAX),
        false => count_nanos.saturating_mul(PAUSE_FACTOR).clamp(PAUSE_NANOS, PAUSE_NANOS_MAX),
    }
}

/// The ratio of all partitions of a placement group to those of which this node is a replica.
fn cluster_factor(topology: &Topology, group: PlacementGroup) -> f64 {
    let partitions = || topology.partitioning().partitions_of(group);
    let held = partitions().filter(|partition| topology.is_replica(*partition)).count();
    partitions().count() as f64 / held.max(1) as f64
}

/// Applies the quotas of a new schema. The first storage quota ends the long pause before the next count.
pub(crate) fn follow_quotas(sizes: &mut Sizes, quotas: &mut Quotas, schema: &Schema, now: Instant) {
    let had_storage_quota = has_storage_quota(quotas);
    quotas.follow(schema);
    quotas.set_counted_bytes(&sizes.cluster_bytes);
    if has_storage_quota(quotas) && !had_storage_quota {
        sizes.next = sizes.next.map(|_| now);
    }
}

/// Returns the task of a count that is due, unless nothing has changed. [`counted`] takes its result.
#[cold]
pub(crate) fn begin_count<D: Disk, R: Runtime>(
    sizes: &mut Sizes,
    quotas: &Quotas,
    store: &Shard<D, R>,
    schema: &Rc<Schema>,
    topology: &Rc<Topology>,
    map: ShardMap,
    Moment { now, wall }: Moment,
) -> Option<impl Future<Output = Counted> + use<D, R>> {
    let stats = store.stats();
    let seen = (
        stats.table_records + stats.memory_keys as u64,
        stats.table_bytes + stats.memory_bytes as u64,
        has_storage_quota(quotas)
            .then(|| (store.visible().0, topology.generation(), schema.generation())),
    );
    let expired = sizes.expires.is_some_and(|expires| expires <= wall.as_millis());
    if sizes.seen == Some(seen) && !expired {
        sizes.next = Some(now.after_nanos(pause_nanos(quotas, 0)));
        return None;
    }
    sizes.is_counting = true;
    let part = sampled_part(seen.0, seen.1, map.count());
    let bits = map.partition_bits();
    let mut runs: Vec<TokenRange> = Vec::new();
    for partition in topology.partitions().filter(|partition| map.is_own(*partition)) {
        let range = partition.range(bits);
        match runs.last_mut() {
            Some(run) if run.last.0.checked_add(1) == Some(range.first.0) => run.last = range.last,
            _ => runs.push(range),
        }
    }
    let (shard, began) = (store.clone(), now);
    let (schema, topology) = (Rc::clone(schema), Rc::clone(topology));
    let rules = CountingRules::new(&schema, wall);
    let estimates_groups = part < 1.0 && schema.iter().any(|it| it.id.has_items());
    Some(async move {
        let mut estimates = if estimates_groups { shard.large_groups().await } else { Vec::new() };
        estimates.retain(|it| runs.iter().any(|run| run.contains(it.token)));
        let mut census = GroupCensus::new(estimates);
        let key_of = |namespace, token: Token| TallyKey {
            namespace,
            is_replica: topology.is_replica(token.partition(bits)),
        };
        let mut tallies: BTreeMap<TallyKey, Tally> = BTreeMap::new();
        let mut read_bytes = 0;
        for range in census.sampled(sample_ranges(&runs, part)) {
            let request =
                ScanRequest { range, after: None, namespace: None, newer_than: Timestamp::ZERO };
            let mut count = |record: &RecordRef<'_>| {
                let tally = tallies.entry(key_of(record.namespace, record.token)).or_default();
                if rules.count(tally, record, record.value.len(), 1.0 / part) {
                    census.count(record);
                }
                true
            };
            // What cannot be read is reported elsewhere, and is not counted.
            read_bytes += shard.scan_sample(&request, &mut count).await;
        }
        let mut unsampled: BTreeMap<TallyKey, Vec<&GroupSize>> = BTreeMap::new();
        for group in census.unsampled() {
            unsampled.entry(key_of(group.namespace, group.token)).or_default().push(group);
        }
        for (key, groups) in unsampled {
            let tally = tallies.entry(key).or_default();
            // The estimates of the engine include dead items, which must not count against a quota.
            match schema.get(key.namespace).map(|it| schema.quota(&it.name).stored_bytes) {
                Some(1..) => {
                    let add = |tally: &mut Tally, item: SampledItem<'_>| {
                        rules.count(tally, &item.record, item.value_size, item.weight);
                    };
                    *tally = shard.sample_groups(&groups, &*tally, add).await;
                }
                _ => groups.into_iter().for_each(|group| tally.add_group(group)),
            }
        }
        let (mut stored, mut cluster_bytes) = (BTreeMap::new(), BTreeMap::new());
        let (mut expiring, mut factors) = (BTreeMap::new(), BTreeMap::new());
        for (TallyKey { namespace, is_replica }, tally) in &tallies {
            let StoredSize { keys, bytes } = tally.size();
            if keys > 0 {
                let sum: &mut StoredSize = stored.entry(*namespace).or_default();
                *sum = StoredSize { keys: sum.keys + keys, bytes: sum.bytes + bytes };
            }
            tally.add_expiring_to(expiring.entry(*namespace).or_default());
            if *is_replica {
                let factor = factors.entry(namespace.placement_group());
                let factor = *factor.or_insert_with_key(|it| cluster_factor(&topology, *it));
                cluster_bytes.insert(*namespace, tally.stored_bytes(factor));
            }
        }
        let expires = tallies.values().filter_map(|tally| tally.changes_at_ms).min();
        let groups = census.finish();
        Counted { stored, expiring, cluster_bytes, groups, seen, expires, began, read_bytes }
    })
}

/// A count has ended.
pub(crate) fn counted(
    sizes: &mut Sizes,
    quotas: &mut Quotas,
    schema: &Schema,
    now: Instant,
    counted: Counted,
) {
    assert!(sizes.is_counting, "one count runs at a time");
    let Counted { stored, expiring, cluster_bytes, groups, seen, expires, began, read_bytes } =
        counted;
    warn_of_growth(schema, &sizes.groups, &groups);
    let pause = pause_nanos(quotas, now.nanos_since(began));
    let next = sizes.next.map(|_| now.after_nanos(pause));
    quotas.set_counted_bytes(&cluster_bytes);
    *sizes = Sizes {
        next,
        is_counting: false,
        seen: Some(seen),
        expires,
        stored,
        expiring,
        groups,
        cluster_bytes,
        read_bytes: sizes.read_bytes + read_bytes,
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sample_of_a_node_does_not_grow_with_its_shards() {
        let (records, bytes) = (1 << 20, 1 << 32);
        let node_mib = |shard_count: u32| {
            (sampled_part(records, bytes, shard_count) * 4096.0 * f64::from(shard_count)).round()
        };
        assert_eq!([1, 8, 9, 192].map(node_mib), [32.0, 256.0, 256.0, 256.0]);
        assert!(sampled_part(1_000, 1 << 20, 192) >= 1.0, "a small shard is counted completely");
    }

    #[test]
    fn samples_cover_small_store_fully_and_large_store_partly() {
        let run = |first, last| TokenRange { first: Token(first), last: Token(last) };
        let runs = [run(0, 1023), run(u64::MAX - 4_095, u64::MAX)];
        let all = sample_ranges(&runs, 1.0);
        assert_eq!(all.len(), 16);
        for two in all.windows(2).filter(|two| two[1].first != runs[1].first) {
            assert_eq!(two[0].last.0 + 1, two[1].first.0);
        }
        assert_eq!(
            (all[0].first, all[7].last, all[15].last),
            (Token(0), Token(1023), Token(u64::MAX))
        );
        let covered: u64 =
            sample_ranges(&runs, 0.25).iter().map(|it| it.last.0 - it.first.0 + 1).sum();
        assert!((1_200..1_400).contains(&covered), "{covered}");
    }
}
