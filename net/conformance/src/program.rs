//! The test program as a child process, with a thread for each of its pipes.
//!
//! Invariant: the child is killed and reaped when its `Program` is dropped, and its output takes bounded memory.

use std::ffi::OsString;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

/// No scenario has a longer result, in bytes.
const LINE_SIZE_MAX: u64 = 1 << 20;

/// What arrives from the program's standard output.
pub(crate) enum Output {
    Line(String),
    LineTooLong,
    End,
}

/// The environment variables of a test program.
pub(crate) struct Environment<'a> {
    pub(crate) address: &'a str,
    pub(crate) timeout: Duration,
    pub(crate) ca_file: Option<&'a Path>,
}

pub(crate) struct Program {
    child: Child,
    input: mpsc::Sender<String>,
}

impl Program {
    /// Starts the program. `deliver` receives its output until it returns false.
    pub(crate) fn start(
        line: &[OsString],
        environment: &Environment<'_>,
        deliver: impl Fn(Output) -> bool + Send + 'static,
    ) -> io::Result<Program> {
        let mut command = Command::new(&line[0]);
        command
            .args(&line[1..])
            .env("ANNULUS_ADDRESS", environment.address)
            .env("ANNULUS_TIMEOUT_MS", environment.timeout.as_millis().to_string())
            .env_remove("ANNULUS_TLS_CA")
            .envs(environment.ca_file.map(|path| ("ANNULUS_TLS_CA", path)));
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let mut stdin = child.stdin.take().expect("stdin is piped");
        let mut stdout = BufReader::new(child.stdout.take().expect("stdout is piped"));
        let (input, lines) = mpsc::channel::<String>();
        // A program that does not read must not block the mock server.
        thread::spawn(move || lines.iter().try_for_each(|line| stdin.write_all(line.as_bytes())));
        thread::spawn(move || {
            loop {
                let mut line = Vec::new();
                let read = stdout.by_ref().take(LINE_SIZE_MAX).read_until(b'\n', &mut line);
                let output = match (read, line.pop()) {
                    (Ok(_), Some(b'\n')) => Output::Line(String::from_utf8_lossy(&line).into()),
                    (Ok(size), _) if size as u64 == LINE_SIZE_MAX => Output::LineTooLong,
                    _ => Output::End,
                };
                let is_last = !matches!(output, Output::Line(_));
                if !deliver(output) || is_last {
                    return;
                }
            }
        });
        Ok(Program { child, input })
    }

    pub(crate) fn send(&self, line: &str) {
        // If the program has ended, its output reports that.
        let _ = self.input.send(format!("{line}\n"));
    }
}

impl Drop for Program {
    /// The input closes too, which ends a program that the child has started as a wrapper.
    fn drop(&mut self) {
        // The child may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
