//! Serves the rebuild of another member: one page of all readable records, and what this shard cannot vouch for.
//!
//! Invariant: the page's seen-set is from before its scan, and its holes include all that existed during the scan. The
//! shard has refused the ballots up to the fence, and the writes that the rebuild seeks, before it took that seen-set.

use std::rc::Rc;

use annulus_cluster::anti_entropy::PeerShard;
use annulus_cluster::internal::{HOLES_MAX, RebuildPage, RebuildPrefix, RebuildRead};
use annulus_cluster::message::{PeerMessage, RecordPage, sync_failed};
use annulus_engine::disk::Disk;
use annulus_engine::internal::Holes;
use annulus_engine::model::internal::Hole;
use annulus_engine::model::seen::SeenSet;
use annulus_engine::model::{NamespaceId, Timestamp, TokenRange};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::ScanRequest;
use annulus_engine::{Error, checksum};

use crate::anti_entropy::streaming::StreamingResult;
use crate::anti_entropy::streaming::catch_up::{PAGE_BYTES_RANGE, SCANNED_PAGES_MAX, send_page};
use crate::anti_entropy::streaming::session::page_message;
use crate::context::done::ServiceResult;
use crate::context::{Context, TASKS_MAX, TaskOwner};
use crate::replica::overtaken::OvertakenWrites;
use crate::replica::{outgoing, with_header};

pub(crate) fn serve<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    overtaken: &mut OvertakenWrites,
    from: PeerShard,
    RebuildRead { last, fence, newest }: RebuildRead,
    message: &PeerMessage<'_>,
) {
    let PeerMessage::Sync { id, partition, seen, from: first, after, bytes_max, .. } = *message
    else {
        unreachable!("the prefix was decoded with its kind");
    };
    let whole = cx.has_partition(partition).then(|| partition.range(cx.map.partition_bits()));
    let whole = whole.filter(|it| it.contains(first) && it.contains(last) && first <= last);
    let (Some(whole), Ok(sought)) = (whole, SeenSet::decode(seen)) else {
        return cx.count_peer_refusal(from);
    };
    // A failed drive may return with its data.
    if cx.store.is_poisoned() || cx.store.clock_observe(fence, cx.wall).is_err() {
        return send_page(cx, from, Ok(sync_failed::encode(id, None)));
    }
    // The receiver requests the page again.
    if cx.tasks.len() >= TASKS_MAX {
        return;
    }
    let range = TokenRange { first, last };
    cx.late.fence(range, fence);
    if !sought.is_empty() {
        overtaken.add(partition, &sought, newest, cx.now);
    }
    let bytes_max = bytes_max.clamp(*PAGE_BYTES_RANGE.start(), *PAGE_BYTES_RANGE.end()) as usize;
    let after = after.map(|(namespace, key)| (namespace, key.to_vec()));
    let (shard, services) = (cx.store.clone(), Rc::clone(&cx.services));
    let has_amnesia = super::merge::has_amnesia(cx, partition);
    cx.spawn_as(TaskOwner::Peer, "rebuild", async move {
        let read = async {
            // The log may have accepted a record just before the fence.
            shard.wait_visible(shard.appended()).await?;
            let incarnation = || shard.incarnation(shard.partition_of(first));
            let (mut seen, before) = (Vec::new(), incarnation());
            shard.with_seen(shard.partition_of(first), |own| own.encode(&mut seen));
            // An older schema could lack the namespace of a write that is in the seen-set.
            let schema = services.schema();
            let (mut page, mut last_namespace, mut scanned_bytes) =
                (RecordPage::new(), NamespaceId(0), 0);
            let after = after.as_ref().map(|(namespace, key)| (*namespace, key.as_slice()));
            let request =
                ScanRequest { range, after, namespace: None, newer_than: Timestamp::ZERO };
            let scanned = Holes(&shard)
                .scan(&request, &mut |record, is_latest| {
                    last_namespace = record.namespace;
                    if schema.get(record.namespace).is_some() {
                        let record = with_header(&schema, record);
                        // Filling an earlier state would claim that the siblings of the unreadable one were replaced.
                        match is_latest {
                            true => page.push(&outgoing(&shard, &record.as_ref()).as_ref()),
                            false => page.push(&record.as_ref()),
                        }
                    }
                    scanned_bytes += record.key.len() + record.value.len();
                    page.size() < bytes_max && scanned_bytes < SCANNED_PAGES_MAX * bytes_max
                })
                .await?;
            if incarnation() != before {
                return Err(Error::Busy { what: "the partition was dropped during the scan" });
            }
            let next =
                scanned.next.as_ref().map(|(token, key)| (*token, last_namespace, key.as_slice()));
            let covered = TokenRange { first, last: next.map_or(last, |it| it.0) };
            let prefix = RebuildPage {
                has_amnesia,
                schema_epoch: services.schema().epoch(),
                digest: digest(&Hole::within(&scanned.holes, whole)),
                holes: joined(&Hole::within(&scanned.holes, covered)),
            };
            let message = page_message(id, partition, &page, next, &seen, before);
            Ok([RebuildPrefix::Page(prefix).encode(), message].concat())
        };
        let page = read.await.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read a page for another replica");
            sync_failed::encode(id, None)
        });
        StreamingResult::SyncServed { to: from, page: Ok(page) }.done()
    });
}

fn digest(holes: &[Hole]) -> u64 {
    let fields = holes.iter().flat_map(|it| [it.first.0, it.last.0, it.newest.0]);
    let bytes: Vec<u8> = fields.flat_map(u64::to_le_bytes).collect();
    match holes.len() as u64 {
        0 => 0,
        count => count << 32 | u64::from(checksum::salted_parts(0, 0, &bytes, &[])),
    }
}

/// Joins neighbours among sorted holes until they fit into a page.
fn joined(holes: &[Hole]) -> Vec<Hole> {
    let join =
        |a: Hole, b: Hole| Hole { last: a.last.max(b.last), newest: a.newest.max(b.newest), ..a };
    let groups = holes.chunks(holes.len().div_ceil(HOLES_MAX).max(1));
    groups.filter_map(|group| group.iter().copied().reduce(join)).collect()
}
