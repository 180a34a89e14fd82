//! `TableSet`: an immutable snapshot of the live tables, opened. On the read path.
//!
//! Invariant: `upper[i]` and `last[i]` are the open tables of the layout's entries at the same
//! indices. A [`LiveTable`] whose entry did not change is shared between snapshots, and exists as
//! long as any snapshot that holds it: from this the store determines when a file may be removed or
//! a consumed range freed. So a reader keeps the `Rc<TableSet>` or the `Rc<LiveTable>`, not the
//! bare `Rc<Table>`, across its await.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::rc::Rc;

use super::arcs::ArcTable;
use super::exclusions::Exclusions;
use super::layout::{Entry, Layout};
use crate::model::{NamespaceId, Timestamp, Token, TokenRange};
use crate::sstable::{Table, TableId};

/// An open table with its live ranges. Derefs to the table.
#[derive(Debug)]
pub struct LiveTable<F> {
    entry: Rc<Entry>,
    table: Rc<Table<F>>,
}

impl<F> LiveTable<F> {
    /// Its level and live ranges.
    #[must_use]
    pub fn entry(&self) -> &Rc<Entry> {
        &self.entry
    }

    /// The open table. See the module for what to hold across an await.
    #[must_use]
    pub fn table(&self) -> &Rc<Table<F>> {
        &self.table
    }
}

impl<F> Deref for LiveTable<F> {
    type Target = Table<F>;
    fn deref(&self) -> &Table<F> {
        &self.table
    }
}

/// A table that may hold a token.
#[derive(Debug)]
pub struct Candidate<'a, F> {
    /// The table.
    pub table: &'a Rc<LiveTable<F>>,
    /// The greatest timestamp in all candidates after this one: a last-write-wins reader that has a
    /// newer record may stop here.
    pub rest_max: Timestamp,
}

/// The live tables of a shard at one moment.
#[derive(Debug)]
pub struct TableSet<F> {
    layout: Layout,
    upper: Vec<Rc<LiveTable<F>>>,
    last: Vec<Rc<LiveTable<F>>>,
    pub(crate) exclusions: Exclusions,
}

impl<F> TableSet<F> {
    /// The set of a layout whose tables are all in `opened`.
    ///
    /// # Panics
    /// When a table is not in `opened`.
    #[must_use]
    pub fn new(layout: Layout, opened: &BTreeMap<TableId, Rc<Table<F>>>) -> TableSet<F> {
        let open = |entry: &Rc<Entry>| {
            let table = opened.get(&entry.id()).expect("every live table has been opened");
            Rc::new(LiveTable { entry: Rc::clone(entry), table: Rc::clone(table) })
        };
        let upper = layout.upper().iter().map(open).collect();
        let last = layout.last().iter().map(open).collect();
        // Built now, so that the first read does not pay for it.
        let _ = layout.arcs();
        TableSet { layout, upper, last, exclusions: Exclusions::new() }
    }

    /// The set with another layout; new tables come from `opened`, others from this set.
    ///
    /// # Panics
    /// When a table is in neither.
    #[must_use]
    pub fn with(&self, layout: Layout, opened: &BTreeMap<TableId, Rc<Table<F>>>) -> TableSet<F> {
        let upper = carry(&self.upper, layout.upper(), opened);
        let last = carry(&self.last, layout.last(), opened);
        let _ = layout.arcs();
        TableSet { layout, upper, last, exclusions: Exclusions::new() }
    }

    /// The layout: what is live, without files.
    #[must_use]
    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    /// Upper tables, newest first.
    #[must_use]
    pub fn upper(&self) -> &[Rc<LiveTable<F>>] {
        &self.upper
    }

    /// Last-level tables, by token.
    #[must_use]
    pub fn last(&self) -> &[Rc<LiveTable<F>>] {
        &self.last
    }

    /// All tables: upper newest first, then the last level by token.
    pub fn tables(&self) -> impl Iterator<Item = &Rc<LiveTable<F>>> {
        self.upper.iter().chain(&self.last)
    }

    /// The open table with this id, if it is live. Costs O(tables).
    #[must_use]
    pub fn table(&self, id: TableId) -> Option<&Rc<LiveTable<F>>> {
        self.tables().find(|table| table.entry.id() == id)
    }

    /// The tables that may hold the token: upper ones newest first, then the last level's. Their
    /// filters have not been checked. Two binary searches, then a slice.
    #[inline]
    #[must_use]
    pub fn candidates(&self, token: Token) -> Candidates<'_, F> {
        let last = self.layout.last_at(token).map(|place| &self.last[place]);
        Candidates {
            upper: &self.upper,
            arc: self.layout.arcs().at(token),
            last,
            last_max: last.map_or(Timestamp::ZERO, |table| table.entry.summary.max_timestamp),
        }
    }

    /// The tables that are live at the token, each with its position in [`TableSet::tables`].
    pub(crate) fn tables_at(
        &self,
        token: Token,
    ) -> impl Iterator<Item = (&Rc<LiveTable<F>>, usize)> {
        let upper =
            self.layout.arcs().at(token).iter().map(upper_index).map(|at| (&self.upper[at], at));
        upper.chain(self.layout.last_at(token).map(|at| (&self.last[at], self.upper.len() + at)))
    }

    /// A token above `token` such that no live range of a table begins between the two; `None` if
    /// none begins above `token`.
    pub(crate) fn next_boundary(&self, token: Token) -> Option<Token> {
        let first = |table: &Rc<LiveTable<F>>| table.entry.summary.span.first;
        let next = self.last.get(self.last.partition_point(|table| first(table) <= token));
        next.map(first).into_iter().chain(self.layout.arcs().next_start(token)).min()
    }

    /// The tables with live tokens in `range`, in the order of [`TableSet::tables`].
    pub(crate) fn overlapping(&self, range: TokenRange) -> impl Iterator<Item = &Rc<LiveTable<F>>> {
        let upper = self.layout.upper_places(&range).into_iter().map(|at| &self.upper[at]);
        upper.chain(&self.last[self.layout.last_places(&range)])
    }

    /// Each table with live tokens in `range`, newest first, with those tokens.
    pub fn slices(
        &self,
        range: TokenRange,
    ) -> impl Iterator<Item = (&Rc<LiveTable<F>>, Vec<TokenRange>)> {
        self.overlapping(range).map(move |table| (table, table.entry.live.within(&range).collect()))
    }
}

/// Open tables for `entries`: those of `old` whose entry is the same one, else new ones.
fn carry<F>(
    old: &[Rc<LiveTable<F>>],
    entries: &[Rc<Entry>],
    opened: &BTreeMap<TableId, Rc<Table<F>>>,
) -> Vec<Rc<LiveTable<F>>> {
    let mut next = 0;
    let mut by_id = None;
    let mut carried = Vec::with_capacity(entries.len());
    for entry in entries {
        // Both are in the same order, so nearly every entry is found a few places ahead.
        let ahead = old[next..].iter().take(8).position(|live| Rc::ptr_eq(&live.entry, entry));
        if let Some(ahead) = ahead {
            next += ahead + 1;
            carried.push(Rc::clone(&old[next - 1]));
            continue;
        }
        if let Some(table) = opened.get(&entry.id()) {
            carried.push(Rc::new(LiveTable { entry: Rc::clone(entry), table: Rc::clone(table) }));
            continue;
        }
        let by_id = by_id.get_or_insert_with(|| {
            old.iter().map(|live| (live.entry.id(), live)).collect::<BTreeMap<_, _>>()
        });
        let live = by_id.get(&entry.id()).expect("a live table is open or was just written");
        carried.push(match Rc::ptr_eq(&live.entry, entry) {
            true => Rc::clone(live),
            false => Rc::new(LiveTable { entry: Rc::clone(entry), table: Rc::clone(&live.table) }),
        });
    }
    carried
}

/// See [`TableSet::candidates`].
#[derive(Debug)]
pub struct Candidates<'a, F> {
    upper: &'a [Rc<LiveTable<F>>],
    arc: &'a [ArcTable],
    last: Option<&'a Rc<LiveTable<F>>>,
    last_max: Timestamp,
}

impl<'a, F: crate::disk::File> Candidates<'a, F> {
    /// Prefetches every candidate's filter, and the index of the last level, which has most keys.
    pub fn prefetch(&self, token: Token) {
        self.prefetch_key(token, NamespaceId(0));
    }

    /// The same for a key of any namespace.
    pub(crate) fn prefetch_key(&self, token: Token, namespace: NamespaceId) {
        for table in self.arc {
            self.upper[upper_index(table)].prefetch_filter(token, namespace);
        }
        if let Some(last) = self.last {
            last.prefetch_filter(token, namespace);
            last.prefetch_directory(token);
        }
    }
}

impl<'a, F> Iterator for Candidates<'a, F> {
    type Item = Candidate<'a, F>;

    #[inline]
    fn next(&mut self) -> Option<Candidate<'a, F>> {
        if let Some((first, rest)) = self.arc.split_first() {
            self.arc = rest;
            let rest_max = first.rest_max.max(self.last_max);
            return Some(Candidate { table: &self.upper[upper_index(first)], rest_max });
        }
        self.last.take().map(|table| Candidate { table, rest_max: Timestamp::ZERO })
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        let len = self.arc.len() + usize::from(self.last.is_some());
        (len, Some(len))
    }
}

impl<F> ExactSizeIterator for Candidates<'_, F> {}

#[inline]
fn upper_index(table: &ArcTable) -> usize {
    usize::try_from(table.place).expect("64-bit host")
}
