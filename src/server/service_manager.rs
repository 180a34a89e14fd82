//! Reports the node's state to systemd: the end of its start, and the status line of `systemctl status`.
//!
//! Invariant: every start ends in bounded time, because the boot and package upgrades wait for it. A node that does not
//! serve by then counts as started, and its status line gives the reason.

use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::{PoisonError, RwLock, RwLockWriteGuard};
use std::time::{Duration, Instant};

use sd_notify::NotifyState;

/// How long a start lasts while the node waits for an operator or for other nodes.
const WAIT_MAX: Duration = Duration::from_secs(5);
/// How long any start lasts. Scripts that restart one node at a time rely on it to include the replay of the log.
const START_MAX: Duration = Duration::from_secs(300);
/// `tuning/package/service-hook` prevents a restart after this status.
const DISMISSED: &str = "stopped by an operator";
/// systemd drops a message above 4,096 bytes.
const STATUS_CHARS_MAX: usize = 900;

/// Does nothing unless systemd has started the node.
pub(crate) struct ServiceManager {
    is_present: bool,
    began: Instant,
    reported: RwLock<Reported>,
}

#[derive(Default)]
struct Reported {
    status: String,
    /// The age of the process at which the current wait began.
    waiting_since: Option<Duration>,
    has_started: bool,
    is_stopping: bool,
}

impl ServiceManager {
    #[expect(clippy::disallowed_methods, reason = "the main thread's own time")]
    pub(crate) fn new() -> ServiceManager {
        let is_present = std::env::var_os("NOTIFY_SOCKET").is_some();
        ServiceManager { is_present, began: Instant::now(), reported: RwLock::default() }
    }

    /// The start depends on an operator or on other nodes.
    pub(crate) fn waiting(&self, reason: &str) {
        let mut reported = self.reported();
        reported.waiting_since.get_or_insert(self.began.elapsed());
        reported.set_status(reason);
    }

    /// The start proceeds by itself.
    pub(crate) fn starting(&self, step: &str) {
        let mut reported = self.reported();
        reported.waiting_since = None;
        reported.set_status(step);
    }

    /// Ends a start that has taken too long. To be called periodically.
    pub(crate) fn limit_start(&self) {
        let (mut reported, age) = (self.reported(), self.began.elapsed());
        let end = reported.waiting_since.map_or(START_MAX, |since| since + WAIT_MAX);
        if age >= end && !std::mem::replace(&mut reported.has_started, true) {
            notify(&[NotifyState::Ready]);
        }
    }

    /// Updates the status line of a node that has started.
    pub(crate) fn describe(&self, status: impl FnOnce() -> String) {
        if self.is_present {
            let status = status();
            self.reported().set_status(&status);
        }
    }

    /// Ends a start or a reload.
    pub(crate) fn ready(&self) {
        self.reported().has_started = true;
        notify(&[NotifyState::Ready]);
    }

    pub(crate) fn reloading(&self) {
        self.reported().set_status("reloading");
        let now = NotifyState::monotonic_usec_now().ok();
        notify(&Vec::from_iter([NotifyState::Reloading].into_iter().chain(now)));
    }

    /// Only the first reason is reported.
    pub(crate) fn stopping(&self, why: &str) {
        self.stop(&format!("stopped: {why}"));
    }

    /// The node stops, and must not be restarted even if it crashes or hangs meanwhile.
    pub(crate) fn dismissed(&self) {
        self.stop(DISMISSED);
    }

    fn stop(&self, status: &str) {
        let mut reported = self.reported();
        reported.set_status(status);
        if !std::mem::replace(&mut reported.is_stopping, true) {
            notify(&[NotifyState::Stopping]);
        }
    }

    fn reported(&self) -> RwLockWriteGuard<'_, Reported> {
        self.reported.write().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Reported {
    fn set_status(&mut self, status: &str) {
        if !self.is_stopping && self.status != status {
            status.clone_into(&mut self.status);
            report_status(status);
        }
    }
}

/// Sets the status line of `systemctl status`.
pub fn report_status(status: &str) {
    notify(&[NotifyState::Status(&one_line(status))]);
}

/// A status can quote another node, and systemd would take a second line as a command.
fn one_line(text: &str) -> String {
    text.chars().map(|it| if it.is_control() { ' ' } else { it }).take(STATUS_CHARS_MAX).collect()
}

fn notify(state: &[NotifyState<'_>]) {
    let Some(name) = std::env::var_os("NOTIFY_SOCKET") else { return };
    if let Err(error) = send(&name, state) {
        tracing::warn!(%error, "cannot notify the service manager");
    }
}

/// `sd_notify::notify` would take the name of an abstract socket for a path.
fn send(name: &OsStr, state: &[NotifyState<'_>]) -> io::Result<()> {
    let address = match name.as_bytes() {
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name),
        _ => SocketAddr::from_pathname(name),
    };
    let message = state.iter().fold(String::new(), |lines, it| format!("{lines}{it}\n"));
    UnixDatagram::unbound()?.send_to_addr(message.as_bytes(), &address?).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_is_one_bounded_line() {
        assert_eq!(one_line("a\nREADY=1\0"), "a READY=1 ");
        assert!(one_line(&"\u{10000}".repeat(5000)).len() < 4000);
    }
}
