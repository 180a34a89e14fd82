//! The table of operations and impairments; see `availability.rs` in the library.

use annulus_tests::availability::AvailabilityScenario;

/// Each impairment runs on one of the cluster shapes. `swarm --scenario availability` runs the others.
#[test]
fn every_operation_succeeds_under_every_impairment() {
    let run = |seed| AvailabilityScenario::draw(seed).run().err();
    let failures: Vec<String> = (0..AvailabilityScenario::IMPAIRMENTS).filter_map(run).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
