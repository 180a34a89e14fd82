//! The `annulus` program: server and operator's tool. `src/cli/` has the commands.

#![forbid(unsafe_code)]

use std::process::ExitCode;

fn main() -> ExitCode {
    annulus::config::version::set_commit(annulus_commit::current!());
    annulus::cli::run(std::env::args_os())
}
