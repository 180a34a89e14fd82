#!/usr/bin/env python3
"""Measures how far Annulus is from the limits of this host, alternately with an older build and with Kvrocks.

Runs `annulus-bench limits` and `annulus-bench compare`, and prints their results as Markdown tables.
See "Measure the distance from the limits" in bench/README.md.
"""

from __future__ import annotations

import argparse
import os
import shlex
import shutil
import statistics
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from launcher import report_of, run_main

Json = dict[str, Any]
# The result of each round, by server.
Rounds = dict[str, list[Json]]
# One figure of each round, by server.
Figures = dict[str, list[float]]

SERVERS = {"annulus": "This build", "baseline": "Baseline", "kvrocks": "Kvrocks"}
CONNECTIONS = 50
DISK_DEPTH = 4
DISK_VALUE_SIZE = 224
MEMORY_MIB_PER_MILLION_KEYS = 80
CACHE_MIB_PER_MILLION_KEYS = 16
MEMORY_MIB_MIN = 128
# The workloads from memory and the cluster use at most this many keys, with 100-byte values.
CACHED_KEYS_MAX = 1_000_000


class Benchmark:
    """Runs the measurements, and collects their commands and warnings."""

    def __init__(self, arguments: argparse.Namespace, directory: Path) -> None:
        self.arguments, self.directory = arguments, directory
        self.cached_keys: int = min(arguments.keys, CACHED_KEYS_MAX)
        self.duration = f"{round(arguments.seconds * 1000)}ms"
        self.limits_file = directory / "limits.json"
        self.commands: list[str] = []
        self.warnings: list[str] = []
        self.versions: dict[str, str] = {}
        self.writes_per_second: Figures = {}

    def bench(self, *words: object) -> Any:
        self.commands.append(shlex.join(["annulus-bench", *map(str, words)]))
        return report_of(self.arguments.bench, *words)

    def limits(self) -> Json:
        data_mib = self.arguments.keys * DISK_VALUE_SIZE >> 20
        limits: Json = self.bench(
            *("limits", "--dir", self.directory, "--file-mb", max(1, min(data_mib, 2048))),
            *("--conns", CONNECTIONS, "--read-depth", CONNECTIONS * DISK_DEPTH),
            *("--duration", "1s" if self.arguments.seconds > 1 else self.duration),
            *("--rounds", self.arguments.rounds, "--save", self.limits_file),
        )
        return limits

    def compare(self, *flags: object, prefix: str = "") -> dict[str, Rounds]:
        arguments = self.arguments
        workloads = self.bench(
            *("compare", *flags, "--annulus", arguments.annulus, "--baseline", arguments.baseline),
            *("--conns", CONNECTIONS, "--duration", self.duration, "--rounds", arguments.rounds),
            *("--dir", self.directory),
        )
        common = set.intersection(*(set(details["warnings"]) for it in workloads for details in it["details"]))
        self.warnings += sorted(common - set(self.warnings))
        for workload in workloads:
            for details in workload["details"]:
                # In a cluster, the mode follows the name.
                server = details["server"] = details["server"].split()[0]
                name = prefix + workload["id"]
                self.versions[server] = details["version"]
                self.warnings += [f"{name}, {server}: {it}" for it in details["warnings"] if it not in common]
                if details["writer"]:
                    self.writes_per_second[server] = [details["writer"]["throughput_ops"]]
        return {it["id"]: {details["server"]: details["rounds"] for details in it["details"]} for it in workloads}

    def from_disk(self) -> dict[str, Rounds]:
        arguments = self.arguments
        millions = arguments.keys / 1e6
        files = [word for flag in ("html", "svg") if (path := getattr(arguments, flag)) for word in (f"--{flag}", path)]
        return self.compare(
            *("--with", "kvrocks", "--keys", arguments.keys, "--value-size", DISK_VALUE_SIZE),
            *("--memory-mb", max(MEMORY_MIB_MIN, round(millions * MEMORY_MIB_PER_MILLION_KEYS))),
            *("--cache-mb", max(4, round(millions * CACHE_MIB_PER_MILLION_KEYS)), *files),
            *("--limits", self.limits_file),
        )

    def from_memory(self) -> dict[str, Rounds]:
        return self.compare(
            *("--with", "annulus", "--keys", self.cached_keys, "--workloads", "get-16,get-1"),
            *("--limits", self.limits_file),
        )

    def in_cluster(self) -> dict[str, Rounds]:
        """The CPU time in these results is that of all three nodes."""
        results = self.compare(
            *("--with", "annulus", "--keys", self.cached_keys, "--workloads", "get-16,put-16"),
            *("--nodes", 3, "--modes", "lww", "--durability", "periodic", "--tls", "off"),
            prefix="three nodes, ",
        )
        return {"three-get": results["get-16"], "three-put": results["put-16"]}


def figures(rounds: Rounds, *path: str) -> Figures:
    """The field at `path`, for the servers that have it in every round."""

    def field(run: Any) -> Any:
        for name in path:
            run = (run or {}).get(name)
        return run

    values = {server: [field(run) for run in runs] for server, runs in rounds.items()}
    return {server: found for server, found in values.items() if None not in found}


def over(values: Figures, divisor: float | str) -> Figures:
    """Divides by a number, or round by round by the figures of a server."""
    if isinstance(divisor, str):
        divisors = values.get(divisor, [])
        return {server: [it[index] / by for index, by in enumerate(divisors)] for server, it in values.items()}
    return {server: [value / divisor for value in rounds] for server, rounds in values.items()}


def number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.1f}" if value >= 10 else f"{value:.2f}"


def cell(values: Sequence[float]) -> str:
    if len(values) < 2:
        return number(values[0]) if values else "-"
    return f"{number(statistics.median(values))} ({number(min(values))}–{number(max(values))})"


def table(heading: str, rows: dict[str, Figures]) -> str:
    lines = [f"| {heading} | {' | '.join(SERVERS.values())} |", "| --- |" + " ---: |" * len(SERVERS)]
    lines += [f"| {name} | {' | '.join(cell(row.get(it, [])) for it in SERVERS)} |" for name, row in rows.items()]
    return "\n".join(lines)


def report(benchmark: Benchmark, limits: Json, results: dict[str, Rounds]) -> str:
    cpu = {name: figures(rounds, "server", "cpu_us_per_op") for name, rounds in results.items()}
    rate = {name: figures(rounds, "throughput_ops") for name, rounds in results.items()}
    reads = {name: figures(rounds, "server", "disk_reads_per_get") for name, rounds in results.items()}
    p99 = figures(results["get-during-put"], "reads_us", "p99")
    echo = {limit["depth"]: limit["cpu_us_per_op"] for limit in limits["echo"]}
    single, queued = limits["read"]
    read_and_echo = queued["cpu_us_per_op"] + echo[DISK_DEPTH]
    ratios = {
        "Uniform GET from disk, depth 4: CPU over a raw read plus an echo": over(cpu["get-4"], read_and_echo),
        "The same: throughput over the device's at equal queue depth": over(rate["get-4"], queued["throughput_ops"]),
        "YCSB C, depth 4: device reads per GET": reads["zipf-4"],
        "The same: throughput over Kvrocks": over(rate["zipf-4"], "kvrocks"),
        "2,000 GET/s from disk: CPU over a raw read at depth 1": over(cpu["get-light"], single["cpu_us_per_op"]),
        "Read p99 during full-speed overwrites, over the baseline": over(p99, "baseline"),
        "GET from memory, depth 16: CPU over an echo": over(cpu["get-16"], echo[16]),
        "GET from memory, depth 1: CPU over an echo": over(cpu["get-1"], echo[1]),
        "Three nodes, quorum GET, depth 16: CPU over the baseline": over(cpu["three-get"], "baseline"),
        "Three nodes, quorum PUT, depth 16: CPU over the baseline": over(cpu["three-put"], "baseline"),
    }
    absolute = {}
    for name in (it for it in results if it != "get-during-put"):
        absolute[f"`{name}`: requests/s"], absolute[f"`{name}`: CPU (µs)"] = rate[name], cpu[name]
    absolute["`get-4`: device reads per GET"] = reads["get-4"]
    absolute["`get-during-put`: read p99 (µs)"] = p99
    absolute["`get-during-put`: writes/s in the median round"] = benchmark.writes_per_second
    bare = ["| Limit | Depth | Operations/s | CPU (µs) |", "| --- | ---: | ---: | ---: |"] + [
        f"| {name} | {it['depth']} | {number(it['throughput_ops'])} | {number(it['cpu_us_per_op'])} |"
        for name, field in (("Echo", "echo"), ("Raw read", "read"))
        for it in limits[field]
    ]
    versions = "; ".join(f"{SERVERS[server]}: {version}" for server, version in benchmark.versions.items())
    parts = [
        f"{limits['host']}; {limits['began']}. {versions}.",
        f"Each cell is the median of {benchmark.arguments.rounds} rounds, with their range.",
        table("Workload and measure", ratios),
        table("Measurement", absolute),
        "\n".join(bare),
        "\n".join(["```sh", *benchmark.commands, "```"]),
        "\n".join(f"- Warning: {warning}" for warning in benchmark.warnings),
    ]
    return "\n\n".join(parts).strip()


def parse_arguments() -> argparse.Namespace:
    release = Path(os.environ.get("CARGO_TARGET_DIR", Path(__file__).resolve().parents[2] / "target")) / "release"
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--baseline", type=Path, required=True, help="an older build of annulus")
    parser.add_argument("--annulus", type=Path, default=release / "annulus", help="default: %(default)s")
    parser.add_argument("--bench", type=Path, default=release / "annulus-bench", help="default: %(default)s")
    parser.add_argument("--keys", type=int, default=8_000_000, help="sets memory and cache too (default: %(default)s)")
    parser.add_argument("--rounds", type=int, default=3, help="default: %(default)s")
    parser.add_argument("--seconds", type=float, default=3.0, help="length of a measurement (default: %(default)s)")
    parser.add_argument("--dir", type=Path, help="existing directory for the data, on a disk (default: TMPDIR)")
    parser.add_argument("--html", type=Path, help="write the page of the workloads on disk to this file")
    parser.add_argument("--svg", type=Path, help="write their chart to this file")
    arguments = parser.parse_args()
    if min(arguments.keys, arguments.rounds, arguments.seconds) <= 0:
        parser.error("--keys, --rounds and --seconds must be above 0")
    for name in ("baseline", "annulus", "bench"):
        setattr(arguments, name, getattr(arguments, name).absolute())
        if not os.access(getattr(arguments, name), os.X_OK):
            parser.error(f"--{name}: {getattr(arguments, name)} is not a program")
    for path in (arguments.html, arguments.svg):
        if path and not path.parent.is_dir():
            parser.error(f"cannot write {path}: its directory does not exist")
    if not shutil.which("kvrocks"):
        parser.error("cannot find `kvrocks`; add its directory to PATH")
    return arguments


def main() -> None:
    arguments = parse_arguments()
    with tempfile.TemporaryDirectory(prefix="annulus-efficiency-", dir=arguments.dir) as directory:
        benchmark = Benchmark(arguments, Path(directory).absolute())
        limits = benchmark.limits()
        results = {**benchmark.from_disk(), **benchmark.from_memory(), **benchmark.in_cluster()}
        print(report(benchmark, limits, results))


if __name__ == "__main__":
    run_main(main)
