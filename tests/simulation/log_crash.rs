//! T1, T3, T5, T7, T14 to T16 for the commit log; see `log_scenario.rs`.

use annulus_tests::log_scenario::{LogScenario, run_scenario};

#[test]
fn crash_at_any_change_keeps_acked_records_and_leaves_no_hole() {
    for seed in 0..12 {
        println!("seed {seed}");
        run_scenario(LogScenario {
            seed,
            steps: 60,
            image_one_in: 1,
            faults: false,
            periodic: false,
        });
    }
}

#[test]
fn busy_log_replays_across_many_restarts() {
    for seed in 100..140 {
        println!("seed {seed}");
        run_scenario(LogScenario {
            seed,
            steps: 400,
            image_one_in: 40,
            faults: false,
            periodic: false,
        });
    }
}

#[test]
fn disk_failure_poisons_the_log_and_keeps_acked_records() {
    for seed in 200..260 {
        println!("seed {seed}");
        run_scenario(LogScenario {
            seed,
            steps: 200,
            image_one_in: 15,
            faults: true,
            periodic: false,
        });
    }
}

#[test]
fn unopenable_segment_does_not_hide_later_segments() {
    // The file was created, the open after it failed, and the log continued in the next segment:
    // replay took the empty segment for the end and dropped twelve acknowledged records.
    run_scenario(LogScenario {
        seed: 211,
        steps: 200,
        image_one_in: 15,
        faults: true,
        periodic: false,
    });
}

#[test]
fn periodic_log_loses_only_the_unsynced_suffix() {
    for seed in 300..320 {
        println!("seed {seed}");
        run_scenario(LogScenario {
            seed,
            steps: 200,
            image_one_in: 10,
            faults: seed % 2 == 0,
            periodic: true,
        });
    }
}

#[test]
fn periodic_log_does_not_spin_on_a_blocked_deadline() {
    // Seed 301: the deadline of the idle mark had passed while records waited for theirs, and the
    // writer polled the clock without ever yielding: the shard hung.
    run_scenario(LogScenario {
        seed: 301,
        steps: 200,
        image_one_in: 50,
        faults: false,
        periodic: true,
    });
}

#[test]
fn periodic_log_records_a_clean_close() {
    // Seed 1882389721645114: an idle mark was written without a sync, and the close record after it
    // with one; the power cut lost the mark, and the close record was not found.
    let seed = 1_882_389_721_645_114;
    run_scenario(LogScenario { seed, steps: 267, image_one_in: 56, faults: false, periodic: true });
}
