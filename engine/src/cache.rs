//! The block cache: hot blocks in memory, bounded in bytes, scan-resistant.
//!
//! Invariant: blocks and bookkeeping never exceed the budget, and each block is in exactly one of
//! three lists: *small* (new), *main* (read again), *doomed* (of removed tables). On the read path
//! between the index and the device; one cache per shard. It also holds pages of evicted indexes, which
//! it treats like blocks.
//!
//! The row cache (`cache/rows.rs`) shares the budget. It takes memory from the blocks only while the
//! cache is full and the misses show that rows would gain more from it (`cache/balance.rs`).
//!
//! Follows Yang et al., "FIFO queues are all you need for cache eviction" (SOSP 2023), S3-FIFO: a block
//! enters *small*, a tenth of the budget. If it is read again before it reaches the end it moves to
//! *main*; otherwise only its key stays, in *ghost*. A key found in *ghost* enters *main* directly.
//! *Main* is a FIFO that reinserts a block up to three times. A hit only increments a counter.
//! While blocks in *small* are hardly ever read again, most new ones go to *ghost* at once.

mod admission;
mod balance;
mod ghost;
mod row_set;
mod rows;

use std::rc::Rc;

use ahash::{AHashMap, RandomState};

use crate::model::{NamespaceId, RecordRef, Token};
use crate::pooled::{POOLED_SIZE_MAX, PooledBytes};
use crate::sstable::{Block, TableId, TokenIndex};
use crate::{checksum, prefetch};
use admission::{Admission, Miss};
use balance::{Balance, Shift, WantedRow};
use ghost::Ghost;
pub(crate) use rows::RowCache;
pub use rows::RowCacheStats;
use rows::{SET_CHARGE, row_size};

/// Bytes charged for each block in addition to its size: slot, map entries, ghost.
const ENTRY_OVERHEAD: usize = 128;
/// Maximum of a block's hit counter.
const FREQUENCY_MAX: u8 = 3;
/// Divisor of the budget: rows leave at least this part to blocks, and at least the given bytes.
const BLOCKS_PART_MIN: usize = 16;
const BLOCKS_SIZE_MIN: usize = 16 << 10;
/// Most allocations of dropped blocks that are kept for new ones.
const SPARE_BLOCKS_MAX: usize = 64;
/// Divisor of the blocks' part of the budget: the size of *small*.
const SMALL_PART: usize = 10;
/// Divisor of the budget: a longer block is not cached.
const BLOCK_PART: usize = 8;
/// Blocks of removed tables that each insert evicts, so that their memory is freed gradually.
const DOOMED_A_TURN: usize = 8;
/// Usual minimum size of a block; determines the initial capacity of the bookkeeping.
const BLOCK_BYTES_EXPECTED: usize = 3 << 10;
/// Set in the offset of a key that is the number of a page of an index.
const PAGE_FLAG: u64 = 1 << 63;
/// No slot.
const NONE: u32 = u32::MAX;

/// Position of a block: table and offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Key {
    table: TableId,
    offset: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Queue {
    Small,
    Main,
}

/// What a slot holds.
#[derive(Debug)]
pub(crate) enum Content {
    Free,
    Block(Rc<Block>),
    Page(Rc<TokenIndex>),
}

impl Content {
    #[inline]
    pub(crate) fn block(&self) -> Option<&Rc<Block>> {
        match self {
            Content::Block(block) => Some(block),
            Content::Free | Content::Page(_) => None,
        }
    }
}

/// A block in the cache, linked into its queue and into the list of its table.
#[derive(Debug)]
struct Slot {
    key: Key,
    content: Content,
    bytes: usize,
    frequency: u8,
    queue: Queue,
    newer: u32,
    older: u32,
    table_next: u32,
    table_previous: u32,
}

/// A FIFO queue linked through the slots.
#[derive(Debug)]
struct Fifo {
    newest: u32,
    oldest: u32,
    bytes: usize,
    count: usize,
}

impl Fifo {
    const EMPTY: Fifo = Fifo { newest: NONE, oldest: NONE, bytes: 0, count: 0 };
}

/// Counters of a cache since it was created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CacheStats {
    /// Lookups that found their block or row.
    pub hits: u64,
    /// Lookups that did not find their block.
    pub misses: u64,
    /// Blocks inserted.
    pub inserts: u64,
    /// Blocks evicted to make space.
    pub evictions: u64,
    /// Blocks in the cache.
    pub blocks: u64,
    /// Bytes charged, never above the budget.
    pub bytes: u64,
}

/// The block cache of one shard.
#[derive(Debug)]
pub struct BlockCache {
    budget: usize,
    slots: Vec<Slot>,
    free: Vec<u32>,
    map: AHashMap<Key, u32>,
    /// First slot of each table's list.
    tables: AHashMap<TableId, u32>,
    small: Fifo,
    main: Fifo,
    /// Heads of the lists of removed tables.
    doomed: Vec<u32>,
    ghost: Ghost,
    admission: Admission,
    rows: RowCache,
    balance: Balance,
    /// Empty blocks without another owner, for [`BlockCache::share`].
    spare: Vec<Rc<Block>>,
    /// The last block that was offered. Unless it was admitted, it usually has no other owner by the
    /// next read.
    offered: Option<Rc<Block>>,
    stats: CacheStats,
}

/// Fixed seeds: nothing depends on the order of these maps, and clients do not choose the keys.
fn hasher() -> RandomState {
    RandomState::with_seeds(0x51, 0x52, 0x53, 0x54)
}

impl Key {
    fn of_page(table: TableId, page: usize) -> Key {
        Key { table, offset: PAGE_FLAG | page as u64 }
    }

    /// A hash that is the same on every host, as the simulation needs it.
    fn ghost_hash(self) -> u64 {
        Token(Token(self.table.0).remix() ^ self.offset).remix()
    }
}

impl BlockCache {
    /// A cache of at most `budget` bytes, bookkeeping included; 0 disables it.
    #[must_use]
    pub fn new(budget: usize) -> BlockCache {
        // Allocated in advance: growing would copy everything while a request waits. Untouched
        // memory costs nothing.
        let blocks = (budget / BLOCK_BYTES_EXPECTED).min(1 << 24);
        BlockCache {
            budget,
            slots: Vec::with_capacity(blocks),
            free: Vec::new(),
            map: AHashMap::with_capacity_and_hasher(blocks, hasher()),
            tables: AHashMap::with_hasher(hasher()),
            small: Fifo::EMPTY,
            main: Fifo::EMPTY,
            doomed: Vec::new(),
            ghost: Ghost::new(blocks),
            admission: Admission::default(),
            rows: RowCache::default(),
            balance: Balance::new(budget),
            spare: Vec::new(),
            offered: None,
            stats: CacheStats::default(),
        }
    }

    /// The budget in bytes.
    #[must_use]
    pub fn budget(&self) -> usize {
        self.budget
    }

    /// Changes the budget; evicts blocks and rows immediately if it shrank.
    pub fn set_budget(&mut self, budget: usize) {
        self.budget = budget;
        while self.rows.bytes() > self.row_bytes_max() {
            self.rows.shrink();
        }
        self.make_room(0);
    }

    /// Evicts all blocks and rows.
    pub(crate) fn evict_all(&mut self) {
        let budget = self.budget;
        self.set_budget(0);
        self.set_budget(budget);
    }

    /// Counters and bytes.
    #[must_use]
    pub fn stats(&self) -> CacheStats {
        CacheStats { blocks: self.map.len() as u64, bytes: self.bytes() as u64, ..self.stats }
    }

    /// Bytes charged, never above the budget.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.small.bytes + self.main.bytes + self.rows.bytes()
    }

    /// How many blocks of the size of the cached ones would fit into the whole budget.
    pub(crate) fn block_capacity(&self) -> usize {
        let average = (self.small.bytes + self.main.bytes).checked_div(self.map.len());
        self.budget / average.unwrap_or(BLOCK_BYTES_EXPECTED)
    }

    /// The row cache.
    #[inline]
    pub(crate) fn rows(&self) -> &RowCache {
        &self.rows
    }

    /// A copy of the encoded record that the table holds for the key, if it is cached as a row.
    #[inline]
    pub(crate) fn row(
        &mut self,
        table: TableId,
        token: Token,
        namespace: NamespaceId,
        key: &[u8],
    ) -> Option<PooledBytes> {
        let row = self.rows.get(table, token, namespace, key)?;
        self.stats.hits += 1;
        Some(row)
    }

    /// The block at this offset of the table, if it is cached.
    #[inline]
    pub fn get(&mut self, table: TableId, offset: u64) -> Option<Rc<Block>> {
        let Some(&slot) = self.map.get(&Key { table, offset }) else {
            self.stats.misses += 1;
            return None;
        };
        self.stats.hits += 1;
        let slot = &mut self.slots[slot as usize];
        slot.frequency = (slot.frequency + 1).min(FREQUENCY_MAX);
        self.admission.hit(slot.queue);
        slot.content.block().cloned()
    }

    /// A page of the table's index, if it is cached. Not counted as a hit or miss.
    pub(crate) fn page(&mut self, table: TableId, page: usize) -> Option<Rc<TokenIndex>> {
        let slot = &mut self.slots[*self.map.get(&Key::of_page(table, page))? as usize];
        slot.frequency = (slot.frequency + 1).min(FREQUENCY_MAX);
        match &slot.content {
            Content::Page(index) => Some(Rc::clone(index)),
            Content::Free | Content::Block(_) => None,
        }
    }

    /// Inserts a page of the table's index. Pages bypass admission: each serves many blocks.
    pub(crate) fn insert_page(&mut self, table: TableId, page: usize, index: Rc<TokenIndex>) {
        let bytes = index.size() + size_of::<TokenIndex>() + ENTRY_OVERHEAD;
        let key = Key::of_page(table, page);
        self.note_miss(key, bytes, None);
        if self.accepts(key, bytes) {
            self.insert_content(key, Content::Page(index), bytes);
        }
    }

    /// Where the block is kept, if it is cached: prefetched, not waited for. Does not count as a read.
    #[inline]
    pub(crate) fn prefetch_slot(&self, table: TableId, offset: u64) -> Option<&Content> {
        let slot = &self.slots[*self.map.get(&Key { table, offset })? as usize];
        prefetch::all(std::slice::from_ref(slot));
        Some(&slot.content)
    }

    /// Prefetches what [`BlockCache::offer_row`] and [`BlockCache::offer`] remember of a block.
    #[inline]
    pub(crate) fn prefetch_history(&self, table: TableId, offset: u64) {
        let hash = Key { table, offset }.ghost_hash();
        self.ghost.prefetch(hash);
        self.balance.prefetch(hash);
    }

    /// Whether the block is cached; does not count as a read.
    #[must_use]
    pub fn contains(&self, table: TableId, offset: u64) -> bool {
        self.map.contains_key(&Key { table, offset })
    }

    /// Inserts a block that a read has needed, unless the cache is full and such blocks are hardly ever read again.
    pub(crate) fn offer(&mut self, table: TableId, block: &Rc<Block>) {
        let key = Key { table, offset: block.handle().offset };
        // A rejected block is not charged to the budget, so only a small one is kept.
        self.offered = (block.size() <= POOLED_SIZE_MAX).then(|| Rc::clone(block));
        let miss = if self.is_ghost(key) { Miss::Repeated } else { Miss::First };
        if self.is_full(charge(block)) && !self.admission.takes(miss) {
            return self.ghost.remember(key.ghost_hash());
        }
        self.insert(table, Rc::clone(block));
    }

    /// Offers the record for which a block was read, with its position, to the row cache. `None` if
    /// the block does not contain the key.
    pub(crate) fn offer_row(
        &mut self,
        table: TableId,
        block: &Block,
        found: Option<&(usize, RecordRef<'_>)>,
    ) {
        let row = found.and_then(|(position, record)| {
            let ratio = charge(block) / row_size(record)?;
            let position = u16::try_from(*position).expect("a block counts records in 16 bits");
            Some(WantedRow { position, ratio, is_cached: self.rows.offer(table, record, position) })
        });
        self.note_miss(Key { table, offset: block.handle().offset }, charge(block), row);
    }

    /// Like `Rc::new`, but reuses the allocation of a block that the cache has dropped.
    pub(crate) fn share(&mut self, block: Block) -> Rc<Block> {
        if let Some(offered) = self.offered.take() {
            self.recycle(offered);
        }
        self.reuse(block)
    }

    fn reuse(&mut self, block: Block) -> Rc<Block> {
        let Some(mut shared) = self.spare.pop() else { return Rc::new(block) };
        *Rc::get_mut(&mut shared).expect("a spare block has no other owner") = block;
        shared
    }

    fn recycle(&mut self, mut block: Rc<Block>) {
        if self.spare.len() < SPARE_BLOCKS_MAX
            && let Some(unused) = Rc::get_mut(&mut block)
        {
            unused.release();
            self.spare.push(block);
        }
    }

    /// Moves memory between blocks and rows after a miss of a block or page of `bytes` bytes.
    fn note_miss(&mut self, key: Key, bytes: usize, row: Option<WantedRow>) {
        if !self.is_full(bytes) {
            return;
        }
        let may_grow = self.rows.bytes() + SET_CHARGE <= self.row_bytes_max();
        match self.balance.note_miss(key.ghost_hash(), row) {
            Some(Shift::ToRows) if may_grow && self.rows.is_well_used() => {
                self.make_room(SET_CHARGE);
                self.rows.grow();
            }
            Some(Shift::ToBlocks) => self.rows.shrink(),
            Some(Shift::ToRows) | None => {}
        }
    }

    fn row_bytes_max(&self) -> usize {
        self.budget.saturating_sub((self.budget / BLOCKS_PART_MIN).max(BLOCKS_SIZE_MIN))
    }

    /// Whether `bytes` more would evict something that may still be read.
    fn is_full(&self, bytes: usize) -> bool {
        self.doomed.is_empty() && self.bytes() + bytes > self.budget
    }

    fn is_ghost(&self, key: Key) -> bool {
        self.ghost.remembers(key.ghost_hash(), self.main.count.max(self.small.count))
    }

    /// Inserts a block and evicts others for it. Does nothing if the block is already cached, is
    /// too long for this cache, or comes from a scan.
    pub fn insert(&mut self, table: TableId, block: Rc<Block>) {
        let (key, bytes) = (Key { table, offset: block.handle().offset }, charge(&block));
        if !block.is_shared() && self.accepts(key, bytes) {
            let block = if block.wastes_memory() { self.reuse(block.copied()) } else { block };
            self.insert_content(key, Content::Block(block), bytes);
        }
    }

    fn accepts(&self, key: Key, bytes: usize) -> bool {
        bytes <= self.budget / BLOCK_PART && !self.map.contains_key(&key)
    }

    fn insert_content(&mut self, key: Key, content: Content, bytes: usize) {
        for _ in 0..DOOMED_A_TURN {
            if !self.drop_doomed() {
                break;
            }
        }
        self.make_room(bytes);
        let queue = if self.is_ghost(key) { Queue::Main } else { Queue::Small };
        let slot = self.take_slot(key, content, bytes, queue);
        self.map.insert(key, slot);
        self.push_newest(slot);
        self.link_to_table(slot);
        self.stats.inserts += 1;
    }

    /// Marks the blocks of a removed table to be evicted first. O(1).
    pub fn remove_table(&mut self, table: TableId) {
        if let Some(head) = self.tables.remove(&table) {
            self.doomed.push(head);
        }
    }

    /// Blocks worth reading after a restart, as tables and offsets, most valuable first.
    #[must_use]
    pub fn warm_list(&self) -> Vec<(TableId, u64)> {
        let mut list: Vec<(std::cmp::Reverse<u8>, TableId, u64)> =
            Vec::with_capacity(self.map.len());
        for (fifo, proven) in [(&self.main, 1), (&self.small, 0)] {
            let mut at = fifo.newest;
            while at != NONE {
                let slot = &self.slots[at as usize];
                if slot.content.block().is_some() && self.tables.contains_key(&slot.key.table) {
                    let rank = slot.frequency + proven;
                    list.push((std::cmp::Reverse(rank), slot.key.table, slot.key.offset));
                }
                at = slot.older;
            }
        }
        // Stable sort: within a rank, *main* before *small*, newest first.
        list.sort_by_key(|entry| entry.0);
        list.into_iter().map(|(_, table, offset)| (table, offset)).collect()
    }

    /// Evicts blocks, and rows if no block is left, until `bytes` more fit the budget.
    fn make_room(&mut self, bytes: usize) {
        while self.bytes() > 0 && self.bytes() + bytes > self.budget {
            if self.drop_doomed() {
                continue;
            }
            let small_full = self.small.bytes > (self.budget - self.rows.bytes()) / SMALL_PART;
            if self.map.is_empty() {
                self.rows.shrink();
            } else if self.small.count > 0 && (small_full || self.main.count == 0) {
                self.evict_small();
            } else {
                self.evict_main();
            }
        }
    }

    fn evict_small(&mut self) {
        let slot = self.small.oldest;
        if self.slots[slot as usize].frequency > 1 {
            self.unlink(slot);
            let moved = &mut self.slots[slot as usize];
            moved.queue = Queue::Main;
            moved.frequency = 0;
            self.push_newest(slot);
        } else {
            self.ghost.remember(self.slots[slot as usize].key.ghost_hash());
            self.evict(slot);
        }
    }

    fn evict_main(&mut self) {
        let slot = self.main.oldest;
        if self.slots[slot as usize].frequency > 0 {
            self.slots[slot as usize].frequency -= 1;
            self.unlink(slot);
            self.push_newest(slot);
        } else {
            self.evict(slot);
        }
    }

    fn evict(&mut self, slot: u32) {
        self.stats.evictions += 1;
        self.unlink_from_table(slot);
        self.release(slot);
    }

    /// Drops one block of a removed table; false when there is none.
    fn drop_doomed(&mut self) -> bool {
        let Some(head) = self.doomed.pop() else { return false };
        let next = self.slots[head as usize].table_next;
        if next != NONE {
            self.slots[next as usize].table_previous = NONE;
            self.doomed.push(next);
        }
        self.release(head);
        true
    }

    /// Removes a slot from its queue and the map, and frees it and its block.
    fn release(&mut self, at: u32) {
        self.unlink(at);
        let slot = &mut self.slots[at as usize];
        let (key, content) = (slot.key, std::mem::replace(&mut slot.content, Content::Free));
        if let Content::Block(block) = content {
            self.recycle(block);
        }
        self.map.remove(&key);
        self.free.push(at);
    }

    fn take_slot(&mut self, key: Key, content: Content, bytes: usize, queue: Queue) -> u32 {
        let slot = Slot {
            key,
            content,
            bytes,
            frequency: 0,
            queue,
            newer: NONE,
            older: NONE,
            table_next: NONE,
            table_previous: NONE,
        };
        if let Some(at) = self.free.pop() {
            self.slots[at as usize] = slot;
            return at;
        }
        self.slots.push(slot);
        u32::try_from(self.slots.len() - 1).expect("below 2^32 blocks")
    }

    fn fifo(&mut self, queue: Queue) -> &mut Fifo {
        match queue {
            Queue::Small => &mut self.small,
            Queue::Main => &mut self.main,
        }
    }

    fn push_newest(&mut self, at: u32) {
        let (queue, bytes) = (self.slots[at as usize].queue, self.slots[at as usize].bytes);
        let fifo = self.fifo(queue);
        let older = std::mem::replace(&mut fifo.newest, at);
        if older == NONE {
            fifo.oldest = at;
        }
        fifo.bytes += bytes;
        fifo.count += 1;
        self.slots[at as usize].older = older;
        self.slots[at as usize].newer = NONE;
        if older != NONE {
            self.slots[older as usize].newer = at;
        }
    }

    fn unlink(&mut self, at: u32) {
        let slot = &self.slots[at as usize];
        let (queue, bytes, newer, older) = (slot.queue, slot.bytes, slot.newer, slot.older);
        if newer != NONE {
            self.slots[newer as usize].older = older;
        }
        if older != NONE {
            self.slots[older as usize].newer = newer;
        }
        let fifo = self.fifo(queue);
        if newer == NONE {
            fifo.newest = older;
        }
        if older == NONE {
            fifo.oldest = newer;
        }
        fifo.bytes -= bytes;
        fifo.count -= 1;
    }

    fn link_to_table(&mut self, at: u32) {
        let table = self.slots[at as usize].key.table;
        let next = self.tables.insert(table, at).unwrap_or(NONE);
        self.slots[at as usize].table_next = next;
        if next != NONE {
            self.slots[next as usize].table_previous = at;
        }
    }

    fn unlink_from_table(&mut self, at: u32) {
        let slot = &self.slots[at as usize];
        let (table, next, previous) = (slot.key.table, slot.table_next, slot.table_previous);
        if next != NONE {
            self.slots[next as usize].table_previous = previous;
        }
        if previous != NONE {
            self.slots[previous as usize].table_next = next;
        } else if next != NONE {
            self.tables.insert(table, next);
        } else {
            self.tables.remove(&table);
        }
    }
}

/// Bytes of the budget that a block takes.
fn charge(block: &Block) -> usize {
    block.cached_size() + ENTRY_OVERHEAD
}

/// Magic number of an encoded warm list.
const WARM_MAGIC: [u8; 8] = *b"ANULWRM1";

/// Encodes a warm list for its file: magic, checksum, count, then table and offset of each block,
/// little-endian.
#[must_use]
pub fn encode_warm_list(list: &[(TableId, u64)]) -> Vec<u8> {
    let mut bytes = WARM_MAGIC.to_vec();
    bytes.extend_from_slice(&[0; 4]);
    bytes.extend_from_slice(&u32::try_from(list.len()).unwrap_or(u32::MAX).to_le_bytes());
    for (table, offset) in list.iter().take(u32::MAX as usize) {
        bytes.extend_from_slice(&table.0.to_le_bytes());
        bytes.extend_from_slice(&offset.to_le_bytes());
    }
    let sum = checksum::salted(0, 0, &bytes[12..]);
    bytes[8..12].copy_from_slice(&sum.to_le_bytes());
    bytes
}

/// Inverse of [`encode_warm_list`]; trailing zeros are ignored. `None` when damaged: a warm list is
/// only a hint, and without it the cache starts cold.
#[must_use]
pub fn decode_warm_list(bytes: &[u8]) -> Option<Vec<(TableId, u64)>> {
    let rest = bytes.strip_prefix(&WARM_MAGIC)?;
    let (sum, covered) = rest.split_first_chunk::<4>()?;
    let (count, entries) = covered.split_first_chunk::<4>()?;
    let len = (u32::from_le_bytes(*count) as usize).checked_mul(16)?;
    let covered = covered.get(..4 + len)?;
    if checksum::salted(0, 0, covered) != u32::from_le_bytes(*sum) {
        return None;
    }
    let number = |bytes: &[u8]| u64::from_le_bytes(bytes.try_into().expect("eight bytes"));
    let entries = entries[..len].as_chunks::<16>().0.iter();
    Some(entries.map(|entry| (TableId(number(&entry[..8])), number(&entry[8..]))).collect())
}

#[cfg(test)]
mod tests;
