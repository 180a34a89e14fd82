"""Runs a single node and every tool in a confined container."""

import json
import signal
from pathlib import Path

from manifests import IMAGE
from sandbox import Container, wait_for


def check(host):
    volume = host.directory("volume", IMAGE.user, IMAGE.group)
    mounts = {IMAGE.volume: (volume, "rw"), "/tmp": (host.directory("tmp", mode=0o1777), "rw")}
    node = Container(host, "node", {}, mounts)
    # Options without a command are those of `serve`.
    node.start(["--shards", "2"])
    wait_for("the health check", lambda: node.is_healthy() or not node.pid())
    assert node.is_healthy()
    confinement = Path(f"/proc/{node.pid()}/status").read_text()
    for line in [f"Uid:\t{IMAGE.user}\t", "CapEff:\t0000000000000000", "NoNewPrivs:\t1", "Seccomp:\t2"]:
        assert line in confinement, confinement
    assert "Read-only file system" in node.execute("sh", "-c", "test -e /sys || echo >/file").stderr
    assert node.execute("annulus", "put", "k", "v").returncode == 3, "a login is required"

    for line in [
        f"annulus login --data-dir {IMAGE.environment['ANNULUS_DATA_DIR']}",
        "annulus put greeting hello",
        "annulus backup backups",
        "annulus backup verify backups",
        "annulus restore backups --ns default=restored",
        "annulus doctor",
    ]:
        node.succeed(line)
    assert node.succeed("annulus get greeting --ns restored").strip() == "hello"
    assert node.status()["nodes"][0]["io"] == "threads"
    login = (volume / ".config/annulus/login").read_text().strip()
    report = node.succeed("annulus-bench run --keys 200 --ops 500 --verify --json", ANNULUS_LOGIN=login)
    assert json.loads(report)["wrong"] == 0
    limits = node.succeed("annulus-bench limits --dir . --file-mb 1 --duration 10ms --rounds 1 --json")
    assert json.loads(limits)["io"] == "threads"
    assert node.stop(signal.SIGTERM) == 0

    node.start(["inspect", "data", "--verify"])
    assert node.process.wait(60) == 0

    node.start(["dev", "--nodes", "3", "--", "--shards", "1"])
    put = "annulus put k v --w all --addr 127.0.0.1:7401".split()
    wait_for("a write to the cluster of `annulus dev`", lambda: node.execute(*put).returncode == 0)
    assert not node.is_healthy(), "no node listens on the image's admin port"
    assert node.stop(signal.SIGTERM) == 0
