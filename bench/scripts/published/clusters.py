"""The sections about three nodes. Each function measures one section, and yields its paragraphs."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from launcher import BenchmarkError

from .formats import number, numbers, table, wrap
from .runner import Runner

SYSTEMS = {
    "annulus lww": "Annulus, `lww`",
    "annulus linearizable": "Annulus, linearizable",
    "cassandra lww": "Cassandra, `QUORUM`",
    "cassandra linearizable": "Cassandra, `SERIAL`",
    "etcd": "etcd",
    "valkey-server wait": "Valkey with `WAIT`",
    "valkey-server async": "Valkey without `WAIT`",
}
WORKLOADS = {"get-1": "GET, depth 1", "get-16": "GET, depth 16", "put-1": "PUT, depth 1", "put-16": "PUT, depth 16"}
# By the target of `failover` and the mode of the requests.
FAILING = {
    ("annulus", "lww"): "Annulus, `lww`",
    ("cassandra", "lww"): "Cassandra, `QUORUM`",
    ("annulus", "linearizable"): "Annulus, linearizable",
    ("cassandra", "linearizable"): "Cassandra, `SERIAL`",
    ("etcd-leader", "linearizable"): "etcd, leader",
    ("etcd-follower", "linearizable"): "etcd, follower",
}
EVENTS = ("none", "kill", "throttle", "pause", "cut-off", "disk-stall")
# Three nodes of Cassandra must sustain this rate on two cores, even while one of them starts.
FAILOVER_RATE = 200


def from_disk(run: Runner) -> Iterator[str]:
    keys = run.size(2_000_000)
    workloads = {
        "get-4": "Uniform GET, depth 4",
        "put-1": "PUT, depth 1",
        "put-16": "PUT, depth 16",
        "ycsb-a-5000": "YCSB A, fixed rate",
    }
    result = run.compare(
        f"--nodes 3 --tls off --keys {keys} --value-size 224 --memory-mb 192 --cache-mb 32 --conns 48"
        f" --workloads {','.join(workloads)}"
    )
    yield wrap(f"""Each node has 192 MiB of memory for {keys:,} values of 224 bytes in each mode, and syncs every write.
        Cassandra and etcd map their files, so the command cannot limit their memory and omits them.""")
    yield table(
        ["Workload", "Mode", "ops/s", "CPU (µs)", "p99 (ms)"],
        (
            [title, f"`{mode}`", *(it(name, f"annulus {mode}") for it in (result.rate, result.cpu_us, result.p99_ms))]
            for name, title in workloads.items()
            for mode in ("lww", "linearizable")
        ),
    )


def three_nodes(run: Runner) -> Iterator[str]:
    keys, connections = run.size(100_000), 6 if run.is_trial else 48
    result = run.compare(
        f"--nodes 3 --with cassandra,etcd,valkey-server --tls off --keys {keys} --conns {connections}"
        f" --warmup-max {run.warmup_max}"
    )
    yield wrap(f"""Each cluster stores {keys:,} keys on three servers that sync every write to disk. The clusters that
        wait for their turn keep running.""")
    yield wrap("""Annulus uses W=2 and R=2. The `SERIAL` writes of [Cassandra](../../bench/README.md#cassandra)
        are lightweight transactions. etcd is linearizable across all keys. Valkey reads only its primary. With
        `WAIT`, a write waits for one replica; without it, the loss of the primary can lose acknowledged writes.""")
    for unit, figure in (("CPU, µs", result.cpu_us), ("ops/s", result.rate)):
        yield table(
            ["System", *(f"{title} ({unit})" for title in WORKLOADS.values())],
            ([name, *(figure(workload, server) for workload in WORKLOADS)] for server, name in SYSTEMS.items()),
        )


def failover(run: Runner) -> Iterator[str]:
    seconds, rate = run.size(7), 40 if run.is_trial else FAILOVER_RATE
    report = run.bench(
        f"failover --events {','.join(EVENTS)} --duration {seconds}s --rate {rate} --warmup-max {run.warmup_max}",
        *("--svg", run.results / "failover.svg"),
    )
    for skipped in report["skipped"]:
        raise BenchmarkError(f"cannot inject {skipped['event']}: {skipped['reason']}")
    run.caveats += [line for line in report["conditions"] if line.startswith("Cassandra")]
    results = {(it["target"], it["event"]): it for it in report["results"]}
    for node, _ in FAILING:
        if any(it["failed"] for it in results[node, "none"]["kinds"]) and not run.is_trial:
            raise BenchmarkError(f"requests to {node} failed without any event; use an idle or a larger machine")
    delay_ms = max(it["send_delay_us_max"] for it in results.values()) / 1000
    run.caveats.append(f"The load generator itself added up to {delay_ms:.0f} ms.")

    def kinds(event: str) -> list[list[Any]]:
        """For each column, the results of its reads and of its writes."""
        return [[it for it in results[node, event]["kinds"] if it["kind"].startswith(mode)] for node, mode in FAILING]

    yield wrap(f"""One node of three suffers each [event](../reference/commands.md#annulus-bench-failover) once, for
        {seconds} s. The client sends {rate} requests/s with a timeout of 1 s, and resends late requests. Half of the
        requests are synced writes. Each node has its own disk in memory, and all processes share all cores. The systems
        run one after another.""")
    yield "![Latency of Annulus, etcd and Cassandra while one node of three fails](failover.svg)"
    restarts = ", ".join(
        f"{results[node, 'kill']['measured_seconds']:.0f} s for {name}"
        for node, name in (("annulus", "Annulus"), ("cassandra", "Cassandra"), ("etcd-leader", "etcd"))
    )
    yield wrap(f"""The first table shows the p99 of reads or of writes, whichever is higher, until the cluster is
        healthy again. The second counts failed requests. Annulus and Cassandra receive half of the requests in each
        mode, so a column of etcd covers twice as many. `kill` includes the node's start: {restarts}.""")
    yield table(
        ["Event", *(f"{name} (ms)" for name in FAILING.values())],
        ([f"`{event}`", *(max(it["p99_us"] for it in pair) / 1000 for pair in kinds(event))] for event in EVENTS),
    )
    yield table(
        ["Event", *FAILING.values()],
        ([f"`{event}`", *(sum(it["failed"] for it in pair) for pair in kinds(event))] for event in EVENTS),
    )


def idle(run: Runner) -> Iterator[str]:
    keys = run.size(1_000_000)
    [percent] = numbers(r"idle, % of a core \| # ", run.figures("three", keys), 1)
    yield f"Three idle nodes with {keys:,} keys and `periodic` durability together use {number(percent)}% of one core."
