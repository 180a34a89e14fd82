//! Reads arbitrary bytes as a Redis snapshot. The parser must not panic, hang, or exceed its limits.
#![no_main]

#[path = "../src/rdb.rs"]
mod check;

use annulus_net::internal::{Entry, Limits, Record, Snapshot, Value};

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    check::assert_bounded(data, Limits { key_size_max: 64, value_size_max: 4096 });
});
