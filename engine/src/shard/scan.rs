//! Scans: the records of a token range in order, page by page, merged from memory and tables.
//!
//! Invariant: a page contains every record that was in the shard during the whole scan of the page,
//! once, in its newest version. Between pages there is no isolation; the caller continues after the
//! last key. Used for export, replica transfers and Merkle trees.
//!
//! Memory is searched again for each step, because it changes while a page waits for the disk. If a
//! memtable was sealed meanwhile, its records may have moved to a table that the scan does not
//! read, so it restarts after the last key.

use std::rc::Rc;

use super::Shard;
use super::read::Damage;
use crate::disk::{Disk, File};
use crate::model::{NamespaceId, Record, RecordRef, Timestamp, Token, TokenRange};
use crate::runtime::Runtime;
use crate::sstable::{Block, TableScan};
use crate::tables::{LiveTable, TableSet};
use crate::{Error, Result};

/// Size of one read, in bytes.
const READ_SIZE: usize = 256 << 10;
/// Number of records between two yields to other tasks.
const STEP_RECORDS: usize = 256;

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

/// Position of a scan in one table: the live ranges still to read, and the current block.
struct Cursor<F> {
    set: Rc<TableSet<F>>,
    table: Rc<LiveTable<F>>,
    damage: Damage,
    ranges: std::vec::IntoIter<TokenRange>,
    /// The live range that `scan` reads.
    range: TokenRange,
    scan: Option<TableScan<F>>,
    block: Option<(Block, std::ops::Range<usize>)>,
}

impl<F: File> Cursor<F> {
    /// Loads the block of the next record, if there is one.
    async fn fill(&mut self) -> Result<()> {
        loop {
            if self.block.as_ref().is_some_and(|(_, positions)| !positions.is_empty()) {
                return Ok(());
            }
            self.block = None;
            let Some(scan) = &mut self.scan else {
                let Some(range) = self.ranges.next() else { return Ok(()) };
                self.scan = Some(TableScan::new(Rc::clone(self.table.table()), range, READ_SIZE));
                self.range = range;
                continue;
            };
            match scan.next_block().await {
                Ok(Some(block)) => {
                    let positions = block.positions(self.range);
                    self.block = Some((block, positions));
                }
                Ok(None) => self.scan = None,
                // Already declared void: skip it.
                Err(error) if self.set.layout().is_voided(self.table.id(), &error) => {}
                Err(Error::Corrupt { .. }) if self.damage == Damage::PassedOver => {}
                Err(error) => return Err(error),
            }
        }
    }

    fn peek(&self) -> Option<RecordRef<'_>> {
        let (block, positions) = self.block.as_ref()?;
        Some(block.record(positions.start))
    }

    fn advance(&mut self) {
        if let Some((_, positions)) = &mut self.block {
            positions.start += 1;
        }
    }
}

/// The key after which a scan continues.
struct ResumeKey {
    token: Token,
    namespace: NamespaceId,
    key: Vec<u8>,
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
        self.scan_by(Damage::Met, request, visit).await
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
        self.scan_by(Damage::PassedOver, request, visit).await
    }

    async fn scan_by(
        &self,
        damage: Damage,
        request: &ScanRequest<'_>,
        visit: &mut dyn FnMut(&RecordRef<'_>) -> bool,
    ) -> Result<Option<(Token, Vec<u8>)>> {
        let token = request.range.first;
        let mut place: Option<ResumeKey> =
            request.after.map(|(namespace, key)| ResumeKey { token, namespace, key: key.to_vec() });
        loop {
            let epoch = self.state.memory.borrow().epoch();
            let set = self.state.tables.current();
            let first = place.as_ref().map_or(request.range.first, |place| place.token);
            let mut rest = TokenRange { first, last: request.range.last };
            // Records lost with quarantined tables end the scan with an error.
            let lost = match damage {
                Damage::Met => self.first_lost(&set, &rest),
                Damage::PassedOver => None,
            };
            if let Some((token, error)) = &lost {
                if *token <= first {
                    return Err(error.clone());
                }
                rest.last = Token(token.0 - 1);
            }
            let mut cursors = cursors_of(&set, rest, damage, request.newer_than);
            if let Some(place) = &place {
                self.noting(skip_to(&mut cursors, place).await)?;
            }
            let mut steps = 0;
            loop {
                for cursor in &mut cursors {
                    self.noting(cursor.fill().await)?;
                }
                if self.state.memory.borrow().epoch() != epoch {
                    // Restart after the last key, with the current tables.
                    break;
                }
                let Some((record, is_current)) =
                    self.next_record(&mut cursors, rest, place.as_ref())
                else {
                    return lost.map_or(Ok(None), |(_, error)| Err(error));
                };
                let wanted =
                    is_current && request.namespace.is_none_or(|wanted| wanted == record.namespace);
                let go_on = !wanted || visit(&record.as_ref());
                let (token, key) = (record.token, record.key);
                if !go_on {
                    return Ok(Some((token, key)));
                }
                place = Some(ResumeKey { token, namespace: record.namespace, key });
                steps += 1;
                if steps % STEP_RECORDS == 0 {
                    self.state.runtime.yield_now().await;
                }
            }
        }
    }

    fn noting<T>(&self, result: Result<T>) -> Result<T> {
        result.inspect_err(|error| {
            self.note_damage(error);
        })
    }

    /// The record with the smallest key after `place`, merged from memory and cursors, which are
    /// advanced past it; and whether it belongs to the current generation of its partition.
    fn next_record(
        &self,
        cursors: &mut [Cursor<D::File>],
        range: TokenRange,
        place: Option<&ResumeKey>,
    ) -> Option<(Record, bool)> {
        let memory = self.state.memory.borrow();
        let mut least: Option<RecordRef<'_>> = None;
        let better = |candidate: RecordRef<'_>, least: &Option<RecordRef<'_>>| {
            least.as_ref().is_none_or(|least| {
                let order = candidate.cmp_by_key(least);
                let rank = |record: &RecordRef<'_>| (record.incarnation, record.version());
                order.is_lt() || order.is_eq() && rank(&candidate) > rank(least)
            })
        };
        for memtable in memory.newest_first() {
            let next = match place {
                None => memtable.sorted_range(range).next(),
                Some(place) => memtable
                    .sorted_after(place.token, place.namespace, &place.key, range.last)
                    .next(),
            };
            if let Some(record) = next
                && better(record, &least)
            {
                least = Some(record);
            }
        }
        for cursor in &*cursors {
            if let Some(record) = cursor.peek()
                && better(record, &least)
            {
                least = Some(record);
            }
        }
        let record = least?.to_owned();
        let is_current = memory.replicas().is_current(&record.as_ref());
        for cursor in cursors {
            if cursor.peek().is_some_and(|other| other.cmp_by_key(&record.as_ref()).is_eq()) {
                cursor.advance();
            }
        }
        Some((record, is_current))
    }
}

fn cursors_of<F: File>(
    set: &Rc<TableSet<F>>,
    range: TokenRange,
    damage: Damage,
    newer_than: Timestamp,
) -> Vec<Cursor<F>> {
    set.slices(range)
        .filter(|(table, _)| {
            table.entry().summary.max_timestamp > newer_than || newer_than == Timestamp::ZERO
        })
        .map(|(table, ranges)| Cursor {
            set: Rc::clone(set),
            table: Rc::clone(table),
            damage,
            ranges: ranges.into_iter(),
            range,
            scan: None,
            block: None,
        })
        .collect()
}

/// Moves all cursors past a key. Its token is the first of the range, so few records are skipped.
async fn skip_to<F: File>(cursors: &mut [Cursor<F>], place: &ResumeKey) -> Result<()> {
    for cursor in cursors {
        loop {
            cursor.fill().await?;
            let behind = cursor.peek().is_none_or(|record| {
                record.cmp_key(place.token, place.namespace, &place.key).is_gt()
            });
            if behind {
                break;
            }
            cursor.advance();
        }
    }
    Ok(())
}
