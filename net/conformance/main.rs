//! Runs the scenarios of the conformance kit that need only the commands `get`, `put`, `delete` and `sleep`.
//! `annulus conformance` runs all scenarios. See `docs/reference/conformance.md`.
//!
//! ```text
//! cargo run -p annulus-net --example conformance -- PROGRAM [ARGUMENT...]
//! ```

use std::process::ExitCode;

use annulus_conformance::{Commands, Options, Verdict, run, stop_on_signals};

fn main() -> ExitCode {
    eprintln!(
        "This example runs only the scenarios for test programs with the commands get, put, delete \
         and sleep. To test all rules, run `annulus conformance -- PROGRAM`."
    );
    let program = std::env::args_os().skip(1).collect();
    let options = Options { program, only: None, commands: Commands::Basic };
    let mut report = |verdict: &Verdict| {
        println!("{verdict}");
        eprint!("{}", verdict.log);
    };
    match stop_on_signals().and_then(|stop| run(&options, &stop, &mut report)) {
        Ok(0) => return ExitCode::SUCCESS,
        Ok(_) => {}
        Err(error) => eprintln!("error: {error}"),
    }
    ExitCode::FAILURE
}
