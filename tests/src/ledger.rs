//! The ledger of costs: fixed workloads whose instructions, allocations, messages and bytes are counted.
//!
//! `rows.rs` runs the workloads, `file.rs` stores their counts, and `check.rs` compares them. The program `ledger`
//! supplies the meter. `bench/ledger.md` describes what is counted.
//!
//! Invariant: only the columns in [`BUILD_COLUMNS`] depend on the compiler and its options.

pub mod check;
pub mod file;
pub mod rows;

/// The counts that depend on the build.
pub const BUILD_COLUMNS: [&str; 4] = ["instructions", "l1-misses", "ll-misses", "allocations"];
/// The counts that are equal in all builds.
pub const IO_COLUMNS: [&str; 6] =
    ["peer-messages", "peer-bytes", "log-bytes", "log-syncs", "read-bytes", "written-bytes"];
