//! The running test programs: sends them lines, and receives their lines with the times of arrival.
//!
//! Invariant: a command's time is taken before it is sent and a result's time after it has arrived, so a slow host only
//! widens the interval of a call.

use std::io::{BufRead, BufReader, Write};
use std::process::Stdio;
use std::sync::mpsc::{self, Receiver};
use std::time::Instant;

use crate::sandbox::{Process, Sandbox, plain_command};
use crate::{Fallible, unix_micros};

/// For connecting and for the feed. The other commands have their own timeout.
const CLIENT_TIMEOUT_MS: &str = "20000";

/// A line of a test program.
pub(crate) struct Output {
    pub(crate) driver: usize,
    pub(crate) at_ns: u64,
    pub(crate) line: String,
}

pub(crate) struct Programs<'s> {
    /// By driver: the file name in the last word of its command line, made unique.
    pub(crate) names: Vec<String>,
    /// The wall time from which all times count.
    pub(crate) zero_unix_us: u64,
    zero: Instant,
    processes: Vec<Process<'s>>,
    outputs: Receiver<Output>,
}

impl<'s> Programs<'s> {
    pub(crate) fn start(
        sandbox: &'s Sandbox,
        command_lines: &[String],
        addresses: &str,
    ) -> Fallible<Programs<'s>> {
        let (zero, zero_unix_us) = (Instant::now(), unix_micros());
        let (sender, outputs) = mpsc::channel();
        let (mut names, mut processes) = (Vec::new(), Vec::new());
        for (driver, command_line) in command_lines.iter().enumerate() {
            let mut name = command_line.rsplit([' ', '/']).next().unwrap_or_default().to_owned();
            if names.contains(&name) {
                name = format!("{name}-{}", driver + 1);
            }
            let mut command = plain_command("sh");
            command.args(["-c", command_line]).stdin(Stdio::piped()).stdout(Stdio::piped());
            command.env("ANNULUS_ADDRESS", addresses).env("ANNULUS_TIMEOUT_MS", CLIENT_TIMEOUT_MS);
            let mut process = sandbox.spawn(&name, &mut command)?;
            let stdout = BufReader::new(process.child.stdout.take().expect("it is piped"));
            let sender = sender.clone();
            std::thread::spawn(move || {
                for bytes in stdout.split(b'\n').map_while(Result::ok) {
                    let line = String::from_utf8_lossy(&bytes).into_owned();
                    // The run may have ended.
                    let _ = sender.send(Output { driver, at_ns: nanos_since(zero), line });
                }
            });
            names.push(name);
            processes.push(process);
        }
        Ok(Programs { names, zero_unix_us, zero, processes, outputs })
    }

    pub(crate) fn now_ns(&self) -> u64 {
        nanos_since(self.zero)
    }

    /// Never blocks, because the few outstanding commands fit into the pipe.
    pub(crate) fn send(&mut self, driver: usize, line: &str) -> Fallible<()> {
        let stdin = self.processes[driver].child.stdin.as_mut().expect("it is piped");
        let sent = stdin.write_all(format!("{line}\n").as_bytes());
        Ok(sent.map_err(|error| format!("{} reads no commands: {error}", self.names[driver]))?)
    }

    /// The next line of any program, if one arrives before the deadline.
    pub(crate) fn receive(&self, deadline: Instant) -> Option<Output> {
        let remaining = deadline.checked_duration_since(Instant::now())?;
        self.outputs.recv_timeout(remaining).ok()
    }

    pub(crate) fn expect_running(&mut self) -> Fallible<()> {
        self.processes.iter_mut().try_for_each(Process::expect_running)
    }
}

fn nanos_since(zero: Instant) -> u64 {
    u64::try_from(zero.elapsed().as_nanos()).unwrap_or(u64::MAX)
}
