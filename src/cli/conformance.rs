//! `annulus conformance`: runs the conformance kit on the test program of a driver.

use std::io::Write as _;

use annulus_conformance::{Commands, KitError, Options, stop_on_signals};

use crate::cli::arguments::ConformanceArguments;
use crate::cli::output::{Output, finish, many, print_to_stderr};
use crate::cli::{Exit, Failure, Outcome};

pub(super) fn run(arguments: ConformanceArguments) -> Outcome {
    let ConformanceArguments { only, program } = arguments;
    let options = Options { program, only, commands: Commands::All };
    let (mut output, mut written, mut total) = (Output::stdout(), Ok(()), 0);
    let failures = stop_on_signals().and_then(|stop| {
        annulus_conformance::run(&options, &stop, &mut |verdict| {
            if written.is_ok() {
                written = writeln!(output, "{verdict}").and_then(|()| output.flush());
            }
            print_to_stderr(&verdict.log);
            total += 1;
        })
    });
    finish(output, written)?;
    match failures {
        Ok(0) => {
            print_to_stderr(&format!("{} passed\n", many(total, "scenario")));
            Ok(Exit::Success)
        }
        Ok(count) => {
            Err(Failure::negative(format!("{count} of {} failed", many(total, "scenario"))))
        }
        Err(error @ KitError::UnknownScenario(_)) => Err(Failure::usage(error.to_string())),
        Err(error) => Err(Failure::negative(error.to_string())),
    }
}
