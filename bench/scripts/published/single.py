"""The sections about one node. Each function measures one section, and yields its paragraphs."""

from __future__ import annotations

from collections.abc import Iterator

from .formats import table, wrap
from .runner import READS, WRITES, Runner


def in_memory(run: Runner) -> Iterator[str]:
    keys, servers = run.size(50_000), {"annulus": "Annulus", "valkey-server": "Valkey"}
    result = run.compare_in_memory(f"--with valkey-server --keys {keys}")
    yield wrap(f"""Both servers store {keys:,} keys in memory, and sync their logs once per second: Annulus with
        `--durability periodic`, and Valkey with `appendfsync everysec`.""")
    figures = {"CPU, µs": result.cpu_us, "ops/s": result.rate}
    yield table(
        ["Workload", *(f"{name} ({unit})" for unit in figures for name in servers.values())],
        (
            [title, *(figure(workload, it) for figure in figures.values() for it in servers)]
            for workload, title in (READS | WRITES).items()
        ),
    )


def on_disk(run: Runner) -> Iterator[str]:
    keys, servers = run.size(2_000_000), ("annulus", "kvrocks")
    result = run.compare(
        f"--with kvrocks --keys {keys} --value-size 224 --memory-mb 160 --cache-mb 32"
        f" --workloads get-4,zipf-4,get-during-put {run.timing()}"
    )
    p99_ms = [result.median("get-during-put", it, "reads_us", "p99") / 1000 for it in servers]
    overwrites = [result.details["get-during-put", it]["writer"]["throughput_ops"] for it in servers]
    yield wrap(f"""Each server has 160 MiB of memory, including 32 MiB of cache, for {keys:,} values of 224 bytes. Both
        sync their logs once per second, and have [equal settings](../../bench/README.md#limits-and-comparisons).""")
    yield table(
        ["Workload and measure", "Annulus", "Kvrocks"],
        [
            ["Uniform GET, depth 4 (ops/s)", *(result.rate("get-4", it) for it in servers)],
            ["Uniform GET, depth 4 (CPU, µs)", *(result.cpu_us("get-4", it) for it in servers)],
            ["Skewed GET (YCSB C), depth 4 (ops/s)", *(result.rate("zipf-4", it) for it in servers)],
            ["2,000 GET/s during full-speed overwrites (p99, ms)", *p99_ms],
            ["Overwrites in that workload (ops/s)", *overwrites],
        ],
    )
