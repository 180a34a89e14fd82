"""The long steps of `.ci/run release`, and the record that lets an interrupted run resume.

Invariant: a step counts as passed only for the sources and the compiler with which it ran.
"""

from __future__ import annotations

import json
import os
import time
from pathlib import Path

from . import sources
from .runner import Lane, RunError, Step

NEW_SEEDS = 1000
# An interruption loses at most one step.
SEEDS_PER_STEP = 100
# The first batch also compiles `swarm`, with the CPU time that the main lane leaves.
SEEDS_TIMEOUT_S = 3 * 3600
FUZZ_S = 600
SOAK_S = 1800


class Progress:
    """The seeds of a release run, and the steps that have passed."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.watch = sources.Watch()
        try:
            saved = json.loads(path.read_text()) if path.exists() else {}
            # A fix must pass the seeds that found the fault, so the seeds outlast a change of the sources.
            self.first_seed = int(saved.get("first_seed", int(time.time()) << 20))
            self.passed_by_digest: dict[str, list[str]] = saved.get("passed", {})
            self.passed = self.passed_by_digest.setdefault(sources.digest(), [])
        except (AttributeError, TypeError, ValueError):
            raise RunError(f"cannot resume: {path} is damaged; delete it to start over") from None
        if saved and not self.passed:
            print("== starting over: no step has passed with these sources and this compiler")
        self.save()

    def add(self, step: Step) -> None:
        if edited := self.watch.edited():
            raise RunError(f"{edited[0]} changed during the run; run again, and undo the edit first to resume")
        self.passed.append(step.name)
        self.save()

    def finish(self) -> None:
        """The next run starts over, with new seeds."""
        self.path.unlink()

    def save(self) -> None:
        temporary = self.path.with_suffix(".new")
        with temporary.open("w") as file:
            json.dump({"first_seed": self.first_seed, "passed": self.passed_by_digest}, file)
            file.flush()
            os.fsync(file)
        temporary.replace(self.path)


def soak_step(seconds: int) -> Step:
    """The name contains the duration, so that a short run does not count for a long one."""
    command = f'SOAK_SECONDS={seconds} tests/clients/run.sh "$built/annulus" soak'
    return Step(f"soak-{seconds}", Lane.MAIN, command, timeout_s=seconds + 3600)


def long_steps(scenarios: str, first_seed: int) -> list[Step]:
    """`scenarios` is the output of `swarm --list`.

    Seeds run in simulated time, so they can wait for the CPU. Fuzzing is limited by real time, so it must not.
    """
    batches = []
    for name, *fixed in map(str.split, scenarios.splitlines()):
        first, count = (0, int(fixed[0])) if fixed else (first_seed, NEW_SEEDS)
        for offset in range(0, count, SEEDS_PER_STEP):
            options = f"--scenario {name} --first {first + offset} --seeds {min(SEEDS_PER_STEP, count - offset)}"
            step = Step(f"seeds-{name}-{offset}", Lane.IDLE, f"optimized_swarm {options}", timeout_s=SEEDS_TIMEOUT_S)
            batches.append((offset, step))
    # Every scenario runs its first batch before any runs its second.
    steps = [step for _, step in sorted(batches, key=lambda batch: batch[0])]
    targets = sorted(path.stem for path in Path("tests/fuzz/fuzz_targets").glob("*.rs"))
    if not (steps and targets):
        raise RunError("found no scenarios or no fuzz targets; check `swarm --list` and tests/fuzz/fuzz_targets")
    steps.append(Step("properties", Lane.MAIN, f"PROPTEST_RNG_SEED={first_seed} cargo test --workspace --lib"))
    return steps + [Step(f"fuzz-{target}", Lane.MAIN, f"fuzz {target} {FUZZ_S}") for target in targets]
