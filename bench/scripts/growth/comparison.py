"""Compares the cost of each operation at one and at ten times a size, and checks counts against their limits."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace

import footprint
import lookups
import operations
import traffic
from launcher import BenchmarkError
from nodes import Lab
from operations import KIB, MEMORY_BYTES, Measurement, Size
from table import Table, number

FACTOR = 10
DIMENSIONS: dict[str, Callable[[Size], Size]] = {
    "keys": lambda size: replace(size, keys=size.keys * FACTOR, table_kib=size.table_kib * FACTOR),
    "tables": lambda size: replace(size, table_kib=size.table_kib // FACTOR),
    "shards": lambda size: replace(size, shards=size.shards * FACTOR),
    "nodes": lambda size: replace(size, nodes=size.nodes * FACTOR),
    "namespaces": lambda size: replace(size, namespaces=size.namespaces * FACTOR),
    "clients": lambda size: replace(size, clients=size.clients * FACTOR),
}
HEADINGS = [
    *("operation", "size", "unit", "read KiB", "written KiB", "CPU us"),
    *("node MiB", "node fds", "sockets", "tool MiB", "tool fds", "threads"),
]

# Large enough that a constant megabyte of other reads cannot exceed a limit.
CHECK_SIZES = {
    "tables": Size(40_000, table_kib=256, namespaces=1),
    "shards": Size(20_000, table_kib=256, namespaces=1, shards=FACTOR),
}
# Most bytes read, over the stored size of the data that the operation covers.
READ_AMPLIFICATION_MAX = 1.5
PAGE_KIB_MAX = 1024
READS_PER_GET_MAX = 2.1
MEMORY_BYTES_MAX = 1.1 * MEMORY_BYTES


def figures(measurement: Measurement) -> list[float]:
    result, work = measurement.result, measurement.work
    nodes, tools = result.meter.nodes, result.meter.tools
    return [
        *(result.read_bytes / KIB / work, result.written_bytes / KIB / work, result.cpu_seconds * 1e6 / work),
        *(nodes.memory_bytes / KIB / KIB, nodes.descriptors, nodes.sockets),
        *(tools.memory_bytes / KIB / KIB, tools.descriptors, tools.threads),
    ]


def compare(lab: Lab, dimensions: Sequence[str], keys: int) -> None:
    base = Size(keys)
    print(base)
    table, small = Table(HEADINGS), {}
    for measurement in operations.run(lab, base, idle_seconds=3):
        small[measurement.operation] = figures(measurement)
        table.row([measurement.operation, "1", measurement.unit, *small[measurement.operation]])
    for dimension in dimensions:
        size = DIMENSIONS[dimension](base)
        print(f"\n{FACTOR} times the {dimension}: {size}")
        table = Table(HEADINGS)
        for measurement in operations.run(lab, size, idle_seconds=3):
            before, after = small[measurement.operation], figures(measurement)
            table.row([measurement.operation, str(FACTOR), measurement.unit, *after])
            table.row(["", "ratio", "", *(f"{new / old:.1f}x" if old > 0 else "-" for old, new in zip(before, after))])


def violations(measurement: Measurement) -> Iterator[str]:
    """The limits that a measurement exceeds. None of them depends on time."""
    operation, result = measurement.operation, measurement.result
    read_kib = result.read_bytes / KIB / measurement.work
    limits = [("bytes of memory in a node", float(result.meter.nodes.memory_bytes), MEMORY_BYTES_MAX)]
    if operation in ("export", "backup", "restore", "join"):
        limits.append(("bytes read per stored byte", read_kib, READ_AMPLIFICATION_MAX))
    if operation == "scan page":
        limits.append(("KiB read per page", read_kib, PAGE_KIB_MAX))
    if operation == "get":
        reads = result.metrics["device_reads_total"] / measurement.work
        limits.append(("device reads per GET", reads, READS_PER_GET_MAX))
    if operation == "export" and result.meter.nodes.read_bytes == 0:
        yield "export: the kernel counted no reads; set --dir to a directory on a disk"
    for what, value, limit in limits:
        if value > limit:
            yield f"{operation}: {number(value)} {what}, and the limit is {number(limit)}"


def check(lab: Lab) -> None:
    table, found = Table(HEADINGS), []
    for name, size in CHECK_SIZES.items():
        for measurement in operations.run(lab, size, idle_seconds=0):
            table.row([measurement.operation, name, measurement.unit, *figures(measurement)])
            found += [f"{violation} at {size}" for violation in violations(measurement)]
    footprints = [(what, count(lab), limit) for what, count, limit in [*footprint.CHECKS, *traffic.CHECKS]]
    for what, value, limit in [*footprints, *lookups.counts(lab)]:
        print(f"{what}: {number(value)}", flush=True)
        if value > limit:
            found.append(f"{number(value)} {what}, and the limit is {number(limit)}")
    if found:
        raise BenchmarkError("\n".join(["limits were exceeded:", *found]))
    print("all counts are within their limits")
