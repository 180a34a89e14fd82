//! Memory for direct I/O: a growable byte buffer whose start is aligned.
//!
//! Invariant: `len <= capacity`, and the first `len` bytes are initialised. The module uses
//! `unsafe` because `Vec` does not guarantee an alignment.
//!
//! Small buffers come from a per-thread pool: a 4 KiB block read takes 2 to 3 us of CPU, of which a
//! page-aligned allocation by the system's allocator was 0.8 us (20,000 live blocks replaced at
//! random); with the pool it takes 12 ns.
//!
//! Large buffers are allocated with one extra page and aligned here. glibc serves an aligned request
//! from a free chunk that is a page larger than the request, so it cannot reuse a freed buffer for
//! the next one of the same size. With 189 MiB of cached large values, that left 140 MiB of resident
//! memory unused.

use std::alloc::{self, Layout};
use std::cell::RefCell;
use std::fmt;
use std::num::NonZero;
use std::ops::{Deref, DerefMut};
use std::panic::RefUnwindSafe;
use std::ptr::NonNull;
use std::sync::Arc;

/// Alignment of every buffer's start, in bytes: a page, enough for any device.
pub const BUFFER_ALIGNMENT: usize = 4096;

/// A byte buffer whose memory starts on a page.
pub struct AlignedBuf {
    memory: NonNull<u8>,
    capacity: usize,
    len: usize,
    origin: Origin,
}

/// Where the memory of a buffer comes from.
enum Origin {
    /// The pool or the allocator. `padding` is the distance from the start of the allocation to the buffer's memory,
    /// and zero for a pooled size.
    Heap {
        padding: usize,
    },
    Lent(Arc<dyn Lender>),
}

/// An owner of memory that lends it to buffers.
#[doc(hidden)]
pub trait Lender: Send + Sync + RefUnwindSafe {
    /// Takes back the memory of a buffer that was dropped.
    ///
    /// # Safety
    /// `memory` was lent by `self`, and is no longer used.
    unsafe fn take_back(&self, memory: NonNull<u8>);
}

// SAFETY: the buffer owns its memory and has no interior mutability, like `Vec<u8>`.
unsafe impl Send for AlignedBuf {}
// SAFETY: as above.
unsafe impl Sync for AlignedBuf {}

impl AlignedBuf {
    /// An empty buffer that can hold `capacity` bytes without reallocation.
    ///
    /// # Panics
    /// If the capacity does not fit the address space, like `Vec`.
    #[must_use]
    pub fn with_capacity(capacity: usize) -> AlignedBuf {
        let rounded = capacity.checked_next_multiple_of(BUFFER_ALIGNMENT);
        let capacity = rounded.expect("capacity fits the address space");
        if capacity <= POOLED_SIZE_MAX {
            let origin = Origin::Heap { padding: 0 };
            return AlignedBuf { memory: allocate_small(capacity), capacity, len: 0, origin };
        }
        let start = allocate(large_layout(capacity));
        let padding = start.addr().get().wrapping_neg() % BUFFER_ALIGNMENT;
        // SAFETY: the padding is less than the extra page of the allocation.
        let memory = unsafe { start.add(padding) };
        AlignedBuf { memory, capacity, len: 0, origin: Origin::Heap { padding } }
    }

    /// An empty buffer in memory that returns to `lender`.
    ///
    /// # Safety
    /// `memory` starts on a page. Its `capacity` bytes are writable, and nothing else uses them until they are taken
    /// back.
    #[doc(hidden)]
    #[must_use]
    pub unsafe fn lent(
        memory: NonNull<u8>,
        capacity: usize,
        lender: Arc<dyn Lender>,
    ) -> AlignedBuf {
        AlignedBuf { memory, capacity, len: 0, origin: Origin::Lent(lender) }
    }

    /// A buffer of `len` zero bytes.
    #[must_use]
    pub fn zeroed(len: usize) -> AlignedBuf {
        let mut buf = AlignedBuf::with_capacity(len);
        buf.resize(len);
        buf
    }

    /// Bytes it can hold without reallocation.
    #[inline]
    #[must_use]
    pub fn capacity(&self) -> usize {
        self.capacity
    }

    /// Removes the content, keeps the memory.
    #[inline]
    pub fn clear(&mut self) {
        self.len = 0;
    }

    /// Keeps the first `len` bytes.
    #[inline]
    pub fn truncate(&mut self, len: usize) {
        self.len = self.len.min(len);
    }

    /// Extends with zeros or truncates to `len` bytes.
    #[inline]
    pub fn resize(&mut self, len: usize) {
        if len > self.len {
            self.reserve(len - self.len);
            // SAFETY: `reserve` made room for `len` bytes; the range lies inside the allocation.
            unsafe { self.memory.as_ptr().add(self.len).write_bytes(0, len - self.len) };
        }
        self.len = len;
    }

    /// Reserves space for `additional` more bytes; may move the content.
    #[inline]
    pub fn reserve(&mut self, additional: usize) {
        let needed = self.len.checked_add(additional).expect("a buffer fits the address space");
        if needed > self.capacity {
            let mut grown = AlignedBuf::with_capacity(needed.max(self.capacity * 2));
            grown.extend_from_slice(self);
            *self = grown;
        }
    }

    /// Appends bytes.
    #[inline]
    pub fn extend_from_slice(&mut self, bytes: &[u8]) {
        if bytes.len() > self.capacity - self.len {
            self.reserve(bytes.len());
        }
        // SAFETY: there is room for `bytes`, and a borrowed slice cannot overlap memory we own.
        unsafe {
            self.memory
                .as_ptr()
                .add(self.len)
                .copy_from_nonoverlapping(bytes.as_ptr(), bytes.len());
        }
        self.len += bytes.len();
    }

    /// Appends zeros until the length is a multiple of `alignment`.
    #[inline]
    pub fn pad_to(&mut self, alignment: usize) {
        self.resize(self.len.next_multiple_of(alignment));
    }

    /// Pointer to the memory, for the driver to pass to the kernel.
    #[doc(hidden)]
    #[inline]
    pub fn as_mut_ptr(&mut self) -> *mut u8 {
        self.memory.as_ptr()
    }

    /// Marks the first `len` bytes as initialised, after the kernel has filled them.
    ///
    /// # Safety
    /// `len <= capacity`, and the first `len` bytes have been written.
    #[doc(hidden)]
    #[inline]
    pub unsafe fn set_len(&mut self, len: usize) {
        debug_assert!(len <= self.capacity);
        self.len = len;
    }
}

fn layout(capacity: usize) -> Layout {
    Layout::from_size_align(capacity, BUFFER_ALIGNMENT).expect("capacity fits the address space")
}

/// The unaligned allocation that contains a large buffer.
fn large_layout(capacity: usize) -> Layout {
    let size = capacity.saturating_add(BUFFER_ALIGNMENT);
    Layout::array::<u8>(size).expect("capacity fits the address space")
}

/// Largest pooled buffer, in pages.
const POOLED_PAGES_MAX: usize = 8;
const POOLED_SIZE_MAX: usize = POOLED_PAGES_MAX * BUFFER_ALIGNMENT;
/// Most bytes that a thread's pool keeps.
const POOL_SIZE: usize = 4 << 20;

/// Free buffers, by size in pages minus one.
struct Pool {
    free: [Vec<NonNull<u8>>; POOLED_PAGES_MAX],
    bytes: usize,
}

thread_local! {
    static POOL: RefCell<Pool> = const {
        RefCell::new(Pool { free: [const { Vec::new() }; POOLED_PAGES_MAX], bytes: 0 })
    };
}

impl Pool {
    fn take(&mut self, capacity: usize) -> Option<NonNull<u8>> {
        let memory = self.free[capacity / BUFFER_ALIGNMENT - 1].pop()?;
        self.bytes -= capacity;
        Some(memory)
    }

    /// Keeps the memory if the pool has space for it.
    fn keep(&mut self, memory: NonNull<u8>, capacity: usize) -> bool {
        if self.bytes + capacity > POOL_SIZE {
            return false;
        }
        self.free[capacity / BUFFER_ALIGNMENT - 1].push(memory);
        self.bytes += capacity;
        true
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        for (index, list) in self.free.iter_mut().enumerate() {
            for memory in list.drain(..) {
                // SAFETY: allocated in `allocate_small` with this capacity, kept by one pool, freed once.
                unsafe { alloc::dealloc(memory.as_ptr(), layout((index + 1) * BUFFER_ALIGNMENT)) };
            }
        }
    }
}

fn allocate(layout: Layout) -> NonNull<u8> {
    assert!(layout.size() > 0, "an empty buffer has no allocation");
    // SAFETY: the layout has a size above zero.
    let memory = unsafe { alloc::alloc(layout) };
    NonNull::new(memory).unwrap_or_else(|| alloc::handle_alloc_error(layout))
}

fn allocate_small(capacity: usize) -> NonNull<u8> {
    if capacity == 0 {
        // Aligned as well: the type guarantees it for empty buffers too.
        return NonNull::without_provenance(NonZero::new(BUFFER_ALIGNMENT).expect("not zero"));
    }
    // At thread exit the pool may already be destroyed; treat it as empty.
    let pooled = POOL.try_with(|pool| pool.borrow_mut().take(capacity)).ok().flatten();
    pooled.unwrap_or_else(|| allocate(layout(capacity)))
}

impl Drop for AlignedBuf {
    fn drop(&mut self) {
        let padding = match &self.origin {
            Origin::Heap { padding } => *padding,
            // SAFETY: this lender has lent the memory, and the buffer ends here.
            Origin::Lent(lender) => return unsafe { lender.take_back(self.memory) },
        };
        if self.capacity == 0 {
            return;
        }
        if self.capacity > POOLED_SIZE_MAX {
            let layout = large_layout(self.capacity);
            // SAFETY: `with_capacity` allocated it `padding` bytes earlier with this layout; freed once.
            return unsafe { alloc::dealloc(self.memory.as_ptr().sub(padding), layout) };
        }
        let keep = |pool: &RefCell<Pool>| pool.borrow_mut().keep(self.memory, self.capacity);
        if !POOL.try_with(keep).unwrap_or(false) {
            // SAFETY: allocated in `allocate_small` with the same layout, freed once.
            unsafe { alloc::dealloc(self.memory.as_ptr(), layout(self.capacity)) };
        }
    }
}

impl Deref for AlignedBuf {
    type Target = [u8];
    #[inline]
    fn deref(&self) -> &[u8] {
        // SAFETY: the first `len` bytes are initialised and owned by us.
        unsafe { std::slice::from_raw_parts(self.memory.as_ptr(), self.len) }
    }
}

impl DerefMut for AlignedBuf {
    #[inline]
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: as in `deref`, and we are borrowed mutably.
        unsafe { std::slice::from_raw_parts_mut(self.memory.as_ptr(), self.len) }
    }
}

impl Clone for AlignedBuf {
    fn clone(&self) -> AlignedBuf {
        let mut copy = AlignedBuf::with_capacity(self.len);
        copy.extend_from_slice(self);
        copy
    }
}

impl fmt::Debug for AlignedBuf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "AlignedBuf({} of {} bytes)", self.len, self.capacity)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn buffer_behaves_like_a_vector(parts in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..3000), 0..20)) {
            let (mut buf, mut twin) = (AlignedBuf::with_capacity(0), Vec::new());
            for part in &parts {
                buf.extend_from_slice(part);
                twin.extend_from_slice(part);
                buf.pad_to(512);
                twin.resize(twin.len().next_multiple_of(512), 0);
                prop_assert_eq!(&buf[..], &twin[..]);
                prop_assert_eq!(buf.as_ptr() as usize % BUFFER_ALIGNMENT, 0);
            }
        }
    }

    /// Regression test. The property test above found it in one run of twelve, because it rarely
    /// draws an empty first part: a buffer without memory started at address 1.
    #[test]
    fn empty_buffer_is_aligned() {
        let mut buf = AlignedBuf::with_capacity(0);
        assert_eq!(buf.as_ptr() as usize % BUFFER_ALIGNMENT, 0);
        buf.extend_from_slice(&[]);
        buf.pad_to(512);
        assert_eq!((buf.len(), buf.as_ptr() as usize % BUFFER_ALIGNMENT), (0, 0));
    }

    #[test]
    fn large_buffers_are_aligned_and_do_not_overlap() {
        let filled = |salt: u8| {
            let len = POOLED_SIZE_MAX + usize::from(salt) * BUFFER_ALIGNMENT;
            let mut buf = AlignedBuf::with_capacity(len);
            buf.extend_from_slice(&vec![salt; len]);
            (buf, salt)
        };
        for (buf, salt) in (0..100).map(filled).collect::<Vec<_>>() {
            assert_eq!(buf.as_ptr() as usize % BUFFER_ALIGNMENT, 0);
            assert!(buf.iter().all(|&byte| byte == salt));
        }
    }

    #[test]
    fn live_buffers_never_share_pooled_memory() {
        let filled = |len: usize, salt: u8| {
            let mut buf = AlignedBuf::with_capacity(0);
            buf.extend_from_slice(&vec![salt; len]);
            buf
        };
        let mut live: Vec<(AlignedBuf, u8)> = Vec::new();
        for round in 0..4000usize {
            let salt = u8::try_from(round % 256).unwrap();
            live.push((filled(round * 97 % 40_000 + 1, salt), salt));
            if live.len() > 50 {
                let (buf, salt) = live.swap_remove(round * 31 % 50);
                assert!(buf.iter().all(|&byte| byte == salt));
            }
        }
        assert!(live.iter().all(|(buf, salt)| buf.iter().all(|byte| byte == salt)));
        assert!(POOL.with_borrow(|pool| pool.bytes) <= POOL_SIZE);
    }

    /// The message shows that no overflow check of a debug build caught it.
    #[test]
    #[should_panic(expected = "capacity fits the address space")]
    fn size_that_wraps_around_is_refused() {
        let _ = AlignedBuf::zeroed(usize::MAX);
    }

    #[test]
    fn zeroed_buffer_is_zero_after_memory_reuse() {
        let mut used = AlignedBuf::with_capacity(4096);
        used.extend_from_slice(&[7; 4096]);
        drop(used);
        assert!(AlignedBuf::zeroed(4096).iter().all(|&byte| byte == 0));
    }
}
