#!/usr/bin/env python3
"""Compares the CPU time per request of two builds of Annulus, each as three durable nodes on loopback.

Both clusters run at once, and receive each load alternately. A ratio is the median of the rounds' ratios.
"""

from __future__ import annotations

import argparse
import json
import statistics
import subprocess
import tempfile
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from launcher import ENVIRONMENT, BenchmarkError, Node, free_base_port, run_main

KEYS = 100_000
CONNECTIONS = 48


@dataclass(frozen=True)
class Load:
    """`target` is the mode of a namespace, or `redis` for the Redis port of the first node."""

    name: str
    target: str
    flags: str


# Reads come first, so that the compactions that writes leave behind are not counted for them.
LOADS = [
    Load("get-16", "lww", "--workload get --depth 16"),
    Load("linearizable-get-16", "linearizable", "--workload get --depth 16"),
    Load("redis-get-16", "redis", "--workload get --depth 16"),
    Load("ycsb-a-5000", "lww", "--workload a --depth 16 --rate 5000"),
    Load("put-1", "lww", "--workload put --depth 1"),
    Load("put-16", "lww", "--workload put --depth 16"),
    Load("linearizable-put-16", "linearizable", "--workload put --depth 16"),
    Load("redis-put-16", "redis", "--workload put --depth 16"),
]


@dataclass(frozen=True)
class Result:
    cpu_us: float
    rate: float
    median_us: float
    errors: int


class Cluster:
    """The nodes of one build. They stop when the stack ends."""

    def __init__(self, stack: ExitStack, program: Path, directory: Path, arguments: argparse.Namespace) -> None:
        directory.mkdir()
        self._bench, self._loaded = arguments.bin / "annulus-bench", set[str]()
        base, count = free_base_port(), arguments.nodes
        options = ["--shards", arguments.shards, "--spin", "0s", "--memory", f"{arguments.shards}GiB"]
        if count > 1:
            options += ["--join", ",".join(f"127.0.0.1:{base + 3 * index + 1}" for index in range(count))]
        self.nodes = []
        for index in range(count):
            listeners = enumerate(("--listen", "--peer-listen", "--redis-listen"))
            ports = [word for at, flag in listeners for word in (flag, f"127.0.0.1:{base + 3 * index + at}")]
            self.nodes.append(Node(program, directory / f"node-{index}", [*options, *ports]))
            stack.push(self.nodes[-1])
        for node in self.nodes:
            node.wait_until_ready()
        self.nodes[0].run("status", "--wait")
        for mode in ("lww", "linearizable"):
            self.nodes[0].run("ns", "create", mode, "--mode", mode)

    def measure(self, load: Load, seconds: float) -> Result:
        if load.target not in self._loaded:
            self._loaded.add(load.target)
            loaded = self._run(load.target, "--preload", "--depth", 4, "--workload", "get", "--ops", 1000)
            if json.loads(loaded)["errors"]:
                raise BenchmarkError(f"cannot load the keys for {load.name}: {loaded}")
        before = sum(node.cpu_seconds() for node in self.nodes)
        report = json.loads(self._run(load.target, *load.flags.split(), "--duration", f"{seconds}s"))
        cpu_seconds = sum(node.cpu_seconds() for node in self.nodes) - before
        cpu_us = cpu_seconds * 1e6 / report["ops"]
        return Result(cpu_us, report["throughput_ops"], report["latency_us"]["p50"], report["errors"])

    def _run(self, target: str, *flags: object) -> str:
        where = ["--addr", ",".join(node.address for node in self.nodes), "--ns", target]
        if target == "redis":
            where = ["--target", f"redis://{self.nodes[0].addresses['redis']}"]
        elif len(self.nodes) > 1:
            where.append("--replica-aware")
        command = [self._bench, "run", "--json", "--keys", KEYS, "--conns", CONNECTIONS, *where, *flags]
        done = subprocess.run([str(word) for word in command], env=ENVIRONMENT, capture_output=True, text=True)
        # A run with failed requests also prints its report, and the table counts them.
        if not done.stdout:
            raise BenchmarkError(f"`{' '.join(done.args)}` exited with code {done.returncode}: {done.stderr}")
        return done.stdout


def row(name: str, rounds: list[list[Result]]) -> str:
    ratios = sorted(new.cpu_us / old.cpu_us for new, old in rounds)
    cells = [f"{statistics.median(ratios):.2f}", f"{ratios[0]:.2f} to {ratios[-1]:.2f}"]
    for field, form in (("cpu_us", ".1f"), ("rate", ",.0f"), ("median_us", ",.0f")):
        cells += [format(statistics.median(getattr(it, field) for it in side), form) for side in zip(*rounds)]
    cells += [str(sum(it.errors for it in side)) for side in zip(*rounds)]
    return "| " + " | ".join([name, *cells]) + " |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--baseline", type=Path, required=True, help="the other build of annulus")
    parser.add_argument("--bin", type=Path, default=Path("target/release"), help="directory of the programs")
    parser.add_argument("--dir", type=Path, help="directory for the data, on a disk")
    parser.add_argument("--nodes", type=int, default=3, choices=(1, 3))
    parser.add_argument("--shards", type=int, default=1)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2)
    parser.add_argument("--only", nargs="+", choices=[load.name for load in LOADS], metavar="LOAD")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=arguments.dir) as directory, ExitStack() as stack:
        builds = {"new": arguments.bin / "annulus", "old": arguments.baseline}
        clusters = [Cluster(stack, it.resolve(), Path(directory, name), arguments) for name, it in builds.items()]
        pairs = "".join(f" {it} | Baseline |" for it in ("CPU (µs)", "Requests/s", "Median (µs)", "Errors"))
        print(f"| Load | CPU ratio | Rounds |{pairs}\n| ---{' | ---:' * 10} |")
        for load in LOADS:
            if not arguments.only or load.name in arguments.only:
                rounds = [[it.measure(load, arguments.seconds) for it in clusters] for _ in range(arguments.rounds)]
                print(row(load.name, rounds), flush=True)


if __name__ == "__main__":
    run_main(main)
