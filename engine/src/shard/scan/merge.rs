//! Merges the tables of a shard in key order for one page of a scan.
//!
//! ```text
//! tables not reached -> cursors in a `KeyMerge` -> ended
//! ```
//! Invariant: a table gets a cursor only when the scan reaches one of its live ranges. The cost of a
//! page therefore depends on the tables that overlap its tokens, not on the size of the shard.

use std::cell::RefCell;
use std::rc::Rc;

use super::ScanRequest;
use super::buffers::ScanBuffers;
use super::cursor::Cursor;
use super::position::Position;
use crate::disk::File;
use crate::merge::{KeyMerge, newest};
use crate::model::{Instant, NamespaceId, RecordRef, Timestamp, Token, TokenRange};
use crate::tables::TableSet;
use crate::{Error, Result};

/// The cursors of the tables that one page of a scan has reached.
pub(super) struct TableMerge<F> {
    set: Rc<TableSet<F>>,
    start: Position,
    last: Token,
    newer_than: Timestamp,
    namespace: Option<NamespaceId>,
    /// The next token of the range at which a table may begin.
    boundary: Option<Token>,
    /// Boxed, because cursors are large and move for every record.
    keys: KeyMerge<Box<Cursor<F>>>,
    /// Cursors without records, until the scan has left their range.
    ended: Vec<Cursor<F>>,
}

impl<F: File> TableMerge<F> {
    /// Merges the records from `start` to the token `last`, of the tables and blocks that the request needs.
    pub(super) fn new(
        set: Rc<TableSet<F>>,
        start: Position,
        last: Token,
        &ScanRequest { newer_than, namespace, .. }: &ScanRequest<'_>,
    ) -> TableMerge<F> {
        let boundary = Some(start.token).filter(|first| *first <= last);
        let (keys, ended) = (KeyMerge::default(), Vec::new());
        TableMerge { set, start, last, newer_than, namespace, boundary, keys, ended }
    }

    /// Prepares [`TableMerge::least`] for records up to the token `limit`, or returns a cursor that
    /// must be passed to [`TableMerge::load`] first.
    pub(super) fn gather(&mut self, limit: Token) -> Option<Box<Cursor<F>>> {
        let token = loop {
            let token = self.keys.lowest_token().filter(|token| *token <= limit);
            match self.boundary.filter(|boundary| *boundary <= token.unwrap_or(limit)) {
                Some(boundary) => self.add_tables_at(boundary),
                None => break token?,
            }
        };
        let unloaded = self.keys.pop_unloaded(token, |cursor| cursor.is_loaded());
        if unloaded.is_none() {
            self.keys.select_key(|cursor| cursor.record());
        }
        unloaded
    }

    /// Advances a cursor by at most one block, and returns it to the merge.
    ///
    /// # Errors
    /// Read errors, except for void blocks. After a checksum error, the merge can continue behind the block.
    pub(super) async fn load(
        &mut self,
        mut cursor: Box<Cursor<F>>,
        buffers: &RefCell<ScanBuffers>,
        read_bytes: &mut u64,
    ) -> Result<()> {
        let loaded = match cursor.load(&self.start, buffers, read_bytes).await {
            Ok(()) => Ok(()),
            Err(error) if self.set.layout().is_voided(cursor.table_id(), &error) => Ok(()),
            Err(error @ Error::Corrupt { .. }) => Err(error),
            Err(error) => return Err(error),
        };
        self.enqueue(cursor);
        loaded
    }

    /// The newest version of the lowest key. Valid only up to the limit of the last
    /// [`TableMerge::gather`].
    pub(super) fn least(&self) -> Option<RecordRef<'_>> {
        let versions = self.keys.current().map(|cursor| ((), cursor.record()));
        newest(versions).map(|((), record)| record)
    }

    /// Skips all versions of the key of [`TableMerge::least`].
    pub(super) fn advance(&mut self) {
        while let Some(mut cursor) = self.keys.pop_current() {
            cursor.advance();
            match cursor.token() {
                Some(token) if cursor.is_loaded() => self.keys.push_loaded(token, cursor),
                _ => self.enqueue(cursor),
            }
        }
    }

    /// Leaves what was read for a page that begins at or after `position`.
    pub(super) fn suspend(self, position: &Position, buffers: &mut ScanBuffers, now: Instant) {
        let position = Rc::new(position.clone());
        for cursor in self.ended.into_iter().chain(self.keys.into_inputs().map(|cursor| *cursor)) {
            cursor.suspend(&position, buffers, now);
        }
    }

    fn enqueue(&mut self, cursor: Box<Cursor<F>>) {
        match cursor.token() {
            Some(token) => self.keys.push(token, cursor),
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
                && self.namespace.is_none_or(|it| table.may_contain_namespace(it))
                && let Some(range) = entry.live.within(&rest).next()
            {
                self.keys.push(
                    token,
                    Box::new(Cursor::new(Rc::clone(table), age, range, self.namespace)),
                );
            }
        }
        self.boundary = self.set.next_boundary(token).filter(|next| *next <= self.last);
    }
}
