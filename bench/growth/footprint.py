"""Counts what an empty node holds and reports, where that must not be multiplied by its number of shards."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import launcher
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


# What is counted, how, and the limit.
CHECKS: list[tuple[str, Callable[[Lab], float], float]] = [
    # A shard has about 200 series. Some series of the node appear only after its first second.
    ("series added by nine shards", added_series, 100),
]
