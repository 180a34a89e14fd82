"""Runs Redis clients on both Redis ports of three nodes, as a restricted user, through a rolling restart.

    run.py ANNULUS_PROGRAM COMMAND...

Each command starts a program with the further arguments PLAIN_PORT CLUSTER_PORT NAME:SECRET. It connects its clients
with their default options, and prints their names on one line. The names of cluster clients end in `-cluster`. The
program then answers each line `CLIENT ACTION` with `ok RESULT`, `error TEXT` (repeated), or `wrong TEXT` (fatal).

    use     writes and reads the keys `CLIENT:0` to `CLIENT:89`
    list    returns the keys that match `fixed:*`, separated by spaces
    nodes   returns the number of nodes in the slot map of a cluster client
"""

import os
import random
import shlex
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import redis

NATIVE, PEER, PLAIN, CLUSTER = range(4)
KEYS = sorted(f"fixed:{number}" for number in range(300))


class NotYet(Exception):
    """A failure that a restart may cause for a while."""


def eventually(what: str, attempt: Callable[[], object]) -> None:
    deadline = time.monotonic() + 180
    while True:
        try:
            if attempt():
                return
            reason = "the condition is false"
        except (NotYet, redis.RedisError) as error:
            reason = str(error)
        assert time.monotonic() < deadline, f"timed out until {what}: {reason}"
        time.sleep(0.3)


class Cluster:
    def __init__(self, program: str, cleanup: ExitStack) -> None:
        self.program, self.cleanup = program, cleanup
        self.directory = cleanup.enter_context(tempfile.TemporaryDirectory())
        # The ports of `redis_scripts.sh`, which never runs at the same time.
        self.base = random.randrange(14100, 14900)
        self.nodes: dict[int, subprocess.Popen[bytes]] = {}
        secret = os.urandom(20).hex()
        self.password = f"web:{secret}"
        with open(os.open(f"{self.directory}/secret", os.O_WRONLY | os.O_CREAT, 0o600), "w") as file:
            file.write(secret)
        for node in range(3):
            self.start(node)
        # An attempt can fail and still take effect.
        create = "ns create redis-0 --mode linearizable"
        eventually("the database exists", lambda: "redis-0" in self.cli("ns list") or self.cli(create))
        for key in KEYS:
            eventually("the keys are written", lambda key=key: self.send(0, "SET", key, "v"))
        eventually("the cluster is healthy", lambda: self.cli("status --wait"))
        self.cli("user add web --read redis-0 --write redis-0 --secret-file secret")
        for node in self.nodes:
            eventually("the user exists", lambda node=node: self.send(node, "ACL", "WHOAMI") == "web")
        self.settle()

    def port(self, node: int, kind: int) -> int:
        return self.base + 4 * node + kind

    def start(self, node: int) -> None:
        line = f"serve --data-dir node{node} --shards 2 --memory 512MiB --partition-bits 6 --spin 0s --admin-listen off"
        line += " --log-level error --join " + ",".join(f"127.0.0.1:{self.port(it, PEER)}" for it in range(3))
        for kind, name in enumerate(["", "peer-", "redis-", "redis-cluster-"]):
            line += f" --{name}listen 127.0.0.1:{self.port(node, kind)}"
        process = subprocess.Popen([self.program, *line.split()], cwd=self.directory, stdout=subprocess.DEVNULL)
        self.nodes[node] = self.cleanup.enter_context(process)
        self.cleanup.callback(process.kill)

    def stop(self, node: int) -> None:
        self.nodes[node].terminate()
        assert self.nodes.pop(node).wait(120) == 0

    def cli(self, line: str) -> str:
        words = [self.program, *line.split(), "--addr", f"127.0.0.1:{self.port(0, NATIVE)}"]
        environment = {"HOME": self.directory, "ANNULUS_TIMEOUT": "30s"}
        result = subprocess.run(words, cwd=self.directory, env=environment, capture_output=True, text=True)
        if result.returncode != 0:
            raise NotYet(result.stderr)
        return result.stdout

    def send(self, node: int, *words: str) -> object:
        """Uses the cluster port as a plain client."""
        with redis.Redis("127.0.0.1", self.port(node, CLUSTER), password=self.password, decode_responses=True) as db:
            return db.execute_command(*words)

    def settle(self) -> None:
        """Waits until the running nodes agree on the slot map, without reading the map."""

        def is_settled(node: int) -> bool:
            has_all = f"cluster_size:{len(self.nodes)}" in str(self.send(node, "CLUSTER", "INFO"))
            return has_all and isinstance(self.send(node, "DBSIZE"), int)

        eventually("the nodes agree", lambda: all(map(is_settled, self.nodes)))


class Program:
    def __init__(self, command: str, cluster: Cluster) -> None:
        words = [*shlex.split(command), str(cluster.port(0, PLAIN)), str(cluster.port(0, CLUSTER)), cluster.password]
        self.process = subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        cluster.cleanup.enter_context(self.process)
        cluster.cleanup.callback(self.process.kill)
        self.cluster, self.clients = cluster, self.process.stdout.readline().split()
        assert self.clients, f"`{command}` did not connect"

    def call(self, client: str, action: str) -> list[str]:
        print(client, action, file=self.process.stdin, flush=True)
        status, _, result = self.process.stdout.readline().partition(" ")
        if status == "error":
            raise NotYet(result)
        assert status == "ok", f"{client} {action}: {status} {result}"
        return result.split()

    def works(self, client: str) -> bool:
        self.call(client, "use")
        return not client.endswith("-cluster") or self.call(client, "nodes") == [str(len(self.cluster.nodes))]

    def lists_each_key_once(self, client: str) -> bool:
        keys = self.call(client, "list")
        assert set(keys) == set(KEYS), f"{client} listed {len(set(keys))} of {len(KEYS)} keys"
        return len(keys) == len(KEYS)

    def check(self) -> None:
        for client in self.clients:
            if 0 in self.cluster.nodes or client.endswith("-cluster"):
                self.check_client(client)

    def check_client(self, client: str) -> None:
        # No other command has had a chance to correct the client's map.
        if len(self.cluster.nodes) == 3:
            eventually(f"{client} lists with its old map", lambda: self.lists_each_key_once(client))
        eventually(f"{client} works with the current map", lambda: self.works(client))
        eventually(f"{client} lists", lambda: self.lists_each_key_once(client))
        # Listing has also cleared the cache, which must be full when the node returns.
        if client.startswith("spring"):
            eventually(f"{client} writes again", lambda: self.works(client))


def main() -> None:
    with ThreadPoolExecutor() as pool, ExitStack() as cleanup:
        cluster = Cluster(os.path.realpath(sys.argv[1]), cleanup)
        programs = [Program(command, cluster) for command in sys.argv[2:]]
        list(pool.map(Program.check, programs))
        for node in 2, 1, 0:
            for change in cluster.stop, cluster.start:
                change(node)
                cluster.settle()
                list(pool.map(Program.check, programs))
                print(f"ok after the {change.__name__} of node {node}", flush=True)
        print("ok through a rolling restart:", *(client for program in programs for client in program.clients))


if __name__ == "__main__":
    main()
