"""Runs Redis clients on both Redis ports of three nodes, as a restricted user, through a rolling restart.

    run.py ANNULUS_PROGRAM COMMAND...

Each command starts a program with the further arguments PLAIN_PORT CLUSTER_PORT NAME:SECRET. The program prints the
names of its clients on one line. The names of cluster clients end in `-cluster`, and the prefix `idle-` selects a
second instance. A client connects at its first action, with its default options. The program answers each line
`CLIENT ACTION` with `ok RESULT`, `error TEXT` (repeated), or `wrong TEXT` (fatal).

    use     writes and reads a few keys, and uses the library's cache, sessions or locks
    read    reads the keys `fixed:0` to `fixed:199`, which are enough to reveal an outdated map
    list    returns the keys that match `fixed:*`, separated by spaces
    nodes   returns the number of nodes in the slot map of a cluster client
"""

import os
import random
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import redis

NATIVE, PEER, PLAIN, CLUSTER = range(4)
KEYS = sorted(f"fixed:{number}" for number in range(200))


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
        self.stop_count = 0
        secret = os.urandom(20).hex()
        self.password = f"web:{secret}"
        with open(os.open(f"{self.directory}/secret", os.O_WRONLY | os.O_CREAT, 0o600), "w") as file:
            file.write(secret)
        for node in range(3):
            self.start(node)
        # An attempt can fail and still take effect.
        create = "ns create redis-0"
        eventually("the database exists", lambda: "redis-0" in self.cli("ns list") or self.cli(create))
        eventually("the cluster is healthy", lambda: self.cli("status --wait"))
        eventually("the keys are written", lambda: self.send(0, "MSET", *(it for key in KEYS for it in (key, "v"))))
        self.cli("user add web --read redis-0 --write redis-0 --secret-file secret")
        for node in self.nodes:
            eventually("the user exists", lambda node=node: self.send(node, "ACL", "WHOAMI") == "web")
        eventually("the nodes agree", self.is_settled)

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
        self.stop_count += 1

    def cli(self, line: str) -> str:
        words = [self.program, *line.split(), "--addr", f"127.0.0.1:{self.port(0, NATIVE)}"]
        environment = {"HOME": self.directory, "ANNULUS_TIMEOUT": "30s"}
        result = subprocess.run(words, cwd=self.directory, env=environment, capture_output=True, text=True)
        if result.returncode != 0:
            raise NotYet(result.stderr)
        return result.stdout

    def connect(self, node: int) -> redis.Redis:
        """Returns a plain client of the cluster port."""
        port, retry = self.port(node, CLUSTER), redis.retry.Retry(redis.backoff.NoBackoff(), 0)
        return redis.Redis(
            "127.0.0.1", port, password=self.password, decode_responses=True, socket_timeout=30, retry=retry
        )

    def send(self, node: int, *words: str) -> object:
        with self.connect(node) as db:
            return db.execute_command(*words)

    def is_settled(self) -> bool:
        """Whether the running nodes agree on the slot map. Reading the map would affect the listings."""
        has_all = all(f"cluster_size:{len(self.nodes)}" in str(self.send(it, "CLUSTER", "INFO")) for it in self.nodes)
        return has_all and all(map(self.is_confirmed, self.nodes))

    def is_confirmed(self, node: int) -> bool:
        """A node counts keys, or reports an outdated map, only after the others have confirmed its map."""
        try:
            return isinstance(self.send(node, "DBSIZE"), int)
        except redis.RedisError as error:
            return "cannot count keys" in str(error)

    def serves_plain_client(self, node: int) -> bool:
        """This client has the address and the library of a cluster client."""
        with self.connect(node) as db:
            try:
                return all(db.get(key) == "v" for key in KEYS)
            except redis.exceptions.MovedError as error:
                raise AssertionError("a plain client was redirected") from error


class Program:
    def __init__(self, command: str, cluster: Cluster) -> None:
        words = [*shlex.split(command), str(cluster.port(0, PLAIN)), str(cluster.port(0, CLUSTER)), cluster.password]
        self.process = subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        cluster.cleanup.enter_context(self.process)
        cluster.cleanup.callback(self.process.kill)
        self.cluster, self.clients = cluster, self.process.stdout.readline().split()
        assert self.clients, f"`{command}` did not start"
        self.cluster_clients = [client for client in self.clients if client.endswith("-cluster")]

    def call(self, client: str, action: str) -> list[str]:
        print(client, action, file=self.process.stdin, flush=True)
        status, _, result = self.process.stdout.readline().partition(" ")
        if status == "error":
            raise NotYet(result)
        assert status == "ok", f"{client} {action}: {status} {result}"
        return result.split()

    def works(self, client: str) -> bool:
        self.call(client, "use")
        if not client.endswith("-cluster") or self.call(client, "nodes") == [str(len(self.cluster.nodes))]:
            return True
        self.call(client, "read")
        return False

    def lists(self, client: str, *, may_repeat: bool) -> bool:
        """A missing key is fatal. Repeated keys are not, because a node lists all keys whenever another one is slow."""
        keys = self.call(client, "list")
        assert set(keys) == set(KEYS), f"{client} listed {len(set(keys))} of {len(KEYS)} keys"
        if len(keys) > len(KEYS) and not may_repeat:
            raise NotYet(f"{len(keys) - len(KEYS)} keys are repeated")
        return True

    def list_during_change(self) -> None:
        # Spring would clear its cache, and hide a failure to do so.
        for client in self.cluster_clients:
            if "spring" not in client:
                with suppress(NotYet):
                    self.lists(client, may_repeat=True)

    def check(self) -> None:
        for client in self.clients if 0 in self.cluster.nodes else self.cluster_clients:
            self.check_client(client)

    def check_idle(self) -> None:
        for client in self.cluster_clients:
            self.check_client(f"idle-{client}")

    def check_client(self, client: str) -> None:
        # Once each node has been down, no node is in all maps.
        may_repeat = self.cluster.stop_count == 3 and client.endswith("-cluster")
        # No command with a key has had a chance to correct the client's map.
        if len(self.cluster.nodes) == 3:
            eventually(f"{client} lists with its old map", lambda: self.lists(client, may_repeat=may_repeat))
        eventually(f"{client} works with the current map", lambda: self.works(client))
        eventually(f"{client} lists", lambda: self.lists(client, may_repeat=may_repeat))
        # Listing has also cleared the cache, which must be full when the node returns.
        if "spring" in client:
            eventually(f"{client} writes again", lambda: self.works(client))


def main() -> None:
    # After a timeout, the nodes' data is deleted too.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with ThreadPoolExecutor() as pool, ExitStack() as cleanup:
        cluster = Cluster(os.path.realpath(sys.argv[1]), cleanup)
        programs = [Program(command, cluster) for command in sys.argv[2:]]

        def in_all_programs(step: Callable[[Program], None]) -> None:
            list(pool.map(step, programs))

        def is_settled_after_listing() -> bool:
            in_all_programs(Program.list_during_change)
            return cluster.is_settled()

        in_all_programs(Program.check)
        # The idle ioredis loses its last connection in the third outage, and then needs node 0 for a new map.
        for node in 2, 0, 1:
            for change in cluster.stop, cluster.start:
                change(node)
                eventually("the nodes agree", is_settled_after_listing)
                in_all_programs(Program.check)
                # The idle clients read their maps during the first outage, and then send nothing until the end.
                if 2 not in cluster.nodes:
                    in_all_programs(Program.check_idle)
                print(f"ok after the {change.__name__} of node {node}", flush=True)
            eventually("a plain client reads", lambda node=node: cluster.serves_plain_client((node + 1) % 3))
        in_all_programs(Program.check_idle)
        print("ok through a rolling restart:", *(client for program in programs for client in program.clients))


if __name__ == "__main__":
    main()
