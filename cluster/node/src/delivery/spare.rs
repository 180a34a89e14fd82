//! Buffers that wait for their next use, so that a request in the steady state allocates none.
//!
//! Invariant: the kept buffers take at most `BYTES_MAX` bytes. Large ones are freed, because allocating them costs little
//! compared with filling them.

/// Greatest capacity of a buffer that is kept, in bytes.
const CAPACITY_MAX: usize = 4 << 10;
/// Memory of a kept buffer besides its capacity, in bytes.
const OVERHEAD: usize = 64;

/// Unused buffers, with their capacities. The last one was used most recently, so it is probably cached.
#[derive(Debug)]
pub(crate) struct SpareBuffers<T, const BYTES_MAX: usize> {
    buffers: Vec<(T, usize)>,
    bytes: usize,
}

impl<T, const BYTES_MAX: usize> Default for SpareBuffers<T, BYTES_MAX> {
    fn default() -> Self {
        SpareBuffers { buffers: Vec::new(), bytes: 0 }
    }
}

impl<T, const BYTES_MAX: usize> SpareBuffers<T, BYTES_MAX> {
    #[inline]
    pub(crate) fn pop(&mut self) -> Option<T> {
        let (buffer, capacity) = self.buffers.pop()?;
        self.bytes -= capacity + OVERHEAD;
        Some(buffer)
    }

    /// Keeps or frees a buffer.
    #[inline]
    pub(crate) fn push(&mut self, buffer: T, capacity: usize) {
        if (1..=CAPACITY_MAX).contains(&capacity) && self.bytes + capacity + OVERHEAD <= BYTES_MAX {
            self.bytes += capacity + OVERHEAD;
            self.buffers.push((buffer, capacity));
        }
    }
}

impl<const BYTES_MAX: usize> SpareBuffers<Vec<u8>, BYTES_MAX> {
    /// An empty buffer.
    #[inline]
    pub(crate) fn take(&mut self) -> Vec<u8> {
        self.pop().unwrap_or_default()
    }

    #[inline]
    pub(crate) fn recycle(&mut self, mut buffer: Vec<u8>) {
        buffer.clear();
        let capacity = buffer.capacity();
        self.push(buffer, capacity);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spare_buffers_are_empty_small_and_bounded() {
        let mut spare = SpareBuffers::<Vec<u8>, 10_000>::default();
        for size in [CAPACITY_MAX + 1, 0, 4000, 3000, 3000, 100] {
            spare.recycle(vec![1; size]);
        }
        let taken = [(); 4].map(|()| spare.take()).map(|it| (it.len(), it.capacity()));
        assert_eq!(taken, [(0, 100), (0, 3000), (0, 4000), (0, 0)]);
        assert_eq!(spare.bytes, 0);
    }
}
