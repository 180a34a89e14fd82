//! Merges the tables and the sorted runs of one token range, key by key, on the calling thread.
//!
//! ```text
//! waiting: nothing is read -> open: in a heap by token -> front: at the lowest token -> ended
//! ```
//!
//! Invariant: a table is open only while the merge is inside one of its live ranges. Each shard
//! contributes only its newest record of a key, in the current generation of the key's partition.

use std::cmp::{Ordering, Reverse};
use std::collections::{BinaryHeap, VecDeque};

use annulus_engine::model::causality::KeyState;
use annulus_engine::model::{Kind, Record, RecordRef, Token, TokenRange, WallMicros};
use annulus_node::metadata::namespaces::Mode;

use super::cursor::{FETCHES_MAX, TableCursor};
use super::merge::{Found, live_value, live_values};
use super::reader::{Segment, Sources};
use super::sorter::{Run, RunReader};
use super::source::SourceShard;
use super::spool::read_error;
use super::table::StoredTable;
use super::{BackupError, Result};

/// Memory for the buffers and the reads of all open tables of one merge, in bytes.
const BUFFERS_SIZE: u128 = 24 << 20;
const READ_SIZE_MIN: u64 = 64 << 10;

/// A table, the log of a shard, or a run of the journals.
struct Input<'a> {
    /// `None` for the journals, whose records are self-contained.
    shard: Option<&'a SourceShard>,
    state: InputState<'a>,
}

enum InputState<'a> {
    WaitingTable(&'a StoredTable, TokenRange),
    WaitingRun(&'a Run, TokenRange),
    Table(Box<TableCursor<'a>>),
    /// The current record is the first of the queue.
    Run(RunReader<'a>, VecDeque<Record>),
    Ended,
}

/// See the module.
pub(super) struct Merger<'a> {
    sources: &'a Sources,
    /// Grouped by shard, and within a shard from newest to oldest.
    inputs: Vec<Input<'a>>,
    /// Positions in `inputs` by their next token, which is a lower bound while an input is waiting.
    heap: BinaryHeap<Reverse<(Token, usize)>>,
    /// The lowest token, and the inputs that are at it, in ascending order.
    token: Token,
    front: Vec<usize>,
    /// Those of them that are at the current key.
    current: Vec<usize>,
    /// Sum of the densities of the open tables.
    density: u128,
    open_tables: usize,
    /// Most tables that were open at once.
    pub(super) open_tables_max: usize,
}

impl<'a> Merger<'a> {
    /// A merge before its first key.
    pub(super) fn new(sources: &'a Sources, segment: &Segment) -> Merger<'a> {
        let (mut inputs, mut heap) = (Vec::new(), BinaryHeap::new());
        let mut add = |shard, range: TokenRange, state| {
            heap.push(Reverse((range.first, inputs.len())));
            inputs.push(Input { shard, state });
        };
        for (&index, &range) in &segment.shards {
            let shard = &sources.shards[index];
            add(Some(shard), range, InputState::WaitingRun(&shard.log, range));
            for table in &shard.tables {
                for live in table.live.within(&range) {
                    add(Some(shard), live, InputState::WaitingTable(table, live));
                }
            }
        }
        for run in &sources.runs {
            add(None, segment.range, InputState::WaitingRun(run, segment.range));
        }
        Merger {
            sources,
            inputs,
            heap,
            token: segment.range.first,
            front: Vec::new(),
            current: Vec::new(),
            density: 0,
            open_tables: 0,
            open_tables_max: 0,
        }
    }

    /// Moves to the next key. Returns false at the end of the range.
    pub(super) fn next_key(&mut self) -> Result<bool> {
        let mut current = std::mem::take(&mut self.current);
        for index in current.drain(..) {
            let next = self.advance(index)?;
            if next != Some(self.token) {
                self.front.retain(|other| *other != index);
                self.heap.extend(next.map(|token| Reverse((token, index))));
            }
        }
        if self.front.is_empty() && !self.gather()? {
            return Ok(false);
        }
        let mut least = self.inputs[self.front[0]].record();
        current.push(self.front[0]);
        for &index in &self.front[1..] {
            let record = self.inputs[index].record();
            match record.cmp_by_key(&least) {
                Ordering::Less => {
                    least = record;
                    current.clear();
                }
                Ordering::Equal => {}
                Ordering::Greater => continue,
            }
            current.push(index);
        }
        self.current = current;
        Ok(true)
    }

    /// Any record of the current key.
    pub(super) fn key(&self) -> RecordRef<'_> {
        self.inputs[self.current[0]].record()
    }

    /// The live values of the current key.
    pub(super) fn live_values(&self, mode: Mode, now: WallMicros) -> Result<Vec<Found>> {
        let (mut newest, mut has_siblings) = (None::<RecordRef<'_>>, mode == Mode::Siblings);
        for (_, record) in self.records() {
            has_siblings |= record.kind == Kind::Siblings;
            if newest.is_none_or(|newest| record.version() >= newest.version()) {
                newest = Some(record);
            }
        }
        if !has_siblings {
            return Ok(newest.and_then(|it| live_value(&it, mode, now)).into_iter().collect());
        }
        let filled = self.records().map(|(shard, record)| fill(shard, &record));
        Ok(live_values(&filled.collect::<Result<Vec<_>>>()?, mode, now))
    }

    /// The current key's newest record in each shard, and its records in the journals.
    fn records(&self) -> impl Iterator<Item = (Option<&'a SourceShard>, RecordRef<'_>)> {
        let is_same_shard = |a: &usize, b: &usize| {
            let shards = self.inputs[*a].shard.zip(self.inputs[*b].shard);
            shards.is_some_and(|(a, b)| std::ptr::eq(a, b))
        };
        self.current.chunk_by(is_same_shard).filter_map(|indexes| {
            let shard = self.inputs[indexes[0]].shard;
            let incarnation =
                shard.and_then(|it| it.partition(self.token)).map_or(0, |it| it.incarnation);
            let records = indexes.iter().map(|index| match &self.inputs[*index].state {
                // Runs do not store the generation, and contain only current records.
                InputState::Run(_, records) => RecordRef { incarnation, ..records[0].as_ref() },
                _ => self.inputs[*index].record(),
            });
            // Of equal versions, the one from the newest input counts.
            let newest = records.min_by_key(|it| Reverse((it.incarnation, it.version())))?;
            (newest.incarnation >= incarnation).then_some((shard, newest))
        })
    }

    /// Fills the front with the inputs at the lowest token. Returns false if all have ended.
    fn gather(&mut self) -> Result<bool> {
        loop {
            let Some(&Reverse((token, _))) = self.heap.peek() else { return Ok(false) };
            self.token = token;
            while let Some(&Reverse((next, index))) = self.heap.peek()
                && next == token
            {
                self.heap.pop();
                self.front.push(index);
            }
            if !self.front.iter().any(|index| self.inputs[*index].is_waiting()) {
                return Ok(true);
            }
            let (waiting, open): (Vec<usize>, Vec<usize>) =
                self.front.drain(..).partition(|index| self.inputs[*index].is_waiting());
            self.heap.extend(open.into_iter().map(|index| Reverse((token, index))));
            self.open(&waiting)?;
        }
    }

    /// Opens inputs and puts them back into the heap. Their first reads run concurrently.
    fn open(&mut self, indexes: &[usize]) -> Result<()> {
        let Sources { reader, spool, .. } = self.sources;
        for &index in indexes {
            let input = &mut self.inputs[index];
            input.state = match input.state {
                InputState::WaitingRun(run, range) => {
                    InputState::Run(run.read(range), VecDeque::new())
                }
                InputState::WaitingTable(table, range) => {
                    let blocks = table.blocks(range, reader, spool);
                    let shard = input.shard.expect("a table belongs to a shard");
                    let blocks = shard.unless_damaged(blocks)?.unwrap_or_default();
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
            let first = self.advance(index)?;
            self.heap.extend(first.map(|token| Reverse((token, index))));
        }
        Ok(())
    }

    /// Moves an input to its next record and returns its token. Closes the input at its end.
    fn advance(&mut self, index: usize) -> Result<Option<Token>> {
        let (input, reader) = (&mut self.inputs[index], &self.sources.reader);
        let next = match &mut input.state {
            InputState::Table(cursor) => {
                let total = self.density;
                let next = cursor.advance(|own| read_size(own, total, reader.read_size_max()))?;
                if next.is_none() {
                    self.density -= cursor.density;
                    self.open_tables -= 1;
                    input.shard.filter(|_| cursor.is_damaged).inspect(|it| it.note_damage());
                }
                next
            }
            InputState::Run(run, records) => {
                records.pop_front();
                if records.is_empty() {
                    *records = run.next_page().map_err(read_error)?.unwrap_or_default().into();
                }
                records.front().map(|record| record.token)
            }
            _ => unreachable!("only open inputs advance"),
        };
        if next.is_none() {
            input.state = InputState::Ended;
        }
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
            InputState::Run(_, records) => records[0].as_ref(),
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

/// Makes a record self-contained: a shard stores siblings without the writes in its seen-set.
fn fill(shard: Option<&SourceShard>, record: &RecordRef<'_>) -> Result<Record> {
    let partition = shard.and_then(|shard| shard.partition(record.token));
    let Some(partition) = partition.filter(|_| record.kind == Kind::Siblings) else {
        return Ok(record.to_owned());
    };
    let mut state = KeyState::of_record(record).map_err(|error| {
        BackupError::Failed(format!("cannot read the siblings of a key in the backup: {error}"))
    })?;
    state.fill(&partition.base);
    Ok(Record { timestamp: record.timestamp, dot: record.dot, ..state.to_record(record) })
}
