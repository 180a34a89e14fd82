#!/usr/bin/env python3
"""Measures busy keys and watches on three durable nodes, and exits with 1 if a ratio misses its limit. Requires Go.

add     increments of one key by 64 bare connections, over those with INCR. Each side uses its fastest node.
driver  the same with 64 Go clients, which take more CPU time from the nodes. It has no limit.
update  successful updates of one key by 64 clients, over those of one client.
watch   median time from the start of a write until a watcher has it, over the latency of that write.
idle    CPU time of the nodes for requests at a fixed rate with 10,000 idle watchers, over that without them.
"""

from __future__ import annotations

import argparse
import math
import os
import statistics
import subprocess
import tempfile
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from launcher import BenchmarkError, Node, output_of, report_of, run_main, running, wait_until

LIMITS = {
    "add": (0.9, math.inf),
    "driver": (0.0, math.inf),
    "update": (0.5, math.inf),
    "watch": (0.0, 3.0),
    "idle": (0.0, 1.1),
}
CLIENTS = 64
WATCHERS = 10_000
# Each watcher renews its request once in this time.
IDLE_SECONDS = 30


@dataclass
class Trial:
    """Each method that `LIMITS` names returns the two sides of its ratio."""

    nodes: list[Node]
    program: Path
    bench: Path

    def run(self, workload: str, count: int, address: str | None = None) -> float:
        return float(output_of(self.program, "-addr", address or self.nodes[0].address, "-count", count, workload))

    def fastest(self, workload: str, listener: str) -> float:
        return max(self.run(workload, CLIENTS, node.addresses[listener]) for node in self.nodes)

    def add(self) -> tuple[float, float]:
        return self.fastest("add", "client"), self.fastest("incr", "redis")

    def driver(self) -> tuple[float, float]:
        return self.run("driver", CLIENTS), self.fastest("incr", "redis")

    def update(self) -> tuple[float, float]:
        return self.run("update", CLIENTS), self.run("update", 1)

    def watch(self) -> tuple[float, float]:
        return self.run("watch", 1), 1.0

    def idle(self) -> tuple[float, float]:
        alone = self.cpu_us_per_request(0)
        command = [self.program, "-addr", self.nodes[0].address, "-count", WATCHERS, "idle"]
        with running(command, stdout=subprocess.DEVNULL) as watchers:
            watched = self.cpu_us_per_request(WATCHERS)
            if watchers.poll() is not None:
                raise BenchmarkError("the watchers have failed")
        return watched, alone

    def cpu_seconds(self) -> float:
        return sum(node.cpu_seconds() for node in self.nodes)

    def cpu_us_per_request(self, watchers: int) -> float:
        def count() -> float:
            return sum(node.metrics().get("namespace_watches", 0) for node in self.nodes)

        wait_until(f"{watchers} watches wait", lambda: count() == watchers)
        load = ["--ns", "busy", "--keys", 10_000, "--dist", "uniform", "--rate", 5_000, "--depth", 16]
        load += ["--duration", f"{IDLE_SECONDS}s"]
        before = self.cpu_seconds()
        report = report_of(self.bench, "run", "--addr", self.nodes[0].address, "--workload", "a", *load)
        return (self.cpu_seconds() - before) * 1e6 / float(report["throughput_ops"] * report["seconds"])


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", action="append", choices=list(LIMITS), help="measure this ratio; may be repeated")
    parser.add_argument("--bin", type=Path, default="target/release", help="directory of annulus and annulus-bench")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    has_missed = False
    with tempfile.TemporaryDirectory(dir=".", prefix="coordination-bench-") as directory:
        program, module = Path(directory, "load").resolve(), Path(__file__).resolve().parents[2] / "net/go"
        output_of(os.environ.get("GO", "go"), "build", "-C", module, "-o", program, "./cmd/coordination")
        with ExitStack() as stack:
            nodes: list[Node] = []
            for name in "abc":
                settings = ["--shards", 1, "--memory", "1GiB", "--spin", "0s", "--redis-listen", "127.0.0.1:0"]
                settings += ["--join", nodes[0].address] if nodes else []
                nodes.append(stack.enter_context(Node(options.bin / "annulus", Path(directory, name), settings)))
            nodes[0].run("status", "--wait")
            nodes[0].run("ns", "create", "busy", "--mode", "linearizable")
            trial = Trial(nodes, program, options.bin / "annulus-bench")
            for name in options.only or LIMITS:
                pairs = [getattr(trial, name)() for _ in range(options.rounds)]
                ratio, (least, most) = statistics.median(a / b for a, b in pairs), LIMITS[name]
                rounds = ", ".join(f"{a:.2f}/{b:.2f}" for a, b in pairs)
                print(f"{name}: {ratio:.2f} (limit {least or most}; rounds: {rounds})", flush=True)
                has_missed |= not least <= ratio <= most
    return int(has_missed)


if __name__ == "__main__":
    run_main(main)
