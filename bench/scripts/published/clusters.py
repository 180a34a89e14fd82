"""The sections that compare clusters of three nodes. Each function measures one section, and yields its paragraphs."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from launcher import BenchmarkError

from .formats import PERCENTILES, number, table, wrap
from .nodes import MODES
from .runner import READS, WRITES, Runner

SYSTEMS = {
    "annulus lww": "Annulus, `lww`",
    "annulus linearizable": "Annulus, linearizable",
    "etcd": "etcd",
    "valkey-server wait": "Valkey with `WAIT`",
    "valkey-server async": "Valkey without `WAIT`",
}
CLUSTERS = "--nodes 3 --with etcd,valkey-server --tls off"
# By the target of `failover` and the mode of the requests.
FAILING = {
    ("annulus", "lww"): "Annulus, `lww`",
    ("annulus", "linearizable"): "Annulus, linearizable",
    ("etcd-leader", "linearizable"): "etcd, leader",
    ("etcd-follower", "linearizable"): "etcd, follower",
}
FAILING_CASSANDRA = {("cassandra", "lww"): "Cassandra, `QUORUM`", ("cassandra", "linearizable"): "Cassandra, `SERIAL`"}
TARGET_NAMES = {"annulus": "Annulus", "etcd-leader": "etcd", "etcd-follower": "etcd", "cassandra": "Cassandra"}
EVENTS = ("none", "kill", "throttle", "pause", "cut-off", "disk-stall")
# Three nodes of Cassandra must sustain this rate on two cores, even while one of them starts.
FAILOVER_RATE = 200
# Twice this rate takes two thirds of the core that three members of etcd share.
LATENCY_RATE = 250
# Above this fraction of a core, requests mostly wait for each other.
BUSY_FRACTION_MAX = 0.6
# A shard flushes when its first memtable is as little as a sixteenth full. It also flushes when its log uses two
# segments and it has been quiet for 15 s, as it is while the rivals run. Each synced write takes a sector of the log.
IN_MEMORY_VARIABLES = "ANNULUS_MEMTABLE_SIZE=512MiB ANNULUS_SEGMENT_SIZE=256MiB"


def in_memory_wrapper(run: Runner) -> tuple[str, Path]:
    """The arguments with which `compare` starts nodes that keep their keys in memory."""
    wrapper, program = run.data / "annulus-in-memory", shlex.quote(str(run.programs / "annulus"))
    wrapper.write_text(f'#!/bin/sh\n{IN_MEMORY_VARIABLES} exec {program} "$@"\n')
    wrapper.chmod(0o700)
    return "--annulus", wrapper


def failover(run: Runner) -> Iterator[str]:
    seconds, rate = run.size(7), 40 if run.is_trial else FAILOVER_RATE
    columns = FAILING | (FAILING_CASSANDRA if run.cassandra_warmup_max else {})
    targets = {target: TARGET_NAMES[target] for target, _ in columns}
    line = f"failover --targets {','.join(targets)} --events {','.join(EVENTS)} --duration {seconds}s --rate {rate}"
    if run.cassandra_warmup_max:
        line += f" --warmup-max {run.cassandra_warmup_max}"
    report = run.bench(line, "--svg", run.results / "failover.svg")
    for skipped in report["skipped"]:
        raise BenchmarkError(f"cannot inject {skipped['event']}: {skipped['reason']}")
    results = {(it["target"], it["event"]): it for it in report["results"]}
    for target in targets:
        if any(it["failed"] for it in results[target, "none"]["kinds"]) and not run.is_trial:
            raise BenchmarkError(f"requests to {target} failed without any event; use an idle or a larger machine")

    def kinds(event: str) -> list[list[Any]]:
        """For each column, the results of its reads and of its writes."""
        return [[it for it in results[node, event]["kinds"] if it["kind"].startswith(mode)] for node, mode in columns]

    def greatest(field: str, events: tuple[str, ...], divisor: int, unit: str) -> str:
        """The greatest value in the runs of each system."""
        values: dict[str, float] = {}
        for target, name in targets.items():
            values[name] = max(values.get(name, 0), *(results[target, event][field] for event in events))
        return ", ".join(f"{number(value / divisor)} {unit} for {name}" for name, value in values.items())

    yield wrap(f"""One node of three suffers each [event](../reference/commands.md#annulus-bench-failover) once, for
        {seconds} s. The client sends {rate} requests/s with a timeout of 1 s. Half of the requests are synced writes.
        Each node has its own disk in memory, and all processes share all cores. The systems run one after another.""")
    yield wrap("""The client of Annulus is the Rust driver with
        [`repeat_writes`](../using/drivers.md#retries), which is off by default. Without that option, an `lww` write
        that is in flight to the failing node can fail. Reads and linearizable writes do not need the option. The
        [other clients](../../bench/README.md#failovers) also resend late requests.""")
    yield "![Latency of each system while one node of three fails](failover.svg)"
    yield wrap(f"""The first table shows the p99 of reads or of writes, whichever is higher, until the cluster is
        healthy again. For `kill`, that period includes the node's start, and lasted
        {greatest("measured_seconds", ("kill",), 1, "s")}.""")
    yield table(
        ["Event", *(f"{name} (ms)" for name in columns.values())],
        ([f"`{event}`", *(max(it["p99_us"] for it in pair) / 1000 for pair in kinds(event))] for event in EVENTS),
    )
    yield wrap("""The second table counts failed requests. etcd has only one mode, so each of its columns covers twice
        as many requests as another column.""")
    yield table(
        ["Event", *columns.values()],
        ([f"`{event}`", *(sum(it["failed"] for it in pair) for pair in kinds(event))] for event in EVENTS),
    )
    run.caveats.append(f"""The latencies include the delays of the load generator. The longest delay of a single request
        was {greatest("send_delay_us_max", EVENTS, 1000, "ms")}.""")
    run.caveats += [line for line in report["conditions"] if line.startswith("Cassandra")]


def in_memory(run: Runner) -> Iterator[str]:
    keys, connections = run.size(50_000), 6 if run.is_trial else 48
    result = run.compare_in_memory(f"{CLUSTERS} --keys {keys} --conns {connections}", *in_memory_wrapper(run))
    yield wrap(f"""Each cluster stores {keys:,} keys in memory, on three servers that sync every write to disk. The load
        saturates the servers.""")
    yield wrap("""Annulus reads two replicas, and a write waits for two. etcd is linearizable across all keys. Valkey
        reads only its primary, and runs with `appendfsync always`. With `WAIT`, a write waits for one replica; without
        it, the loss of the primary can lose acknowledged writes.""")
    workloads = READS | WRITES
    for unit, figure in (("CPU, µs", result.cpu_us), ("ops/s", result.rate)):
        yield table(
            ["System", *(f"{title} ({unit})" for title in workloads.values())],
            ([name, *(figure(workload, server) for workload in workloads)] for server, name in SYSTEMS.items()),
        )


def latency(run: Runner) -> Iterator[str]:
    keys, seconds, workload = run.size(10_000), run.size(60), f"ycsb-a-{LATENCY_RATE}"
    line = f"{CLUSTERS} --keys {keys} --conns 12 --workloads {workload} --duration {seconds}s --rounds 1"
    result = run.compare_without_flush(line, *in_memory_wrapper(run))
    yield wrap(f"""The same clusters store {keys:,} keys, and receive {LATENCY_RATE} requests/s of YCSB A: half reads
        and half synced writes, with skewed keys. Latency counts from the time at which a request was due. Each system
        runs once, for about {LATENCY_RATE * seconds // 2:,} requests of each kind, so its p99.9 is approximate.""")
    yield table(
        ["Request", "System", *(f"{it} (ms)" for it in PERCENTILES.values())],
        (
            [request, name, *(result.median(workload, server, field, it) / 1000 for it in PERCENTILES)]
            for request, field in (("GET", "reads_us"), ("PUT", "writes_us"))
            for server, name in SYSTEMS.items()
        ),
    )
    fractions = {server: result.cpu_us(workload, server) * LATENCY_RATE / 1e6 for server in SYSTEMS}
    yield "At this rate, requests rarely share a message or a sync, so each one takes more CPU time."
    yield table(
        ["System", "CPU (µs)", "Share of one core (%)"],
        ([name, result.cpu_us(workload, server), 100 * fractions[server]] for server, name in SYSTEMS.items()),
    )
    for server in (it for it in SYSTEMS if fractions[it] > BUSY_FRACTION_MAX):
        run.caveats.append(f"This rate nearly saturates a core with {SYSTEMS[server]}, which raises its latency.")


def on_disk(run: Runner) -> Iterator[str]:
    keys, workloads = run.size(500_000), {"get-4": "Uniform GET, depth 4", **WRITES}
    result = run.compare(
        f"--nodes 3 --with annulus --tls off --keys {keys} --value-size 1000 --memory-mb 192 --cache-mb 32 --conns 48"
        f" --workloads {','.join(workloads)} {run.timing()}"
    )
    yield wrap(f"""Each node has 192 MiB of memory for {keys:,} values of 1,000 bytes in each mode, and syncs every
        write. The nodes share one disk. Valkey keeps all data in memory, and the memory of etcd cannot be limited, so
        both are omitted.""")
    yield table(
        ["Workload", "Mode", "CPU (µs)", "ops/s"],
        (
            [title, name, *(figure(workload, f"annulus {mode}") for figure in (result.cpu_us, result.rate))]
            for workload, title in workloads.items()
            for mode, name in MODES.items()
        ),
    )
