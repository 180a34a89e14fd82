//! A submission entry and a completion, in the layout of the kernel's `include/uapi/linux/io_uring.h`.
//!
//! Invariant: the memory that an [`Entry`] points to is valid for as long as the entry exists.

use std::io;
use std::os::fd::RawFd;
use std::ptr;

use io_uring::squeue;

use crate::driver::uring::Completion;

/// `IORING_ACCEPT_MULTISHOT` and `IORING_RECV_MULTISHOT`, in [`Entry::options`].
pub(super) const ACCEPT_MULTISHOT: u16 = 1 << 0;
pub(super) const RECEIVE_MULTISHOT: u16 = 1 << 1;
/// `IORING_FSYNC_DATASYNC`, in [`Entry::flags`].
pub(super) const SYNC_DATA_ONLY: i32 = 1 << 0;
/// `IORING_ASYNC_CANCEL_ANY`, in [`Entry::flags`].
const CANCEL_ANY: i32 = 1 << 2;
/// `IORING_CQE_F_BUFFER`, `IORING_CQE_F_MORE` and `IORING_CQE_BUFFER_SHIFT`, in the flags of a completion.
pub(super) const HAS_BUFFER: u32 = 1 << 0;
pub(super) const HAS_MORE: u32 = 1 << 1;
pub(super) const BUFFER_SHIFT: u32 = 16;

/// `struct io_uring_sqe`. The meaning of most fields depends on the operation.
#[derive(Debug)]
#[repr(C)]
pub(super) struct Entry {
    pub(super) opcode: u8,
    /// Ordering and selection of buffers. Annulus orders no entries, and all its receives select a buffer.
    entry_flags: u8,
    /// `ioprio`.
    pub(super) options: u16,
    pub(super) fd: RawFd,
    pub(super) offset: u64,
    pub(super) address: u64,
    pub(super) len: u32,
    /// The flags of the corresponding system call.
    pub(super) flags: i32,
    /// `user_data`.
    pub(super) tag: u64,
    pub(super) buffer_group: u16,
    _unused: [u8; 22],
}

const _: () = assert!(size_of::<Entry>() == 64 && size_of::<squeue::Entry>() == 64);

impl Entry {
    /// # Safety
    /// What the entry points to stays valid until the result is dropped.
    pub(super) unsafe fn new(entry: squeue::Entry) -> Entry {
        // SAFETY: `squeue::Entry` is the kernel's struct in C layout, zeroed before it is filled, and all fields here
        // accept any bits.
        unsafe { std::mem::transmute::<squeue::Entry, Entry>(entry) }
    }

    /// The relative time of a timeout entry.
    pub(super) fn timeout_nanos(&self) -> u64 {
        // SAFETY: a timeout points to a `__kernel_timespec`, which is two 64-bit numbers.
        let [seconds, nanos] = unsafe { pointer::<[u64; 2]>(self.address).read() };
        seconds.saturating_mul(1_000_000_000).saturating_add(nanos)
    }

    /// The tag that a cancel entry refers to. `None` cancels all operations.
    pub(super) fn cancelled_tag(&self) -> Option<u64> {
        (self.flags & CANCEL_ANY == 0).then_some(self.address)
    }
}

/// The group from which an entry selects its buffers, if it does.
#[inline]
pub(in crate::driver) fn selected_group(entry: &squeue::Entry) -> Option<u16> {
    // SAFETY: only two numbers are read, and no pointer of the entry is followed.
    let entry = unsafe { Entry::new(entry.clone()) };
    (entry.entry_flags & squeue::Flags::BUFFER_SELECT.bits() != 0).then_some(entry.buffer_group)
}

/// The pointer in a field of an entry.
pub(super) fn pointer<T>(field: u64) -> *mut T {
    ptr::with_exposed_provenance_mut(usize::try_from(field).expect("it was made from a pointer"))
}

/// The last completion of an entry.
pub(super) fn completion(tag: u64, result: i32) -> Completion {
    Completion { user_data: tag, result, flags: 0 }
}

/// The return value of the latest system call as the result of a completion: the value, or the negated errno.
pub(super) fn result_of(returned: impl TryInto<i32>) -> i32 {
    match returned.try_into() {
        Ok(-1) => -io::Error::last_os_error().raw_os_error().unwrap_or(libc::EIO),
        Ok(value) => value,
        Err(_) => unreachable!("Linux transfers less than 2 GiB in one call"),
    }
}

#[cfg(test)]
mod tests {
    use io_uring::{cqueue, opcode, types};

    use super::*;

    fn decode(entry: squeue::Entry) -> Entry {
        // SAFETY: the tests follow no pointer, except to a time that outlives its entry.
        unsafe { Entry::new(entry) }
    }

    #[test]
    fn fields_and_constants_match_the_library() {
        let write = opcode::Write::new(types::Fd(3), pointer(4), 5).offset(6).rw_flags(7);
        let it = decode(write.build().user_data(8));
        assert_eq!((it.fd, it.address, it.len, it.offset, it.flags, it.tag), (3, 4, 5, 6, 7, 8));
        let receive = decode(opcode::RecvMulti::new(types::Fd(3), 9).build());
        assert_eq!((receive.options, receive.buffer_group), (RECEIVE_MULTISHOT, 9));
        assert_eq!(
            decode(opcode::AcceptMulti::new(types::Fd(3)).build()).options,
            ACCEPT_MULTISHOT
        );
        let sync = opcode::Fsync::new(types::Fd(3)).flags(types::FsyncFlags::DATASYNC);
        assert_eq!(decode(sync.build()).flags, SYNC_DATA_ONLY);
        assert_eq!(decode(opcode::AsyncCancel::new(5).build()).cancelled_tag(), Some(5));
        let all = opcode::AsyncCancel2::new(types::CancelBuilder::any());
        assert_eq!(decode(all.build()).cancelled_tag(), None);
        let time = types::Timespec::new().sec(2).nsec(3);
        let timeout = decode(opcode::Timeout::new(&raw const time).build());
        assert_eq!(timeout.timeout_nanos(), 2_000_000_003);
        assert!(cqueue::more(HAS_MORE));
        assert_eq!(cqueue::buffer_select(HAS_BUFFER | 7 << BUFFER_SHIFT), Some(7));
    }
}
