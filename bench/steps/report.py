"""Reads during a phase, and prints what the clients and the nodes have measured."""

from __future__ import annotations

import json
import re
import signal
import subprocess
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from launcher import BenchmarkError, metrics_page, running

from steps.cluster import Cluster

READS_PER_SECOND = 2000
# The buckets of `annulus_step_cpu_seconds` end at powers of two in nanoseconds: 1.05 ms and 2.1 ms.
LIMITS_SECONDS = (2**20 / 1e9, 2**21 / 1e9)
STEP_BUCKET = re.compile(r'^annulus_step_cpu_seconds_bucket\{.*task="([^"]*)".*le="([^"]*)".*\} (\d+)$', re.MULTILINE)


def steps_above(cluster: Cluster) -> Counter[tuple[str, float]]:
    """The number of steps of all nodes so far, by their task and the limit that they exceed."""
    counts: Counter[tuple[str, float]] = Counter()
    for node in cluster.nodes:
        for task, border, count in STEP_BUCKET.findall(metrics_page(node.addresses["admin"])):
            for limit in LIMITS_SECONDS:
                if border == "+Inf":
                    counts[task, limit] += int(count)
                elif abs(float(border) - limit) < limit / 100:
                    counts[task, limit] -= int(count)
    return counts


@contextmanager
def observe(cluster: Cluster, name: str) -> Iterator[None]:
    """Sends reads at a fixed rate while the block runs, and then prints the figures of that time."""
    reads = cluster.load("--workload", "get", "--rate", READS_PER_SECOND, "--conns", 6, "--depth", 64)
    cluster.run("slow", "--reset")
    before, began = steps_above(cluster), time.monotonic()
    with running([*reads, "--duration", "24h"], stdout=subprocess.PIPE) as reader:
        yield
        reader.send_signal(signal.SIGINT)
        output, _ = reader.communicate()
    if not output:
        raise BenchmarkError(f"the reads during `{name}` ended with code {reader.returncode}")
    seconds, above = time.monotonic() - began, steps_above(cluster) - before
    slow, clients = json.loads(cluster.run("slow", "--json")), json.loads(output)

    print(f"\n{name} ({seconds:.0f} s)")
    print(f"  {'task':<20}{'longest (us)':>14}{'above 1 ms':>12}{'above 2 ms':>12}")
    for task, micros in sorted(slow["step_cpu_us_max"].items(), key=lambda row: -row[1]):
        print(f"  {task:<20}{micros:>14}", *(f"{above[task, limit]:>11}" for limit in LIMITS_SECONDS))
    print(f"  read p99 of the clients: {clients['reads_us']['p99']:.0f} us")
    for line in cluster.run("slow", "--why").splitlines():
        print(f"  {line}", flush=True)
