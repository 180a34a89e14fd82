#!/usr/bin/env python3
"""Compares the CPU time and the routing of drivers, on three nodes with two shards each on loopback.

Each PROGRAM is the command line of a driver's test program (docs/reference/conformance.md). The programs receive the
same load alternately. A ratio is the median of the rounds' ratios to the first program.

A node forwards no request for a key that it stores. The share of forwarded requests is therefore measured in a
namespace with one replica, and the CPU time in one with three.
"""

from __future__ import annotations

import argparse
import shlex
import statistics
import subprocess
import tempfile
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

from launcher import (
    ENVIRONMENT,
    BenchmarkError,
    DevCluster,
    cpu_seconds,
    free_base_port,
    output_of,
    run_main,
    running,
    wait_until,
)

CALLERS = 64
VALUE = "v" * 100
BATCH_SIZE = 200
REPLICATED, UNREPLICATED = "default", "unreplicated"
# Requests passed to another shard, and to another node.
FORWARDED = ("hops_out_total", "forwarded_total")
CONTROL_GETS = 3000


def tree_cpu_seconds(pid: int) -> float:
    """The CPU time of a process and its running descendants, because a program may be a script that starts another."""
    children = []
    for listing in Path(f"/proc/{pid}/task").glob("*/children"):
        try:
            children += listing.read_text().split()
        except (FileNotFoundError, ProcessLookupError):
            continue  # The thread has ended.
    return cpu_seconds(pid) + sum(tree_cpu_seconds(int(child)) for child in children)


class Program:
    """A running test program. It stops when the stack ends."""

    def __init__(self, stack: ExitStack, command: str, addresses: str, keys: int) -> None:
        words = shlex.split(command)
        self.name, self._keys = Path(words[-1]).name, keys
        environment = {**ENVIRONMENT, "ANNULUS_ADDRESS": addresses, "ANNULUS_TIMEOUT_MS": "10000"}
        self._process = stack.enter_context(running(words, environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        assert self._process.stdin and self._process.stdout
        self._input, self._output = self._process.stdin, self._process.stdout
        stack.callback(self._finish)

    def fill(self, namespace: str) -> None:
        for first in range(0, self._keys, BATCH_SIZE):
            keys = [f"key{number}" for number in range(first, min(first + BATCH_SIZE, self._keys))]
            values = [VALUE] * len(keys)
            self._run(f"put-many {','.join(keys)} {','.join(values)} ns={namespace}", "ok" + " ok" * len(keys))

    def load(self, count: int, namespace: str) -> None:
        self._run(f"load {CALLERS} {count} {self._keys} ns={namespace}", f"ok {count}")

    def gets_per_cpu_second(self, count: int) -> float:
        before = tree_cpu_seconds(self._process.pid)
        self.load(count, REPLICATED)
        seconds = tree_cpu_seconds(self._process.pid) - before
        if seconds <= 0:
            raise BenchmarkError(f"{self.name} used too little CPU time to measure; raise --count")
        return count / seconds

    def _finish(self) -> None:
        """Lets the program exit by itself before it receives a signal."""
        with suppress(subprocess.TimeoutExpired):
            self._process.communicate(timeout=5)

    def _run(self, command: str, expected: str) -> None:
        self._input.write(f"{command}\n".encode())
        self._input.flush()
        result = self._output.readline().decode().rstrip("\n")
        if result != expected:
            raise BenchmarkError(f"{self.name} returned `{result[:200]}` for `{command[:60]}`")


def forwarded_shares(cluster: DevCluster, count: int, load: Callable[[], object]) -> list[float]:
    """The shares of a load's `count` requests that the nodes pass to another shard, and to another node."""

    def totals() -> list[float]:
        nodes = cluster.metrics()
        return [sum(node[name] for node in nodes) for name in FORWARDED]

    before = totals()
    load()
    return [(new - old) / count for new, old in zip(totals(), before)]


def control_shares(cluster: DevCluster, bench: Path) -> list[float]:
    """Proves that the metrics count misrouted requests, by sending all keys to any shard of one node."""
    flags = ("--ns", UNREPLICATED, "--workload", "get", "--ops", CONTROL_GETS, "--shard-aware", "false")
    load = partial(output_of, bench, "run", "--addr", cluster.addresses.split(",")[0], *flags)
    shares = forwarded_shares(cluster, CONTROL_GETS, load)
    # Half of the keys belong to the other shard, and two thirds to other nodes.
    if min(shares) < 0.25:
        raise BenchmarkError(f"the metrics {FORWARDED} count only {shares} of the requests of a load without routing")
    return shares


def print_row(*cells: str) -> None:
    print("| " + " | ".join(cells) + " |", flush=True)


def percentages(shares: list[float]) -> list[str]:
    return [f"{100 * share:.2f}" for share in shares]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("programs", nargs="+", metavar="PROGRAM")
    parser.add_argument("--bin", type=Path, default=Path("target/release"), help="directory of annulus and its bench")
    parser.add_argument("--dir", type=Path, help="directory for the data, on a disk")
    parser.add_argument("--base-port", type=int, help="the first of 30 ports")
    parser.add_argument("--count", type=int, default=300_000, help="GETs of each load")
    parser.add_argument("--keys", type=int, default=10_000)
    parser.add_argument("--rounds", type=int, default=5)
    arguments = parser.parse_args()
    annulus, count = arguments.bin / "annulus", arguments.count

    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=arguments.dir, prefix="drivers-bench-")))
        options = ("--shards", 2, "--spin", "0s", "--memory", "1GiB")
        base_port = arguments.base_port or free_base_port()
        cluster = stack.enter_context(DevCluster(annulus, directory / "cluster", base_port, options))
        output_of(annulus, "ns", "create", UNREPLICATED, "--separate", "--n", 1, "--addr", cluster.addresses)
        output_of(annulus, "status", "--wait", "--addr", cluster.addresses)
        programs = [Program(stack, command, cluster.addresses, arguments.keys) for command in arguments.programs]
        for namespace in (REPLICATED, UNREPLICATED):
            programs[0].fill(namespace)
        wait_until("all replicas have the keys", cluster.is_repaired)
        control = control_shares(cluster, arguments.bin / "annulus-bench")

        # Opens the connections, and lets just-in-time compilers finish.
        for program in programs:
            program.load(count, REPLICATED)
        rounds = [[program.gets_per_cpu_second(count) for program in programs] for _ in range(arguments.rounds)]

        print_row("driver", "GETs per CPU second", "ratio", "range", "to another shard (%)", "to another node (%)")
        print_row("---", *["---:"] * 5)
        for index, program in enumerate(programs):
            rate = statistics.median(rates[index] for rates in rounds)
            ratios = sorted(rates[index] / rates[0] for rates in rounds)
            ratio, spread = f"{statistics.median(ratios):.2f}", f"{ratios[0]:.2f} to {ratios[-1]:.2f}"
            shares = forwarded_shares(cluster, count, partial(program.load, count, UNREPLICATED))
            print_row(program.name, f"{rate:,.0f}", ratio, spread, *percentages(shares))
        print_row("control without routing", "", "", "", *percentages(control))


if __name__ == "__main__":
    run_main(main)
