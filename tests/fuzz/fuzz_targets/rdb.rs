//! Reads arbitrary bytes as a Redis snapshot. The parser must not panic, hang, or exceed its limits.
#![no_main]

// The parser is private to the program, so its source is compiled here.
#[path = "../../../src/cli/import/migrate"]
#[expect(dead_code, reason = "only the parser is used")]
mod migrate {
    #[path = "../../../../tests/fuzz/src/rdb.rs"]
    mod check;
    mod entry;
    mod rdb;

    use entry::{Entry, Item, Limits, Value};
    use rdb::Snapshot;

    pub(crate) fn read(data: &[u8]) {
        check::assert_bounded(data, Limits { key_size_max: 64, value_size_max: 4096 });
    }
}

libfuzzer_sys::fuzz_target!(|data: &[u8]| migrate::read(data));
