//! Restarts the node in place, because only a start can give a shard another directory.
//!
//! The node stops cleanly, and the process executes its program again. It keeps its process ID, so it needs no
//! supervisor. The state is that of the process, and a program that embeds a node never restarts.
//!
//! Invariant: a request to stop wins over a restart, and `--accept-loss` is never repeated.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use annulus_config::Config;
use serde::{Deserialize, Serialize};

/// The environment variable that contains the [`RestartState`], as JSON.
const VARIABLE: &str = "ANNULUS_RESTART_STATE";

static INHERITED: OnceLock<RestartState> = OnceLock::new();
static REQUESTED: OnceLock<(&str, RestartState)> = OnceLock::new();
static IS_CANCELLED: AtomicBool = AtomicBool::new(false);

/// What the next start must know.
#[derive(Default, Serialize, Deserialize)]
struct RestartState {
    /// The drives that have failed for `replace-after`.
    given_up: Vec<PathBuf>,
    /// The changes of `annulus config set`.
    options: BTreeMap<String, String>,
}

/// Allows restarts, and continues one. To be called before the start.
pub(crate) fn enable(config: &mut Config) {
    let inherited = std::env::var(VARIABLE).ok();
    config.accept_loss &= inherited.is_none();
    INHERITED.get_or_init(|| {
        inherited.and_then(|it| serde_json::from_str(&it).ok()).unwrap_or_default()
    });
}

pub(crate) fn is_possible() -> bool {
    INHERITED.get().is_some()
}

/// Whether the node has restarted to continue without this drive.
pub(crate) fn has_given_up(dir: &Path) -> bool {
    INHERITED.get().is_some_and(|state| state.given_up.iter().any(|it| it == dir))
}

/// The options that were changed at run time before the restart.
pub(crate) fn inherited_options() -> impl Iterator<Item = (&'static String, &'static String)> {
    INHERITED.get().into_iter().flat_map(|state| &state.options)
}

/// Makes the main thread stop the node and call [`execute`].
pub(crate) fn request(
    why: &'static str,
    given_up: Vec<PathBuf>,
    options: BTreeMap<String, String>,
) {
    REQUESTED.get_or_init(|| (why, RestartState { given_up, options }));
}

/// Lets the process end after the stop.
pub(crate) fn cancel() {
    IS_CANCELLED.store(true, Ordering::Release);
}

/// Why the node restarts, if it does.
pub(crate) fn reason() -> Option<&'static str> {
    REQUESTED.get().filter(|_| !IS_CANCELLED.load(Ordering::Acquire)).map(|(why, _)| *why)
}

/// Replaces the program if the node has stopped for a restart, and returns otherwise.
pub(crate) fn execute() -> io::Result<()> {
    let Some((_, state)) = reason().and(REQUESTED.get()) else { return Ok(()) };
    // After an upgrade, only the link leads to the running release. It would change the name of the process.
    let program = std::env::current_exe()
        .ok()
        .filter(|it| it.exists())
        .unwrap_or_else(|| "/proc/self/exe".into());
    let (mut command, mut arguments) = (Command::new(program), std::env::args_os());
    command.arg0(arguments.next().unwrap_or_default()).args(arguments);
    Err(command.env(VARIABLE, serde_json::to_string(state)?).exec())
}
