"""Resource usage of processes, from /proc. Counters are exact; peaks are sampled, so they can be too low."""

from __future__ import annotations

import os
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

SAMPLE_SECONDS = 0.05


@dataclass
class Usage:
    """What one process, or several, used during an operation. Counters are sums; peaks are those of one process."""

    read_bytes: int = 0
    written_bytes: int = 0
    cpu_seconds: float = 0.0
    memory_bytes: int = 0
    descriptors: int = 0
    sockets: int = 0
    threads: int = 0

    def add(self, other: Usage) -> None:
        self.read_bytes += other.read_bytes
        self.written_bytes += other.written_bytes
        self.cpu_seconds += other.cpu_seconds
        self.memory_bytes = max(self.memory_bytes, other.memory_bytes)
        self.descriptors = max(self.descriptors, other.descriptors)
        self.sockets = max(self.sockets, other.sockets)
        self.threads = max(self.threads, other.threads)


def fields(pid: int, name: str) -> dict[str, int]:
    """The numbers of a /proc file with lines such as `VmRSS: 12 kB`."""
    rows = (line.split() for line in Path(f"/proc/{pid}/{name}").read_text().splitlines())
    return {row[0].rstrip(":"): int(row[1]) for row in rows if len(row) > 1 and row[1].isdigit()}


def counters(pid: int, is_tool: bool) -> Usage:
    """The totals of a process. Nodes use direct I/O; the reads of a tool count even if the page cache serves them."""
    io = fields(pid, "io")
    stat = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    read_bytes = max(io["read_bytes"], io["rchar"]) if is_tool else io["read_bytes"]
    return Usage(read_bytes, io["write_bytes"], (int(stat[11]) + int(stat[12])) / os.sysconf("SC_CLK_TCK"))


def gauges(pid: int) -> Usage:
    """What a process holds now; nothing if it has exited."""
    usage = Usage()
    with suppress(OSError):
        status = fields(pid, "status")
        usage.memory_bytes, usage.threads = status.get("VmRSS", 0) << 10, status["Threads"]
        names = os.listdir(f"/proc/{pid}/fd")
        usage.descriptors = len(names)
        for name in names:
            with suppress(OSError):
                usage.sockets += os.readlink(f"/proc/{pid}/fd/{name}").startswith("socket:")
    return usage


class Meter:
    """Measures nodes and tools from its creation until `stop`."""

    def __init__(self) -> None:
        self.nodes, self.tools = Usage(), Usage()
        self.read_bytes_by_pid: dict[int, int] = {}
        self.seconds = 0.0
        self._began = time.monotonic()
        self._watched: dict[int, tuple[bool, Usage]] = {}
        self._lock = threading.Lock()
        self._stopped = threading.Event()
        threading.Thread(target=self._sample, daemon=True).start()

    def watch(self, pid: int, *, is_tool: bool, is_new: bool) -> None:
        with self._lock:
            self._watched[pid] = (is_tool, Usage() if is_new else counters(pid, is_tool))

    def release(self, pid: int) -> None:
        """Adds the usage of a process. Call it before the process is reaped."""
        with self._lock:
            is_tool, before = self._watched.pop(pid)
            usage, after = gauges(pid), counters(pid, is_tool)
            usage.read_bytes = after.read_bytes - before.read_bytes
            self.read_bytes_by_pid[pid] = usage.read_bytes
            usage.written_bytes = after.written_bytes - before.written_bytes
            usage.cpu_seconds = after.cpu_seconds - before.cpu_seconds
            (self.tools if is_tool else self.nodes).add(usage)

    def stop(self) -> None:
        self.seconds = time.monotonic() - self._began
        self._stopped.set()
        for pid in list(self._watched):
            with suppress(OSError):
                self.release(pid)

    def _sample(self) -> None:
        # Less often during a long operation, to leave it the CPU.
        while not self._stopped.wait(min(10 * SAMPLE_SECONDS, SAMPLE_SECONDS + (time.monotonic() - self._began) / 100)):
            with self._lock:
                for pid, (is_tool, _) in self._watched.items():
                    (self.tools if is_tool else self.nodes).add(gauges(pid))
