//! Reads byte ranges of the tables in a target, for all threads of a restore.
//!
//! Tables are fetched in whole *units*, because an encrypted object can be read only in whole
//! chunks. A unit that a read covers only partly is cached, because a neighbouring token range needs
//! the rest of it. A unit that a read covers completely is not cached.
//!
//! Invariants: the cache and the number of concurrent requests are bounded. Bytes that are missing or
//! cannot be decrypted are returned as zeros, so the table's checksums reject exactly the blocks that
//! are affected.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};

use futures_util::future::try_join3;
use tokio::runtime::Handle;
use tokio::sync::{Mutex, OnceCell, Semaphore};
use tokio::task::JoinHandle;

use super::compat::is_read_error;
use super::seal::CHUNK_SIZE;
use super::target::Target;
use super::{BackupError, Result};

/// Bytes of a unit of a table that is not encrypted.
const PLAIN_UNIT_SIZE: usize = 16 << 10;

/// A table in the target.
#[derive(Clone, Debug)]
pub(super) struct Object {
    pub(super) name: Arc<str>,
    /// Bytes of its plaintext.
    pub(super) size: u64,
}

/// The bytes of a range, in consecutive parts.
pub(super) type Parts = [Vec<u8>; 3];

/// A read that proceeds on the runtime's thread whether or not it is polled. Dropping it cancels it.
pub(super) struct Fetch(JoinHandle<Result<Parts>>);

/// An object, and the offset of a unit in it.
type UnitKey = (Arc<str>, u64);

#[derive(Default)]
struct UnitCache {
    /// A cell is empty while its unit is being fetched.
    units: BTreeMap<UnitKey, Arc<OnceCell<Vec<u8>>>>,
    /// Oldest first.
    order: VecDeque<UnitKey>,
}

/// Fetches byte ranges of tables, and caches the units at their edges.
pub(super) struct RangeReader {
    target: Target,
    runtime: Handle,
    permits: Semaphore,
    unit_size: u64,
    units_max: usize,
    cache: Mutex<UnitCache>,
    requests: AtomicU64,
    bytes: AtomicU64,
}

impl RangeReader {
    /// A reader on the current runtime, whose cache holds at most `cache_size` bytes.
    pub(super) fn new(target: Target, cache_size: usize) -> Arc<RangeReader> {
        let unit_size = if target.is_encrypted() { CHUNK_SIZE } else { PLAIN_UNIT_SIZE };
        Arc::new(RangeReader {
            permits: Semaphore::new(target.requests_max()),
            target,
            runtime: Handle::current(),
            unit_size: unit_size as u64,
            units_max: (cache_size / unit_size).max(1),
            cache: Mutex::default(),
            requests: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
        })
    }

    /// Starts to read a range. The result is shorter only at the end of the object.
    pub(super) fn read(self: &Arc<Self>, object: &Object, range: Range<u64>) -> Fetch {
        let (reader, object) = (Arc::clone(self), object.clone());
        Fetch(self.runtime.spawn(async move { reader.assemble(&object, range).await }))
    }

    /// Where a sequential read that should reach `offset` ends, so that it caches nothing.
    pub(super) fn round_up(&self, offset: u64) -> u64 {
        offset.next_multiple_of(self.unit_size)
    }

    /// As [`Target::read_size_max`].
    pub(super) fn read_size_max(&self) -> u64 {
        self.target.read_size_max()
    }

    /// Number of ranges that were requested from the target.
    pub(super) fn request_count(&self) -> u64 {
        self.requests.load(Ordering::Relaxed)
    }

    /// Total size of those ranges.
    pub(super) fn fetched_bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    async fn assemble(&self, object: &Object, range: Range<u64>) -> Result<Parts> {
        let end = range.end.min(object.size);
        let start = range.start.min(end);
        let whole_start = self.round_up(start).min(end);
        let whole_end = (end - end % self.unit_size).max(whole_start);
        let parts = try_join3(
            self.read_cached(object, start..whole_start),
            self.read_units(object, whole_start..whole_end),
            self.read_cached(object, whole_end..end),
        );
        parts.await.map(Parts::from)
    }

    /// Reads a part of one unit.
    async fn read_cached(&self, object: &Object, range: Range<u64>) -> Result<Vec<u8>> {
        if range.is_empty() {
            return Ok(Vec::new());
        }
        let first = range.start - range.start % self.unit_size;
        let cell = self.cell_of((Arc::clone(&object.name), first)).await;
        let whole = first..(first + self.unit_size).min(object.size);
        let unit = cell.get_or_try_init(|| self.read_units(object, whole)).await?;
        Ok(unit[to_usize(range.start - first)..to_usize(range.end - first)].to_vec())
    }

    async fn cell_of(&self, key: UnitKey) -> Arc<OnceCell<Vec<u8>>> {
        let mut cache = self.cache.lock().await;
        if let Some(cell) = cache.units.get(&key) {
            return Arc::clone(cell);
        }
        if cache.order.len() == self.units_max
            && let Some(oldest) = cache.order.pop_front()
        {
            cache.units.remove(&oldest);
        }
        assert!(cache.units.len() < self.units_max);
        cache.order.push_back(key.clone());
        Arc::clone(cache.units.entry(key).or_default())
    }

    async fn read_units(&self, object: &Object, range: Range<u64>) -> Result<Vec<u8>> {
        if range.is_empty() {
            return Ok(Vec::new());
        }
        let _permit = self.permits.acquire().await.expect("the semaphore is never closed");
        let damage = match self.request(object, range.clone()).await {
            Err(damage @ BackupError::Negative(_)) => damage,
            read => return read,
        };
        tracing::warn!(trouble = %damage, "cannot read a part of a table");
        let mut bytes = vec![0; to_usize(range.end - range.start)];
        let unit_size = to_usize(self.unit_size);
        if (self.target.is_encrypted() || is_read_error(&damage)) && bytes.len() > unit_size {
            let starts = range.step_by(unit_size);
            for (start, chunk) in starts.zip(bytes.chunks_mut(unit_size)) {
                match self.request(object, start..start + chunk.len() as u64).await {
                    Err(BackupError::Negative(_)) => {}
                    read => chunk.copy_from_slice(&read?),
                }
            }
        }
        Ok(bytes)
    }

    async fn request(&self, object: &Object, range: Range<u64>) -> Result<Vec<u8>> {
        let size = range.end - range.start;
        self.requests.fetch_add(1, Ordering::Relaxed);
        self.bytes.fetch_add(size, Ordering::Relaxed);
        let bytes = self.target.read(&object.name, object.size, range).await?;
        if bytes.len() as u64 != size {
            let (target, name, found) = (&self.target, &object.name, bytes.len());
            return Err(BackupError::Failed(format!(
                "{target}/{name}: requested {size} bytes, but received {found}"
            )));
        }
        Ok(bytes)
    }
}

impl Future for Fetch {
    type Output = Result<Parts>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Result<Parts>> {
        let failed = |error| Err(BackupError::Failed(format!("cannot read a table: {error}")));
        Pin::new(&mut self.0).poll(context).map(|joined| joined.unwrap_or_else(failed))
    }
}

impl Drop for Fetch {
    fn drop(&mut self) {
        self.0.abort();
    }
}

pub(super) fn to_usize(size: u64) -> usize {
    usize::try_from(size).expect("64-bit host")
}

#[cfg(test)]
mod tests {
    use futures_util::future::try_join_all;

    use super::*;
    use crate::seal::chunk_offset;
    use crate::testing::{open_target, run};

    const SIZE: u64 = 5 * CHUNK_SIZE as u64 + 1_000;

    async fn store(target: &Target) -> (Object, Vec<u8>) {
        let bytes: Vec<u8> = (0..SIZE).map(|at| u8::try_from(at % 251 + 1).unwrap()).collect();
        target.put("table", bytes.clone()).await.unwrap();
        (Object { name: "table".into(), size: SIZE }, bytes)
    }

    #[test]
    fn adjacent_ranges_fetch_each_byte_once_in_any_order() {
        for is_encrypted in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let target = open_target(dir.path(), is_encrypted);
            run(async {
                let (object, bytes) = store(&target).await;
                for step in [1_000, CHUNK_SIZE as u64, 150_001, 2 * SIZE] {
                    let reader = RangeReader::new(target.clone(), 1 << 20);
                    let starts = (0..SIZE.div_ceil(step)).rev().map(|index| index * step);
                    let reads = starts.map(|start| reader.read(&object, start..start + step));
                    let parts = try_join_all(reads).await.unwrap();
                    let read: Vec<u8> = parts.iter().rev().flat_map(|it| it.concat()).collect();
                    assert!(read == bytes, "step {step}");
                    assert_eq!(reader.fetched_bytes(), SIZE, "step {step}");
                    let beyond = reader.read(&object, SIZE + 1..SIZE + 9).await.unwrap();
                    assert_eq!(beyond.concat(), [0; 0]);
                }
            });
        }
    }

    #[test]
    fn full_cache_evicts_its_oldest_unit() {
        let dir = tempfile::tempdir().unwrap();
        let target = open_target(dir.path(), true);
        run(async {
            let (object, _) = store(&target).await;
            let reader = RangeReader::new(target, 2 * CHUNK_SIZE);
            for (unit, requests) in [(0, 1), (1, 2), (0, 2), (2, 3), (1, 3), (0, 4)] {
                let start = unit * CHUNK_SIZE as u64 + 5;
                reader.read(&object, start..start + 5).await.unwrap();
                assert_eq!(reader.request_count(), requests);
            }
        });
    }

    #[test]
    fn only_the_damaged_chunk_reads_as_zeros() {
        let dir = tempfile::tempdir().unwrap();
        let target = open_target(dir.path(), true);
        run(async {
            let (object, mut bytes) = store(&target).await;
            let path = dir.path().join("target/table");
            let mut stored = std::fs::read(&path).unwrap();
            stored[to_usize(chunk_offset(2)) + 7] ^= 1;
            std::fs::write(&path, stored).unwrap();
            bytes[2 * CHUNK_SIZE..3 * CHUNK_SIZE].fill(0);
            let reader = RangeReader::new(target, 1 << 20);
            assert!(reader.read(&object, 0..SIZE).await.unwrap().concat() == bytes);
        });
    }
}
