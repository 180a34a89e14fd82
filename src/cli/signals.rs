//! How SIGINT and SIGTERM end a command.
//!
//! The kernel never applies the default action of a signal to process 1, such as the command of a container. That process
//! instead exits with 128 plus the number of the signal, which is what a shell reports for any other process.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};

use annulus_backup::session::Session;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::{flag, low_level};

use crate::cli::Failure;

/// Whether a signal ends process 1 at once. It does not while a command wants to clean up.
static EXITS_AT_ONCE: LazyLock<Arc<AtomicBool>> = LazyLock::new(|| Arc::new(AtomicBool::new(true)));

/// Lets the signals end this process even if it is process 1.
pub(super) fn exit_on_signal() -> Result<(), Failure> {
    if is_process_one() {
        for signal in [SIGINT, SIGTERM] {
            flag::register_conditional_shutdown(signal, 128 + signal, Arc::clone(&EXITS_AT_ONCE))
                .map_err(|error| failure(&error))?;
        }
    }
    Ok(())
}

/// Catches SIGINT and SIGTERM, so that a command can clean up. A second signal ends the process at once.
pub(super) struct Signals {
    is_stopped: Arc<AtomicBool>,
    received: Arc<AtomicUsize>,
}

impl Signals {
    pub(super) fn catch() -> Result<Signals, Failure> {
        Signals::catch_all(&[SIGINT, SIGTERM])
    }

    /// Also catches SIGHUP, unless it is ignored, as under `nohup`.
    pub(super) fn catch_with_hangup() -> Result<Signals, Failure> {
        // SAFETY: all zeros are a valid `sigaction`, and its pointer is valid during the call.
        let is_ignored = unsafe {
            let mut action: libc::sigaction = std::mem::zeroed();
            libc::sigaction(SIGHUP, std::ptr::null(), &raw mut action);
            action.sa_sigaction == libc::SIG_IGN
        };
        Signals::catch_all(if is_ignored { &[SIGINT, SIGTERM] } else { &[SIGINT, SIGTERM, SIGHUP] })
    }

    fn catch_all(signals: &[i32]) -> Result<Signals, Failure> {
        let (is_stopped, received) = (Arc::<AtomicBool>::default(), Arc::<AtomicUsize>::default());
        for &signal in signals {
            let (number, is_second) = (signal.unsigned_abs() as usize, Arc::clone(&is_stopped));
            match is_process_one() {
                true => flag::register_conditional_shutdown(signal, 128 + signal, is_second),
                false => flag::register_conditional_default(signal, is_second),
            }
            .and_then(|_| flag::register_usize(signal, Arc::clone(&received), number))
            .and_then(|_| flag::register(signal, Arc::clone(&is_stopped)))
            .map_err(|error| failure(&error))?;
        }
        EXITS_AT_ONCE.store(false, Ordering::SeqCst);
        Ok(Signals { is_stopped, received })
    }

    /// A session that the first signal stops.
    pub(super) fn session(&self) -> Session {
        let is_stopped = Arc::clone(&self.is_stopped);
        Session::stopped_by(move || is_stopped.load(Ordering::SeqCst))
    }

    pub(super) fn has_arrived(&self) -> bool {
        self.is_stopped.load(Ordering::SeqCst)
    }

    /// Ends the process by the signal that was received, if any.
    pub(super) fn raise_again(&self) {
        if let Ok(signal @ 1..) = i32::try_from(self.received.load(Ordering::SeqCst)) {
            if is_process_one() {
                low_level::exit(128 + signal);
            }
            // It returns only if the signal is unknown.
            let _ = low_level::emulate_default_handler(signal);
        }
    }
}

fn is_process_one() -> bool {
    std::process::id() == 1
}

fn failure(error: &std::io::Error) -> Failure {
    Failure::usage(format!("cannot handle signals: {error}"))
}
