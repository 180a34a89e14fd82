"""Starts and stops the servers and tools of the benchmarks in this directory. All servers listen on loopback.

A `with` block begins when its server is ready, and stops the server when it ends.
"""

from __future__ import annotations

import json
import os
import random
import re
import signal
import socket
import subprocess
import sys
import time
import urllib.request
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NoReturn, TypeVar

S = TypeVar("S", bound="Server")

POLL_SECONDS = 0.05
WAIT_SECONDS_MAX = 300
STOP_SECONDS_MAX = 30
# A node starts to compact two seconds after the last write.
IDLE_SECONDS = 2.5
# No address, login or option of the user's own cluster may apply.
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("ANNULUS_")}


class BenchmarkError(Exception):
    """A process has failed, or a result is wrong."""


def run_main(main: Callable[[], int | None]) -> NoReturn:
    """Runs a benchmark and exits. Signals unwind the stack, which stops the processes and removes the data."""
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, lambda received, _: sys.exit(128 + received))
    try:
        sys.exit(main())
    except (BenchmarkError, OSError) as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        sys.exit(130)


def wait_until(what: str, is_done: Callable[[], bool], seconds_max: float = WAIT_SECONDS_MAX) -> None:
    began = time.monotonic()
    while not is_done():
        waited = time.monotonic() - began
        if waited > seconds_max:
            raise BenchmarkError(f"timed out waiting until {what}")
        time.sleep(min(1.0, POLL_SECONDS + waited / 100))


def output_of(*words: object) -> str:
    """Runs a program that must succeed."""
    done = subprocess.run([str(word) for word in words], env=ENVIRONMENT, capture_output=True, text=True)
    if done.returncode != 0:
        raise BenchmarkError(f"`{' '.join(done.args)}` exited with code {done.returncode}: {done.stderr}")
    return done.stdout


@contextmanager
def running(
    command: Sequence[object], environment: Mapping[str, str] = ENVIRONMENT, **options: Any
) -> Iterator[subprocess.Popen[bytes]]:
    """Starts a program, and stops it together with its children when the block ends."""
    words = [str(word) for word in command]
    options.setdefault("stdin", subprocess.DEVNULL)
    process = subprocess.Popen(words, env=environment, start_new_session=True, **options)
    try:
        yield process
    finally:
        try:
            process.send_signal(signal.SIGINT)
            process.wait(STOP_SECONDS_MAX)
        except subprocess.TimeoutExpired:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()


def report_of(bench: Path, *words: object) -> Any:
    """The JSON report of a command of `annulus-bench`, whose progress goes to standard error."""
    with running([bench, *words, "--json"], stdout=subprocess.PIPE) as process:
        output = process.communicate()[0]
    if process.returncode != 0:
        raise BenchmarkError(f"`{' '.join(map(str, (bench, *words)))}` exited with code {process.returncode}")
    return json.loads(output)


def free_base_port() -> int:
    """The first of 30 free ports, below those that the kernel assigns to clients."""
    for base in random.sample(range(10_001, 30_000, 30), 20):
        with ExitStack() as probes:
            try:
                for port in range(base, base + 30):
                    probes.enter_context(socket.socket()).bind(("127.0.0.1", port))
            except OSError:
                continue
            return base
    raise BenchmarkError("cannot find 30 consecutive free ports")


def cpu_seconds(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def stolen_seconds() -> float:
    """How long the hypervisor has withheld the average core."""
    ticks = int(Path("/proc/stat").read_text().split()[8])
    return ticks / os.sysconf("SC_CLK_TCK") / os.sysconf("SC_NPROCESSORS_ONLN")


def metrics_page(admin_address: str) -> str:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://{admin_address}/metrics", timeout=120) as page:
        return str(page.read().decode())


def metrics(admin_address: str) -> dict[str, float]:
    """A node's metrics without the prefix `annulus_`, each summed over its labels."""
    sums: dict[str, float] = defaultdict(float)
    for line in metrics_page(admin_address).splitlines():
        if line.startswith("annulus_"):
            sums[line.split()[0].partition("{")[0].removeprefix("annulus_")] += float(line.split()[-1])
    return dict(sums)


class Server:
    """A process that writes its output to a log. It starts at once."""

    def __init__(self, command: Sequence[object], log: Path, environment: Mapping[str, str] = ENVIRONMENT) -> None:
        self.log, self._name, self._stack = log, command[0], ExitStack()
        with log.open("wb") as output:
            self.process = self._stack.enter_context(running(command, environment, stdout=output, stderr=output))
        self.pid = self.process.pid

    def __enter__(self: S) -> S:
        self.wait_until_ready()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def output(self) -> str:
        return self.log.read_text(errors="replace")

    def is_ready(self) -> bool:
        return True

    def wait_until_ready(self, seconds_max: float = WAIT_SECONDS_MAX) -> None:
        """Stops the server if it does not become ready."""
        try:
            wait_until(f"{self._name} is ready", lambda: self._has_ended() or self.is_ready(), seconds_max)
            if self._has_ended():
                raise BenchmarkError(f"{self._name} did not start:\n{self.output()[-2000:]}")
        except BaseException:
            self._stack.close()
            raise

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()
        self._stack.close()

    def cpu_seconds(self) -> float:
        return cpu_seconds(self.pid)

    def _has_ended(self) -> bool:
        return self.process.poll() is not None


class Node(Server):
    """`annulus serve` on a data directory. The kernel chooses the ports that the options do not set."""

    def __init__(
        self,
        program: Path | str,
        directory: Path,
        options: Sequence[object],
        wrapper: Sequence[object] = (),
        environment: Mapping[str, str] = ENVIRONMENT,
    ) -> None:
        self.program, self.directory = program, directory
        # By listener, once the node is ready: `client`, `peer`, `admin` and `redis`.
        self.addresses: dict[str, str] = {}
        command = [*wrapper, program, "serve", "--data-dir", directory, *options]
        for listener in ("--listen", "--peer-listen", "--admin-listen"):
            if listener not in options:
                command += [listener, "127.0.0.1:0"]
        super().__init__(command, directory.with_suffix(".log"), environment)

    @property
    def address(self) -> str:
        return self.addresses["client"]

    def is_ready(self) -> bool:
        if line := re.search(r"^annulus ready (.*)\n", self.output(), re.MULTILINE):
            self.addresses = dict(word.split("=", 1) for word in line[1].split() if "=" in word)
        return line is not None

    def command(self, *words: object) -> list[str]:
        """The command line of a request to this node."""
        return [str(word) for word in (self.program, *words, "--addr", self.address)]

    def run(self, *words: object) -> str:
        return output_of(*self.command(*words))

    def metrics(self) -> dict[str, float]:
        return metrics(self.addresses["admin"])


class DevCluster(Server):
    """Three nodes that `annulus dev` runs with these options."""

    def __init__(self, program: Path | str, directory: Path, base_port: int, options: Sequence[object]) -> None:
        self.directory = directory
        self._ports = [base_port + 10 * node for node in range(3)]
        self.addresses = ",".join(f"127.0.0.1:{port}" for port in self._ports)
        command = [program, "dev", "--nodes", 3, "--data-dir", directory, "--base-port", base_port, "--", *options]
        super().__init__(command, directory.with_suffix(".log"))

    def is_ready(self) -> bool:
        return "cluster ready" in self.output()

    def cpu_seconds(self) -> float:
        """The CPU time of all nodes."""
        lists = Path(f"/proc/{self.pid}/task").glob("*/children")
        pids = [int(pid) for children in lists for pid in children.read_text().split()]
        if len(pids) != len(self._ports):
            raise BenchmarkError(f"the cluster of {self._name} runs {len(pids)} nodes:\n{self.output()[-2000:]}")
        return sum(map(cpu_seconds, pids))

    def metrics(self) -> list[dict[str, float]]:
        """The metrics of each node."""
        return [metrics(f"127.0.0.1:{port + 2}") for port in self._ports]

    def is_repaired(self) -> bool:
        """Whether every node has fetched the writes that it missed."""
        return not any(node.get("partitions_behind") or node.get("partitions_ahead") for node in self.metrics())


class Redis(Server):
    """A Redis or Valkey server that writes no snapshots and never rewrites its log."""

    def __init__(self, command: Sequence[object], directory: Path, port: int, options: Sequence[object]) -> None:
        self.port = port
        settings = ["--bind", "127.0.0.1", "--port", port, "--dir", directory]
        settings += ["--save", "", "--auto-aof-rewrite-percentage", 0]
        super().__init__([*command, *settings, *options], directory / f"{port}.log")

    def is_ready(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0
