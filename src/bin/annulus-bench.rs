//! The `annulus-bench` program: the load generator, installed with the server. Its code is in `bench/`.

#![forbid(unsafe_code)]

use std::process::ExitCode;

use annulus::config::version;

fn main() -> ExitCode {
    version::set_commit(annulus_commit::current!());
    annulus_bench::cli::main_with_version(version::text())
}
