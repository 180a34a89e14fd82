"""Runs the measurements of one section, and records their commands and warnings."""

from __future__ import annotations

import json
import re
import statistics
import threading
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from launcher import BenchmarkError, output_of, report_of

ROOT = Path(__file__).resolve().parents[3]
# The servers' names on the page, by program.
NAMES = {"annulus-cassandra": "Cassandra", "etcd": "etcd", "kvrocks": "Kvrocks", "valkey-server": "Valkey"}
# Workloads of `annulus-bench compare`, and their titles.
READS = {"get-1": "GET, depth 1", "get-16": "GET, depth 16"}
WRITES = {"put-1": "PUT, depth 1", "put-16": "PUT, depth 16"}
FLUSHED = "Annulus flushed keys that should have stayed in memory; use fewer keys, or a larger memtable and segment"
TABLE_POLL_SECONDS = 1


def version_of(program: str) -> str:
    if not (version := re.search(r"\d+\.\d+\.\d+", output_of(program, "--version"))):
        raise BenchmarkError(f"`{program} --version` printed no version")
    return version[0]


class Comparison:
    """The results of `annulus-bench compare`, by workload and server."""

    def __init__(self, details: dict[tuple[str, str], Any]) -> None:
        self.details = details

    def median(self, workload: str, server: str, *path: str) -> float:
        if (workload, server) not in self.details:
            raise BenchmarkError(f"`compare` did not measure {server}")
        values = self.details[workload, server]["rounds"]
        for name in path:
            values = [it[name] for it in values]
        return float(statistics.median(values))

    def cpu_us(self, workload: str, server: str) -> float:
        return self.median(workload, server, "server", "cpu_us_per_op")

    def rate(self, workload: str, server: str) -> float:
        return self.median(workload, server, "throughput_ops")


@dataclass
class Runner:
    """A command's `line` appears on the page. Its `local` arguments contain paths of this host, and do not."""

    programs: Path
    data: Path
    results: Path
    is_trial: bool
    # `None` omits Cassandra.
    cassandra_warmup_max: str | None
    commands: list[str] = field(default_factory=list)
    # For the person who runs the command.
    warnings: list[str] = field(default_factory=list)
    # For the readers of the page.
    caveats: list[str] = field(default_factory=list)

    def size(self, full: int) -> int:
        return max(1, full // 200) if self.is_trial else full

    def duration(self) -> str:
        return "300ms" if self.is_trial else "2s"

    def timing(self) -> str:
        return f"--duration {self.duration()} --rounds {self.size(5)}"

    def bench(self, line: str, *local: object) -> Any:
        self.commands.append(f"annulus-bench {line}" + (" --annulus WRAPPER" if "--annulus" in local else ""))
        report = report_of(self.programs / "annulus-bench", *line.split(), *local)
        with (self.results / "reports.jsonl").open("a") as file:
            print(json.dumps({"command": line, "report": report}), file=file)
        return report

    def compare(self, line: str, *local: object) -> Comparison:
        report = self.bench(f"compare {line}", "--dir", self.data, *local)
        details = {(it["id"], entry["server"]): entry for it in report for entry in it["details"]}
        for (workload, server), entry in details.items():
            self.warnings += [f"{server}: {it}" for it in entry["warnings"]]
            if errors := sum(it["errors"] for it in entry["rounds"]):
                self.caveats.append(f"In `{workload}`, {errors:,} requests to {server} failed.")
        return Comparison(details)

    def compare_in_memory(self, line: str, *local: object) -> Comparison:
        """Measures `READS` and `WRITES`. The writes get new servers, because they may fill a memtable."""
        reads = self.compare_without_flush(f"{line} --workloads {','.join(READS)} {self.timing()}", *local)
        writes = self.compare(f"{line} --workloads {','.join(WRITES)} {self.timing()}", *local)
        return Comparison(reads.details | writes.details)

    def compare_without_flush(self, line: str, *local: object) -> Comparison:
        """Fails if Annulus writes a table. `compare` removes its files, so a thread looks for one meanwhile."""
        has_ended, has_flushed = threading.Event(), threading.Event()

        def watch() -> None:
            while not has_ended.wait(TABLE_POLL_SECONDS):
                if any(self.data.glob("annulus-compare-*/annulus/**/table/*")):
                    has_flushed.set()

        threading.Thread(target=watch).start()
        try:
            comparison = self.compare(line, *local)
        finally:
            has_ended.set()
        if has_flushed.is_set():
            raise BenchmarkError(FLUSHED)
        return comparison
