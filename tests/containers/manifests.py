"""Reads the image and the manifests, and checks them against their schemas and the `restricted` standard."""

import json
import shlex
import subprocess
import sys
from pathlib import Path

import yaml

PACKAGE = Path(__file__).resolve().parents[2] / "tuning/package"
KUBERNETES = {it["kind"]: it for it in yaml.safe_load_all((PACKAGE / "kubernetes.yaml").read_text())}
COMPOSE = yaml.safe_load((PACKAGE / "compose.yaml").read_text())
POD = KUBERNETES["StatefulSet"]["spec"]["template"]["spec"]

# The oldest and the newest version that is checked.
KUBERNETES_VERSIONS = ["1.27", "1.37"]
RESTRICTED_VOLUMES = {
    "configMap", "csi", "downwardAPI", "emptyDir", "ephemeral", "persistentVolumeClaim", "projected", "secret",
}


class Image:
    """The instructions of the Containerfile that affect a running container."""

    def __init__(self):
        lines = (PACKAGE / "Containerfile").read_text().replace("\\\n", "").splitlines()
        instructions = [line.split(" ", 1) for line in lines if line and not line.startswith("#")]
        last = dict(instructions)
        self.copies = [shlex.split(rest) for name, rest in instructions if name == "COPY"]
        self.environment = dict(it.split("=", 1) for it in shlex.split(last["ENV"]))
        self.user, self.group = map(int, last["USER"].split(":"))
        self.directory, self.volume = last["WORKDIR"], last["VOLUME"]
        self.entrypoint, self.command = json.loads(last["ENTRYPOINT"]), json.loads(last["CMD"])
        self.health_check = json.loads(last["HEALTHCHECK"].split("CMD", 1)[1])


IMAGE = Image()


def check_restricted():
    """Permits only the security fields that are checked here, so that a new one cannot break the standard."""
    assert not {"hostNetwork", "hostPID", "hostIPC", "initContainers", "ephemeralContainers"} & set(POD)
    assert "annotations" not in KUBERNETES["StatefulSet"]["spec"]["template"]["metadata"]
    assert all(set(volume) - {"name"} <= RESTRICTED_VOLUMES for volume in POD["volumes"])
    assert POD["securityContext"] == {
        "runAsNonRoot": True,
        "runAsUser": IMAGE.user,
        "runAsGroup": IMAGE.group,
        "fsGroup": IMAGE.group,
        "fsGroupChangePolicy": "OnRootMismatch",
        "seccompProfile": {"type": "RuntimeDefault"},
    }
    assert IMAGE.user != 0
    for container in POD["containers"]:
        assert container["securityContext"] == {
            "allowPrivilegeEscalation": False,
            "readOnlyRootFilesystem": True,
            "capabilities": {"drop": ["ALL"]},
        }
        assert not any("hostPort" in port for port in container["ports"])
        probes = [container[name] for name in container if name.endswith("Probe")]
        assert not any("host" in probe.get(kind, {}) for probe in probes for kind in ["httpGet", "tcpSocket"])


def check_references():
    stateful_set, service = KUBERNETES["StatefulSet"]["spec"], KUBERNETES["Service"]
    labels = stateful_set["template"]["metadata"]["labels"]
    [apart] = POD["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    budget = KUBERNETES["PodDisruptionBudget"]["spec"]
    for selector in [stateful_set["selector"], budget["selector"], apart["labelSelector"]]:
        assert selector == {"matchLabels": labels}
    assert budget["maxUnavailable"] == 1 and apart["topologyKey"] == "kubernetes.io/hostname"
    assert service["spec"]["selector"] == labels and service["metadata"]["name"] == stateful_set["serviceName"]
    assert service["spec"]["clusterIP"] == "None" and service["spec"]["publishNotReadyAddresses"]
    assert stateful_set["podManagementPolicy"] == "Parallel"
    assert "replicas" not in stateful_set, "applying the manifest again would scale the cluster"
    binding, account = KUBERNETES["RoleBinding"], KUBERNETES["ServiceAccount"]["metadata"]["name"]
    assert binding["roleRef"]["name"] == KUBERNETES["Role"]["metadata"]["name"]
    assert binding["subjects"] == [{"kind": "ServiceAccount", "name": account}] and POD["serviceAccountName"] == account


def check():
    tools = Path(sys.executable).parent
    versions = [word for version in KUBERNETES_VERSIONS for word in ["-k", version]]
    for command in [
        [tools / "kubernetes-validate", "--strict", "--quiet", *versions, PACKAGE / "kubernetes.yaml"],
        [tools / "check-jsonschema", "--quiet", "--builtin-schema", "vendor.compose-spec", PACKAGE / "compose.yaml"],
    ]:
        subprocess.run(command, check=True)
    check_restricted()
    check_references()
    for service in COMPOSE["services"].values():
        assert service["read_only"] and service["cap_drop"] == ["ALL"] and not {"cap_add", "user"} & set(service)
