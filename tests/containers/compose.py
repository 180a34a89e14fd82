"""Runs the services of compose.yaml."""

import secrets
import signal

from manifests import COMPOSE, IMAGE
from sandbox import Container, Load, wait_for, wait_for_members


def start(host, name):
    service = COMPOSE["services"][name]
    mounts = {path: (host.directory(f"{name}-tmp", mode=0o1777), "rw") for path in service["tmpfs"]}
    mounts.update({f"/run/secrets/{it}": (host.work / it, "ro") for it in service["secrets"]})
    for volume, path in (it.split(":") for it in service["volumes"]):
        mounts[path] = (host.directory(volume, IMAGE.user, IMAGE.group), "rw")
    container = Container(host, name, service["environment"], mounts)
    host.records[name] = [container.address]
    container.start(service.get("command"))
    return container


def check(host):
    [secret] = [host.work / name for name in COMPOSE["secrets"]]
    secret.write_text(secrets.token_hex(32) + "\n")
    nodes = {name: start(host, name) for name in reversed(COMPOSE["services"])}
    wait_for("the health checks", lambda: all(node.is_healthy() for node in nodes.values()))
    first, _, last = sorted(nodes)
    cluster = wait_for_members(nodes[last], 3)["cluster"]
    load = Load(host, nodes[last])

    host.step("revoke the cluster secret, and replace the volume of the first service")
    load.finish()
    nodes[last].succeed("annulus cert rotate --revoke")
    assert nodes[last].status() is None, "the file is outdated"
    rotated = nodes[last].succeed("annulus cert secret")
    assert nodes[first].stop(signal.SIGTERM) == 0
    nodes[first].remove()
    (host.work / first).rename(host.work / "lost")
    nodes[first] = start(host, first)
    wait_for("the refusal of the old secret", lambda: "to confirm" in nodes[first].log.read_text().split("stopped")[-1])
    secret.write_text(rotated)
    status = wait_for_members(nodes[first], 3)
    assert status["cluster"] == cluster and max(node["id"] for node in status["nodes"]) == 4
    assert nodes[first].succeed("annulus get key-0 --r all").strip() == "key-0"
