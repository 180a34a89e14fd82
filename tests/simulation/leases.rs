//! The drivers' locks in simulated clusters: one holder at a time, rising tokens, and no value without a claim.

use annulus_tests::lease_scenario::LeaseScenario;
use annulus_tests::scenarios::{assert_mostly_proved, feature_seeds};

#[test]
#[ignore = "slow"]
fn locks_are_exclusive_under_all_faults() {
    let run = |seed| LeaseScenario::draw(seed).run().unwrap_or_else(|found| panic!("{found}"));
    let (acquisitions, tallies): (Vec<_>, Vec<_>) = feature_seeds("leases").map(run).unzip();
    assert_mostly_proved(tallies);
    assert!(acquisitions.iter().sum::<u64>() > 100, "{acquisitions:?}");
}

#[test]
#[ignore = "slow"]
fn lease_must_end_during_a_suspension() {
    let shows_two_holders = |seed| {
        let mut scenario = LeaseScenario::draw(seed);
        scenario.rules.uses_boot_clock = false;
        scenario.run().is_err_and(|found| found.contains("hold the lock together"))
    };
    assert!((0..100).any(shows_two_holders));
}
