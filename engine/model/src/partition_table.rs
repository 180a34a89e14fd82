//! A value for each partition, stored only where it was changed.
//!
//! A shard uses one run of partitions in each placement group, and a ring has up to 2^19. An array for the whole ring
//! would therefore be multiplied by the number of shards. Invariant: a partition outside the allocated pages has the
//! *blank* value. On the write path: a lookup reads one pointer more than an array would.

use crate::PartitionId;

/// Values that are allocated together.
const PAGE_LEN: usize = 64;

/// A value for each partition. The owner knows the size of the ring, and a page may reach beyond its end.
#[derive(Clone, Debug, Default)]
pub struct PartitionTable<T> {
    pages: Vec<Option<Box<[T; PAGE_LEN]>>>,
    blank: T,
}

impl<T: Clone> PartitionTable<T> {
    /// A table in which every partition has this value.
    pub fn new(blank: T) -> PartitionTable<T> {
        PartitionTable { pages: Vec::new(), blank }
    }

    /// The value of the partitions that are not stored.
    pub fn blank(&self) -> &T {
        &self.blank
    }

    /// The value of a partition. Other partitions may share it, so it must not be changed through a cell.
    #[inline]
    pub fn get(&self, partition: PartitionId) -> &T {
        self.stored(partition).unwrap_or(&self.blank)
    }

    /// The value of a partition, for a change. Allocates its page if necessary.
    #[inline]
    pub fn get_mut(&mut self, partition: PartitionId) -> &mut T {
        if self.stored(partition).is_none() {
            self.allocate(partition.0 as usize / PAGE_LEN);
        }
        self.stored_mut(partition).expect("its page was just allocated")
    }

    /// The value of a partition, if its page is allocated.
    #[inline]
    pub fn stored(&self, partition: PartitionId) -> Option<&T> {
        let index = partition.0 as usize;
        Some(&self.pages.get(index / PAGE_LEN)?.as_ref()?[index % PAGE_LEN])
    }

    /// As [`PartitionTable::stored`], for a change.
    #[inline]
    pub fn stored_mut(&mut self, partition: PartitionId) -> Option<&mut T> {
        let index = partition.0 as usize;
        Some(&mut self.pages.get_mut(index / PAGE_LEN)?.as_mut()?[index % PAGE_LEN])
    }

    /// The partitions of a ring of `2^bits` whose page is allocated, in order.
    pub fn all_stored(&self, bits: u32) -> impl Iterator<Item = (PartitionId, &T)> {
        let pages = (0u32..).step_by(PAGE_LEN).zip(&self.pages);
        pages
            .filter_map(|(first, page)| Some((first..).map(PartitionId).zip(page.as_deref()?)))
            .flatten()
            .take_while(move |(partition, _)| partition.0 >> bits == 0)
    }

    /// Changes the value of every partition.
    pub fn change_all(&mut self, mut change: impl FnMut(&mut T)) {
        change(&mut self.blank);
        self.pages.iter_mut().flatten().flat_map(|page| page.iter_mut()).for_each(change);
    }

    /// Splits each partition of a ring of `2^bits`: both halves get its value.
    pub fn split(&mut self, bits: u32) {
        let mut halves = PartitionTable::new(self.blank.clone());
        for (whole, value) in self.all_stored(bits) {
            whole.parts(1).for_each(|half| halves.get_mut(half).clone_from(value));
        }
        *self = halves;
    }

    #[cold]
    #[inline(never)]
    fn allocate(&mut self, page: usize) {
        if self.pages.len() <= page {
            self.pages.resize(page + 1, None);
        }
        self.pages[page] = Some(Box::new(std::array::from_fn(|_| self.blank.clone())));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::Rng;

    #[test]
    fn partition_table_behaves_like_an_array() {
        for seed in 0..20 {
            let (mut rng, mut bits) = (Rng::new(seed), 3 + u32::try_from(seed % 7).unwrap());
            let (mut table, mut array) = (PartitionTable::new(7u64), vec![7u64; 1 << bits]);
            for step in 1..=12 {
                let (at, value) = (rng.next_u64() % (1 << bits), rng.next_u64() >> 1);
                let at = u32::try_from(at).unwrap();
                (*table.get_mut(PartitionId(at)), array[at as usize]) = (value, value);
                if step % 4 == 0 {
                    table.change_all(|value| *value += 1);
                    array.iter_mut().for_each(|value| *value += 1);
                }
                if step % 5 == 0 {
                    table.split(bits);
                    (array, bits) = (array.iter().flat_map(|it| [*it; 2]).collect(), bits + 1);
                }
                assert!((0..1 << bits).map(|it| table.get(PartitionId(it))).eq(&array), "{seed}");
                let mut listed = vec![*table.blank(); 1 << bits];
                table.all_stored(bits).for_each(|(it, value)| listed[it.0 as usize] = *value);
                assert_eq!(listed, array, "{seed}");
            }
        }
    }

    #[test]
    fn partition_table_stores_only_the_pages_that_were_changed() {
        let mut table = PartitionTable::new(0u8);
        *table.get_mut(PartitionId(400_000)) = 1;
        assert_eq!((table.get(PartitionId(5)), table.stored(PartitionId(5))), (&0, None));
        assert_eq!(table.all_stored(19).count(), PAGE_LEN);
    }
}
