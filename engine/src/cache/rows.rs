//! The row cache: copies of single records of tables. Token order puts a hot key among cold ones,
//! so under skewed reads a row serves as many hits as its whole block.
//!
//! Invariant: a row is an exact copy of the record that its table holds for its key. Tables are
//! immutable and their IDs are never reused, so a row is never invalidated. The read path consults
//! it in place of the table's index and block, and then treats the record like any other.
//!
//! The key's [`Token::for_key`] selects one [`RowSet`] by linear hashing (Litwin, 1980), so the cache has no separate
//! index, and grows or shrinks by one set at a time. A row consists of the table ID, that token, and
//! the record as a block encodes it.

use super::row_set::{ROW_SIZE_MAX, Row, RowSet, SPACE};
use crate::model::{NamespaceId, RecordRef, Token};
use crate::pooled::PooledBytes;
use crate::prefetch;
use crate::sstable::{TableId, block};

/// Bytes of the budget that a set takes, with its share of the cache's bookkeeping.
pub(super) const SET_CHARGE: usize = size_of::<RowSet>() + 64;
/// Bytes of a row before the record.
const HEADER_SIZE: usize = 16;

/// Counters and size of a shard's row cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RowCacheStats {
    /// Lookups that found their row.
    pub hits: u64,
    /// Rows inserted.
    pub inserts: u64,
    /// Rows in the cache.
    pub rows: u64,
    /// Bytes of the cache budget that the row cache takes.
    pub bytes: u64,
}

/// The row cache of one shard. It starts without sets.
#[derive(Debug, Default)]
pub(crate) struct RowCache {
    sets: Vec<Box<RowSet>>,
    /// Sums over all sets.
    used: usize,
    rows: usize,
    hits: u64,
    inserts: u64,
}

/// The size of the record's row in bytes; `None` if the record is too long to be cached.
pub(super) fn row_size(record: &RecordRef<'_>) -> Option<usize> {
    Some(HEADER_SIZE + block::encoded_len(record)).filter(|size| *size <= ROW_SIZE_MAX)
}

impl RowCache {
    pub(crate) fn stats(&self) -> RowCacheStats {
        let (rows, bytes) = (self.rows as u64, self.bytes() as u64);
        RowCacheStats { hits: self.hits, inserts: self.inserts, rows, bytes }
    }

    /// Bytes charged to the budget.
    #[inline]
    pub(super) fn bytes(&self) -> usize {
        self.sets.len() * SET_CHARGE
    }

    /// Whether the sets are full enough that another one would be used.
    pub(super) fn is_well_used(&self) -> bool {
        self.used >= self.sets.len() * SPACE / 8 * 5
    }

    /// A copy of the encoded record that the table holds for the key, if it is cached.
    #[inline]
    pub(super) fn get(
        &mut self,
        table: TableId,
        token: Token,
        namespace: NamespaceId,
        key: &[u8],
    ) -> Option<PooledBytes> {
        let token = token.for_key(namespace, key);
        let at = set_index(token, self.sets.len())?;
        let set = &mut self.sets[at];
        let index = find(set, table, token, namespace, key)?;
        set.hit(index);
        self.hits += 1;
        Some(PooledBytes::copy_of(&set.row(index).bytes[HEADER_SIZE..]))
    }

    /// Whether the row is cached; does not count as a read.
    pub(crate) fn contains(
        &self,
        table: TableId,
        token: Token,
        namespace: NamespaceId,
        key: &[u8],
    ) -> bool {
        let token = token.for_key(namespace, key);
        set_index(token, self.sets.len())
            .is_some_and(|at| find(&self.sets[at], table, token, namespace, key).is_some())
    }

    /// Offers a record that was read from the device; `position` is its index in its block. Returns
    /// whether the record is cached afterwards.
    pub(super) fn offer(&mut self, table: TableId, record: &RecordRef<'_>, position: u16) -> bool {
        let RecordRef { namespace, key, .. } = *record;
        let token = record.token.for_key(namespace, key);
        let (Some(at), Some(size)) = (set_index(token, self.sets.len()), row_size(record)) else {
            return false;
        };
        let (set, tag) = (&mut self.sets[at], tag_of(token));
        let hits = match set.find(tag, |row| has_key(row, token, namespace, key)) {
            // A concurrent read has inserted it.
            Some(_) if find(set, table, token, namespace, key).is_some() => return true,
            // A flush or compaction has moved the key, so the other row is probably obsolete.
            Some(other) => set.take_hits(other),
            None if set.has_room(size) => 0,
            None if set.note_miss(fingerprint_of(token) ^ position) => 1,
            None => return false,
        };
        let row = PooledBytes::written(size, |row| {
            row.extend_from_slice(&table.0.to_le_bytes());
            row.extend_from_slice(&token.0.to_le_bytes());
            block::encode(record, row);
        });
        self.insert(at, Row { tag, hits, bytes: &row }, u8::MAX);
        self.inserts += 1;
        true
    }

    /// Adds a set, and moves about half of the rows of one other set into it.
    pub(super) fn grow(&mut self) {
        let (added, mut new) = (self.sets.len(), RowSet::new());
        if let Some(split) = parent_of(added) {
            let old = &mut self.sets[split];
            for index in (0..old.len()).rev() {
                let row = old.row(index);
                if set_index(token_of(row.bytes), added + 1) == Some(added) {
                    new.push(row);
                    old.remove(index);
                }
            }
        }
        self.sets.push(new);
    }

    /// Removes the last set. Its rows compete with those of the set that it was split from.
    pub(super) fn shrink(&mut self) {
        let Some(last) = self.sets.pop() else { return };
        self.used -= last.used();
        self.rows -= last.len();
        let Some(parent) = parent_of(self.sets.len()) else { return };
        for row in (0..last.len()).map(|index| last.row(index)) {
            self.insert(parent, row, row.hits);
        }
    }

    /// Up to `count` records with their tables, those with the most hits first.
    pub(crate) fn hottest<'a>(&'a self, count: usize) -> Vec<(TableId, RecordRef<'a>)> {
        // Sets have similar contents, so the best rows of each are about the best of all.
        let per_set = count.div_ceil(self.sets.len().max(1));
        let mut hottest: Vec<Row<'_>> = Vec::new();
        for set in &self.sets {
            let first = hottest.len();
            hottest.extend((0..set.len()).map(|index| set.row(index)));
            hottest[first..].sort_by_key(|row| std::cmp::Reverse(row.hits));
            hottest.truncate(first + per_set);
        }
        hottest.sort_by_key(|row| std::cmp::Reverse(row.hits));
        let restored = |row: &Row<'a>| {
            let record = record_of(row.bytes);
            let token = record.token.for_key(record.namespace, record.key);
            (table_of(row.bytes), RecordRef { token, ..record })
        };
        hottest.iter().take(count).map(restored).collect()
    }

    /// Prefetches the address of the token's set.
    #[inline]
    pub(crate) fn prefetch_address(&self, token: Token) {
        if let Some(at) = set_index(token, self.sets.len()) {
            prefetch::value(&self.sets[at]);
        }
    }

    /// Prefetches the entries of the token's set.
    #[inline]
    pub(crate) fn prefetch_entries(&self, token: Token) {
        if let Some(at) = set_index(token, self.sets.len()) {
            self.sets[at].prefetch_entries();
        }
    }

    /// Prefetches the row that probably belongs to the token. Returns whether there is one.
    #[inline]
    pub(crate) fn prefetch_row(&self, token: Token) -> bool {
        let Some(at) = set_index(token, self.sets.len()) else { return false };
        let set = &self.sets[at];
        let found = set.find(tag_of(token), |_| true);
        found.inspect(|index| prefetch::all(set.row(*index).bytes)).is_some()
    }

    /// Inserts a row, unless that would evict one with more than `hits_max` hits.
    fn insert(&mut self, at: usize, row: Row<'_>, hits_max: u8) {
        let set = &mut self.sets[at];
        self.used -= set.used();
        self.rows -= set.len();
        if set.make_room(row.bytes.len(), hits_max) {
            set.push(row);
        }
        self.used += set.used();
        self.rows += set.len();
    }
}

#[inline]
fn find(
    set: &RowSet,
    table: TableId,
    token: Token,
    namespace: NamespaceId,
    key: &[u8],
) -> Option<usize> {
    set.find(tag_of(token), |row| table_of(row) == table && has_key(row, token, namespace, key))
}

/// The set of a token among `count` sets; `None` if there are none.
#[inline]
fn set_index(token: Token, count: usize) -> Option<usize> {
    if count == 0 {
        return None;
    }
    let mask = count.next_power_of_two() - 1;
    let index = (token.remix() >> 32) as usize & mask;
    Some(if index < count { index } else { index & (mask >> 1) })
}

/// The set that holds the tokens of set `index` while that does not exist.
fn parent_of(index: usize) -> Option<usize> {
    Some(index - (1 << index.checked_ilog2()?))
}

#[inline]
fn tag_of(token: Token) -> u8 {
    token.remix().to_le_bytes()[3]
}

fn fingerprint_of(token: Token) -> u16 {
    let [_, low, high, ..] = token.remix().to_le_bytes();
    u16::from_le_bytes([low, high])
}

#[inline]
fn table_of(row: &[u8]) -> TableId {
    TableId(u64::from_le_bytes(row.as_chunks().0[0]))
}

#[inline]
fn token_of(row: &[u8]) -> Token {
    Token(u64::from_le_bytes(row.as_chunks().0[1]))
}

#[inline]
fn record_of(row: &[u8]) -> RecordRef<'_> {
    block::decode(token_of(row), &row[HEADER_SIZE..]).expect("the cache has encoded the row")
}

#[inline]
fn has_key(row: &[u8], token: Token, namespace: NamespaceId, key: &[u8]) -> bool {
    token_of(row) == token && record_of(row).is_key(namespace, key)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Record;
    use crate::model::rng::Rng;
    use crate::sstable::testing::record;

    /// What a table holds for a key. Several keys and namespaces share each token.
    fn stored(table: u64, number: u64) -> Record {
        let value = format!("{table}.{number};").repeat(usize::try_from(number % 250).unwrap());
        let mut record = record(number / 4, &[b'a' + u8::from(number % 4 < 2)], value.as_bytes());
        record.namespace = NamespaceId(u32::from(number.is_multiple_of(2)));
        record
    }

    fn get(cache: &mut RowCache, table: u64, wanted: &Record) -> Option<Record> {
        let bytes = cache.get(TableId(table), wanted.token, wanted.namespace, &wanted.key)?;
        Some(block::decode(wanted.token, &bytes).unwrap().to_owned())
    }

    #[test]
    fn hit_returns_the_record_of_its_table_while_the_cache_is_resized() {
        let (mut rng, mut cache) = (Rng::new(1), RowCache::default());
        for round in 0..20_000 {
            let table = rng.below(2);
            let wanted = stored(table, rng.below(300));
            match get(&mut cache, table, &wanted) {
                Some(found) => assert_eq!(found, wanted),
                None => {
                    let is_cached = cache.offer(TableId(table), &wanted.as_ref(), 0);
                    assert_eq!(get(&mut cache, table, &wanted), is_cached.then_some(wanted));
                }
            }
            if rng.one_in(50) {
                let rows = cache.rows;
                if round / 5_000 % 2 == 0 {
                    cache.grow();
                    assert_eq!(cache.rows, rows);
                } else {
                    cache.shrink();
                }
                assert_eq!(cache.used, cache.sets.iter().map(|set| set.used()).sum());
                assert_eq!(cache.rows, cache.sets.iter().map(|set| set.len()).sum());
                for (at, set) in cache.sets.iter().enumerate() {
                    let mut tokens = (0..set.len()).map(|index| token_of(set.row(index).bytes));
                    assert!(tokens.all(|token| set_index(token, cache.sets.len()) == Some(at)));
                }
            }
        }
        assert!(cache.hits > cache.inserts + 2_000, "{:?}", cache.stats());
    }

    #[test]
    fn full_set_admits_a_hot_key_of_a_new_table_at_once() {
        let mut cache = RowCache::default();
        cache.grow();
        let row = |token| record(token, b"key", &[7; 900]);
        let admitted = (0..5).map(|token| cache.offer(TableId(1), &row(token).as_ref(), 0));
        assert!(admitted.eq([true, true, true, true, false]));
        (0..4).for_each(|token| assert!(get(&mut cache, 1, &row(token)).is_some()));
        assert!(cache.offer(TableId(2), &row(3).as_ref(), 0));
        let kept = [0, 1, 2, 3].map(|token| get(&mut cache, 1, &row(token)).is_some());
        assert_eq!(kept, [true, true, true, false], "it replaces its own row");
        let hottest = cache.hottest(3);
        assert!(hottest.iter().map(|(table, _)| table.0).eq([1, 1, 1]));
    }
}
