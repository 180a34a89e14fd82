//! Validates and applies a page of another replica. Catch-up and repair differ only in the records that they choose.
//!
//! Invariant: the whole page is validated before any record is merged. The topology under which it arrived is not
//! confirmed as replaced while it is applied.

use std::rc::Rc;

use annulus_cluster::anti_entropy::PeerShard;
use annulus_cluster::message::{PeerMessage, Reason};
use annulus_engine::Error;
use annulus_engine::disk::Disk;
use annulus_engine::log::Lsn;
use annulus_engine::model::seen::SeenSet;
use annulus_engine::model::{Kind, PartitionId, Record, RecordRef};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::{MergedIn, Shard};

use crate::anti_entropy::streaming::session::Next;
use crate::context::Context;
use crate::context::late_records::LateRecords;
use crate::metadata::namespaces::{Mode, Schema};
use crate::timeouts::BUSY_PAUSE_NANOS;

/// Records merged between two yields, about 50 us: requests do not wait for a whole page.
pub(super) const RECORDS_AT_ONCE: usize = 32;

/// A valid `SyncPage`, and what a task needs to apply it.
pub(super) struct ReceivedPage<D: Disk, R: Runtime> {
    pub(super) shard: Shard<D, R>,
    pub(super) runtime: R,
    pub(super) late: LateRecords,
    pub(super) schema: Rc<Schema>,
    pub(super) partition: PartitionId,
    /// What the sender had seen before it read the records.
    pub(super) seen: SeenSet,
    pub(super) next: Next,
    /// The size of its last-write-wins keys and values.
    pub(super) lww_bytes: usize,
    raw: Vec<u8>,
    pub(super) topology: Rc<()>,
}

impl<D: Disk, R: Runtime> ReceivedPage<D, R> {
    /// `raw` is the encoded message.
    pub(super) fn check(
        cx: &Context<D, R>,
        from: PeerShard,
        message: &PeerMessage<'_>,
        raw: &[u8],
    ) -> Option<Self> {
        let &PeerMessage::SyncPage { partition, next, .. } = message else {
            unreachable!("dispatched by its kind")
        };
        let (seen, lww_bytes) = check_page(cx, from, message)?;
        Some(ReceivedPage {
            shard: cx.store.clone(),
            runtime: cx.runtime.clone(),
            late: cx.late.clone(),
            schema: Rc::clone(&cx.schema),
            partition,
            seen,
            next: next.map(|(token, namespace, key)| (token, namespace, key.to_vec())),
            lww_bytes,
            raw: raw.to_vec(),
            topology: cx.merge_token(),
        })
    }

    pub(super) fn records(&self) -> impl Iterator<Item = RecordRef<'_>> {
        let Ok(PeerMessage::SyncPage { records, .. }) = PeerMessage::decode(&self.raw) else {
            unreachable!("these bytes were decoded on receipt");
        };
        records.iter()
    }

    /// Merges records in order, and waits until they are visible. Returns how many were new. While memory is full,
    /// `merge` is called again, so that its checks also hold after the wait.
    pub(super) async fn apply<'a>(
        &self,
        records: impl Iterator<Item = RecordRef<'a>>,
        mut merge: impl AsyncFnMut(&RecordRef<'_>, Mode) -> Result<MergedIn, Error>,
    ) -> Result<u64, Error> {
        let (mut last, mut count) = (Lsn::ZERO, 0);
        for (at, record) in records.enumerate() {
            if at % RECORDS_AT_ONCE == RECORDS_AT_ONCE - 1 {
                self.runtime.yield_now().await;
            }
            let namespace = self.schema.get(record.namespace).expect("the record was validated");
            let mode = if record.kind == Kind::Siblings { Mode::Siblings } else { namespace.mode };
            let merged =
                retry_while_busy(&self.runtime, async || merge(&record, mode).await).await?;
            if let MergedIn::Applied(lsn) = merged {
                (last, count) = (last.max(lsn), count + 1);
            }
        }
        self.shard.wait_visible(last).await.map(|()| count)
    }

    /// Merges a record of a register, unless `found` is as new. `None` if the key must be repaired first.
    pub(super) fn merge_register(
        &self,
        record: &RecordRef<'_>,
        found: Option<Record>,
    ) -> Result<Option<MergedIn>, Error> {
        if found.is_some_and(|it| it.as_ref().version() >= record.version()) {
            return Ok(Some(MergedIn::Duplicate));
        }
        Ok(self.late.merge(&self.shard, record, self.runtime.wall())?.map(MergedIn::Applied))
    }
}

/// Returns the seen-set of a valid `SyncPage`, and the size of its last-write-wins keys and values. An invalid page is
/// counted as refused. One with an unknown namespace is only dropped: it has crossed a change of the schema.
pub(super) fn check_page<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    from: PeerShard,
    message: &PeerMessage<'_>,
) -> Option<(SeenSet, usize)> {
    let &PeerMessage::SyncPage { partition, records, seen, .. } = message else {
        unreachable!("dispatched by its kind")
    };
    let lww_bytes = records.iter().try_fold(0, |sum, record| {
        let is_lww = cx.check_peer_record(&record).map_err(|it| it.1)? == Mode::Lww;
        let bytes = if is_lww { record.key.len() + record.value.len() } else { 0 };
        let is_inside = record.token.partition(cx.map.partition_bits()) == partition;
        if is_inside { Ok(sum + bytes) } else { Err(Reason::Shard) }
    });
    let (true, Ok(lww_bytes), Ok(seen)) =
        (cx.has_partition(partition), lww_bytes, SeenSet::decode(seen))
    else {
        if lww_bytes != Err(Reason::Namespace) {
            cx.count_peer_refusal(from);
        }
        return None;
    };
    Some((seen, lww_bytes))
}

/// Repeats a merge while memory is full.
pub(super) async fn retry_while_busy<T>(
    runtime: &impl Runtime,
    mut merge: impl AsyncFnMut() -> Result<T, Error>,
) -> Result<T, Error> {
    loop {
        match merge().await {
            Err(Error::Busy { .. }) => {
                runtime.sleep_until(runtime.now().after_nanos(BUSY_PAUSE_NANOS)).await
            }
            merged => return merged,
        }
    }
}
