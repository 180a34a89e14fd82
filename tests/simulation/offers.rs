//! The random scenarios reach the one-round write, and notice a replica that ignores an offer's base.

use annulus_node::internal::SafetyRule;
use annulus_tests::cluster_scenario::ClusterScenario;

use crate::planted_bugs::{Variant, assert_caught};

#[test]
#[ignore = "slow"]
fn scenarios_fail_if_replicas_take_offers_on_outdated_bases() {
    assert_caught(&["register"], |seed, variant| {
        // The search starts at the first seed that fails, because few do.
        let mut scenario = ClusterScenario::draw_with_register_batches(45 + seed);
        scenario.options.disabled_safety_rule =
            (variant == Variant::Faulty).then_some(SafetyRule::CompareBase);
        scenario.run()
    });
}
