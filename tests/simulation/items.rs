//! Ordered items in simulated clusters; see `item_scenario.rs`.

use annulus_tests::item_history::ItemStats;
use annulus_tests::item_scenario::ItemScenario;
use annulus_tests::scenarios::feature_seeds;

#[test]
#[ignore = "slow"]
fn range_reads_lose_and_revive_no_item_under_faults_and_topology_changes() {
    let run = |seed| ItemScenario::draw(seed).run().unwrap_or_else(|found| panic!("{found}"));
    let stats: Vec<ItemStats> = feature_seeds("items").map(run).collect();
    let sum = |count: fn(&ItemStats) -> u64| stats.iter().map(count).sum::<u64>();
    let counts = [
        ("pages", 300, sum(|it| it.pages)),
        ("short pages", 20, sum(|it| it.short_pages)),
        ("required items", 2_000, sum(|it| it.required_items)),
        ("required deletes", 500, sum(|it| it.required_deletes)),
    ];
    println!("{counts:?}");
    assert!(counts.iter().all(|(_, least, count)| count >= least), "{counts:?}");
}
