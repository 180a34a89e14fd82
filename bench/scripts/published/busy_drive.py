"""The section about a busy drive. Nodes that share one real disk would wait for each other's flushes."""

from __future__ import annotations

import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path

from launcher import BenchmarkError, output_of

from .formats import PERCENTILES, table, wrap
from .nodes import MODES, Cluster
from .runner import Runner

NODES = 3
DRIVES_MB_PER_S = (2000, 20)
RATE = 500
VALUE_SIZE = 2000
MEMTABLE_MIB = 4
OPTIONS = f"--shards 1 --io threads --memory 1GiB --memtable-size {MEMTABLE_MIB}MiB --segment-size 2MiB"
COUNTER_SIZE = 8


def busy_seconds(counters: Sequence[Path]) -> float:
    """How long the average drive has been busy."""
    return sum(int.from_bytes(it.read_bytes(), sys.byteorder) for it in counters) / len(counters) / 1e9


def measure(run: Runner) -> Iterator[str]:
    run.commands.append("bench/scripts/figures.py page --only drive")
    library = run.data / "mock_drive.so"
    source = Path(__file__).with_name("mock_drive.c")
    output_of("cc", "-std=c23", "-O2", "-Wall", "-Wextra", "-shared", "-fPIC", "-o", library, source)
    keys, seconds = run.size(10_000), run.size(24)
    flags = f"--keys {keys} --value-size {VALUE_SIZE} --conns 12"

    def row(mode: str, mb_per_s: int) -> list[object]:
        with ExitStack() as stack:
            memory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="annulus-figures-", dir="/dev/shm")))
            counters = [memory / f"busy-{index}" for index in range(NODES)]
            for counter in counters:
                counter.write_bytes(bytes(COUNTER_SIZE))
            drive = {"LD_PRELOAD": str(library), "MOCK_DRIVE_MB_PER_S": str(mb_per_s)}
            environments = [drive | {"MOCK_DRIVE_COUNTER": str(it)} for it in counters]
            cluster = Cluster(stack, run, memory / "nodes", OPTIONS, environments)
            cluster.preload(mode, flags)
            load = f"{flags} --workload put --depth 16 --rate {RATE}"
            # Compaction catches up with the preload meanwhile.
            cluster.load(mode, f"{load} --duration {run.size(5)}s --seed 2")
            began, busy = time.monotonic(), busy_seconds(counters)
            latency_us = cluster.load(mode, f"{load} --duration {seconds}s --seed 3")["latency_us"]
            fraction = (busy_seconds(counters) - busy) / (time.monotonic() - began)
        if fraction == 0:
            raise BenchmarkError("the nodes bypassed the mock drive; use a dynamically linked build of `annulus`")
        return [MODES[mode], mb_per_s, 100 * fraction, *(latency_us[it] / 1000 for it in PERCENTILES)]

    rows = [row(mode, mb_per_s) for mode in MODES for mb_per_s in DRIVES_MB_PER_S]
    yield wrap(f"""The table shows the latency of synced writes while flushes and compaction use the same drive. Three
        nodes receive {RATE} writes/s for {seconds} s, which overwrite {keys:,} values of {VALUE_SIZE:,} bytes. The
        memtables have only {MEMTABLE_MIB} MiB, so that the nodes flush often. Each row is one run.""")
    yield wrap(f"""Each node has a simulated drive in memory, which serves transfers in the order of their arrival, and
        syncs at no cost. A shard gets {DRIVES_MB_PER_S[-1]} MB/s if {DRIVES_MB_PER_S[0] // DRIVES_MB_PER_S[-1]} shards
        share a drive of {DRIVES_MB_PER_S[0]:,} MB/s. The simulation requires `--io threads`, and all processes share
        all cores.""")
    yield table(["Mode", "Drive (MB/s)", "Drive busy (%)", *(f"{it} (ms)" for it in PERCENTILES.values())], rows)
