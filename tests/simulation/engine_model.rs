//! Random operations on one shard against the model; see `engine_scenario.rs`.

use annulus_tests::engine_scenario::run_model;
use annulus_tests::workload::Mix;

#[test]
fn results_match_the_model() {
    for seed in 0..12 {
        println!("seed {seed}");
        run_model(seed, 1_500, Mix::default());
    }
}

#[test]
fn hot_keys_with_many_versions_match_the_model() {
    for seed in 100..106 {
        println!("seed {seed}");
        run_model(seed, 1_500, Mix { key_count: 6, ..Mix::default() });
    }
}

#[test]
fn many_keys_in_many_tables_match_the_model() {
    for seed in 200..203 {
        println!("seed {seed}");
        let mix = Mix { key_count: 2_000, value_size_max: 900, ..Mix::default() };
        run_model(seed, 3_000, mix);
    }
}

#[test]
fn expiring_values_match_the_model() {
    for seed in 300..306 {
        println!("seed {seed}");
        run_model(seed, 1_200, Mix { ttl_one_in: 1, ..Mix::default() });
    }
}
