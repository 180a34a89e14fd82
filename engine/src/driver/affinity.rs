//! The cores on which a thread may run. Without io_uring, there is no glommio executor that pins a shard.
//!
//! The crate `core_affinity` can only restrict a thread to one core. An I/O thread inherits the single core of the
//! shard that starts it, and must get the whole set back.

use std::io;

/// A set of cores.
#[derive(Clone, Copy)]
pub(super) struct Affinity(libc::cpu_set_t);

impl Affinity {
    /// The cores of the calling thread.
    pub(super) fn current() -> io::Result<Affinity> {
        let mut cores = Affinity::empty();
        // SAFETY: the set is writable and has the given size.
        check(unsafe {
            libc::sched_getaffinity(0, size_of::<libc::cpu_set_t>(), &raw mut cores.0)
        })?;
        Ok(cores)
    }

    /// Only this core.
    pub(super) fn of(core: usize) -> io::Result<Affinity> {
        if core >= 8 * size_of::<libc::cpu_set_t>() {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let mut cores = Affinity::empty();
        // SAFETY: the core is within the set.
        unsafe { libc::CPU_SET(core, &mut cores.0) };
        Ok(cores)
    }

    /// Restricts the calling thread to these cores.
    pub(super) fn apply(&self) -> io::Result<()> {
        // SAFETY: the set is readable and has the given size.
        check(unsafe {
            libc::sched_setaffinity(0, size_of::<libc::cpu_set_t>(), &raw const self.0)
        })
    }

    fn empty() -> Affinity {
        // SAFETY: the set is an array of integers.
        Affinity(unsafe { std::mem::zeroed() })
    }
}

fn check(returned: i32) -> io::Result<()> {
    if returned == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
