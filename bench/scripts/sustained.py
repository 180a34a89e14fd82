#!/usr/bin/env python3
"""Compares sustained overwrites, joins, restores and disk reads of two builds of Annulus, each as one shard.

The nodes of a load take turns. A node is frozen between its turns, so that it neither disturbs the others nor catches
up on compaction. A figure covers all rounds, and the column `Rounds` is the range of their ratios.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from launcher import ENVIRONMENT, IDLE_SECONDS, BenchmarkError, Node, run_main, running, stolen_seconds, wait_until

KEY_SIZE = 16
READ_VALUE_SIZE = 224
READ_RATE = 2000
CONNECTIONS = 50
# A node that was frozen refuses writes for 20 ms, because their clients may have given up on them.
THAW_SECONDS = 0.05
MEMORY = "640MiB"
# With less data than this, the sizes that this memory gives shrink in proportion.
FULL_DATA_MB = 1800
FULL_SIZES_KIB = {"--memtable-size": 63 << 10, "--segment-size": 64 << 10, "--table-size": 256 << 10}
FULL_CACHE_KIB = 240 << 10
# A node saves writes only with the space beyond this share of the disk, and the nodes need this multiple of their data.
UNSPARED_SHARE = 0.2
SPACE_FACTOR = 10


@dataclass(frozen=True)
class Data:
    """`compression` is the factor by which the values shrink."""

    title: str
    value_size: int
    compression: int
    depth: int


OVERWRITES = {
    "1k": Data("1 KiB", 1024, 1, 16),
    "16k": Data("16 KiB", 16384, 1, 2),
    "text": Data("compressible 1 KiB", 1024, 2, 16),
}
READS = Data("224 bytes", READ_VALUE_SIZE, 1, 4)


@dataclass(frozen=True)
class Turn:
    """What a node did for one run of the load generator."""

    ops: int
    seconds: float
    cpu_seconds: float
    written_bytes: int
    p99_us: float
    errors: int
    stolen_seconds: float = 0


Figure = Callable[[Sequence[Turn]], float]


class Contender:
    """A node with its keys. It is frozen except in `turn`, and stops when the stack ends."""

    def __init__(
        self, stack: ExitStack, program: Path, data: Data, arguments: argparse.Namespace, *options: object
    ) -> None:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=arguments.dir)), "node")
        cores = sorted(os.sched_getaffinity(0))
        self._bench = [arguments.bin / "annulus-bench", "run", "--json", "--cores", cores[-1]]
        self.data, self.keys = data, arguments.data_mb * 10**6 // (KEY_SIZE + data.value_size)
        options += ("--shards", 1, "--cores", cores[0], "--memory", MEMORY)
        if arguments.data_mb < FULL_DATA_MB:
            for flag, kib in {**FULL_SIZES_KIB, "--cache-size": FULL_CACHE_KIB}.items():
                options += (flag, f"{max(64, kib * arguments.data_mb // FULL_DATA_MB // 4 * 4)}KiB")
        self._options = options
        # A repeated seed would repeat the keys, and reads would find them in the cache.
        self._seeds = itertools.count(1)
        self.node = stack.enter_context(Node(program.resolve(), directory, options))
        stack.callback(self.node.process.send_signal, signal.SIGCONT)
        # The default mode depends on the build.
        self.node.run("ns", "create", "data", "--mode", "lww")
        if self.run("--preload", "--workload", "get", "--ops", 1).errors:
            raise BenchmarkError(f"cannot load the keys into {program}")

    @contextmanager
    def turn(self) -> Iterator[None]:
        self.node.process.send_signal(signal.SIGCONT)
        yield
        self.node.process.send_signal(signal.SIGSTOP)

    def command(self, *flags: object) -> list[str]:
        shape = ["--keys", self.keys, "--key-size", KEY_SIZE, "--value-size", self.data.value_size]
        shape += ["--compression-ratio", self.data.compression, "--conns", CONNECTIONS, "--depth", self.data.depth]
        shape += ["--ns", "data", "--seed", next(self._seeds)]
        return [str(word) for word in (*self._bench, "--addr", self.node.address, *shape, *flags)]

    def run(self, *flags: object, beside: Sequence[object] = ()) -> Turn:
        """`beside` are the flags of a second load, whose report is ignored."""
        with self.turn(), ExitStack() as stack:
            cpu_seconds, written_bytes = self.node.cpu_seconds(), written_by(self.node)
            time.sleep(THAW_SECONDS)
            if beside:
                second = running(self.command(*beside), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
                stack.callback(stack.enter_context(second).wait)
            stolen = stolen_seconds()
            done = subprocess.run(self.command(*flags), env=ENVIRONMENT, capture_output=True, text=True)
            stolen = stolen_seconds() - stolen
            cpu_seconds, written_bytes = self.node.cpu_seconds() - cpu_seconds, written_by(self.node) - written_bytes
        # A run with failed requests also prints its report, and the table counts them.
        report: Any = json.loads(done.stdout or "{}")
        if not report.get("ops"):
            raise BenchmarkError(f"`{' '.join(done.args)}` exited with code {done.returncode}: {done.stderr}")
        for reason, count in report.get("reasons", {}).items():
            print(f"warning: {self.node.program}: {count} requests failed: {reason}", file=sys.stderr)
        ops, p99_us = report["ops"], report["latency_us"]["p99"]
        return Turn(ops, ops / report["throughput_ops"], cpu_seconds, written_bytes, p99_us, report["errors"], stolen)

    def overwrite(self, times: float) -> Turn:
        return self.run("--workload", "put", "--ops", max(1, round(times * self.keys)))

    def read_while_writing(self, writes_per_second: int, seconds: float) -> Turn:
        writes = ("--workload", "put", "--rate", writes_per_second, "--duration", f"{seconds}s")
        return self.run("--workload", "get", "--rate", READ_RATE, "--duration", f"{seconds}s", beside=writes)

    def settle(self) -> None:
        with self.turn():
            wait_until_idle(self.node)

    def join(self) -> Turn:
        """What a second node does from its start until it has received all keys and is idle. An operation is a key."""
        directory, options = self.node.directory.with_name("joined"), (*self._options, "--join", self.node.address)
        began = time.monotonic()
        with self.turn(), Node(self.node.program, directory, options) as node:
            self.node.run("status", "--wait")
            seconds = time.monotonic() - began
            wait_until_idle(node)
            return Turn(self.keys, seconds, node.cpu_seconds(), written_by(node), 0, 0)

    def restore(self) -> Turn:
        """The same for a new cluster that receives a backup of this node."""
        directory, target = (self.node.directory.with_name(it) for it in ("restored", "backup"))
        with self.turn():
            self.node.run("backup", target)
        with Node(self.node.program, directory, self._options) as node:
            began = time.monotonic()
            node.run("restore", target)
            seconds = time.monotonic() - began
            wait_until_idle(node)
            return Turn(self.keys, seconds, node.cpu_seconds(), written_by(node), 0, 0)


def wait_until_idle(node: Node) -> None:
    def is_idle() -> bool:
        before = node.cpu_seconds()
        time.sleep(IDLE_SECONDS)
        return node.cpu_seconds() - before < 0.05 * IDLE_SECONDS

    wait_until("the node is idle", is_idle)


def written_by(node: Node) -> int:
    counters = dict(line.split(": ") for line in Path(f"/proc/{node.pid}/io").read_text().splitlines())
    return int(counters["write_bytes"])


def stolen_percent(turns: Sequence[Turn]) -> float:
    return 100 * sum(it.stolen_seconds for it in turns) / sum(it.seconds for it in turns)


def per_op(field: str, factor: float) -> Figure:
    return lambda turns: factor * sum(float(getattr(it, field)) for it in turns) / sum(it.ops for it in turns)


def median_p99(turns: Sequence[Turn]) -> float:
    return sorted(it.p99_us for it in turns)[len(turns) // 2]


def print_row(title: str, figure: Figure, new: Sequence[Turn], old: Sequence[Turn]) -> None:
    def ratio(ours: Sequence[Turn], theirs: Sequence[Turn]) -> float:
        return figure(ours) / figure(theirs) if figure(theirs) else float("nan")

    ratios = [ratio([ours], [theirs]) for ours, theirs in zip(new, old)]
    cells = [title, f"{ratio(new, old):.2f}", f"{min(ratios):.2f} to {max(ratios):.2f}"]
    cells += [f"{figure(turns):,.2f}" for turns in (new, old)]
    cells += [str(sum(it.errors for it in turns)) for turns in (new, old)]
    print("| " + " | ".join(cells) + " |", flush=True)


def alternately(nodes: Sequence[Contender], rounds: int, measure: Callable[[Contender], Turn]) -> list[Sequence[Turn]]:
    """The turns of each node."""
    return list(zip(*([measure(node) for node in nodes] for _ in range(rounds))))


def compare_overwrites(name: str, arguments: argparse.Namespace) -> None:
    data, program = OVERWRITES[name], arguments.bin / "annulus"
    size = KEY_SIZE + data.value_size
    with ExitStack() as stack:
        nodes = [Contender(stack, it, data, arguments) for it in (program, arguments.baseline)]
        if name == "1k":
            nodes.append(Contender(stack, program, data, arguments, "--upper-ratio", 0.3))
        for node in nodes:
            # Until the upper tables have reached their size, a higher ratio looks better than it is.
            node.overwrite(2 if node is nodes[0] else 1)
        times = arguments.overwrites / arguments.rounds
        new, old, *fixed = alternately(nodes, arguments.rounds, lambda node: node.overwrite(times))

        def megabytes_per_second(turns: Sequence[Turn]) -> float:
            return size / 1e6 / per_op("seconds", 1)(turns)

        for title, turns in zip((data.title, f"{data.title} at a ratio of 0.3"), (new, *fixed)):
            print_row(f"Overwrites of {title} (MB/s)", megabytes_per_second, turns, old)
            print_row("CPU time per GB (s)", per_op("cpu_seconds", 1e9 / size), turns, old)
            print_row("Bytes written per user byte", per_op("written_bytes", 1 / size), turns, old)
        if name == "1k":
            rate = round(1 / per_op("seconds", 1)(old))
            new, old = alternately(
                nodes[:2], arguments.rounds, lambda node: node.read_while_writing(rate, arguments.seconds)
            )
            print_row(f"Read p99 during {rate:,} overwrites/s (µs)", median_p99, new, old)
            print_row("Time that the hypervisor withheld meanwhile (%)", stolen_percent, new, old)


def compare_bulk_load(title: str, load: Callable[[Contender], Turn], arguments: argparse.Namespace) -> None:
    data = OVERWRITES["1k"]
    size, turns = KEY_SIZE + data.value_size, []
    for program in (arguments.bin / "annulus", arguments.baseline):
        with ExitStack() as stack:
            turns.append([load(Contender(stack, program, data, arguments))])
    print_row(f"{title} (s per GB)", per_op("seconds", 1e9 / size), *turns)
    print_row("CPU time of the new node per GB (s)", per_op("cpu_seconds", 1e9 / size), *turns)
    print_row("Bytes written per byte received", per_op("written_bytes", 1 / size), *turns)


def compare_reads(arguments: argparse.Namespace) -> None:
    with ExitStack() as stack:
        nodes = [Contender(stack, it, READS, arguments) for it in (arguments.bin / "annulus", arguments.baseline)]
        flags = ("--workload", "get", "--duration", f"{arguments.seconds}s")
        for state, reads in (("after the load", 0), ("after two reads per key", 2 * nodes[0].keys)):
            if reads:
                # The baseline merges its upper tables when it is idle, and this build once reads have paid for that.
                nodes[0].run("--workload", "get", "--ops", reads)
            for node in nodes:
                node.settle()
                node.run(*flags)
            new, old = alternately(nodes, arguments.rounds, lambda node: node.run(*flags))
            print_row(f"Uniform GET at depth {READS.depth} {state} (CPU, µs)", per_op("cpu_seconds", 1e6), new, old)
            new, old = alternately(nodes, arguments.rounds, lambda node: node.run(*flags, "--rate", READ_RATE))
            print_row(f"{READ_RATE:,} GET/s {state} (CPU, µs)", per_op("cpu_seconds", 1e6), new, old)


def main() -> None:
    loads = [*OVERWRITES, "join", "restore", "reads"]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--baseline", type=Path, required=True, help="the other build of annulus")
    parser.add_argument("--bin", type=Path, default=Path("target/release"), help="directory of the programs")
    parser.add_argument("--dir", type=Path, help="directory for the data, on a disk that is mostly empty")
    parser.add_argument("--data-mb", type=int, default=FULL_DATA_MB, help="keys and values of each node")
    parser.add_argument("--overwrites", type=float, default=4, help="how often the data is overwritten in all rounds")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=10, help="length of a round of reads")
    parser.add_argument("--only", nargs="+", choices=loads, default=loads, metavar="LOAD", help=", ".join(loads))
    arguments = parser.parse_args()
    disk = shutil.disk_usage(arguments.dir or tempfile.gettempdir())
    needed = UNSPARED_SHARE * disk.total + SPACE_FACTOR * arguments.data_mb * 1e6
    if disk.free < needed:
        print(f"warning: nodes write more unless {needed / 1e9:.0f} GB of this disk are free", file=sys.stderr)
    print(f"| Figure | Ratio | Rounds | This build | Baseline | Errors | Baseline |\n| ---{' | ---:' * 6} |")
    for name in arguments.only:
        if name in OVERWRITES:
            compare_overwrites(name, arguments)
        elif name == "join":
            compare_bulk_load("Join", Contender.join, arguments)
        elif name == "restore":
            compare_bulk_load("Restore", Contender.restore, arguments)
        else:
            compare_reads(arguments)


if __name__ == "__main__":
    run_main(main)
