"""Measures all figures with one build on this machine, and rewrites docs/benchmarking/figures.md and its images.

Run it as root on an idle machine. It first lists the programs that are missing, and changes the manual only when
every section has succeeded. The page's text is in bench/scripts/published.
"""

from __future__ import annotations

import argparse
import hashlib
import os
import platform
import re
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from launcher import BenchmarkError, output_of, stolen_seconds

from . import clusters, features, single
from .formats import shell_block, wrap
from .runner import NAMES, ROCKSDB, ROOT, Runner, version_of

STOLEN_FRACTION_MAX = 0.01
ETCD_VERSION_MIN = [3, 7]


@dataclass(frozen=True)
class Section:
    name: str
    title: str
    measure: Callable[[Runner], Iterator[str]]
    # Programs in PATH or, with a slash, relative to the build.
    requires: Sequence[str] = ()


CLUSTERS = ("annulus-cassandra", "etcd")
REDIS = ("redis-server", "valkey-server")
SECTIONS = (
    Section("cluster", "Three nodes with data on disk", clusters.from_disk),
    Section("failover", "One node fails", clusters.failover, (*CLUSTERS, "ip", "nft", "mkfs.ext4", "fsfreeze")),
    Section("three", "Three nodes", clusters.three_nodes, (*CLUSTERS, "valkey-server")),
    Section("idle", "Idle nodes", clusters.idle),
    Section("disk", "Data larger than memory", single.from_disk, ("kvrocks",)),
    Section("sustained", "Sustained writes", single.sustained_writes),
    Section("one", "One node", single.one_node, (*REDIS, "memcached")),
    Section("durable", "Durable writes", single.durable_writes, ("redis-server",)),
    Section("redis", "The Redis port", features.redis_port, (*REDIS, "redis-benchmark", "redis-cli")),
    Section("threads", "Without io_uring", single.without_io_uring, ("valkey-server", "kvrocks")),
    Section("items", "Ordered items", features.items, ("kvrocks",)),
    Section("quotas", "Quotas", features.quotas),
    Section("changes", "The change feed", features.changes),
    Section("drivers", "Drivers", features.drivers, (features.RUST_DRIVER, "go", "javac", "mvn")),
    Section("engine", "The engine compared with RocksDB", single.engine, (ROCKSDB,)),
)

INTRODUCTION = """\
# Figures

This page compares Annulus with other systems.
[`bench/scripts/figures.py page`](../../bench/README.md#regenerate-the-figures)
generates it from [one build on one machine](#machine-and-method). The figures do not cover a real network, so
[measure your own hardware](annulus-bench.md) before you rely on them.

*Depth* is the number of requests in flight per connection. *CPU* is the CPU time of all servers per operation."""

METHOD = """\
Unless a section states otherwise:

- Each node runs one shard. The load generator and Cassandra's driver share one core. Each server is pinned to one of
  the others, so three servers share a core if the machine has two.
- The load generator opens 50 connections over loopback. Annulus receives its native protocol.
- Keys have 16 bytes, and values 100 bytes.
- The systems are measured alternately, and each figure is the median of its rounds.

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
    add("--warmup-max", metavar="DURATION", help="time limit of each warm-up of Cassandra (default: 15m)")
    arguments = parser.parse_args(words)
    arguments.bin, arguments.dir = arguments.bin.absolute(), arguments.dir.absolute()
    arguments.warmup_max = arguments.warmup_max or ("1s" if arguments.trial else "15m")
    return arguments


def check_requirements(sections: Sequence[Section], programs: Path) -> None:
    required = {"./annulus", "./annulus-bench", "taskset", *(it for section in sections for it in section.requires)}
    paths = (str(programs / it) if "/" in it else it for it in sorted(required))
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


def results_directory(arguments: argparse.Namespace, setup: str) -> Path:
    """Another build, machine or size gets another directory, so `--resume` cannot mix them."""
    digest = hashlib.sha256(f"{setup} {platform.node()} {arguments.trial}".encode())
    for program in ("annulus", "annulus-bench"):
        digest.update((arguments.bin / program).read_bytes())
    return Path(arguments.dir, f"results-{digest.hexdigest()[:12]}")


def measure(section: Section, arguments: argparse.Namespace, results: Path) -> str:
    began, stolen = time.monotonic(), stolen_seconds()
    with tempfile.TemporaryDirectory(prefix="data-", dir=arguments.dir) as data:
        run = Runner(arguments.bin, Path(data), results, arguments.trial, arguments.warmup_max)
        paragraphs = list(section.measure(run))
    if (fraction := (stolen_seconds() - stolen) / (time.monotonic() - began)) > STOLEN_FRACTION_MAX:
        run.caveats.append(f"The hypervisor withheld {fraction:.1%} of the cores' time.")
    for warning in dict.fromkeys(run.warnings):
        print(f"warning: {warning}", file=sys.stderr)
    caveats = wrap(" ".join(dict.fromkeys(run.caveats)))
    return "\n\n".join([f"## {section.title}", shell_block(run.commands), *paragraphs, caveats]).strip()


def measure_all(sections: Sequence[Section], arguments: argparse.Namespace, results: Path) -> list[str]:
    """The text of each section. A failure does not stop the later sections."""
    files, failed = [], []
    for section in sections:
        rivals = hashlib.sha256(describe_rivals([section]).encode()).hexdigest()[:8]
        files.append(file := results / f"{section.name}-{rivals}.md")
        if arguments.resume and file.exists():
            continue
        print(f"== {section.name} ({time.strftime('%H:%M:%S')}, load {os.getloadavg()[0]:.1f})", file=sys.stderr)
        # The measurement overwrites the image of any earlier result.
        for earlier in results.glob(f"{section.name}-*.md"):
            earlier.unlink()
        try:
            file.write_text(measure(section, arguments, results), encoding="utf-8")
        except BenchmarkError as error:
            print(f"error: {section.name}: {error}", file=sys.stderr)
            failed.append(section.name)
    if failed:
        raise BenchmarkError(f"cannot measure {', '.join(failed)}; fix the errors above, and repeat with --resume")
    return [file.read_text(encoding="utf-8") for file in files]


def main(words: Sequence[str], programs: Path) -> None:
    arguments = parse_arguments(words, programs)
    sections = [it for it in SECTIONS if it.name in (arguments.only or [it.name]) and it.name not in arguments.skip]
    check_requirements(sections, arguments.bin)
    arguments.dir.mkdir(parents=True, exist_ok=True)
    setup, rivals = describe_setup(arguments), describe_rivals(sections)
    results = results_directory(arguments, setup)
    results.mkdir(exist_ok=True)
    parts = [INTRODUCTION, *measure_all(sections, arguments, results)]
    if results_directory(arguments, setup) != results:
        shutil.rmtree(results)
        raise BenchmarkError(f"the programs in {arguments.bin} changed during the run; repeat it")
    if arguments.trial:
        parts.insert(1, "**This is a trial with tiny inputs. Its figures mean nothing.**")
    text = "\n\n".join([*parts, "## Machine and method", wrap(f"{setup} {rivals}"), METHOD]) + "\n"
    page = results / "figures.md"
    page.write_text(text, encoding="utf-8")
    if not arguments.trial and not arguments.only:
        page = ROOT / "docs/benchmarking/figures.md"
        for name in (page.name, *re.findall(r"\]\((\w+\.svg)\)", text)):
            shutil.copyfile(results / name, page.with_name(name))
    print(f"wrote {page}")
