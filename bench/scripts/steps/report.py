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
ITERATIONS = re.compile(r"^annulus_turns_total\S* (\d+)$", re.MULTILINE)


def count_steps(cluster: Cluster) -> tuple[int, Counter[tuple[str, float]]]:
    """The loop iterations of all nodes so far, and their long steps by task and by the limit that they exceed."""
    pages = "\n".join(metrics_page(node.addresses["admin"]) for node in cluster.nodes)
    counts: Counter[tuple[str, float]] = Counter()
    for task, border, count in STEP_BUCKET.findall(pages):
        for limit in LIMITS_SECONDS:
            if border == "+Inf":
                counts[task, limit] += int(count)
            elif abs(float(border) - limit) < limit / 100:
                counts[task, limit] -= int(count)
    return sum(map(int, ITERATIONS.findall(pages))), counts


@contextmanager
def observe(cluster: Cluster, name: str) -> Iterator[None]:
    """Sends reads at a fixed rate while the block runs, and then prints the figures of that time."""
    reads = cluster.load("--workload", "get", "--rate", READS_PER_SECOND, "--conns", 6, "--depth", 64)
    cluster.run("slow", "--reset")
    (iterations_before, above_before), began = count_steps(cluster), time.monotonic()
    with running([*reads, "--duration", "24h"], stdout=subprocess.PIPE) as reader:
        yield
        reader.send_signal(signal.SIGINT)
        output, _ = reader.communicate()
    if not output:
        raise BenchmarkError(f"the reads during `{name}` ended with code {reader.returncode}")
    seconds, (iterations, above) = time.monotonic() - began, count_steps(cluster)
    iterations, above = iterations - iterations_before, above - above_before
    long_steps = sum(count for (_, limit), count in above.items() if limit == LIMITS_SECONDS[0])
    slow, clients = json.loads(cluster.run("slow", "--json")), json.loads(output)

    print(f"\n{name} ({seconds:.0f} s)")
    print(f"  {'task':<20}{'longest (us)':>14}{'above 1 ms':>12}{'above 2 ms':>12}")
    for task, micros in sorted(slow["step_cpu_us_max"].items(), key=lambda row: -row[1]):
        print(f"  {task:<20}{micros:>14}", *(f"{above[task, limit]:>11}" for limit in LIMITS_SECONDS))
    longest = max(slow["step_cpu_us_max"].values(), default="below 500")
    print(f"  longest: {longest} us; above 1 ms: {long_steps / iterations:.3%} of {iterations} loop iterations")
    print(f"  read p99 of the clients: {clients['reads_us']['p99']:.0f} us")
    for line in cluster.run("slow", "--why").splitlines():
        print(f"  {line}", flush=True)
