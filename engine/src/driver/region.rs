//! Memory in huge pages, for the buffers of a shard's large table reads and writes.
//!
//! Direct I/O pins each page of a buffer, and describes each to the device. A MiB is 256 ordinary pages, but half of a
//! huge one. The allocator would also map, fault in and unmap such a buffer for each read. Unlike registered buffers,
//! huge pages do not count against `RLIMIT_MEMLOCK`. Where the kernel has none, the region still saves the faults.
//!
//! Invariant: lent ranges do not overlap. Touched memory stays resident, so it is limited to a quarter more than was
//! ever lent at once, rounded up to a huge page. The borrowers keep that within the shard's memory for buffers.

#![expect(
    clippy::disallowed_types,
    reason = "a buffer may be dropped on any thread; only flush and compaction take the lock"
)]

use std::io;
use std::ops::Range;
use std::ptr::NonNull;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::mapping::Mapping;
use crate::buffer::{AlignedBuf, BUFFER_ALIGNMENT, Lender};

const HUGE_PAGE_SIZE: usize = 2 << 20;
/// Enough for the most that compaction reads at once, and for the writers of a flush and a compaction.
const REGION_SIZE: usize = 24 << 20;

/// A mapping from which buffers are lent. They may be dropped on any thread.
#[derive(Debug)]
pub(super) struct Region {
    /// The first huge page of the mapping.
    start: NonNull<u8>,
    ranges: Mutex<Ranges>,
    _mapping: Mapping,
}

// SAFETY: the region owns its mapping, which belongs to no thread, and never accesses that memory itself.
unsafe impl Send for Region {}
// SAFETY: as above; the mutex guards all that changes.
unsafe impl Sync for Region {}

impl Region {
    /// Reserves the addresses. No memory is resident before a buffer uses it.
    pub(super) fn new() -> io::Result<Arc<Region>> {
        let mapping = Mapping::new(REGION_SIZE + HUGE_PAGE_SIZE)?;
        let padding = mapping.memory.addr().get().wrapping_neg() % HUGE_PAGE_SIZE;
        // SAFETY: the padding is less than the extra huge page of the mapping.
        let start = unsafe { mapping.memory.add(padding) };
        // SAFETY: the range is inside the mapping. The advice changes no content, and may be refused.
        unsafe { libc::madvise(start.as_ptr().cast(), REGION_SIZE, libc::MADV_HUGEPAGE) };
        Ok(Arc::new(Region { start, ranges: Mutex::default(), _mapping: mapping }))
    }

    /// An empty buffer of at least `capacity` bytes, if there is room.
    pub(super) fn lend(self: &Arc<Self>, capacity: usize) -> Option<AlignedBuf> {
        let capacity = capacity.max(1).checked_next_multiple_of(BUFFER_ALIGNMENT)?;
        let offset = self.ranges().take(capacity)?;
        let lender = Arc::clone(self);
        // SAFETY: the range starts on a page, lies inside the mapping that `lender` keeps, and overlaps no lent one.
        Some(unsafe { AlignedBuf::lent(self.start.add(offset), capacity, lender) })
    }

    fn ranges(&self) -> MutexGuard<'_, Ranges> {
        self.ranges.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Lender for Region {
    unsafe fn take_back(&self, memory: NonNull<u8>) {
        let offset = memory.addr().get() - self.start.addr().get();
        self.ranges().lent.retain(|range| range.start != offset);
    }
}

/// Which bytes of a region are in use.
#[derive(Debug, Default)]
struct Ranges {
    /// In ascending order.
    lent: Vec<Range<usize>>,
    /// The most bytes that were lent at once.
    peak: usize,
}

impl Ranges {
    /// Takes the lowest free range of this length, and returns its start.
    fn take(&mut self, len: usize) -> Option<usize> {
        if len > REGION_SIZE {
            return None;
        }
        let (mut start, mut position) = (0, 0);
        while let Some(next) = self.lent.get(position).filter(|next| next.start < start + len) {
            (start, position) = (next.end, position + 1);
        }
        let peak = self.peak.max(len + self.lent.iter().map(Range::len).sum::<usize>());
        if start + len > (peak + peak / 4).next_multiple_of(HUGE_PAGE_SIZE).min(REGION_SIZE) {
            return None;
        }
        self.peak = peak;
        self.lent.insert(position, start..start + len);
        Some(start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::rng::Rng;

    #[test]
    fn lent_buffers_keep_their_bytes_and_stay_near_the_start() {
        let (region, mut rng) = (Region::new().unwrap(), Rng::new(1));
        let (mut held, mut peak, mut lent) = (Vec::<(AlignedBuf, u8)>::new(), 0, 0);
        for mark in (0..=u8::MAX).cycle().take(500) {
            if let Some(mut buf) = region.lend((64 << 10) + rng.index(1 << 20)) {
                buf.resize(buf.capacity());
                buf.iter_mut().step_by(BUFFER_ALIGNMENT).for_each(|byte| *byte = mark);
                let end = buf.as_ptr_range().end.addr() - region.start.addr().get();
                held.push((buf, mark));
                peak = held.iter().map(|(buf, _)| buf.len()).sum::<usize>().max(peak);
                assert!(end < peak + peak / 4 + HUGE_PAGE_SIZE, "{end} of {peak}");
                lent += 1;
            }
            if held.len() > 8 {
                let (buf, mark) = held.swap_remove(rng.index(8));
                assert!(buf.as_ptr().addr().is_multiple_of(BUFFER_ALIGNMENT));
                assert!(buf.iter().step_by(BUFFER_ALIGNMENT).all(|byte| *byte == mark));
            }
        }
        assert!(lent > 490, "{lent}");
    }

    #[test]
    fn full_region_refuses_until_a_buffer_returns() {
        let region = Region::new().unwrap();
        assert!(region.lend(REGION_SIZE + 1).is_none() && region.lend(usize::MAX).is_none());
        let mut held: Vec<_> = std::iter::from_fn(|| region.lend(1 << 20)).collect();
        assert_eq!(held.len(), REGION_SIZE >> 20);
        // A buffer that outgrows its memory moves to the heap.
        held[3].extend_from_slice(b"kept");
        held[3].reserve(1 << 20);
        assert_eq!(&held[3][..], b"kept");
        let mut last = region.lend(1 << 20).unwrap();
        drop((held, region));
        last.resize(1 << 20);
        std::thread::spawn(move || drop(last)).join().unwrap();
    }
}
