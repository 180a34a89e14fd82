//! Proves the kit with deliberately broken drivers and test programs.

#![expect(clippy::disallowed_methods, reason = "a test waits for another process")]

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, thread};

use annulus_conformance::{Commands, KitError, Options, Verdict, run, scenario_names};

const FLAWED_DRIVER: &str = env!("CARGO_BIN_EXE_flawed-driver");

/// Each defect of `flawed/driver.rs`, with the scenario that must find it and the start of the failure.
const DEFECTS: &[(&str, &str, &str)] = &[
    ("header-checksum", "header checksums", "rule 7, close"),
    ("body-checksum", "body checksums", "rule 7, close"),
    ("slice-checksum", "body checksums", "rule 7, verify"),
    ("replies-in-order", "replies out of order", "rules 7 and 10,"),
    ("any-opcode", "unexpected replies", "rule 7,"),
    ("reused-ids", "late replies", "rule 8, do not reuse"),
    ("forgotten-requests", "late replies", "rule 8, discard"),
    ("window", "windows", "rule 9,"),
    ("event-window", "windows", "rule 9,"),
    ("forgotten-requests", "windows", "rule 9,"),
    ("no-deadline", "deadlines", "rule 13, send"),
    ("timeout-per-attempt", "deadlines", "rule 13, send"),
    ("no-timeout", "deadlines", "rule 13, end"),
    ("relative-writes", "absolute deadlines", "rule 14,"),
    ("late-deadline", "absolute deadlines", "rule 14,"),
    ("stale-clock", "absolute deadlines", "rule 15,"),
    ("first-node", "key hash", "rules 16 and 17,"),
    ("first-shard", "key hash", "rules 16 and 17,"),
    ("no-placement-group", "key hash", "rules 16 and 17,"),
    ("hash-1-3", "key hash", "rules 16 and 17,"),
    ("hash-4-8", "key hash", "rules 16 and 17,"),
    ("hash-9-16", "key hash", "rules 16 and 17,"),
    ("hash-17-128", "key hash", "rules 16 and 17,"),
    ("hash-129-240", "key hash", "rules 16 and 17,"),
    ("hash-241-1024", "key hash", "rules 16 and 17,"),
    ("hash-1025-4096", "key hash", "rules 16 and 17,"),
    ("whole-item-key", "item groups", "rule 16,"),
    ("resent-writes", "a connection that ends", "rules 26 and 30,"),
    ("no-pause", "busy once, with a pause", "rule 27,"),
    ("plain-hedges", "unrepeatable writes", "rules 26 and 44,"),
    ("plain-hedges", "hedged writes", "rules 31 and 48,"),
];

fn options(program: &[&str], only: Option<&str>) -> Options {
    let program = program.iter().map(Into::into).collect();
    Options { program, only: only.map(str::to_owned), commands: Commands::All }
}

/// The failure of each scenario that has run, or `None` for one that has passed.
fn verdicts(options: &Options) -> Vec<Option<String>> {
    let mut verdicts = Vec::new();
    let count = run(options, &AtomicBool::new(false), &mut |it| verdicts.push(it.failure.clone()));
    assert_eq!(count.expect("the kit runs"), verdicts.iter().flatten().count());
    verdicts
}

fn failure(program: &[&str], scenario: &str) -> Option<String> {
    let mut verdicts = verdicts(&options(program, Some(scenario)));
    assert_eq!(verdicts.len(), 1);
    verdicts.remove(0)
}

#[test]
fn each_defect_fails_its_scenario() {
    // Most of the time is spent waiting.
    thread::scope(|scope| {
        for (defect, scenario, rule) in DEFECTS {
            scope.spawn(move || {
                let failure = failure(&[FLAWED_DRIVER, defect], scenario).unwrap_or_default();
                println!("{defect}: {failure}");
                assert!(failure.starts_with(rule), "{defect} in `{scenario}`: {failure:?}");
                assert!(failure.contains("the server last saw"), "{defect}: {failure}");
            });
        }
    });
}

#[test]
fn driver_without_a_defect_passes_those_scenarios() {
    for scenario in DEFECTS.iter().map(|it| it.1).collect::<BTreeSet<_>>() {
        assert_eq!(failure(&[FLAWED_DRIVER], scenario), None, "{scenario}");
    }
}

#[test]
fn scenario_does_not_apply_without_its_optional_feature() {
    for scenario in ["hedged reads", "locks"] {
        let (options, mut log) = (options(&[FLAWED_DRIVER], Some(scenario)), String::new());
        assert_eq!(run(&options, &AtomicBool::new(false), &mut |it| log += &it.log).unwrap(), 0);
        assert!(log.contains("not applicable"), "{log}");
    }
}

#[test]
fn failures_name_their_cause() {
    for (program, scenario, cause) in [
        (&[FLAWED_DRIVER, "no-deadline"][..], "deadlines", "a request that had no deadline"),
        (
            &[FLAWED_DRIVER, "no-slices"],
            "values",
            "limit of 32 KiB; send a larger message in slices",
        ),
        (&["true"], "key hash", "the first one is dead on purpose"),
    ] {
        let failure = failure(program, scenario).unwrap();
        assert!(failure.contains(cause), "{failure}");
    }
}

#[test]
fn unsupported_command_fails_its_scenario() {
    let failure = failure(&[FLAWED_DRIVER], "pipelined writes").unwrap();
    assert!(failure.contains("`pipeline a 1,2,3,4,5` is unsupported"), "{failure}");
}

#[test]
fn broken_program_fails_every_scenario() {
    for (program, reason) in [
        (&["cat"][..], "returned `get ready`"),
        (&["true"], "the program has ended"),
        (&["yes", "@1 ok"], "is not the result of a running command"),
        (&["cat", "/dev/zero"], "a line of more than 1 MiB"),
    ] {
        let verdicts = verdicts(&options(program, None));
        assert_eq!(verdicts.len(), scenario_names().len());
        assert!(verdicts.iter().all(|it| it.as_ref().unwrap().contains(reason)), "{verdicts:?}");
    }
}

#[test]
fn exit_code_and_log_of_the_program_are_reported() {
    let script = format!("{FLAWED_DRIVER}; seq 10000 >&2; exit 66");
    let (options, mut verdicts) = (options(&["sh", "-c", &script], Some("values")), Vec::new());
    run(&options, &AtomicBool::new(false), &mut |it| verdicts.push(it.clone())).unwrap();
    let Verdict { failure, log, .. } = &verdicts[0];
    assert!(failure.as_ref().unwrap().ends_with("exit status: 66"), "{failure:?}");
    assert!(log.ends_with("| 10000\n") && log.lines().count() < 1000, "{log}");
}

#[test]
fn missing_program_is_one_error() {
    let options = options(&["/nonexistent"], None);
    let error = run(&options, &AtomicBool::new(false), &mut |it| panic!("{it}")).unwrap_err();
    assert!(error.to_string().starts_with("cannot start `/nonexistent`: "), "{error}");
}

#[test]
fn unknown_scenario_is_an_error() {
    let result = run(&options(&["cat"], Some("value")), &AtomicBool::new(false), &mut |_| {});
    let error = result.unwrap_err().to_string();
    assert!(error.starts_with("unknown scenario `value`: expected one of `values`, "), "{error}");
}

#[test]
fn stopped_kit_kills_and_reaps_its_program() {
    let (file, stop) = (tempfile::NamedTempFile::new().unwrap(), AtomicBool::new(false));
    let script = format!("echo $$ > {}; exec sleep 100", file.path().display());
    let options = options(&["sh", "-c", &script], Some("values"));
    let pid = || fs::read_to_string(&file).unwrap();
    thread::scope(|scope| {
        let kit = scope.spawn(|| run(&options, &stop, &mut |it| panic!("{it}")));
        while !pid().ends_with('\n') && !kit.is_finished() {
            thread::sleep(Duration::from_millis(5));
        }
        stop.store(true, Ordering::Relaxed);
        assert!(matches!(kit.join().unwrap(), Err(KitError::Interrupted)));
    });
    assert!(!Path::new("/proc").join(pid().trim()).exists());
}

#[test]
fn scenarios_are_all_documented() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/conformance.md");
    let page = fs::read_to_string(path).unwrap();
    let section = page.split("## Scenarios").nth(1).unwrap();
    let list = section.split("\n\n").find(|it| it.starts_with("- ")).unwrap();
    let names: Vec<&str> = list.split('`').skip(1).step_by(2).collect();
    assert_eq!(names, scenario_names());
}
