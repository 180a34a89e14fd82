//! The process's limit of file descriptors, and how often it was reached.
//!
//! Invariant: the limit is raised once, before threads start; the count only grows. Descriptors belong
//! to the process, and so does this state: one shard may lack those that another's connections use.

use std::sync::atomic::{AtomicU64, Ordering};
use std::{fs, io};

static SHORTAGES: AtomicU64 = AtomicU64::new(0);

/// Counts a lack of descriptors, if the error reports one.
pub fn note_shortage(errno: i32) -> bool {
    let is_short = errno == libc::EMFILE || errno == libc::ENFILE;
    if is_short {
        SHORTAGES.fetch_add(1, Ordering::Relaxed);
    }
    is_short
}

/// How often descriptors were lacking so far.
#[must_use]
pub fn shortages() -> u64 {
    SHORTAGES.load(Ordering::Relaxed)
}

/// The soft limit before and after it was raised.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Raised {
    /// At the start of the process; child processes get this one again.
    pub before: u64,
    /// Current limit: the hard limit, where the system allows it.
    pub now: u64,
}

/// Raises the soft limit of open files to the hard one. Shells and systemd start programs with
/// 1,024 for those that use `select`, and leave it to the others to raise it (systemd.exec(5),
/// `LimitNOFILE=`).
///
/// # Errors
/// The system's error; the limit is unchanged.
pub fn raise_limit() -> io::Result<Raised> {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: `limit` is a writable rlimit that outlives the call.
    if unsafe { libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit) } != 0 {
        return Err(io::Error::last_os_error());
    }
    let before = limit.rlim_cur;
    let set = |most: u64| {
        let wanted = libc::rlimit { rlim_cur: most, rlim_max: most };
        // SAFETY: a readable rlimit that outlives the call.
        match unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &raw const wanted) } {
            0 => Ok(Raised { before, now: most }),
            _ => Err(io::Error::last_os_error()),
        }
    };
    if before >= limit.rlim_max {
        return Ok(Raised { before, now: before });
    }
    set(limit.rlim_max).or_else(|error| {
        // `fs.nr_open` may have been lowered below the hard limit since (getrlimit(2)).
        let most = fs::read_to_string("/proc/sys/fs/nr_open").unwrap_or_default();
        let most = most.trim().parse::<u64>().ok().filter(|most| *most > before);
        most.map_or(Err(error), set)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descriptor_exhaustion_is_distinguished_from_other_errors() {
        let before = shortages();
        assert!(note_shortage(libc::EMFILE) && note_shortage(libc::ENFILE));
        assert!(!note_shortage(libc::ENOENT));
        assert!(shortages() >= before + 2);
    }

    #[test]
    fn descriptor_limit_is_raised_to_the_maximum() {
        let raised = raise_limit().unwrap();
        assert!(raised.now >= raised.before);
        let again = raise_limit().unwrap();
        assert_eq!((again.before, again.now), (raised.now, raised.now));
    }
}
