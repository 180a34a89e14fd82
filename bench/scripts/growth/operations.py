"""Runs every operation on a cluster of one size, and measures each with the amount of work that it did."""

from __future__ import annotations

import json
import shutil
import time
from collections.abc import Iterator
from dataclasses import dataclass

from launcher import BenchmarkError
from nodes import UNLIMITED_RATE, Lab, Result, wait_until
from records import KEY_BYTES, Dataset

KIB = 1024
MEMORY_BYTES = 256 << 20
NAMESPACE = "data"
GETS = 1000
REPEATS = 5
PAGE_KEYS = 10
# The count of keys is an estimate.
COUNTED_SHARE_MIN = 0.95


@dataclass(frozen=True)
class Size:
    keys: int
    table_kib: int = 2560
    shards: int = 1
    nodes: int = 1
    namespaces: int = 4
    clients: int = 4

    def options(self) -> list[str]:
        """Small memtables and 64 partitions make a few megabytes behave like a full node."""
        return [
            *("--shards", str(self.shards), "--memory", str(MEMORY_BYTES), "--table-size", f"{self.table_kib}KiB"),
            *("--memtable-size", "1MiB", "--segment-size", "1MiB", "--cache-size", "1MiB", "--disk-reserve", "16MiB"),
            *("--partition-bits", "9", "--request-timeout", "120s"),
        ]


@dataclass
class Measurement:
    operation: str
    unit: str
    work: float
    result: Result


def run(lab: Lab, size: Size, idle_seconds: float) -> Iterator[Measurement]:
    """Yields each measurement as soon as it is known, and leaves no node or data behind."""
    options = size.options()
    node = lab.start(options)
    for _ in range(size.nodes - 1):
        lab.start([*options, "--join", node.address])
    lab.annulus(node, "status", "--wait")
    # With one replica, the work of an operation does not depend on the number of nodes.
    for name in [NAMESPACE, *(f"empty-{index}" for index in range(size.namespaces - 1))]:
        lab.annulus(node, "ns", "create", name, "--n", "1")
    data = Dataset(NAMESPACE, size.keys)

    with lab.measure() as result:
        data.load(lab, node, size.clients)
        lab.settle()
    yield Measurement("put", "key", size.keys, result)
    stored_kib = lab.total("table_bytes") / KIB

    lab.kill(node)
    with lab.measure() as result:
        node = lab.start(options, node.directory)
    yield Measurement("restart", "KiB", stored_kib / size.nodes, result)

    # To estimate the sizes of namespaces, each shard reads up to 32 MiB at its start and some time after its data has
    # changed. That work would add to the CPU time of the next measurements.
    for other in lab.nodes[:-1]:
        lab.kill(other)
        lab.start(options, other.directory)
    wait_until("the keys are counted", lambda: lab.total("namespace_keys") >= COUNTED_SHARE_MIN * size.keys)
    lab.wait_for_disks()

    with lab.measure() as result:
        summary = lab.bench(
            node,
            *("--ns", NAMESPACE, "--workload", "get", "--ops", str(GETS), "--keys", str(size.keys)),
            *("--key-size", str(KEY_BYTES), "--conns", str(size.clients)),
        )
    if json.loads(summary)["hits"] != 1:
        raise BenchmarkError(f"not every GET found its key: {summary.decode()}")
    yield Measurement("get", "key", GETS, result)

    with lab.measure(awaits_background=True) as result:
        for _ in range(REPEATS):
            page = lab.annulus(node, "scan", "--ns", NAMESPACE, "--limit", str(PAGE_KEYS))
            if len(page.splitlines()) != PAGE_KEYS:
                raise BenchmarkError(f"a scan did not return {PAGE_KEYS} keys: {page.decode()}")
    yield Measurement("scan page", "page", REPEATS, result)

    with lab.measure(awaits_background=True) as result:
        digest = data.export(lab, node)
    yield Measurement("export", "KiB", stored_kib, result)

    with lab.measure() as result:
        for _ in range(REPEATS):
            lab.annulus(node, "get", "--ns", NAMESPACE, "k".ljust(KEY_BYTES, "0"))
    yield Measurement("connect", "client", REPEATS, result)

    if idle_seconds > 0:
        with lab.measure() as result:
            time.sleep(idle_seconds)
        yield Measurement("idle", "shard-s", result.meter.seconds * size.nodes * size.shards, result)

    backup = lab.directory / "backup"
    with lab.measure(awaits_background=True) as result:
        summary = lab.annulus(node, "backup", str(backup), "--rate", UNLIMITED_RATE, "--json")
    backup_kib = json.loads(summary)["bytes"] / KIB
    yield Measurement("backup", "KiB", backup_kib, result)

    with lab.measure(awaits_background=True) as result:
        result.receiver = lab.join(options)
    moved = result.metrics["synced_records_total"]
    if moved == 0:
        raise BenchmarkError("the new node has received no records")
    yield Measurement("join", "KiB", stored_kib * moved / size.keys, result)

    lab.remove_nodes()
    node = lab.start(options)
    with lab.measure() as result:
        result.receiver = node
        lab.annulus(node, "restore", str(backup))
    if data.export(lab, node) != digest:
        raise BenchmarkError("the restored records differ from the original ones")
    yield Measurement("restore", "KiB", backup_kib, result)
    lab.remove_nodes()
    shutil.rmtree(backup)
