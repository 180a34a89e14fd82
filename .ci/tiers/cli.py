"""The command line of .ci/run.

Invariant: the exit code is 0 only if every step of the tier has passed, or has skipped only what skips.py accepts.
"""

from __future__ import annotations

import argparse
import fcntl
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from . import changes, runner
from .progress import Progress
from .release import SOAK_S, long_steps, soak_step
from .runner import Lane, Outcome, Result, RunError, Step
from .skips import Policy
from .steps import BUILD, DEFAULT, QUICK, RELEASE_ONLY, STEPS

TARGET = Path(os.environ.get("CARGO_TARGET_DIR") or "target")
LOGS = TARGET / "ci"
# The lines of a log that the summary repeats.
NOTABLE = re.compile(r"^(?:.*\*\*\* (?:MISSING|SKIPPED|WARNING)|FAILED: |test \S+ \.\.\. FAILED).*", re.MULTILINE)
PANIC = re.compile(r"^thread .* panicked at .*\n.{0,300}", re.MULTILINE)
# The summary repeats the end of a failed log without a panic.
LAST_LINES = 12
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)


def main() -> int:
    arguments = parse()
    for number in STOP_SIGNALS:
        # nohup ignores SIGHUP.
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, interrupt)
    try:
        steps = steps_of(arguments)
        if arguments.list:
            print("".join(f"{step.name:20} {step.command}\n" for step in steps), end="")
            if arguments.tier == "release":
                print("then seeds for each scenario, new property test cases, and each fuzz target")
            return 0
        with Run(Policy.of(arguments.tier, os.environ)) as run:
            return 0 if (run.release(steps) if arguments.tier == "release" else run.steps(steps)) else 1
    except KeyboardInterrupt:
        print("interrupted" + ("; run it again to resume" if arguments.tier == "release" else ""), file=sys.stderr)
        return 130
    except subprocess.CalledProcessError as error:
        message = f"`{' '.join(error.cmd)}` failed: {os.fsdecode(error.stderr).strip()}"
    except (RunError, OSError) as error:
        message = str(error)
    print(f"error: {message}", file=sys.stderr)
    return 2


def interrupt(*_: object) -> None:
    """Ignores further signals, which would interrupt the stopping of the steps."""
    for number in STOP_SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    os.write(sys.stderr.fileno(), b"stopping the steps\n")
    raise KeyboardInterrupt


def parse() -> argparse.Namespace:
    description = "Without a tier, runs the lints, the default tests, the released data and each driver's main suite."
    parser = argparse.ArgumentParser(prog=".ci/run", description=description)
    tiers = parser.add_subparsers(dest="tier", title="tiers")
    tiers.add_parser("quick", help="formatting, Clippy, the tidy test and the unit tests")
    changed = tiers.add_parser("changed", help="the lints and suites that test the changed paths")
    changed.add_argument("base", nargs="?", help="the commit to compare with [default: origin/main, or else main]")
    tiers.add_parser("full", help="all lints and suites, including the extended tests")
    only = tiers.add_parser("only", help="the named steps of the full run or of a release")
    only.add_argument("names", nargs="+", metavar="STEP", choices=[step.name for step in (*STEPS, *RELEASE_ONLY)])
    release = tiers.add_parser("release", help="the full run, a VM, a soak test, new seeds and fuzzing; resumes")
    release.add_argument("--soak", type=int, default=SOAK_S, metavar="SECONDS", help=f"[default: {SOAK_S}]")
    release.add_argument("--skip-full-run", action="store_true", help="omit the steps of `.ci/run full`")
    for command in parser, *tiers.choices.values():
        command.add_argument("--list", action="store_true", default=argparse.SUPPRESS, help="only print the steps")
    return parser.parse_args(namespace=argparse.Namespace(list=False))


def steps_of(arguments: argparse.Namespace) -> list[Step]:
    steps = list({"quick": QUICK, "full": STEPS}.get(arguments.tier, DEFAULT))
    if arguments.tier == "only":
        steps = [step for step in (*STEPS, *RELEASE_ONLY) if step.name in arguments.names]
    elif arguments.tier == "release":
        # That step only warns. The batches of seeds replace it.
        steps = [step for step in STEPS if step.name != "new-seeds" and not arguments.skip_full_run]
        steps += [*RELEASE_ONLY, soak_step(arguments.soak)]
        if arguments.skip_full_run:
            print("The steps of the full run are omitted. `.ci/run full` must pass with these sources too.")
    elif arguments.tier == "changed":
        base = arguments.base or changes.default_base()
        paths = changes.changed_paths(base)
        if not paths:
            raise RunError(f"no file differs from {base}; name an earlier commit, as in `.ci/run changed HEAD~1`")
        steps = changes.select(paths)
        others = ", ".join(step.name for step in STEPS if step not in (BUILD, *steps))
        print(f"Files changed since {base}: {len(paths)}. Left for the full run: {others or 'nothing'}.")
    if BUILD not in steps and any(step.needs_build for step in steps):
        steps.insert(sum(step.lane is BUILD.lane for step in steps), BUILD)
    return steps


class Run:
    """Owns the directory of the logs, and prints a summary at the end."""

    def __init__(self, policy: Policy) -> None:
        self.policy = policy

    def __enter__(self) -> Run:
        LOGS.mkdir(parents=True, exist_ok=True)
        self.lock = (LOGS / "lock").open("w")
        try:
            fcntl.flock(self.lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise RunError(f"another run or one of its steps has locked {self.lock.name}; wait, or stop it") from None
        self.began = time.monotonic()
        self.progress = Progress(LOGS / "release.json")
        self.is_release = False
        self.planned = 0
        self.resumed = 0
        self.results: list[Result] = []
        self.free_bytes: dict[str, int] = {}
        return self

    def __exit__(self, *_: object) -> None:
        print("\n== summary")
        for result in sorted(self.results, key=lambda it: it.outcome is not Outcome.PASSED):
            print(result, *NOTABLE.findall(result.output)[:20], sep="\n    ")
            if not self.accepts(result):
                last_lines = [line[:300] for line in result.output.splitlines()[-LAST_LINES:]]
                print(*PANIC.findall(result.output)[:8] or last_lines, sep="\n")
                free_gib = self.free_bytes[result.step.name] / 2**30
                print(f"    see {LOGS / result.step.name}.log; the disk had {free_gib:.1f} GiB free after this step")
        skipped = [result for result in self.results if result.outcome is Outcome.SKIPPED]
        if accepted := [result.step.name for result in skipped if self.accepts(result)]:
            print(f"Skipped in whole or in part, because this host lacks something: {', '.join(accepted)}")
        if refused := [result.step.name for result in skipped if not self.accepts(result)]:
            print(f"Skipped in whole or in part, which fails this run: {', '.join(refused)}")
        if missing := self.planned - self.resumed - len(self.results):
            print(f"Steps that did not run to their end: {missing}")
        if edited := self.progress.watch.edited():
            print(f"*** WARNING the results may not cover files that changed during the run, such as {edited[0]}")
        cpu_s = sum(result.cpu_s for result in self.results)
        wall_s = time.monotonic() - self.began
        print(f"{self.passed()} of {self.planned} steps passed in {wall_s:.0f} s wall, {cpu_s:.0f} s CPU", flush=True)
        self.lock.close()

    def passed(self) -> int:
        return self.resumed + sum(result.outcome is Outcome.PASSED for result in self.results)

    def accepts(self, result: Result) -> bool:
        if result.outcome is Outcome.SKIPPED:
            return self.policy.accepts(result.output)
        return result.outcome is Outcome.PASSED

    def steps(self, steps: Sequence[Step]) -> bool:
        """Runs the steps, or in a release what is left of them. Returns whether all steps so far are accepted."""
        planned = {step.name: step for step in steps}

        def report(result: Result) -> None:
            self.free_bytes[result.step.name] = shutil.disk_usage(LOGS).free
            self.results.append(result)
            print(f"\n{result.output}\n== {result}", flush=True)
            self.record(planned[result.step.name], result.outcome)

        # Other sources may have been built since an interruption.
        remains = (self.progress.left_of(step) if self.is_release and step is not BUILD else step for step in steps)
        left = [step for step in remains if step]
        if kept := len(steps) - len(left):
            print(f"== resuming: {kept} of {len(steps)} steps have passed, and no later change selects them")
        self.planned += len(steps)
        self.resumed += kept
        runner.run(left, LOGS, self.lock.fileno(), report)
        return self.resumed + sum(map(self.accepts, self.results)) == self.planned

    def record(self, step: Step, outcome: Outcome) -> None:
        if outcome in (Outcome.FAILED, Outcome.TIMED_OUT):
            self.progress.revoke(step)
        # In other tiers, a filter can narrow a step that is not one of the full run.
        elif outcome is Outcome.PASSED and (self.is_release or step in STEPS):
            if not self.progress.add(step) and self.is_release:
                raise RunError("the sources changed during the run; run it again to resume")

    def release(self, steps: Sequence[Step]) -> bool:
        self.is_release = True
        self.progress.begin_release()
        if not self.steps([step for step in steps if step.lane is Lane.FIRST]):
            return False
        listed = subprocess.run([f"{TARGET}/debug/swarm", "--list"], check=True, capture_output=True)
        later = [step for step in steps if step.lane is not Lane.FIRST]
        if not self.steps(later + long_steps(listed.stdout.decode(), self.progress.first_seed)):
            return False
        self.progress.finish()
        return True
