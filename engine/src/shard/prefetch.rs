//! Prefetches the memory that a batch of requests will need, before the first of them is handled.
//!
//! A lookup is a chain of cache misses, each of which gives the address of the next: two in a memtable, about ten
//! in a cached table. Here each step is taken for a group of keys before the next step, so that their misses overlap
//! (Chen, Ailamaki, Gibbons, Mowry, "Improving Hash Join Performance through Prefetching", 2004).
//!
//! Invariant: only a hint. It changes no result and no counter, and never reads the disk.

use smallvec::SmallVec;

use super::Shard;
use crate::disk::Disk;
use crate::model::{NamespaceId, Token};
use crate::options::Durability;
use crate::prefetch;
use crate::runtime::Runtime;
use crate::sstable::Located;

/// Keys that take a step together: more than a core has misses in flight, and few enough for its first cache.
const GROUP_LEN: usize = 32;

type Group<T> = SmallVec<T, GROUP_LEN>;

impl<D: Disk, R: Runtime> Shard<D, R> {
    /// As [`Self::prefetch_reads`], for keys of namespace 0.
    pub fn prefetch(&self, tokens: &[Token]) {
        for group in tokens.chunks(GROUP_LEN) {
            self.prefetch_reads(
                &group.iter().map(|it| (*it, NamespaceId(0))).collect::<Group<_>>(),
            );
        }
    }

    /// Prefetches the records of keys that will be read, from the active memtable or from the cache.
    pub fn prefetch_reads(&self, keys: &[(Token, NamespaceId)]) {
        let memory = self.state.memory.borrow();
        for group in keys.chunks(GROUP_LEN) {
            group.iter().for_each(|(token, _)| memory.prefetch(*token));
            let absent: Group<_> =
                group.iter().copied().filter(|(token, _)| !memory.prefetch_entry(*token)).collect();
            // A single key has nothing to overlap with.
            if absent.len() > 1 {
                self.prefetch_from_tables(&absent);
            }
        }
    }

    /// Prefetches what blind writes of these keys need in order to be appended. In `sync` mode that excludes their
    /// memtable entries: those are needed after the sync, and the log has them prefetched then.
    pub fn prefetch_writes(&self, tokens: &[Token]) {
        let (memory, versions) = (self.state.memory.borrow(), self.state.versions.borrow());
        for group in tokens.chunks(GROUP_LEN) {
            group.iter().for_each(|token| versions.prefetch(self.partition_of(*token)));
            match self.state.options.log.durability {
                Durability::Sync => {
                    group.iter().for_each(|token| memory.replicas().prefetch(*token))
                }
                Durability::Periodic { .. } => memory.prefetch_inserts(group),
            }
        }
    }

    /// The same for writes that first read their keys. It includes the seen-sets of their partitions.
    #[doc(hidden)]
    pub fn prefetch_updates(&self, tokens: &[Token]) {
        let (memory, versions) = (self.state.memory.borrow(), self.state.versions.borrow());
        let replicas = memory.replicas();
        for group in tokens.chunks(GROUP_LEN) {
            for token in group {
                memory.prefetch(*token);
                replicas.prefetch(*token);
                versions.prefetch(self.partition_of(*token));
            }
            group.iter().for_each(|token| replicas.prefetch_entry(*token));
            group.iter().for_each(|token| _ = memory.prefetch_entry(*token));
            group.iter().for_each(|token| replicas.prefetch_set(*token));
            group.iter().for_each(|token| replicas.prefetch_origins(*token));
        }
    }

    /// Number of point reads so far, including those of writes.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn lookups(&self) -> u64 {
        self.state.memory.borrow().lookups()
    }

    /// Follows each token into the newest table whose filter has it.
    fn prefetch_from_tables(&self, keys: &[(Token, NamespaceId)]) {
        let (set, cache) = (self.state.tables.current(), self.state.cache.borrow());
        let mut candidates = Group::new();
        for &(token, namespace) in keys {
            let tables = set.candidates(token);
            tables.prefetch_key(token, namespace);
            cache.rows().prefetch_address(token);
            candidates.push(tables);
        }
        let mut tables = Group::new();
        for ((token, namespace), candidates) in keys.iter().zip(&mut candidates) {
            let count = candidates.len();
            let found = candidates
                .enumerate()
                .find(|(_, it)| it.table.may_contain_key(*token, *namespace, *token));
            let excluded = found.as_ref().map_or(count, |(position, _)| *position);
            set.exclusions.set(*token, *namespace, excluded);
            if let Some((_, found)) = found {
                found.table.prefetch_directory(*token);
                cache.rows().prefetch_entries(*token);
                tables.push((*token, found.table));
            }
        }
        tables.retain(|(token, _)| !cache.rows().prefetch_row(*token));
        tables.iter().for_each(|(token, table)| table.prefetch_index(*token));
        let mut places = Group::new();
        for &(token, table) in &tables {
            // The key matters only where one token fills several blocks.
            if let Located::Block(Some(handle)) = table.find(token, NamespaceId(0), &[]) {
                places.push((token, table.id(), handle.offset));
            }
        }
        let mut slots = Group::new();
        for &(token, table, offset) in &places {
            slots.extend(cache.prefetch_slot(table, offset).map(|slot| (token, slot)));
        }
        let blocks: Group<_> =
            slots.iter().filter_map(|(token, slot)| Some((*token, slot.block()?))).collect();
        blocks.iter().for_each(|(_, block)| prefetch::shared(block));
        blocks.iter().for_each(|(_, block)| block.prefetch_columns());
        blocks.iter().for_each(|(token, block)| block.prefetch_record(*token));
    }
}
