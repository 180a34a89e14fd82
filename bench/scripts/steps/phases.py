"""The work during which steps are measured."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator

from launcher import output_of

from steps.cluster import LARGE_KEYS, Cluster

FULL_SPEED = ("--conns", 48, "--depth", 16)
# Long enough for periodic work, and for a percentile of the reads.
IDLE_SECONDS = 3


def prepare(cluster: Cluster, seconds: int) -> Iterator[tuple[str, Callable[[], object]]]:
    """Yields the phases with their names, and loads the keys after the first."""
    cluster.run("ns", "create", "large")
    # The nodes finish their start meanwhile. Without data, they then read no disk and have no background work.
    time.sleep(IDLE_SECONDS)
    yield "control: reads of an empty cluster", lambda: time.sleep(seconds)
    output_of(*cluster.load("--preload", "--ops", 0, *FULL_SPEED))
    overwrite = ("--workload", "put", "--duration", f"{seconds}s")
    small = cluster.load(*overwrite, *FULL_SPEED)
    large = cluster.load(*overwrite, "--ns", "large", "--value-size", 16 << 10, "--conns", 48, keys=LARGE_KEYS)
    yield from [
        ("reads only", lambda: time.sleep(IDLE_SECONDS)),
        ("overwrites of 100 B", lambda: output_of(*small)),
        ("overwrites of 16 KiB", lambda: output_of(*large)),
        ("full backup", lambda: cluster.run("backup", cluster.directory / "backup", "--rate", "100MiB")),
        ("join", lambda: join(cluster)),
        # This phase is the last, because the repair continues after it.
        ("repair with scrub", lambda: repair(cluster, seconds)),
    ]


def repair(cluster: Cluster, seconds: int) -> None:
    """Observes the beginning of a repair. Polling for its end would add a census of all partitions to the steps."""
    cluster.run("repair", "--scrub")
    time.sleep(seconds)


def join(cluster: Cluster) -> None:
    cluster.add_node()
    cluster.wait_for_moves()
