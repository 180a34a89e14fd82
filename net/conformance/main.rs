//! Tries a client driver against a server that misbehaves as the protocol allows.
//! See `docs/reference/conformance.md`.
//!
//! ```text
//! cargo run -p annulus-net --example conformance -- PROGRAM [ARGUMENT...]
//! ```
//! Invariant: the server breaks no rule of the protocol, so a driver that fails here fails in production too.

#![expect(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "threads of a tool, not of a shard"
)]

mod scenarios;
mod server;

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::process::{Child, ChildStdin, Command, ExitCode, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use scenarios::{Expected, SCENARIOS, Scenario};
use server::{Server, Violation};

/// A driver has a time-out of a second; this is many of them.
const ANSWER_TIME: Duration = Duration::from_secs(15);

/// Why a scenario failed.
#[derive(Debug, thiserror::Error)]
enum ScenarioError {
    #[error("no program given: name the program that runs your driver")]
    NoProgram,
    #[error("cannot start the server: {0}")]
    StartServer(io::Error),
    #[error("cannot start `{program}`: {source}")]
    StartProgram { program: String, source: io::Error },
    #[error("the program has ended: {0}")]
    ProgramEnded(io::Error),
    #[error("no outcome within {ANSWER_TIME:?}")]
    NoOutcome,
    #[error("`{}`: {}, expected {expected:?}", shown(.command), shown(.outcome))]
    WrongOutcome { command: String, outcome: String, expected: &'static Expected },
    #[error(transparent)]
    Violation(#[from] Violation),
}

/// The program around the driver: one line for each command, and one for its outcome.
struct Driver {
    process: Child,
    input: ChildStdin,
    answers: mpsc::Receiver<String>,
}

impl Driver {
    fn start(command: &[String], address: &str) -> Result<Driver, ScenarioError> {
        let [program, arguments @ ..] = command else {
            return Err(ScenarioError::NoProgram);
        };
        let mut process = Command::new(program)
            .args(arguments)
            .env("ANNULUS_ADDRESS", address)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .map_err(|source| ScenarioError::StartProgram { program: program.clone(), source })?;
        let input = process.stdin.take().expect("stdin is piped");
        let output = process.stdout.take().expect("stdout is piped");
        let (sender, answers) = mpsc::channel();
        thread::spawn(move || {
            for line in BufReader::new(output).lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    break;
                }
            }
        });
        Ok(Driver { process, input, answers })
    }

    fn send_command(&mut self, command: &str) -> Result<String, ScenarioError> {
        writeln!(self.input, "{command}")
            .and_then(|()| self.input.flush())
            .map_err(ScenarioError::ProgramEnded)?;
        let answer = self.answers.recv_timeout(ANSWER_TIME);
        answer.map_err(|_| ScenarioError::NoOutcome)
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        // It may have ended.
        let _ = self.process.kill().and_then(|()| self.process.wait());
    }
}

fn shown(text: &str) -> String {
    let short: String = text.chars().take(40).collect();
    if short.len() < text.len() { format!("{short}.. ({} bytes)", text.len()) } else { short }
}

fn run(scenario: &Scenario, command: &[String]) -> Result<(), ScenarioError> {
    let server = Server::start(scenario.fault).map_err(ScenarioError::StartServer)?;
    let mut driver = Driver::start(command, server.address())?;
    for (line, expected) in scenario.steps {
        let line = line.replace("LONG", &"x".repeat(100_000));
        let outcome = driver.send_command(&line)?;
        let is_expected = match expected {
            Expected::One(wanted) => outcome == wanted.replace("LONG", &"x".repeat(100_000)),
            Expected::Either(wanted) => wanted.contains(&outcome.as_str()),
        };
        if !is_expected {
            return Err(ScenarioError::WrongOutcome { command: line, outcome, expected });
        }
    }
    server.violation().map_or(Ok(()), |violation| Err(violation.into()))
}

fn main() -> ExitCode {
    let command: Vec<String> = std::env::args().skip(1).collect();
    let mut code = ExitCode::SUCCESS;
    for scenario in SCENARIOS {
        match run(scenario, &command) {
            Ok(()) => println!("ok      {}", scenario.name),
            Err(error) => {
                println!("FAILED  {}: {error}", scenario.name);
                code = ExitCode::FAILURE;
            }
        }
    }
    code
}
