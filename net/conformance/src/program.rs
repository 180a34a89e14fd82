//! The test program as a child process, with a thread for each of its pipes.
//!
//! Invariant: the child is killed and reaped when its `Program` is dropped, and its output takes bounded memory.

use std::ffi::OsString;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::path::Path;
use std::process::{Child, ChildStderr, Command, ExitStatus, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

/// No scenario has a longer result, in bytes.
const LINE_SIZE_MAX: u64 = 1 << 20;
/// How much of the end of standard error is kept, in bytes.
const LOG_SIZE_MAX: usize = 4096;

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
    pub(crate) repeats_writes: bool,
}

pub(crate) struct Program {
    child: Child,
    /// `None` once the input is closed.
    input: Option<mpsc::Sender<String>>,
    /// Receives the end of standard error when that is closed.
    log: mpsc::Receiver<String>,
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
            .env_remove("ANNULUS_REPEAT_WRITES")
            .envs(environment.repeats_writes.then_some(("ANNULUS_REPEAT_WRITES", "1")))
            .env_remove("ANNULUS_TLS_CA")
            .envs(environment.ca_file.map(|path| ("ANNULUS_TLS_CA", path)));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn()?;
        let stderr = child.stderr.take().expect("stderr is piped");
        let (log_sender, log) = mpsc::channel();
        thread::spawn(move || log_sender.send(last_lines(stderr)));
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
        Ok(Program { child, input: Some(input), log })
    }

    pub(crate) fn send(&self, line: &str) {
        // If the program has ended, its output reports that.
        let _ = self.input.as_ref().map(|input| input.send(format!("{line}\n")));
    }

    pub(crate) fn close_input(&mut self) {
        self.input = None;
    }

    /// `None` while the program is running.
    pub(crate) fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().ok().flatten()
    }

    /// Kills the program, and returns the last lines of its standard error.
    pub(crate) fn kill_for_log(&mut self) -> String {
        self.kill();
        self.log.recv_timeout(Duration::from_secs(1)).unwrap_or_default()
    }

    fn kill(&mut self) {
        // If the child is a wrapper, this ends the program that it has started.
        self.close_input();
        // The child may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Reads to the end, and returns the last lines, indented.
fn last_lines(mut stderr: ChildStderr) -> String {
    let (mut kept, mut buffer) = (Vec::new(), [0; LOG_SIZE_MAX]);
    while let Ok(size @ 1..) = stderr.read(&mut buffer) {
        kept.extend_from_slice(&buffer[..size]);
        kept.drain(..kept.len().saturating_sub(LOG_SIZE_MAX));
    }
    String::from_utf8_lossy(&kept).lines().flat_map(|line| ["        | ", line, "\n"]).collect()
}
