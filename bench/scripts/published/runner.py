"""Runs the measurements of one section, and records their commands and warnings."""

from __future__ import annotations

import json
import os
import re
import statistics
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from launcher import ENVIRONMENT, BenchmarkError, output_of, report_of, running

ROOT = Path(__file__).resolve().parents[3]
ROCKSDB = os.path.abspath(os.environ.get("ANNULUS_RIVALS", ROOT / "bench/rivals/target/release/annulus-rivals"))
# The servers' names on the page, by program.
NAMES = {
    "annulus-cassandra": "Cassandra",
    "etcd": "etcd",
    "kvrocks": "Kvrocks",
    "memcached": "memcached",
    "redis-server": "Redis",
    ROCKSDB: "RocksDB",
    "valkey-server": "Valkey",
}


def version_of(program: str) -> str:
    output = output_of(program, "--version")
    if program == "redis-server" and "Valkey" in output:
        raise BenchmarkError("`redis-server` is a link to Valkey; put Redis before it in PATH")
    if not (version := re.search(r"\d+\.\d+\.\d+", output)):
        raise BenchmarkError(f"`{program} --version` printed no version")
    return version[0]


class Comparison:
    """The report of `annulus-bench compare`."""

    def __init__(self, report: Any) -> None:
        self.details = {(it["id"], entry["server"]): entry for it in report for entry in it["details"]}

    def median(self, workload: str, server: str, *path: str) -> float:
        if (workload, server) not in self.details:
            raise BenchmarkError(f"`compare` did not measure {server}")
        values = self.details[workload, server]["rounds"]
        for name in path:
            values = [it[name] for it in values]
        return float(statistics.median(values))

    def cpu_us(self, workload: str, server: str) -> float:
        return self.median(workload, server, "server", "cpu_us_per_op")

    def p99_ms(self, workload: str, server: str) -> float:
        return self.median(workload, server, "latency_us", "p99") / 1000

    def rate(self, workload: str, server: str) -> float:
        return self.median(workload, server, "throughput_ops")


@dataclass
class Runner:
    """A command's `line` appears on the page. Its `local` arguments contain paths of this host, and do not."""

    programs: Path
    data: Path
    results: Path
    is_trial: bool
    warmup_max: str
    commands: list[str] = field(default_factory=list)
    # For the person who runs the command.
    warnings: list[str] = field(default_factory=list)
    # For the readers of the page.
    caveats: list[str] = field(default_factory=list)

    def size(self, full: int) -> int:
        return max(1, full // 200) if self.is_trial else full

    def bench(self, line: str, *local: object) -> Any:
        self.commands.append(f"annulus-bench {line}")
        report = report_of(self.programs / "annulus-bench", *line.split(), *local)
        with (self.results / "reports.jsonl").open("a") as file:
            print(json.dumps({"command": line, "report": report}), file=file)
        return report

    def compare(self, line: str, *local: object) -> Comparison:
        timing = "--duration 300ms --rounds 1" if self.is_trial else "--duration 3s --rounds 5"
        comparison = Comparison(self.bench(f"compare {line} {timing}", "--dir", self.data, *local))
        for (workload, server), entry in comparison.details.items():
            self.warnings += [f"{server}: {it}" for it in entry["warnings"]]
            self.caveats += [f"{it}." for it in entry["warnings"] if it.startswith("Cassandra")]
            if errors := sum(it["errors"] for it in entry["rounds"]):
                self.caveats.append(f"In `{workload}`, {errors:,} requests to {server} failed.")
        return comparison

    def script(self, line: str, *local: object, codes: Sequence[int] = (0,)) -> str:
        """The output of a script in bench/scripts/, which exits with one of the codes."""
        self.commands.append(f"bench/scripts/{line}")
        name, *words = line.split()
        command = [sys.executable, ROOT / "bench/scripts" / name, *words, *local]
        environment = {**ENVIRONMENT, "ANNULUS_RIVALS": ROCKSDB}
        with running(command, environment, stdout=subprocess.PIPE, cwd=self.data) as process:
            output = process.communicate()[0].decode()
        print(output, end="", file=sys.stderr)
        if process.returncode not in codes:
            raise BenchmarkError(f"`bench/scripts/{line}` exited with code {process.returncode}")
        return output

    def figures(self, section: str, keys: int) -> str:
        line = f"figures.py --runs {self.size(3)} --seconds {self.size(2)} --keys {keys} {section}"
        return self.script(line, "--bin", self.programs, "--dir", self.data)
