"""Runs the StatefulSet of kubernetes.yaml through its life cycle, under a client that verifies every write."""

import secrets
import shutil
import signal
from concurrent.futures import ThreadPoolExecutor

from control_plane import ControlPlane, Pod
from sandbox import Load, run, wait_for, wait_for_members


def check(host):
    plane = ControlPlane(host, secrets.token_hex(32) + "\n")
    pods = {}

    def create(*ordinals):
        pods.update({ordinal: Pod(plane, ordinal) for ordinal in ordinals})

    def delete(*ordinals):
        with ThreadPoolExecutor() as threads:
            list(threads.map(Pod.delete, [pods.pop(ordinal) for ordinal in ordinals]))

    def members(count):
        wait_for("all pods to be ready", lambda: all(pod.is_ready() for pod in pods.values()))
        status = wait_for_members(pods[1].container, count)
        assert status["cluster"] == cluster
        load.check()
        return {node["id"] for node in status["nodes"]}

    host.step("start in any order")
    create(2, 0)
    pods[0].wait_for_log("annulus-1.annulus.shop.svc:7301 to confirm")
    assert not pods[0].is_ready()
    create(1)
    pods[0].wait_for_log("waiting for `annulus init`")
    pods[0].container.succeed("annulus init")
    wait_for("all pods to be ready", lambda: all(pod.is_ready() for pod in pods.values()))
    cluster = wait_for_members(pods[1].container, 3)["cluster"]
    address = ["--addr", "annulus-0.annulus.shop.svc"]
    assert pods[1].container.execute("annulus", "status", *address, ANNULUS_CLUSTER_SECRET_FILE="").returncode == 3
    secret = ["--cluster-secret-file", plane.secret / "cluster-secret"]
    as_operator = ["env", "-i", f"HOME={host.work}", host.programs / "annulus"]
    run(*as_operator, "login", *secret, *address)
    run(*as_operator, "user", "list", *address)
    load = Load(host, pods[1].container)

    # Each pod is deleted as soon as the previous one is ready, as Kubernetes does before 1.34.
    host.step("rolling restart")
    for ordinal in [2, 1, 0]:
        delete(ordinal)
        create(ordinal)
        wait_for("the pod to be ready", pods[ordinal].is_ready)
        assert pods[ordinal].container.address in pods[ordinal].endpoints, "the rollout has outrun DNS"
    assert members(3) == {1, 2, 3}

    host.step("a restarted pod reaches only one of the others")
    delete(1)
    # Pod 0 has only just changed its address, so pod 1 may not have stored it, and must be able to reach pod 2.
    pods[1] = Pod(plane, 1, unreachable=[pods[0].container.address])
    wait_for("the reason", lambda: "connecting to the other nodes" in pods[1].readiness())
    pods[1].container.drop_packets_to([])
    assert members(3) == {1, 2, 3}

    host.step("scale up to 5")
    plane.replicas = 5
    create(3, 4)
    assert members(5) == {1, 2, 3, 4, 5}

    host.step("scale down to 3")
    plane.replicas = 3
    delete(3, 4)
    assert members(3) == {1, 2, 3}

    host.step("scale up to 4, with the old volume")
    plane.replicas = 4
    create(3)
    assert members(4) == {1, 2, 3, 6}
    assert not list(pods[3].volume.glob("data/removed-*/shard-*")), "the old data is deleted"

    host.step("the first pod loses its volume, and cannot reach the others")
    volume = pods[0].volume
    delete(0)
    shutil.rmtree(volume)
    pods[0] = Pod(plane, 0, unreachable=[pod.container.address for pod in pods.values()])
    pods[0].wait_for_log("to confirm that it has no data")
    assert not pods[0].is_ready() and not (volume / "data/shard-000").exists()
    pods[0].container.drop_packets_to([])
    assert members(4) == {2, 3, 6, 7}

    host.step("scale to 0 and back: all addresses change at once")
    written = load.finish()
    plane.replicas = 0
    delete(*pods)
    plane.replicas = 4
    create(3, 2, 1, 0)
    wait_for("all pods to be ready", lambda: all(pod.is_ready() for pod in pods.values()))
    assert wait_for_members(pods[0].container, 4)["cluster"] == cluster
    assert len(pods[0].container.succeed("annulus export").splitlines()) == written
    host.step(f"verified {written} writes, without a failed request")

    host.step("the first three pods lose their volumes")
    for ordinal in [0, 1, 2]:
        pods[ordinal].container.stop(signal.SIGKILL)
    for ordinal in [0, 1, 2]:
        pods[ordinal].remove()
        shutil.rmtree(pods[ordinal].volume)
    create(0, 1, 2)
    pods[0].wait_for_log("annulus recover")
    assert not (pods[0].volume / "data/shard-000").exists()
    pods[3].container.succeed("annulus recover --yes")
    wait_for("all pods to be ready", lambda: all(pod.is_ready() for pod in pods.values()))
    assert wait_for_members(pods[0].container, 4)["cluster"] == cluster
    assert len(pods[0].container.succeed("annulus export").splitlines()) > written / 2
