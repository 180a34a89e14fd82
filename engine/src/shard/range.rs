//! Range reads: the items of one group in either direction, merged from memory and tables.
//!
//! Invariant: a page contains every item between its start and its end that was in the shard during
//! the whole read, once, in its newest version. The work of a page is bounded, and does not depend
//! on its position in the group.
//!
//! The merge runs without an await until a table needs its next block (`cursor.rs`). It then seeks
//! in the memtables again, because they may have changed. If one was sealed or flushed meanwhile,
//! the read continues with the current tables.
//!
//! This merge is separate from `crate::merge`, which orders inputs by token and only forwards. All
//! items of a group have one token, so a list sorted by key needs fewer comparisons.

mod cursor;

use std::cmp::Ordering;

use cursor::Cursor;
use smallvec::SmallVec;

use super::Shard;
use crate::disk::{Disk, File};
use crate::memtable::Items;
use crate::model::causality::supersedes;
use crate::model::items::{Direction, ItemRange};
use crate::model::{NamespaceId, RecordRef, Timestamp, Token, TokenRange};
use crate::runtime::Runtime;
use crate::{Error, Result};

/// Most items that a page examines, including deleted and expired ones.
const EXAMINED_ITEMS_MAX: usize = 4096;
/// A page ends when the keys and values that it has examined reach this many bytes.
const EXAMINED_BYTES_MAX: usize = 8 << 20;
/// Items between two yields to other tasks.
const ITEMS_PER_YIELD: usize = 256;

/// The items to read.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RangeRequest {
    /// The token of the group.
    pub token: Token,
    /// The namespace, which must have items.
    pub namespace: NamespaceId,
    /// The items.
    pub range: ItemRange,
    /// Their order.
    pub direction: Direction,
    /// How many items the caller expects to take. It only determines the size of disk reads.
    pub expected_count: usize,
    /// Tables without a record above this timestamp are not read.
    #[doc(hidden)]
    pub newer_than: Option<Timestamp>,
}

impl RangeRequest {
    /// A request that reads one block at a time.
    #[must_use]
    pub fn new(
        token: Token,
        namespace: NamespaceId,
        range: ItemRange,
        direction: Direction,
    ) -> RangeRequest {
        RangeRequest { token, namespace, range, direction, expected_count: 0, newer_than: None }
    }
}

/// A page in progress.
struct Page<'v> {
    /// Its range is what the page has not passed yet.
    request: RangeRequest,
    visit: &'v mut dyn FnMut(&RecordRef<'_>) -> bool,
    examined_items: usize,
    examined_bytes: usize,
}

/// Why a merge has returned.
enum Pause {
    /// A table needs its next block.
    Block,
    /// Other tasks must run.
    Yield,
    /// The page ends after this key, or with the range.
    End(Option<Vec<u8>>),
}

/// Where the records of a merge come from.
enum Source<'a, F> {
    Memtable(Items<'a>),
    Table(&'a Cursor<F>),
}

/// The next record of a source.
struct Head<'a, F> {
    record: RecordRef<'a>,
    source: Source<'a, F>,
    /// 0 for the newest source.
    age: usize,
}

/// The sources that have a record, sorted by [`merge_order`].
type Heads<'a, F> = SmallVec<Head<'a, F>, 8>;

impl<D: Disk, R: Runtime> Shard<D, R> {
    /// Passes the items of a range to `visit`, including tombstones and expired ones, until it
    /// returns false or the page has reached its limit of work. Returns the last key that was
    /// examined, or `None` at the end of the range. `visit` must not write to the shard.
    ///
    /// # Errors
    /// Read errors, and `Busy` if the partition was dropped during the read. The items visited
    /// before are correct.
    pub async fn range(
        &self,
        request: RangeRequest,
        visit: &mut dyn FnMut(&RecordRef<'_>) -> bool,
    ) -> Result<Option<Vec<u8>>> {
        let (state, token) = (&*self.state, request.token);
        let incarnation = state.memory.borrow().replicas().incarnation(token);
        let mut page = Page { request, visit, examined_items: 0, examined_bytes: 0 };
        while !page.request.range.is_empty() {
            let epoch = state.memory.borrow().epoch();
            let set = state.tables.current();
            if let Some((_, lost)) =
                self.first_lost(&set, &TokenRange { first: token, last: token })
            {
                return Err(lost);
            }
            state.compactor.note_reads(1);
            let tables = set.candidates(token).map(|candidate| candidate.table);
            let tables =
                tables.filter(|table| Some(table.meta().max_timestamp) > page.request.newer_than);
            let mut cursors: Vec<_> = tables
                .filter(|table| table.may_contain_key(token, page.request.namespace, token))
                .map(Cursor::new)
                .collect();
            while !page.request.range.is_empty() {
                // Beyond the expected count, as among many tombstones, the reads grow with the page.
                let wanted = page.request.expected_count.abs_diff(page.examined_items);
                for cursor in cursors.iter_mut().filter(|cursor| cursor.needs_block()) {
                    cursor.load(self, set.layout(), &page.request, wanted).await?;
                }
                if state.memory.borrow().replicas().incarnation(token) != incarnation {
                    return Err(Error::Busy { what: "the partition has moved to other nodes" });
                }
                if state.memory.borrow().epoch() != epoch {
                    break;
                }
                match self.merge_items(&cursors, &mut page) {
                    Pause::Block => {}
                    Pause::Yield => state.runtime.yield_now().await,
                    Pause::End(last) => return Ok(last),
                }
            }
        }
        Ok(None)
    }

    /// Visits items for as long as the cursors have blocks.
    fn merge_items(&self, cursors: &[Cursor<D::File>], page: &mut Page<'_>) -> Pause {
        let memory = self.state.memory.borrow();
        let RangeRequest { token, namespace, direction, .. } = page.request;
        let range = &page.request.range;
        let memtables =
            memory.newest_first().map(|it| it.items(token, namespace, range, direction));
        let sources = memtables.map(Source::Memtable).chain(cursors.iter().map(Source::Table));
        let head =
            |(age, mut source)| Some(Head { record: Source::first(&mut source)?, source, age });
        let mut heads: Heads<'_, _> = sources.enumerate().filter_map(head).collect();
        heads.sort_unstable_by(|a, b| merge_order(a, b, direction));
        let (pause, last) = loop {
            let Some(&Head { record, .. }) = heads.first() else { return Pause::End(None) };
            debug_assert!(range.contains(record.key) && record.namespace == namespace);
            page.examined_items += 1;
            page.examined_bytes += record.key.len() + record.value.len();
            if (memory.replicas().is_current(&record) && !(page.visit)(&record))
                || page.examined_items >= EXAMINED_ITEMS_MAX
                || page.examined_bytes >= EXAMINED_BYTES_MAX
            {
                return Pause::End(Some(record.key.to_vec()));
            }
            let needs_block = pass_first_key(&mut heads, direction);
            if page.examined_items.is_multiple_of(ITEMS_PER_YIELD) {
                break (Pause::Yield, SmallVec::<u8, 128>::from(record.key));
            }
            if needs_block {
                break (Pause::Block, SmallVec::from(record.key));
            }
        };
        drop(heads);
        page.request.range.pass(&last, direction);
        pause
    }
}

impl<'a, F: File> Source<'a, F> {
    fn first(&mut self) -> Option<RecordRef<'a>> {
        match self {
            Source::Memtable(items) => items.next(),
            Source::Table(cursor) => cursor.record(),
        }
    }

    fn next(&mut self) -> Option<RecordRef<'a>> {
        if let Source::Table(cursor) = self {
            cursor.advance();
        }
        self.first()
    }
}

/// Advances every source that has the key of the first head. Returns whether one of them needs its next block.
///
/// Most consecutive items come from the same source, and then cost one comparison.
#[inline]
fn pass_first_key<F: File>(heads: &mut Heads<'_, F>, direction: Direction) -> bool {
    let (key, mut needs_block) = (heads[0].record.key, false);
    loop {
        let next = heads[0].source.next();
        needs_block |= matches!(heads[0].source, Source::Table(cursor) if cursor.needs_block());
        if let Some(next) = next {
            heads[0].record = next;
            let is_earlier =
                |other: &&Head<'_, F>| merge_order(other, &heads[0], direction).is_lt();
            let earlier = heads[1..].iter().take_while(is_earlier).count();
            if earlier == 0 {
                return needs_block;
            }
            heads[..=earlier].rotate_left(1);
        } else {
            heads.remove(0);
        }
        if heads.first().is_none_or(|head| head.record.key != key) {
            return needs_block;
        }
    }
}

/// Orders the items of a group in the direction of the read, and the versions of an item from newest to oldest.
#[inline]
fn merge_order<F>(a: &Head<'_, F>, b: &Head<'_, F>, direction: Direction) -> Ordering {
    let by_key = a.record.key.cmp(b.record.key);
    let by_key = if direction == Direction::Forward { by_key } else { by_key.reverse() };
    by_key.then_with(|| {
        let by_age = a.age.cmp(&b.age);
        let (newer, older) = if by_age.is_lt() { (a, b) } else { (b, a) };
        if supersedes(&newer.record, &older.record) { by_age } else { by_age.reverse() }
    })
}
