//! Safe wrappers of the few system calls that the standard library does not have.
//!
//! Invariant: each wrapper passes the kernel only memory that it owns, of the size that the call
//! is documented to fill, and closes what it opened.

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use annulus_engine::kernel::OPERATIONS_MAX;

/// Flags of `io_uring_setup`, from the kernel's `include/uapi/linux/io_uring.h`.
pub(crate) const SETUP_SUBMIT_ALL: u32 = 1 << 7;
pub(crate) const SETUP_COOP_TASKRUN: u32 = 1 << 8;
pub(crate) const SETUP_TASKRUN_FLAG: u32 = 1 << 9;
pub(crate) const SETUP_SINGLE_ISSUER: u32 = 1 << 12;
pub(crate) const SETUP_DEFER_TASKRUN: u32 = 1 << 13;

/// `struct io_uring_params`: 120 bytes, of which only the flags are set here.
#[repr(C)]
struct RingParams {
    sizes: [u32; 2],
    flags: u32,
    rest: [u32; 27],
}

const _: () = assert!(size_of::<RingParams>() == 120);

/// `IORING_REGISTER_PROBE`, and the flag of an operation that is supported; the same header.
const REGISTER_PROBE: u32 = 8;
const OPERATION_SUPPORTED: u16 = 1;

/// `struct io_uring_probe_op`.
#[derive(Clone, Copy)]
#[repr(C)]
struct ProbedOperation {
    number: u8,
    reserved: u8,
    flags: u16,
    reserved_too: u32,
}

/// `struct io_uring_probe` with room for all operations.
#[repr(C)]
struct RingProbe {
    last: u8,
    count: u8,
    reserved: [u16; 7],
    operations: [ProbedOperation; OPERATIONS_MAX],
}

const _: () = assert!(size_of::<RingProbe>() == 16 + 8 * OPERATIONS_MAX);

/// Operations that a ring supports, by number.
fn probe_operations(ring: &OwnedFd) -> io::Result<[bool; OPERATIONS_MAX]> {
    let none = ProbedOperation { number: 0, reserved: 0, flags: 0, reserved_too: 0 };
    let mut probe =
        RingProbe { last: 0, count: 0, reserved: [0; 7], operations: [none; OPERATIONS_MAX] };
    // SAFETY: the kernel fills at most as many operations as the count that is passed, in memory
    // that lives until it returns.
    let result = unsafe {
        let (register, ring) = (libc::SYS_io_uring_register, ring.as_raw_fd());
        libc::syscall(register, ring, REGISTER_PROBE, &raw mut probe, OPERATIONS_MAX)
    };
    match result {
        0 => Ok(probe.operations.map(|operation| operation.flags & OPERATION_SUPPORTED != 0)),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Sets up an io_uring with these flags, enters it, probes its operations, and closes it again.
pub(crate) fn try_ring(entries: u32, flags: u32) -> io::Result<[bool; OPERATIONS_MAX]> {
    let mut params = RingParams { sizes: [0; 2], flags, rest: [0; 27] };
    // SAFETY: the kernel reads and fills the 120 bytes of `params`, which live until it returns.
    let fd = unsafe { libc::syscall(libc::SYS_io_uring_setup, entries, &raw mut params) };
    let fd = i32::try_from(fd).map_err(io::Error::other)?;
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the call returned a new descriptor that has no other owner.
    let ring = unsafe { OwnedFd::from_raw_fd(fd) };
    // SAFETY: nothing is submitted or awaited, and no memory is passed.
    if unsafe { libc::syscall(libc::SYS_io_uring_enter, fd, 0, 0, 0, 0usize, 0usize) } < 0 {
        return Err(io::Error::last_os_error());
    }
    probe_operations(&ring)
}

/// The online cores in the affinity mask of the main thread, ascending.
pub(crate) fn online_cores() -> io::Result<Vec<usize>> {
    const BITS: usize = libc::c_ulong::BITS as usize;
    let mut mask: Vec<libc::c_ulong> = vec![0; 65_536 / BITS];
    // SAFETY: `mask` has the given number of writable bytes, and at least the size and alignment of a `cpu_set_t`.
    let result = unsafe {
        libc::sched_getaffinity(libc::getpid(), size_of_val(&*mask), mask.as_mut_ptr().cast())
    };
    if result != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok((0..mask.len() * BITS)
        .filter(|core| mask[core / BITS] & (1 << (core % BITS)) != 0)
        .collect())
}

/// The alignment that the file system reports for direct I/O on this file, in bytes.
pub(crate) fn direct_alignment(file: &File) -> Option<usize> {
    let mut filled = std::mem::MaybeUninit::<libc::statx>::zeroed();
    let (fd, mask) = (file.as_raw_fd(), libc::STATX_DIOALIGN);
    // SAFETY: an open descriptor and an empty path that ends with a zero byte; the kernel fills at most the one struct.
    let result =
        unsafe { libc::statx(fd, c"".as_ptr(), libc::AT_EMPTY_PATH, mask, filled.as_mut_ptr()) };
    // SAFETY: zeroed before the call.
    let filled = unsafe { filled.assume_init() };
    (result == 0 && filled.stx_mask & mask != 0).then_some(filled.stx_dio_offset_align as usize)
}

/// Free (for an ordinary user) and total bytes of the file system that holds the path.
pub(crate) fn space(path: &Path) -> io::Result<(u64, u64)> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    let mut filled = std::mem::MaybeUninit::<libc::statvfs>::zeroed();
    // SAFETY: `path` ends with a zero byte; the kernel fills at most the one struct.
    if unsafe { libc::statvfs(path.as_ptr(), filled.as_mut_ptr()) } != 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: zeroed before, and filled by the call.
    let filled = unsafe { filled.assume_init() };
    Ok((filled.f_bavail * filled.f_frsize, filled.f_blocks * filled.f_frsize))
}

/// State of the kernel's clock: whether it is synchronised, and its estimated maximum error, in
/// microseconds.
pub(crate) fn clock_state() -> io::Result<(bool, u64)> {
    let mut state = std::mem::MaybeUninit::<libc::timex>::zeroed();
    // SAFETY: `modes` is zero, so the call only fills the struct.
    let code = unsafe { libc::adjtimex(state.as_mut_ptr()) };
    if code < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: zeroed before, and filled by the call.
    let state = unsafe { state.assume_init() };
    let synced = code != libc::TIME_ERROR && state.status & libc::STA_UNSYNC == 0;
    Ok((synced, u64::try_from(state.maxerror).unwrap_or(0)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn system_calls_succeed() {
        let (free, total) = space(Path::new("/")).unwrap();
        assert!(free <= total && total > 0);
        assert!(space(Path::new("/no/such/place")).is_err());
        clock_state().unwrap();
        // Whether it is allowed depends on the host; an unknown flag never is.
        assert!(try_ring(8, 1 << 31).is_err());
    }
}
