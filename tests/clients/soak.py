#!/usr/bin/env python3
"""Drivers work on three nodes with two drives each, under scheduled backups and repeated faults.

usage: soak.py SECONDS PROGRAM DRIVER...

Each DRIVER is the command line of a test program of the conformance kit. The run lasts for SECONDS, or until each fault
has occurred once. Memory, threads and descriptors must then be flat, and the archive must have no gap and restore
exactly what the drivers had written. Only the last node is ever restarted, because a restart hides a leak.

No check depends on speed.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import shutil
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from datetime import datetime, timezone
from pathlib import Path
from typing import Any, Callable

from lock_contest import PATIENCE, Contender, Contest, kill, paused

CONNECTIONS_MAX = 100
KEYS_PER_DRIVER = 101
NAMESPACES = ("sloppy", "default")
RESTARTED = "node 3"
RESTORES_MAX = 6
ROUND_PAUSE_SECONDS = 0.1
# The growth from the middle third of the run to the last one that counts as noise: an amount plus a fraction.
NOISE = {"KiB": (4096, 0.05), "threads": (3, 0.0), "sockets": (2, 0.0), "files": (3, 0.0)}
FAILURES = ("not-started", "perhaps", "condition-false")

Contents = dict[str, dict[str, str]]


def usage_of(pid: int) -> dict[str, float]:
    status = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    targets = []
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            targets.append(os.readlink(descriptor))
    threads = 0
    for task in Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            # The kernel starts and ends the workers of a ring, depending on the disk's latency.
            threads += not (task / "comm").read_text().startswith("iou-wrk")
    sockets = sum(it.startswith("socket:") for it in targets)
    # Each live table is open, and their number rises until a compaction. A duplicate or a deleted one counts.
    tables = {it for it in targets if "/table/" in it and "/snapshots/" not in it and not it.endswith("(deleted)")}
    return {"KiB": int(status["RssAnon"].split()[0]), "threads": threads, "sockets": sockets,
            "files": len(targets) - sockets - len(tables)}


class Cluster(Contest):
    """The nodes and their faults. Each node reaches the target through a link of its own."""

    def __init__(self, program: str, home: str) -> None:
        super().__init__(program, home)
        self.errors: list[BaseException] = []
        self.pauses = itertools.cycle(range(3))
        self.second_drives = [f"{home}/{node}b" for node in range(3)]
        self.target = f"{home}/target"
        os.mkdir(self.target)
        for node in range(3):
            self.mount(node, self.target)

    def node_options(self, node: int) -> list[str]:
        return ["--data-dir", f"{self.home}/{node}a,{self.second_drives[node]}", "--shards", "2", "--memory", "384MiB",
                "--memtable-size", "4MiB", "--cache-size", "4MiB", "--disk-reserve", "4MiB", "--admin-listen", "off",
                "--connections-max", str(CONNECTIONS_MAX), "--redis-listen", f"{self.hosts[node]}:9303",
                "--backup", f"{self.home}/mount-{node}", "--backup-every", "60s", "--backup-archive", "true"]

    def mount(self, node: int, path: str) -> None:
        os.symlink(path, f"{self.home}/link")
        os.replace(f"{self.home}/link", f"{self.home}/mount-{node}")

    def cli(self, *words: str, check: bool = True) -> str:
        """The output of a command; empty if it has failed."""
        with open(f"{self.home}/commands.log", "a") as log:
            done = subprocess.run(
                [self.program, *words], stdout=subprocess.PIPE, stderr=log, text=True, timeout=PATIENCE, check=check,
                env={"HOME": self.home, "ANNULUS_ADDR": self.addresses[1], "ANNULUS_TIMEOUT": "60s"})
        return "" if done.returncode else done.stdout

    def wait_for(self, what: str, find: Callable[[], Any]) -> Any:
        """Counts attempts instead of time, so a stall of the machine does not end the wait."""
        for _ in range(2 * PATIENCE):
            if self.errors:
                raise self.errors[0]
            if found := find():
                return found
            time.sleep(1)
        raise TimeoutError(f"timed out waiting for {what}")

    def await_steps(self, count: int) -> None:
        def step() -> Any:
            status = self.cli("status", "--json", check=False)
            return status and json.loads(status)["nodes"][1].get("archived")

        seen: list[Any] = []
        for _ in range(count + 1):
            seen.append(self.wait_for("a step of the archive", lambda: (it := step()) not in seen and it))

    def await_health(self) -> None:
        def is_healthy() -> bool:
            status = self.cli("status", "--json", "--check", check=False)
            return bool(status and "awaits_archive" not in status)

        self.wait_for("a healthy cluster", is_healthy)
        self.wait_for("working backups", lambda: self.cli("status", "--check", "backups", check=False))

    def backups(self) -> Any:
        return json.loads(self.cli("backup", "list", self.target, "--json"))["backups"]

    def stop_node(self, node: int) -> None:
        self.nodes[node].terminate()
        assert self.nodes[node].wait(PATIENCE) == 0, f"node {node} did not stop cleanly"

    def pause_node(self) -> None:
        with paused(self.nodes[next(self.pauses)]):
            time.sleep(7)
        self.await_steps(1)

    def kill_node(self) -> None:
        kill(self.nodes[2])
        time.sleep(5)
        self.start_node(2)

    def move_shard(self) -> None:
        self.stop_node(2)
        old, self.second_drives[2] = self.second_drives[2], tempfile.mkdtemp(prefix="2", dir=self.home)
        shutil.move(next(Path(self.home).glob("2*/shard-001")), self.second_drives[2])
        shutil.rmtree(old, ignore_errors=True)
        self.start_node(2)

    def replace_drive(self) -> None:
        kill(self.nodes[2])
        shutil.rmtree(self.second_drives[2])
        os.mkdir(self.second_drives[2])
        # Only a new volume is accepted without the flag.
        self.start_node(2, "--accept-loss")

    def fail_drive(self) -> None:
        """The node rebuilds the shard on its first drive, and then gets a new second one."""
        space = shutil.disk_usage(self.home)
        if space.free < space.total / 5:
            print("*** SKIPPED: a rebuild needs a fifth of the file system to be free; set TMPDIR", flush=True)
            return
        self.cli("config", "set", "replace-after", "3s", "--addr", self.addresses[2])
        os.rename(self.second_drives[2], f"{self.home}/failed")
        self.wait_for("the rebuild", lambda: "no longer uses its drive" in self.cli("status", check=False))
        self.await_health()
        shutil.rmtree(f"{self.home}/failed")
        self.move_shard()

    def lose_target(self) -> None:
        self.mount(0, os.devnull)
        self.await_steps(2)
        self.mount(0, self.target)

    def leak_connections(self) -> None:
        with contextlib.ExitStack() as leaked:
            for host in self.hosts * CONNECTIONS_MAX:
                leaked.enter_context(socket.create_connection((host, 9303), PATIENCE))
            self.await_steps(2)


class Worker:
    """One driver with keys of its own. It repeats each write until it succeeds, so their values are known."""

    def __init__(self, cluster: Cluster, number: int, command: str) -> None:
        self.cluster, self.driver = cluster, Contender(cluster, number, command)
        self.contents: Contents = {name: {} for name in NAMESPACES}
        self.busy = threading.Lock()
        self.rounds = self.failures = 0

    def attempt(self, line: str) -> str:
        """The reply; empty after a failure that a fault can cause."""
        reply = self.driver.call(line)
        if any(word in FAILURES for word in reply.split()):
            self.failures += 1
            return ""
        assert reply.split(" ")[0] in ("ok", "value", "absent"), f"{self.driver.command}: {line}: {reply!r}"
        return reply

    def work(self) -> None:
        number, count = self.driver.number, self.rounds
        name, key = NAMESPACES[count % 2], f"{number}-{count % KEYS_PER_DRIVER}"
        values = self.contents[name]
        found = self.attempt(f"get {key} ns={name}")
        expected = f"value {values[key]}" if key in values else "absent"
        assert name == "sloppy" or found in ("", expected), f"{key} is {found!r} instead of {expected!r}"
        if count % 7 == 6:
            values.pop(key, None)
        else:
            values[key] = f"{count}-" * (1 + count % 50)
        line = f"put {key} {values[key]} ns={name}" if key in values else f"delete {key} ns={name}"
        self.cluster.wait_for(line, lambda: self.attempt(line))
        others = [f"get-many {key},0-0,1-1 ns={name}", f"load 4 8 8 ns={name}", "add counter 1 ns=locks",
                  f"watch {key} 1", f"lock {number} ns=locks ttl=5000 wait=100", "scan ns=locks"]
        other = others[count % len(others)]
        if self.attempt(other) and other.startswith("lock"):
            self.attempt(f"unlock {number} ns=locks")
        self.rounds += 1


class Soak:
    def __init__(self, cluster: Cluster, commands: list[str]) -> None:
        self.cluster = cluster
        self.workers = [Worker(cluster, number, command) for number, command in enumerate(commands)]
        self.samples: dict[str, list[dict[str, float]]] = {}
        self.checkpoints: list[tuple[str, Contents]] = []
        self.may_work = threading.Event()

    def repeat(self, action: Callable[..., None], *arguments: object) -> None:
        def run() -> None:
            try:
                while True:
                    action(*arguments)
            except BaseException as error:
                self.cluster.errors.append(error)

        threading.Thread(target=run, daemon=True).start()

    def work(self, worker: Worker) -> None:
        with worker.busy:
            if self.may_work.is_set():
                worker.work()
        time.sleep(ROUND_PAUSE_SECONDS)

    def sample(self) -> None:
        processes = {f"node {node + 1}": it for node, it in self.cluster.nodes.items()}
        processes.update({Path(it.driver.command).name: it.driver.process for it in self.workers})
        for name, process in processes.items():
            # A fault may have ended it.
            with contextlib.suppress(OSError, KeyError):
                self.samples.setdefault(name, []).append(usage_of(process.pid))
        time.sleep(1)

    def hold_workers(self) -> Contents:
        self.may_work.clear()
        self.cluster.wait_for("the drivers' replies", lambda: not any(it.busy.locked() for it in self.workers))
        return {name: dict(pair for it in self.workers for pair in it.contents[name].items()) for name in NAMESPACES}

    def resume_workers(self) -> None:
        before = [(it, it.rounds) for it in self.workers]
        self.may_work.set()
        self.cluster.wait_for("a write of each driver", lambda: all(it.rounds > rounds for it, rounds in before))

    def add_checkpoint(self) -> None:
        contents = self.hold_workers()
        # A restore is exact up to the allowed clock skew of 500 ms.
        time.sleep(0.7)
        self.checkpoints.append((datetime.now(timezone.utc).strftime("%Y-%m-%dT%H:%M:%S.%fZ"), contents))
        time.sleep(0.7)
        self.resume_workers()

    def run(self, seconds: float) -> None:
        cluster, began = self.cluster, time.monotonic()
        self.repeat(self.sample)
        for worker in self.workers:
            self.repeat(self.work, worker)
        self.resume_workers()
        faults = [cluster.kill_node, cluster.lose_target, cluster.move_shard, cluster.pause_node,
                  cluster.leak_connections, cluster.replace_drive, cluster.fail_drive]
        for count, fault in enumerate(itertools.cycle(faults)):
            if count >= len(faults) and time.monotonic() - began > seconds:
                break
            print(f"{time.monotonic() - began:5.0f} s {fault.__name__}", flush=True)
            fault()
            cluster.await_health()
            self.add_checkpoint()
        self.checkpoints.append(("latest", self.hold_workers()))
        print(f"writes and failed calls: {[(it.rounds, it.failures) for it in self.workers]}")

    def growth(self) -> list[str]:
        found = []
        for name, samples in self.samples.items():
            third = len(samples) // 3
            for unit, (amount, fraction) in NOISE.items():
                values = [it[unit] for it in samples]
                # Backups and faults cause peaks, whereas a leak also raises the lowest fifth of the samples.
                middle, last = (statistics.quantiles(it, n=5)[0] for it in (values[third:-third], values[-third:]))
                if unit == "threads" and name != RESTARTED:
                    # The threads of a backup linger for much of the time between two.
                    middle, last = min(values[third:-third]), min(values[-third:])
                print(line := f"{name}: from {middle:.0f} to {last:.0f} {unit}")
                if last > middle * (1 + fraction) + amount:
                    found.append(line)
        return found

    def check_restores(self) -> None:
        stride = -(-len(self.checkpoints) // RESTORES_MAX)
        for number, (at, contents) in enumerate(self.checkpoints[::-stride]):
            renames = [f"--ns={it}={it}{number}" for it in contents]
            self.cluster.cli("restore", self.cluster.target, "--at", at, *renames)
            for name, values in contents.items():
                rows = map(json.loads, self.cluster.cli("export", "--ns", f"{name}{number}").splitlines())
                wrong = {(it["key"], it["value"]) for it in rows} ^ values.items()
                assert not wrong, f"{name} differs at {at}: {sorted(wrong)[:6]}"
            print(f"ok restore of {sum(map(len, contents.values()))} keys at {at}")


def soak(cluster: Cluster, seconds: float, commands: list[str]) -> None:
    cluster.start_cluster()
    cluster.run("ns create sloppy --mode lww --availability ap")
    # Joins leave gaps, so the archive must be unbroken only from a backup after them.
    cluster.await_health()
    first = json.loads(cluster.wait_for("a backup", lambda: cluster.cli("backup", cluster.target, check=False)))["name"]
    run = Soak(cluster, commands)
    run.run(seconds)
    growth, ended_ms = run.growth(), time.time() * 1000
    cluster.await_steps(2)
    backups = [it for it in cluster.backups() if it["name"] >= first]
    assert len(backups) > 1, "no backup was scheduled"
    assert (backups[0]["archive_until_unix_ms"] or 0) > ended_ms, f"the archive has a gap: {backups}"
    run.check_restores()
    assert not growth, f"not flat: {growth}"
    print(f"ok soak with {len(run.checkpoints) - 1} faults and {len(backups)} backups")


def main() -> None:
    if len(sys.argv) < 4 or not sys.argv[1].isdigit():
        sys.exit(__doc__)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    # A JVM otherwise grows for as long as it has untouched heap. With a fixed heap, a leak ends the program.
    os.environ["JAVA_TOOL_OPTIONS"] = (
        "-Xms24m -Xmx24m -XX:+AlwaysPreTouch -XX:+ExitOnOutOfMemoryError -XX:TieredStopAtLevel=1")
    cluster = Cluster(os.path.abspath(sys.argv[2]), tempfile.mkdtemp(prefix="annulus-soak-"))
    try:
        soak(cluster, int(sys.argv[1]), sys.argv[3:])
    except BaseException:
        print(f"the logs and the data are kept in {cluster.home}", file=sys.stderr)
        raise
    finally:
        cluster.end()
    shutil.rmtree(cluster.home)


if __name__ == "__main__":
    main()
