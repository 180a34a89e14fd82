"""The sections about one node. Each function measures one section, and yields its paragraphs."""

from __future__ import annotations

import argparse
import shlex
from collections.abc import Iterator, Sequence
from contextlib import ExitStack

from sustained import FULL_DATA_MB, KEY_SIZE, OVERWRITES, Contender, Data, Turn, per_op

from .formats import number, numbers, table, wrap
from .runner import NAMES, Runner

WORKLOADS = {"get-1": ("Read", 1), "get-16": ("Read", 16), "put-1": ("Write", 1), "put-16": ("Write", 16)}


def pairs(output: str, measure: str, count: int) -> list[list[float]]:
    """The rival's figures and those of Annulus, from the rows of a measure that `figures.py` prints."""
    return [numbers(rf"{measure} \| {side} # ", output, count) for side in (r"\w+", r".*\| ours")]


def one_node(run: Runner) -> Iterator[str]:
    keys, rivals = run.size(1_000_000), ["redis-server", "valkey-server", "memcached"]
    result = run.compare(f"--with {','.join(rivals)} --keys {keys}")
    yield wrap(f"All servers store {keys:,} keys. They sync once per second, except memcached, which persists nothing.")
    for unit, figure in (("CPU, µs", result.cpu_us), ("ops/s", result.rate)):
        yield table(
            ["Operation", "Depth", f"Annulus ({unit})", *(f"{NAMES[it]} ({unit})" for it in rivals)],
            ([*title, *(figure(name, it) for it in ("annulus", *rivals))] for name, title in WORKLOADS.items()),
        )


def durable_writes(run: Runner) -> Iterator[str]:
    output = run.figures("sync", run.size(1_000_000))
    yield "Annulus runs with `--durability sync`, and Redis with `appendfsync always`. The depth is 1."
    yield table(
        ["Connections", "Initial state", "Redis (ops/s)", "Annulus (ops/s)", "Redis CPU (µs)", "Annulus CPU (µs)"],
        zip((1, 50, 50), ("Empty", "Empty", "All keys exist"), *pairs(output, "ops/s", 3), *pairs(output, "CPU us", 3)),
    )


def from_disk(run: Runner) -> Iterator[str]:
    keys, servers = run.size(8_000_000), ("annulus", "kvrocks")
    result = run.compare(
        f"--with kvrocks --keys {keys} --value-size 224 --memory-mb 640 --cache-mb 128",
        *("--svg", run.results / "compare.svg"),
    )
    device_reads = result.median("zipf-4", "annulus", "server", "disk_reads_per_get")
    p99_ms = [result.median("get-during-put", it, "reads_us", "p99") / 1000 for it in servers]
    overwrites = [result.details["get-during-put", it]["writer"]["throughput_ops"] for it in servers]
    yield f"Each server has 640 MiB of memory, including 128 MiB of cache, for {keys:,} values of 224 bytes."
    yield "![Reads from disk in Annulus and Kvrocks](compare.svg)"
    yield table(
        ["Workload and measure", "Annulus", "Kvrocks"],
        [
            ["Uniform GET, depth 4 (ops/s)", *(result.rate("get-4", it) for it in servers)],
            ["Uniform GET, depth 4 (CPU, µs)", *(result.cpu_us("get-4", it) for it in servers)],
            ["YCSB C, depth 4 (ops/s)", *(result.rate("zipf-4", it) for it in servers)],
            ["YCSB C, depth 4 (device reads per GET)", device_reads, None],
            ["2,000 GET/s (CPU, µs)", *(result.cpu_us("get-light", it) for it in servers)],
            ["2,000 GET/s during full-speed overwrites (p99, ms)", *p99_ms],
            ["Overwrites in that workload (ops/s)", *overwrites],
        ],
    )


def sustained_writes(run: Runner) -> Iterator[str]:
    run.commands.append("bench/scripts/figures.py page --only sustained")
    arguments = argparse.Namespace(bin=run.programs, dir=run.data, data_mb=run.size(FULL_DATA_MB))
    program, plain = run.programs / "annulus", OVERWRITES["1k"]

    def row(title: str, data: Data, turn: Turn) -> Sequence[object]:
        if turn.errors:
            run.caveats.append(f"{title}: {turn.errors:,} requests failed.")
        size = KEY_SIZE + data.value_size
        costs = (per_op("cpu_seconds", 1e9 / size), per_op("written_bytes", 1 / size))
        return [title, turn.ops * size / 1e6 / turn.seconds, *(cost([turn]) for cost in costs)]

    def overwrites(title: str, data: Data, *options: object) -> Sequence[object]:
        with ExitStack() as stack:
            node = Contender(stack, program, data, arguments, *options)
            # Writes cost less until the upper tables have reached their size.
            node.overwrite(2)
            return row(title, data, node.overwrite(3))

    rows = [
        overwrites("Overwrites", plain),
        overwrites("With `upper-ratio` 0.3", plain, "--upper-ratio", 0.3),
        overwrites("Compressible values", OVERWRITES["text"]),
        overwrites("16 KiB values", OVERWRITES["16k"]),
    ]
    for title, load in (("Join", Contender.join), ("Restore", Contender.restore)):
        with ExitStack() as stack:
            rows.append(row(title, plain, load(Contender(stack, program, plain, arguments))))
    yield wrap(f"""One shard with 640 MiB of memory stores {arguments.data_mb:,} MB, which are overwritten three times.
        Values have 1 KiB and do not compress, unless stated otherwise. Each row is one run. The costs of the join and
        the restore are those of the receiving node.""")
    yield table(["Workload", "MB/s", "CPU per GB (s)", "Bytes written per byte"], rows)


def without_io_uring(run: Runner) -> Iterator[str]:
    wrapper = run.data / "annulus-with-threads"
    wrapper.write_text(f'#!/bin/sh\nANNULUS_IO=threads exec {shlex.quote(str(run.programs / "annulus"))} "$@"\n')
    wrapper.chmod(0o700)
    memory = run.compare(f"--with valkey-server --keys {run.size(100_000)}", "--annulus", wrapper)
    disk = run.compare(
        f"--with kvrocks --keys {run.size(2_000_000)} --value-size 224 --memory-mb 160 --cache-mb 32 --workloads get-4",
        *("--annulus", wrapper),
    )
    run.commands = [f"{it} --annulus WRAPPER" for it in run.commands]
    servers = ("annulus", "valkey-server")
    yield "`WRAPPER` is a script that runs `annulus` with `ANNULUS_IO=threads`."
    yield table(
        ["Operation", "Depth", "Annulus CPU (µs)", "Valkey CPU (µs)"],
        ([*title, *(memory.cpu_us(name, it) for it in servers)] for name, title in WORKLOADS.items()),
    )
    ours, theirs = (number(disk.rate("get-4", it)) for it in ("annulus", "kvrocks"))
    yield f"From disk, Annulus serves {ours} uniform GETs per second, and Kvrocks {theirs}."


def engine(run: Runner) -> Iterator[str]:
    keys = run.size(5_000_000)
    output = run.figures("engine", keys)
    measures = ("ops_per_second", "cpu_us_per_op", "device_reads_per_op")
    columns = [[side[0] for side in pairs(output, rf"^\| get, 32 in flight \| {it}", 1)] for it in measures]
    yield wrap(f"""[Both engines](../../bench/README.md#compare-the-engine-with-rocksdb) run without a network, with
        {keys:,} values of 1 KiB, a 256 MiB cache and 32 reads in flight.""")
    yield table(["Engine", "Reads/s", "CPU (µs)", "Device reads per GET"], zip(("RocksDB", "Annulus"), *columns))
