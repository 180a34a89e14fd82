//! Keeps the thread that connects in the background from crashing a program that ends.
//!
//! While a process exits, aws-lc frees the generator from which each thread seeds its own, and aborts if a thread
//! draws its first random bytes after that. A thread that is seeded already only blocks.
//!
//! Invariant: once the process has begun to exit, no thread of a client is being seeded or will be. No lock is used,
//! because a fork could leave it held.

use std::io;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::time::Duration;

use super::c_library::at_exit;
use super::tls::Tls;

/// The exit waits for at most this many steps. Seeding takes some 10 ms of CPU time.
const WAIT_STEPS_MAX: u32 = 5_000;
const WAIT_STEP: Duration = Duration::from_millis(1);

static IS_REGISTERED: AtomicBool = AtomicBool::new(false);
static IS_EXITING: AtomicBool = AtomicBool::new(false);
/// The number of threads that are being seeded, and the last process that had one. A child inherits the number.
static SEEDING: AtomicU32 = AtomicU32::new(0);
static SEEDING_PROCESS: AtomicU32 = AtomicU32::new(0);

/// Prepares the calling thread for handshakes. Fails if the process is exiting.
pub(super) fn seed_thread(tls: &Tls) -> io::Result<()> {
    // Threads that arrive together each register the function, which is harmless.
    if !IS_REGISTERED.load(SeqCst) {
        IS_REGISTERED.fetch_or(at_exit(wait_for_seeding), SeqCst);
    }
    SEEDING_PROCESS.store(std::process::id(), SeqCst);
    SEEDING.fetch_add(1, SeqCst);
    let seeded = match IS_EXITING.load(SeqCst) {
        true => Err(io::Error::other("the process is exiting")),
        false => tls.draw_random(),
    };
    SEEDING.fetch_sub(1, SeqCst);
    seeded
}

#[expect(clippy::disallowed_methods, reason = "waits for threads in real time")]
extern "C" fn wait_for_seeding() {
    IS_EXITING.store(true, SeqCst);
    for _ in 0..WAIT_STEPS_MAX {
        if SEEDING.load(SeqCst) == 0 || SEEDING_PROCESS.load(SeqCst) != std::process::id() {
            return;
        }
        std::thread::sleep(WAIT_STEP);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const IS_CHILD: &str = "ANNULUS_TEST_EXITING_CHILD";

    fn seed_new_thread() -> io::Result<()> {
        std::thread::spawn(|| seed_thread(&Tls::of_cluster([0; 32])?)).join().unwrap()
    }

    extern "C" fn seed_during_exit() {
        if seed_new_thread().is_ok() {
            std::process::abort();
        }
    }

    #[test]
    fn no_thread_is_seeded_after_the_exit_has_begun() {
        if std::env::var_os(IS_CHILD).is_some() {
            // It runs after the client's function, as the destructor of aws-lc does.
            assert!(at_exit(seed_during_exit));
            seed_new_thread().unwrap();
            std::process::exit(7);
        }
        let mut child = std::process::Command::new(std::env::current_exe().unwrap());
        child.arg("no_thread_is_seeded_after_the_exit_has_begun").env(IS_CHILD, "1");
        assert_eq!(child.output().unwrap().status.code(), Some(7));
    }
}
