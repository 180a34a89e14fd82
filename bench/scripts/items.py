#!/usr/bin/env python3
"""Measures the costs of ordered items, and exits with 1 if a figure misses its limit.

  position      CPU of a page of 50 items anywhere in a large group, over the first page of a group of 1,000
  reads         device reads for a get of one item, after overwrites have spread the groups over several tables
  kvrocks       pages of 50 items from disk per second, over ZRANGEBYLEX of Kvrocks with equal memory
  instructions  instructions of a plain GET and PUT, over those of --baseline; requires Valgrind
"""

from __future__ import annotations

import argparse
import json
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from launcher import IDLE_SECONDS, BenchmarkError, Node, output_of, run_main

PAGE = ("--workload", "get", "--page", 50)
SMALL_GROUP = 1000


@dataclass
class Figure:
    title: str
    value: float
    limit: float
    is_upper_limit: bool = True

    def is_met(self) -> bool:
        return self.value <= self.limit if self.is_upper_limit else self.value >= self.limit


@dataclass
class Target:
    """A node, and the load generator for it."""

    bench: Path
    node: Node

    def load(self, *flags: object) -> Any:
        target = ("--addr", self.node.address, "--admin", self.node.addresses["admin"], "--server-pid", self.node.pid)
        report = json.loads(output_of(self.bench, "run", *target, *flags, "--json"))
        if report["errors"]:
            raise BenchmarkError(f"{report['errors']} requests failed: {report.get('reasons')}")
        return report

    def fill(self, namespace: str, keys: int, group_items: int) -> tuple[object, ...]:
        """Creates and fills a namespace, and returns the flags that address its items."""
        self.node.run("ns", "create", namespace, "--items", "--mode", "lww")
        flags = ("--ns", namespace, "--group-items", group_items, "--conns", 8, "--depth", 4)
        self.load(*flags, "--keys", keys, "--workload", "put", "--preload", "--ops", 1)
        return flags


@contextmanager
def node(
    options: argparse.Namespace, flags: Sequence[object], program: Path | None = None, wrapper: Sequence[object] = ()
) -> Iterator[Target]:
    settings = ("--shards", 1, "--durability", "periodic", "--spin", 0, "--log-level", "error", *flags)
    with tempfile.TemporaryDirectory(dir=options.dir, prefix="items-bench-") as directory:
        with Node(program or options.bin / "annulus", Path(directory, "node"), settings, wrapper) as started:
            yield Target(options.bin / "annulus-bench", started)


def position(options: argparse.Namespace) -> Iterator[Figure]:
    with node(options, ("--memory", "1GiB", "--memtable-size", "8MiB")) as server:
        # Loading the large group moves the small one to tables too. With one key, every read begins at the first item.
        small = (*server.fill("small", SMALL_GROUP, SMALL_GROUP), "--keys", 1)
        large = (*server.fill("large", options.items, options.items), "--keys", options.items)
        time.sleep(4 * IDLE_SECONDS)

        def cpu(*flags: object) -> float:
            return float(server.load(*flags, *PAGE, "--duration", f"{options.seconds}s")["server"]["cpu_us_per_op"])

        cpu(*large)
        rounds = [
            (cpu(*small), cpu(*large, "--seed", seed), cpu(*large, "--seed", seed, "--reverse"))
            for seed in range(1, options.rounds + 1)
        ]
    first = statistics.median(times[0] for times in rounds)
    for column, direction in enumerate(("forward", "reverse"), start=1):
        # The speed of a shared host drifts, so each page is compared with the first page of its own round.
        ratio = statistics.median(times[column] / times[0] for times in rounds)
        yield Figure(f"CPU of a {direction} page over a first page ({first:.1f} us)", ratio, 1.5)


def reads(options: argparse.Namespace) -> Iterator[Figure]:
    with node(options, ("--memory", "512MiB", "--memtable-size", "2MiB", "--cache-size", "1MiB")) as server:
        flags = (*server.fill("items", options.items, SMALL_GROUP), "--keys", options.items)
        server.load(*flags, "--workload", "put", "--ops", options.items // 4)
        # The reads of compaction must not count.
        time.sleep(4 * IDLE_SECONDS)
        report = server.load(*flags, "--workload", "get", "--ops", 20_000, "--seed", 7)
    yield Figure("device reads for a get of one item", report["server"]["disk_reads_per_get"], 1.1)


def kvrocks(options: argparse.Namespace) -> Iterator[Figure]:
    data = ("--keys", 4 * options.items, "--value-size", 224, "--group-items", SMALL_GROUP)
    memory = ("--memory-mb", max(128, 320 * options.items // 1_000_000), "--dir", options.dir)
    rounds = ("--rounds", options.rounds, "--duration", f"{options.seconds}s")
    compare = (options.bin / "annulus-bench", "compare", "--with", "kvrocks", "--json")
    for workload in json.loads(output_of(*compare, *data, *memory, *rounds)):
        rates = {
            details["server"]: statistics.median(run["throughput_ops"] for run in details["rounds"])
            for details in workload["details"]
        }
        if "kvrocks" not in rates:
            raise BenchmarkError("kvrocks is not in PATH")
        title = f"{workload['id']}: throughput over Kvrocks ({rates['kvrocks']:.0f}/s)"
        yield Figure(title, rates["annulus"] / rates["kvrocks"], 2, is_upper_limit=False)


def count_instructions(options: argparse.Namespace, workload: str, requests: int) -> tuple[float, float]:
    """Returns the baseline's instructions per request, and this build's count divided by that one.

    Uses the options `bin`, `baseline`, `dir` and `rounds`.
    """

    def total(program: Path, ops: int) -> int:
        with tempfile.NamedTemporaryFile("r", dir=options.dir) as counts:
            valgrind = ("valgrind", "-q", "--tool=cachegrind", "--cache-sim=no", f"--cachegrind-out-file={counts.name}")
            with node(options, ("--io", "threads", "--memory", "512MiB"), program, valgrind) as server:
                # The default mode depends on the build.
                server.node.run("ns", "create", "plain", "--mode", "lww")
                shape = ("--ns", "plain", "--keys", 10_000, "--preload", "--conns", 1, "--depth", 16)
                server.load(*shape, "--workload", workload, "--ops", ops)
            return int(counts.read().rpartition("summary:")[2])

    def per_request(program: Path) -> float:
        # The difference between two runs excludes the start, the preload and the shutdown.
        few = requests // 20
        return (total(program, requests) - total(program, few)) / (requests - few)

    # Background work grows with the elapsed time, so both programs run at the same time.
    with ThreadPoolExecutor() as pool:
        programs = (options.baseline, options.bin / "annulus")
        rounds = [tuple(pool.map(per_request, programs)) for _ in range(options.rounds)]
    return statistics.median(old for old, _ in rounds), statistics.median(new / old for old, new in rounds)


def instructions(options: argparse.Namespace) -> Iterator[Figure]:
    if options.baseline is None:
        raise BenchmarkError("the figure `instructions` requires --baseline")
    for workload in ("get", "put"):
        old, ratio = count_instructions(options, workload, options.items // 5)
        yield Figure(f"instructions of a {workload.upper()} over the baseline ({old:.0f})", ratio, 1.01)


FIGURES: dict[str, Callable[[argparse.Namespace], Iterator[Figure]]] = {
    measure.__name__: measure for measure in (position, reads, kvrocks, instructions)
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--figure", action="append", choices=FIGURES, help="can be repeated (default: all)")
    parser.add_argument("--bin", type=Path, default="target/release", help="directory of annulus and annulus-bench")
    parser.add_argument("--baseline", type=Path, help="an older build of annulus")
    parser.add_argument("--dir", default=".", help="directory for the data")
    parser.add_argument("--items", type=int, default=1_000_000, help="items of the large group; scales all figures")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=3, help="length of each timed measurement")
    options = parser.parse_args()
    is_met = True
    for name in options.figure or FIGURES:
        try:
            for figure in FIGURES[name](options):
                limit = f"at {'most' if figure.is_upper_limit else 'least'} {figure.limit}"
                verdict = "" if figure.is_met() else ", MISSED"
                print(f"{figure.title}: {figure.value:.3f} ({limit}{verdict})", flush=True)
                is_met &= figure.is_met()
        except (BenchmarkError, OSError) as error:
            print(f"{name}: {error}", file=sys.stderr)
            is_met = False
    return 0 if is_met else 1


if __name__ == "__main__":
    run_main(main)
