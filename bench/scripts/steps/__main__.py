"""Finds the longest steps of a shard during background work. See bench/scripts/steps/README.md."""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

# The launcher and this package are in the parent directory.
sys.path.append(str(Path(__file__).resolve().parents[1]))

from launcher import free_base_port, run_main

from steps import phases, report
from steps.cluster import Cluster


def parse_arguments() -> argparse.Namespace:
    target = Path(os.environ.get("CARGO_TARGET_DIR", Path(__file__).resolve().parents[3] / "target"))
    parser = argparse.ArgumentParser(prog="python3 bench/scripts/steps", description=__doc__)
    parser.add_argument("--bin", type=Path, default=target / "release", help="directory of annulus and annulus-bench")
    parser.add_argument("--dir", type=Path, help="directory for the data, on a disk (default: TMPDIR)")
    parser.add_argument("--base-port", type=int, help="first of 12 consecutive ports (default: free ones)")
    parser.add_argument("--scale", type=int, default=1, help="multiplies keys, memtables and tables (default: 1)")
    parser.add_argument("--seconds", type=int, default=10, help="length of the overwrites and repair (default: 10)")
    arguments = parser.parse_args()
    if arguments.scale < 1 or arguments.seconds < 1:
        parser.error("--scale and --seconds must be at least 1")
    return arguments


def main() -> None:
    arguments = parse_arguments()
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="annulus-steps-", dir=arguments.dir)))
        cluster = Cluster(stack, arguments.bin, directory, arguments.base_port or free_base_port(), arguments.scale)
        for name, work in phases.prepare(cluster, arguments.seconds):
            with report.observe(cluster, name):
                work()


if __name__ == "__main__":
    run_main(main)
