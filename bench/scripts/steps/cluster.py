"""Durable nodes with one shard each, and the load on them."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path

from launcher import Node

KEYS = 300_000
# Keys with large values are in a namespace of their own.
LARGE_KEYS = 2_000


class Cluster:
    """Starts three nodes. All nodes stop when the stack ends."""

    def __init__(self, stack: ExitStack, programs: Path, directory: Path, base_port: int, scale: int) -> None:
        self.programs, self.directory, self.scale = programs, directory, scale
        self.nodes: list[Node] = []
        self._stack, self._base_port = stack, base_port
        for _ in range(3):
            self.add_node()
        self.wait_for_moves()

    def add_node(self) -> None:
        port = self._base_port + 3 * len(self.nodes)
        options = ["--shards", "1", "--spin", "0s", "--durability", "sync", "--memory", f"{512 * self.scale}MiB"]
        options += ["--memtable-size", f"{16 * self.scale}MiB", "--table-size", f"{32 * self.scale}MiB"]
        options += ["--segment-size", "16MiB"]
        for offset, listener in enumerate(("--listen", "--peer-listen", "--admin-listen")):
            options += [listener, f"127.0.0.1:{port + offset}"]
        if self.nodes:
            options += ["--join", self.nodes[0].address]
        node = Node(self.programs / "annulus", self.directory / f"node-{len(self.nodes) + 1}", options)
        self.nodes.append(self._stack.enter_context(node))

    def run(self, *words: object) -> str:
        return self.nodes[0].run(*words)

    def wait_for_moves(self) -> None:
        self.run("status", "--wait")

    def load(self, *words: object, keys: int = KEYS) -> list[object]:
        """The command line of a load on all nodes."""
        addresses = ",".join(node.address for node in self.nodes)
        command = [self.programs / "annulus-bench", "run", "--json", "--addr", addresses, "--replica-aware"]
        return [*command, "--keys", keys * self.scale, *words]
