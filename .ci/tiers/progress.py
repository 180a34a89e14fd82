"""Records the steps that have passed, so that `.ci/run release` repeats only those that a change can affect.

Invariant: a pass counts only for the same command, and only until the step fails or a changed path selects it. A
release run begins without the passes of other sources.
"""

from __future__ import annotations

import json
import os
import time
from dataclasses import asdict, dataclass
from pathlib import Path

from . import changes, sources
from .runner import RunError, Step


@dataclass
class Revision:
    """One state of the sources, and the command of each step that has passed with it."""

    digests: dict[str, str]
    passed: dict[str, str]


class Progress:
    """The passes of all tiers, and the seeds of an unfinished release run."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.watch = sources.Watch()
        digests = sources.digests()
        try:
            saved = json.loads(path.read_text()) if path.exists() else {}
            # A fix must pass the seeds that found the fault, so the seeds outlast a change of the sources.
            self.first_seed = int(saved.get("first_seed", 0))
            revisions = [Revision(dict(it["digests"]), dict(it["passed"])) for it in saved.get("revisions", [])]
        except (AttributeError, KeyError, TypeError, ValueError):
            raise RunError(f"cannot read {path}, which is damaged; delete it to start over") from None
        self.current = next((it for it in revisions if it.digests == digests), Revision(digests, {}))
        # The latest comes last.
        self.earlier = [it for it in revisions if self.first_seed and it.passed and it is not self.current]

    def begin_release(self) -> None:
        self.first_seed = self.first_seed or int(time.time()) << 20
        self.save()

    def left_of(self, step: Step) -> Step | None:
        """What remains to run: the step, some of its tests, or nothing."""
        left = step
        for revision in (*self.earlier, self.current):
            if revision.passed.get(step.name) == step.command:
                changed = {path for path, _ in revision.digests.items() ^ self.current.digests.items()}
                if not (changed and (selected := changes.select(sorted(changed), [step]))):
                    return None
                [left] = selected
        return left

    def add(self, step: Step) -> bool:
        """Records a pass, unless the sources have changed during the run."""
        if self.watch.edited():
            return False
        self.current.passed[step.name] = step.command
        self.save()
        return True

    def revoke(self, step: Step) -> None:
        for revision in (*self.earlier, self.current):
            revision.passed.pop(step.name, None)
        self.save()

    def finish(self) -> None:
        """The next run starts over, with new seeds."""
        self.path.unlink()

    def save(self) -> None:
        temporary = self.path.with_suffix(".new")
        revisions = [asdict(it) for it in (*self.earlier, self.current)]
        with temporary.open("w") as file:
            json.dump({"first_seed": self.first_seed, "revisions": revisions}, file)
            file.flush()
            os.fsync(file)
        temporary.replace(self.path)
