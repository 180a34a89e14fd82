"""The long steps of `.ci/run release`, and the record that lets an interrupted run resume.

Invariant: a step counts as passed only for the sources and the compiler with which it ran.
"""

from __future__ import annotations

import hashlib
import json
import os
import subprocess
import time
from pathlib import Path

from .changes import changed_paths, git
from .runner import Lane, Step

NEW_SEEDS = 1000
# An interruption loses at most one step.
SEEDS_PER_STEP = 100
FUZZ_S = 600


class SourcesChanged(Exception):
    """The work tree was edited during a run."""


class Progress:
    """The seeds of a release run, and the steps that have passed."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.sources = digest_of_sources()
        saved = json.loads(path.read_text()) if path.exists() else {}
        # A fix must pass the seeds that found the fault, so the seeds outlast a change of the sources.
        self.first_seed: int = saved.get("first_seed", int(time.time()) << 20)
        self.passed: list[str] = saved["passed"] if saved.get("sources") == self.sources else []
        self.save()

    def add(self, step: Step) -> None:
        if digest_of_sources() != self.sources:
            raise SourcesChanged
        self.passed.append(step.name)
        self.save()

    def finish(self) -> None:
        """The next run starts over, with new seeds."""
        self.path.unlink()

    def save(self) -> None:
        names = "sources", "first_seed", "passed"
        temporary = self.path.with_suffix(".new")
        with temporary.open("w") as file:
            json.dump({name: getattr(self, name) for name in names}, file)
            file.flush()
            os.fsync(file)
        temporary.replace(self.path)


def long_steps(scenarios: str, first_seed: int) -> list[Step]:
    """`scenarios` is the output of `swarm --list`."""
    batches = []
    for name, *fixed in map(str.split, scenarios.splitlines()):
        first, count = (0, int(fixed[0])) if fixed else (first_seed, NEW_SEEDS)
        for offset in range(0, count, SEEDS_PER_STEP):
            options = f"--scenario {name} --first {first + offset} --seeds {min(SEEDS_PER_STEP, count - offset)}"
            batches.append((offset, Step(f"seeds-{name}-{offset}", Lane.MAIN, f'"$built/swarm" {options}')))
    # Every scenario runs its first batch before any runs its second.
    steps = [step for _, step in sorted(batches, key=lambda batch: batch[0])]
    targets = sorted(path.stem for path in Path("tests/fuzz/fuzz_targets").glob("*.rs"))
    return steps + [Step(f"fuzz-{target}", Lane.MAIN, f"fuzz {target} {FUZZ_S}") for target in targets]


def digest_of_sources() -> str:
    digest = hashlib.sha256(git("rev-parse", "HEAD^{tree}").encode())
    digest.update(subprocess.run(["rustc", "-vV"], check=True, capture_output=True).stdout)
    for path in map(Path, changed_paths("HEAD")):
        digest.update(bytes(path) + (hashlib.sha256(path.read_bytes()).digest() if path.is_file() else b"\0"))
    return digest.hexdigest()
