//! The table of failures and latencies while one node fails; see `failover.rs` in the library.

use annulus_tests::failover::FailoverReport;

/// `ANNULUS_FAILOVER_EVENT` selects events by a part of their names, and `ANNULUS_FAILOVER_SEED` another seed.
#[test]
#[ignore = "slow"]
fn applications_do_not_notice_one_failing_node() {
    let seed = std::env::var("ANNULUS_FAILOVER_SEED").map_or(1, |it| it.parse().unwrap());
    let filter = std::env::var("ANNULUS_FAILOVER_EVENT").unwrap_or_default();
    let FailoverReport { table, problems } = FailoverReport::measure(seed, &filter);
    println!("seed {seed}\n{}", table.join("\n"));
    assert!(table.len() > 1, "no event matches `{filter}`");
    assert!(problems.is_empty(), "seed {seed}\n{}\n{}", table[0], problems.join("\n"));
}
