//! Decides from memory whether this shard may have a write of a key that another replica has not seen. If not, a quorum
//! read needs only that replica's disk.
//!
//! Invariant: a record that contains a write of this shard's seen-set which the other set lacks is in a memtable, or is
//! stamped above the [floor](Shard::unseen_floor). Catch-up relies on the same bound, [`SeenSet::lacks`].

use std::rc::Rc;

use super::Shard;
use crate::disk::Disk;
use crate::model::seen::SeenSet;
use crate::model::{NamespaceId, PartitionId, RecordRef, Timestamp, Token};
use crate::runtime::Runtime;

#[doc(hidden)]
impl<D: Disk, R: Runtime> Shard<D, R> {
    /// Whether any record was written to a table.
    #[inline]
    #[must_use]
    pub fn has_tables(&self) -> bool {
        self.state.tables_max.get() > Timestamp::ZERO
    }

    /// A seen-set is bounded, so it may lack writes that were merged. None of those is later than this.
    #[inline]
    #[must_use]
    pub fn unnoted_max(&self) -> Timestamp {
        self.state.memory.borrow().replicas().unnoted_max()
    }

    /// Every write that the present tables contain and `theirs` lacks is stamped above this. It says nothing about
    /// memtables, so it is outdated by the next flush.
    #[must_use]
    pub fn unseen_floor(&self, partition: PartitionId, theirs: &SeenSet) -> Timestamp {
        let (memory, set) = (self.state.memory.borrow(), self.state.tables.current());
        let (layout, bits) = (set.layout(), self.partition_bits());
        let lacks = |own: &SeenSet| theirs.lacks(own).unwrap_or(Timestamp::MAX);
        // The first write after a quiet period has a low bound, so the writes since the last flush are better left out.
        // That is wrong after a control record: it may add the dots of records that went straight to tables.
        if !memory.has_control(partition)
            && memory.replicas().bits() == bits
            && let Some(flushed) = layout.replicas.get(&partition)
        {
            return lacks(&flushed.seen);
        }
        lacks(&memory.replicas().of_part(partition, bits).seen)
    }

    /// No record of a table is stamped above this, except while a flush ends.
    #[must_use]
    pub fn tables_max(&self) -> Timestamp {
        self.state.tables_max.get()
    }

    /// Returns a check that holds while no record has entered or left the tables, and no partition was dropped.
    pub fn watch_tables(&self) -> impl Fn() -> bool + use<D, R> {
        let state = Rc::clone(&self.state);
        let (set, dropped_at) = (Rc::downgrade(&state.tables.current()), state.dropped_at.get());
        move || {
            set.as_ptr() == Rc::as_ptr(&state.tables.current())
                && dropped_at == state.dropped_at.get()
        }
    }

    /// Whether a memtable has a record of the key.
    #[inline]
    #[must_use]
    pub fn is_in_memtable(&self, token: Token, namespace: NamespaceId, key: &[u8]) -> bool {
        self.state.memory.borrow().get(token, namespace, key).is_some()
    }

    /// Whether a memtable has a record of the key that is stamped above `floor`.
    #[inline]
    #[must_use]
    pub fn has_in_memtable_above(
        &self,
        token: Token,
        namespace: NamespaceId,
        key: &[u8],
        floor: Timestamp,
    ) -> bool {
        self.state.memory.borrow().get(token, namespace, key).is_some_and(|it| it.timestamp > floor)
    }

    /// Passes the key's record to `visit` if it is in a memtable, and newer than all tables.
    #[inline]
    pub fn probe_memtables<T>(
        &self,
        token: Token,
        namespace: NamespaceId,
        key: &[u8],
        visit: impl FnOnce(&RecordRef<'_>) -> T,
    ) -> Option<T> {
        let memory = self.state.memory.borrow();
        memory
            .get(token, namespace, key)
            .filter(|it| self.count_memory_hit(it))
            .map(|it| visit(&it))
    }

    /// False if the filters show that no table has a record of the key above `floor`.
    #[must_use]
    pub fn may_have_above(
        &self,
        token: Token,
        namespace: NamespaceId,
        key: &[u8],
        floor: Timestamp,
    ) -> bool {
        if self.state.tables_max.get() <= floor && self.state.memory.borrow().sealed_count() == 0 {
            return false;
        }
        let (set, entry) = (self.state.tables.current(), token.for_key(namespace, key));
        set.candidates(token).any(|it| {
            it.table.entry().summary.max_timestamp > floor
                && it.table.may_contain_key(token, namespace, entry)
        })
    }
}
