//! Chooses how the process performs I/O: with io_uring, or with epoll and threads.
//!
//! Invariant: once the process has fallen back to threads, all later rings use them too, and
//! [`fallback_reason`] states why. The fallback is logged when it happens.

use std::fmt;
use std::str::FromStr;
use std::sync::OnceLock;

/// Set at most once, before the first ring is created.
static MODE: OnceLock<IoMode> = OnceLock::new();
static FALLBACK_REASON: OnceLock<String> = OnceLock::new();

/// How a ring performs I/O.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum IoBackend {
    /// io_uring.
    Uring,
    /// epoll for sockets, and threads for files.
    Threads,
}

impl IoBackend {
    /// The back end of the next ring of this process, as far as it is known.
    #[must_use]
    pub fn current() -> IoBackend {
        if fallback_reason().is_some() { IoBackend::Threads } else { IoBackend::Uring }
    }

    /// `uring` or `threads`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            IoBackend::Uring => "uring",
            IoBackend::Threads => "threads",
        }
    }
}

/// Which back end the user wants.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum IoMode {
    /// io_uring if the system allows it, and otherwise threads.
    #[default]
    Auto,
    /// io_uring, or an error.
    Uring,
    /// Threads. No io_uring system call is made.
    Threads,
}

/// A text that is not the name of an [`IoMode`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected auto, uring or threads")]
#[non_exhaustive]
pub struct InvalidIoMode;

impl FromStr for IoMode {
    type Err = InvalidIoMode;

    fn from_str(text: &str) -> Result<IoMode, InvalidIoMode> {
        let modes = [IoMode::Auto, IoMode::Uring, IoMode::Threads];
        modes.into_iter().find(|mode| mode.to_string() == text).ok_or(InvalidIoMode)
    }
}

impl fmt::Display for IoMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            IoMode::Auto => "auto",
            IoMode::Uring => "uring",
            IoMode::Threads => "threads",
        })
    }
}

impl IoMode {
    /// Makes this the mode of the process, and returns the mode that is in effect. Only the first call counts, and
    /// only if no ring has been created yet; the mode is then [`IoMode::Auto`].
    pub fn select(self) -> IoMode {
        let mode = *MODE.get_or_init(|| self);
        if mode == IoMode::Threads {
            FALLBACK_REASON.get_or_init(|| {
                "the option `io` is `threads`; set it to `auto` to use io_uring".to_owned()
            });
        }
        mode
    }
}

/// Why this process does not use io_uring, and how to enable it. `None` while it uses io_uring.
#[must_use]
pub fn fallback_reason() -> Option<&'static str> {
    FALLBACK_REASON.get().map(String::as_str)
}

/// Sets something up with io_uring. Returns `None` if the caller must use threads instead.
///
/// # Errors
/// Those of `set_up`, if the mode requires io_uring.
#[cfg(feature = "uring")]
pub(crate) fn try_uring<T>(set_up: impl FnOnce() -> crate::Result<T>) -> crate::Result<Option<T>> {
    let mode = IoMode::Auto.select();
    if fallback_reason().is_some() {
        return Ok(None);
    }
    match set_up() {
        Err(crate::Error::Io { source, .. }) if mode == IoMode::Auto => {
            FALLBACK_REASON.get_or_init(|| {
                let message =
                    "io_uring is not available; using epoll and threads, which are slower";
                tracing::warn!(reason = %source, "{message}");
                source.to_string()
            });
            Ok(None)
        }
        result => result.map(Some),
    }
}
