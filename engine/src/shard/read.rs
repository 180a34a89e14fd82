//! The read path below the shard server: memory, filters, index, cache, and one await for the
//! block. If the table's index is evicted, a page of it is looked up and read in the same way first.
//!
//! Invariant: the result is the record with the greatest `(timestamp, dot)` among all that the
//! shard held at one moment between the call and its return. A table is skipped when its greatest
//! timestamp is below that of the record found so far.
//!
//! [`Shard::probe`] uses only memory and cache and allocates nothing; [`PendingRead::finish`]
//! continues from where it stopped, with disk reads.

use std::cell::RefCell;
use std::rc::Rc;

use super::Shard;
use crate::cache::BlockCache;
use crate::disk::{Disk, File};
use crate::model::{Dot, NamespaceId, Pieces, Record, RecordRef, Timestamp, Token, Value};
use crate::runtime::Runtime;
use crate::sstable::{Block, BlockHandle, Located, SHORT_BLOCK_MAX, TableId, TokenIndex};
use crate::tables::{Candidates, LiveTable, TableSet};
use crate::{Error, Result};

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
    /// Copied from a memtable, which may change during a disk read; without its value, which is
    /// shared if it is in pieces.
    Copied(Record, Pieces),
    /// In a block of a table.
    InBlock(Rc<Block>),
}

impl BestRecord {
    fn copied(record: &RecordRef<'_>) -> BestRecord {
        let head = RecordRef { value: Value::EMPTY, ..*record }.to_owned();
        // Same layout as in the memtable: the state of a key with siblings is one slice, whatever
        // its size.
        let value = match record.value {
            Value::Whole(bytes) => Pieces::from(bytes.to_vec()),
            Value::Pieces(pieces) => pieces.clone(),
        };
        BestRecord::Copied(head, value)
    }

    fn record<'a>(&'a self, wanted: &LookupKey<'_>) -> Option<RecordRef<'a>> {
        match self {
            BestRecord::Copied(record, value) => {
                Some(RecordRef { value: value.value(), ..record.as_ref() })
            }
            BestRecord::InBlock(block) => block.get(wanted.token, wanted.namespace, wanted.key),
        }
    }
}

/// The next step of a search.
enum Step<F> {
    /// None: the best record is the result.
    Done,
    /// Read this block of this table.
    Read(Rc<LiveTable<F>>, BlockHandle),
    /// Read this page of this table's index.
    ReadPage(Rc<LiveTable<F>>, usize),
}

/// Where a search finds blocks and pages without a disk read.
struct Loaded<'a> {
    cache: &'a RefCell<BlockCache>,
    /// The last block and the last page that the search has read, which the cache may have refused.
    block: Option<(TableId, u64, Rc<Block>)>,
    page: Option<(TableId, usize, Rc<TokenIndex>)>,
}

impl Loaded<'_> {
    #[inline]
    fn new(cache: &RefCell<BlockCache>) -> Loaded<'_> {
        Loaded { cache, block: None, page: None }
    }

    #[inline]
    fn block(&self, table: TableId, offset: u64) -> Option<Rc<Block>> {
        match &self.block {
            Some((id, at, block)) if (*id, *at) == (table, offset) => Some(Rc::clone(block)),
            _ => self.cache.borrow_mut().get(table, offset),
        }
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
    Met,
    /// Skip them, as if they did not exist.
    PassedOver,
}

/// A search that needs disk reads.
#[derive(Debug)]
pub struct PendingRead<F> {
    set: Rc<TableSet<F>>,
    /// The partition generation when the search began.
    incarnation: u32,
    token: Token,
    namespace: NamespaceId,
    key: Box<[u8]>,
    best: Option<BestRecord>,
    /// Number of candidate tables already searched.
    position: usize,
}

/// The result of a search that read from disk.
#[derive(Debug)]
pub struct Found {
    token: Token,
    namespace: NamespaceId,
    key: Box<[u8]>,
    best: Option<BestRecord>,
}

impl Found {
    /// The record, if the key has one (possibly a tombstone or expired).
    #[must_use]
    pub fn record(&self) -> Option<RecordRef<'_>> {
        let wanted = LookupKey { token: self.token, namespace: self.namespace, key: &self.key };
        self.best.as_ref()?.record(&wanted)
    }
}

impl<D: Disk, R: Runtime> Shard<D, R> {
    /// Looks up a key in memory and in cached blocks, and passes the result to `visit`.
    ///
    /// The record may be a tombstone or expired: the caller handles that.
    pub fn probe<T>(
        &self,
        token: Token,
        namespace: NamespaceId,
        key: &[u8],
        visit: impl FnOnce(Option<RecordRef<'_>>) -> T,
    ) -> Probe<T, D::File> {
        let wanted = LookupKey { token, namespace, key };
        let state = &*self.state;
        let memory = state.memory.borrow();
        let in_memory = memory.get(token, namespace, key);
        if let Some(found) = in_memory
            // If timestamps are equal, the greater dot wins, and a table may contain it.
            && found.timestamp > state.tables_max.get()
        {
            return Probe::Done(visit(Some(found)));
        }
        let set = state.tables.current();
        let mut best = None;
        let mut position = 0;
        let floor = in_memory.map(|found| found.version());
        let candidates = set.candidates(token);
        candidates.prefetch(token);
        let incarnation = memory.replicas().incarnation(token);
        let mut search = Search { wanted, incarnation, floor };
        let step = search.run(candidates, &mut best, &mut position, &mut Loaded::new(&state.cache));
        match step {
            // Lost tables are checked in `finish`, which can return an error.
            Step::Done if set.layout().lost.is_empty() => {
                let in_tables = best.as_ref().and_then(|best: &BestRecord| best.record(&wanted));
                Probe::Done(visit(in_tables.or(in_memory)))
            }
            Step::Done | Step::Read(..) | Step::ReadPage(..) => {
                Probe::Pending(Box::new(PendingRead {
                    set,
                    incarnation,
                    token,
                    namespace,
                    key: key.into(),
                    best: best.or_else(|| in_memory.map(|found| BestRecord::copied(&found))),
                    position,
                }))
            }
        }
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
        match self.probe(token, namespace, key, |found| found.map(|record| record.to_owned())) {
            Probe::Done(found) => Ok(found),
            Probe::Pending(pending) => {
                let found = pending.finish_by(self, Damage::PassedOver).await?;
                Ok(found.record().map(|record| record.to_owned()))
            }
        }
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
            if !table.may_contain(token) {
                steps.push(format!(r#"{{"step":"filter","table":{id},"says":"absent"}}"#));
                continue;
            }
            steps.push(format!(r#"{{"step":"filter","table":{id},"says":"perhaps"}}"#));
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
    fn skip_unreadable(&self, table: TableId, error: Error, damage: Damage) -> Result<()> {
        if self.state.tables.current().layout().is_voided(table, &error) {
            return Ok(());
        }
        self.note_damage(&error);
        let corrupt = matches!(error, Error::Corrupt { .. });
        let stats = &mut *self.state.stats.borrow_mut();
        stats.corrupt_reads += u64::from(corrupt);
        stats.failed_reads += u64::from(!corrupt);
        if corrupt && damage == Damage::PassedOver { Ok(()) } else { Err(error) }
    }
}

impl<F: File> PendingRead<F> {
    /// Reads the missing blocks one by one, and returns the result.
    ///
    /// # Errors
    /// As [`Shard::get`].
    pub async fn finish<D, R>(self: Box<Self>, shard: &Shard<D, R>) -> Result<Found>
    where
        D: Disk<File = F>,
        R: Runtime,
    {
        self.finish_by(shard, Damage::Met).await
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
        loop {
            let wanted = LookupKey { token: self.token, namespace: self.namespace, key: &self.key };
            let floor =
                self.best.as_ref().and_then(|best| best.record(&wanted)).map(|r| r.version());
            let mut search = Search { wanted, incarnation: self.incarnation, floor };
            let step = search.run(
                self.set.candidates(self.token),
                &mut self.best,
                &mut self.position,
                &mut loaded,
            );
            if let Step::ReadPage(table, page) = step {
                // Boxed, so that it does not enlarge the future of every read.
                match Box::pin(shard.read_page(&table, page)).await {
                    Ok(index) => loaded.page = Some((table.id(), page, index)),
                    Err(error) => {
                        shard.skip_unreadable(table.id(), error, damage)?;
                        self.position += 1;
                    }
                }
                continue;
            }
            let Step::Read(table, handle) = step else {
                if damage == Damage::Met {
                    let floor = search.floor.map(|(stamp, _)| stamp);
                    shard.check_lost(&self.set, self.token, floor)?;
                }
                let PendingRead { token, namespace, key, best, .. } = *self;
                return Ok(Found { token, namespace, key, best });
            };
            let is_long = handle.len > SHORT_BLOCK_MAX;
            let turn = match is_long {
                true => Some(state.long_reads.turn(handle.len as usize).await),
                false => None,
            };
            if is_long && state.cache.borrow().contains(table.id(), handle.offset) {
                // Another read has loaded it meanwhile.
                continue;
            }
            let requested_at = state.runtime.now();
            let block = match table.read_block(handle).await {
                Ok(block) => Rc::new(block),
                Err(error) => {
                    shard.skip_unreadable(table.id(), error, damage)?;
                    self.position += 1;
                    continue;
                }
            };
            let nanos = state.runtime.now().nanos_since(requested_at);
            {
                let stats = &mut *state.stats.borrow_mut();
                stats.blocks_read += 1;
                stats.block_bytes_read += u64::from(handle.len);
                stats.block_read_nanos += nanos;
            }
            state.read_times.record(nanos);
            match is_long {
                // Other reads may have waited for their turn to read the same block.
                true => state.cache.borrow_mut().insert(table.id(), Rc::clone(&block)),
                false => state.cache.borrow_mut().offer(table.id(), &block),
            }
            loaded.block = Some((table.id(), handle.offset, block));
            drop(turn);
        }
    }
}

/// A key to look for in tables.
struct Search<'a> {
    wanted: LookupKey<'a>,
    /// Records of earlier partition generations are ignored.
    incarnation: u32,
    /// The version that a record in a table must exceed.
    floor: Option<(Timestamp, Dot)>,
}

impl Search<'_> {
    /// Searches the candidate tables from `position` on, newest first, as long as `loaded` has
    /// the pages and blocks. Replaces `best` if it finds a newer version.
    fn run<F: File>(
        &mut self,
        candidates: Candidates<'_, F>,
        best: &mut Option<BestRecord>,
        position: &mut usize,
        loaded: &mut Loaded<'_>,
    ) -> Step<F> {
        let Search { wanted, incarnation, floor } = self;
        for candidate in candidates.skip(*position) {
            let table = candidate.table;
            let beaten =
                floor.is_some_and(|(stamp, _)| table.entry().summary.max_timestamp < stamp);
            let located = match !beaten && table.may_contain(wanted.token) {
                true => table.find(wanted.token, wanted.namespace, wanted.key),
                false => Located::Block(None),
            };
            let handle = match located {
                Located::Block(handle) => handle,
                Located::Page(page) => match loaded.page(table.id(), page) {
                    Some(index) => index.locate(wanted.token, wanted.namespace, wanted.key),
                    None => return Step::ReadPage(Rc::clone(table), page),
                },
            };
            if let Some(handle) = handle {
                let Some(block) = loaded.block(table.id(), handle.offset) else {
                    return Step::Read(Rc::clone(table), handle);
                };
                let found = block.get(wanted.token, wanted.namespace, wanted.key);
                let found = found.filter(|record| record.incarnation >= *incarnation);
                if let Some(version) = found.map(|record| record.version())
                    && floor.is_none_or(|floor| version > floor)
                {
                    *floor = Some(version);
                    *best = Some(BestRecord::InBlock(block));
                }
            }
            *position += 1;
            if floor.is_some_and(|(stamp, _)| candidate.rest_max < stamp) {
                break;
            }
        }
        Step::Done
    }
}
