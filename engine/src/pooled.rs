//! Small byte buffers that a thread reuses: decompressed blocks and copies of records.
//!
//! Invariant: a thread keeps at most [`POOL_SIZE`] bytes of free buffers. The capacity of a buffer
//! depends only on its length, so that memory accounting is the same with an empty and a full pool.
//! On the read path; `buffer.rs` has the aligned buffers that the device fills.

use std::cell::RefCell;
use std::ops::{Deref, DerefMut};

/// Longest buffer that is reused, in bytes.
pub(crate) const POOLED_SIZE_MAX: usize = 32 << 10;
/// Most bytes of free buffers in a thread's pool.
const POOL_SIZE: usize = 256 << 10;
const CLASS_COUNT: usize = SizeClass::of(POOLED_SIZE_MAX).index + 1;

/// Bytes whose memory returns to the thread's pool when they are dropped.
#[derive(Debug, Default)]
pub(crate) struct PooledBytes(Vec<u8>);

impl PooledBytes {
    /// `len` bytes of unspecified content, which the caller overwrites.
    #[inline]
    pub(crate) fn with_len(len: usize) -> PooledBytes {
        if len > POOLED_SIZE_MAX {
            return PooledBytes(vec![0; len]);
        }
        let mut bytes = take(len);
        bytes.resize(len, 0);
        PooledBytes(bytes)
    }

    /// The `len` bytes that `write` appends to an empty vector.
    #[inline]
    pub(crate) fn written(len: usize, write: impl FnOnce(&mut Vec<u8>)) -> PooledBytes {
        let mut bytes = take(len);
        bytes.clear();
        write(&mut bytes);
        debug_assert_eq!(bytes.len(), len);
        PooledBytes(bytes)
    }

    /// A copy of `bytes`.
    #[inline]
    pub(crate) fn copy_of(bytes: &[u8]) -> PooledBytes {
        PooledBytes::written(bytes.len(), |copy| copy.extend_from_slice(bytes))
    }

    /// The bytes as a vector, whose memory does not return to the pool.
    pub(crate) fn into_vec(mut self) -> Vec<u8> {
        std::mem::take(&mut self.0)
    }

    /// The capacity of a buffer of `len` bytes, at most [`POOLED_SIZE_MAX`].
    pub(crate) fn capacity_for(len: usize) -> usize {
        SizeClass::of(len).capacity
    }

    /// Bytes of memory that the buffer occupies.
    pub(crate) fn capacity(&self) -> usize {
        self.0.capacity()
    }
}

impl Clone for PooledBytes {
    fn clone(&self) -> PooledBytes {
        PooledBytes::copy_of(self)
    }
}

impl Deref for PooledBytes {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl DerefMut for PooledBytes {
    #[inline]
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.0
    }
}

impl Drop for PooledBytes {
    #[inline]
    fn drop(&mut self) {
        if (1..=POOLED_SIZE_MAX).contains(&self.0.capacity()) {
            let bytes = std::mem::take(&mut self.0);
            // At thread exit the pool may already be destroyed; the buffer is then freed.
            let _ = POOL.try_with(|pool| pool.borrow_mut().keep(bytes));
        }
    }
}

/// Capacities grow in steps of 64 bytes up to 2 KiB, and then in 16 steps per power of two.
struct SizeClass {
    index: usize,
    capacity: usize,
}

impl SizeClass {
    #[inline]
    const fn of(len: usize) -> SizeClass {
        let step_bits = (len.saturating_sub(1) | 1024).ilog2() as usize - 4;
        let steps = len.div_ceil(1 << step_bits);
        SizeClass { index: (step_bits - 6) * 16 + steps, capacity: steps << step_bits }
    }
}

struct Pool {
    free: [Vec<Vec<u8>>; CLASS_COUNT],
    bytes: usize,
}

thread_local! {
    static POOL: RefCell<Pool> = const {
        RefCell::new(Pool { free: [const { Vec::new() }; CLASS_COUNT], bytes: 0 })
    };
}

impl Pool {
    #[inline]
    fn take(&mut self, class: &SizeClass) -> Option<Vec<u8>> {
        let bytes = self.free[class.index].pop()?;
        self.bytes -= bytes.capacity();
        Some(bytes)
    }

    #[inline]
    fn keep(&mut self, bytes: Vec<u8>) {
        if self.bytes + bytes.capacity() > POOL_SIZE {
            // Otherwise sizes that are no longer used could occupy the pool forever.
            self.free.iter_mut().for_each(Vec::clear);
            self.bytes = 0;
        }
        self.bytes += bytes.capacity();
        self.free[SizeClass::of(bytes.capacity()).index].push(bytes);
    }
}

/// A vector with room for `len` bytes, and any content.
#[inline]
fn take(len: usize) -> Vec<u8> {
    if len > POOLED_SIZE_MAX {
        return Vec::with_capacity(len);
    }
    let class = SizeClass::of(len);
    let pooled = POOL.try_with(|pool| pool.borrow_mut().take(&class)).ok().flatten();
    pooled.unwrap_or_else(|| Vec::with_capacity(class.capacity))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::rng::Rng;

    #[test]
    fn size_classes_are_consecutive_and_waste_at_most_a_sixteenth() {
        for len in 1..=POOLED_SIZE_MAX {
            let (class, before) = (SizeClass::of(len), SizeClass::of(len - 1));
            assert!(class.capacity >= len && class.capacity - len < 64.max(len / 16 + 1), "{len}");
            assert_eq!(class.index, before.index + usize::from(len > before.capacity), "{len}");
        }
    }

    #[test]
    fn pooled_bytes_behave_like_vectors_and_the_pool_is_bounded() {
        let mut rng = Rng::new(1);
        let mut held: Vec<(PooledBytes, Vec<u8>)> = Vec::new();
        for round in 0..3_000usize {
            let len_max = if round % 3 == 0 { 40_000 } else { 300 };
            let expected = vec![round.to_le_bytes()[0]; rng.index(len_max)];
            let mut bytes = PooledBytes::with_len(expected.len());
            bytes.copy_from_slice(&expected);
            held.push((bytes.clone(), expected));
            if held.len() > 40 {
                let (bytes, expected) = held.swap_remove(rng.index(40));
                assert_eq!(*bytes, *expected);
            }
            POOL.with_borrow(|pool| {
                let bytes: usize = pool.free.iter().flatten().map(Vec::capacity).sum();
                assert!(bytes == pool.bytes && bytes <= POOL_SIZE);
            });
        }
    }
}
