//! Identifies the keeper and the nodes of `annulus dev` among other processes, and cleans up after a keeper
//! that was killed.
//!
//! Invariant: a process id alone never identifies a process.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Whether this process is an `annulus dev` or `annulus serve` in `dir`, and not the calling one.
pub(super) fn works(pid: libc::pid_t, command: &str, dir: &Path) -> bool {
    let process = Path::new("/proc").join(pid.to_string());
    let Ok(line) = fs::read(process.join("cmdline")) else { return false };
    let words: Vec<&str> =
        line.split(|byte| *byte == 0).filter_map(|word| std::str::from_utf8(word).ok()).collect();
    let is_own = u32::try_from(pid).is_ok_and(|pid| pid == std::process::id());
    let kept = process.join("cwd").join(data_dir(&words));
    !is_own && words.get(1) == Some(&command) && is_same(&kept, dir)
}

/// The data directory in a process's command line, relative to its working directory.
fn data_dir(words: &[&str]) -> PathBuf {
    let given = words.iter().enumerate().find_map(|(at, word)| match *word {
        "--data-dir" => words.get(at + 1).copied(),
        _ => word.strip_prefix("--data-dir="),
    });
    PathBuf::from(given.unwrap_or("annulus-dev"))
}

fn is_same(one: &Path, other: &Path) -> bool {
    let (one, other) = (fs::canonicalize(one), fs::canonicalize(other));
    one.is_ok_and(|one| other.is_ok_and(|other| one == other))
}

/// Whether a process has locked a node's data directory.
pub(super) fn is_used(data_dir: &Path) -> bool {
    let lock = File::open(data_dir.join("LOCK"));
    lock.is_ok_and(|lock| matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// Stops a node that a killed keeper has left running.
pub(super) fn end_orphan(pid: libc::pid_t, data_dir: &Path) {
    if works(pid, "serve", data_dir) {
        // SAFETY: sends a signal; the process is a node of this cluster.
        unsafe { libc::kill(pid, libc::SIGTERM) };
    }
}

/// Makes the kernel stop the process when the keeper ends for any reason.
pub(super) fn end_with_keeper(command: &mut Command) {
    let request = || {
        // SAFETY: one system call with integer arguments, which neither allocates nor takes a lock.
        match unsafe { libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGTERM) } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    };
    // SAFETY: between fork and exec only that system call is made.
    unsafe { command.pre_exec(request) };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_with_a_reused_pid_is_not_a_keeper() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let own = libc::pid_t::try_from(std::process::id()).expect("a process id");
        assert!(!works(own, "dev", dir.path()), "it is this one");
        assert!(!works(1, "dev", dir.path()), "it is the system's first");
    }

    #[test]
    fn keeper_reports_its_cluster_directory() {
        let dir = |words: &[&str]| data_dir(words).display().to_string();
        assert_eq!(dir(&["annulus", "dev", "--data-dir", "/a", "--nodes", "3"]), "/a");
        assert_eq!(dir(&["annulus", "dev", "--data-dir=b"]), "b");
        assert_eq!(dir(&["annulus", "dev"]), "annulus-dev");
    }
}
