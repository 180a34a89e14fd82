//! Reads this node's page of a scan, in the form in which the client receives it.
//!
//! Invariant: the page contains every key between its start and its end, or it fails. It ends within the partitions
//! that its replicas can serve; these are checked a few at a time, so a short page does not pay for the whole shard.

use annulus_cluster::linearizable::Head;
use annulus_cluster::linearizable::expiry::ExpiryView;
use annulus_engine::disk::Disk;
use annulus_engine::model::causality::{ContextSecret, KeyState};
use annulus_engine::model::{Kind, RecordRef, Timestamp, Token, TokenRange, WallMicros};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::{RangeRequest, ScanRequest, Shard};
use annulus_engine::{Error, Result};
use annulus_net::wire::fields::OperationFlags;
use annulus_net::wire::response::Page;
use annulus_net::wire::scan::{KEYS_ONLY, READS, Scan, TOMBSTONES};

use super::listing::Unseen;
use super::replicas::PageReplicas;
use crate::delivery::reply::{ReadKey, context_of, with_client_record, with_values};
use crate::requests::scan::page::{Agreement, LocalPage, Position};

/// A key whose siblings have more bytes begins a new page, so that the page fits into a message between nodes.
const SIBLINGS_LARGE: usize = 1 << 20;
/// Partitions that a page checks and reads first. Each further step covers four times as many.
const FIRST_STEP_PARTITIONS: usize = 4;

/// Fills `page`, perhaps only with the `unseen` records. Also returns a token up to which the replicas are known to serve it.
///
/// # Errors
/// Read errors, and `Corrupt` if the siblings of a key cannot be decoded.
pub(super) async fn read<D: Disk, R: Runtime>(
    shard: &Shard<D, R>,
    scan: &Scan<'_>,
    replicas: &PageReplicas,
    format: &PageFormat,
    unseen: Option<&Unseen<R>>,
    page: Page,
) -> Result<(LocalPage, Token)> {
    let mut filler = Filler {
        shard,
        format,
        lists_keys: !replicas.peers.is_empty() || replicas.requires_chosen,
        local: LocalPage::new(page),
        previous: None,
        deferred: None,
        pushed: Ok(()),
    };
    filler.local.omits_seen = unseen.is_some();
    let mut partitions = FIRST_STEP_PARTITIONS;
    let first = scan.range.first;
    let Some(last) = replicas.last_served(shard, first, partitions) else {
        return Err(Error::Busy { what: "the partition changed while the page was started" });
    };
    if let Some(selection) = scan.selection() {
        let mut request =
            RangeRequest::new(first, scan.namespace, selection.keys(), scan.direction());
        request.expected_count =
            if scan.count_max == 0 { usize::MAX } else { scan.count_max as usize };
        let stopped = match unseen {
            Some(unseen) => unseen.range(shard, request, &mut |record| filler.add(record)).await?,
            None => shard.range(request, &mut |record| filler.add(record)).await?,
        };
        return filler.finish(stopped.map(|key| (first, key)), first);
    }
    let mut request = ScanRequest {
        range: TokenRange { first, last },
        after: (!scan.after.is_empty()).then_some((scan.namespace, scan.after)),
        namespace: Some(scan.namespace),
        newer_than: Timestamp::ZERO,
    };
    loop {
        let stopped = match unseen {
            Some(unseen) => {
                unseen
                    .scan(shard, &request, scan.count_max, &mut |record| filler.add(record))
                    .await?
            }
            None => shard.scan(&request, &mut |record| filler.add(record)).await?,
        };
        let last = request.range.last;
        debug_assert!(last <= scan.range.last, "a page ends within the requested range");
        if stopped.is_some() || last == scan.range.last {
            return filler.finish(stopped, last);
        }
        let first = Token(last.0 + 1);
        partitions *= 4;
        let Some(further) = replicas.last_served(shard, first, partitions) else {
            return filler.finish(Some((first, Vec::new())), last);
        };
        (request.range, request.after) = (TokenRange { first, last: further }, None);
    }
}

/// Adds the records that the engine visits to a page.
struct Filler<'a, D: Disk, R: Runtime> {
    shard: &'a Shard<D, R>,
    format: &'a PageFormat,
    /// Whether the page will be checked before it is sent.
    lists_keys: bool,
    local: LocalPage,
    /// The last record that was added. Its key is kept only if it is an item.
    previous: Option<Position>,
    /// Where the next page begins, if the last record that was visited is left to it.
    deferred: Option<Position>,
    pushed: Result<()>,
}

impl<D: Disk, R: Runtime> Filler<'_, D, R> {
    /// Returns whether the page takes further records.
    fn add(&mut self, record: &RecordRef<'_>) -> bool {
        if record.kind == Kind::Siblings && record.value.len() > SIBLINGS_LARGE {
            self.deferred = match self.previous.take() {
                Some((token, _)) if token < record.token => Some((record.token, Vec::new())),
                previous => previous.filter(|(_, key)| !key.is_empty()),
            };
            if self.deferred.is_some() {
                return false;
            }
        }
        let (token, key) = self.previous.get_or_insert_default();
        *token = record.token;
        key.clear();
        if record.namespace.has_items() {
            key.extend_from_slice(record.key);
        }
        let (start, local) = (self.local.page.mark(), &mut self.local);
        self.pushed = self.format.push(&mut local.page, self.shard, record);
        match self.format.register {
            _ if !self.lists_keys => {}
            Some(expiry) => {
                let agreement = match expiry.is_decided(&Head::of(record), self.format.wall) {
                    true => Agreement::VersionAndKind,
                    false => Agreement::Never,
                };
                let list = |record: &RecordRef<'_>| local.list(record, start, agreement);
                match self.format.compares_ballots {
                    true => with_ballot(record, list),
                    false => with_client_record(record, list),
                }
            }
            None => local.list(record, start, Agreement::Version),
        }
        self.pushed.is_ok() && !local.is_full()
    }

    /// `next` is where the engine would continue.
    fn finish(mut self, next: Option<Position>, last: Token) -> Result<(LocalPage, Token)> {
        self.local.next = self.deferred.or(next);
        self.pushed.map(|()| (self.local, last))
    }
}

/// How stored records appear on a page.
pub(super) struct PageFormat {
    /// The flags of the scan.
    pub(super) flags: u16,
    /// Set in a linearizable namespace.
    pub(super) register: Option<ExpiryView>,
    /// Whether the page is a listing, or will be compared with listings.
    pub(super) is_listing: bool,
    pub(super) compares_ballots: bool,
    pub(super) secret: ContextSecret,
    pub(super) wall: WallMicros,
}

impl PageFormat {
    /// Adds what the client sees of a record, which may be nothing.
    fn push<D: Disk, R: Runtime>(
        &self,
        page: &mut Page,
        shard: &Shard<D, R>,
        record: &RecordRef<'_>,
    ) -> Result<()> {
        let PageFormat { flags, register, is_listing, secret, wall, .. } = *self;
        let shows_all = flags & TOMBSTONES != 0;
        let mut push = |record: &RecordRef<'_>| {
            if flags & READS != 0 {
                let flags = OperationFlags::default()
                    .with_if(flags & KEYS_ONLY != 0, OperationFlags::VERSION_ONLY);
                let RecordRef { namespace, token, timestamp: purged, .. } = *record;
                let key = ReadKey { secret, namespace, token, flags, purged };
                return push_read(page, shard, key, record, wall);
            }
            if record.kind == Kind::Siblings && !shows_all {
                return push_siblings(page, shard, record, wall);
            }
            if shows_all || record.is_live(wall) {
                page.push(record);
            }
            Ok(())
        };
        if register.is_none() {
            push(record)
        } else if is_listing {
            with_ballot(record, push)
        } else if shows_all || Head::of(record).is_live(wall) {
            with_client_record(record, push)
        } else {
            Ok(())
        }
    }
}

/// Shows a linearizable record as clients see it, but under its ballot.
fn with_ballot<T>(record: &RecordRef<'_>, show: impl FnOnce(&RecordRef<'_>) -> T) -> T {
    let RecordRef { timestamp, dot, .. } = *record;
    with_client_record(record, |shown| show(&RecordRef { timestamp, dot, ..*shown }))
}

/// A key with its live values, if it has any, and the context of a reader who sees them.
fn push_read<D: Disk, R: Runtime>(
    page: &mut Page,
    shard: &Shard<D, R>,
    key: ReadKey,
    record: &RecordRef<'_>,
    wall: WallMicros,
) -> Result<()> {
    let context = |state: &KeyState<'_>| context_of(state, &shard.base(key.token));
    with_values(key, Some(record), wall, context, |found| {
        let (values, context) = found.map_err(|_| invalid_siblings(shard, record))?;
        if !values.is_empty() {
            page.push_read(record, values, context);
        }
        Ok(())
    })
}

/// A scan returns each live sibling as a record of its own, so that a copy made from it is complete.
fn push_siblings<D: Disk, R: Runtime>(
    page: &mut Page,
    shard: &Shard<D, R>,
    record: &RecordRef<'_>,
    wall: WallMicros,
) -> Result<()> {
    let state = KeyState::of_record(record).map_err(|_| invalid_siblings(shard, record))?;
    for sibling in state.live(wall) {
        page.push(&RecordRef {
            kind: Kind::Put,
            dot: sibling.dot,
            timestamp: sibling.timestamp,
            expiry_ms: sibling.expiry_ms,
            value: sibling.value,
            ..*record
        });
    }
    Ok(())
}

/// Logs and returns the error. The checksum of the record was correct, so the cause is a bug.
#[cold]
fn invalid_siblings<D: Disk, R: Runtime>(shard: &Shard<D, R>, record: &RecordRef<'_>) -> Error {
    let (namespace, token) = (record.namespace.0, record.token);
    tracing::error!(namespace, %token, "scan failed: cannot decode the siblings of a key; please report this bug");
    let what =
        format!("cannot decode the siblings of a key with token {token}; please report this bug");
    Error::corrupt(shard.dir(), 0, what)
}

#[cfg(test)]
mod tests;
