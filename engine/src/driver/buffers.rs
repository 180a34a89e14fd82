//! Receive buffers provided to the kernel: it picks one when bytes arrive, so that idle connections
//! hold none.
//!
//! Invariant: each buffer is owned either by the kernel (in the ring of entries) or by us (`held`),
//! and only held buffers are read. A buffer becomes ours only when the ring collects the completion
//! that names it (`ledger.rs`). Buffers are returned with [`BufferRing::publish`], once per loop
//! iteration. On the read path: before the frame decoder.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::atomic::{AtomicU16, Ordering};

use io_uring::types::BufRingEntry;

use super::ledger::Held;
use super::mapping::Mapping;
use super::uring::{Ring, WeakRing};
use crate::error::{Error, Result};

/// A group of equal buffers for the receives of one ring.
///
/// When it is dropped, no receive with its group may be in flight: an owner that is dropped earlier
/// passes it to [`Ring::retain`].
pub struct BufferRing {
    ring: WeakRing,
    group: u16,
    count: u16,
    size: usize,
    tail: u16,
    held: Held,
    entries: Mapping,
    buffers: Mapping,
}

impl BufferRing {
    /// Provides `count` (a power of two up to 32,768) buffers of `size` bytes to the kernel.
    ///
    /// # Errors
    /// `Io` when memory cannot be allocated or the kernel refuses.
    pub fn new(ring: &Ring, count: u16, size: u32) -> Result<BufferRing> {
        assert!(count.is_power_of_two() && count <= 1 << 15, "the kernel's rule");
        let refused = |source| Error::io("provide receive buffers", "io_uring", source);
        let size_usize = size as usize;
        let entries_len = usize::from(count) * size_of::<BufRingEntry>();
        let entries = Mapping::new(entries_len).map_err(refused)?;
        let buffers = Mapping::new(size_usize.saturating_mul(count.into())).map_err(refused)?;
        let held: Held = (0..count).map(|_| Cell::new(true)).collect();
        let address = entries.memory.as_ptr() as u64;
        // SAFETY: both mappings live in `Self`, whose `drop` unregisters before they go.
        let group =
            unsafe { ring.register_buffers(address, count, Rc::clone(&held)) }.map_err(refused)?;
        let mut this = BufferRing {
            ring: ring.downgrade(),
            group,
            count,
            size: size_usize,
            tail: 0,
            held,
            entries,
            buffers,
        };
        for id in 0..count {
            this.recycle(id);
        }
        this.publish();
        Ok(this)
    }

    /// The group's number, for receive entries.
    #[must_use]
    pub fn group(&self) -> u16 {
        self.group
    }

    /// The first `len` bytes of a buffer named by a completion; it is ours until recycled.
    ///
    /// # Panics
    /// As [`BufferRing::filled`].
    pub fn claim(&mut self, id: u16, len: usize) -> &mut [u8] {
        // SAFETY: as in `filled`, and `self` is borrowed mutably.
        unsafe { std::slice::from_raw_parts_mut(self.held_start(id, len), len) }
    }

    /// Reads the first `len` bytes of a buffer that a completion has named and that has not been
    /// recycled since.
    ///
    /// # Panics
    /// For any other buffer, because the kernel may write to it, and if `len` exceeds its size.
    #[must_use]
    pub fn filled(&self, id: u16, len: usize) -> &[u8] {
        // SAFETY: inside the mapping, which is zeroed and so initialised. The kernel does not write
        // to a held buffer, and only `recycle` gives it back, which ends this borrow.
        unsafe { std::slice::from_raw_parts(self.held_start(id, len), len) }
    }

    /// The start of a buffer, after a check that it is held and contains `len` bytes.
    #[inline]
    fn held_start(&self, id: u16, len: usize) -> *mut u8 {
        assert!(id < self.count && len <= self.size, "the kernel names buffers of this group");
        assert!(self.held[usize::from(id)].get(), "the kernel owns receive buffer {id}");
        self.buffers.memory.as_ptr().wrapping_add(usize::from(id) * self.size)
    }

    /// Returns a held buffer, visible to the kernel after [`BufferRing::publish`].
    pub fn recycle(&mut self, id: u16) {
        let was_held = self.held[usize::from(id)].replace(false);
        assert!(was_held, "only a held buffer goes back, else two receives would share it");
        let slot = usize::from(self.tail & (self.count - 1));
        // SAFETY: `slot < count` entries lie in the mapping, and the kernel does not read an
        // entry at or after the published tail. The address is inside the buffers' mapping.
        unsafe {
            let entry = &mut *self.entries.memory.as_ptr().cast::<BufRingEntry>().add(slot);
            let buffer = self.buffers.memory.as_ptr().add(usize::from(id) * self.size);
            entry.set_addr(buffer as u64);
            entry.set_len(u32::try_from(self.size).expect("made from a u32"));
            entry.set_bid(id);
        }
        self.tail = self.tail.wrapping_add(1);
    }

    /// Makes all recycled buffers visible to the kernel.
    pub fn publish(&mut self) {
        // SAFETY: the tail lies in the first entry's reserved field, is aligned, and is shared
        // with the kernel, so it is written atomically.
        unsafe {
            let base = self.entries.memory.as_ptr().cast::<BufRingEntry>();
            let tail = BufRingEntry::tail(base).cast::<AtomicU16>();
            (*tail).store(self.tail, Ordering::Release);
        }
    }
}

impl Drop for BufferRing {
    fn drop(&mut self) {
        if let Some(ring) = self.ring.upgrade() {
            // Fails only if never registered; closing the ring unregisters too.
            let _ = ring.unregister_buffers(self.group);
        }
    }
}
