#!/usr/bin/env python3
"""Compares the Redis port with Redis and Valkey. Each round measures every server once, in alternating order.

counter    increments/s of one durable counter with 50 clients, compared with Redis
cpu        CPU time per GET and SET on one core, compared with Valkey

Requires redis-benchmark, redis-cli and the rival's server in PATH. All servers listen on loopback.
"""

from __future__ import annotations

import argparse
import ctypes
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from launcher import Node, Redis, free_base_port, run_main, wait_until

CLIENTS = "50"
KEYS = 200_000
COUNTER_INCREMENTS = 40_000
COMMAND_SECONDS_MAX = 60


@dataclass
class Server:
    port: int
    pid: int

    def cpu_nanos(self) -> int:
        """The CPU clock of the process, which includes the threads that have ended."""
        clock = ctypes.c_int()
        if error := ctypes.CDLL(None).clock_getcpuclockid(self.pid, ctypes.byref(clock)):
            raise OSError(error, os.strerror(error))
        return time.clock_gettime_ns(clock.value)

    def command(self, *words: str) -> str:
        command = ["redis-cli", "-h", "127.0.0.1", "-p", str(self.port), *words]
        return subprocess.run(command, capture_output=True, text=True, timeout=COMMAND_SECONDS_MAX).stdout.strip()

    def load(self, *options: str, launcher: Sequence[str] = ()) -> float:
        """Runs redis-benchmark and returns its requests/s. The program fails at the first error reply."""
        command = [*launcher, "redis-benchmark", "-h", "127.0.0.1", "-p", str(self.port), "-c", CLIENTS, "--csv"]
        result = subprocess.run([*command, *options], capture_output=True, text=True)
        if result.returncode != 0:
            sys.exit(f"redis-benchmark failed on port {self.port}:\n{result.stderr}")
        return float(result.stdout.splitlines()[-1].split(",")[1].strip('"'))


def writable(port: int, pid: int) -> Server:
    """Returns the server when it has accepted a write."""
    server = Server(port, pid)
    wait_until(f"port {port} accepts a write", lambda: server.command("SET", "ready", "1") == "OK")
    return server


class Servers(ExitStack):
    """Starts servers, and stops them when the block ends."""

    def __init__(self, program: Path, directory: Path) -> None:
        super().__init__()
        self._program, self._directory = program, directory
        self._nodes: list[Node] = []

    def rival(self, command: Sequence[str], fsync: str) -> Server:
        options = ["--appendonly", "yes", "--appendfsync", fsync]
        server = self.enter_context(Redis(command, self._directory, free_base_port(), options))
        return writable(server.port, server.pid)

    def annulus(self, *options: str, nodes: int = 1, program: Path | None = None) -> Server:
        """Starts a cluster and returns its first node."""
        flags = [*options, "--memory", "1GiB", "--admin-listen", "off", "--redis-listen", "127.0.0.1:0"]

        def start(*join: str) -> Node:
            directory = self._directory / f"node-{len(self._nodes)}"
            self._nodes.append(self.enter_context(Node(program or self._program, directory, [*flags, *join])))
            return self._nodes[-1]

        first = start()
        for _ in range(1, nodes):
            start("--join", first.address)
        first.run("status", "--wait")
        return writable(int(first.addresses["redis"].rpartition(":")[2]), first.pid)


def compare(title: str, servers: dict[str, Server], rounds: int, measure: Callable[[Server], float]) -> None:
    """Prints the median of each server, and the median and range of its ratios to the first server."""
    names = list(servers)
    results: dict[str, list[float]] = {name: [] for name in names}
    for number in range(rounds):
        for name in names if number % 2 else reversed(names):
            results[name].append(measure(servers[name]))
    print(title)
    for name, values in results.items():
        ratios = [value / results[names[0]][number] for number, value in enumerate(values)]
        median, ratio = statistics.median(values), statistics.median(ratios)
        print(f"  {name:<24}{median:>12.2f}   ratio {ratio:.2f} ({min(ratios):.2f} to {max(ratios):.2f})", flush=True)


def increments_per_second(server: Server) -> float:
    server.command("SET", "counter", "0")
    rate = server.load("-n", str(COUNTER_INCREMENTS), "INCR", "counter")
    counted = server.command("GET", "counter")
    if counted != str(COUNTER_INCREMENTS):
        sys.exit(f"the counter is {counted} after {COUNTER_INCREMENTS} increments")
    return rate


def counter(started: Servers, arguments: argparse.Namespace) -> None:
    # Shards that share a core with the load generator or with each other must not spin.
    servers = {
        "Redis": started.rival(["redis-server"], "always"),
        "one node, one shard": started.annulus("--shards", "1"),
        "one node, two shards": started.annulus("--shards", "2", "--spin", "0s"),
        "three nodes": started.annulus("--shards", "1", "--spin", "0s", nodes=3),
    }
    compare("INCR of one key, increments/s", servers, arguments.rounds, increments_per_second)


def cpu_micros(operation: str, depth: int) -> Callable[[Server], float]:
    requests = 50_000 if depth == 1 else 400_000

    def measure(server: Server) -> float:
        options = ["-t", operation, "-n", str(requests), "-P", str(depth), "-r", str(KEYS), "-d", "100"]
        before = server.cpu_nanos()
        server.load(*options, launcher=["taskset", "-c", "1"])
        return (server.cpu_nanos() - before) / 1000 / requests

    return measure


def cpu(started: Servers, arguments: argparse.Namespace) -> None:
    options = ["--shards", "1", "--cores", "0", "--durability", "periodic", "--spin", "0s"]
    servers = {
        "Valkey": started.rival(["taskset", "-c", "0", "valkey-server"], "everysec"),
        "Annulus": started.annulus(*options),
    }
    if arguments.baseline:
        servers["baseline"] = started.annulus(*options, program=arguments.baseline)
    for server in servers.values():
        server.load("-t", "set", "-n", str(5 * KEYS), "-P", "16", "-r", str(KEYS), "-d", "100")
    for operation in ("get", "set"):
        for depth in (1, 16):
            title = f"{operation.upper()} at depth {depth}, CPU time in microseconds"
            compare(title, servers, arguments.rounds, cpu_micros(operation, depth))


def main() -> None:
    sections = {"counter": counter, "cpu": cpu}
    target = Path(__file__).resolve().parents[2] / "target"
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("sections", nargs="+", choices=sections)
    parser.add_argument("--program", type=Path, default=target / "release" / "annulus", help="the server to measure")
    parser.add_argument("--baseline", type=Path, help="another build of the server, for the section `cpu`")
    parser.add_argument("--dir", type=Path, default=target, help="a directory on the disk to measure")
    parser.add_argument("--rounds", type=int, default=9)
    arguments = parser.parse_args()
    for section in arguments.sections:
        with tempfile.TemporaryDirectory(prefix="annulus-redis-port-", dir=arguments.dir) as directory:
            with Servers(arguments.program, Path(directory)) as started:
                sections[section](started, arguments)


if __name__ == "__main__":
    run_main(main)
