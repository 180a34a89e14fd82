#!/usr/bin/env python3
"""Drivers compete for one lock on three nodes, while holders and nodes are paused and killed.

usage: lock_contest.py PROGRAM DRIVER...

Each DRIVER is the command line of a test program of the conformance kit. Every driver meets every fault while it holds
the lock. A new token must exceed all that were granted before its request, and no driver may report that it holds the
lock once a greater token has been granted. Neither check depends on speed.
"""

from __future__ import annotations

import contextlib
import os
import queue
import shlex
import signal
import subprocess
import sys
import tempfile
import threading
import time
from typing import Callable, Iterator

PATIENCE = 180
KEY = "leader ns=locks"


def wait_for(what: str, holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE
    while not holds():
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.02)


@contextlib.contextmanager
def paused(process: subprocess.Popen[str]) -> Iterator[None]:
    os.killpg(process.pid, signal.SIGSTOP)
    yield
    os.killpg(process.pid, signal.SIGCONT)


def kill(process: subprocess.Popen[str]) -> None:
    if process.poll() is None:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()


class Contest:
    """The processes, and the tokens that were granted."""

    def __init__(self, program: str, home: str) -> None:
        self.program, self.home = program, home
        self.mutex, self.fault = threading.Lock(), threading.Lock()
        self.processes: list[subprocess.Popen[str]] = []
        self.nodes: dict[int, subprocess.Popen[str]] = {}
        # Each run has its own loopback addresses, so no other test can take the port of a killed node.
        self.hosts = [f"127.{1 + os.getpid() // 250 % 250}.{os.getpid() % 250}.{node}" for node in (1, 2, 3)]
        self.addresses = [f"{host}:9301" for host in self.hosts]
        self.tokens = [0]

    def spawn(self, command: list[str], log: str, **variables: str) -> subprocess.Popen[str]:
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("ANNULUS_")}
        with self.mutex, open(f"{self.home}/{log}.log", "a") as stderr:
            self.processes.append(subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=stderr, text=True,
                env={**inherited, **variables}, start_new_session=True))
            return self.processes[-1]

    def node_options(self, node: int) -> list[str]:
        return ["--data-dir", f"{self.home}/{node}", "--shards", "1", "--memory", "256MiB", "--admin-listen", "off"]

    def start_node(self, node: int, *flags: str) -> None:
        process = self.nodes[node] = self.spawn(
            [self.program, "serve", *self.node_options(node), *flags,
             "--spin", "0s", "--segment-size", "4MiB", "--partition-bits", "8", "--listen", self.addresses[node],
             "--peer-listen", f"{self.hosts[node]}:9302",
             *(["--join", self.addresses[0]] if node else [])], f"node-{node}")
        assert process.stdout and "ready" in process.stdout.readline(), f"node {node} did not start"

    def start_cluster(self) -> None:
        for node in range(3):
            self.start_node(node)
        self.run("status --wait")
        self.run("ns create locks")

    def run(self, command: str) -> None:
        words = [self.program, *command.split(), "--addr", self.addresses[0]]
        wait_for(command, lambda: self.spawn(words, "commands").wait(PATIENCE) == 0)

    def end(self) -> None:
        # The mutex is never released, so that no thread starts another process.
        self.mutex.acquire()
        for process in self.processes:
            kill(process)


class Contender:
    def __init__(self, contest: Contest, number: int, command: str) -> None:
        self.contest, self.number, self.command = contest, number, command
        self.token = self.grants = 0
        self.faults = [self.pause_holder, self.pause_node, self.kill_holder, self.kill_node, self.pause_majority]
        self.process = self.start()

    def start(self) -> subprocess.Popen[str]:
        return self.contest.spawn(
            shlex.split(self.command), f"driver-{self.number}",
            ANNULUS_ADDRESS=",".join(self.contest.addresses), ANNULUS_TIMEOUT_MS="5000")

    def call(self, line: str) -> str:
        print(line, file=self.process.stdin, flush=True)
        assert self.process.stdout
        return self.process.stdout.readline().strip()

    def acquire(self) -> bool:
        highest = max(self.contest.tokens)
        reply = self.call(f"lock {KEY} ttl=2000 wait=5000")
        if reply in ("condition-false", "not-started", "perhaps"):
            return False
        assert reply.startswith("ok "), f"lock: {reply!r}"
        self.token = int(reply.split()[1])
        with self.contest.mutex:
            assert self.token > highest and self.token not in self.contest.tokens, f"{self.token} follows {highest}"
            self.contest.tokens.append(self.token)
        self.grants += 1
        return True

    def is_held(self) -> bool:
        was_replaced = self.is_replaced()
        is_held = {"ok yes": True, "ok no": False}[self.call(f"held {KEY}")]
        assert not (is_held and was_replaced), f"{self.token} is still held after a greater token was granted"
        return is_held

    def is_replaced(self) -> bool:
        return max(self.contest.tokens) > self.token

    def hold(self, seconds: float) -> None:
        end = time.monotonic() + seconds
        wait_for("the end of the work", lambda: not self.is_held() or time.monotonic() > end)

    def pause_holder(self) -> None:
        with paused(self.process):
            wait_for("the successor of a paused holder", self.is_replaced)

    def kill_holder(self) -> None:
        kill(self.process)
        wait_for("the successor of a killed holder", self.is_replaced)
        self.process = self.start()
        wait_for("the lock", self.acquire)

    def pause_node(self) -> None:
        with paused(self.contest.nodes[self.number % 3]):
            self.hold_and_hand_over()

    def kill_node(self) -> None:
        kill(self.contest.nodes[self.number % 3])
        self.hold_and_hand_over()
        self.contest.start_node(self.number % 3)

    def hold_and_hand_over(self) -> None:
        self.hold(2.2)
        self.release()
        wait_for("a successor while a node is down", self.is_replaced)
        wait_for("the lock while a node is down", self.acquire)

    def pause_majority(self) -> None:
        with paused(self.contest.nodes[self.number % 3]), paused(self.contest.nodes[(self.number + 1) % 3]):
            wait_for("the loss of the lock", lambda: not self.is_held())

    def release(self) -> None:
        reply = self.call(f"unlock {KEY}")
        assert reply in ("ok", "not-started", "perhaps"), f"unlock: {reply!r}"

    def run(self, events: queue.Queue[str | BaseException]) -> None:
        """Competes until the program ends, and reports each fault that it has passed."""
        try:
            while True:
                wait_for("the lock", self.acquire)
                if self.faults and self.contest.fault.acquire(blocking=False):
                    fault = self.faults.pop(0)
                    fault()
                    self.is_held()
                    self.contest.fault.release()
                    events.put(fault.__name__)
                self.hold(0.05)
                self.release()
                # Waiters are not served in order, so the fastest driver could otherwise always win.
                time.sleep(0.3)
        except BaseException as error:
            failure = RuntimeError(f"{self.command} failed")
            failure.__cause__ = error
            events.put(failure)


def compete(contest: Contest, commands: list[str]) -> None:
    contest.start_cluster()
    contenders = [Contender(contest, number, command) for number, command in enumerate(commands)]
    wait_for("the namespace", lambda: all(it.call(f"get {KEY}") == "absent" for it in contenders))
    count = sum(len(it.faults) for it in contenders)
    events: queue.Queue[str | BaseException] = queue.Queue()
    for contender in contenders:
        threading.Thread(target=contender.run, args=(events,), daemon=True).start()
    for _ in range(count):
        event = events.get(timeout=2 * PATIENCE)
        if isinstance(event, BaseException):
            raise event
    print(f"ok one lock under {count} faults; grants per driver: {[it.grants for it in contenders]}")


def main() -> None:
    if len(sys.argv) < 4:
        sys.exit(__doc__)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    with tempfile.TemporaryDirectory() as home:
        contest = Contest(sys.argv[1], home)
        try:
            compete(contest, sys.argv[2:])
        except Exception:
            subprocess.run("tail *.log >&2", shell=True, cwd=home, check=False)
            raise
        finally:
            contest.end()


if __name__ == "__main__":
    main()
