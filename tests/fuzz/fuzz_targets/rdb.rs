//! Reads arbitrary bytes as a Redis snapshot. The parser must not panic, hang, or exceed its limits.
#![no_main]

// The parser is private to the program, so its source is compiled here.
#[path = "../../../src/cli/import/migrate"]
#[expect(dead_code, reason = "only the parser is used")]
mod migrate {
    mod entry;
    mod rdb;

    use entry::{Entry, Item, Limits, Value};

    pub(crate) fn read(data: &[u8]) {
        let limits = Limits { key_size_max: 64, value_size_max: 4096 };
        let Ok(mut snapshot) = rdb::Snapshot::open(data, limits) else { return };
        while let Ok(Some(item)) = snapshot.next() {
            let Item::Key(Entry { key, value, .. }) = item else { continue };
            let size = match value {
                Value::String(bytes) => bytes.len(),
                Value::Hash(fields) => fields.iter().map(|it| it.name.len() + it.value.len()).sum(),
                _ => 0,
            };
            assert!(key.len() <= limits.key_size_max + 1 && size <= limits.value_size_max);
        }
    }
}

libfuzzer_sys::fuzz_target!(|data: &[u8]| migrate::read(data));
