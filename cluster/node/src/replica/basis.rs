//! Lets a read over several replicas use one disk. `annulus_cluster::anti_entropy` (`basis.rs`) has the protocol.
//!
//! Invariant: a replica reports "nothing new" only if every write of the key that it has acknowledged was seen by the
//! reader before the reader took its basis. In doubt, it reads the key.

use annulus_cluster::NodeId;
use annulus_cluster::anti_entropy::{Basis, Tracking};
use annulus_engine::disk::Disk;
use annulus_engine::model::causality::KeyState;
use annulus_engine::model::seen::SeenSet;
use annulus_engine::model::{Dot, Kind, NamespaceId, PartitionId, RecordRef, Token};
use annulus_engine::runtime::Runtime;

use crate::context::Context;
use crate::context::view::View;
use crate::delivery::answer::Sender;
use crate::lifecycle::SafetyRule;
use crate::metadata::upgrade::Feature;

/// The basis for reads of this replica that begin from now on. Without tables, there is no disk read to save. A
/// fallback replica must not use it, because it drops what it has announced.
#[inline]
pub(crate) fn take<D: Disk, R: Runtime>(cx: &Context<D, R>, tracking: &Tracking) -> Option<Basis> {
    (cx.store.has_tables() && cx.schema.has(Feature::ReadBasis)).then(|| tracking.basis())
}

/// Writes that the sender had seen before its own read. `None` unless this shard's seen-set can be compared with them.
pub(crate) fn seen_by_reader<'t, D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    tracking: &'t Tracking,
    sender: Sender,
    partition: PartitionId,
) -> Option<&'t SeenSet> {
    let (version, view) = (sender.basis?, View { shard: &cx.store, wall: cx.wall });
    let is_comparable = sender.splits == cx.map.partitioning().splits
        && tracking.is_holder(partition)
        && tracking.is_complete_up_to(partition, cx.store.unnoted_max(), &view);
    is_comparable.then(|| tracking.seen_at_basis(sender.from, version, partition))?
}

/// Whether the sender's own read includes every visible write of the key on this replica. It never uses the disk.
#[inline]
pub(crate) fn has_nothing_new<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    tracking: &Tracking,
    sender: Sender,
    token: Token,
    namespace: NamespaceId,
    key: &[u8],
) -> bool {
    let (store, partition) = (&cx.store, token.partition(cx.map.partition_bits()));
    let obeys = |rule| cx.services.obeys(rule);
    if sender.basis.is_none()
        || (store.is_in_memtable(token, namespace, key) && obeys(SafetyRule::SearchMemtables))
        || (store.is_unknown(token) && obeys(SafetyRule::RequireIntact))
    {
        return false;
    }
    let is_known = seen_by_reader(cx, tracking, sender, partition).is_some_and(|theirs| {
        let floor = store.unseen_floor(partition, theirs);
        !(store.may_have_above(token, namespace, key, floor) && obeys(SafetyRule::SearchTables))
    });
    cx.timings.counters().replica_reads_saved += u64::from(is_known);
    is_known
}

/// Whether a node that has reported "nothing new" has the same record as this replica's own read, which has found this
/// dot. Without a record, the key was never written, or all replicas had the tombstone that was purged here.
#[inline]
pub(crate) fn has_same<D: Disk, R: Runtime>(
    cx: &Context<D, R>,
    tracking: &Tracking,
    basis: Basis,
    node: NodeId,
    token: Token,
    found: Option<Dot>,
) -> bool {
    let partition = token.partition(cx.map.partition_bits());
    found.is_none_or(|dot| tracking.was_announced(basis, node, partition, dot))
        || !cx.services.obeys(SafetyRule::RequireAnnounced)
        || (!cx.services.obeys(SafetyRule::IgnoreLaterAnnouncements)
            && found
                .is_some_and(|dot| tracking.was_announced(tracking.basis(), node, partition, dot)))
}

/// Whether a replica with these dots has merged every write in the record.
pub(crate) fn has_merged(record: &RecordRef<'_>, has_seen: impl Fn(Dot) -> bool) -> bool {
    if record.kind != Kind::Siblings {
        return has_seen(record.dot);
    }
    KeyState::of_record(record)
        .is_ok_and(|state| state.siblings().iter().all(|sibling| has_seen(sibling.dot)))
}
