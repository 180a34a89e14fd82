#!/usr/bin/env python3
"""Measures what a change feed costs on one node with one shard, and exits with 1 if a figure exceeds its limit.

latency       p99 from a put's timestamp to its delivery at half the peak load, over the p99 of a put. The timestamp
              is assigned before the acknowledgement, so this is an upper bound.
cpu           CPU time of the node per PUT with one live reader, over that without a feed, at the same rate.
instructions  user-space instructions per PUT without a feed, over those of --baseline. Requires valgrind.
catch-up      bytes read from the disk to catch up on 1% of a namespace, over the bytes of a full copy.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from items import count_instructions
from launcher import ENVIRONMENT, Node, output_of, run_main

LIMITS = {"latency": 10.0, "cpu": 1.25, "instructions": 1.01, "catch-up": 0.10}
# Timestamps count microseconds since 2024-01-01 in their upper 52 bits.
EPOCH_US = 1_704_067_200_000_000
VERSION = re.compile(rb'"version":"([0-9a-f]+)-')
# One record is timed in this many bytes of output, so that this script keeps up with the feed.
SAMPLE_BYTES = 4096


def parse_arguments() -> argparse.Namespace:
    cores = sorted(os.sched_getaffinity(0))
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", action="append", choices=list(LIMITS), help="measure this figure; may be repeated")
    parser.add_argument("--bin", type=Path, default="target/release", help="directory of annulus and annulus-bench")
    parser.add_argument("--baseline", type=Path, help="the annulus program of the previous build")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=5, help="length of each measurement")
    parser.add_argument("--keys", type=int, default=2_000_000, help="size of the namespace for catch-up")
    parser.add_argument("--puts", type=int, default=100_000, help="PUTs whose instructions are counted")
    parser.add_argument("--port", type=int, default=7391, help="the first of two")
    parser.add_argument("--server-core", type=int, default=cores[0])
    parser.add_argument("--load-core", type=int, default=cores[1 % len(cores)])
    parser.add_argument("--reader-core", type=int, default=cores[-1])
    parser.set_defaults(dir=".")
    options = parser.parse_args()
    options.only = options.only or list(LIMITS)
    if "instructions" in options.only and not options.baseline:
        parser.error("the figure `instructions` requires --baseline; select others with --only")
    return options


def create(node: Node, namespace: str, *flags: str) -> None:
    """The limits are those of last-write-wins feeds."""
    node.run("ns", "create", namespace, "--mode", "lww", *flags)


def load(options: argparse.Namespace, node: Node, namespace: str, *arguments: object) -> Any:
    common = ["--addr", node.address, "--ns", namespace, "--cores", options.load_core, "--json"]
    return json.loads(output_of(options.bin / "annulus-bench", "run", *common, "--workload", "put", *arguments))


def bytes_read(node: Node) -> int:
    return int(Path(f"/proc/{node.pid}/io").read_text().split("read_bytes:")[1].split()[0])


@contextmanager
def serve(options: argparse.Namespace, *extra: str) -> Iterator[Node]:
    client, peer = (f"127.0.0.1:{options.port + offset}" for offset in range(2))
    # A spinning shard would hide its real work.
    shard = ["--shards", 1, "--cores", options.server_core, "--spin", "0s"]
    ports = ["--listen", client, "--peer-listen", peer, "--admin-listen", "off", "--log-level", "error"]
    with tempfile.TemporaryDirectory(dir=options.dir, prefix="changes-bench-") as directory:
        with Node(options.bin / "annulus", Path(directory, "node"), [*shard, *ports, *extra]) as node:
            yield node


def last_cursor(node: Node, *arguments: str) -> str:
    command = node.command("changes", "--ns", "feed", *arguments)
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=ENVIRONMENT) as feed:
        last = deque(feed.stdout or [], maxlen=1)
    if feed.returncode != 0:
        sys.exit("annulus changes failed")
    return str(json.loads(last[0])["cursor"])


@contextmanager
def live_reader(options: argparse.Namespace, node: Node, delays_us: list[float]) -> Iterator[None]:
    """Follows the namespace `feed`, and collects samples of the delay of its records."""
    command = node.command("changes", "--ns", "feed", "--follow", "--since", last_cursor(node))
    pinned = ["taskset", "-c", str(options.reader_core), *command]
    with subprocess.Popen(pinned, stdout=subprocess.PIPE, env=ENVIRONMENT) as feed:

        def sample(descriptor: int) -> None:
            os.sched_setaffinity(0, {options.reader_core})
            offset = 0
            while chunk := os.read(descriptor, 1 << 20):
                now_us = time.time() * 1e6 - EPOCH_US
                for start in range(offset, len(chunk), SAMPLE_BYTES):
                    if found := VERSION.search(chunk, start):
                        delays_us.append(now_us - (int(found[1], 16) >> 12))
                offset = (offset - len(chunk)) % SAMPLE_BYTES

        assert feed.stdout
        sampler = threading.Thread(target=sample, args=(feed.stdout.fileno(),))
        sampler.start()
        try:
            # Its first pass is a scan.
            time.sleep(1)
            yield
            time.sleep(0.5)
        finally:
            feed.terminate()
            sampler.join()


def under_load(options: argparse.Namespace) -> dict[str, float]:
    duration = ["--duration", f"{options.seconds}s"]

    def at_rate(node: Node, namespace: str, rate: int) -> tuple[float, float]:
        before = node.cpu_seconds()
        report = load(options, node, namespace, "--rate", rate, "--depth", 16, *duration)
        puts = report["throughput_ops"] * report["seconds"]
        return (node.cpu_seconds() - before) / puts * 1e6, report["latency_us"]["p99"]

    latency, cpu = [], []
    with serve(options) as node:
        create(node, "plain")
        rate = int(load(options, node, "plain", "--depth", 16, *duration)["throughput_ops"] / 2)
    print(f"half of the peak: {rate} PUTs/s")
    print("CPU/PUT without a feed (us)  with a reader (us)  p99 of a put (us)  p99 of delivery (us)")
    for _ in range(options.rounds):
        # Each side starts empty, so that both flush and compact alike.
        with serve(options) as node:
            create(node, "plain")
            plain_us, _ = at_rate(node, "plain", rate)
        with serve(options) as node:
            create(node, "feed", "--changes", "1h")
            delays_us: list[float] = []
            with live_reader(options, node, delays_us):
                feed_us, put_p99 = at_rate(node, "feed", rate)
        delivery_p99 = statistics.quantiles(delays_us, n=100)[-1]
        print(f"{plain_us:27.2f}  {feed_us:18.2f}  {put_p99:17.0f}  {delivery_p99:20.0f}")
        latency.append(delivery_p99 / put_p99)
        cpu.append(feed_us / plain_us)
    return {"latency": statistics.median(latency), "cpu": statistics.median(cpu)}


def instructions(options: argparse.Namespace) -> float:
    baseline, ratio = count_instructions(options, "put", options.puts)
    print(f"instructions per PUT of the baseline: {baseline:.0f}")
    return ratio


def catch_up(options: argparse.Namespace) -> float:
    # The changes fill about two memtables, so most of them are read from tables.
    memtable = f"{max(64, options.keys // 1000)}KiB"
    with serve(options, "--memtable-size", memtable) as node:
        create(node, "feed", "--changes", "1h", "--compression", "none")
        load(options, node, "feed", "--keys", options.keys, "--preload", "--depth", 64, "--ops", 1)
        node.run("compact")
        start = bytes_read(node)
        cursor = last_cursor(node)
        whole = bytes_read(node) - start
        changes = ("--dist", "uniform", "--ops", options.keys // 100, "--seed", 2)
        load(options, node, "feed", "--keys", options.keys, *changes)
        start = bytes_read(node)
        last_cursor(node, "--since", cursor)
        part = bytes_read(node) - start
    print(f"bytes read: full copy {whole}, catch-up {part}")
    return part / whole


def main() -> int:
    options = parse_arguments()
    figures = under_load(options) if {"latency", "cpu"} & set(options.only) else {}
    if "instructions" in options.only:
        figures["instructions"] = instructions(options)
    if "catch-up" in options.only:
        figures["catch-up"] = catch_up(options)
    for name in options.only:
        print(f"{name}: {figures[name]:.3f} (limit {LIMITS[name]})")
    return 0 if all(figures[name] <= LIMITS[name] for name in options.only) else 1


if __name__ == "__main__":
    run_main(main)
