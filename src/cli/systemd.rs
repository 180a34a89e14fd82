//! Queries systemd about the package's service and about mounts.
//!
//! Invariant: a query changes nothing, and has no result on a host without systemd.

pub(super) mod unit;
#[cfg(feature = "uring")]
pub(super) mod volumes;

use std::ffi::OsStr;
use std::path::Path;
use std::process::Command;

/// The output of `systemctl`, if it succeeds.
fn systemctl<S: AsRef<OsStr>>(arguments: impl IntoIterator<Item = S>) -> Option<String> {
    if !Path::new("/run/systemd/system").is_dir() {
        return None;
    }
    let output =
        Command::new("systemctl").args(arguments).env_remove("NOTIFY_SOCKET").output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}
