//! T11, T12, T14 to T16, T18: failing operations, a full disk, damaged, missing and foreign files.
//! Each reply is correct or a clear error; never wrong, never "absent" for a key that exists.

use annulus_engine::options::SpaceOptions;
use annulus_engine::sim::{Fault, Op, Rng, Rule};
use annulus_tests::engine_scenario::{
    run_damage, run_faults, run_foreign, run_full, single_faults,
};
use annulus_tests::workload::Mix;

fn mix() -> Mix {
    Mix { value_size_max: 900, weights: [20, 50, 10, 2, 2, 1, 2, 2, 2, 1], ..Mix::default() }
}

#[test]
fn single_failed_operation_loses_no_acknowledged_write() {
    for nth in [1, 2, 3, 5, 9, 17, 40] {
        for (index, rule) in single_faults(nth).into_iter().enumerate() {
            println!("nth {nth} rule {index}: {rule:?}");
            run_faults(nth, 240, mix(), &[rule]);
        }
    }
}

#[test]
fn permanent_failure_stops_only_dependent_operations() {
    for op in [Op::Read, Op::Write, Op::Sync, Op::SyncDir, Op::Rename, Op::Open, Op::Remove] {
        for place in ["table", "log", "MANIFEST"] {
            println!("{op:?} on {place}");
            let rule = Rule::nth(op, 2, Fault::Eio).on(place).forever();
            run_faults(7, 240, mix(), &[rule]);
        }
    }
}

#[test]
fn engine_survives_several_faults_in_one_run() {
    for seed in 0..25 {
        println!("seed {seed}");
        let mut rng = Rng::new(seed);
        let rules: Vec<Rule> =
            (0..3).flat_map(|_| annulus_tests::faults::draw_rules(&mut rng)).collect();
        run_faults(seed, 240, mix(), &rules);
    }
}

#[test]
fn file_damage_never_causes_a_wrong_result() {
    for kind in ["table/", "log/", "MANIFEST", "IDENTITY", "WARM"] {
        let verdicts = run_damage(3, 60, |path| path.to_string_lossy().contains(kind));
        println!("{kind}: {verdicts:?}");
        assert!(verdicts.struck > 0, "{kind}: nothing was damaged");
    }
}

#[test]
fn misplaced_files_are_refused_or_harmless() {
    let verdicts = run_foreign(3);
    println!("{verdicts:?}");
    assert!(verdicts.struck >= 5 && verdicts.refused + verdicts.partial > 0, "{verdicts:?}");
}

#[test]
fn full_disk_refuses_writes_and_resumes_when_space_returns() {
    for seed in 0..4 {
        println!("seed {seed}, space is kept back");
        let space =
            SpaceOptions { pace_below: 400 << 10, refuse_below: 300 << 10, reserve: 150 << 10 };
        run_full(seed, space);
    }
}

#[test]
fn completely_full_disk_loses_nothing() {
    for seed in 10..14 {
        println!("seed {seed}");
        run_full(seed, SpaceOptions { pace_below: 0, refuse_below: 0, reserve: 0 });
    }
}
