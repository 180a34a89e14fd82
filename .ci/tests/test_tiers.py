"""Tests the runner, the selection of steps and the release record. Run it with `.ci/run only tiers`."""

import contextlib
import io
import os
import re
import subprocess
import tempfile
import unittest
from dataclasses import replace
from pathlib import Path
from unittest import mock

from tiers import changes, cli, release, runner
from tiers.progress import Progress
from tiers.runner import Lane, Outcome, Step
from tiers.skips import Policy
from tiers.steps import BUILD, EXTENDED_PROCESSES, PROCESS_MODULES, RELEASE_ONLY, STEPS

RELEASE = (*RELEASE_ONLY, release.soak_step(1), *release.long_steps("random\n", 0))
BY_NAME = {step.name: step for step in (*STEPS, *RELEASE)}


class InDirectory(unittest.TestCase):
    def setUp(self):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.dir = Path(directory.name)


class Runner(InDirectory):
    def setUp(self):
        super().setUp()
        self.lock = os.open(self.dir, os.O_RDONLY)
        self.addCleanup(os.close, self.lock)

    def outcomes(self, *steps):
        results = []
        with contextlib.redirect_stdout(io.StringIO()):
            runner.run(steps, self.dir, self.lock, results.append)
        return {result.step.name: result.outcome for result in results}

    def test_step_passes_only_without_a_failure_or_a_skip(self):
        outcomes = self.outcomes(
            Step("early", Lane.MAIN, "false | cat; true"),
            Step("skip", Lane.MAIN, "echo '..*** SKIPPED a: b' >&2"),
            Step("good", Lane.MAIN, "true"),
        )
        self.assertEqual(outcomes, {"early": Outcome.FAILED, "skip": Outcome.SKIPPED, "good": Outcome.PASSED})

    def test_failure_in_the_first_lane_ends_the_run(self):
        outcomes = self.outcomes(Step("later", Lane.IDLE, "true"), Step("build", Lane.FIRST, "false"))
        self.assertEqual(outcomes, {"build": Outcome.FAILED})

    def test_late_step_times_out(self):
        self.assertEqual(self.outcomes(Step("a", Lane.MAIN, "sleep 100", timeout_s=0)), {"a": Outcome.TIMED_OUT})

    def test_interruption_ends_a_process_in_another_group(self):
        def interrupt(_):
            raise KeyboardInterrupt

        pid = self.dir / "pid"
        steps = [
            Step("long", Lane.MAIN, f"timeout 900 sh -c 'echo $$ >{pid}; exec sleep 900'; true"),
            Step("wait", Lane.IDLE, f"until [ -s {pid} ]; do sleep 0.1; done"),
        ]
        with self.assertRaises(KeyboardInterrupt), contextlib.redirect_stdout(io.StringIO()):
            runner.run(steps, self.dir, self.lock, interrupt)
        self.assertIn(os.getpid(), runner.live_processes())
        self.assertNotIn(int(pid.read_text()), runner.live_processes())


class Selection(unittest.TestCase):
    def commands(self, *paths):
        return {step.name: step.command for step in changes.select(paths)}

    def test_unknown_path_selects_all_steps(self):
        for path in "Cargo.lock", "Cargo.toml", ".ci/steps.sh", "new/file":
            self.assertEqual(changes.select(["README.md", path]), list(STEPS))

    def test_driver_selects_only_its_suites(self):
        self.assertEqual(set(self.commands("net/go/client.go")), {"tidy", "clients-go", "clients-faults"})

    def test_process_test_selects_its_module_and_its_users_unless_all_are_selected(self):
        path, name = "tests/processes/disk_full.rs", "extended-processes"
        self.assertEqual(self.commands(path)[name], "extended_process_tests availability:: disk_full::")
        self.assertEqual(self.commands(path, "src/server/lib.rs")[name], "extended_process_tests")

    def test_fix_selects_the_release_steps_that_test_it(self):
        def kinds(path):
            return {re.sub("^(seeds|fuzz)-.*", r"\1", step.name) for step in changes.select([path], RELEASE)}

        self.assertEqual(kinds("docs/operating/upgrade.md"), set())
        self.assertEqual(kinds("tests/vm/checks.sh"), {"vm"})
        self.assertEqual(kinds("net/go/client.go"), {"clients-api-go", "clients-released-go", "soak"})
        self.assertEqual(kinds("tests/src/checker.rs"), {"seeds", "properties", "release-ledger"})
        self.assertLessEqual({"seeds", "soak", "upgrade"}, kinds("cluster/node/src/lib.rs"))
        self.assertLessEqual({"seeds", "clients-released-rust"}, kinds("net/client/src/lib.rs"))
        self.assertEqual(changes.select(["Cargo.lock"], RELEASE), list(RELEASE))

    def test_every_release_step_has_a_rule(self):
        self.assertEqual([step.name for step in RELEASE if not step.paths], [])

    def tier(self, *arguments):
        with mock.patch("sys.argv", ["run", *arguments]), contextlib.redirect_stdout(io.StringIO()):
            return cli.steps_of(cli.parse())

    def test_default_tier_is_part_of_the_full_run_which_is_part_of_a_release(self):
        default, full, released = ({step.name for step in self.tier(*it)} for it in ([], ["full"], ["release"]))
        self.assertLess({"clippy", "tests", "released-data", "clients-python"}, default)
        self.assertLessEqual({"extended-processes", "extended-simulation", "clients-faults"}, full - default)
        self.assertEqual((default - full, full - released), (set(), {"new-seeds"}))

    def test_release_without_the_full_run_still_builds_and_upgrades(self):
        steps = self.tier("release", "--skip-full-run")
        self.assertEqual([step for step in steps if step in STEPS], [BUILD])
        self.assertIn(BY_NAME["upgrade"], steps)

    def test_rules_name_existing_files(self):
        files = changes.git("ls-files", "--cached", "--others", "--exclude-standard").splitlines()
        modules = [f"tests/processes/{name}.rs" for names in PROCESS_MODULES.values() for name in names]
        patterns = {*modules, *PROCESS_MODULES, *(pattern for step in BY_NAME.values() for pattern in step.paths)}
        unused = [it for it in patterns if not any(changes.matches(file, [it]) for file in files)]
        self.assertEqual(unused, [])


class InRepository(InDirectory):
    def setUp(self):
        super().setUp()
        self.addCleanup(os.chdir, Path.cwd())
        os.chdir(self.dir)
        Path("old").write_text("text")
        changes.git("init")
        changes.git("add", ".")
        changes.git(*"-c user.name=a -c user.email=a@localhost -c commit.gpgsign=false commit -m a".split())


class Repository(InRepository):
    def test_changes_include_both_names_of_a_move_and_new_files(self):
        changes.git("mv", "old", "moved")
        Path("new é").touch()
        self.assertEqual(changes.changed_paths("HEAD"), ["moved", "new é", "old"])


class Resumption(InRepository):
    GO, JAVA = BY_NAME["clients-go"], BY_NAME["clients-java"]

    def progress(self):
        return Progress(Path(".git/release.json"))

    def release_that_passed(self, *steps):
        progress = self.progress()
        progress.begin_release()
        for step in steps:
            self.assertTrue(progress.add(step))
        return progress

    def edit(self, name, text="new"):
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)

    def left(self, *steps):
        return [left for step in steps if (left := self.progress().left_of(step))]

    def test_fix_repeats_only_the_steps_that_it_selects_and_keeps_the_seeds(self):
        first = self.release_that_passed(self.GO, self.JAVA)
        self.assertEqual(self.left(self.GO, self.JAVA), [])
        self.edit("net/go/client.go")
        self.assertEqual(self.left(self.GO, self.JAVA), [self.GO])
        with mock.patch("time.time", return_value=1):
            self.assertEqual(self.release_that_passed(self.GO).first_seed, first.first_seed)
        self.assertEqual(self.left(self.GO, self.JAVA), [])

    def test_all_changes_since_a_pass_count(self):
        self.release_that_passed(self.GO, self.JAVA)
        self.edit("net/java/Client.java")
        self.release_that_passed()
        self.edit("net/go/client.go")
        self.release_that_passed(self.GO)
        self.assertEqual(self.left(self.GO, self.JAVA), [self.JAVA])

    def test_removed_file_is_a_change(self):
        self.edit("net/go/client.go")
        self.release_that_passed(self.GO)
        Path("net/go/client.go").unlink()
        self.assertEqual(self.left(self.GO), [self.GO])

    def test_path_without_a_rule_repeats_all_until_the_edit_is_undone(self):
        self.release_that_passed(self.GO)
        self.edit("old")
        self.release_that_passed()
        self.assertEqual(self.left(self.GO), [self.GO])
        self.edit("old", "text")
        self.assertEqual(self.left(self.GO), [])

    def test_other_compiler_repeats_all(self):
        self.release_that_passed(self.GO)
        self.edit(".git/bin/rustc", "#!/bin/sh\necho other\n")
        Path(".git/bin/rustc").chmod(0o700)
        with mock.patch.dict(os.environ, PATH=f"{self.dir}/.git/bin:{os.environ['PATH']}"):
            self.assertEqual(self.left(self.GO), [self.GO])

    def test_short_soak_does_not_count_for_a_long_one(self):
        self.release_that_passed(release.soak_step(1))
        self.assertEqual(self.left(release.soak_step(1), release.soak_step(2)), [release.soak_step(2)])

    def test_changed_process_test_repeats_only_its_module(self):
        self.release_that_passed(EXTENDED_PROCESSES)
        self.edit("tests/processes/quotas.rs")
        self.assertEqual([it.command for it in self.left(EXTENDED_PROCESSES)], ["extended_process_tests quotas::"])

    def test_full_run_counts_only_with_the_sources_at_the_start_of_a_release(self):
        self.progress().add(self.JAVA)
        self.assertEqual(self.left(self.JAVA), [])
        self.edit("net/go/client.go")
        self.release_that_passed()
        self.assertEqual(self.left(self.JAVA), [self.JAVA])

    def test_pass_after_an_edit_is_not_recorded(self):
        progress = self.release_that_passed()
        Path("output.log").touch()
        self.assertTrue(progress.add(self.GO))
        self.edit("net/go/client.go")
        self.assertFalse(progress.add(self.JAVA))
        self.assertEqual(self.left(self.JAVA), [self.JAVA])

    def test_finished_release_leaves_no_passes_or_seeds(self):
        self.release_that_passed(self.GO).finish()
        self.assertEqual((self.left(self.GO), self.progress().first_seed), ([self.GO], 0))

    def test_damaged_record_is_an_error(self):
        for text in "{", "[]", '{"revisions": [{}]}':
            self.edit(".git/release.json", text)
            self.assertRaisesRegex(runner.RunError, "delete it", self.progress)

    def run_tier(self, tier, steps):
        """Returns whether the run passed, and the steps that ran. Only the first step is one of the full run."""
        self.edit(".ci/steps.sh", "")
        with (
            mock.patch.multiple(cli, LOGS=Path(".git"), TARGET=Path(".git"), STEPS=steps[:1], long_steps=lambda *_: []),
            contextlib.redirect_stdout(io.StringIO()),
            cli.Run(Policy.ONLY_ADVISORIES) as run,
        ):
            has_passed = run.release(steps) if tier == "release" else run.steps(steps)
        return has_passed, [result.step.name for result in run.results]

    def test_release_omits_what_the_full_run_has_passed_and_repeats_what_has_failed(self):
        self.edit(".git/debug/swarm", "#!/bin/sh\n")
        Path(".git/debug/swarm").chmod(0o700)
        full = Step("full", Lane.MAIN, "[ ! -e .git/broken ]")
        extra = replace(full, name="extra", command="true")
        seeds = replace(full, name="seeds", command="[ -e .git/fixed ]")
        self.assertEqual(self.run_tier("only", [full, extra]), (True, ["full", "extra"]))
        self.assertEqual(self.run_tier("release", [full, extra, seeds]), (False, ["extra", "seeds"]))
        self.assertEqual(self.run_tier("release", [full, extra, seeds]), (False, ["seeds"]))
        Path(".git/broken").touch()
        self.assertEqual(self.run_tier("only", [full]), (False, ["full"]))
        Path(".git/broken").rename(".git/fixed")
        self.assertEqual(self.run_tier("release", [full, extra, seeds]), (True, ["full", "seeds"]))


class Upgrade(InDirectory):
    def run_step(self, version, result):
        for name, text in ("annulus", version), ("cargo", f"test result: {result}"):
            (self.dir / name).write_text(f"#!/bin/sh\necho '{text}'\n")
            (self.dir / name).chmod(0o700)
        variables = {"PATH": f"{self.dir}:{os.environ['PATH']}", "ANNULUS_RELEASED": f"/older:{self.dir}/annulus"}
        command = ["bash", "-c", f"source .ci/steps.sh; {BY_NAME['upgrade'].command}"]
        return subprocess.run(command, env=os.environ | variables, capture_output=True).returncode

    def test_upgrade_passes_only_if_its_test_ran_with_the_last_release(self):
        commit = Path("tests/clients/releases.txt").read_text().splitlines()[-1].split()[0]
        self.assertEqual(self.run_step(f"annulus (commit {commit}00)", "ok. 1 passed"), 0)
        self.assertEqual(self.run_step(f"annulus (commit {commit}00)", "ok. 0 passed"), 1)
        self.assertEqual(self.run_step("annulus (commit 6c547b1200)", "ok. 1 passed"), 1)


class Batches(unittest.TestCase):
    def test_missing_scenarios_are_an_error(self):
        self.assertRaises(runner.RunError, release.long_steps, "", 0)

    def test_batches_cover_each_seed_once(self):
        seeds = {"random": [], "table": []}
        for step in release.long_steps("random\ntable 396\n", 5000):
            if step.name.startswith("seeds-"):
                name, first, count = step.command.split()[2::2]
                seeds[name] += range(int(first), int(first) + int(count))
        self.assertEqual(seeds, {"random": list(range(5000, 5000 + release.NEW_SEEDS)), "table": list(range(396))})

    def test_scenarios_with_their_own_number_of_seeds_exist(self):
        table = Path("tests/src/scenarios.rs").read_text()
        self.assertEqual([name for name in release.NEW_SEEDS_BY_SCENARIO if f'"{name}",' not in table], [])

    def test_cheap_scenario_gets_more_seeds_than_a_costly_one(self):
        counts = [len(release.long_steps(name, 0)) for name in ("backups", "random", "log")]
        self.assertEqual(counts, sorted(set(counts)))

    def test_only_seeds_wait_for_the_cpu(self):
        lanes = {(step.name.split("-")[0], step.lane) for step in release.long_steps("random\n", 0)}
        self.assertEqual(lanes, {("seeds", Lane.IDLE), ("properties", Lane.MAIN), ("fuzz", Lane.MAIN)})


if __name__ == "__main__":
    unittest.main()
