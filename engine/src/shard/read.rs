//! The read path below the shard server: memory, filters, index, cache, and one await for the
//! block. If the table's index is evicted, a page of it is looked up and read in the same way first.
//!
//! Invariant: the result is the record with the greatest `(timestamp, dot)` among all that the
//! shard held at one moment between the call and its return. A table is skipped when its greatest
//! timestamp is below that of the record found so far.
//!
//! [`Shard::probe`] uses only memory and cache and allocates nothing; [`PendingRead::finish`]
//! continues from where it stopped, with disk reads. It reuses the allocations of earlier reads,
//! unless a value is large, an index is evicted or a table must be reopened.

use std::cell::RefCell;
use std::rc::Rc;

use super::Shard;
use crate::cache::BlockCache;
use crate::disk::{Disk, File};
use crate::model::{Dot, NamespaceId, Pieces, Record, RecordRef, Timestamp, Token, Value};
use crate::pooled::{POOLED_SIZE_MAX, PooledBytes};
use crate::runtime::Runtime;
use crate::sstable::{Block, BlockHandle, Located, SHORT_BLOCK_MAX, TableId, TokenIndex, block};
use crate::tables::{Candidates, LiveTable, TableSet};
use crate::{Error, Result};

/// Most finished reads that a shard keeps, and the longest key buffer of one, in bytes.
const SPARE_READS_MAX: usize = 1024;
const SPARE_KEY_SIZE_MAX: usize = 256;

/// The result of a search in memory and cache.
#[derive(Debug)]
pub enum Probe<T, F> {
    /// The result of the visitor; no disk read was needed.
    Done(T),
    /// At least one block must be read.
    Pending(Box<PendingRead<F>>),
}

/// A key to look for.
#[derive(Clone, Copy, Debug)]
struct LookupKey<'a> {
    token: Token,
    namespace: NamespaceId,
    key: &'a [u8],
}

/// The best record found so far, and what keeps its bytes alive.
#[derive(Debug)]
enum BestRecord {
    /// Copied from the row cache or a memtable, which may change; encoded as in a block.
    Encoded(Token, PooledBytes),
    /// A large record of a memtable without its value, which is shared if it is in pieces.
    Large(Box<(Record, Pieces)>),
    /// At this position in a block of a table.
    InBlock(Rc<Block>, usize),
}

impl BestRecord {
    fn copied(record: &RecordRef<'_>) -> BestRecord {
        let len = block::encoded_len(record);
        // Same layout as in the memtable: the state of a key with siblings is one slice, whatever
        // its size.
        let value = match record.value {
            Value::Whole(_) if len <= POOLED_SIZE_MAX => {
                let bytes = PooledBytes::written(len, |bytes| block::encode(record, bytes));
                return BestRecord::Encoded(record.token, bytes);
            }
            Value::Whole(bytes) => Pieces::from(bytes.to_vec()),
            Value::Pieces(pieces) => pieces.clone(),
        };
        let head = RecordRef { value: Value::EMPTY, ..*record }.to_owned();
        BestRecord::Large(Box::new((head, value)))
    }

    #[inline]
    fn record(&self) -> RecordRef<'_> {
        match self {
            BestRecord::Encoded(token, bytes) => {
                block::decode(*token, bytes).expect("the shard has encoded the record")
            }
            BestRecord::Large(large) => RecordRef { value: large.1.value(), ..large.0.as_ref() },
            BestRecord::InBlock(block, position) => block.record(*position),
        }
    }
}

/// The next step of a search.
#[derive(Debug)]
enum Step<F> {
    /// None: the best record is the result.
    Done,
    /// Read this block of this table.
    Read(Rc<LiveTable<F>>, BlockHandle),
    /// Read this page of this table's index.
    ReadPage(Rc<LiveTable<F>>, usize),
}

/// Where a search finds rows, blocks and pages without a disk read.
struct Loaded<'a> {
    cache: &'a RefCell<BlockCache>,
    /// The last page that the search has used, which the cache may have refused.
    page: Option<(TableId, usize, Rc<TokenIndex>)>,
}

impl Loaded<'_> {
    #[inline]
    fn new(cache: &RefCell<BlockCache>) -> Loaded<'_> {
        Loaded { cache, page: None }
    }

    /// Keeps the page, because the cache may evict it during the read of the block.
    #[cold]
    fn page(&mut self, table: TableId, page: usize) -> Option<&TokenIndex> {
        if self.page.as_ref().is_none_or(|(id, number, _)| (*id, *number) != (table, page)) {
            self.page = Some((table, page, self.cache.borrow_mut().page(table, page)?));
        }
        self.page.as_ref().map(|(.., index)| &**index)
    }
}

/// How to handle damaged blocks, and records lost with tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Damage {
    /// Return an error.
    Fail,
    /// Skip them, as if they did not exist.
    Skip,
    /// The same, without recording a damaged block.
    Ignore,
}

/// A search that needs disk reads.
#[derive(Debug)]
pub struct PendingRead<F> {
    /// `None` once the read has finished.
    set: Option<Rc<TableSet<F>>>,
    token: Token,
    namespace: NamespaceId,
    key: Vec<u8>,
    search: Search,
    step: Step<F>,
}

/// The result of a search that read from disk.
#[derive(Debug)]
pub struct Found {
    best: Option<BestRecord>,
    /// Whether unreadable data may contain a later record.
    has_skipped: bool,
}

/// The readable record of a key.
pub(super) struct Readable {
    pub(super) record: Option<Record>,
    /// Whether [`Shard::get`] would have returned it too.
    pub(super) is_latest: bool,
}

impl Found {
    /// The record, if the key has one (possibly a tombstone or expired).
    #[must_use]
    pub fn record(&self) -> Option<RecordRef<'_>> {
        self.best.as_ref().map(BestRecord::record)
    }
}

impl<D: Disk, R: Runtime> Shard<D, R> {
    /// Looks up a key in memory and in the cache, and passes the result to `visit`.
    ///
    /// The record may be a tombstone or expired: the caller handles that.
    pub fn probe<T>(
        &self,
        token: Token,
        namespace: NamespaceId,
        key: &[u8],
        visit: impl FnOnce(Option<RecordRef<'_>>) -> T,
    ) -> Probe<T, D::File> {
        self.probe_unless(token, namespace, key, || false, visit).expect("no table is skipped")
    }

    /// As [`Shard::probe`], but returns `None` if no memtable has the key and `skips_tables` returns true.
    #[doc(hidden)]
    #[inline]
    pub fn probe_unless<T>(
        &self,
        token: Token,
        namespace: NamespaceId,
        key: &[u8],
        skips_tables: impl FnOnce() -> bool,
        visit: impl FnOnce(Option<RecordRef<'_>>) -> T,
    ) -> Option<Probe<T, D::File>> {
        let wanted = LookupKey { token, namespace, key };
        let state = &*self.state;
        let memory = state.memory.borrow();
        let in_memory = memory.get(token, namespace, key);
        match &in_memory {
            Some(found) if self.count_memory_hit(found) => {
                return Some(Probe::Done(visit(in_memory)));
            }
            None if skips_tables() => return None,
            _ => {}
        }
        let set = state.tables.current();
        let floor = in_memory.map(|found| found.version());
        let candidates = set.candidates(token);
        let position = set.exclusions.get(token, namespace).unwrap_or_else(|| {
            candidates.prefetch_key(token, namespace);
            0
        });
        let incarnation = memory.replicas().incarnation(token);
        let mut search = Search { incarnation, floor, best: None, position, must_cache: false };
        let step = search.run(wanted, candidates, &mut Loaded::new(&state.cache));
        // Lost tables are checked in `finish`, which can return an error.
        if matches!(step, Step::Done) && set.layout().lost.is_empty() {
            let found = search.best.as_ref().map(BestRecord::record).or(in_memory);
            return Some(Probe::Done(visit(found)));
        }
        if search.best.is_none() {
            search.best = in_memory.map(|found| BestRecord::copied(&found));
        }
        let read = PendingRead { set: Some(set), token, namespace, key: Vec::new(), search, step };
        let mut read = match state.spare_reads.borrow_mut().pop() {
            Some(mut spare) => {
                *spare = PendingRead { key: std::mem::take(&mut spare.key), ..read };
                spare
            }
            None => Box::new(read),
        };
        key.clone_into(&mut read.key);
        Some(Probe::Pending(read))
    }

    /// Whether this record of a memtable answers a read without the tables. If so, the read is counted.
    #[inline]
    pub(super) fn count_memory_hit(&self, found: &RecordRef<'_>) -> bool {
        // If timestamps are equal, the greater dot wins, and a table may contain it.
        let is_hit = found.timestamp > self.state.tables_max.get();
        if is_hit {
            self.state.memory_hits.update(|hits| hits + 1);
        }
        is_hit
    }

    /// Looks up a key, reading from disk if necessary.
    ///
    /// # Errors
    /// I/O and checksum errors. State: unchanged; a key whose block could not be read is never
    /// reported as absent.
    pub async fn get(
        &self,
        token: Token,
        namespace: NamespaceId,
        key: &[u8],
    ) -> Result<Option<Record>> {
        match self.probe(token, namespace, key, |found| found.map(|record| record.to_owned())) {
            Probe::Done(found) => Ok(found),
            Probe::Pending(pending) => {
                Ok(pending.finish(self).await?.record().map(|record| record.to_owned()))
            }
        }
    }

    /// As [`Shard::get`], but skips unreadable data: for callers that know from another source what
    /// was there.
    ///
    /// # Errors
    /// I/O errors.
    pub async fn get_readable(
        &self,
        token: Token,
        namespace: NamespaceId,
        key: &[u8],
    ) -> Result<Option<Record>> {
        Ok(self.get_past_damage(token, namespace, key).await?.record)
    }

    /// The same, and whether anything was skipped.
    pub(super) async fn get_past_damage(
        &self,
        token: Token,
        namespace: NamespaceId,
        key: &[u8],
    ) -> Result<Readable> {
        match self.probe(token, namespace, key, |found| found.map(|record| record.to_owned())) {
            Probe::Done(record) => Ok(Readable { record, is_latest: true }),
            Probe::Pending(pending) => {
                let found = pending.finish_by(self, Damage::Skip).await?;
                let record = found.record().map(|record| record.to_owned());
                Ok(Readable { record, is_latest: !found.has_skipped })
            }
        }
    }

    /// Makes the filters of all later tables distinguish equal keys of different namespaces. Releases before 0.6.0
    /// refuse such tables.
    #[doc(hidden)]
    pub fn filter_by_namespace(&self) {
        self.state.tables.filter_by_namespace();
    }

    /// The steps of a read in order, with their results, as JSON for humans. Allocates for each
    /// step, and reads nothing from disk.
    #[must_use]
    pub fn explain(&self, token: Token, namespace: NamespaceId, key: &[u8]) -> String {
        let state = &*self.state;
        let mut steps = vec![format!(r#"{{"step":"token","token":"{token}"}}"#)];
        let in_memory = state.memory.borrow().get(token, namespace, key).map(|r| r.version());
        steps.push(format!(r#"{{"step":"memtable","found":{}}}"#, in_memory.is_some()));
        let set = state.tables.current();
        let decided = in_memory.is_some_and(|(stamp, _)| stamp > state.tables_max.get());
        for candidate in set.candidates(token) {
            if decided {
                break;
            }
            let table = candidate.table;
            let id = table.id().0;
            if !table.may_contain_key(token, namespace, token.for_key(namespace, key)) {
                steps.push(format!(r#"{{"step":"filter","table":{id},"says":"absent"}}"#));
                continue;
            }
            steps.push(format!(r#"{{"step":"filter","table":{id},"says":"perhaps"}}"#));
            if state.cache.borrow().rows().contains(table.id(), token, namespace, key) {
                steps.push(format!(r#"{{"step":"row","table":{id},"cached":true}}"#));
                continue;
            }
            let located = table.find(token, namespace, key);
            if let Located::Page(page) = located {
                steps.push(format!(r#"{{"step":"index","table":{id},"page":{page}}}"#));
            }
            if let Located::Block(Some(handle)) = located {
                let cached = state.cache.borrow().contains(table.id(), handle.offset);
                steps.push(format!(
                    r#"{{"step":"block","table":{id},"offset":{},"bytes":{},"cached":{cached}}}"#,
                    handle.offset, handle.len
                ));
            }
        }
        format!(r#"{{"steps":[{}]}}"#, steps.join(","))
    }

    /// Reads a page of an evicted index for a point read, and caches it.
    pub(super) async fn read_page(
        &self,
        table: &LiveTable<D::File>,
        page: usize,
    ) -> Result<Rc<TokenIndex>> {
        let index = table.read_page(page).await?;
        self.state.cache.borrow_mut().insert_page(table.id(), page, Rc::clone(&index));
        Ok(index)
    }

    /// Records a failed read of a table. Returns the error unless the search may skip the table.
    #[cold]
    fn skip_unreadable(
        &self,
        set: &TableSet<D::File>,
        table: TableId,
        error: Error,
        damage: Damage,
    ) -> Result<()> {
        // If the block was voided after the search began, the search has missed the rebuilt records.
        if set.layout().is_voided(table, &error) {
            return Ok(());
        }
        self.note_damage(&error);
        let corrupt = matches!(error, Error::Corrupt { .. });
        let stats = &mut *self.state.stats.borrow_mut();
        stats.corrupt_reads += u64::from(corrupt);
        stats.failed_reads += u64::from(!corrupt);
        if corrupt && damage == Damage::Skip { Ok(()) } else { Err(error) }
    }
}

impl<F: File> PendingRead<F> {
    /// Makes the cache admit the blocks of this read at once, because the key is about to be read again.
    #[doc(hidden)]
    #[inline]
    pub fn keep_in_cache(&mut self) {
        self.search.must_cache = true;
    }

    /// Reads the missing blocks one by one, and returns the result.
    ///
    /// # Errors
    /// As [`Shard::get`].
    pub async fn finish<D, R>(self: Box<Self>, shard: &Shard<D, R>) -> Result<Found>
    where
        D: Disk<File = F>,
        R: Runtime,
    {
        self.finish_by(shard, Damage::Fail).await
    }

    async fn finish_by<D, R>(
        mut self: Box<Self>,
        shard: &Shard<D, R>,
        damage: Damage,
    ) -> Result<Found>
    where
        D: Disk<File = F>,
        R: Runtime,
    {
        let state = &*shard.state;
        let mut loaded = Loaded::new(&state.cache);
        let PendingRead { set, token, namespace, key, search, step } = &mut *self;
        let set = set.take().expect("a read is finished once");
        let wanted = LookupKey { token: *token, namespace: *namespace, key };
        let mut has_skipped = false;
        loop {
            let (table, read) = match std::mem::replace(step, Step::Done) {
                Step::Done => break,
                Step::Read(table, handle) => {
                    (table.id(), search.read_block(shard, &table, handle, &wanted).await)
                }
                Step::ReadPage(table, page) => {
                    // Boxed, so that it does not enlarge the future of every read.
                    let index = Box::pin(shard.read_page(&table, page)).await;
                    (table.id(), index.map(|index| loaded.page = Some((table.id(), page, index))))
                }
            };
            if let Err(error) = read {
                has_skipped |= !set.layout().is_voided(table, &error);
                shard.skip_unreadable(&set, table, error, damage)?;
                search.position += 1;
            }
            *step = search.run(wanted, set.candidates(wanted.token), &mut loaded);
        }
        match shard.check_lost(&set, wanted.token, search.floor.map(|(stamp, _)| stamp)) {
            Err(error) if damage == Damage::Fail => return Err(error),
            checked => has_skipped |= checked.is_err(),
        }
        let found = Found { best: search.best.take(), has_skipped };
        let mut spare = state.spare_reads.borrow_mut();
        if spare.len() < SPARE_READS_MAX && self.key.capacity() <= SPARE_KEY_SIZE_MAX {
            spare.push(self);
        }
        Ok(found)
    }
}

/// The progress of a search for one key in the candidate tables.
#[derive(Debug)]
struct Search {
    /// Records of earlier partition generations are ignored.
    incarnation: u32,
    /// The version that a record in a table must exceed.
    floor: Option<(Timestamp, Dot)>,
    best: Option<BestRecord>,
    /// Number of candidate tables already searched.
    position: usize,
    must_cache: bool,
}

impl Search {
    /// Searches the remaining candidate tables, newest first, as long as `loaded` has their rows,
    /// or their pages and blocks.
    fn run<F: File>(
        &mut self,
        LookupKey { token, namespace, key }: LookupKey<'_>,
        candidates: Candidates<'_, F>,
        loaded: &mut Loaded<'_>,
    ) -> Step<F> {
        let entry = token.for_key(namespace, key);
        for candidate in candidates.skip(self.position) {
            let table = candidate.table;
            'table: {
                if self.is_above(table.entry().summary.max_timestamp)
                    || !table.may_contain_key(token, namespace, entry)
                {
                    break 'table;
                }
                if let Some(row) = loaded.cache.borrow_mut().row(table.id(), token, namespace, key)
                {
                    let row = BestRecord::Encoded(token, row);
                    if self.raise_floor(&row.record()) {
                        self.best = Some(row);
                    }
                    break 'table;
                }
                let handle = match table.find(token, namespace, key) {
                    Located::Block(handle) => handle,
                    Located::Page(page) => match loaded.page(table.id(), page) {
                        Some(index) => index.locate(token, namespace, key),
                        None => return Step::ReadPage(Rc::clone(table), page),
                    },
                };
                let Some(handle) = handle else { break 'table };
                let Some(block) = loaded.cache.borrow_mut().get(table.id(), handle.offset) else {
                    return Step::Read(Rc::clone(table), handle);
                };
                if let Some((position, record)) = block.find(token, namespace, key)
                    && self.raise_floor(&record)
                {
                    self.best = Some(BestRecord::InBlock(block, position));
                }
            }
            self.position += 1;
            if self.is_above(candidate.rest_max) {
                break;
            }
        }
        Step::Done
    }

    /// Reads a block of the next candidate table, searches it, and offers it to the cache.
    async fn read_block<D: Disk, R: Runtime>(
        &mut self,
        shard: &Shard<D, R>,
        table: &LiveTable<D::File>,
        handle: BlockHandle,
        wanted: &LookupKey<'_>,
    ) -> Result<()> {
        let state = &*shard.state;
        let is_long = handle.len > SHORT_BLOCK_MAX;
        let _turn = match is_long {
            true => Some(state.long_reads.turn(handle.len as usize).await),
            false => None,
        };
        if is_long && state.cache.borrow().contains(table.id(), handle.offset) {
            // Another read has loaded it meanwhile, so the next `run` finds it.
            return Ok(());
        }
        let requested_at = state.runtime.now();
        let block = table.read_block(handle).await?;
        state.cache.borrow().prefetch_history(table.id(), handle.offset);
        let nanos = state.runtime.now().nanos_since(requested_at);
        let stats = &mut *state.stats.borrow_mut();
        stats.blocks_read += 1;
        stats.block_bytes_read += u64::from(handle.len);
        stats.block_read_nanos += nanos;
        state.read_times.record(nanos);
        crate::runtime::note_disk_read(&state.runtime, nanos);

        let mut cache = state.cache.borrow_mut();
        let block = cache.share(block);
        let found = block.find(wanted.token, wanted.namespace, wanted.key);
        cache.offer_row(table.id(), &block, found.as_ref());
        match is_long || self.must_cache {
            // Other reads may have waited for their turn to read the same block.
            true => cache.insert(table.id(), Rc::clone(&block)),
            false => cache.offer(table.id(), &block),
        }
        if let Some((position, record)) = found
            && self.raise_floor(&record)
        {
            self.best = Some(BestRecord::InBlock(block, position));
        }
        self.position += 1;
        Ok(())
    }

    /// Whether the best record is newer than all records up to this timestamp.
    #[inline]
    fn is_above(&self, timestamp: Timestamp) -> bool {
        self.floor.is_some_and(|(stamp, _)| timestamp < stamp)
    }

    /// Returns whether the record is the best so far, and if so, makes its version the floor.
    #[inline]
    fn raise_floor(&mut self, record: &RecordRef<'_>) -> bool {
        let is_best = record.incarnation >= self.incarnation
            && self.floor.is_none_or(|floor| record.version() > floor);
        if is_best {
            self.floor = Some(record.version());
        }
        is_best
    }
}
