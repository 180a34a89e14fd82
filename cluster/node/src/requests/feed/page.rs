//! Reads one page of a change feed: from the ring of changed keys if the reader is current, otherwise by a scan that skips
//! the tables without newer records.
//!
//! Invariant: the watermark and the end of the ring were taken before the page. A page is bounded in the bytes that it
//! returns and in the records that it examines, and is sent only when its records are durable.

use std::collections::BTreeSet;
use std::rc::Rc;

use annulus_cluster::Topology;
use annulus_engine::Result;
use annulus_engine::disk::Disk;
use annulus_engine::model::items::split_item_key;
use annulus_engine::model::{RecordRef, Timestamp, Token, TokenRange};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::{ChangedKeys, KeyRingPosition, Probe, ScanRequest, Shard};
use annulus_net::server_connection::Charge;
use annulus_net::wire::changes::{ChangesHead, ChangesRequest, Exceptions};

use super::FeedRule;
use crate::context::memory::NO_MEMORY;
use crate::delivery::reply::empty_page;
use crate::requests::feed::candidates::Candidates;
use crate::requests::feed::poll::{ChangesPage, PageRecords};

/// Largest target size of a page, in bytes.
const PAGE_SIZE_MAX: u32 = 1 << 20;
/// A scan ends its page after it has examined this many bytes, whether it has returned them or not.
const EXAMINED_SIZE_MAX: usize = 16 << 20;
/// What a record counts in that beside its key and value, and what the start of a token range counts.
const RECORD_COST: usize = 256;
const RANGE_COST: usize = 16 << 10;
/// Most keys of the ring that one page looks up. They are read without a pause, in about half a millisecond.
const RING_KEYS_MAX: usize = 2048;

/// The target size of a page for which a reader has requested this one.
pub(super) fn size(requested: u32) -> u32 {
    if requested == 0 { PAGE_SIZE_MAX } else { requested.min(PAGE_SIZE_MAX) }
}

/// Whether a stored key matches the prefix of a request. With ordered items, the prefix applies to the group.
fn has_prefix(key: &[u8], request: &ChangesRequest) -> bool {
    let parts = split_item_key(key).filter(|_| request.namespace.has_items());
    parts.map_or(key, |(group, _)| group).starts_with(&request.prefix)
}

/// What the task that reads a page of a change feed needs of its shard.
pub(super) struct PageReader<D: Disk, R: Runtime> {
    pub(super) shard: Shard<D, R>,
    /// The requested tokens that this shard serves.
    pub(super) served: Vec<TokenRange>,
    /// What the reader has beyond its cursor.
    pub(super) known: Exceptions,
    /// In a linearizable namespace, the topology whose majorities settle the records.
    pub(super) voters: Option<Rc<Topology>>,
    pub(super) disabled_rule: Option<FeedRule>,
}

impl<D: Disk, R: Runtime> PageReader<D, R> {
    /// `head` has the watermark and the end of the ring.
    ///
    /// # Errors
    /// Read errors, and `Poisoned`.
    pub(super) async fn read(
        &self,
        request: &ChangesRequest,
        head: ChangesHead,
        exceptions: Exceptions,
        memory: Option<Charge>,
    ) -> Result<ChangesPage> {
        let mut memory = memory.ok_or(annulus_engine::Error::Busy { what: NO_MEMORY })?;
        let is_current = request.since.timestamp > Timestamp::ZERO
            && !request.continues_pass()
            && request.position.is_in_ring_of(&head.position);
        let position = KeyRingPosition::new(request.position.ring, request.position.offset);
        let keys = is_current
            .then(|| self.shard.changed_keys(head.watermark.namespace, position))
            .flatten();
        let candidates =
            self.voters.clone().map(|it| Box::new(Candidates::new(it, request.bytes_max)));
        let mut page = ChangesPage {
            head,
            exceptions,
            records: PageRecords { encoded: empty_page(request.bytes_max), candidates },
            next: None,
            is_from_ring: keys.is_some(),
        };
        match keys {
            Some(keys) => self.look_up(request, &keys, &mut page).await?,
            None => self.scan(request, &mut page).await?,
        }
        memory.adjust(page.records.size());
        if page.records.size() > 0 && self.disabled_rule != Some(FeedRule::Durability) {
            self.shard.wait_durable(self.shard.visible()).await?;
        }
        if let Some(candidates) = &mut page.records.candidates {
            candidates.memory = memory;
        }
        Ok(page)
    }

    fn is_wanted(
        &self,
        request: &ChangesRequest,
        head: &ChangesHead,
        record: &RecordRef<'_>,
    ) -> bool {
        record.timestamp > request.since.timestamp
            && !self.known.covers(record.timestamp, record.dot.origin.0)
            && (self.disabled_rule != Some(FeedRule::NewerRecords)
                || record.timestamp <= head.watermark.timestamp)
    }

    fn serves(&self, token: Token) -> bool {
        let at = self.served.partition_point(|range| range.last < token);
        self.served.get(at).is_some_and(|range| range.contains(token))
    }

    /// Adds the current record of each changed key.
    async fn look_up(
        &self,
        request: &ChangesRequest,
        keys: &ChangedKeys,
        page: &mut ChangesPage,
    ) -> Result<()> {
        let ChangesPage { head, records, .. } = page;
        let (namespace, mut offset) = (head.watermark.namespace, request.position.offset);
        // A hot key is sent once, unless it changes while the page waits for the disk.
        let mut sent = BTreeSet::new();
        for (token, key, after) in keys.iter().take(RING_KEYS_MAX) {
            if records.is_full() {
                break;
            }
            offset = after;
            if !self.serves(token) || !has_prefix(key, request) {
                continue;
            }
            let mut add = |found: Option<RecordRef<'_>>| {
                let found = found.filter(|record| self.is_wanted(request, head, record));
                if let Some(record) = found.filter(|record| sent.insert((token, record.version())))
                {
                    records.push(&record, after);
                }
            };
            if let Probe::Pending(read) = self.shard.probe(token, namespace, key, &mut add) {
                add(read.finish(&self.shard).await?.record());
            }
        }
        if offset < head.position.offset {
            page.end_within_ring(request, offset);
        } else {
            head.position.offset = offset;
        }
        Ok(())
    }

    /// Adds the records above the cursor in token order, from where the request continues.
    async fn scan(&self, request: &ChangesRequest, page: &mut ChangesPage) -> Result<()> {
        let ChangesPage { head, records, next, .. } = page;
        let (namespace, mut examined) = (head.watermark.namespace, 0);
        for range in self.served.iter().filter(|range| range.last >= request.from) {
            let first = range.first.max(request.from);
            if examined >= EXAMINED_SIZE_MAX {
                *next = Some((first, Vec::new()));
                return Ok(());
            }
            let has_after = first == request.from && !request.after_key().is_empty();
            // Records of other namespaces that cannot be skipped count as examined.
            let scan = ScanRequest {
                range: TokenRange { first, last: range.last },
                after: has_after.then_some((namespace, request.after_key())),
                namespace: Some(namespace),
                newer_than: request.since.timestamp,
            };
            let mut previous = first;
            let mut visit = |record: &RecordRef<'_>| {
                examined += RECORD_COST + record.key.len() + record.value.len();
                let is_new_token = std::mem::replace(&mut previous, record.token) < record.token;
                if record.namespace == namespace {
                    if self.is_wanted(request, head, record) && has_prefix(record.key, request) {
                        records.push(record, 0);
                    }
                    if records.is_full() || examined >= EXAMINED_SIZE_MAX {
                        *next = Some((record.token, record.key.to_vec()));
                    }
                } else if is_new_token && examined >= EXAMINED_SIZE_MAX {
                    *next = Some((record.token, Vec::new()));
                }
                next.is_none()
            };
            if self.shard.scan_with_neighbours(&scan, &mut visit).await?.is_some() {
                return Ok(());
            }
            examined += RANGE_COST;
        }
        Ok(())
    }
}
