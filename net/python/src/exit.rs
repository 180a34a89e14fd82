//! Keeps daemon threads that are in a blocking call from aborting a program that ends.
//!
//! Before version 3.14, CPython ends a thread that requests the interpreter's lock during finalization
//! with `pthread_exit`. That unwinds through Rust frames, which aborts the process. So once the exit
//! handlers have run, such a thread stops here instead, and ends with the process.
//!
//! Invariant: finalization begins only when no thread that has passed [`Reentry::begin`] still needs
//! the lock, or after [`WAIT_MAX`].

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicIsize, Ordering};
use std::thread::{self, ThreadId};
use std::time::Duration;

use pyo3::prelude::*;
use pyo3::types::IntoPyDict as _;

/// Longest delay of the exit, for a function of an update that does not return.
const WAIT_MAX: Duration = Duration::from_secs(1);
const WAIT_STEP: Duration = Duration::from_millis(1);

/// The number of [`Reentry`] values.
static REENTRIES: AtomicIsize = AtomicIsize::new(0);
static IS_FINALIZING: AtomicBool = AtomicBool::new(false);
/// The thread that runs the exit handlers. It may keep making calls.
static EXITING_THREAD: OnceLock<ThreadId> = OnceLock::new();

/// Permission to take the interpreter's lock from within a call.
pub(crate) struct Reentry(());

impl Reentry {
    /// Never returns if the interpreter is being finalized by another thread.
    pub(crate) fn begin() -> Reentry {
        REENTRIES.fetch_add(1, Ordering::SeqCst);
        let reentry = Reentry(());
        if IS_FINALIZING.load(Ordering::SeqCst)
            && EXITING_THREAD.get() != Some(&thread::current().id())
        {
            drop(reentry);
            loop {
                thread::park();
            }
        }
        reentry
    }
}

impl Drop for Reentry {
    fn drop(&mut self) {
        REENTRIES.fetch_sub(1, Ordering::SeqCst);
    }
}

/// As [`Python::detach`], but safe in a daemon thread.
pub(crate) fn detach<T: Send>(py: Python<'_>, work: impl FnOnce() -> T + Send) -> T {
    py.detach(|| (work(), Reentry::begin())).0
}

/// Installs the hooks. Call it once, when the module is imported.
pub(crate) fn install(py: Python<'_>) -> PyResult<()> {
    py.import("atexit")?.call_method1("register", (ExitHook,))?;
    let hooks = [("after_in_child", wrap_pyfunction!(forget_other_threads, py)?)];
    py.import("os")?.call_method("register_at_fork", (), Some(&hooks.into_py_dict(py)?))?;
    Ok(())
}

#[pyfunction]
fn forget_other_threads() {
    REENTRIES.store(0, Ordering::SeqCst);
}

/// An exit handler that acts when it is freed. `atexit` frees its handlers after all of them have
/// run, so the others can still wait for threads that use a client.
#[pyclass(frozen, module = "annulus")]
struct ExitHook;

#[pymethods]
impl ExitHook {
    fn __call__(&self) {
        EXITING_THREAD.get_or_init(|| thread::current().id());
    }
}

impl Drop for ExitHook {
    #[expect(clippy::disallowed_methods, reason = "waits for threads in real time")]
    fn drop(&mut self) {
        // `multiprocessing` frees the handlers in a new child without running them.
        if EXITING_THREAD.get().is_none() {
            return;
        }
        IS_FINALIZING.store(true, Ordering::SeqCst);
        let wait = || {
            let mut waited = Duration::ZERO;
            while REENTRIES.load(Ordering::SeqCst) > 0 && waited < WAIT_MAX {
                thread::sleep(WAIT_STEP);
                waited += WAIT_STEP;
            }
        };
        Python::try_attach(|py| py.detach(wait));
    }
}
