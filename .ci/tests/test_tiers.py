"""Tests the runner, the selection of steps and the release record. Run it with `.ci/run only tiers`."""

import contextlib
import io
import os
import tempfile
import unittest
from pathlib import Path

from tiers import changes, release, runner
from tiers.runner import Lane, Outcome, Step
from tiers.steps import PROCESS_MODULES, STEPS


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

    def test_rules_name_existing_files(self):
        files = changes.git("ls-files", "--cached", "--others", "--exclude-standard").splitlines()
        modules = [f"tests/processes/{name}.rs" for names in PROCESS_MODULES.values() for name in names]
        patterns = {*modules, *PROCESS_MODULES, *(pattern for step in STEPS for pattern in step.paths)}
        unused = [it for it in patterns if not any(changes.matches(file, [it]) for file in files)]
        self.assertEqual(unused, [])


class Repository(InDirectory):
    def setUp(self):
        super().setUp()
        self.addCleanup(os.chdir, Path.cwd())
        os.chdir(self.dir)
        Path("old").write_text("text")
        changes.git("init")
        changes.git("add", ".")
        changes.git(*"-c user.name=a -c user.email=a@localhost -c commit.gpgsign=false commit -m a".split())

    def test_changes_include_both_names_of_a_move_and_new_files(self):
        changes.git("mv", "old", "moved")
        Path("new é").touch()
        self.assertEqual(changes.changed_paths("HEAD"), ["moved", "new é", "old"])

    def test_release_resumes_only_with_the_same_sources_and_keeps_unfinished_seeds(self):
        path = Path(".git/progress")
        first = release.Progress(path)
        first.first_seed = 7
        first.add(STEPS[0])
        self.assertEqual(release.Progress(path).passed, [STEPS[0].name])
        Path("output.log").touch()
        first.add(STEPS[1])
        Path("old").write_text("fixed")
        self.assertRaises(runner.RunError, first.add, STEPS[2])
        second = release.Progress(path)
        self.assertEqual((second.passed, second.first_seed), ([], 7))
        Path("old").write_text("text")
        self.assertEqual(release.Progress(path).passed, first.passed)
        second.finish()
        third = release.Progress(path)
        self.assertEqual(third.passed, [])
        self.assertNotEqual(third.first_seed, 7)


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

    def test_only_seeds_wait_for_the_cpu(self):
        lanes = {(step.name.split("-")[0], step.lane) for step in release.long_steps("random\n", 0)}
        self.assertEqual(lanes, {("seeds", Lane.IDLE), ("properties", Lane.MAIN), ("fuzz", Lane.MAIN)})


if __name__ == "__main__":
    unittest.main()
