//! Merges the tables and the sorted runs of one token range, key by key, on the calling thread.
//!
//! Invariant: a table is open only while the merge is inside one of its live ranges. Each shard
//! contributes only its newest record of a key, in the current generation of the key's partition. A cursor
//! is always beyond the keys that were returned, so every hole at a key is known when the merge reaches that key.

use annulus_engine::merge::{KeyMerge, newest};
use annulus_engine::model::{RecordRef, Token, TokenRange, WallMicros};
use annulus_node::metadata::namespaces::Mode;

use super::cursor::{FETCHES_MAX, TableCursor};
use super::holes::{self, Hole, KeyView};
use super::merge::Found;
use super::reader::{Segment, Sources};
use super::sorter::{Run, RunCursor};
use super::spool::read_error;
use super::table::{StoredTable, unless_damaged};
use super::{BackupError, Result};

/// Memory for the buffers and the reads of all open tables of one merge, in bytes.
const BUFFERS_SIZE: u128 = 24 << 20;
const READ_SIZE_MIN: u64 = 64 << 10;

/// A table, the log of a shard, or a run of the journals.
struct Input<'a> {
    /// Its position in [`Sources::shards`]; `None` for the journals.
    shard: Option<usize>,
    state: InputState<'a>,
}

enum InputState<'a> {
    WaitingTable(&'a StoredTable, TokenRange),
    WaitingRun(&'a Run, TokenRange),
    Table(Box<TableCursor<'a>>),
    Run(RunCursor<'a>),
    Ended,
}

/// A cursor over the keys of one segment, in all shards and journals.
pub(super) struct Merger<'a> {
    sources: &'a Sources,
    /// Grouped by shard, and within a shard from newest to oldest.
    inputs: Vec<Input<'a>>,
    /// Orders the positions in `inputs`.
    keys: KeyMerge<usize>,
    /// The token of the current key.
    token: Token,
    /// The inputs that are at the current key, in ascending order.
    current: Vec<usize>,
    /// The holes that do not end before the current key, each with the position of its shard.
    holes: Vec<(usize, Hole)>,
    /// Those that this merge has found.
    pub(super) found_holes: Vec<(usize, Hole)>,
    /// Sum of the densities of the open tables.
    density: u128,
    open_tables: usize,
    /// Most tables that were open at once.
    pub(super) open_tables_max: usize,
}

impl<'a> Merger<'a> {
    /// A merge before its first key.
    pub(super) fn new(sources: &'a Sources, segment: &Segment) -> Merger<'a> {
        let (mut inputs, mut keys) = (Vec::new(), KeyMerge::default());
        let mut add = |shard, range: TokenRange, state| {
            keys.push(range.first, inputs.len());
            inputs.push(Input { shard, state });
        };
        let mut holes = Vec::new();
        for (&index, &range) in &segment.shards {
            let shard = &sources.shards[index];
            let known = shard.page.holes.iter().filter(|hole| hole.range.overlaps(&range));
            holes.extend(known.map(|hole| (index, *hole)));
            add(Some(index), range, InputState::WaitingRun(&shard.log, range));
            for table in &shard.tables {
                for live in table.live.within(&range) {
                    add(Some(index), live, InputState::WaitingTable(table, live));
                }
            }
        }
        for run in &sources.runs {
            add(None, segment.range, InputState::WaitingRun(run, segment.range));
        }
        Merger {
            sources,
            inputs,
            keys,
            token: segment.range.first,
            current: Vec::new(),
            holes,
            found_holes: Vec::new(),
            density: 0,
            open_tables: 0,
            open_tables_max: 0,
        }
    }

    /// Moves to the next key. Returns false at the end of the range.
    pub(super) fn next_key(&mut self) -> Result<bool> {
        self.current.clear();
        while let Some(index) = self.keys.pop_current() {
            if let Some(token) = self.advance(index)? {
                self.keys.push_loaded(token, index);
            }
        }
        while let Some(token) = self.keys.lowest_token() {
            let (keys, inputs) = (&mut self.keys, &self.inputs);
            let is_open = |index: &usize| !inputs[*index].is_waiting();
            let waiting = Vec::from_iter(std::iter::from_fn(|| keys.pop_unloaded(token, is_open)));
            if waiting.is_empty() {
                keys.select_key(|index| inputs[*index].record());
                self.current.extend(keys.current());
                self.token = token;
                self.holes.retain(|(_, hole)| token <= hole.range.last);
                return Ok(true);
            }
            self.open(&waiting)?;
        }
        assert_eq!(self.open_tables, 0, "a table is closed at the end of its live range");
        Ok(false)
    }

    /// Any record of the current key.
    pub(super) fn key(&self) -> RecordRef<'_> {
        self.inputs[self.current[0]].record()
    }

    /// The live values of the current key.
    pub(super) fn live_values(&self, mode: Mode, now: WallMicros) -> Result<Vec<Found>> {
        let mut views = Vec::with_capacity(self.current.len());
        let is_same_shard = |a: &usize, b: &usize| {
            self.inputs[*a].shard.is_some() && self.inputs[*a].shard == self.inputs[*b].shard
        };
        views.extend(self.current.chunk_by(is_same_shard).map(|indexes| self.view(indexes)));
        if views.iter().any(|view| view.hole.is_some()) {
            let is_at_key = |shard| self.current.iter().any(|it| self.inputs[*it].shard == shard);
            let shards = self.inputs.chunk_by(|a, b| a.shard == b.shard).map(|it| it[0].shard);
            views
                .extend(shards.filter(|it| !is_at_key(*it)).map(|it| self.view_without_record(it)));
        }
        holes::live_values(&views, mode, now).map_err(|error| {
            BackupError::Failed(format!("cannot read the siblings of a key in the backup: {error}"))
        })
    }

    /// The current key in one shard or run, from the inputs that are at the key.
    fn view(&self, indexes: &[usize]) -> KeyView<'_> {
        let view = self.view_without_record(self.inputs[indexes[0]].shard);
        let incarnation = view.source.map_or(0, |(_, partition)| partition.incarnation);
        let versions = indexes.iter().map(|index| &self.inputs[*index]).map(|input| {
            let record = input.record();
            match input.state {
                // Runs do not store the generation, and contain only current records.
                InputState::Run(_) => ((), RecordRef { incarnation, ..record }),
                _ => ((), record),
            }
        });
        let record = newest(versions).map(|((), record)| record);
        KeyView { record: record.filter(|it| it.incarnation >= incarnation), ..view }
    }

    fn view_without_record(&self, shard: Option<usize>) -> KeyView<'_> {
        let page = shard.map(|index| &self.sources.shards[index].page);
        let holes =
            self.holes.iter().filter(|it| Some(it.0) == shard && it.1.range.contains(self.token));
        KeyView {
            source: page.and_then(|page| Some((page.node, page.partition(self.token)?))),
            hole: holes.map(|(_, hole)| hole.newest).max(),
            record: None,
        }
    }

    fn note_holes(&mut self, shard: Option<usize>, holes: impl IntoIterator<Item = Hole>) {
        for hole in holes {
            let found = (shard.expect("a table belongs to a shard"), hole);
            self.holes.push(found);
            self.found_holes.push(found);
        }
    }

    /// Opens inputs and returns them to the merge. Their first reads run concurrently.
    fn open(&mut self, indexes: &[usize]) -> Result<()> {
        let Sources { reader, spool, .. } = self.sources;
        for &index in indexes {
            self.inputs[index].state = match self.inputs[index].state {
                InputState::WaitingRun(run, range) => InputState::Run(RunCursor::new(run, range)),
                InputState::WaitingTable(table, range) => {
                    let blocks = unless_damaged(table.blocks(range, reader, spool))?;
                    if blocks.is_none() {
                        self.note_holes(self.inputs[index].shard, table.holes_in(range));
                    }
                    let blocks = blocks.unwrap_or_default();
                    let cursor = TableCursor::new(table, reader, range, blocks);
                    self.density += cursor.density;
                    self.open_tables += 1;
                    InputState::Table(Box::new(cursor))
                }
                _ => unreachable!("only waiting inputs are opened"),
            };
        }
        self.open_tables_max = self.open_tables_max.max(self.open_tables);
        for &index in indexes {
            if let InputState::Table(cursor) = &mut self.inputs[index].state {
                cursor.prefetch(read_size(cursor.density, self.density, reader.read_size_max()));
            }
        }
        for &index in indexes {
            if let Some(token) = self.advance(index)? {
                self.keys.push(token, index);
            }
        }
        Ok(())
    }

    /// Moves an input to its next record and returns its token. Closes the input at its end.
    fn advance(&mut self, index: usize) -> Result<Option<Token>> {
        let (input, reader) = (&mut self.inputs[index], &self.sources.reader);
        let (shard, mut holes) = (input.shard, Vec::new());
        let next = match &mut input.state {
            InputState::Table(cursor) => {
                let total = self.density;
                let next = cursor.advance(|own| read_size(own, total, reader.read_size_max()))?;
                if next.is_none() {
                    self.density -= cursor.density;
                    self.open_tables -= 1;
                }
                holes = cursor.take_holes();
                next
            }
            InputState::Run(cursor) => cursor.advance().map_err(read_error)?,
            _ => unreachable!("only open inputs advance"),
        };
        if next.is_none() {
            input.state = InputState::Ended;
        }
        self.note_holes(shard, holes);
        Ok(next)
    }
}

impl Input<'_> {
    fn is_waiting(&self) -> bool {
        matches!(self.state, InputState::WaitingTable(..) | InputState::WaitingRun(..))
    }

    fn record(&self) -> RecordRef<'_> {
        match &self.state {
            InputState::Table(cursor) => cursor.record(),
            InputState::Run(cursor) => cursor.record(),
            _ => unreachable!("only open inputs are at the front"),
        }
    }
}

/// Divides the buffers among the open tables by their density, so that each read covers about the
/// same number of tokens.
fn read_size(density: u128, total_density: u128, size_max: u64) -> u64 {
    let share = BUFFERS_SIZE / (FETCHES_MAX as u128 + 1) * density / total_density.max(1);
    u64::try_from(share).unwrap_or(size_max).clamp(READ_SIZE_MIN, size_max)
}
