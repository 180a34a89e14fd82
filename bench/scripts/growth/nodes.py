"""Starts, measures and stops nodes and tools. They listen on free loopback ports, and none outlives the `Lab`."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, TypeVar

import launcher
from launcher import BenchmarkError, Node
from meter import Meter, counters

T = TypeVar("T")

QUIET_SECONDS = 1
# Only a node that hangs reaches these.
WAIT_SECONDS_MAX = 3600
REQUEST_TIMEOUT = "120s"
BACKGROUND_READS = ("compaction_read_bytes_total", "repair_read_bytes_total", "size_estimate_read_bytes_total")
# Lifts the default rate limit of backups.
UNLIMITED_RATE = "1000GB"


@dataclass
class Result:
    """The usage of one operation."""

    meter: Meter
    # The increase of each metric, summed over the nodes.
    metrics: dict[str, float] = field(default_factory=lambda: defaultdict(float))
    # Bytes that nodes have read for background work.
    background_read_bytes: float = 0.0
    # The node into which a restore or a join writes. All its reads count as background work.
    receiver: Node | None = None

    @property
    def read_bytes(self) -> float:
        """Bytes that nodes and tools have read for the operation itself."""
        return self.meter.nodes.read_bytes - self.background_read_bytes + self.meter.tools.read_bytes

    @property
    def written_bytes(self) -> float:
        return self.meter.nodes.written_bytes + self.meter.tools.written_bytes

    @property
    def cpu_seconds(self) -> float:
        return self.meter.nodes.cpu_seconds + self.meter.tools.cpu_seconds


def wait_until(what: str, is_done: Callable[[], bool]) -> None:
    launcher.wait_until(what, is_done, WAIT_SECONDS_MAX)


class Lab:
    """The processes and files of a benchmark."""

    def __init__(self, programs: Path, directory: Path) -> None:
        self.programs, self.directory = programs, directory
        self.nodes: list[Node] = []
        self._meter: Meter | None = None
        self._started = 0
        homes = {name: str(directory) for name in ("HOME", "XDG_CONFIG_HOME", "TMPDIR")}
        self._environment = {**launcher.ENVIRONMENT, **homes}

    def __enter__(self) -> Lab:
        return self

    def __exit__(self, *_: object) -> None:
        self.remove_nodes()

    def start(self, options: Sequence[str], directory: Path | None = None) -> Node:
        """Starts a node, by default with a new data directory, and waits until it serves."""
        self._started += 1
        directory = directory or self.directory / f"node-{self._started}"
        options = ["--spin", "0s", *options, "--redis-listen", "127.0.0.1:0"]
        node = Node(self.programs / "annulus", directory, options, environment=self._environment)
        self.nodes.append(node)
        if self._meter:
            self._meter.watch(node.pid, is_tool=False, is_new=True)
        node.wait_until_ready(WAIT_SECONDS_MAX)
        return node

    def kill(self, node: Node) -> None:
        node.kill()
        self.nodes.remove(node)

    def remove_nodes(self) -> None:
        """Kills all nodes and deletes their data."""
        for node in list(self.nodes):
            self.kill(node)
            shutil.rmtree(node.directory, ignore_errors=True)

    def stream(self, command: Sequence[str], consume: Callable[[IO[bytes]], T]) -> T:
        """Runs `annulus` or `annulus-bench`, and passes its output to `consume`."""
        with tempfile.TemporaryFile(dir=self.directory) as errors:
            with subprocess.Popen(
                [str(self.programs / command[0]), *command[1:]],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=errors,
                env=self._environment,
            ) as process:
                assert process.stdout is not None
                if self._meter:
                    self._meter.watch(process.pid, is_tool=True, is_new=True)
                try:
                    consumed = consume(process.stdout)
                    # The counters of an exited process are readable until it is reaped.
                    os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
                    if self._meter:
                        self._meter.release(process.pid)
                except BaseException:
                    process.kill()
                    raise
            if process.returncode != 0:
                errors.seek(0)
                message = errors.read().decode(errors="replace")[-2000:]
                raise BenchmarkError(f"`{' '.join(command)}` exited with code {process.returncode}:\n{message}")
        return consumed

    def command(self, node: Node, *arguments: str) -> list[str]:
        return ["annulus", *arguments, "--addr", node.address, "--timeout", REQUEST_TIMEOUT]

    def annulus(self, node: Node, *arguments: str) -> bytes:
        return self.stream(self.command(node, *arguments), lambda output: output.read())

    def bench(self, node: Node, *arguments: str) -> bytes:
        command = ["annulus-bench", "run", "--json", "--addr", node.address, *arguments]
        return self.stream(command, lambda output: output.read())

    def join(self, options: Sequence[str]) -> Node:
        """Adds a node to the cluster, and waits until it has its share of the data."""
        first = self.nodes[0]
        node = self.start([*options, "--join", first.address])
        # Its requests are not part of the join.
        meter, self._meter = self._meter, None
        try:
            self.annulus(first, "status", "--wait")
        finally:
            self._meter = meter
        return node

    def total(self, metric: str) -> float:
        return sum(node.metrics().get(metric, 0.0) for node in self.nodes)

    def wait_for_disks(self) -> None:
        """Waits until no node has read or written for a while."""
        last, since = -1, 0.0

        def is_quiet() -> bool:
            nonlocal last, since
            usages = [counters(node.pid, is_tool=False) for node in self.nodes]
            # In units that ignore the few sectors which an idle node writes to its log.
            total = sum(usage.read_bytes + usage.written_bytes for usage in usages) >> 18
            if total != last:
                last, since = total, time.monotonic()
            return time.monotonic() - since >= QUIET_SECONDS

        wait_until("the disks are idle", is_quiet)

    def settle(self) -> None:
        """Flushes the memtables, and waits for the compaction that an idle node then runs."""
        for node in self.nodes:
            self.annulus(node, "snapshot", "create", "flush")
            self.annulus(node, "snapshot", "delete", "flush")
        time.sleep(launcher.IDLE_SECONDS)
        self.wait_for_disks()

    @contextmanager
    def measure(self, *, awaits_background: bool = False) -> Iterator[Result]:
        """Measures all nodes, and the processes that start within the block. The result is complete after it.

        A node counts the reads of a background step only at its end. Without `awaits_background`, the steps that are
        under way therefore count as part of the operation.
        """
        before = {node.pid: node.metrics() for node in self.nodes}
        result = Result(Meter())
        for node in self.nodes:
            result.meter.watch(node.pid, is_tool=False, is_new=False)
        self._meter = result.meter
        try:
            yield result
        finally:
            self._meter = None
            result.meter.stop()
        ended = {node.pid: counters(node.pid, is_tool=False).read_bytes for node in self.nodes}
        if awaits_background:
            self.wait_for_disks()
        for node in self.nodes:
            pid = node.pid
            later = counters(pid, is_tool=False).read_bytes - ended[pid]
            added = {name: value - before.get(pid, {}).get(name, 0.0) for name, value in node.metrics().items()}
            for name, value in added.items():
                result.metrics[name] += value
            read_bytes = result.meter.read_bytes_by_pid[pid]
            background = max(0.0, sum(added.get(name, 0.0) for name in BACKGROUND_READS) - later)
            result.background_read_bytes += read_bytes if node is result.receiver else min(read_bytes, background)
