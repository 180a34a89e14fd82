#!/usr/bin/env python3
"""Measures the embedded engine with two shards on two cores, alternately with one shard on one core.

Each shard is one `annulus-bench embed` process. A loop that only computes shows how well the host's cores scale.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

TIMEOUT_SECONDS = 300
COMPUTE_LOOP = """
import os, sys, time
os.sched_setaffinity(0, [int(sys.argv[1])])
began = time.monotonic()
sum(number * number for number in range(10_000_000))
print('{"ops_per_second": %f}' % (10_000_000 / (time.monotonic() - began)))
"""


def rate(command: Sequence[object]) -> float:
    """Runs a command that prints its operations per second as JSON."""
    words = [str(word) for word in command]
    done = subprocess.run(words, capture_output=True, text=True, timeout=TIMEOUT_SECONDS)
    if done.returncode != 0:
        sys.exit(f"{words[0]} failed: {done.stderr.strip()}")
    return float(json.loads(done.stdout.splitlines()[-1])["ops_per_second"])


def compare(title: str, on_core: Callable[[int], float], cores: Sequence[int], rounds: int) -> None:
    """Prints one row of the table."""
    one, two = [], []
    with ThreadPoolExecutor(len(cores)) as pool:
        for number in range(rounds):
            one.append(on_core(cores[number % len(cores)]))
            two.append(sum(pool.map(on_core, cores)))
    ratios = [both / single for single, both in zip(one, two)]
    print(
        f"| {title} | {statistics.median(one):,.0f} | {statistics.median(two):,.0f} "
        f"| {statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f}) |",
        flush=True,
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    default = Path(__file__).resolve().parents[2] / "target/release/annulus-bench"
    parser.add_argument("--bench", type=Path, default=default, help="path of annulus-bench")
    parser.add_argument("--dir", type=Path, default="/dev/shm", help="directory for the data (default: %(default)s)")
    parser.add_argument("--keys", type=int, default=1_000_000, help="keys per shard, with 100-byte values")
    parser.add_argument("--rounds", type=int, default=7)
    options = parser.parse_args()
    cores = sorted(os.sched_getaffinity(0))[:2]
    if len(cores) < 2:
        sys.exit("cannot compare two shards with one: this process may use only one core")

    with tempfile.TemporaryDirectory(prefix="annulus-two-shards-", dir=options.dir) as directory:

        def embed(phase: str, core: int) -> float:
            data = ["--dir", Path(directory, str(core)), "--keys", options.keys, "--value-size", 100]
            return rate([options.bench, "embed", phase, *data, "--core", core, "--seconds", 1])

        def load(core: int) -> float:
            shutil.rmtree(Path(directory, str(core)), ignore_errors=True)
            return embed("load", core)

        print("| Operation | One core (ops/s) | Two cores (ops/s) | Ratio |\n| --- | ---: | ---: | ---: |")
        compare("Computation", lambda core: rate([sys.executable, "-c", COMPUTE_LOOP, core]), cores, options.rounds)
        compare("PUT", load, cores, options.rounds)
        compare("GET", lambda core: embed("get", core), cores, options.rounds)


if __name__ == "__main__":
    main()
