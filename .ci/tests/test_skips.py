"""Tests which skips a run accepts, and the probes that report them. Run it with `.ci/run only tiers`."""

from __future__ import annotations

import contextlib
import io
import os
import subprocess
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from tiers import changes, cli, skips
from tiers.runner import Lane, Step
from tiers.skips import Policy

# Replaces the functions that would need root, and shows the command line of the tests.
UNPRIVILEGED = 'as_root() { return 1; }; cargo() { echo "cargo $*"; }; '
PRIVILEGED = "as_root() { true; }; "


class InRun(unittest.TestCase):
    def setUp(self) -> None:
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.dir = Path(directory.name)

    def run_step(self, command: str, policy: Policy = Policy.ANYTHING, **variables: str) -> tuple[bool, str]:
        """Returns whether the run passed, and its output. The host has no releases and no cached tools."""
        output = io.StringIO()
        absent = {"RELEASES_DIR": f"{self.dir}/none", "ANNULUS_RELEASED": "", "XDG_CACHE_HOME": str(self.dir)}
        with mock.patch.dict(os.environ, {**absent, **variables}), mock.patch.object(cli, "LOGS", self.dir):
            with contextlib.redirect_stdout(output), cli.Run(policy) as run:
                passed = run.steps([Step("sample", Lane.MAIN, command)])
        return passed, output.getvalue()

    def accepted_by(self, command: str) -> set[Policy]:
        return {policy for policy in Policy if self.run_step(command, policy)[0]}


class Policies(InRun):
    def test_ci_and_releases_are_strict(self) -> None:
        self.assertIs(Policy.of(None, {}), Policy.ANYTHING)
        self.assertIs(Policy.of("only", {"CI": "false"}), Policy.ANYTHING)
        self.assertIs(Policy.of(None, {"CI": "true"}), Policy.ONLY_ADVISORIES)
        self.assertIs(Policy.of("release", {}), Policy.ONLY_ADVISORIES)

    def test_missing_releases_fail_only_a_strict_run_and_the_summary_names_the_step(self) -> None:
        for policy, line in (Policy.ANYTHING, "lacks something: sample"), (Policy.ONLY_ADVISORIES, "this run: sample"):
            passed, output = self.run_step("check_released_data", policy)
            self.assertEqual(passed, policy is Policy.ANYTHING)
            self.assertRegex(output, f"(?s)== summary.*MISSING released data.*{line}")

    def test_strict_run_accepts_a_missing_advisory_database_and_nothing_beside_it(self) -> None:
        self.assertEqual(self.accepted_by("missing 'advisory database: a'"), set(Policy))
        self.assertEqual(self.accepted_by("has_released_data || missing 'advisory database: a'"), {Policy.ANYTHING})

    def test_summary_repeats_the_end_of_a_failed_log(self) -> None:
        summary = self.run_step("seq 100; false")[1].partition("== summary")[2]
        self.assertRegex(summary, r"CPU\n89\n(?s:.*)\n100\n    see .* GiB free")

    def test_failure_is_never_a_skip(self) -> None:
        for command in "has_released_data || true; false", "false; has_released_data", "exit 77":
            self.assertEqual(self.accepted_by(command), set(), command)

    def test_skipped_test_needs_the_probe_that_explains_it(self) -> None:
        skip = "echo '*** SKIPPED a: cannot create a network namespace'"
        probe = "has_user_namespaces false"
        self.assertEqual(self.accepted_by(skip), set())
        self.assertEqual(self.accepted_by(f"has_released_data || {skip}"), set())
        self.assertEqual(self.accepted_by(f"{probe} || {skip}"), {Policy.ANYTHING})
        self.assertEqual(self.accepted_by(f"{probe} || {skip}; echo '*** SKIPPED c'"), set())

    def test_explanations_quote_existing_tests(self) -> None:
        for reason in skips.EXPLANATIONS:
            self.assertTrue(changes.git("grep", "-F", reason, "--", "*.py", ":!.ci"))


class Probes(InRun):
    def test_package_is_missing_only_if_it_cannot_be_installed(self) -> None:
        self.assertEqual(self.accepted_by(f"{UNPRIVILEGED}need no-such-program; false"), {Policy.ANYTHING})
        failing = "can_install() { true; }; install_packages() { false; }; need no-such-program"
        self.assertEqual(self.accepted_by(failing), set())

    def test_failed_installation_from_conda_is_a_failure(self) -> None:
        self.assertEqual(self.accepted_by("micromamba() { false; }; need_from_conda a b"), set())

    def test_advisory_database_is_missing_only_if_none_is_named(self) -> None:
        passed, output = self.run_step(f"HOME={self.dir}; check_advisories", Policy.ONLY_ADVISORIES, ADVISORY_DB="")
        self.assertTrue(passed)
        self.assertIn("MISSING advisory database", output)
        self.assertFalse(self.run_step("check_advisories", ADVISORY_DB=f"{self.dir}/none")[0])

    def test_advisory_in_either_lock_file_fails(self) -> None:
        (self.dir / "crates").mkdir()
        for manifest in "Cargo.toml", "net/python/Cargo.toml":
            tools = f'need_cargo_deny() {{ true; }}; cargo() {{ [ "$3" != {manifest} ]; }}; target={self.dir}'
            self.assertFalse(self.run_step(f"{tools}; check_advisories", ADVISORY_DB=str(self.dir))[0])

    def test_failed_probe_is_a_failure(self) -> None:
        self.assertEqual(self.accepted_by("skip_unless root false"), set())

    def test_process_tests_leave_out_only_what_the_host_lacks(self) -> None:
        passed, output = self.run_step(f"{UNPRIVILEGED}extended_process_tests")
        [command] = [line.split() for line in output.splitlines() if line.startswith("cargo test")]
        self.assertTrue(passed)
        self.assertIn("::readme_quick_start_runs", command)
        self.assertIn("::backup_of_a_released_node_is_restored", command)
        self.assertNotIn("::fallback_is_reported_everywhere", command)
        self.assertNotIn("--config", command)

    def test_probe_that_succeeds_leaves_out_nothing(self) -> None:
        command = f'{PRIVILEGED}skips=(); skip_unless root has_root; [ "${{#skips[@]}}" = 0 ]'
        self.assertEqual(self.accepted_by(command), set(Policy))

    def test_each_attribute_yields_one_test(self) -> None:
        attributes = changes.git("grep", "--untracked", "-F", '#[ignore = "needs root"]', "--", "*.rs")
        names = subprocess.check_output(["bash", "-c", "source .ci/steps.sh; tests_that_need root"], text=True)
        self.assertEqual(len(names.split()), len(attributes.splitlines()))


if __name__ == "__main__":
    unittest.main()
