"""Starts, measures and stops nodes and tools. They listen on free loopback ports, and none outlives the `Lab`."""

from __future__ import annotations

import http.client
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

from meter import Meter, counters

T = TypeVar("T")

POLL_SECONDS = 0.05
QUIET_SECONDS = 1
# An idle node compacts if its upper tables exceed this share of the last level
# (`settle_start` in engine/src/compaction/plan.rs).
IDLE_DEBT = 0.15
# Only a node that hangs reaches these.
WAIT_SECONDS_MAX = 3600
REQUEST_TIMEOUT = "120s"
# Lifts the default rate limit of backups.
UNLIMITED_RATE = "1000GB"


class BenchmarkError(Exception):
    """A process has failed, or a result is wrong."""


@dataclass
class Node:
    directory: Path
    options: Sequence[str]
    process: subprocess.Popen[bytes]
    addresses: dict[str, str]

    @property
    def address(self) -> str:
        return self.addresses["client"]

    def metrics(self) -> dict[str, float]:
        """The metrics without the prefix `annulus_`, each summed over its labels."""
        connection = http.client.HTTPConnection(self.addresses["admin"], timeout=120)
        try:
            connection.request("GET", "/metrics")
            response = connection.getresponse()
            text = response.read().decode()
        finally:
            connection.close()
        if response.status != 200:
            raise BenchmarkError(f"cannot read the metrics of {self.directory.name}: {text}")
        sums: dict[str, float] = defaultdict(float)
        for line in text.splitlines():
            if line.startswith("annulus_"):
                sums[line.split()[0].partition("{")[0].removeprefix("annulus_")] += float(line.split()[-1])
        return dict(sums)


@dataclass
class Result:
    """The usage of one operation."""

    meter: Meter
    # The increase of each metric, summed over the nodes.
    metrics: dict[str, float] = field(default_factory=lambda: defaultdict(float))
    # Bytes that nodes have read for compaction and repair.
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
    began = time.monotonic()
    while not is_done():
        waited = time.monotonic() - began
        if waited > WAIT_SECONDS_MAX:
            raise BenchmarkError(f"timed out waiting until {what}")
        time.sleep(min(1.0, POLL_SECONDS + waited / 100))


class Lab:
    """The processes and files of a benchmark."""

    def __init__(self, programs: Path, directory: Path) -> None:
        self.programs, self.directory = programs, directory
        self.nodes: list[Node] = []
        self._meter: Meter | None = None
        self._started = 0
        # No address, login or option of the user's own cluster may apply.
        self._environment = {name: value for name, value in os.environ.items() if not name.startswith("ANNULUS_")}
        self._environment.update(HOME=str(directory), XDG_CONFIG_HOME=str(directory), TMPDIR=str(directory))

    def __enter__(self) -> Lab:
        return self

    def __exit__(self, *_: object) -> None:
        self.remove_nodes()

    def start(self, options: Sequence[str], directory: Path | None = None) -> Node:
        """Starts a node, by default with a new data directory, and waits until it serves."""
        self._started += 1
        directory = directory or self.directory / f"node-{self._started}"
        output, log = directory.with_suffix(".out"), directory.with_suffix(".log")
        command = [str(self.programs / "annulus"), "serve", "--data-dir", str(directory), "--spin", "0s", *options]
        for port in ("--listen", "--peer-listen", "--admin-listen", "--redis-listen"):
            command += [port, "127.0.0.1:0"]
        with output.open("wb") as stdout, log.open("ab") as stderr:
            process = subprocess.Popen(command, stdout=stdout, stderr=stderr, env=self._environment)
        node = Node(directory, options, process, {})
        self.nodes.append(node)
        if self._meter:
            self._meter.watch(process.pid, is_tool=False, is_new=True)
        wait_until("a node is ready", lambda: output.read_text().endswith("\n") or process.poll() is not None)
        if process.poll() is not None:
            raise BenchmarkError(f"a node did not start:\n{log.read_text()[-2000:]}")
        node.addresses = dict(word.split("=", 1) for word in output.read_text().split() if "=" in word)
        return node

    def kill(self, node: Node) -> None:
        node.process.kill()
        node.process.wait()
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
            usages = [counters(node.process.pid, is_tool=False) for node in self.nodes]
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
        debt_max = IDLE_DEBT / (1 + IDLE_DEBT) * self.total("table_bytes")
        wait_until("compaction has ended", lambda: self.total("compaction_debt_bytes") <= debt_max)
        self.wait_for_disks()

    @contextmanager
    def measure(self) -> Iterator[Result]:
        """Measures all nodes, and the processes that start within the block. The result is complete after it."""
        before = {node.process.pid: node.metrics() for node in self.nodes}
        result = Result(Meter())
        for node in self.nodes:
            result.meter.watch(node.process.pid, is_tool=False, is_new=False)
        self._meter = result.meter
        try:
            yield result
        finally:
            self._meter = None
            result.meter.stop()
        for node in self.nodes:
            pid = node.process.pid
            added = {name: value - before.get(pid, {}).get(name, 0.0) for name, value in node.metrics().items()}
            for name, value in added.items():
                result.metrics[name] += value
            read_bytes = result.meter.read_bytes_by_pid[pid]
            background = added["compaction_read_bytes_total"] + added["repair_read_bytes_total"]
            result.background_read_bytes += read_bytes if node is result.receiver else min(read_bytes, background)
