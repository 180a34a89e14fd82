//! The operator's program that starts and stops machines, when the cluster wants more nodes or fewer.
//!
//! Invariant: at most one runs at a time, none for longer than [`LIMIT`], and nothing here waits. Its
//! parameters are environment variables; the server's own options are removed from its environment, as it may
//! start another node. Its output becomes lines of the log, so it neither waits for the log's reader nor
//! fails without one.
//!
//! | variable | value |
//! | --- | --- |
//! | `ANNULUS_SCALE_WANTED` | `+K`: this many nodes should join; `-K`: this many should leave |
//! | `ANNULUS_SCALE_WHY` | `copies`, `load`, `disk`, `idle` |
//! | `ANNULUS_SCALE_NODE` | the id of the youngest member, which is as good as any to leave |
//! | `ANNULUS_ADDR` | the client address of this node, for `annulus` and for `serve --join` |

use std::io::{self, BufRead as _, Read as _};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use annulus_cluster::NodeId;
use annulus_cluster::scale::Recommendation;

/// Timeout of the program.
const LIMIT: Duration = Duration::from_secs(600);

/// The usual soft limit of open files for programs.
const FILES: u64 = 1024;
/// Longest line of its output in the log, in bytes.
const LINE_MAX: u64 = 4096;

/// The scaling program and its current run.
#[derive(Debug)]
pub(crate) struct Hook {
    program: PathBuf,
    /// Between the end of one run and the start of the next.
    pause: Duration,
    running: Option<(Child, Duration)>,
    next: Duration,
}

impl Hook {
    pub(crate) fn new(program: PathBuf, pause: Duration) -> Hook {
        Hook { program, pause, running: None, next: Duration::ZERO }
    }

    /// To be called every second or so, with the time since a fixed moment: starts the program if nodes
    /// should be added or removed, and supervises a running one.
    pub(crate) fn tick(
        &mut self,
        now: Duration,
        recommendation: Recommendation,
        youngest: NodeId,
        address: &str,
    ) {
        if let Some((child, began)) = &mut self.running {
            match child.try_wait() {
                Ok(None) if now.saturating_sub(*began) < LIMIT => return,
                Ok(Some(status)) if status.success() => tracing::info!("the scale hook finished"),
                Ok(Some(status)) => tracing::warn!(%status, "the scale hook failed"),
                Ok(None) | Err(_) => {
                    tracing::warn!("the scale hook timed out; killing it");
                    // It may just have ended; then there is nothing to do.
                    let _ = child.kill();
                    let _ = child.wait();
                }
            }
            self.running = None;
            self.next = now + self.pause;
        }
        if recommendation.nodes == 0 || now < self.next {
            return;
        }
        match self.start(recommendation, youngest, address) {
            Ok(child) => self.running = Some((child, now)),
            Err(error) => {
                tracing::warn!(program = %self.program.display(), %error, "cannot start the scale hook");
                self.next = now + self.pause;
            }
        }
    }

    fn start(
        &self,
        recommendation: Recommendation,
        youngest: NodeId,
        address: &str,
    ) -> io::Result<Child> {
        let mut command = Command::new(&self.program);
        let names = std::env::vars_os().map(|(name, _)| name);
        for name in names.filter(|name| name.to_string_lossy().starts_with("ANNULUS_")) {
            command.env_remove(name);
        }
        let (output, out) = io::pipe()?;
        let errors = out.try_clone()?;
        std::thread::Builder::new().name("annulus-hook".into()).spawn(move || listen(output))?;
        // Restores the usual soft limit of open files: programs that use `select` break beyond it.
        let limit = || {
            let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
            // SAFETY: a writable rlimit, then a readable one, that outlive the calls; both are system
            // calls alone, which is all that may happen between fork and exec.
            unsafe {
                if libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit) == 0 {
                    limit.rlim_cur = limit.rlim_max.min(FILES);
                    libc::setrlimit(libc::RLIMIT_NOFILE, &raw const limit);
                }
            }
            Ok(())
        };
        // SAFETY: see there; nothing is allocated, and no lock is taken.
        unsafe { command.pre_exec(limit) };
        command
            .env("ANNULUS_SCALE_WANTED", format!("{:+}", recommendation.nodes))
            .env("ANNULUS_SCALE_WHY", recommendation.why)
            .env("ANNULUS_SCALE_NODE", youngest.0.to_string())
            .env("ANNULUS_ADDR", address)
            .stdin(Stdio::null())
            .stdout(out)
            .stderr(errors)
            .spawn()
    }
}

/// Copies the program's output to the log, until it and all processes that it has started have ended.
fn listen(output: io::PipeReader) {
    let mut output = io::BufReader::new(output);
    let mut line = Vec::new();
    // An endless line is split; an error ends the output.
    while let Ok(1..) = output.by_ref().take(LINE_MAX).read_until(b'\n', &mut line) {
        let text = String::from_utf8_lossy(&line);
        tracing::info!(line = text.trim_end(), "scale hook output");
        line.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    #[test]
    fn hook_runs_one_at_a_time_and_gets_the_recommendation() {
        let dir = tempfile::tempdir().unwrap();
        let (program, output, go) =
            (dir.path().join("hook"), dir.path().join("said"), dir.path().join("go"));
        let script = format!(
            "#!/bin/sh\necho \"$ANNULUS_SCALE_WANTED $ANNULUS_SCALE_NODE $ANNULUS_ADDR\" >> {}\n\
             while [ ! -e {} ]; do sleep 0.02; done\n",
            output.display(),
            go.display()
        );
        fs::write(&program, script).unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
        let mut hook = Hook::new(program, Duration::from_secs(5));
        let recommendation = Recommendation { nodes: 2, why: "load" };
        let mut tick = |second, recommendation| {
            hook.tick(Duration::from_secs(second), recommendation, NodeId(7), "h:1");
            hook.running.is_some()
        };
        assert!(!tick(0, Recommendation::default()));
        assert!((1..9).all(|second| tick(second, recommendation)));
        fs::write(go, "").unwrap();
        while tick(9, recommendation) {
            std::thread::yield_now();
        }
        assert!(!tick(13, recommendation), "it may take a while until the new node is seen");
        assert!(tick(14, recommendation));
        while tick(15, Recommendation::default()) {
            std::thread::yield_now();
        }
        assert_eq!(fs::read_to_string(output).unwrap(), "+2 7 h:1\n+2 7 h:1\n");
    }
}
