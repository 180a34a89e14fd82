"""Measures all figures with one build on this machine, and rewrites docs/benchmarking/figures.md and its image.

Run it as root on an idle machine. It first lists the programs that are missing, and changes the manual only when
every section has succeeded. The page's text is in bench/scripts/published.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import platform
import re
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from launcher import BenchmarkError, output_of, stolen_seconds

from . import busy_drive, clusters, nine_nodes, single
from .formats import number, shell_block, wrap
from .runner import NAMES, ROOT, Runner, version_of

ETCD_VERSION_MIN = [3, 7]


@dataclass(frozen=True)
class Section:
    name: str
    title: str
    measure: Callable[[Runner], Iterator[str]]
    # Programs in PATH.
    requires: Sequence[str] = ()


@dataclass(frozen=True)
class Measured:
    """What `--resume` keeps of a section."""

    text: str
    seconds: float
    stolen_seconds: float


FAILOVER = Section("failover", "One node fails", clusters.failover, ("etcd", "ip", "nft", "mkfs.ext4", "fsfreeze"))
# docs/operating/capacity.md links to "Three nodes", and relies on the CPU time in the next section too.
SECTIONS = (
    FAILOVER,
    Section("three", "Three nodes", clusters.in_memory, ("etcd", "valkey-server")),
    Section("latency", "Latency at a fixed rate", clusters.latency, ("etcd", "valkey-server")),
    Section("cluster", "Three nodes with data on disk", clusters.on_disk),
    Section("nine", "Nine nodes", nine_nodes.measure),
    Section("drive", "A busy drive", busy_drive.measure, ("cc",)),
    Section("one", "One node", single.in_memory, ("valkey-server",)),
    Section("disk", "One node with data on disk", single.on_disk, ("kvrocks",)),
)

INTRODUCTION = """\
# Figures

This page compares Annulus with other systems.
[`bench/scripts/figures.py page`](../../bench/README.md#regenerate-the-figures)
generates it from [one build on one machine](#machine-and-method). The figures do not cover a real network, so
[measure your own hardware](annulus-bench.md) before you rely on them.

*Depth* is the number of requests in flight per connection. *CPU* is the CPU time of all servers per operation."""

METHOD = f"""\
Unless a section states otherwise:

- Each node runs one shard. The load generator has its own core. Each server is pinned to one of the others, so three
  servers share a core if the machine has two. Nodes that share a core run with `--spin 0s`.
- The load generator opens 50 connections over loopback, without TLS. It sends the native protocol of Annulus to each
  key's first replica, as the drivers do.
- A cluster's namespaces have three replicas and `--availability cp`. Requests use the consistency level `quorum`.
- Keys have 16 bytes, and values 100 bytes.
- The systems are measured alternately, and keep running while they wait. Each figure is the median of its rounds.

`WRAPPER` is a script that runs `annulus` with `{clusters.IN_MEMORY_VARIABLES}`.
With the defaults, Annulus would flush the keys to disk while it waits for its turn.

Single rounds often differ by a third. Treat differences below 20% as uncertain, and compare figures only within one
table.

The [growth benchmark](../../bench/scripts/growth/README.md#results-with-10-gb-and-30-gb) gives the rates of
backups, restores and joins, and the scaling with shards."""


def parse_arguments(words: Sequence[str], programs: Path) -> argparse.Namespace:
    names = [it.name for it in SECTIONS]
    parser = argparse.ArgumentParser(
        prog="bench/scripts/figures.py page", description=__doc__, epilog=f"Sections: {', '.join(names)}."
    )
    add = parser.add_argument
    add("--bin", type=Path, default=programs, help="directory of annulus and annulus-bench (default: %(default)s)")
    add("--dir", type=Path, default=ROOT / "target/figures", help="for data and results (default: %(default)s)")
    add("--resume", action="store_true", help="keep the sections that this build has completed on this machine")
    add("--only", nargs="+", choices=names, metavar="SECTION", help="measure these, and leave the manual unchanged")
    add("--skip", nargs="+", choices=names, default=[], metavar="SECTION", help="omit these from the page")
    add("--trial", action="store_true", help="test the setup with tiny inputs, and leave the manual unchanged")
    add("--cassandra", action="store_true", help="add Cassandra to `failover`, which takes up to 20 minutes more")
    add("--warmup-max", metavar="DURATION", help="time limit of each warm-up of Cassandra (default: 15m)")
    arguments = parser.parse_args(words)
    arguments.bin, arguments.dir = arguments.bin.absolute(), arguments.dir.absolute()
    arguments.warmup_max = arguments.warmup_max or ("1s" if arguments.trial else "15m")
    return arguments


def select_sections(arguments: argparse.Namespace) -> list[Section]:
    return [
        replace(it, requires=(*it.requires, "annulus-cassandra")) if it is FAILOVER and arguments.cassandra else it
        for it in SECTIONS
        if it.name in (arguments.only or [it.name]) and it.name not in arguments.skip
    ]


def check_requirements(sections: Sequence[Section], programs: Path) -> None:
    required = {"taskset", *(it for section in sections for it in section.requires)}
    paths = [str(programs / "annulus"), str(programs / "annulus-bench"), *sorted(required)]
    if missing := [it for it in paths if not shutil.which(it)]:
        raise BenchmarkError(f'cannot find {", ".join(missing)}; see "Regenerate the figures" in bench/README.md')
    if "etcd" in required and [int(it) for it in version_of("etcd").split(".")] < ETCD_VERSION_MIN:
        raise BenchmarkError(f"{shutil.which('etcd')} is outdated; install a current one with bench/rivals/install.sh")
    if os.geteuid() != 0 and any(it.name == "failover" for it in sections):
        raise BenchmarkError("the section `failover` requires root; run as root, or pass `--skip failover`")


def describe_setup(arguments: argparse.Namespace) -> str:
    file_system = output_of("df", "--output=fstype", arguments.dir).split()[-1]
    if file_system == "tmpfs" and not arguments.trial:
        raise BenchmarkError(f"{arguments.dir} is in memory, where syncs cost nothing; pass a --dir on a disk")
    processors = Path("/proc/cpuinfo").read_text()
    model = re.search(r"^model name\s*: (.*)", processors, re.MULTILINE)
    kind = "virtual machine" if " hypervisor" in processors else "machine"
    kernel = ".".join(platform.release().split(".")[:2])
    build = output_of(arguments.bin / "annulus", "--version").strip()
    return f"""The {kind} has {len(os.sched_getaffinity(0))} cores ({model[1] if model else platform.machine()}), and
        runs Linux {kernel} with {file_system}. The build is {build}."""


def describe_rivals(sections: Sequence[Section]) -> str:
    used = [f"{name} {version_of(it)}" for it, name in NAMES.items() if any(it in s.requires for s in sections)]
    return f"The other systems are {', '.join(used)}." if used else ""


def describe_stolen_time(measured: Sequence[Measured]) -> str:
    total = sum(it.stolen_seconds for it in measured) / sum(it.seconds for it in measured)
    worst = max(it.stolen_seconds / it.seconds for it in measured)
    if worst == 0:
        return ""
    return f"""The hypervisor withheld {number(100 * total)}% of the cores' time, and at most {number(100 * worst)}%
        during one section."""


def results_directory(arguments: argparse.Namespace, setup: str) -> Path:
    """Another build, machine or size gets another directory, so `--resume` cannot mix them."""
    digest = hashlib.sha256(f"{setup} {platform.node()} {arguments.trial}".encode())
    for program in ("annulus", "annulus-bench"):
        digest.update((arguments.bin / program).read_bytes())
    return Path(arguments.dir, f"results-{digest.hexdigest()[:12]}")


def measure(section: Section, arguments: argparse.Namespace, results: Path) -> Measured:
    began, stolen = time.monotonic(), stolen_seconds()
    with tempfile.TemporaryDirectory(prefix="data-", dir=arguments.dir) as data:
        warmup_max = arguments.warmup_max if arguments.cassandra else None
        run = Runner(arguments.bin, Path(data), results, arguments.trial, warmup_max)
        paragraphs = list(section.measure(run))
    for warning in dict.fromkeys(run.warnings):
        print(f"warning: {warning}", file=sys.stderr)
    caveats = wrap(" ".join(dict.fromkeys(run.caveats)))
    text = "\n\n".join([f"## {section.title}", shell_block(run.commands), *paragraphs, caveats]).strip()
    measured = Measured(text, time.monotonic() - began, stolen_seconds() - stolen)
    print(f"{text}\n\n== {section.name} took {measured.seconds:.0f} s", file=sys.stderr)
    return measured


def measure_all(sections: Sequence[Section], arguments: argparse.Namespace, results: Path) -> list[Measured]:
    """A failure does not stop the later sections."""
    files, failed = [], []
    for section in sections:
        rivals = hashlib.sha256(describe_rivals([section]).encode()).hexdigest()[:8]
        files.append(file := results / f"{section.name}-{rivals}.json")
        if arguments.resume and file.exists():
            continue
        print(f"== {section.name} ({time.strftime('%H:%M:%S')}, load {os.getloadavg()[0]:.1f})", file=sys.stderr)
        # The measurement overwrites the image of any earlier result.
        for earlier in results.glob(f"{section.name}-*.json"):
            earlier.unlink()
        try:
            file.write_text(json.dumps(asdict(measure(section, arguments, results))))
        except BenchmarkError as error:
            print(f"error: {section.name}: {error}", file=sys.stderr)
            failed.append(section.name)
    if failed:
        raise BenchmarkError(f"cannot measure {', '.join(failed)}; fix the errors above, and repeat with --resume")
    return [Measured(**json.loads(file.read_text())) for file in files]


def main(words: Sequence[str], programs: Path) -> None:
    arguments = parse_arguments(words, programs)
    if not (sections := select_sections(arguments)):
        raise BenchmarkError("no section is left to measure; check --only and --skip")
    check_requirements(sections, arguments.bin)
    arguments.dir.mkdir(parents=True, exist_ok=True)
    setup, rivals = describe_setup(arguments), describe_rivals(sections)
    results = results_directory(arguments, setup)
    results.mkdir(exist_ok=True)
    measured = measure_all(sections, arguments, results)
    parts = [INTRODUCTION, *(it.text for it in measured)]
    if results_directory(arguments, setup) != results:
        shutil.rmtree(results)
        raise BenchmarkError(f"the programs in {arguments.bin} changed during the run; repeat it")
    if arguments.trial:
        parts.insert(1, "**This is a trial with tiny inputs. Its figures mean nothing.**")
    machine = wrap(f"{setup} {rivals} {describe_stolen_time(measured)}")
    text = "\n\n".join([*parts, "## Machine and method", machine, METHOD]) + "\n"
    page = results / "figures.md"
    page.write_text(text, encoding="utf-8")
    if not arguments.trial and not arguments.only:
        page = ROOT / "docs/benchmarking/figures.md"
        for name in (page.name, *re.findall(r"\]\((\w+\.svg)\)", text)):
            shutil.copyfile(results / name, page.with_name(name))
    print(f"wrote {page}")
