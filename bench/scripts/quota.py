#!/usr/bin/env python3
"""Measures how a neighbour that exceeds its quota affects the p99 latency of another namespace.

One shard serves `quiet` at a fixed rate. The rounds alternate between `quiet` alone and `quiet` next to `noisy`, whose
client offers a multiple of its quota. Exits with 1 if the median p99 more than doubles.
"""

import argparse
import json
import os
import statistics
import subprocess
import tempfile
import time
from pathlib import Path

from launcher import Node, output_of, run_main, running


def parse_arguments() -> argparse.Namespace:
    cores = sorted(os.sched_getaffinity(0))
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--bin", default="target/release", help="directory of annulus and annulus-bench")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=4, help="length of each measurement")
    parser.add_argument("--rate", type=int, default=2000, help="requests/s of the quiet namespace")
    parser.add_argument("--quota", type=int, default=2000, help="requests/s that the neighbour may send")
    parser.add_argument("--factor", type=int, default=10, help="multiple of its quota that it offers; 0: all it can")
    parser.add_argument("--workload", default="get", help="of both namespaces")
    parser.add_argument("--port", type=int, default=7391, help="the first of three")
    parser.add_argument("--server-core", type=int, default=cores[0])
    parser.add_argument("--quiet-core", type=int, default=cores[1 % len(cores)])
    parser.add_argument("--noisy-core", type=int, default=cores[-1])
    return parser.parse_args()


def measure(options: argparse.Namespace, node: Node) -> float:
    def load(namespace: str, core: int, *arguments: object) -> list[str]:
        common = ["--addr", node.address, "--ns", namespace, "--keys", 10000, "--cores", core, "--json"]
        return [f"{options.bin}/annulus-bench", "run", *map(str, [*common, *arguments])]

    def quiet_p99() -> float:
        shape = ["--workload", options.workload, "--rate", options.rate, "--conns", 4, "--depth", 16]
        command = load("quiet", options.quiet_core, *shape, "--duration", f"{options.seconds}s")
        return float(json.loads(output_of(*command))["latency_us"]["p99"])

    for namespace in ["quiet", "noisy"]:
        node.run("ns", "create", namespace)
        output_of(*load(namespace, options.quiet_core, "--preload", "--workload", "get", "--ops", 1000))
    node.run("ns", "set", "noisy", "--max-requests-per-second", options.quota)

    offered = ["--rate", options.quota * options.factor] if options.factor else []
    shape = ["--workload", options.workload, "--conns", 16, "--depth", 64, *offered]
    # On a shared core, the neighbour's generator must not delay the one that measures.
    flood = ["chrt", "--idle", "0", *load("noisy", options.noisy_core, *shape, "--duration", f"{options.seconds + 3}s")]
    alone, together = [], []
    print("p99 alone (us)  p99 with neighbour (us)  neighbour: admitted/s  refused/s")
    for _ in range(options.rounds):
        alone.append(quiet_p99())
        with running(flood, stdout=subprocess.PIPE) as neighbour:
            # Its burst is used up by then.
            time.sleep(1.5)
            together.append(quiet_p99())
            report = json.loads(neighbour.communicate()[0])
        refused = report["not_started"] / report["seconds"]
        print(f"{alone[-1]:14.0f}  {together[-1]:23.0f}  {report['throughput_ops']:21.0f}  {refused:9.0f}")
    return statistics.median(together) / statistics.median(alone)


def main() -> int:
    options = parse_arguments()
    client, peer, admin = (f"127.0.0.1:{options.port + offset}" for offset in range(3))
    with tempfile.TemporaryDirectory(dir=".", prefix="quota-bench-") as directory:
        shard = ["--shards", 1, "--cores", options.server_core]
        ports = ["--listen", client, "--peer-listen", peer, "--admin-listen", admin, "--log-level", "error"]
        with Node(f"{options.bin}/annulus", Path(directory, "node"), [*shard, *ports]) as node:
            ratio = measure(options, node)
    print(f"ratio of the medians: {ratio:.2f}")
    return 0 if ratio <= 2 else 1


if __name__ == "__main__":
    run_main(main)
