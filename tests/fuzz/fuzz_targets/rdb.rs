//! Reads arbitrary bytes as a Redis snapshot and as a payload of RESTORE. The parser must not panic, hang, or exceed
//! its limits.
#![no_main]

#[path = "../src/rdb.rs"]
mod check;

use annulus_net::internal::{Entry, Limits, Record, Snapshot, Value, assert_payload_bounded};

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    check::assert_bounded(data, Limits { key_size_max: 64, value_size_max: 4096 });
    assert_payload_bounded(data, 4096);
});
