"""The section about nine nodes. `annulus-bench compare --nodes 9` would store nine replicas instead of three."""

from __future__ import annotations

import itertools
import statistics
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack

from launcher import BenchmarkError

from .formats import table, wrap
from .nodes import MODES, Cluster
from .runner import FLUSHED, READS, WRITES, Runner

SHARDS = 9
NODE_COUNTS = (3, 9)
CONNECTIONS_PER_SHARD = 16


def measure(run: Runner) -> Iterator[str]:
    run.commands.append("bench/scripts/figures.py page --only nine")
    keys, connections = run.size(20_000), SHARDS * run.size(CONNECTIONS_PER_SHARD)
    flags, seeds = f"--keys {keys} --conns {connections}", itertools.count(1)
    cpu_us: dict[tuple[str, str, int], list[float]] = defaultdict(list)
    with ExitStack() as stack:
        clusters = {
            count: Cluster(stack, run, run.data / f"{count}-nodes", f"--shards {SHARDS // count}", [{}] * count)
            for count in NODE_COUNTS
        }
        for mode, cluster in itertools.product(MODES, clusters.values()):
            cluster.preload(mode, flags)
        for workload in READS | WRITES:
            operation, depth = workload.split("-")
            load = f"{flags} --workload {operation} --depth {depth} --duration {run.duration()}"
            for _, mode, count in itertools.product(range(run.size(5)), MODES, NODE_COUNTS):
                report = clusters[count].load(mode, f"{load} --seed {next(seeds)}")
                cpu_us[workload, mode, count].append(report["server"]["cpu_us_per_op"])
            if workload in READS and any(cluster.flushes() for cluster in clusters.values()):
                raise BenchmarkError(FLUSHED)

    yield wrap(f"""Requests share a message if they go to the same shard, so a request can cost more in a larger
        cluster. Both clusters have {SHARDS} shards, on three nodes or on nine. They store three replicas of {keys:,}
        keys in memory, and sync every write. The load generator opens {connections} connections. All processes share
        all cores, so the table shows only CPU time.""")
    yield table(
        ["Workload", "Mode", *(f"{count} nodes (CPU, µs)" for count in NODE_COUNTS)],
        (
            [title, name, *(statistics.median(cpu_us[workload, mode, count]) for count in NODE_COUNTS)]
            for workload, title in (READS | WRITES).items()
            for mode, name in MODES.items()
        ),
    )
