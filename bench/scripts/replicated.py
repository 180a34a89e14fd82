#!/usr/bin/env python3
"""Compares the CPU time per request of two builds of Annulus, each as three durable nodes on loopback.

Runs `annulus-bench compare`, and prints a Markdown table. A ratio is the median of the rounds' ratios.
"""

from __future__ import annotations

import argparse
import statistics
from pathlib import Path
from typing import Any

from launcher import report_of, run_main

# The mode and the workload of each load. Reads come first, so that they find compacted tables.
LOADS = {
    "get-16": ("lww", "get-16"),
    "linearizable-get-16": ("linearizable", "get-16"),
    "redis-get-16": ("redis", "get-16"),
    "ycsb-a-5000": ("lww", "ycsb-a-5000"),
    "put-1": ("lww", "put-1"),
    "put-16": ("lww", "put-16"),
    "linearizable-put-16": ("linearizable", "put-16"),
    "redis-put-16": ("redis", "put-16"),
}


def row(name: str, workload: Any) -> str:
    builds = [details["rounds"] for details in workload["details"]]
    cpu = [[it["server"]["cpu_us_per_op"] for it in rounds] for rounds in builds]
    ratios = sorted(new / old for new, old in zip(*cpu))
    cells = [f"{statistics.median(ratios):.2f}", f"{ratios[0]:.2f} to {ratios[-1]:.2f}"]
    cells += [f"{statistics.median(rounds):.1f}" for rounds in cpu]
    cells += [f"{statistics.median(it['throughput_ops'] for it in rounds):,.0f}" for rounds in builds]
    cells += [f"{statistics.median(it['latency_us']['p50'] for it in rounds):,.0f}" for rounds in builds]
    cells += [str(sum(it["errors"] for it in rounds)) for rounds in builds]
    return "| " + " | ".join([name, *cells]) + " |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--baseline", type=Path, required=True, help="the other build of annulus")
    parser.add_argument("--bin", type=Path, default=Path("target/release"), help="directory of the programs")
    parser.add_argument("--dir", type=Path, help="directory for the data, on a disk")
    parser.add_argument("--nodes", type=int, default=3, choices=(1, 3))
    parser.add_argument("--shards", type=int, default=1)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2)
    parser.add_argument("--only", nargs="+", choices=LOADS, metavar="LOAD")
    arguments = parser.parse_args()
    loads = {name: load for name, load in LOADS.items() if name in (arguments.only or LOADS)}
    results = {}
    for mode in dict(loads.values()):
        for workload in report_of(
            *(arguments.bin.absolute() / "annulus-bench", "compare", "--with", "annulus", "--tls", "off"),
            *("--annulus", arguments.bin / "annulus", "--baseline", arguments.baseline, "--conns", 48),
            *("--nodes", arguments.nodes, "--shards", arguments.shards, "--modes", mode),
            *("--workloads", ",".join(it[1] for it in loads.values() if it[0] == mode)),
            *("--rounds", arguments.rounds, "--duration", f"{round(arguments.seconds * 1000)}ms"),
            *(("--dir", arguments.dir) if arguments.dir else ()),
        ):
            results[mode, workload["id"]] = workload
    pairs = "".join(f" {it} | Baseline |" for it in ("CPU (µs)", "Requests/s", "Median (µs)", "Errors"))
    print(f"| Load | CPU ratio | Rounds |{pairs}\n| ---{' | ---:' * 10} |")
    for name, load in loads.items():
        print(row(name, results[load]))


if __name__ == "__main__":
    run_main(main)
