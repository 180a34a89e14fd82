//! Catch-up: a replica of a partition fetches all that it lacks from another.
//!
//! ```text
//! receiver                                 helper
//! Sync{seen, from, after}      ->          scans from there; skips what the receiver has
//!                              <-          SyncPage{records, next, its seen set before the scan}
//! merges the whole page, requests the next ...
//! after the last page, once all is visible: adopts the seen set that came with the first page
//! ```
//!
//! This covers missed writes, a helper's hints, writes of removed nodes, gaps of sequence numbers that were
//! never used, and ranges that the receiver lost. Invariant: a seen set is adopted only after every record
//! that it covers is durable here; a session that is interrupted has merged some records early and claimed
//! nothing.
//!
//! If many last-write-wins records are to come, the engine ingests them: it writes them straight to tables, which
//! become visible with the last page. Siblings and registers need the key's present state, so they go through the log.

use std::collections::BTreeSet;
use std::rc::Rc;

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::{PeerShard, Tracking};
use annulus_cluster::message::{PeerMessage, RecordPage, sync_failed};
use annulus_engine::Error;
use annulus_engine::disk::Disk;
use annulus_engine::internal::Holes;
use annulus_engine::model::internal::Hole;
use annulus_engine::model::seen::SeenSet;
use annulus_engine::model::{NamespaceId, PartitionId, RecordRef, Token, TokenRange};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::{Ingest, MergedIn, ScanRequest};

use crate::anti_entropy::streaming::StreamingResult;
use crate::anti_entropy::streaming::page::ReceivedPage;
use crate::anti_entropy::streaming::session::{
    END_OF_TOKEN, LatePageAction, Next, Session, first_token_after, page_message,
};
use crate::anti_entropy::streaming::throttle::Throttle;
use crate::context::done::ServiceResult;
use crate::context::{Context, TASKS_MAX, TaskOwner};
use crate::delivery::answer::PeerRequest;
use crate::metadata::namespaces::Mode;
use crate::metadata::upgrade::Feature;
use crate::peers::links::Lane;
use crate::replica::basis::has_merged;
use crate::replica::{is_damaged, outgoing, with_header};

/// Target size of a page, in bytes.
const PAGE_BYTES: u32 = 256 << 10;
/// Limits of the page size that a receiver may request.
pub(super) const PAGE_BYTES_RANGE: std::ops::RangeInclusive<u32> = (4 << 10)..=(4 << 20);
/// A page ends after records of this many times its size were scanned, even if the receiver has them all.
/// Otherwise the scan of a large partition would outlast the receiver's timeout, and begin again.
pub(super) const SCANNED_PAGES_MAX: usize = 32;

/// A session and its progress.
#[derive(Debug)]
pub(crate) struct Fetch {
    pub(crate) session: Session,
    /// The seen set that came with the first page.
    adopted: Option<SeenSet>,
    /// A record could not be merged yet: the seen set must not be adopted.
    is_spoiled: bool,
    /// The request for the next page waits for the throttle.
    is_held: bool,
    /// The ingestion, while no page is being merged.
    ingest: Option<Ingest>,
    /// Whether an ingestion has begun.
    has_ingested: bool,
    /// The last-write-wins keys and values that have arrived, in bytes.
    lww_bytes: u64,
}

impl Fetch {
    /// Estimates the bytes from the expected page on, which contains `bytes` and ends at `next`. Tokens are hashes.
    fn bytes_ahead(&self, bytes: usize, next: Option<Token>, partition_bits: u32) -> u64 {
        let (first, end) =
            (self.session.place.0, self.session.partition.range(partition_bits).last);
        let width = |last: Token| u128::from(last.0.saturating_sub(first.0)) + 1;
        u64::try_from(bytes as u128 * width(end) / width(next.unwrap_or(end))).unwrap_or(u64::MAX)
    }

    /// Requests the next page, unless the partition moves here and the throttle delays it.
    fn request_or_hold<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        throttle: &mut Throttle,
    ) {
        let (session, was_held) = (&mut self.session, self.is_held);
        self.is_held =
            is_throttled(cx, session.partition) && !throttle.permits(cx.now, move_rate(cx));
        if !self.is_held {
            session.request_next_page(cx, &cx.store.seen(session.partition), PAGE_BYTES);
        } else if !was_held {
            // No page has this ID, so a duplicate of the last one is ignored.
            session.id = cx.network.next_id();
        }
    }
}

/// This shard's part of the limit for moves, in bytes per second; 0 if there is none.
fn move_rate<D: Disk, R: Runtime>(cx: &Context<D, R>) -> u64 {
    cx.schema.topology_settings().move_bytes_per_second.div_ceil(cx.map.count().into())
}

fn is_throttled<D: Disk, R: Runtime>(cx: &Context<D, R>, partition: PartitionId) -> bool {
    move_rate(cx) > 0 && cx.network.topology.moves_here_from(partition).is_some()
}

/// The catch-up sessions of one shard.
#[derive(Debug, Default)]
pub(crate) struct CatchUp {
    pub(crate) sessions: Vec<Fetch>,
    throttle: Throttle,
    /// Partitions whose last session has failed and lost its ingested records. The next sessions use the log, which
    /// keeps their progress.
    interrupted: BTreeSet<PartitionId>,
}

impl CatchUp {
    /// Begins to fetch what this replica lacks of the partition.
    pub(crate) fn begin<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        partition: PartitionId,
        helper: PeerShard,
    ) {
        let first = partition.range(cx.map.partition_bits()).first;
        let session = Session::new(partition, first, helper, cx.now);
        let mut fetch = Fetch {
            session,
            adopted: None,
            is_spoiled: false,
            is_held: false,
            ingest: None,
            has_ingested: false,
            lww_bytes: 0,
        };
        fetch.request_or_hold(cx, &mut self.throttle);
        self.sessions.push(fetch);
    }

    /// A page has arrived: merges it in the background.
    pub(crate) fn take_page<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        tracking: &mut Tracking,
        PeerRequest { from, id }: PeerRequest,
        message: &PeerMessage<'_>,
        raw: &[u8],
    ) {
        // A late or duplicate page.
        let Some(fetch) = self.sessions.iter_mut().find(|fetch| fetch.session.awaits(id, from))
        else {
            return;
        };
        let Some(page) = ReceivedPage::check(cx, from, message, raw) else {
            return self.end(cx, tracking, id, false);
        };
        let ReceivedPage { ref seen, ref next, lww_bytes, .. } = page;
        // The first page's seen set is adopted at the end. A helper that has seen less since then has crashed
        // or dropped its records, so its later pages prove nothing.
        if !seen.covers(fetch.adopted.get_or_insert_with(|| seen.clone())) {
            return self.end(cx, tracking, id, false);
        }
        fetch.session.merging = true;
        fetch.lww_bytes += lww_bytes as u64;
        if is_throttled(cx, fetch.session.partition) {
            self.throttle.count(raw.len());
        }
        let (partition, mut ingest) = (fetch.session.partition, fetch.ingest.take());
        if !fetch.has_ingested && !fetch.is_spoiled && !self.interrupted.contains(&partition) {
            let bytes =
                fetch.bytes_ahead(lww_bytes, next.as_ref().map(|it| it.0), cx.map.partition_bits());
            ingest = cx.store.begin_ingest(partition, bytes);
            fetch.has_ingested = ingest.is_some();
        }
        cx.spawn_as(TaskOwner::Peer, "catch-up", async move {
            StreamingResult::SyncMerged { id, merged: merge_page(page, ingest).await }.done()
        });
    }

    /// The helper cannot read a page: ends the session, so that it does not keep other partitions waiting.
    #[cold]
    pub(crate) fn page_failed<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        tracking: &mut Tracking,
        PeerRequest { from, id }: PeerRequest,
    ) {
        if self.sessions.iter().any(|fetch| fetch.session.awaits(id, from)) {
            self.end(cx, tracking, id, false);
        }
    }

    /// A page has been merged: requests the next, awaits the commit of the ingestion, or adopts the helper's seen set.
    pub(crate) fn merged<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        tracking: &mut Tracking,
        id: u64,
        merged: Result<MergedPage, Error>,
    ) {
        // The session has ended during the merge.
        let Some(fetch) = self.sessions.iter_mut().find(|fetch| fetch.session.id == id) else {
            return;
        };
        let page = match merged {
            Ok(page) => page,
            Err(error) => {
                tracing::warn!(%error, "cannot merge a catch-up page");
                return self.end(cx, tracking, id, false);
            }
        };
        fetch.is_spoiled |= page.is_spoiled;
        fetch.ingest = page.ingest;
        cx.metrics.borrow_mut().counters.synced_records += page.merged;
        let partition = fetch.session.partition;
        if let Some(ingest) = fetch.ingest.take_if(|_| page.next.is_none()) {
            fetch.session.records += page.merged;
            tracking.note_received(partition);
            return cx.spawn_as(TaskOwner::Peer, "catch-up", async move {
                let rest = MergedPage { merged: 0, is_spoiled: false, ingest: None, next: None };
                StreamingResult::SyncMerged { id, merged: ingest.commit().await.map(|()| rest) }
                    .done()
            });
        }
        if fetch.session.merged(page.merged, page.next) {
            return fetch.request_or_hold(cx, &mut self.throttle);
        }
        // A rebuild that has begun does not expect the ingested writes in its hole.
        let range = partition.range(cx.map.partition_bits());
        if fetch.is_spoiled || (fetch.has_ingested && is_damaged(&cx.store, range)) {
            return self.end(cx, tracking, id, false);
        }
        let seen = fetch.adopted.take().expect("the first page has set it");
        let adopted = cx.store.adopt_seen(partition, &seen);
        match &adopted {
            Ok(lsn) => tracking.note_adopted(partition, lsn.0),
            Err(error) => tracing::warn!(%error, "cannot record a completed catch-up"),
        }
        self.end(cx, tracking, id, adopted.is_ok());
    }

    /// Requests late and held pages, and ends sessions that have run out of tries.
    pub(crate) fn expire<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        tracking: &mut Tracking,
    ) {
        let mut given_up = Vec::new();
        tracking.set_moves_throttled(move_rate(cx) > 0);
        for fetch in &mut self.sessions {
            if fetch.is_held {
                fetch.request_or_hold(cx, &mut self.throttle);
                continue;
            }
            let session = &mut fetch.session;
            match session.late(cx.now) {
                Some(LatePageAction::Resend) => {
                    session.request_next_page(cx, &cx.store.seen(session.partition), PAGE_BYTES);
                }
                Some(LatePageAction::GiveUp) => given_up.push(session.id),
                None => {}
            }
        }
        given_up.into_iter().for_each(|id| self.end(cx, tracking, id, false));
    }

    /// The helper is lost: ends its sessions. Another helper is chosen, or this one when it is back.
    pub(crate) fn helper_lost<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        tracking: &mut Tracking,
        node: NodeId,
    ) {
        let sessions = self.sessions.iter().map(|fetch| &fetch.session);
        let ended: Vec<u64> =
            sessions.filter(|it| it.helper.node == node).map(|session| session.id).collect();
        ended.into_iter().for_each(|id| self.end(cx, tracking, id, false));
    }

    pub(crate) fn end<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        tracking: &mut Tracking,
        id: u64,
        succeeded: bool,
    ) {
        let now = cx.now;
        // The session has ended already.
        let Some(at) = self.sessions.iter().position(|fetch| fetch.session.id == id) else {
            return;
        };
        let Fetch { session, has_ingested, lww_bytes, .. } = self.sessions.swap_remove(at);
        if succeeded {
            self.interrupted.remove(&session.partition);
            tracking.note_fetched(session.partition, session.records);
            tracking.note_bulk(session.partition, lww_bytes > cx.store.ingested_bytes_min());
        } else if has_ingested {
            self.interrupted.insert(session.partition);
        }
        tracking.sync_ended(now, session.partition, succeeded);
    }
}

/// The helper's side: one page of what the receiver may lack.
pub(crate) fn serve<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    tracking: &Tracking,
    from: PeerShard,
    message: &PeerMessage<'_>,
) {
    let PeerMessage::Sync { id, partition, seen, from: first, after, bytes_max } = *message else {
        unreachable!("dispatched by its kind");
    };
    if !cx.has_partition(partition) {
        return cx.count_peer_refusal(from);
    }
    let range = partition.range(cx.map.partition_bits());
    let Ok(mut needy) = SeenSet::decode(seen) else { return cx.count_peer_refusal(from) };
    if !range.contains(first) {
        return cx.count_peer_refusal(from);
    }
    // Before format version 6, a rebuild uses this request. It wants all records,
    // but only of some tokens, so the page before a damaged range is useful.
    let rest =
        TokenRange { first: first_token_after(first, after).min(range.last), last: range.last };
    let damage = (needy.is_empty() && cx.schema.has(Feature::SyncFailures))
        .then(|| cx.store.unknown_ranges());
    let damage =
        damage.into_iter().flatten().filter(|it| it.overlaps(&rest)).min_by_key(|it| it.first);
    if let Some(damage) = damage.filter(|it| it.contains(rest.first)) {
        return send_page(cx, from, Ok(sync_failed::encode(id, Some(damage.last))));
    }
    let last_intact = damage.map(|it| Token(it.first.0 - 1));
    cx.store.add_unused(partition, &mut needy);
    let identity = cx.store.identity();
    let first_sequence = |origin| match origin == identity.node {
        true => Some(identity.created.0),
        false => tracking.first_sequence_of(origin, partition),
    };
    let mut own_seen = Vec::new();
    let floor = cx.store.with_seen(partition, |own| {
        own.encode(&mut own_seen);
        needy.lacks_given(own, first_sequence)
    });
    if !cx.network.topology.is_replica_of(partition, from.node) {
        // One of the topologies is outdated. An empty page would claim that there is nothing.
        return cx.correct(from);
    }
    // The receiver requests the page again.
    if cx.tasks.len() >= TASKS_MAX {
        return;
    }
    let bytes_max = bytes_max.clamp(*PAGE_BYTES_RANGE.start(), *PAGE_BYTES_RANGE.end()) as usize;
    let after = after.map(|(namespace, key)| (namespace, key.to_vec()));
    let range = TokenRange { first, last: last_intact.unwrap_or(range.last) };
    let (shard, incarnation) = (cx.store.clone(), cx.store.incarnation(partition));
    let schema = Rc::clone(&cx.schema);
    cx.spawn_as(TaskOwner::Peer, "catch-up", async move {
        let mut page = RecordPage::new();
        let mut last_namespace = NamespaceId(0);
        let (mut next, mut scanned_bytes) = (None, 0);
        if let Some(floor) = floor {
            let after = after.as_ref().map(|(namespace, key)| (*namespace, key.as_slice()));
            let request = ScanRequest { range, after, namespace: None, newer_than: floor };
            let scanned = shard
                .scan(&request, &mut |record| {
                    last_namespace = record.namespace;
                    if record.timestamp > floor
                        && schema.get(record.namespace).is_some()
                        && !has_merged(record, |dot| needy.contains(dot))
                    {
                        // The present state: the key may have been written since the request, and is then
                        // stored without the version vector of that time.
                        let record = with_header(&schema, record);
                        page.push(&outgoing(&shard, &record.as_ref()).as_ref());
                    }
                    scanned_bytes += record.key.len() + record.value.len();
                    page.size() < bytes_max && scanned_bytes < SCANNED_PAGES_MAX * bytes_max
                })
                .await;
            match scanned {
                Ok(place) => next = place,
                Err(error) if schema.has(Feature::SyncFailures) => {
                    tracing::warn!(%error, "cannot read a page for another replica");
                    return StreamingResult::SyncServed {
                        to: from,
                        page: Ok(sync_failed::encode(id, None)),
                    }
                    .done();
                }
                // The receiver times out instead.
                Err(error) => {
                    return StreamingResult::SyncServed { to: from, page: Err(error) }.done();
                }
            }
        }
        let next = next.as_ref();
        let next = next.map(|(token, key)| (*token, last_namespace, key.as_slice()));
        let next = next.or(last_intact.map(|token| (token, END_OF_TOKEN.0, END_OF_TOKEN.1)));
        let bytes = page_message(id, partition, &page, next, &own_seen, incarnation);
        StreamingResult::SyncServed { to: from, page: Ok(bytes) }.done()
    });
}

/// A page for another replica has been read.
pub(crate) fn send_page<D: Disk, R: Runtime>(
    cx: &mut Context<D, R>,
    to: PeerShard,
    page: Result<Vec<u8>, Error>,
) {
    match page {
        Ok(bytes) => cx.network.outbox.post_bytes(to, Lane::Background, &bytes),
        Err(error) => tracing::warn!(%error, "cannot read a page for another replica"),
    }
}

/// Merges the records that this replica has not seen, or leaves them to the session's ingestion.
async fn merge_page<D: Disk, R: Runtime>(
    page: ReceivedPage<D, R>,
    mut ingest: Option<Ingest>,
) -> Result<MergedPage, Error> {
    let (shard, mut is_spoiled) = (&page.shard, false);
    let merge = async |record: &RecordRef<'_>, mode| match (mode, &mut ingest) {
        (Mode::Siblings, _) => shard.merge_in_state(record).await,
        (Mode::Lww, Some(ingest)) => shard.merge_into(ingest, record, page.runtime.wall()),
        (Mode::Lww, None) => shard.merge_unseen(record, page.runtime.wall()),
        (Mode::Linearizable, _) => {
            let found = match shard.get_taken(record.token, record.namespace, record.key).await {
                Err(Error::Corrupt { .. }) => {
                    // The unreadable record was also a promise.
                    let newest = Hole::newest_at(&Holes(shard).list(), record.token);
                    page.late.raise(shard.partition_of(record.token), newest.unwrap_or_default());
                    None
                }
                found => found?,
            };
            let merged = page.merge_register(record, found)?;
            is_spoiled |= merged.is_none();
            Ok(merged.unwrap_or(MergedIn::Duplicate))
        }
    };
    let merged = page.apply(page.records(), merge).await?;
    // A spoiled session adopts nothing, so the next one fetches the ingested records again.
    let mut ingest = ingest.filter(|_| !is_spoiled);
    match &mut ingest {
        Some(ingest) if page.next.is_none() => ingest.finish(page.topology).await?,
        Some(ingest) => ingest.write().await?,
        None => {}
    }
    Ok(MergedPage { merged, is_spoiled, ingest, next: page.next })
}

/// The result of merging a page.
#[derive(Debug)]
pub(crate) struct MergedPage {
    /// Number of records that were new here.
    pub(crate) merged: u64,
    /// A key must be repaired first.
    pub(crate) is_spoiled: bool,
    /// Holds the session's records that go straight to tables, until they are committed.
    pub(crate) ingest: Option<annulus_engine::shard::Ingest>,
    /// Where the next page begins.
    pub(crate) next: Next,
}
