"""Counts the DNS queries of a cluster while one node is down.

The cluster and its name server run in a network namespace that has only loopback.
"""

from __future__ import annotations

import fcntl
import json
import os
import re
import shutil
import socket
import struct
import subprocess
import sys
import threading
import time
from pathlib import Path

import launcher
from nodes import Lab
from operations import Size

UNSHARE = ["unshare", "--user", "--map-root-user", "--net", "--mount"]
NODES = 3
# A node resolves a name at most once per second, so a busy machine only lowers the counts.
OUTAGE_SECONDS = 12
# What is counted per node and name, and the limit. One lookup per second would give 12.
LIMITS = {
    # A link that failed while the cluster formed may still cause one.
    "lookups of a node that is up": 3,
    # The back-off allows nine.
    "lookups of a node that is down": 10,
}
# From linux/sockios.h, linux/if.h and RFC 1035.
SIOCSIFFLAGS, IFF_UP = 0x8914, 1
HEADER_BYTES, TYPE_A, CLASS_IN, FLAGS_ANSWER, POINTER_TO_QUESTION = 12, 1, 1, 0x8580, 0xC00C


def counts(lab: Lab) -> list[tuple[str, float, float]]:
    """What was counted, the count and its limit. Empty if this host allows no namespaces."""
    if not shutil.which(UNSHARE[0]) or subprocess.run([*UNSHARE, "true"], capture_output=True).returncode != 0:
        print("*** SKIPPED DNS lookups: cannot create a network namespace", flush=True)
        return []
    program = "import launcher, lookups; launcher.run_main(lookups.count_in_namespace)"
    command = [*UNSHARE, sys.executable, "-c", program, lab.programs, lab.directory]
    environment = {**launcher.ENVIRONMENT, "PYTHONPATH": os.pathsep.join(sys.path)}
    with launcher.running(command, environment, stdout=subprocess.PIPE) as process:
        output, _ = process.communicate()
    if process.returncode != 0:
        raise launcher.BenchmarkError("cannot count the DNS lookups")
    return [(what, count, limit) for (what, limit), count in zip(LIMITS.items(), json.loads(output))]


class NameServer:
    """Resolves `node-N.test` to 127.0.0.N, and records the time and N of each query for an IPv4 address."""

    def __init__(self) -> None:
        self.queries: list[tuple[float, int]] = []
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._socket.bind(("127.0.0.1", 53))
        threading.Thread(target=self._serve, daemon=True).start()

    def _serve(self) -> None:
        while True:
            query, client = self._socket.recvfrom(512)
            name = query[HEADER_BYTES : query.index(0, HEADER_BYTES) + 1]
            question = query[HEADER_BYTES : HEADER_BYTES + len(name) + 4]
            node, record = re.fullmatch(rb"\x06node-(\d)\x04test\x00", name), b""
            if node and question.endswith(struct.pack(">HH", TYPE_A, CLASS_IN)):
                self.queries.append((time.monotonic(), int(node[1])))
                record = struct.pack(">HHHIH", POINTER_TO_QUESTION, TYPE_A, CLASS_IN, 0, 4)
                record += bytes([127, 0, 0, int(node[1])])
            header = query[:2] + struct.pack(">5H", FLAGS_ANSWER, 1, bool(record), 0, 0)
            self._socket.sendto(header + question + record, client)


def prepare_namespace(directory: Path) -> None:
    """Enables loopback, and sends all lookups to a name server there."""
    with socket.socket() as control:
        fcntl.ioctl(control, SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", IFF_UP))
    files = {"resolv.conf": "nameserver 127.0.0.1\noptions timeout:30\n", "nsswitch.conf": "hosts: dns\n"}
    for name, text in files.items():
        (directory / name).write_text(text)
        launcher.output_of("mount", "--bind", directory / name, f"/etc/{name}")
    # The C library would prefer the cache of the host.
    if Path("/var/run/nscd").is_dir():
        launcher.output_of("mount", "-t", "tmpfs", "tmpfs", "/var/run/nscd")


def count_in_namespace() -> None:
    """Prints the counts. It mounts over files in /etc, so it must run only under `UNSHARE`."""
    programs, directory = Path(sys.argv[1]), Path(sys.argv[2]) / "lookups"
    directory.mkdir()
    prepare_namespace(directory)
    server = NameServer()
    with Lab(programs, directory) as lab:
        for number in range(1, NODES + 1):
            options = [*Size(keys=0).options(), "--advertise", f"node-{number}.test"]
            options += ["--listen", f"127.0.0.{number}:7301", "--peer-listen", f"127.0.0.{number}:7302"]
            lab.start([*options, "--join", lab.nodes[0].address] if lab.nodes else options)
        lab.annulus(lab.nodes[0], "status", "--wait")
        began = time.monotonic()
        lab.kill(lab.nodes[-1])
        time.sleep(OUTAGE_SECONDS)
        # Without any lookup, the nodes could not find a new address.
        launcher.wait_until(
            "a node resolves the name of the node that is down",
            lambda: any(at > began and number == NODES for at, number in server.queries),
        )
    names = [number for at, number in server.queries if began < at <= began + OUTAGE_SECONDS]
    up, down = NODES - 1, names.count(NODES)
    print(json.dumps([(len(names) - down) / (up * (up - 1)), down / up]))
