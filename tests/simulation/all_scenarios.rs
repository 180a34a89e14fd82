//! Runs the seeds that all scenarios share; see `scenarios.rs` in the library.

use std::panic::catch_unwind;

use annulus_tests::scenarios::{
    DEFAULT_SEEDS, EXTENDED_SEEDS, SCENARIOS, Scenario, assert_mostly_proved,
};

#[test]
fn every_scenario_passes_with_the_default_seeds() {
    run_all(|_| DEFAULT_SEEDS.collect());
}

#[test]
#[ignore = "slow"]
fn every_scenario_passes_with_the_extended_seeds() {
    run_all(|it| EXTENDED_SEEDS.filter(|seed| !it.feature_seeds.contains(seed)).collect());
}

fn run_all(seeds_of: fn(&Scenario) -> Vec<u64>) {
    let (mut failed, mut tallies) = (Vec::new(), Vec::new());
    for scenario in SCENARIOS {
        for seed in seeds_of(scenario) {
            match catch_unwind(|| scenario.run(seed)) {
                Ok(stats) => tallies.extend(stats.map(|it| it.tally)),
                Err(_) => failed.push(scenario.replay_command(seed)),
            }
        }
    }
    assert!(failed.is_empty(), "replay the failures with:\n{}", failed.join("\n"));
    assert_mostly_proved(tallies);
}
