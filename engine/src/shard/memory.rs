//! A shard's records that are not in tables: the active memtable and the sealed ones; and the state
//! of its partitions besides the records.
//!
//! Invariant: a record is in memory exactly while its LSN is above the released LSN in the
//! manifest. The newest version of a key is found first: in the active memtable, then in the sealed
//! ones from newest to oldest. Records of a dropped partition generation are never found; the
//! active memtable contains none.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use super::notify::Notify;
use super::progress::Changed;
use super::touched::Touched;
use crate::log::{Control, Lsn, ReplayItem};
use crate::memtable::{Memtable, RecentSlots};
use crate::model::{Dot, NamespaceId, PartitionId, RecordRef, Timestamp, Token};
use crate::replicas::{Replicas, SealedReplicas, is_shown};

/// A full memtable that waits to be flushed.
pub(crate) struct Sealed {
    /// Its records.
    pub(crate) memtable: Memtable,
    /// All records up to here are in this memtable or in older ones.
    pub(crate) last: Lsn,
    /// The state of the partitions when it was sealed.
    pub(crate) replicas: Rc<SealedReplicas>,
}

/// The active memtable and the sealed ones.
pub(crate) struct Memory {
    active: Memtable,
    /// Where prefetches found tokens in the active memtable.
    recent: RecentSlots,
    /// Calls of [`Memory::get`].
    lookups: Cell<u64>,
    last: Lsn,
    /// Last record of the newest sealed memtable.
    sealed_last: Lsn,
    /// The last control record of each partition, until it is flushed. `None` stands for all partitions.
    controls: BTreeMap<Option<PartitionId>, Lsn>,
    replicas: Replicas,
    budget_bytes: usize,
    /// The budget of the first memtable after a start or a requested flush.
    first_budget_bytes: usize,
    /// Whether the active memtable gets that budget when the sealed ones are flushed.
    awaits_first_budget: bool,
    /// Changes when memtables are sealed or removed, so that a scan detects that records may have
    /// moved.
    epoch: u64,
    /// Oldest first.
    sealed: VecDeque<Rc<Sealed>>,
    /// Bytes of the sealed memtables.
    sealed_bytes: usize,
    /// Greatest timestamp in any sealed memtable.
    sealed_max: Timestamp,
    changed_partitions: Changed,
    touched: Touched,
    /// Notified when a memtable was sealed or a sealed one was removed.
    pub(crate) changed: Rc<Notify>,
}

impl Memory {
    /// Creates an empty memory whose memtables are sealed at `budget_bytes`, with the partitions of
    /// the manifest.
    pub(crate) fn new(budget_bytes: usize, replicas: Replicas) -> Memory {
        let changed_partitions = Changed::new(replicas.bits());
        let touched = Touched::new(replicas.bits());
        Memory {
            active: Memtable::new(budget_bytes),
            recent: RecentSlots::new(),
            lookups: Cell::new(0),
            changed_partitions,
            touched,
            last: Lsn::default(),
            sealed_last: Lsn::default(),
            controls: BTreeMap::new(),
            replicas,
            budget_bytes,
            first_budget_bytes: budget_bytes,
            awaits_first_budget: false,
            epoch: 0,
            sealed: VecDeque::new(),
            sealed_bytes: 0,
            sealed_max: Timestamp::ZERO,
            changed: Rc::default(),
        }
    }

    /// Applies an item that the log made visible; seals the active memtable when it is full.
    pub(crate) fn show(&mut self, lsn: Lsn, item: &ReplayItem<'_>) {
        debug_assert!(lsn > self.last);
        match item {
            ReplayItem::Record(record) => {
                self.last = lsn;
                if !self.replicas.is_current(record) {
                    return;
                }
                let partition = self.replicas.partition(record.token);
                self.replicas.mark(partition, record);
                self.changed_partitions.note(partition);
                self.touched.note(record.token, partition);
                self.active.insert_recent(&self.recent, record);
                if self.active.is_full() {
                    self.seal();
                }
            }
            ReplayItem::Control(control) if is_shown(item) => {
                self.last = lsn;
                self.show_control(control);
            }
            ReplayItem::Control(_) => {}
        }
    }

    #[cold]
    fn show_control(&mut self, control: &Control<'_>) {
        if let Control::Seen { partition, .. } | Control::DropPartition { partition, .. } = control
        {
            self.changed_partitions.note(*partition);
            self.controls.insert(Some(*partition), self.last);
        } else {
            self.controls.insert(None, self.last);
        }
        if *control == Control::Split {
            self.changed_partitions.split();
            self.touched.split();
        }
        if let Some((partition, incarnation)) = self.replicas.control(control) {
            let bits = self.replicas.bits();
            self.active.remove_partition(partition, bits, incarnation);
            self.touched.note_whole(partition);
        }
    }

    /// During replay: if a record has a later partition generation than known, the drop of the
    /// partition was lost with a part of the log or of the manifest.
    pub(crate) fn follow_incarnation(&mut self, record: &RecordRef<'_>) {
        let partition = self.replicas.partition(record.token);
        if let Some(incarnation) = record.incarnation.checked_sub(1)
            && incarnation >= self.replicas.incarnation_of(partition)
        {
            let bits = self.replicas.bits();
            self.replicas.control(&Control::DropPartition { partition, incarnation });
            self.active.remove_partition(partition, bits, incarnation);
            self.touched.note_whole(partition);
        }
    }

    /// Seals the active memtable if anything was applied since the last seal.
    pub(crate) fn seal(&mut self) {
        if self.last == self.sealed_last {
            return;
        }
        let memtable = std::mem::replace(&mut self.active, Memtable::new(self.budget_bytes));
        self.epoch += 1;
        self.sealed_max = self.sealed_max.max(memtable.max_timestamp());
        self.sealed_last = self.last;
        self.sealed_bytes += memtable.bytes();
        let (last, replicas) = (self.last, Rc::new(self.replicas.seal()));
        self.sealed.push_back(Rc::new(Sealed { memtable, last, replicas }));
        self.changed.notify();
    }

    /// Seals the active memtable, even an empty one, so that its flush releases the log up to
    /// `visible`. The log's records after the last applied one must be ceilings or close records.
    pub(crate) fn seal_through(&mut self, visible: Lsn) {
        self.last = self.last.max(visible);
        self.seal_on_request();
    }

    /// As [`Self::seal`], for a request that other shards and nodes may have received too. Their flushes would coincide
    /// from then on, so the next memtable is smaller.
    pub(crate) fn seal_on_request(&mut self) {
        self.seal();
        self.awaits_first_budget = true;
        self.apply_first_budget();
    }

    /// Waits for the flushes: writes stop at a number of sealed memtables, however small those are.
    fn apply_first_budget(&mut self) {
        if self.sealed.is_empty() && std::mem::take(&mut self.awaits_first_budget) {
            self.active.lower_budget(self.first_budget_bytes);
        }
    }

    /// Bytes of the active memtable.
    pub(crate) fn active_bytes(&self) -> usize {
        self.active.bytes()
    }

    /// See [`Shard::set_flush_phase`](super::Shard::set_flush_phase).
    pub(crate) fn set_flush_phase(&mut self, phase: u8) {
        // The least budget is a sixteenth, so that no flush writes a tiny table.
        self.first_budget_bytes = self.budget_bytes - self.budget_bytes / 272 * usize::from(phase);
        self.awaits_first_budget = true;
        self.apply_first_budget();
    }

    /// The state of the partitions as of the last applied record.
    #[inline]
    pub(crate) fn replicas(&self) -> &Replicas {
        &self.replicas
    }

    /// Whether a control record that is not flushed may have changed the partition.
    pub(crate) fn has_control(&self, partition: PartitionId) -> bool {
        self.controls.contains_key(&Some(partition)) || self.controls.contains_key(&None)
    }

    /// Partitions that changed and were not yet taken.
    pub(crate) fn changed_partitions(&mut self) -> &mut Changed {
        &mut self.changed_partitions
    }

    /// Tokens that were written and not yet taken.
    #[inline]
    pub(crate) fn touched(&mut self) -> &mut Touched {
        &mut self.touched
    }

    /// Mutable access, to declare something without a record.
    pub(crate) fn replicas_mut(&mut self) -> &mut Replicas {
        &mut self.replicas
    }

    /// The oldest sealed memtable, which is the next to flush.
    pub(crate) fn oldest_sealed(&self) -> Option<Rc<Sealed>> {
        self.sealed.front().cloned()
    }

    /// Removes the oldest sealed memtable, after its tables went live.
    pub(crate) fn remove_oldest_sealed(&mut self) {
        self.epoch += 1;
        let oldest =
            self.sealed.pop_front().expect("a flush ends with the memtable that it began with");
        self.sealed_bytes -= oldest.memtable.bytes();
        self.controls.retain(|_, lsn| *lsn > oldest.last);
        self.sealed_max = self
            .sealed
            .iter()
            .map(|sealed| sealed.memtable.max_timestamp())
            .max()
            .unwrap_or(Timestamp::ZERO);
        self.apply_first_budget();
        self.changed.notify();
    }

    /// The newest record of a key in memory.
    ///
    /// Only the active memtable is searched unless a sealed one could hold a greater version: if
    /// timestamps are equal, the greater dot wins.
    #[inline(always)]
    pub(crate) fn get(
        &self,
        token: Token,
        namespace: NamespaceId,
        key: &[u8],
    ) -> Option<RecordRef<'_>> {
        self.lookups.set(self.lookups.get() + 1);
        let found = self.active.get_recent(&self.recent, token, namespace, key);
        if self.sealed.is_empty() || found.is_some_and(|found| found.timestamp > self.sealed_max) {
            return found;
        }
        self.get_sealed(found.map(|it| it.version()), token, namespace, key).or(found)
    }

    /// The key's newest record in the sealed memtables, if its version is above `floor`.
    #[inline(never)]
    fn get_sealed(
        &self,
        mut floor: Option<(Timestamp, Dot)>,
        token: Token,
        namespace: NamespaceId,
        key: &[u8],
    ) -> Option<RecordRef<'_>> {
        let mut best = None;
        for sealed in self.sealed.iter().rev() {
            if let Some(found) = sealed.memtable.get(token, namespace, key)
                && self.replicas.is_current(&found)
                && floor.is_none_or(|floor| found.version() > floor)
            {
                (best, floor) = (Some(found), Some(found.version()));
            }
        }
        best
    }

    #[inline]
    pub(crate) fn lookups(&self) -> u64 {
        self.lookups.get()
    }

    /// Prefetches the cache line where a key's search begins.
    #[inline]
    pub(crate) fn prefetch(&self, token: Token) {
        self.active.prefetch(token);
    }

    /// The second prefetch step, after [`Memory::prefetch`] of the whole batch. Returns whether the active
    /// memtable has the token.
    #[inline]
    pub(crate) fn prefetch_entry(&self, token: Token) -> bool {
        self.active.prefetch_recent(&self.recent, token)
    }

    /// Prefetches what [`Memory::show`] needs for the records of a small group of tokens.
    pub(crate) fn prefetch_inserts(&self, tokens: &[Token]) {
        for token in tokens {
            self.prefetch(*token);
            self.replicas.prefetch(*token);
        }
        for token in tokens {
            self.prefetch_entry(*token);
        }
    }

    /// The memtables, newest first.
    pub(crate) fn newest_first(&self) -> impl Iterator<Item = &Memtable> {
        std::iter::once(&self.active).chain(self.sealed.iter().rev().map(|sealed| &sealed.memtable))
    }

    /// Changes when the active memtable is sealed or a sealed one is removed.
    #[inline]
    pub(crate) fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Sealed memtables that wait for a flush.
    #[inline]
    pub(crate) fn sealed_count(&self) -> usize {
        self.sealed.len()
    }

    /// Whether everything that was applied has been flushed, so that no flush can follow.
    pub(crate) fn is_flushed(&self) -> bool {
        self.sealed.is_empty() && self.last == self.sealed_last
    }

    /// Memory held, in bytes.
    #[inline]
    pub(crate) fn bytes(&self) -> usize {
        self.active.bytes() + self.sealed_bytes
    }

    /// Number of keys; a key counts once for each memtable that contains it.
    pub(crate) fn keys(&self) -> usize {
        self.newest_first().map(Memtable::len).sum()
    }
}
