//! Merges the tables of a shard in key order for one page of a scan.
//!
//! ```text
//! tables not reached -> waiting: a heap by token -> front: loaded, at the lowest token -> ended
//! ```
//! Invariant: a table gets a cursor only when the scan reaches one of its live ranges. The cost of a
//! page therefore depends on the tables that overlap its tokens, not on the size of the shard.

use std::cell::RefCell;
use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::rc::Rc;

use super::buffers::ScanBuffers;
use super::cursor::Cursor;
use super::position::Position;
use crate::disk::File;
use crate::model::{Instant, RecordRef, Timestamp, Token, TokenRange};
use crate::shard::read::Damage;
use crate::tables::TableSet;
use crate::{Error, Result};

/// See the module.
pub(super) struct TableMerge<F> {
    set: Rc<TableSet<F>>,
    start: Position,
    last: Token,
    newer_than: Timestamp,
    /// The next token of the range at which a table may begin.
    boundary: Option<Token>,
    waiting: BinaryHeap<Waiting<F>>,
    #[expect(clippy::vec_box, reason = "cursors are large, and move for every record")]
    front: Vec<Box<Cursor<F>>>,
    /// Cursors without records, until the scan has left their range.
    ended: Vec<Cursor<F>>,
}

impl<F: File> TableMerge<F> {
    /// Merges the records from `start` to the token `last`, of the tables that contain records above
    /// `newer_than`.
    pub(super) fn new(
        set: Rc<TableSet<F>>,
        start: Position,
        last: Token,
        newer_than: Timestamp,
    ) -> TableMerge<F> {
        let boundary = Some(start.token).filter(|first| *first <= last);
        let (waiting, front, ended) = (BinaryHeap::new(), Vec::new(), Vec::new());
        TableMerge { set, start, last, newer_than, boundary, waiting, front, ended }
    }

    /// Prepares [`TableMerge::least`] for records up to the token `limit`. Returns false if
    /// [`TableMerge::load`] must be called first.
    pub(super) fn gather(&mut self, limit: Token) -> bool {
        loop {
            let front = self.front.first().and_then(|cursor| cursor.token());
            let limit = front.map_or(limit, |front| front.min(limit));
            let next = self.waiting.peek().filter(|next| next.token <= limit);
            let reached = next.map_or(limit, |next| next.token);
            match (self.boundary.filter(|boundary| *boundary <= reached), next) {
                (Some(boundary), _) => self.add_tables_at(boundary),
                (None, None) => return true,
                (None, Some(next)) if !next.cursor.is_loaded() => return false,
                (None, Some(next)) => {
                    debug_assert!(front.is_none_or(|front| front == next.token));
                    self.front.extend(self.waiting.pop().map(|next| next.cursor));
                }
            }
        }
    }

    /// Advances the cursor that [`TableMerge::gather`] waits for, with at most one block.
    ///
    /// # Errors
    /// Read errors, except for void blocks and for damage that is to be skipped.
    pub(super) async fn load(
        &mut self,
        buffers: &RefCell<ScanBuffers>,
        damage: Damage,
    ) -> Result<()> {
        let mut cursor = self.waiting.pop().expect("`gather` has found a cursor").cursor;
        match cursor.load(&self.start, buffers).await {
            Ok(()) => {}
            Err(error) if self.set.layout().is_voided(cursor.table_id(), &error) => {}
            Err(Error::Corrupt { .. }) if damage == Damage::PassedOver => {}
            Err(error) => return Err(error),
        }
        self.enqueue(cursor);
        Ok(())
    }

    /// The newest version of the lowest key. Valid only up to the limit of the last
    /// [`TableMerge::gather`].
    pub(super) fn least(&self) -> Option<RecordRef<'_>> {
        let records = self.front.iter().map(|cursor| (cursor.record(), cursor.age));
        let least = records.min_by(|a, b| merge_order(&a.0, &b.0).then(a.1.cmp(&b.1)));
        least.map(|(record, _)| record)
    }

    /// Skips all versions of the key that `position` has just passed.
    pub(super) fn advance(&mut self, position: &Position) {
        for index in (0..self.front.len()).rev() {
            let cursor = &mut self.front[index];
            if !position.has_passed(&cursor.record()) {
                continue;
            }
            cursor.advance();
            if !cursor.is_loaded() || cursor.token() != Some(position.token) {
                let cursor = self.front.swap_remove(index);
                self.enqueue(cursor);
            }
        }
    }

    /// Leaves what was read for a page that begins at or after `position`.
    pub(super) fn suspend(self, position: &Position, buffers: &mut ScanBuffers, now: Instant) {
        let position = Rc::new(position.clone());
        let active = self.waiting.into_iter().map(|waiting| waiting.cursor).chain(self.front);
        for cursor in self.ended.into_iter().chain(active.map(|cursor| *cursor)) {
            cursor.suspend(&position, buffers, now);
        }
    }

    fn enqueue(&mut self, cursor: Box<Cursor<F>>) {
        match cursor.token() {
            Some(token) => self.waiting.push(Waiting { token, cursor }),
            None => self.ended.push(*cursor),
        }
    }

    /// Creates the cursors that begin at a boundary, and finds the next boundary.
    fn add_tables_at(&mut self, token: Token) {
        self.ended.retain(|cursor| cursor.range.last >= token);
        let rest = TokenRange { first: token, last: self.last };
        for (table, age) in self.set.tables_at(token) {
            let entry = table.entry();
            let has_cursor = token > self.start.token && entry.live.contains(Token(token.0 - 1));
            let is_old = self.newer_than != Timestamp::ZERO
                && entry.summary.max_timestamp <= self.newer_than;
            if !has_cursor
                && !is_old
                && let Some(range) = entry.live.within(&rest).next()
            {
                let cursor = Box::new(Cursor::new(Rc::clone(table), age, range));
                self.waiting.push(Waiting { token, cursor });
            }
        }
        self.boundary = self.set.next_boundary(token).filter(|next| *next <= self.last);
    }
}

/// Orders records by key, and the versions of a key from newest to oldest.
pub(super) fn merge_order(a: &RecordRef<'_>, b: &RecordRef<'_>) -> Ordering {
    let rank = |record: &RecordRef<'_>| (record.incarnation, record.version());
    a.cmp_by_key(b).then_with(|| rank(b).cmp(&rank(a)))
}

/// A cursor in the heap, where the lowest token is the greatest element.
struct Waiting<F> {
    token: Token,
    cursor: Box<Cursor<F>>,
}

impl<F> Ord for Waiting<F> {
    fn cmp(&self, other: &Waiting<F>) -> Ordering {
        other.token.cmp(&self.token)
    }
}

impl<F> PartialOrd for Waiting<F> {
    fn partial_cmp(&self, other: &Waiting<F>) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<F> PartialEq for Waiting<F> {
    fn eq(&self, other: &Waiting<F>) -> bool {
        self.token == other.token
    }
}

impl<F> Eq for Waiting<F> {}
