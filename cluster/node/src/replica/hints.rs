//! Hints: records that this shard keeps for replicas of a partition while they cannot be reached.
//!
//! On the write path of a sloppy quorum: before another coordinator's record is merged, and before this
//! shard's own append when it coordinates for replicas that are all away. Invariant: hints stay within
//! their [quota](annulus_cluster::hints), and a write beyond it is refused before anything is done. A hint
//! is counted no later than it is stored; records that a move has turned into hints are counted soon after it. When the replicas have all hints of a partition, it is dropped
//! here.

use std::collections::VecDeque;
use std::rc::Rc;

use annulus_cluster::Topology;
use annulus_cluster::anti_entropy::{Succession, Tracking};
use annulus_cluster::hints::{HintQuota, size_of};
use annulus_cluster::message::PeerMessage;
use annulus_engine::disk::Disk;
use annulus_engine::model::{PartitionId, RecordRef, Token};
use annulus_engine::runtime::Runtime;

use crate::context::view::View;
use crate::context::{Context, Network};
use crate::metrics::ShardSnapshot;
use crate::peers::links::Lane;

/// Most partitions of one call of [`Hints::count_some`].
const COUNTED_PARTITIONS_MAX: usize = 16;
/// The call also ends after partitions of this size, because records in memory are visited one by one.
const COUNTED_BYTES_MAX: u64 = 1 << 20;

/// Most partitions of one call of [`Hints::count_moved`], which also ends at that size.
const MOVED_PARTITIONS_MAX: usize = 256;

/// The hints of one shard and their quota.
pub(crate) struct Hints {
    quota: HintQuota,
    /// The previous topology, while requests that were planned with it are still accepted.
    previous: Option<Rc<Topology>>,
    /// Where [`Hints::count_some`] continues.
    next_counted: PartitionId,
    /// Partitions whose replica sets have changed since they were counted.
    moved: VecDeque<PartitionId>,
}

/// An admitted hint: its partition and size.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Hint {
    partition: PartitionId,
    bytes: u64,
}

/// The hint quota is full, or the shard must stay empty.
pub(crate) struct QuotaFull;

impl Hints {
    pub(crate) fn new(bytes_max: u64) -> Hints {
        Hints {
            quota: HintQuota::new(bytes_max),
            previous: None,
            next_counted: PartitionId(0),
            moved: VecDeque::new(),
        }
    }

    /// A new topology was applied. Until [`Hints::end_grace`], records of partitions that have just left this
    /// node are accepted whatever the quota: coordinators that lack the new topology need its acknowledgement.
    pub(crate) fn begin_grace(&mut self, previous: &Rc<Topology>) {
        self.previous.get_or_insert_with(|| Rc::clone(previous));
    }

    /// Requests of older topologies are refused from now on.
    pub(crate) fn end_grace(&mut self) {
        self.previous = None;
    }

    /// Whether a record of this token would be a hint, and if so, whether the quota has room for it.
    pub(crate) fn admit(
        &mut self,
        topology: &Topology,
        tracking: &Tracking,
        token: Token,
        bytes: u64,
    ) -> Result<Option<Hint>, QuotaFull> {
        let partition = token.partition(topology.partition_bits());
        if tracking.succession() == Succession::Unconfirmed {
            return Err(QuotaFull);
        }
        if tracking.is_holder(partition) {
            return Ok(None);
        }
        // A new replica must start empty.
        if topology.is_preparing(partition) {
            return Err(QuotaFull);
        }
        let was_replica = self.previous.as_ref().is_some_and(|previous| {
            previous.is_replica_of(token.partition(previous.partition_bits()), previous.own())
        });
        // A leaving node would have to hand its hints over.
        match was_replica || (!topology.is_leaving() && self.quota.admit(bytes)) {
            true => Ok(Some(Hint { partition, bytes })),
            false => Err(QuotaFull),
        }
    }

    /// The same for a record from another node.
    pub(super) fn admit_record(
        &mut self,
        topology: &Topology,
        tracking: &Tracking,
        record: &RecordRef<'_>,
    ) -> Result<Option<Hint>, QuotaFull> {
        self.admit(topology, tracking, record.token, size_of(record.key, record.value))
    }

    /// Counts an admitted hint that is being stored.
    pub(crate) fn keep(&mut self, hint: Option<Hint>) {
        if let Some(Hint { partition, bytes }) = hint {
            self.quota.keep(partition, bytes);
        }
    }

    /// Adds the hint metrics.
    pub(crate) fn note_in(&self, snapshot: &mut ShardSnapshot) {
        snapshot.metrics.counters.hints_refused = self.quota.refused();
        snapshot.gauges.hint_bytes = self.quota.bytes();
        snapshot.gauges.hint_bytes_max = self.quota.bytes_max();
    }

    /// Recounts the hints: at a start, and when replica sets change. Scans all partitions and hints in
    /// memory.
    pub(crate) fn count<D: Disk, R: Runtime>(&mut self, cx: &Context<D, R>, tracking: &Tracking) {
        let view = View { shard: &cx.store, wall: cx.wall };
        let hosted = tracking.hosted(&view);
        let counted: Vec<(PartitionId, u64)> =
            hosted.map(|partition| (partition, cx.store.partition_bytes(partition))).collect();
        self.quota.count_anew(counted);
        self.moved.clear();
    }

    /// Begins to recount these partitions, whose replica sets have changed.
    pub(crate) fn count_of<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        tracking: &Tracking,
        moved: &[PartitionId],
    ) {
        self.moved.extend(moved.iter().filter(|partition| cx.map.is_own(**partition)));
        self.count_moved(cx, tracking);
    }

    /// Recounts the next few of those partitions. Returns whether more are left.
    pub(crate) fn count_moved<D: Disk, R: Runtime>(
        &mut self,
        cx: &Context<D, R>,
        tracking: &Tracking,
    ) -> bool {
        let (view, mut counted_bytes) = (View { shard: &cx.store, wall: cx.wall }, 0);
        for _ in 0..MOVED_PARTITIONS_MAX {
            let Some(partition) = self.moved.pop_front() else { break };
            self.quota.forget(partition);
            if tracking.is_hosted(partition, &view) {
                let bytes = cx.store.partition_bytes(partition);
                self.quota.keep(partition, bytes);
                counted_bytes += bytes;
            }
            if counted_bytes >= COUNTED_BYTES_MAX {
                break;
            }
        }
        !self.moved.is_empty()
    }

    /// Recounts the next few partitions, so that overwritten hints stop counting.
    pub(crate) fn count_some<D: Disk, R: Runtime>(&mut self, cx: &Context<D, R>) {
        let mut counted_bytes = 0;
        for _ in 0..COUNTED_PARTITIONS_MAX {
            let Some(partition) = self.quota.first_from(self.next_counted) else {
                self.next_counted = PartitionId(0);
                return;
            };
            self.next_counted = PartitionId(partition.0 + 1);
            // Writes that wait for the log would be missed. A full quota ends them.
            if !cx.store.is_busy(partition) {
                let bytes = cx.store.partition_bytes(partition);
                self.quota.lower(partition, bytes);
                counted_bytes += bytes;
            }
            if counted_bytes >= COUNTED_BYTES_MAX {
                return;
            }
        }
    }

    /// Stops counting partitions of which no records are left, for whatever reason.
    pub(crate) fn forget_gone<D: Disk, R: Runtime>(&mut self, cx: &Context<D, R>) {
        let is_gone = |partition: &PartitionId| {
            cx.store.seen(*partition).is_empty() && !cx.store.is_busy(*partition)
        };
        let gone: Vec<PartitionId> = self.quota.partitions().filter(is_gone).collect();
        gone.into_iter().for_each(|partition| self.quota.forget(partition));
    }

    /// Sends the possible senders of hints whether the quota has room, if that is due.
    pub(crate) fn announce<D: Disk, R: Runtime>(
        &mut self,
        cx: &mut Context<D, R>,
        tracking: &Tracking,
    ) {
        // No announcement is due.
        let Some(is_left) = self.quota.poll_broadcast(cx.now) else { return };
        let Network { outbox, peers, .. } = &mut cx.network;
        let reached = tracking.peer_shards().filter(|peer| peers.is_linked(peer.node));
        let message = PeerMessage::Room { is_left };
        reached.for_each(|to| outbox.post(to, Lane::Foreground, &message));
    }
}
