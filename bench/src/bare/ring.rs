//! The ring and the memory of a bare loop.
//!
//! Invariant: memory that the kernel may access is never freed, so no error path can leave an operation in
//! flight that points to freed memory. One measurement leaks at most a few MiB.

use std::io;

use io_uring::{IoUring, squeue};

pub(super) const PAGE_SIZE: usize = 4096;

#[derive(Clone, Copy)]
#[repr(C, align(4096))]
struct Page([u8; PAGE_SIZE]);

/// Zeroed memory that is aligned for direct I/O and stays valid forever.
pub(super) fn leak_pages(size: usize) -> &'static mut [u8] {
    let pages = vec![Page([0; PAGE_SIZE]); size.div_ceil(PAGE_SIZE)].leak();
    // SAFETY: the pages are initialized bytes without padding, and this is the only reference to them.
    unsafe { std::slice::from_raw_parts_mut(pages.as_mut_ptr().cast(), size_of_val(pages)) }
}

/// A ring for the calling thread, with the kernel's cheapest mode of completion.
pub(super) fn open(entries: u32) -> io::Result<IoUring> {
    let mut builder = IoUring::builder();
    builder.setup_single_issuer().setup_defer_taskrun().setup_coop_taskrun().setup_taskrun_flag();
    builder.setup_submit_all().build(entries).map_err(|error| {
        let advice = "`annulus doctor` checks whether this host allows it";
        io::Error::new(error.kind(), format!("cannot set up io_uring: {error}; {advice}"))
    })
}

/// Registers memory from [`leak_pages`] as the ring's only buffer, and returns its address.
pub(super) fn register(ring: &IoUring, memory: &'static mut [u8]) -> io::Result<*mut u8> {
    let region = libc::iovec { iov_len: memory.len(), iov_base: memory.as_mut_ptr().cast() };
    // SAFETY: the region is never freed, and its only reference ends here.
    unsafe { ring.submitter().register_buffers(&[region]) }.map_err(|error| {
        io::Error::other(format!("cannot register a buffer: {error}; raise `ulimit -l`"))
    })?;
    Ok(region.iov_base.cast())
}

/// Checks that the host allows the ring of the echo, and a buffer for this many reads.
pub(super) fn probe(depth: usize) -> io::Result<()> {
    register(&open(1024)?, leak_pages(depth * PAGE_SIZE)).map(drop)
}

/// Queues an operation.
///
/// # Safety
/// The entry points only to memory from [`leak_pages`] that no Rust reference covers.
pub(super) unsafe fn push(ring: &mut IoUring, entry: &squeue::Entry) -> io::Result<()> {
    // SAFETY: guaranteed by the caller.
    while unsafe { ring.submission().push(entry) }.is_err() {
        ring.submit()?;
    }
    Ok(())
}

/// Submits the queued operations and waits for a completion, or for a signal.
pub(super) fn wait(ring: &IoUring) -> io::Result<()> {
    match ring.submit_and_wait(1) {
        Err(error) if error.kind() != io::ErrorKind::Interrupted => Err(error),
        _ => Ok(()),
    }
}

/// The number of bytes in the result of a completion.
pub(super) fn size_of_result(result: i32) -> io::Result<u32> {
    u32::try_from(result).map_err(|_| io::Error::from_raw_os_error(-result))
}
