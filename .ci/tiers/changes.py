"""Selects the steps that changed paths can affect, for `.ci/run changed` and for a resumed release run.

Invariant: a path that no rule mentions selects all steps.
"""

from __future__ import annotations

import dataclasses
import os
import re
import subprocess
from collections.abc import Sequence
from fnmatch import fnmatchcase
from pathlib import Path

from .runner import RunError, Step
from .steps import EXTENDED_PROCESSES, PROCESS_MODULES, SHARED, STEPS, TIDY, UNCHECKED


def git(*arguments: str) -> str:
    return os.fsdecode(subprocess.run(["git", *arguments], check=True, capture_output=True).stdout)


def default_base() -> str:
    """The published main branch, or else the local one."""
    return "origin/main" if git("for-each-ref", "refs/remotes/origin/main") else "main"


def changed_paths(base: str) -> list[str]:
    """The files that were changed, added or removed since HEAD left `base`, whether committed or not."""
    try:
        fork = git("merge-base", "HEAD", base).strip()
    except subprocess.CalledProcessError:
        raise RunError(f"{base} is unknown or unrelated to HEAD; name a commit: `.ci/run changed BASE`") from None
    names = git("diff", "--name-only", "--no-renames", "-z", fork)
    names += git("ls-files", "--others", "--exclude-standard", "-z")
    return sorted(set(names.split("\0")) - {""})


def select(paths: Sequence[str], steps: Sequence[Step] = STEPS) -> list[Step]:
    if any(path in SHARED or not has_rule(path) for path in paths):
        return list(steps)
    modules = sorted({module for path in paths for module in process_modules(path)})
    selected = []
    for step in steps:
        # The manual can link to any file.
        if step is TIDY or any(matches(path, step.paths) for path in paths):
            selected.append(step)
        elif step is EXTENDED_PROCESSES and modules:
            command = " ".join([step.command, *(f"{module}::" for module in modules)])
            selected.append(dataclasses.replace(step, command=command))
    return selected


def has_rule(path: str) -> bool:
    return any(matches(path, step.paths) for step in STEPS) or matches(path, UNCHECKED) or bool(process_modules(path))


def process_modules(path: str) -> list[str]:
    listed = [module for pattern, names in PROCESS_MODULES.items() if fnmatchcase(path, pattern) for module in names]
    if found := re.match(r"tests/processes/(\w+)", path):
        files = Path("tests/processes").rglob("[a-z]*.rs")
        listed += [found[1], *(file.stem for file in files if f"crate::{found[1]}::" in file.read_text())]
    return listed


def matches(path: str, patterns: Sequence[str]) -> bool:
    return any(fnmatchcase(path, pattern) for pattern in patterns)
