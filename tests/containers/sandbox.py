"""A minimal container runtime: a bridge, a name server, and processes that are confined as in a default container.

A container has a numeric user, no capabilities, a read-only root without /sys, a seccomp filter that refuses io_uring,
64 KiB of locked memory, and its own network and process namespaces. Its command is process 1. Every container gets an
address that was never used before.
"""

import contextlib
import itertools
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

from manifests import IMAGE, PACKAGE

GATEWAY = "10.99.0.1"
SEARCH = "search shop.svc.cluster.local svc.cluster.local cluster.local\noptions ndots:5"
FILTER = [sys.executable, "-B", str(Path(__file__).resolve().parents[1] / "without_io_uring.py")]
# Several nodes share the test machine, and there is no cgroup to derive the memory from.
SMALL_NODE = {
    "ANNULUS_DISK_RESERVE": "4MiB",
    "ANNULUS_MEMORY": "256MiB",
    "ANNULUS_PARTITION_BITS": "8",
    "ANNULUS_SEGMENT_SIZE": "1MiB",
    "ANNULUS_SPIN": "0s",
}


def run(*command):
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


def wait_for(what, condition, seconds=90):
    end = time.monotonic() + seconds
    while not (result := condition()):
        assert time.monotonic() < end, f"timed out: {what}"
        time.sleep(0.1)
    return result


def in_background(work, *arguments):
    threading.Thread(target=work, args=arguments, daemon=True).start()


class Host:
    """Must be created in new mount and network namespaces. `records` maps names to lists of addresses."""

    def __init__(self, programs, work):
        self.programs, self.work, self.numbers, self.records = programs, work, itertools.count(2), {}
        self.began = time.monotonic()
        run("mount", "-t", "tmpfs", "tmpfs", "/run")
        self.ip("link set lo up", "link add hub type bridge", f"address add {GATEWAY}/24 dev hub", "link set hub up")
        # A bridge would otherwise change its hardware address with its ports.
        self.ip("link set hub address 02:00:00:00:00:01")
        self.root = self.build_image()
        if not os.path.exists("/etc/resolv.conf"):
            # The link leads into /run.
            Path(os.path.realpath("/etc/resolv.conf")).parent.mkdir(parents=True, exist_ok=True)
            Path("/etc/resolv.conf").touch()
        run("mount", "--bind", self.root / "etc/resolv.conf", "/etc/resolv.conf")
        server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        server.bind((GATEWAY, 53))
        in_background(self.serve_names, server)

    def step(self, name):
        print(f"  {time.monotonic() - self.began:3.0f} s: {name}", flush=True)

    @staticmethod
    def ip(*commands, namespace=None):
        inside = ["-n", namespace] if namespace else []
        subprocess.run(["ip", *inside, "-batch", "-"], input="\n".join(commands), text=True, check=True)

    def build_image(self):
        """The programs that the Containerfile copies, on a base with only a shell and the libraries."""
        root = self.work / "image"
        files = {"/bin/sh": "/bin/sh", "/usr/bin/setpriv": shutil.which("setpriv")}
        for *names, directory in IMAGE.copies:
            for name in set(names) - {"doc"}:
                files[directory + name] = self.programs / name if (self.programs / name).exists() else PACKAGE / name
        linked = subprocess.run(["ldd", *files.values()], capture_output=True, text=True, check=False).stdout
        # The host may find a library through its ld.so.conf, which the image lacks. The loader keeps its path.
        for name, library in re.findall(r"(?:(\S+) => )?(/\S+) \(0x", linked):
            files[f"/usr/lib/{name}" if name else library] = library
        for path, source in files.items():
            (root / path[1:]).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(source, root / path[1:])
        for directory in ["proc", "dev", "tmp", "etc"]:
            (root / directory).mkdir()
        for device in ["null", "urandom"]:
            (root / "dev" / device).touch()
        (root / "etc/resolv.conf").write_text(f"nameserver {GATEWAY}\n{SEARCH}\n")
        (root / "etc/hosts").write_text("127.0.0.1 localhost\n")
        return root

    def serve_names(self, server):
        while True:
            query, client = server.recvfrom(512)
            labels, at = [], 12
            while query[at]:
                labels.append(query[at + 1 : at + 1 + query[at]].decode())
                at += 1 + query[at]
            addresses, answers = self.records.get(".".join(labels)), []
            if addresses and query[at + 1 : at + 3] == b"\0\1":
                answers = [struct.pack("!HHHIH", 0xC00C, 1, 1, 0, 4) + socket.inet_aton(it) for it in list(addresses)]
            header = struct.pack("!HHHHH", 0x8580 if addresses else 0x8583, 1, len(answers), 0, 0)
            server.sendto(query[:2] + header + query[12 : at + 5] + b"".join(answers), client)

    def directory(self, name, user=0, group=0, mode=0o755):
        """A volume, which is created at its first use."""
        path = self.work / name
        if not path.exists():
            path.mkdir()
            os.chown(path, user, group)
            path.chmod(mode)
        return path


class Container:
    """`mounts` maps paths in the container to (path on the host, "ro" or "rw")."""

    def __init__(self, host, name, environment, mounts):
        number = next(host.numbers)
        self.host, self.name, self.tag, self.address = host, name, f"c{number}", f"10.99.0.{number}"
        # The default timeout of `put` and `get` is 1 s, which a busy disk exceeds.
        base = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "HOME": IMAGE.directory, "ANNULUS_TIMEOUT": "30s"}
        self.environment = {**base, **IMAGE.environment, **environment, **SMALL_NODE}
        self.log = host.work / f"{name}.log"
        host.ip(
            f"netns add {self.tag}",
            f"link add {self.tag} type veth peer name eth0 netns {self.tag}",
            f"link set {self.tag} master hub up",
        )
        host.ip("link set lo up", f"address add {self.address}/24 dev eth0", "link set eth0 up", namespace=self.tag)
        self.root = host.directory(self.tag)
        run("mount", "--bind", "-o", "ro", host.root, self.root)
        devices = {f"/dev/{it}": (Path("/dev") / it, "rw") for it in ["null", "urandom"]}
        for path, (source, access) in {**devices, **mounts}.items():
            point = host.root / path[1:]
            (point if source.is_dir() else point.parent).mkdir(parents=True, exist_ok=True)
            point.touch()
            run("mount", "--bind", "-o", access, source, self.root / path[1:])

    def confined(self, enter, command):
        user = [f"--reuid={IMAGE.user}", f"--regid={IMAGE.group}", "--clear-groups"]
        return [*FILTER, *enter, "setpriv", *user, "--bounding-set=-all", "--inh-caps=-all", "--", *command]

    def start(self, arguments):
        enter = ["nsenter", f"--net=/run/netns/{self.tag}", "unshare", "--pid", "--fork", "--mount-proc"]
        enter += [f"--root={self.root}", f"--wd={IMAGE.directory}"]
        command = self.confined(enter, IMAGE.entrypoint + (arguments or IMAGE.command))
        with self.log.open("a") as log:
            self.process = subprocess.Popen(command, env=self.environment, stdout=log, stderr=log)

    def pid(self):
        """The process ID of the container's command, unless that has ended."""
        end = time.monotonic() + 90
        while self.process.poll() is None:
            assert time.monotonic() < end, "timed out: the start of the container's command"
            for stat in Path("/proc").glob("[0-9]*/stat"):
                try:
                    name, rest = stat.read_text().rsplit(")", 1)
                except OSError:
                    continue
                if int(rest.split()[1]) == self.process.pid and "(annulus" in name:
                    return int(stat.parent.name)
            time.sleep(0.02)
        return None

    def execute(self, *command, **environment):
        enter = ["nsenter", f"--target={self.pid()}", "--net", "--pid", "--mount", "--root", "--wd"]
        command, environment = self.confined(enter, command), {**self.environment, **environment}
        return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120, check=False)

    def succeed(self, line, **environment):
        done = self.execute(*line.split(), **environment)
        assert done.returncode == 0, done
        return done.stdout

    def status(self):
        done = self.execute("annulus", "status", "--json")
        return json.loads(done.stdout) if done.returncode == 0 else None

    def is_healthy(self):
        return self.execute(*IMAGE.health_check).returncode == 0

    def stop(self, signal):
        if pid := self.pid():
            # A decommissioned node exits by itself.
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal)
        return self.process.wait(30)

    def drop_packets_to(self, addresses):
        """Sends the packets for exactly these addresses to a hardware address that nobody has."""
        entries = [f"neighbour add {it} lladdr 02:00:00:00:00:02 dev eth0" for it in addresses]
        self.host.ip("neighbour flush dev eth0 nud permanent", *entries, namespace=self.tag)

    def remove(self):
        self.host.ip(f"link delete {self.tag}", f"netns delete {self.tag}")
        run("umount", "--recursive", "--lazy", self.root)


def wait_for_members(container, count):
    """Waits until the cluster has exactly this many members and all have their data. Returns its status."""

    def settled():
        status = container.status()
        is_up = status and [node["state"] for node in status["nodes"]] == ["up"] * count
        return is_up and status["settled"] and status["health"]["state"] == "healthy" and status

    return wait_for(f"{count} healthy members", settled)


class Load:
    """A client on the host, whose requests must all succeed, and whose writes must all remain."""

    def __init__(self, host, container):
        login = container.succeed("annulus user add shop --read default --write default").strip()
        with (host.work / "load.log").open("w") as log:
            self.log = Path(log.name)
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": log}
            program = host.programs / "verified_load"
            self.process = subprocess.Popen([program], env={"ANNULUS_LOGIN": login}, text=True, **pipes)
        assert self.process.stdout.readline() == "running\n"

    def check(self):
        assert self.process.poll() is None and not self.log.read_text(), self.log.read_text()[:2000]

    def finish(self):
        written, _ = self.process.communicate(timeout=120)
        assert self.process.returncode == 0 and int(written) > 0, self.log.read_text()[:2000]
        return int(written)
