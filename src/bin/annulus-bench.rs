//! The `annulus-bench` program: the load generator, installed with the server. Its code is in `bench/`.

#![forbid(unsafe_code)]

use std::process::ExitCode;

fn main() -> ExitCode {
    annulus_bench::cli::main()
}
