//! Sorts the records of journals by key within bounded memory, and merges the records of each key.
//!
//! Invariant: a run is sorted by token, namespace and key, and has each key once. Runs are anonymous
//! temporary files, so nothing is left when the process is killed.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use annulus_engine::journal::JournalEntry;
use annulus_engine::merge::KeyMerge;
use annulus_engine::model::causality::{Merged, merge_records};
use annulus_engine::model::{NamespaceId, Record, RecordRef, Token, TokenRange};

use super::spool::Spool;

/// A block of a run ends after this many bytes.
const BLOCK_SIZE: usize = 64 << 10;
/// This many runs of one size are merged into one.
const FAN_IN: usize = 16;
/// Memory of a record besides its key and value, in bytes.
const RECORD_OVERHEAD: usize = 200;

/// An external sort of the records of journals, which yields sorted runs.
pub struct Sorter {
    dir: PathBuf,
    memory_max: usize,
    memory: usize,
    records: BTreeMap<(Token, NamespaceId, Vec<u8>), Record>,
    /// With the number of merges that each has been through.
    runs: Vec<(Run, u32)>,
}

/// Sorted records in a file.
pub struct Run {
    spool: Arc<Spool>,
    /// The last token of each block, and its position in the spool.
    blocks: Vec<(Token, Range<u64>)>,
}

/// Appends sorted records to a run.
pub(super) struct RunWriter {
    run: Run,
    block: Vec<u8>,
    last: Token,
}

/// Reads the records of a token range from a run.
pub struct RunReader<'a> {
    run: &'a Run,
    range: TokenRange,
    next_block: usize,
}

/// A position among the records of a run.
pub(super) struct RunCursor<'a> {
    reader: RunReader<'a>,
    /// The first one is the current record.
    records: VecDeque<Record>,
}

impl Sorter {
    /// `dir` is for temporary files; `memory_max` is in bytes.
    #[must_use]
    pub fn new(dir: &Path, memory_max: usize) -> Sorter {
        let dir = dir.to_owned();
        Sorter { dir, memory_max, memory: 0, records: BTreeMap::new(), runs: Vec::new() }
    }

    /// Adds a record of a journal.
    ///
    /// # Errors
    /// A temporary file cannot be written.
    pub fn push(&mut self, record: &RecordRef<'_>) -> io::Result<()> {
        let size = |record: &Record| 2 * record.key.len() + record.value.len() + RECORD_OVERHEAD;
        let key = (record.token, record.namespace, record.key.to_vec());
        let record = match self.records.remove(&key) {
            Some(known) => {
                self.memory -= size(&known);
                merge(known, record)
            }
            None => record.to_owned(),
        };
        self.memory += size(&record);
        self.records.insert(key, record);
        if self.memory > self.memory_max { self.spill() } else { Ok(()) }
    }

    /// Returns the runs. A key may be in several of them.
    ///
    /// # Errors
    /// A temporary file cannot be written.
    pub fn finish(mut self) -> io::Result<Vec<Run>> {
        if !self.records.is_empty() {
            self.spill()?;
        }
        Ok(self.runs.into_iter().map(|(run, _)| run).collect())
    }

    fn spill(&mut self) -> io::Result<()> {
        self.memory = 0;
        let mut records = std::mem::take(&mut self.records).into_values();
        self.runs.push((Run::write(&self.dir, || Ok(records.next()))?, 0));
        while let Some(first) = self.runs.len().checked_sub(FAN_IN)
            && self.runs[first].1 == self.runs[self.runs.len() - 1].1
        {
            let inputs = self.runs.split_off(first);
            self.runs.push((merge_runs(&self.dir, &inputs)?, inputs[0].1 + 1));
        }
        Ok(())
    }
}

fn merge(known: Record, other: &RecordRef<'_>) -> Record {
    match merge_records(&known.as_ref(), other) {
        Merged::First => known,
        Merged::Second => other.to_owned(),
        Merged::New(merged) => merged,
    }
}

fn merge_runs(dir: &Path, inputs: &[(Run, u32)]) -> io::Result<Run> {
    let cursors = inputs.iter().map(|(run, _)| RunCursor::new(run, TokenRange::FULL));
    let (mut cursors, mut keys) = (Vec::from_iter(cursors), KeyMerge::default());
    for (index, cursor) in cursors.iter_mut().enumerate() {
        if let Some(token) = cursor.advance()? {
            keys.push(token, index);
        }
    }
    Run::write(dir, || {
        keys.select_key(|index| cursors[*index].record());
        let mut merged = None;
        while let Some(index) = keys.pop_current() {
            let record = cursors[index].record();
            merged = Some(merged.map_or_else(|| record.to_owned(), |known| merge(known, &record)));
            if let Some(token) = cursors[index].advance()? {
                keys.push_loaded(token, index);
            }
        }
        Ok(merged)
    })
}

impl RunWriter {
    /// Other runs may share the spool.
    pub(super) fn new(spool: Arc<Spool>) -> RunWriter {
        RunWriter { run: Run { spool, blocks: Vec::new() }, block: Vec::new(), last: Token(0) }
    }

    pub(super) fn push(&mut self, record: &RecordRef<'_>) -> io::Result<()> {
        assert!(self.last <= record.token, "a run is sorted");
        self.last = record.token;
        JournalEntry::new(0, *record).encode(|bytes| self.block.extend_from_slice(bytes));
        if self.block.len() >= BLOCK_SIZE { self.end_block() } else { Ok(()) }
    }

    pub(super) fn finish(mut self) -> io::Result<Run> {
        if !self.block.is_empty() {
            self.end_block()?;
        }
        Ok(self.run)
    }

    fn end_block(&mut self) -> io::Result<()> {
        self.run.blocks.push((self.last, self.run.spool.append(&self.block)?));
        self.block.clear();
        Ok(())
    }
}

impl Run {
    fn write(dir: &Path, mut next: impl FnMut() -> io::Result<Option<Record>>) -> io::Result<Run> {
        let mut writer = RunWriter::new(Arc::new(Spool::create(dir)?));
        while let Some(record) = next()? {
            writer.push(&record.as_ref())?;
        }
        writer.finish()
    }

    /// Starts to read a token range.
    #[must_use]
    pub fn read(&self, range: TokenRange) -> RunReader<'_> {
        let next_block = self.blocks.partition_point(|(last, _)| *last < range.first);
        RunReader { run: self, range, next_block }
    }
}

impl RunReader<'_> {
    /// The next records, at least one; `None` at the end of the range.
    ///
    /// # Errors
    /// The temporary file cannot be read.
    pub fn next_page(&mut self) -> io::Result<Option<Vec<Record>>> {
        let blocks = &self.run.blocks;
        let Some((_, position)) = blocks.get(self.next_block) else { return Ok(None) };
        self.next_block += 1;
        let block = self.run.spool.read(position.clone())?;
        let (mut rest, mut records) = (&block[..], Vec::new());
        while !rest.is_empty() {
            let record = JournalEntry::decode(&mut rest).map_err(io::Error::other)?.record;
            if record.token > self.range.last {
                self.next_block = blocks.len();
                break;
            }
            records.extend((record.token >= self.range.first).then(|| record.to_owned()));
        }
        // Each block ends at or after the start of the range, so an empty page is past its end.
        Ok((!records.is_empty()).then_some(records))
    }
}

impl<'a> RunCursor<'a> {
    /// A cursor before the first record of the range.
    pub(super) fn new(run: &'a Run, range: TokenRange) -> RunCursor<'a> {
        RunCursor { reader: run.read(range), records: VecDeque::new() }
    }

    pub(super) fn record(&self) -> RecordRef<'_> {
        self.records[0].as_ref()
    }

    /// Moves to the next record and returns its token; `None` at the end of the range.
    pub(super) fn advance(&mut self) -> io::Result<Option<Token>> {
        self.records.pop_front();
        if self.records.is_empty() {
            self.records = self.reader.next_page()?.unwrap_or_default().into();
        }
        Ok(self.records.front().map(|record| record.token))
    }
}

#[cfg(test)]
mod tests {
    use annulus_engine::model::rng::Rng;
    use annulus_engine::model::{Dot, Kind, Timestamp};

    use super::*;

    #[test]
    fn sorter_returns_the_newest_record_of_each_key_in_any_range() {
        let dir = tempfile::tempdir().unwrap();
        let (mut rng, mut model) = (Rng::new(7), BTreeMap::new());
        let mut sorter = Sorter::new(dir.path(), 20_000);
        for _ in 0..20_000 {
            let (key, timestamp) = (rng.below(3_000), rng.next_u64());
            let record = Record {
                // Several keys share a token.
                token: Token(key / 3),
                namespace: NamespaceId(0),
                incarnation: 1,
                kind: Kind::Put,
                dot: Dot::default(),
                timestamp: Timestamp(timestamp),
                expiry_ms: 0,
                key: key.to_be_bytes().to_vec(),
                value: vec![0; 200],
            };
            sorter.push(&record.as_ref()).unwrap();
            let newest = model.entry(record.key).or_insert(0);
            *newest = timestamp.max(*newest);
        }
        let runs = sorter.finish().unwrap();
        assert!((2..2 * FAN_IN).contains(&runs.len()), "{} runs", runs.len());
        let mut found = BTreeMap::new();
        for (first, last) in [(0, 0), (1, 499), (500, 998), (999, u64::MAX)] {
            for run in &runs {
                let mut reader = run.read(TokenRange { first: Token(first), last: Token(last) });
                let records: Vec<_> =
                    std::iter::from_fn(|| reader.next_page().unwrap()).flatten().collect();
                assert!(records.is_sorted_by(|a, b| a.key < b.key));
                for record in records {
                    assert!((first..=last).contains(&record.token.0));
                    let newest = found.entry(record.key).or_insert(0);
                    *newest = record.timestamp.0.max(*newest);
                }
            }
        }
        assert_eq!(found, model);
    }
}
