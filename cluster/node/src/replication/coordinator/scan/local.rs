//! Reads this node's page of a scan, in the form in which the client receives it.
//!
//! Invariant: the page contains every key between its start and its end, or it fails. It ends within the partitions
//! that its replicas can serve; these are checked a few at a time, so a short page does not pay for the whole shard.

use annulus_cluster::linearizable::Head;
use annulus_engine::disk::Disk;
use annulus_engine::model::causality::{ContextSecret, KeyState};
use annulus_engine::model::{Kind, RecordRef, Timestamp, Token, TokenRange, WallMicros};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::{ScanRequest, Shard};
use annulus_engine::{Error, Result};
use annulus_net::wire::fields::OperationFlags;
use annulus_net::wire::response::Page;
use annulus_net::wire::scan::{KEYS_ONLY, READS, Scan, TOMBSTONES};

use super::replicas::PageReplicas;
use crate::context::quorum_page::LocalPage;
use crate::context::reply::{ReadKey, context_of, with_values};
use crate::replication::with_client_record;

/// A key whose siblings have more bytes begins a new page, so that the page fits into a message between nodes.
const SIBLINGS_LARGE: usize = 1 << 20;
/// Partitions that a page checks and reads first. Each further step covers four times as many.
const FIRST_STEP_PARTITIONS: usize = 4;

/// Fills `page`. Also returns a token up to which the replicas are known to serve it.
///
/// # Errors
/// Read errors, and `Corrupt` if the siblings of a key cannot be decoded.
pub(super) async fn read<D: Disk, R: Runtime>(
    shard: &Shard<D, R>,
    scan: &Scan<'_>,
    replicas: &PageReplicas,
    format: &PageFormat,
    page: Page,
) -> Result<(LocalPage, Token)> {
    let mut local = LocalPage::new(page);
    let mut partitions = FIRST_STEP_PARTITIONS;
    let first = scan.range.first;
    let Some(last) = replicas.last_served(shard, first, partitions) else {
        return Err(Error::Busy { what: "the partition changed while the page was started" });
    };
    let mut request = ScanRequest {
        range: TokenRange { first, last },
        after: (!scan.after.is_empty()).then_some((scan.namespace, scan.after)),
        namespace: Some(scan.namespace),
        newer_than: Timestamp::ZERO,
    };
    let (mut previous, mut deferred, mut pushed) = (None, None, Ok(()));
    loop {
        let mut visit = |record: &RecordRef<'_>| {
            let is_large = record.kind == Kind::Siblings && record.value.len() > SIBLINGS_LARGE;
            if previous.replace(record.token).is_some_and(|it| is_large && it < record.token) {
                deferred = Some((record.token, Vec::new()));
                return false;
            }
            let start = local.page.mark();
            pushed = format.push(&mut local.page, shard, record);
            match format.is_register {
                _ if replicas.peers.is_empty() => {}
                true => with_client_record(record, |record| local.list(record, start)),
                false => local.list(record, start),
            }
            pushed.is_ok() && !local.is_full()
        };
        let stopped = shard.scan(&request, &mut visit).await?;
        let last = request.range.last;
        debug_assert!(last <= scan.range.last, "a page ends within the requested range");
        if stopped.is_some() || last == scan.range.last {
            local.next = deferred.or(stopped);
            return pushed.map(|()| (local, last));
        }
        let first = Token(last.0 + 1);
        partitions *= 4;
        let Some(further) = replicas.last_served(shard, first, partitions) else {
            local.next = Some((first, Vec::new()));
            return Ok((local, last));
        };
        (request.range, request.after) = (TokenRange { first, last: further }, None);
    }
}

/// How stored records appear on a page.
pub(super) struct PageFormat {
    /// The flags of the scan.
    pub(super) flags: u16,
    pub(super) is_register: bool,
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
        let PageFormat { flags, is_register, secret, wall } = *self;
        let shows_all = flags & TOMBSTONES != 0;
        let mut push = |record: &RecordRef<'_>| {
            if flags & READS != 0 {
                let flags = OperationFlags::default()
                    .with_if(flags & KEYS_ONLY != 0, OperationFlags::VERSION_ONLY);
                let key =
                    ReadKey { secret, namespace: record.namespace, token: record.token, flags };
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
        if !is_register {
            push(record)
        } else if shows_all || Head::of(record).is_live(wall) {
            with_client_record(record, push)
        } else {
            Ok(())
        }
    }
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
