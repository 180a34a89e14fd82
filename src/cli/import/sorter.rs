//! Sorts any number of small fixed-size records, so that import can compare keys that are far apart in its input.
//!
//! Invariant: about [`RUN_RECORDS`] records are in memory. The others are in sorted runs in a temporary file, which has
//! no name and therefore disappears with the process.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::io::{self, BufWriter, Write as _};
use std::os::unix::fs::FileExt as _;

/// Number of records that are sorted in memory.
const RUN_RECORDS: usize = 1 << 20;
/// Minimum number of records per read from a run.
const CHUNK_RECORDS_MIN: usize = 16;

/// The temporary file cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("cannot use a temporary file ({0}); set TMPDIR to a directory with free space")]
pub(super) struct SpillError(#[from] io::Error);

/// Identifies a key by 128 bits, so that two keys of one import practically never collide.
pub(super) fn fingerprint(hasher: &RandomState, key: impl Hash) -> [u64; 2] {
    [0u8, 1].map(|half| hasher.hash_one((half, &key)))
}

/// Collects records of `N` numbers.
pub(super) struct Sorter<const N: usize> {
    run_records: usize,
    buffer: Vec<[u64; N]>,
    file: Option<File>,
    /// Number of records in `file`. Every run but the last is full.
    spilled: usize,
    /// The first failure. Later records are discarded.
    error: Option<io::Error>,
}

impl<const N: usize> Sorter<N> {
    pub(super) fn new() -> Sorter<N> {
        Sorter { run_records: RUN_RECORDS, buffer: Vec::new(), file: None, spilled: 0, error: None }
    }

    pub(super) fn push(&mut self, record: [u64; N]) {
        if self.buffer.len() == self.run_records && self.error.is_none() {
            self.error = self.spill().err();
        }
        if self.error.is_none() {
            self.buffer.push(record);
        }
    }

    /// Visits all records in ascending order.
    pub(super) fn drain(mut self, mut visit: impl FnMut([u64; N])) -> Result<(), SpillError> {
        if let Some(error) = self.error {
            return Err(error.into());
        }
        if self.file.is_some() {
            self.spill()?;
        }
        let Sorter { run_records, mut buffer, file, spilled, .. } = self;
        buffer.sort_unstable();
        buffer.into_iter().for_each(&mut visit);
        let Some(file) = file else { return Ok(()) };
        let chunk_records = (run_records / spilled.div_ceil(run_records)).max(CHUNK_RECORDS_MIN);
        let run = |next| Run { next, end: spilled.min(next + run_records), chunk: Vec::new() };
        let mut runs: Vec<Run<N>> = (0..spilled).step_by(run_records).map(run).collect();
        let mut heads = BinaryHeap::new();
        for (at, run) in runs.iter_mut().enumerate() {
            heads.extend(run.pop(&file, chunk_records)?.map(|record| Reverse((record, at))));
        }
        while let Some(Reverse((record, at))) = heads.pop() {
            visit(record);
            heads.extend(runs[at].pop(&file, chunk_records)?.map(|record| Reverse((record, at))));
        }
        Ok(())
    }

    fn spill(&mut self) -> io::Result<()> {
        let file = self.file.take().map_or_else(tempfile::tempfile, Ok)?;
        let mut writer = BufWriter::with_capacity(1 << 20, &*self.file.insert(file));
        self.buffer.sort_unstable();
        self.spilled += self.buffer.len();
        for number in self.buffer.drain(..).flatten() {
            writer.write_all(&number.to_le_bytes())?;
        }
        writer.flush()
    }
}

/// The unread part of a run. Positions count records.
struct Run<const N: usize> {
    next: usize,
    end: usize,
    /// Records that were read ahead, in descending order.
    chunk: Vec<[u64; N]>,
}

impl<const N: usize> Run<N> {
    fn pop(&mut self, file: &File, chunk_records: usize) -> io::Result<Option<[u64; N]>> {
        if self.chunk.is_empty() {
            let count = chunk_records.min(self.end - self.next);
            let mut bytes = vec![0; count * N * 8];
            file.read_exact_at(&mut bytes, (self.next * N * 8) as u64)?;
            self.next += count;
            let records = bytes.as_chunks::<8>().0.as_chunks::<N>().0;
            self.chunk.extend(records.iter().rev().map(|record| record.map(u64::from_le_bytes)));
        }
        Ok(self.chunk.pop())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_beyond_the_buffer_are_sorted_on_disk() {
        for count in [0, 1, 100, 101, 200, 5_033] {
            let mut sorter = Sorter { run_records: 100, ..Sorter::new() };
            let mut expected: Vec<[u64; 2]> =
                (0..count).map(|at| [at * 7_919 % 1_009, at]).collect();
            for record in &expected {
                sorter.push(*record);
                assert!(sorter.buffer.len() <= 100);
            }
            let mut found = Vec::new();
            sorter.drain(|record| found.push(record)).unwrap();
            expected.sort_unstable();
            assert_eq!(found, expected, "{count}");
        }
    }

    #[test]
    fn failed_spill_is_an_error_instead_of_missing_records() {
        let full = File::options().write(true).open("/dev/full").unwrap();
        let mut sorter = Sorter { run_records: 2, file: Some(full), ..Sorter::new() };
        (0..9).for_each(|number| sorter.push([number]));
        assert!(sorter.buffer.len() <= 2);
        assert!(sorter.drain(drop).unwrap_err().to_string().contains("TMPDIR"));
    }
}
