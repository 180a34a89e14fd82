//! Helpers for the unit tests of this crate.

use std::path::Path;

use super::target::{Key, Target};

/// Runs a future as the commands do.
pub(super) fn run<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(tokio::task::LocalSet::new().run_until(future))
}

/// A target in the subdirectory `target`.
pub(super) fn open_target(dir: &Path, is_encrypted: bool) -> Target {
    std::fs::write(dir.join("key"), "0123456789abcdef0123456789abcdef").unwrap();
    let key = is_encrypted.then(|| Key::read(&dir.join("key")).unwrap());
    Target::open(dir.join("target").to_str().unwrap(), key, true).unwrap()
}
