//! T1, T3, T5, T7: a crash at every change of the disk; see `engine_scenario.rs`.

use annulus_tests::engine_scenario::{CrashScenario, run_crash};
use annulus_tests::workload::Mix;

#[test]
fn short_script_survives_a_crash_at_every_disk_change() {
    let scenario = CrashScenario {
        seed: 1,
        operations: 200,
        image_one_in: 1,
        survivors: 4,
        mix: Mix::script(),
    };
    let images = run_crash(scenario);
    println!("{images:?}");
    assert!(images.checked > 1_000 && images.cut > 50, "{images:?}");
}

#[test]
fn long_scripts_with_heavy_compaction_survive_crashes() {
    for seed in 10..16 {
        println!("seed {seed}");
        let mix = Mix { value_size_max: 1_500, ..Mix::script() };
        run_crash(CrashScenario { seed, operations: 900, image_one_in: 40, survivors: 1, mix });
    }
}
