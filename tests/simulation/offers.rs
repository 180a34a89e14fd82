//! The random scenarios reach the one-round write, and notice if one of its rules is missing.

use annulus_node::internal::SafetyRule;
use annulus_tests::cluster_scenario::ClusterScenario;

use crate::planted_bugs::{Variant, assert_caught};

#[test]
#[ignore = "slow"]
fn scenarios_fail_without_a_rule_of_offers() {
    for (rule, checkers) in
        [(SafetyRule::CompareBase, ["register"]), (SafetyRule::ReserveOffered, ["converge"])]
    {
        assert_caught(&checkers, |seed, variant| {
            let mut scenario = ClusterScenario::draw_with_register_batches(seed);
            scenario.options.disabled_safety_rule = (variant == Variant::Faulty).then_some(rule);
            scenario.run()
        });
    }
}
