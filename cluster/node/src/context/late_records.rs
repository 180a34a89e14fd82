//! Records of registers that arrive late: by catch-up, repair or rebuild, not from their proposer.
//!
//! Invariant: a late record is merged only where an ACCEPT would be, above every promise of its key;
//! otherwise the key is repaired, which merges what is known to be chosen. A replica that has not caught up
//! since it lost its disk has promised nothing, and merges all. So does a rebuild behind its fence.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use annulus_cluster::NodeId;
use annulus_cluster::internal::KeyToken;
use annulus_cluster::linearizable::{Promises, value};
use annulus_engine::Result;
use annulus_engine::disk::Disk;
use annulus_engine::log::Lsn;
use annulus_engine::model::{
    Kind, NamespaceId, PartitionId, RecordRef, Timestamp, Token, TokenRange, WallMicros,
};
use annulus_engine::runtime::Runtime;
use annulus_engine::shard::Shard;

/// Most keys that wait for repair. Further ones are found again.
const WANTED_MAX: usize = 1024;

type Key = (Token, NamespaceId, Vec<u8>);

/// The newest late record of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LateRecord {
    pub(crate) timestamp: Timestamp,
    pub(crate) value_size: usize,
}

/// Keys to repair, each once.
#[derive(Debug, Default)]
pub(crate) struct RepairQueue {
    queue: VecDeque<Key>,
    known: BTreeMap<Key, LateRecord>,
}

impl RepairQueue {
    pub(crate) fn push(&mut self, key: Key, new: LateRecord) {
        if let Some(late) = self.known.get_mut(&key) {
            *late = new.max(*late);
        } else if self.queue.len() < WANTED_MAX {
            self.known.insert(key.clone(), new);
            self.queue.push_back(key);
        }
        assert_eq!(self.queue.len(), self.known.len(), "a key is queued once");
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub(crate) fn take(&mut self) -> Option<(Key, LateRecord)> {
        let key = self.queue.pop_front()?;
        let late = self.known.remove(&key).expect("every queued key is known");
        Some((key, late))
    }
}

/// Checks for tasks that merge records. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct LateRecords {
    promises: Rc<RefCell<Promises>>,
    wanted: Rc<RefCell<RepairQueue>>,
}

impl LateRecords {
    pub(crate) fn new(
        promises: &Rc<RefCell<Promises>>,
        wanted: &Rc<RefCell<RepairQueue>>,
    ) -> LateRecords {
        LateRecords { promises: Rc::clone(promises), wanted: Rc::clone(wanted) }
    }

    /// Tombstones of the partition at or below the floor may be purged.
    pub(crate) fn purge(&self, partition: PartitionId, floor: Timestamp) {
        self.promises.borrow_mut().purge(partition, floor);
    }

    /// Refuses ballots of the partition up to this floor from now on.
    pub(crate) fn raise(&self, partition: PartitionId, floor: Timestamp) {
        self.promises.borrow_mut().raise(partition, floor);
    }

    /// See [`Promises::fence`].
    pub(crate) fn fence(&self, range: TokenRange, floor: Timestamp) {
        if floor > Timestamp::ZERO {
            self.promises.borrow_mut().fence(range, floor);
        }
    }

    /// See [`Promises::begin_watch`].
    pub(crate) fn begin_watch(&self, range: TokenRange) -> Timestamp {
        self.promises.borrow_mut().begin_watch(range)
    }

    /// See [`Promises::keep_unpromised`].
    pub(crate) fn keep_unpromised(&self, record: &RecordRef<'_>) -> bool {
        self.promises.borrow_mut().keep_unpromised(record.token, KeyToken::of(record))
    }

    pub(crate) fn end_watch(&self) {
        self.promises.borrow_mut().end_watch();
    }

    /// Merges a record of a linearizable namespace if no promise forbids it; otherwise schedules a repair of
    /// the key and returns `None`.
    ///
    /// # Errors
    /// As [`Shard::merge_as`].
    pub(crate) fn merge<D: Disk, R: Runtime>(
        &self,
        shard: &Shard<D, R>,
        record: &RecordRef<'_>,
        wall: WallMicros,
    ) -> Result<Option<Lsn>> {
        let partition = shard.partition_of(record.token);
        let proposer = NodeId(record.dot.origin.0);
        let is_allowed =
            self.promises.borrow().may_merge(KeyToken::of(record), record.timestamp, proposer)
                || !shard.is_founded(partition);
        if !is_allowed {
            let late = LateRecord { timestamp: record.timestamp, value_size: record.value.len() };
            let key = (record.token, record.namespace, record.key.to_vec());
            self.wanted.borrow_mut().push(key, late);
            return Ok(None);
        }
        self.merge_despite_promises(shard, record, wall).map(Some)
    }

    /// Merges a record that no proposer with a promise of this replica can have overlooked.
    ///
    /// # Errors
    /// As [`Shard::merge_as`].
    pub(crate) fn merge_despite_promises<D: Disk, R: Runtime>(
        &self,
        shard: &Shard<D, R>,
        record: &RecordRef<'_>,
        wall: WallMicros,
    ) -> Result<Lsn> {
        merge_record(shard, &self.promises, record, value::effect(record, wall), wall)
    }
}

/// Appends a linearizable record that needs no promise, and ends the promises below it. A full disk treats it as a
/// write of the kind `effect`.
pub(crate) fn merge_record<D: Disk, R: Runtime>(
    shard: &Shard<D, R>,
    promises: &RefCell<Promises>,
    record: &RecordRef<'_>,
    effect: Kind,
    wall: WallMicros,
) -> Result<Lsn> {
    let lsn = shard.merge_as(effect, record, wall)?;
    promises.borrow_mut().merged_record(record);
    Ok(lsn)
}
