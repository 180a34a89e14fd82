//! Lets a quorum page use one disk. The coordinator sends its [basis](crate::replica::basis), and the other
//! replica replies with a *listing* of only the records that the coordinator had not announced.
//!
//! A listing is a page with one more byte: 1 if it omits the seen records, else 0. Linearizable keys are listed under their
//! ballots, because a value that was proposed again keeps its version. From format version 7, their listings have the
//! replica's clock (8 bytes) before the last byte, which is then 2 greater.
//!
//! Invariant: a listing omits a record only if the coordinator had seen all its writes before it read its own page. In
//! doubt, the replica lists everything.

use annulus_cluster::anti_entropy::{Basis, Tracking};
use annulus_engine::Result;
use annulus_engine::disk::Disk;
use annulus_engine::model::{PartitionId, RecordRef, SeenSet, Timestamp, TokenRange};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::{RangeRequest, ScanRequest, Shard};

use crate::context::Context;
use crate::delivery::answer::Sender;
use crate::lifecycle::SafetyRule;
use crate::metadata::upgrade::Feature;
use crate::replica::basis::{has_merged, seen_by_reader};
use crate::requests::scan::page::{PageBasis, Position};

/// Call it before the local read. Unlike a get, a page also profits without tables, because fewer keys are sent.
pub(super) fn take_basis<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    tracking: &Tracking,
) -> Option<PageBasis> {
    (cx.schema.has(Feature::ReadBasis))
        .then(|| PageBasis { basis: Some(tracking.basis()), placement: placement(cx) })
}

/// The basis to send after the local read of this range. `None` if a move may have taken records from that read.
pub(super) fn renew_basis<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    tracking: &Tracking,
    taken: PageBasis,
    range: TokenRange,
) -> Option<Basis> {
    if taken.placement != placement(cx) && cx.services.obeys(SafetyRule::RequireSameTopology) {
        return None;
    }
    let renewed = tracking.renew_basis(taken.basis?, partitions(cx, range));
    Some(if cx.services.obeys(SafetyRule::KeepPageBasis) { renewed } else { tracking.basis() })
}

fn placement<D: Disk, R: Runtime>(cx: &Context<D, R>) -> (u32, u32) {
    (cx.network.topology.generation(), cx.map.partition_bits())
}

fn partitions<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    range: TokenRange,
) -> impl Iterator<Item = PartitionId> {
    let [first, last] = [range.first, range.last].map(|it| it.partition(cx.map.partition_bits()).0);
    (first..=last).map(PartitionId)
}

/// Where this replica has writes that the coordinator of a page had not announced.
pub(super) struct Unseen<R> {
    /// In token order.
    partitions: Vec<UnseenPartition>,
    /// A flush outdates the floors, and a compaction may purge a tombstone that the coordinator has announced since.
    has_same_tables: Option<Box<dyn Fn() -> bool>>,
    runtime: R,
}

struct UnseenPartition {
    range: TokenRange,
    theirs: SeenSet,
    /// Tables without a later record contain none of those writes.
    floor: Timestamp,
}

impl<R: Runtime> Unseen<R> {
    /// `None` if all records of the range must be listed.
    pub(super) fn find<D: Disk>(
        cx: &Context<D, R>,
        tracking: &Tracking,
        reader: Sender,
        range: TokenRange,
    ) -> Option<Unseen<R>> {
        let (store, obeys) = (&cx.store, |rule| cx.services.obeys(rule));
        let (damaged, mut unseen) = (store.unknown_ranges(), Vec::new());
        for partition in partitions(cx, range) {
            let range = partition.range(cx.map.partition_bits());
            if damaged.iter().any(|it| it.overlaps(&range)) {
                match obeys(SafetyRule::ListDamaged) {
                    true => return None,
                    false => continue,
                }
            }
            let theirs = seen_by_reader(cx, tracking, reader, partition)?;
            if store.with_seen(partition, |own| theirs.covers(own)) {
                continue;
            }
            let floor = store.unseen_floor(partition, theirs);
            if floor == Timestamp::MAX && !obeys(SafetyRule::ListMemtables) {
                continue;
            }
            let floor = if obeys(SafetyRule::ListTables) { floor } else { Timestamp::MAX };
            unseen.push(UnseenPartition {
                range,
                theirs: theirs.clone(),
                // Partitions with equal floors share a scan.
                floor: floor.min(store.tables_max()),
            });
        }
        let must_watch = !unseen.is_empty() && obeys(SafetyRule::RequireSameTables);
        let has_same_tables = must_watch.then(|| Box::new(store.watch_tables()) as _);
        Some(Unseen { partitions: unseen, has_same_tables, runtime: cx.runtime.clone() })
    }

    /// Whether the reads so far have found all unseen records.
    pub(super) fn is_valid(&self) -> bool {
        self.has_same_tables.as_ref().is_none_or(|check| check())
    }

    /// As [`Shard::scan`], for the unseen records. It also stops after `count_max` omitted ones, unless that is 0, because
    /// the last token of the range may be a large group of items that the reader's page has only begun.
    pub(super) async fn scan<D: Disk>(
        &self,
        shard: &Shard<D, R>,
        request: &ScanRequest<'_>,
        count_max: u32,
        visit: &mut dyn FnMut(&RecordRef<'_>) -> bool,
    ) -> Result<Option<Position>> {
        let mut omitted = 0;
        let visit = &mut |record: &RecordRef<'_>| {
            if Some(record.namespace) != request.namespace {
                true
            } else if self.contains(record) {
                visit(record)
            } else {
                omitted += 1;
                omitted != u64::from(count_max)
            }
        };
        for run in self.partitions.chunk_by(|a, b| a.floor == b.floor) {
            let span =
                TokenRange { first: run[0].range.first, last: run[run.len() - 1].range.last };
            let Some(range) = span.intersection(&request.range) else { continue };
            let after = request.after.filter(|_| range.first == request.range.first);
            let part = ScanRequest { range, after, newer_than: run[0].floor, ..*request };
            // Each call of `Shard::scan` would count as a page, and cause compactions.
            if let Some(stopped) = shard.scan_with_neighbours(&part, visit).await? {
                return Ok(Some(stopped));
            }
            self.runtime.yield_now().await;
        }
        Ok(None)
    }

    /// As [`Shard::range`], for the unseen records.
    pub(super) async fn range<D: Disk>(
        &self,
        shard: &Shard<D, R>,
        mut request: RangeRequest,
        visit: &mut dyn FnMut(&RecordRef<'_>) -> bool,
    ) -> Result<Option<Vec<u8>>> {
        let Some(partition) = self.partitions.first() else { return Ok(None) };
        request.newer_than = Some(partition.floor);
        shard.range(request, &mut |record| !self.contains(record) || visit(record)).await
    }

    fn contains(&self, record: &RecordRef<'_>) -> bool {
        let at = self.partitions.partition_point(|it| it.range.last < record.token);
        self.partitions.get(at).is_some_and(|UnseenPartition { range, theirs, .. }| {
            range.contains(record.token)
                && !(theirs.contains(record.dot) && has_merged(record, |dot| theirs.contains(dot)))
        })
    }
}
