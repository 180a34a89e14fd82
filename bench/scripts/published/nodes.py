"""A cluster of Annulus in a form that `annulus-bench compare` cannot start, and the loads on it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from launcher import ENVIRONMENT, BenchmarkError, Node, free_base_port, report_of

from .runner import Runner

MODES = {"lww": "`lww`", "linearizable": "Linearizable"}


class Cluster:
    """Durable nodes that stop when the stack ends. Each mode has a namespace of its name, with three replicas."""

    def __init__(
        self,
        stack: ExitStack,
        run: Runner,
        directory: Path,
        options: str,
        environments: Sequence[Mapping[str, str]],
    ) -> None:
        """Starts one node for each of the additional environments."""
        self._bench = run.programs / "annulus-bench"
        self.nodes: list[Node] = []
        directory.mkdir()
        base = free_base_port()
        peers = [f"127.0.0.1:{base + index}" for index in range(len(environments))]
        for index, (peer, environment) in enumerate(zip(peers, environments, strict=True)):
            words = [*options.split(), "--spin", "0s", "--peer-listen", peer, "--join", ",".join(peers)]
            variables = {**ENVIRONMENT, **environment}
            self.nodes.append(Node(run.programs / "annulus", directory / f"node-{index}", words, (), variables))
            stack.push(self.nodes[-1])
        for node in self.nodes:
            node.wait_until_ready()
        self.nodes[0].run("status", "--wait")
        for mode in MODES:
            self.nodes[0].run("ns", "create", mode, "--mode", mode, "--n", 3, "--availability", "cp", "--timeout", "1m")
        self.nodes[0].run("status", "--wait")

    def load(self, mode: str, flags: str) -> Any:
        """The report of `annulus-bench run`, with the CPU time of all nodes."""
        report = report_of(
            self._bench,
            *("run", "--ns", mode, "--replica-aware", *flags.split()),
            *("--addr", ",".join(node.address for node in self.nodes)),
            *("--server-pid", ",".join(str(node.pid) for node in self.nodes)),
        )
        if report["errors"]:
            raise BenchmarkError(f"{report['errors']:,} requests of `annulus-bench run {flags}` failed")
        return report

    def preload(self, mode: str, flags: str) -> None:
        self.load(mode, f"{flags} --workload put --preload --ops 1 --depth 4")

    def flushes(self) -> int:
        return round(sum(node.metrics()["flushes_total"] for node in self.nodes))
