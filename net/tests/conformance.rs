//! The Rust driver in the conformance kit, and the example that runs the kit for programs with four commands.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::AtomicBool;

use annulus_conformance::{Commands, Options, Verdict, run};

/// Cargo builds the examples with the tests, in a directory above theirs.
fn example(name: &str) -> PathBuf {
    let own = std::env::current_exe().expect("it runs");
    let found = own.ancestors().map(|it| it.join("examples").join(name)).find(|it| it.exists());
    found
        .unwrap_or_else(|| panic!("{name} is missing: run `cargo build -p annulus-net --examples`"))
}

fn lines(driver: &Path) -> (bool, Vec<String>) {
    let output = Command::new(example("conformance")).arg(driver).output().expect("it starts");
    let text = String::from_utf8(output.stdout).expect("text");
    (output.status.success(), text.lines().map(str::to_owned).collect())
}

#[test]
fn rust_driver_passes_the_conformance_kit() {
    let program = vec![example("driver").into()];
    let options = Options { program, only: None, commands: Commands::All };
    let mut report = |verdict: &Verdict| print!("{verdict}\n{}", verdict.log);
    assert_eq!(run(&options, &AtomicBool::new(false), &mut report).unwrap(), 0);
}

#[test]
fn example_runs_the_scenarios_with_four_commands() {
    let (is_good, lines) = lines(&example("driver"));
    assert!(is_good && lines.len() == 11, "{lines:#?}");
}

#[test]
fn echoing_driver_fails_every_conformance_check() {
    let (is_good, lines) = lines(Path::new("cat"));
    assert!(!is_good && lines.iter().all(|line| line.starts_with("FAILED")), "{lines:#?}");
}
