//! The rule that no crate grows unnoticed. A commit that exceeds a limit raises it here, and says why.

use std::collections::BTreeMap;

use crate::{assert_none, sources};

/// The most lines that each crate may have, without its tests, benchmarks and examples.
const LINES_MAX: &[(&str, usize)] = &[
    ("bench/", 17_400),
    ("bench/rivals/", 400),
    ("cluster/", 26_500),
    ("cluster/backup/", 18_500),
    ("cluster/node/", 73_900),
    ("engine/", 42_900),
    ("engine/model/", 4_400),
    ("net/", 6_500),
    ("net/client/", 18_300),
    ("net/conformance/", 5_100),
    ("net/python/", 3_700),
    ("net/redis/", 6_900),
    ("net/wire/", 6_100),
    ("src/", 20_000),
    ("src/admin/", 1_200),
    ("src/arguments/", 2_350),
    ("src/config/", 3_700),
    ("src/git_commit/", 100),
    ("src/server/", 17_400),
    ("tuning/", 2_900),
];

#[test]
fn crates_stay_within_their_lines() {
    let is_test = |part: &str| ["tests", "tests.rs", "benches", "examples"].contains(&part);
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    let mut found = Vec::new();
    for source in sources().iter().filter(|it| !it.path.split('/').any(is_test)) {
        let folders = LINES_MAX.iter().map(|it| it.0).filter(|it| source.path.starts_with(it));
        let product = source.text.split("#[cfg(test)]\nmod tests {").next().unwrap();
        match folders.max_by_key(|it| it.len()) {
            Some(folder) => *counts.entry(folder).or_default() += product.lines().count(),
            None => found.push(format!("{}: its crate has no limit", source.path)),
        }
    }
    for (folder, limit) in LINES_MAX {
        let count = counts.get(folder).copied().unwrap_or(0);
        // A limit that is far too high would guard nothing.
        if count > *limit || count + count / 20 + 200 < *limit {
            found.push(format!("{folder}: {count} lines, and a limit of {limit}"));
        }
    }
    assert_none("limits in tests/tidy/sizes.rs", &found);
}
