"""Counts what an empty node holds and reports, where that must not be multiplied by its number of shards."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import launcher
from meter import fields
from nodes import Lab
from operations import Size

ONE_SHARD = Size(keys=0)
MANY_SHARDS = replace(ONE_SHARD, shards=10)


def added_series(lab: Lab) -> float:
    """The series that more shards add to the metrics of a node that reports sums."""
    counts = []
    for size in (ONE_SHARD, MANY_SHARDS):
        node = lab.start([*size.options(), "--metrics-per-shard=false"])
        lines = launcher.metrics_page(node.addresses["admin"]).splitlines()
        # The labels of this histogram are the tasks that happened to be slow.
        counts.append(sum(not line.startswith(("#", "annulus_step_cpu_seconds")) for line in lines))
        lab.remove_nodes()
    return counts[1] - counts[0]


def peak_bytes(lab: Lab, node: launcher.Node) -> int:
    """The peak resident memory of a node until every shard has replied to a request."""
    lab.annulus(node, "status", "--wait")
    node.metrics()
    return fields(node.pid, "status")["VmHWM"] << 10


def bytes_per_remembered_shard(lab: Lab) -> float:
    """The memory for each line of `BOOTS`, in a node that has seen 1,000 nodes of 64 shards."""
    lines = [f"seen {node} {shard} 93000007 77aa01bc 880\n" for node in range(2, 1002) for shard in range(64)]
    node, peaks = lab.start(MANY_SHARDS.options()), []
    for count in (0, len(lines)):
        lab.kill(node)
        with (node.directory / "BOOTS").open("a") as file:
            file.writelines(lines[:count])
        node = lab.start(MANY_SHARDS.options(), node.directory)
        peaks.append(peak_bytes(lab, node))
    lab.remove_nodes()
    return (peaks[1] - peaks[0]) / len(lines)


def bytes_per_foreign_partition(lab: Lab) -> float:
    """The memory that a shard spends on a partition of another shard."""
    bits, peaks = 18, []
    for size in (ONE_SHARD, MANY_SHARDS):
        few = size.options()
        many = list(few)
        many[many.index("--partition-bits") + 1] = str(bits)
        for options in (few, many):
            peaks.append(peak_bytes(lab, lab.start(options)))
            lab.remove_nodes()
    in_one_shard, in_many_shards = peaks[1] - peaks[0], peaks[3] - peaks[2]
    return (in_many_shards - in_one_shard) / ((MANY_SHARDS.shards - 1) << bits)


# What is counted, how, and the limit.
CHECKS: list[tuple[str, Callable[[Lab], float], float]] = [
    # A shard has about 200 series. Some series of the node appear only after its first second.
    ("series added by nine shards", added_series, 100),
    # One copy of a line takes 65 bytes. Reading and saving the file need two more for a moment.
    ("bytes of memory per line of BOOTS", bytes_per_remembered_shard, 500),
    # A few sets have a bit for every partition. The rest of the limit is for noise.
    ("bytes of memory per partition of another shard", bytes_per_foreign_partition, 15),
]
