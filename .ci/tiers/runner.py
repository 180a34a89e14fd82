"""Runs steps, and reports the result, the wall time and the CPU time of each.

Invariant: a step passes only if it exits with 0 and reports no skipped test and nothing missing.
"""

from __future__ import annotations

import contextlib
import enum
import os
import re
import signal
import subprocess
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from . import skips

STOP_GRACE_S = 10


class RunError(Exception):
    """The run cannot start or continue."""


class Lane(enum.Enum):
    """The steps of one lane run in order."""

    # Runs before the other lanes. A failure ends the run.
    FIRST = enum.auto()
    # Real processes, which mostly wait and have timeouts.
    MAIN = enum.auto()
    # Gets only the CPU time that the main lane leaves.
    IDLE = enum.auto()


class Outcome(enum.Enum):
    PASSED = "passed"
    FAILED = "FAILED"
    SKIPPED = "SKIPPED"
    TIMED_OUT = "TIMED OUT"


@dataclass(frozen=True)
class Step:
    name: str
    lane: Lane
    # For Bash, with the functions and variables of .ci/steps.sh.
    command: str
    # Patterns of the paths that select the step after a change. A `*` also matches `/`.
    paths: tuple[str, ...] = ()
    # Whether the step uses the output of the step `build`.
    needs_build: bool = True
    timeout_s: float = 3600


@dataclass(frozen=True)
class Result:
    step: Step
    outcome: Outcome
    wall_s: float
    cpu_s: float
    output: str

    def __str__(self) -> str:
        return f"{self.step.name:28} {self.outcome.value:9} {self.wall_s:6.0f} s wall {self.cpu_s:6.0f} s CPU"


def run(steps: Sequence[Step], logs: Path, lock: int, report: Callable[[Result], None]) -> None:
    """Calls `report` whenever a step ends. An exception, such as KeyboardInterrupt, stops the running steps.

    Each step keeps the descriptor `lock` open, even if this process is killed.
    """
    waiting = {lane: [step for step in steps if step.lane is lane] for lane in Lane}
    running: dict[Lane, Job] = {}
    try:
        while running or any(waiting.values()):
            for lane in [Lane.FIRST] if waiting[Lane.FIRST] or Lane.FIRST in running else list(Lane):
                if lane not in running and waiting[lane]:
                    running[lane] = Job(waiting[lane].pop(0), logs, lock)
            time.sleep(0.05)
            for lane, job in list(running.items()):
                if result := job.poll():
                    del running[lane]
                    report(result)
                    if lane is Lane.FIRST and result.outcome is not Outcome.PASSED:
                        return
    finally:
        for job in running.values():
            stop_tree(job.process.pid)
            job.process.wait()


class Job:
    """A running step."""

    def __init__(self, step: Step, logs: Path, lock: int) -> None:
        self.step = step
        self.log = logs / f"{step.name}.log"
        self.began = time.monotonic()
        print(f"== {step.name} started; its log is {self.log}", flush=True)
        priority = ["chrt", "--idle", "0"] if step.lane is Lane.IDLE else []
        with self.log.open("wb") as log:
            # A process group, not a session: Linux gives each session its own share of the CPU, whatever its priority.
            self.process = subprocess.Popen(
                [*priority, "bash", "-c", f"(source .ci/steps.sh; {step.command}) {lock}>&-; exit"],
                pass_fds=[lock],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                preexec_fn=os.setpgrp,
            )

    def poll(self) -> Result | None:
        wall_s = time.monotonic() - self.began
        is_late = wall_s > self.step.timeout_s
        if is_late:
            stop_tree(self.process.pid)
        pid, status, usage = os.wait4(self.process.pid, os.WNOHANG)
        if pid == 0:
            return None
        self.process.returncode = os.waitstatus_to_exitcode(status)
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(pid, signal.SIGKILL)
        output = self.log.read_text(errors="replace")
        if is_late:
            outcome = Outcome.TIMED_OUT
        elif skips.is_skip(self.process.returncode, output):
            outcome = Outcome.SKIPPED
        else:
            outcome = Outcome.PASSED if status == 0 else Outcome.FAILED
        return Result(self.step, outcome, wall_s, usage.ru_utime + usage.ru_stime, output)


def stop_tree(root: int) -> None:
    """Ends a process and its descendants. Some have left its process group, as the commands under `timeout` do."""
    parents = live_processes()
    tree = [root]
    for member in tree:
        tree.extend(pid for pid, parent in parents.items() if parent == member)
    for number in signal.SIGTERM, signal.SIGKILL:
        for pid in live_processes().keys() & tree:
            # sudo passes SIGTERM on to the processes of root.
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.kill(pid, number)
        deadline = time.monotonic() + STOP_GRACE_S
        while live_processes().keys() & tree and time.monotonic() < deadline:
            time.sleep(0.05)


def live_processes() -> dict[int, int]:
    """Returns the parent of each process that has not exited."""
    parents = {}
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError):
            if found := re.search(rb"\) [^Z] (\d+) [^)]*$", Path(f"/proc/{pid}/stat").read_bytes()):
                parents[int(pid)] = int(found[1])
    return parents
