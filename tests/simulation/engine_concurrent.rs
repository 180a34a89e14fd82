//! Concurrent clients of one shard; see `concurrent_scenario.rs`.

use annulus_tests::concurrent_scenario::run_scenario;
use annulus_tests::engine_scenario::CrashScenario;
use annulus_tests::workload::Mix;

#[test]
fn reads_and_scans_stay_monotonic_while_tables_change() {
    for seed in 0..8 {
        println!("seed {seed}");
        let mix = Mix { key_count: 60, value_size_max: 1_200, ttl_one_in: 8, ..Mix::script() };
        run_scenario(
            CrashScenario { seed, operations: 2_000, image_one_in: u64::MAX, survivors: 1, mix },
            12,
        );
    }
}

#[test]
fn crash_with_many_clients_loses_no_acknowledged_write() {
    for seed in 20..26 {
        println!("seed {seed}");
        let mix = Mix { key_count: 40, value_size_max: 800, ..Mix::script() };
        let images = run_scenario(
            CrashScenario { seed, operations: 800, image_one_in: 25, survivors: 1, mix },
            16,
        );
        assert!(images.checked > 5, "{images:?}");
    }
}
