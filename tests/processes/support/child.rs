//! Runs one test again in a process of its own, for tests that fork or that observe their own exit.

use std::process::Command;

/// Set only in the child process.
const VARIABLE: &str = "TEST_CHILD_ARGUMENT";

/// In a child process, the argument that was given to [`run`].
pub(crate) fn argument() -> Option<String> {
    std::env::var(VARIABLE).ok()
}

/// Runs the test with this full name in a child process, and asserts that it passes.
pub(crate) fn run(test: &str, argument: &str) {
    super::schedule::admit();
    let mut child = Command::new(std::env::current_exe().expect("a process has an executable"));
    let output = child.args(["--exact", test]).env(VARIABLE, argument).output();
    let output = output.expect("the test program starts");
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|it| String::from_utf8_lossy(it));
    let has_passed = output.status.success() && stdout.contains(" 1 passed");
    assert!(has_passed, "{}: {stdout}{stderr}", output.status);
}
