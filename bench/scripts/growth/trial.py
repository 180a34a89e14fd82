"""Takes one node with default table sizes through load, crash, export, backup, restore and join.

At most two copies of the data are on disk at a time: the first node is deleted before the restore, and the backup
before the join.
"""

from __future__ import annotations

import json
import math
import shutil
import time
from collections.abc import Sequence
from dataclasses import dataclass

from launcher import BenchmarkError, Node
from nodes import UNLIMITED_RATE, Lab, Result
from records import RECORD_BYTES, Dataset, Digest
from table import Table

STEPS = ("load", "overwrite", "restart", "export", "backup", "restore", "join")
HEADINGS = [
    *("step", "GB", "seconds", "MB/s", "CPU s", "read GB", "read/stored", "background GB", "written GB"),
    *("node MiB", "node fds", "tool MiB", "tool fds", "stored GB", "tables", "pinned MB"),
]
SAMPLED_PARTITIONS = 16
# Disk space per byte of data: two copies, with room for overwritten records and compaction.
SPACE_FACTOR = 2.3


@dataclass
class Options:
    gigabytes: float
    overwrite: float
    shards: int
    memory: str
    full_checks: Sequence[str]


class Checker:
    """Checks the records after a step, and compares them with those after earlier steps."""

    def __init__(self, lab: Lab, data: Dataset, full_checks: Sequence[str], partitions: int) -> None:
        self._lab, self._data, self._full_checks, self._partitions = lab, data, full_checks, partitions
        # The first digest of each set of records: all, or the sample of a cluster.
        self._digests: dict[tuple[str, int], Digest] = {}

    def check(self, step: str, node: Node, cluster: str, *flags: str) -> None:
        began = time.monotonic()
        if step in self._full_checks:
            digest = self._data.export(self._lab, node, *flags)
            self.compare("all", digest)
        else:
            sample = range(0, self._partitions, self._partitions // SAMPLED_PARTITIONS)
            digest = self._data.export_partitions(self._lab, node, sample, *flags)
            # Each cluster hashes keys with a seed of its own, so only the distribution of the count is known.
            mean = self._data.count * len(sample) / self._partitions
            if abs(digest.count - mean) > 6 * math.sqrt(mean) + 1:
                raise BenchmarkError(f"{len(sample)} partitions contain {digest.count} records instead of {mean:.0f}")
            self.compare(cluster, digest)
        print(f"  checked {digest.count} of {self._data.count} records in {time.monotonic() - began:.1f} s", flush=True)

    def compare(self, records: str, digest: Digest) -> None:
        first = self._digests.setdefault((records, self._data.overwritten), digest)
        loaded = self._digests.get((records, 0), first)
        if digest != first or (digest.count, digest.key_sum) != (loaded.count, loaded.key_sum):
            raise BenchmarkError(f"the records have changed: expected {first} with the keys of {loaded}, not {digest}")


def run(lab: Lab, options: Options) -> None:
    data = Dataset("data", round(options.gigabytes * 1e9 / RECORD_BYTES))
    data_bytes, free = data.count * RECORD_BYTES, shutil.disk_usage(lab.directory).free
    if free < SPACE_FACTOR * data_bytes:
        raise BenchmarkError(
            f"the trial needs {SPACE_FACTOR * data_bytes / 1e9:.1f} GB of disk, and {free / 1e9:.1f} GB are free; "
            "lower --gigabytes or set --dir"
        )
    connections = 2 * options.shards
    # An explicit reserve keeps writes from slowing down at 2% of a large, nearly full disk.
    serve = [
        *("--shards", str(options.shards), "--memory", options.memory, "--disk-reserve", "64MiB"),
        *("--backup-rate", UNLIMITED_RATE, "--request-timeout", "120s"),
    ]
    print(f"{data.count} records of {RECORD_BYTES} bytes; annulus serve {' '.join(serve)}")
    table = Table(HEADINGS)

    def report(step: str, work_bytes: float, result: Result, stored_bytes: float | None = None) -> None:
        meter, metrics = result.meter, lab.nodes[-1].metrics()
        stored_bytes = stored_bytes or max(metrics["table_bytes"], data_bytes)
        table.row(
            [
                *(step, work_bytes / 1e9, meter.seconds, work_bytes / 1e6 / meter.seconds, result.cpu_seconds),
                *(result.read_bytes / 1e9, result.read_bytes / stored_bytes),
                *(result.background_read_bytes / 1e9, result.written_bytes / 1e9),
                *(meter.nodes.memory_bytes / 2**20, meter.nodes.descriptors),
                *(meter.tools.memory_bytes / 2**20, meter.tools.descriptors),
                *(metrics["table_bytes"] / 1e9, metrics["tables"], metrics["pinned_bytes"] / 1e6),
            ]
        )

    node = lab.start(serve)
    # The check after the join reads one of two replicas, which a linearizable namespace does not allow.
    lab.annulus(node, "ns", "create", data.namespace, "--mode", "lww")
    checker = Checker(lab, data, options.full_checks, json.loads(lab.annulus(node, "status", "--json"))["partitions"])
    with lab.measure() as result:
        data.load(lab, node, connections)
    report("load", data_bytes, result)
    checker.check("load", node, "original")

    with lab.measure() as result:
        data.overwrite(lab, node, max(4 * connections, round(data.count * options.overwrite)), connections)
    report("overwrite", data.overwritten * RECORD_BYTES, result)
    checker.check("overwrite", node, "original")

    lab.kill(node)
    with lab.measure() as result:
        node = lab.start(serve, node.directory)
    report("restart", data_bytes, result)
    checker.check("restart", node, "original")

    with lab.measure() as result:
        digest = data.export(lab, node)
    report("export", data_bytes, result)
    checker.compare("all", digest)
    print(f"  checked all {digest.count} records", flush=True)

    # While a backup runs, compaction cannot delete the tables that it replaces.
    lab.wait_for_disks()
    backup = lab.directory / "backup"
    with lab.measure() as result:
        summary = lab.annulus(node, "backup", str(backup), "--rate", UNLIMITED_RATE, "--json")
    backup_bytes = json.loads(summary)["bytes"]
    report("backup", data_bytes, result, backup_bytes)
    checker.check("backup", node, "original")

    lab.remove_nodes()
    node = lab.start(serve)
    with lab.measure() as result:
        result.receiver = node
        lab.annulus(node, "restore", str(backup))
    report("restore", data_bytes, result, backup_bytes)
    shutil.rmtree(backup)
    checker.check("restore", node, "restored")

    stored_bytes = max(node.metrics()["table_bytes"], data_bytes)
    with lab.measure() as result:
        second = result.receiver = lab.join(serve)
    report("join", data_bytes, result, stored_bytes)
    # Only the second node can serve the check.
    lab.kill(node)
    checker.check("join", second, "restored", "--single-replica")
