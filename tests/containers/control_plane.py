"""The parts of Kubernetes that the manifest relies on: the kubelet, DNS records of pods, and one API resource."""

import http.client
import http.server
import json
import os
import re
import signal
import socket
import ssl
import subprocess
import threading

from manifests import KUBERNETES, POD
from sandbox import GATEWAY, Container, in_background, wait_for

NAMESPACE, TOKEN, API_PORT = "shop", "token-of-the-test", 6443
SET = KUBERNETES["StatefulSet"]
[CONTAINER] = POD["containers"]
# Seconds for which the name of a new pod still has the old address, or none.
DNS_DELAY = 1.5
# What Kubernetes injects if the namespace has a service `annulus` with a cluster address.
SERVICE_LINKS = {
    "ANNULUS_PORT": "tcp://10.99.0.250:7301",
    "ANNULUS_PORT_7301_TCP": "tcp://10.99.0.250:7301",
    "ANNULUS_PORT_7301_TCP_ADDR": "10.99.0.250",
    "ANNULUS_SERVICE_HOST": "10.99.0.250",
    "ANNULUS_SERVICE_PORT": "7301",
    "KUBERNETES_SERVICE_HOST": GATEWAY,
    "KUBERNETES_SERVICE_PORT": str(API_PORT),
}


def project(host, name, files, mode):
    """Creates a volume as the kubelet does for a secret: links to files of root that the group may read."""
    group = POD["securityContext"]["fsGroup"]
    volume = host.directory(name, 0, group)
    (volume / "..2026").mkdir()
    (volume / "..data").symlink_to("..2026")
    for file, text in files.items():
        (volume / file).symlink_to(f"..data/{file}")
        (volume / file).write_text(text)
        os.chown(volume / file, 0, group)
        (volume / file).chmod(mode)
    return volume


class ControlPlane:
    def __init__(self, host, secret):
        self.host, self.replicas = host, 3
        [mounted] = [volume["secret"] for volume in POD["volumes"] if "secret" in volume]
        self.secret = project(host, "secret", {"cluster-secret": secret}, mounted["defaultMode"])
        certificate, key = host.work / "api.pem", host.work / "api.key"
        request = f"openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=api -keyout {key}"
        extensions = f"-addext subjectAltName=IP:{GATEWAY} -addext basicConstraints=CA:FALSE -out {certificate}"
        subprocess.run(f"{request} {extensions}".split(), check=True, capture_output=True)
        files = {"ca.crt": certificate.read_text(), "token": TOKEN, "namespace": NAMESPACE}
        self.account = project(host, "account", files, 0o440)
        plane = self

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self):
                status, document = plane.get(self.path, self.headers["Authorization"])
                self.send_response(status)
                self.end_headers()
                self.wfile.write(json.dumps(document).encode())

            def log_message(self, *_):
                pass

        server = http.server.ThreadingHTTPServer((GATEWAY, API_PORT), Handler)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(certificate, key)
        server.socket = context.wrap_socket(server.socket, server_side=True)
        in_background(server.serve_forever)

    def get(self, path, authorization):
        """Serves the StatefulSet if the manifest's role permits that."""
        if authorization != f"Bearer {TOKEN}":
            return 401, {}
        permitted = [
            f"/apis/{group}/v1/namespaces/{NAMESPACE}/{resource}/{name}"
            for rule in KUBERNETES["Role"]["rules"]
            if "get" in rule["verbs"]
            for group in rule["apiGroups"]
            for resource in rule["resources"]
            for name in rule["resourceNames"]
        ]
        if path not in permitted or not path.endswith(f"/statefulsets/{SET['metadata']['name']}"):
            return 403, {}
        return 200, {**SET, "spec": {**SET["spec"], "replicas": self.replicas}}


class Pod:
    """A container that exits, a failed hook and a failed liveness probe all fail the test."""

    def __init__(self, plane, ordinal, unreachable=()):
        host, name = plane.host, f"{SET['metadata']['name']}-{ordinal}"
        fields, environment = {"metadata.name": name, "metadata.namespace": NAMESPACE}, dict(SERVICE_LINKS)
        for variable in CONTAINER["env"]:
            text = variable.get("value") or fields[variable["valueFrom"]["fieldRef"]["fieldPath"]]
            environment[variable["name"]] = re.sub(r"\$\((\w+)\)", lambda it: environment[it[1]], text)
        [claim] = SET["spec"]["volumeClaimTemplates"]
        self.volume = host.directory(f"data-{name}", 0, POD["securityContext"]["fsGroup"], 0o2775)
        (self.volume / "lost+found").mkdir(mode=0o700, exist_ok=True)
        sources = {claim["metadata"]["name"]: self.volume}
        for volume in POD["volumes"]:
            sources[volume["name"]] = plane.secret if "secret" in volume else host.directory(f"tmp-{name}", mode=0o777)
        mounts = {"/var/run/secrets/kubernetes.io/serviceaccount": (plane.account, "ro")}
        for mount in CONTAINER["volumeMounts"]:
            mounts[mount["mountPath"]] = (sources[mount["name"]], "ro" if mount.get("readOnly") else "rw")
        self.container = Container(host, name, environment, mounts)
        self.log_start = self.container.log.stat().st_size if self.container.log.exists() else 0
        self.container.drop_packets_to(unreachable)
        self.container.start(CONTAINER["args"])
        self.has_started = False
        service = f"{SET['spec']['serviceName']}.{NAMESPACE}.svc.cluster.local"
        self.endpoints = host.records.setdefault(service, [])

        def publish():
            host.records[f"{name}.{service}"] = [self.container.address]
            self.endpoints.append(self.container.address)

        self.publisher = threading.Timer(DNS_DELAY, publish)
        self.publisher.start()

    def passes(self, name):
        probe = CONTAINER[name]
        target, timeout = probe.get("httpGet") or probe["tcpSocket"], probe.get("timeoutSeconds", 1)
        [port] = [it["containerPort"] for it in CONTAINER["ports"] if it["name"] == target["port"]]
        try:
            if "tcpSocket" in probe:
                socket.create_connection((self.container.address, port), timeout).close()
                return True
            connection = http.client.HTTPConnection(self.container.address, port, timeout=timeout)
            connection.request("GET", target["path"], headers={"Connection": "close"})
            return connection.getresponse().status == 200
        except OSError:
            return False

    def is_ready(self):
        assert self.container.process.poll() is None, f"{self.container.name} has exited"
        self.has_started = self.has_started or self.passes("startupProbe")
        if self.has_started:
            attempts = range(CONTAINER["livenessProbe"]["failureThreshold"])
            assert any(self.passes("livenessProbe") for _ in attempts), f"{self.container.name} is not live"
        return self.has_started and self.passes("readinessProbe")

    def readiness(self) -> str:
        """What the readiness check prints."""
        done = self.container.execute("annulus", "probe", "ready")
        return done.stdout + done.stderr

    def wait_for_log(self, text):
        log = self.container.log
        wait_for(f"`{text}` in {log.name}", lambda: text.encode() in log.read_bytes()[self.log_start :])

    def delete(self):
        hook = self.container.execute(*CONTAINER["lifecycle"]["preStop"]["exec"]["command"])
        assert hook.returncode == 0, hook
        assert self.container.stop(signal.SIGTERM) == 0
        self.remove()

    def remove(self):
        self.container.remove()
        self.publisher.join()
        threading.Timer(DNS_DELAY, self.endpoints.remove, [self.container.address]).start()
