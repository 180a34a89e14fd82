//! The version of the running program.
//!
//! The libraries do not contain the commit, so that a new commit does not recompile them. `main` passes it in.

use std::sync::OnceLock;

use annulus_node::metadata::upgrade::LEVELS;

static COMMIT: OnceLock<Option<&str>> = OnceLock::new();

/// Records the commit from which the program was built. Only the first call has an effect.
pub fn set_commit(commit: Option<&'static str>) {
    COMMIT.get_or_init(|| commit);
}

/// The commit from which the program was built, if it is known.
#[must_use]
pub fn commit() -> Option<&'static str> {
    *COMMIT.get()?
}

/// The text that `--version` prints after the program's name.
#[must_use]
pub fn text() -> String {
    let commit = commit().map(|commit| format!("commit {commit}, ")).unwrap_or_default();
    format!("{} ({commit}format version {})", env!("CARGO_PKG_VERSION"), LEVELS.highest)
}
