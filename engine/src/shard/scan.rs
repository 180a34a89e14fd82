//! Scans: the records of a token range in order, page by page, merged from memory and tables.
//!
//! Invariant: a page contains every record that was in the shard during the whole scan of the page,
//! once, in its newest version. Between pages there is no isolation; the caller continues after the
//! last key. Used for export, replica transfers and Merkle trees.
//!
//! Memory is searched again for each step, because it changes while a page waits for the disk. If a
//! memtable was sealed meanwhile, its records may have moved to a table that the scan does not
//! read, so it restarts after the last key.
//!
//! `merge.rs` merges the tables, with a `cursor.rs` for each table that the page reaches.
//! `buffers.rs` keeps what a page has read ahead for the next page.

mod buffers;
mod cursor;
mod merge;
mod position;

use std::cmp::Ordering;

pub(crate) use buffers::ScanBuffers;
use cursor::Cursor;
use merge::TableMerge;
use position::Position;

use super::read::Damage;
use super::{Memory, Shard};
use crate::disk::Disk;
use crate::model::causality::supersedes;
use crate::model::{NamespaceId, RecordRef, Timestamp, Token, TokenRange};
use crate::runtime::Runtime;
use crate::sstable::SHORT_BLOCK_MAX;
use crate::{Error, Result};

/// Number of steps between two yields to other tasks. A step handles one key or one block.
const STEPS_PER_YIELD: usize = 256;
/// A record counts as one more step for each so many bytes of its value, which the visitor may hash or copy.
const VALUE_BYTES_PER_STEP: usize = 1 << 10;
/// A page costs about as much in each table as this many point reads spend on the table's filter.
const READS_PER_PAGE: u64 = 32;

/// The records to scan.
#[derive(Clone, Copy, Debug)]
pub struct ScanRequest<'a> {
    /// Token range.
    pub range: TokenRange,
    /// Only keys after this one of this namespace, whose token is `range.first`.
    pub after: Option<(NamespaceId, &'a [u8])>,
    /// Only records of this namespace.
    pub namespace: Option<NamespaceId>,
    /// Records at or below this timestamp may be left out: tables that contain no newer ones are
    /// not read.
    pub newer_than: Timestamp,
}

/// The outcome of one step of a page.
enum Step<F> {
    /// A key was passed.
    Passed,
    /// This cursor must be loaded before the next key is known.
    NeedsBlock(Box<Cursor<F>>),
    /// The visitor has ended the page at this key.
    Stopped(Token, Vec<u8>),
    /// No key is left in the range.
    Ended,
}

impl<D: Disk, R: Runtime> Shard<D, R> {
    /// Passes the records of a range to `visit`, in order, including tombstones and expired ones,
    /// until it returns false. Returns token and key of the last visited record, or `None` at the
    /// end of the range.
    ///
    /// # Errors
    /// Read errors. The records visited before are correct.
    pub async fn scan(
        &self,
        request: &ScanRequest<'_>,
        visit: &mut dyn FnMut(&RecordRef<'_>) -> bool,
    ) -> Result<Option<(Token, Vec<u8>)>> {
        self.scan_by(Damage::Fail, request, request.namespace, &mut 0, &mut |_| Ok(()), visit).await
    }

    /// As [`Shard::scan`], but also visits the records of other namespaces that it cannot skip, so that the caller can
    /// limit the work. Those records may be outdated.
    ///
    /// # Errors
    /// As [`Shard::scan`].
    #[doc(hidden)]
    pub async fn scan_with_neighbours(
        &self,
        request: &ScanRequest<'_>,
        visit: &mut dyn FnMut(&RecordRef<'_>) -> bool,
    ) -> Result<Option<(Token, Vec<u8>)>> {
        self.scan_by(Damage::Fail, request, None, &mut 0, &mut |_| Ok(()), visit).await
    }

    /// Makes all later tables list the blocks of each namespace, so that the scan of one skips the others.
    #[doc(hidden)]
    pub fn index_namespaces(&self) {
        self.state.tables.index_namespaces();
    }

    /// As [`Shard::scan`], but skips unreadable data: for callers that know from another source
    /// what was there.
    ///
    /// # Errors
    /// I/O errors.
    pub async fn scan_readable(
        &self,
        request: &ScanRequest<'_>,
        visit: &mut dyn FnMut(&RecordRef<'_>) -> bool,
    ) -> Result<Option<(Token, Vec<u8>)>> {
        self.scan_by(Damage::Skip, request, request.namespace, &mut 0, &mut |_| Ok(()), visit).await
    }

    /// As [`Shard::scan_readable`], for statistics: an error only ends the scan. Returns the bytes of the blocks read.
    #[doc(hidden)]
    pub async fn scan_sample(
        &self,
        request: &ScanRequest<'_>,
        visit: &mut dyn FnMut(&RecordRef<'_>) -> bool,
    ) -> u64 {
        let mut read_bytes = 0;
        let (visited, skip) = (request.namespace, &mut |_: &Error| Ok(()));
        let _ = self.scan_by(Damage::Ignore, request, visited, &mut read_bytes, skip, visit).await;
        read_bytes
    }

    /// Raises the memory in which scans keep what they have read ahead, for callers that run many
    /// scans at once or read from slow storage. The default is a third of the shard's `buffer_size`;
    /// without that limit, a sixteenth of the block cache, but at least 4 MiB and at most 64 MiB.
    pub fn raise_scan_memory(&self, bytes: usize) {
        self.state.scan_buffers.borrow_mut().raise_budget(bytes);
    }

    /// `visited` is the only namespace whose records are passed to `visit`. With [`Damage::Skip`], `skip` receives the
    /// error of each unreadable block.
    pub(super) async fn scan_by(
        &self,
        damage: Damage,
        request: &ScanRequest<'_>,
        visited: Option<NamespaceId>,
        read_bytes: &mut u64,
        skip: &mut dyn FnMut(&Error) -> Result<()>,
        visit: &mut dyn FnMut(&RecordRef<'_>) -> bool,
    ) -> Result<Option<(Token, Vec<u8>)>> {
        let state = &*self.state;
        // Scans of all namespaces are background work, which must not make an idle shard compact.
        if visited.is_some() {
            state.compactor.note_reads(READS_PER_PAGE);
        }
        let mut position = Position::new(request.range.first, request.after);
        let mut steps = 0;
        loop {
            let epoch = state.memory.borrow().epoch();
            let set = state.tables.current();
            let mut rest = TokenRange { first: position.token, last: request.range.last };
            // Records lost with quarantined tables end the scan with an error.
            let lost = match damage {
                Damage::Fail => self.first_lost(&set, &rest),
                Damage::Skip | Damage::Ignore => None,
            };
            if let Some((token, error)) = &lost {
                if *token <= rest.first {
                    return Err(error.clone());
                }
                rest.last = Token(token.0 - 1);
            }
            let mut tables = TableMerge::new(set, position.clone(), rest.last, request);
            let result = loop {
                if state.memory.borrow().epoch() != epoch {
                    // Restart after the last key, with the current tables.
                    break None;
                }
                let visit = &mut |record: &RecordRef<'_>| {
                    steps += record.value.len() / VALUE_BYTES_PER_STEP;
                    visit(record)
                };
                match self.step(
                    &mut tables,
                    &mut position,
                    rest.last,
                    request.namespace,
                    visited,
                    visit,
                ) {
                    Step::Passed => {}
                    Step::NeedsBlock(cursor) => {
                        let loaded = tables.load(cursor, &state.scan_buffers, read_bytes).await;
                        if let Err(error) = &loaded
                            && damage != Damage::Ignore
                        {
                            self.note_damage(error);
                        }
                        match loaded {
                            Err(error @ Error::Corrupt { .. }) if damage == Damage::Skip => {
                                self.note_skipped(&error);
                                skip(&error)?;
                            }
                            Err(Error::Corrupt { .. }) if damage == Damage::Ignore => {}
                            loaded => loaded?,
                        }
                    }
                    Step::Stopped(token, key) => break Some(Ok(Some((token, key)))),
                    Step::Ended => break Some(lost.map_or(Ok(None), |(_, error)| Err(error))),
                }
                steps += 1;
                if steps >= STEPS_PER_YIELD {
                    steps = 0;
                    state.runtime.yield_now().await;
                }
            };
            tables.suspend(&position, &mut state.scan_buffers.borrow_mut(), state.runtime.now());
            if let Some(result) = result {
                return result;
            }
        }
    }

    /// Finds the first key after `position`, up to the token `last`, and visits its newest record if
    /// that belongs to `visited` and to the current generation of its partition.
    fn step(
        &self,
        tables: &mut TableMerge<D::File>,
        position: &mut Position,
        last: Token,
        namespace: Option<NamespaceId>,
        visited: Option<NamespaceId>,
        visit: &mut impl FnMut(&RecordRef<'_>) -> bool,
    ) -> Step<D::File> {
        let memory = self.state.memory.borrow();
        let in_memory = least_in_memory(&memory, position, last, namespace);
        if let Some(cursor) = tables.gather(in_memory.map_or(last, |record| record.token)) {
            return Step::NeedsBlock(cursor);
        }
        let (in_tables, is_key_in_tables) = match (&in_memory, tables.least()) {
            (Some(newer), Some(older)) if precedes(newer, &older) => {
                (None, newer.cmp_by_key(&older).is_eq())
            }
            (_, least) => (least, least.is_some()),
        };
        let Some(least) = in_tables.or(in_memory) else { return Step::Ended };
        if !memory.replicas().is_current(&least)
            || visited.is_some_and(|wanted| wanted != least.namespace)
        {
            position.pass(&least);
            if is_key_in_tables {
                tables.advance();
            }
            return Step::Passed;
        }
        // The visitor may write to the shard, and expects a value in one piece.
        let copy;
        let record = match in_tables {
            Some(record) if record.value.whole().is_some() => record,
            _ => {
                copy = least.to_owned();
                copy.as_ref()
            }
        };
        drop(memory);
        let stop = (!visit(&record)).then(|| Step::Stopped(record.token, record.key.to_vec()));
        // The buffers are left before the last record of a page, because some callers begin the
        // next page with it. A large value is not worth that memory.
        if stop.is_none() || record.value.len() > SHORT_BLOCK_MAX as usize {
            position.pass(&record);
            if is_key_in_tables {
                tables.advance();
            }
        }
        stop.unwrap_or(Step::Passed)
    }
}

/// The newest version of the first key in the memtables after `position`, up to the token `last`. Keys outside
/// `namespace` may be skipped.
fn least_in_memory<'a>(
    memory: &'a Memory,
    position: &Position,
    last: Token,
    namespace: Option<NamespaceId>,
) -> Option<RecordRef<'a>> {
    let firsts = memory.newest_first().filter_map(|memtable| {
        let first = match namespace {
            Some(namespace) => memtable.next_token_of(namespace, position.token)?,
            None => position.token,
        };
        match position.after().filter(|_| first == position.token) {
            None => memtable.sorted_range(TokenRange { first, last }).next(),
            Some((namespace, key)) => memtable.sorted_after(first, namespace, key, last).next(),
        }
    });
    firsts.reduce(|newer, older| if precedes(&newer, &older) { newer } else { older })
}

/// Whether the record of the newer source has the lower key, or wins among the versions of one key.
#[inline]
fn precedes(newer: &RecordRef<'_>, older: &RecordRef<'_>) -> bool {
    match newer.cmp_by_key(older) {
        Ordering::Equal => supersedes(newer, older),
        by_key => by_key.is_lt(),
    }
}
