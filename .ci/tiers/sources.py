"""Identifies the sources that a run checks, and notices edits during the run."""

from __future__ import annotations

import hashlib
import subprocess
from pathlib import Path

from .changes import git

# Other untracked files, such as a copy of the run's output, are not sources.
UNTRACKED = ("*.rs", "*.py", "*.go", "*.java", "*.sh", "*.toml")


class Watch:
    """Compares modification times, so it also notices an edit that was undone."""

    def __init__(self) -> None:
        self.initial = modification_times()

    def edited(self) -> list[str]:
        return sorted({str(path) for path, _ in self.initial ^ modification_times()})


def digests() -> dict[str, str]:
    """The content of each file, whether committed or not. The compiler counts as a file that no rule mentions."""
    compiler = subprocess.run(["rustc", "-vV"], check=True, capture_output=True, text=True).stdout
    return {"rustc -vV": compiler} | {str(path): hashlib.sha256(path.read_bytes()).hexdigest() for path in files()}


def modification_times() -> set[tuple[Path, int]]:
    return {(path, path.stat().st_mtime_ns) for path in files()}


def files() -> list[Path]:
    names = git("ls-files", "-z") + git("ls-files", "-z", "--others", "--exclude-standard", *UNTRACKED)
    return [path for path in map(Path, sorted(names.split("\0"))) if path.is_file()]
