//! Explains a refusal of io_uring by the kernel: which rule refused, and how to allow it.
//!
//! Invariant: the decision is pure; the system's settings are read once, after a refusal.

use std::fs;
use std::io;

use crate::error::Error;
use crate::kernel::KERNEL_MIN;

/// Memory that one shard's rings lock, in bytes: the minimum that glommio requires.
pub const MEMLOCK_PER_SHARD: u64 = 512 << 10;

/// The system's settings for io_uring, and limits.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UringSettings {
    /// `kernel.io_uring_disabled`: 0 allowed, 1 privileged only, 2 disabled. `None` if unreadable.
    pub disabled: Option<u8>,
    /// Whether a seccomp filter is installed in this process.
    pub seccomp: bool,
    /// Soft `RLIMIT_MEMLOCK` in bytes; `None` if unlimited.
    pub memlock: Option<u64>,
    /// Soft `RLIMIT_NOFILE`.
    pub files: u64,
    /// Kernel release.
    pub release: String,
}

#[doc(hidden)]
pub use self::UringSettings as Facts;

impl UringSettings {
    /// Reads them from the running system.
    #[must_use]
    pub fn read() -> UringSettings {
        let text = |path: &str| fs::read_to_string(path).unwrap_or_default();
        let status = text("/proc/self/status");
        let seccomp = status
            .lines()
            .find_map(|line| line.strip_prefix("Seccomp:"))
            .is_some_and(|mode| mode.trim() != "0");
        UringSettings {
            disabled: text("/proc/sys/kernel/io_uring_disabled").trim().parse().ok(),
            seccomp,
            memlock: limit(libc::RLIMIT_MEMLOCK),
            files: limit(libc::RLIMIT_NOFILE).unwrap_or(u64::MAX),
            release: text("/proc/sys/kernel/osrelease").trim().to_owned(),
        }
    }
}

/// Whether the limit of locked memory is too small for any ring.
pub(super) fn is_memlock_too_small() -> bool {
    limit(libc::RLIMIT_MEMLOCK).is_some_and(|bytes| bytes < MEMLOCK_PER_SHARD)
}

fn limit(resource: libc::__rlimit_resource_t) -> Option<u64> {
    let mut value = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: `value` is a writable rlimit that outlives the call.
    let answer = unsafe { libc::getrlimit(resource, &raw mut value) };
    (answer == 0 && value.rlim_cur != libc::RLIM_INFINITY).then_some(value.rlim_cur)
}

/// Which file to look at, and the explanation, for a refusal of `io_uring_setup` with `errno`.
#[must_use]
pub fn explain(errno: i32, settings: &UringSettings) -> (&'static str, String) {
    match errno {
        libc::EPERM | libc::EACCES => match settings.disabled {
            Some(level @ 1..) => (
                "/proc/sys/kernel/io_uring_disabled",
                format!(
                    "io_uring is disabled on this host (kernel.io_uring_disabled = {level}); allow it with \
                     `sysctl kernel.io_uring_disabled=0`, or with 1 and this process's group in \
                     kernel.io_uring_group"
                ),
            ),
            _ if settings.seccomp => seccomp(),
            _ => (
                "/proc/self/status",
                "the kernel does not allow this process to use io_uring, but neither kernel.io_uring_disabled \
                 nor seccomp is the cause; check the security module (SELinux: class io_uring; AppArmor: audit \
                 log)"
                    .to_owned(),
            ),
        },
        libc::ENOSYS if settings.seccomp => seccomp(),
        libc::ENOSYS => (
            "/proc/sys/kernel/osrelease",
            format!("kernel {} is built without io_uring; {}", settings.release, wanted()),
        ),
        libc::ENOMEM => (
            "/proc/self/limits",
            format!(
                "too little locked memory: the limit is {}, each shard needs about {} KiB; raise \
                 it (`ulimit -l unlimited`, systemd LimitMEMLOCK=infinity, docker \
                 --ulimit memlock=-1) or run fewer shards",
                settings.memlock.map_or("none".to_owned(), |bytes| format!("{} KiB", bytes / 1024)),
                MEMLOCK_PER_SHARD / 1024
            ),
        ),
        libc::EMFILE | libc::ENFILE => (
            "/proc/self/limits",
            format!(
                "out of file descriptors: the limit is {}; raise it (`ulimit -n`, systemd LimitNOFILE=)",
                settings.files
            ),
        ),
        libc::EINVAL => (
            "/proc/sys/kernel/osrelease",
            format!(
                "the io_uring of kernel {} does not support the ring flags that Annulus needs (SINGLE_ISSUER, \
                 DEFER_TASKRUN); {}",
                settings.release,
                wanted()
            ),
        ),
        _ => ("/proc/sys/kernel/osrelease", io::Error::from_raw_os_error(errno).to_string()),
    }
}

fn seccomp() -> (&'static str, String) {
    (
        "/proc/self/status",
        "a seccomp filter refuses io_uring (container profiles do so by default); allow \
         io_uring_setup, io_uring_enter and io_uring_register in the profile, or start with \
         `--security-opt seccomp=unconfined`"
            .to_owned(),
    )
}

/// The required kernel. Some distributions backport a newer io_uring to an older kernel.
fn wanted() -> String {
    format!(
        "Linux {KERNEL_MIN} or newer is required, or a kernel with its io_uring features backported"
    )
}

/// The error for a ring that lacks operations.
pub(crate) fn lacking(operations: &str) -> Error {
    let what = format!(
        "the io_uring of kernel {} lacks {operations}; {}",
        UringSettings::read().release,
        wanted()
    );
    let source = io::Error::new(io::ErrorKind::Unsupported, what);
    Error::io("set up io_uring, see", "/proc/sys/kernel/osrelease", source)
}

pub(crate) fn error(source: &io::Error) -> Error {
    let errno = source.raw_os_error().unwrap_or(libc::EINVAL);
    let (path, text) = explain(errno, &UringSettings::read());
    Error::io(
        "set up io_uring, see",
        path,
        io::Error::new(source.kind(), format!("{text} ({source})")),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings() -> UringSettings {
        UringSettings { files: 1024, release: "6.18".to_owned(), ..UringSettings::default() }
    }

    #[test]
    fn refusal_names_the_host_wide_setting_and_its_value() {
        let (path, text) = explain(libc::EPERM, &UringSettings { disabled: Some(2), ..settings() });
        assert!(path.ends_with("io_uring_disabled") && text.contains("= 2"), "{text}");
    }

    #[test]
    fn refusal_names_container_profile_if_the_host_allows() {
        for errno in [libc::EPERM, libc::ENOSYS] {
            let settings = UringSettings { disabled: Some(0), seccomp: true, ..settings() };
            assert!(explain(errno, &settings).1.contains("seccomp"));
        }
    }

    #[test]
    fn refusal_names_locked_memory_limit_and_requirement() {
        let (_, text) =
            explain(libc::ENOMEM, &UringSettings { memlock: Some(65536), ..settings() });
        assert!(text.contains("64 KiB") && text.contains("512 KiB"), "{text}");
    }

    #[test]
    fn refusals_all_have_a_message() {
        for errno in 1..134 {
            assert!(!explain(errno, &settings()).1.is_empty());
        }
    }
}
