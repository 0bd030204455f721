"""Test what an attacker can do with a copy of a worker's ISO and access to the machines' network, and for how long."""

import base64
import json
import re
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any

import pytest
import yaml

from nodebake.builder.clusterfile import validation
from nodebake.builder.lab import host, media
from nodebake.builder.lab.host import Argument
from nodebake.protocol.artifacts.payload import NODE_FILES
from tests.lab.harness import checks
from tests.lab.harness.checks import get, items, ready_nodes, wait_ready
from tests.lab.harness.lab import Lab
from tests.lab.harness.scenario import BOOT, Baker, power_on, report
from tests.lab.harness.updates import copy_tarball
from tests.support.builder.cluster_files import edit

CLIENT = "kubernetes.io/kube-apiserver-client-kubelet"
SERVING = "kubernetes.io/kubelet-serving"
FORBIDDEN = "[Ff]orbidden"
REFUSED = "InternalError|Internal Server Error|error on the server"


class Thief:
    """An attacker who has the files of a worker's ISO, but no access to a machine."""

    def __init__(self, lab: Lab, name: str, folder: Path) -> None:
        self.lab = lab
        self.name = name
        self.folder = folder
        media.unpack(lab.build / "seeds" / f"{name}.iso", folder)  # the boot files are the same for all clusters
        host.run(["tar", "-xf", folder / "node.tar", "-C", folder, NODE_FILES])
        host.run(["tar", "-xzf", folder / NODE_FILES, "-C", folder, "--wildcards", "etc/*"])
        config: dict[str, Any] = yaml.safe_load((folder / "etc/kubernetes/bootstrap-kubelet.conf").read_text())
        config["clusters"][0]["cluster"]["server"] = f"https://{lab.cluster.control_planes[0].address}:6443"
        self._config = config
        self.credential = config["users"][0]["user"]
        self._requests = 0

    @property
    def address(self) -> IPv4Address:
        return self.lab.cluster.node(self.name).address

    def kubectl(self, *words: str, stdin: object = None) -> str:
        """Run kubectl with the attacker's credentials. Return stdout and stderr, even if it fails."""
        self._config["users"][0]["user"] = self.credential
        file = self.folder / "kubeconfig"
        file.write_text(yaml.safe_dump(self._config))
        command: list[Argument] = ["env", f"HOME={self.folder}", self.lab.folder / "kubectl", f"--kubeconfig={file}"]
        text = None if stdin is None else json.dumps(stdin)
        result = self.lab.namespaces.run([*command, *words], check=False, stdin=text)
        return result.stdout + result.stderr

    def assert_refused(self, *words: str, stdin: object = None, message: str = FORBIDDEN) -> None:
        output = self.kubectl(*words, stdin=stdin)
        assert re.search(message, output), f"{' '.join(words)}: {output}"

    def request(
        self, node: str, signer: str = CLIENT, organization: str = "system:nodes", sans: str = ""
    ) -> dict[str, Any]:
        """Return a CertificateSigningRequest with a new key.

        node: the node that the certificate is for
        sans: subject alternative names in OpenSSL's syntax, such as "IP:192.168.10.11"
        """
        self._requests += 1
        key = self.folder / f"key-{self._requests}"
        csr = self.folder / f"csr-{self._requests}"
        names: list[Argument] = ["-addext", f"subjectAltName={sans}"] if sans else []
        subject = f"/O={organization}/CN=system:node:{node}"
        curve = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes")
        host.run(["openssl", "req", "-new", *curve, "-keyout", key, "-subj", subject, *names, "-out", csr])
        return {
            "apiVersion": "certificates.k8s.io/v1",
            "kind": "CertificateSigningRequest",
            "metadata": {"name": f"{self.name}-{self._requests}"},
            "spec": {
                "request": base64.b64encode(csr.read_bytes()).decode(),
                "signerName": signer,
                "usages": ["digital signature", "server auth" if signer == SERVING else "client auth"],
            },
        }

    def send_request(self, *arguments: str, **options: str) -> str:
        """Send a request from request() to the API server, assert that it is created, and return its name."""
        output = self.kubectl("create", "-f", "-", stdin=self.request(*arguments, **options))
        assert "created" in output, output
        return f"{self.name}-{self._requests}"

    def outcome(self, request: str) -> tuple[str, str]:
        """Wait until a certificate request is decided. Return "Approved" or "Denied", and the reason."""

        def conditions() -> list[dict[str, str]]:
            return list(get(self.lab, "csr", request)["status"].get("conditions", []))

        (condition, *_) = self.lab.wait(conditions, 60, f"{request} is decided")
        return condition["type"], condition["message"]

    def use_certificate(self, request: str) -> None:
        """Wait until a certificate request is signed, and use the certificate from now on."""
        signed = self.lab.wait(
            lambda: get(self.lab, "csr", request)["status"].get("certificate"), 60, f"{request} is signed"
        )
        key = (self.folder / f"key-{request.rpartition('-')[2]}").read_bytes()
        self.credential = {"client-certificate-data": signed, "client-key-data": base64.b64encode(key).decode()}


@pytest.fixture
def lab(bake: Baker) -> Iterator[Lab]:
    """A running cluster whose machine worker-1 has never been switched on."""
    project = bake("stolen")
    cluster = validation.load(project.clusters / "stolen.yaml", now=datetime.now(UTC))
    with Lab(project.root / "build/stolen", cluster) as lab:
        for name in ("control", "worker-2"):
            lab.machine(name)
        wait_ready(lab, BOOT, {"control", "worker-2"}, power_on(lab))
        yield lab


def test_a_stolen_iso_gives_the_access_of_one_worker_until_it_is_denied(bake: Baker, lab: Lab, tmp_path: Path) -> None:
    """The ISO of worker-1 is stolen before its machine joins. The ISO of worker-2 is stolen too late."""
    project = bake.project
    late_thief = Thief(lab, "worker-2", tmp_path / "late-thief")
    outcome, message = late_thief.outcome(late_thief.send_request("worker-2"))
    assert outcome == "Denied" and "was first used with the key" in message, message

    thief = Thief(lab, "worker-1", tmp_path / "thief")
    keys = [path for path in thief.folder.rglob("*") if path.is_file() and b"PRIVATE KEY" in path.read_bytes()]
    assert keys == [], "a worker's ISO must contain no private key"
    check_access_with_token(thief)
    check_access_with_certificate(lab, thief)
    check_real_machine_is_refused(lab)
    lab.wait(lambda: "Unauthorized" in late_thief.kubectl("get", "csr"), 120, "the token of worker-2 is retired")
    late_thief.assert_refused("get", "nodes", message="Unauthorized")

    # The remedy: one line in the cluster file, and a new artifact for each control plane.
    file = project.clusters / "stolen.yaml"
    edit(file, "access: {denied: [worker-1]}")
    project.doit(f"cluster={file}")
    control = lab.machine("control")
    folder = copy_tarball(control, lab.build / "nodes" / "control.tar")
    started = time.monotonic()
    applying = control.start("nodebake", "apply", folder)
    read_nodes = ("get", "--raw=/api/v1/nodes", "--request-timeout=3s")
    lab.wait(lambda: re.search(REFUSED, thief.kubectl(*read_nodes)), BOOT, "the API server refuses the certificate")
    report(f"refused {time.monotonic() - started:.0f} s after `nodebake apply` began on the control plane")
    assert applying.wait(BOOT) == 0
    for path in ("/api/v1/nodes/worker-1", "/api/v1/services", "/api/v1/secrets", "/version"):
        thief.assert_refused("get", f"--raw={path}", message=REFUSED)
    lab.kubectl("delete", "node", "worker-1")
    assert ready_nodes(lab) == {"control", "worker-2"}


def check_access_with_token(thief: Thief) -> None:
    """Assert that the token cannot read the cluster's data, and gets only the certificate of this worker."""
    for words in (
        ("get", "secrets", "-A"),
        ("get", "configmaps", "-n", "kube-system"),
        ("get", "nodes"),
        ("get", "pods", "-A"),
        ("get", "services", "-A"),
        ("get", "leases", "-n", "kube-system"),
        ("create", "token", "default"),
        ("create", "serviceaccount", "mine"),
        ("get", "--raw", "/metrics"),
    ):
        thief.assert_refused(*words)
    for request, reason in (
        (thief.send_request("worker-2"), "for the name system:node:worker-2"),
        (thief.send_request("worker-1", organization="system:masters"), "organization system:masters"),
        (thief.send_request("worker-1", SERVING, sans=f"IP:{thief.address}"), "only valid for client certificates"),
    ):
        outcome, message = thief.outcome(request)
        assert outcome == "Denied" and reason in message, message
        thief.assert_refused("patch", "csr", request, "--subresource=approval", "--type=merge", "--patch={}")


def check_access_with_certificate(lab: Lab, thief: Thief) -> None:
    request = thief.send_request("worker-1")
    assert thief.outcome(request)[0] == "Approved"
    thief.use_certificate(request)
    node = {"apiVersion": "v1", "kind": "Node", "metadata": {"name": "worker-1"}}
    assert "created" in thief.kubectl("create", "-f", "-", stdin=node)

    # Allowed, as for every worker: read nodes, Services, and the Secrets of pods that are scheduled to it.
    assert "worker-2" in thief.kubectl("get", "nodes") and "kubernetes" in thief.kubectl("get", "services", "-A")
    lab.kubectl("create", "secret", "generic", "for-worker-1", "--from-literal=word=shown")
    lab.kubectl("create", "secret", "generic", "for-worker-2", "--from-literal=word=shown")
    for number in (1, 2):
        source = {"secretRef": {"name": f"for-worker-{number}"}}
        container = {"name": "reader", "image": "none", "imagePullPolicy": "Never", "envFrom": [source]}
        spec = {"nodeName": f"worker-{number}", "containers": [container]}
        metadata = {"name": f"reader-{number}"}
        checks.apply(lab, {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
    lab.wait(
        lambda: "word" in thief.kubectl("get", "secret", "for-worker-1", "-o", "yaml"), 20, "the Secret is readable"
    )

    # Everything else is refused.
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "mine"}}
    container = {"name": "mine", "image": "none"}
    (token,) = [
        secret["metadata"]["name"]
        for secret in items(lab, "secrets", "-n", "kube-system")
        if secret["type"] == "bootstrap.kubernetes.io/token" and "worker-1" in decode(secret, "description")
    ] or [""]
    for words in (
        ("get", "secret", "for-worker-2"),
        ("get", "secrets", "-A"),
        ("get", "secret", token or "any", "-n", "kube-system"),
        ("get", "configmap", "nodebake-inventory", "-n", "kube-system"),
        ("create", "token", "default"),
        ("--as=nodebake:network-policies", "-n=nodebake-storage", "create", "token", "local-path-provisioner"),
        ("--as=nodebake:network-policies", "--as-group=system:masters", "get", "--raw=/api/v1/secrets"),
        ("delete", "node", "worker-2"),
        ("delete", "pod", "reader-2"),
        ("label", "node", "worker-2", "a=b"),
        ("label", "node", "worker-1", "node-role.kubernetes.io/control-plane="),
        ("label", "node", "worker-1", "node-restriction.kubernetes.io/storage=nvme"),
        ("create", "namespace", "mine"),
    ):
        thief.assert_refused(*words)
    thief.assert_refused("create", "-f", "-", stdin={**pod, "spec": {"containers": [container]}})
    elsewhere = {"nodeName": "worker-2", "containers": [container]}
    thief.assert_refused("create", "-f", "-", stdin={**pod, "spec": elsewhere})
    thief.assert_refused("create", "-f", "-", stdin=thief.request("worker-2"))
    control = lab.cluster.control_planes[0].address
    outcome, message = thief.outcome(thief.send_request("worker-1", SERVING, sans=f"IP:{control}"))
    assert outcome == "Denied" and f"{control} is not an address of worker-1" in message, message
    for machine in lab.machines.values():
        answer = kubelet_status(thief, str(machine.node.address))
        assert answer == "403", f"the kubelet of {machine.name} answered {answer}"


def decode(secret: dict[str, Any], key: str) -> str:
    return base64.b64decode(secret["data"].get(key, "")).decode()


def kubelet_status(thief: Thief, address: str) -> str:
    """Return the HTTP status of a machine's kubelet for a request with the attacker's certificate."""
    crt = thief.folder / "now.crt"
    key = thief.folder / "now.key"
    for path, name in ((crt, "client-certificate-data"), (key, "client-key-data")):
        path.write_bytes(base64.b64decode(thief.credential[name]))
    program = (
        "import http.client, ssl, sys; c = ssl._create_unverified_context(); c.load_cert_chain(*sys.argv[2:]);"
        "h = http.client.HTTPSConnection(sys.argv[1], 10250, context=c, timeout=5); h.request('GET', '/pods');"
        "print(h.getresponse().status)"
    )
    return thief.lab.namespaces.run(["python3", "-c", program, address, crt, key]).stdout.strip()


def check_real_machine_is_refused(lab: Lab) -> None:
    """Check that the real worker-1 is refused. The reason in the log shows administrators that the token was stolen."""
    lab.machine("worker-1").power_on()
    control = lab.machine("control")
    message = r"request (?!worker-2-)\S+ of system:bootstrap:\S+: denied: .*was first used with the key"
    lab.wait(lambda: re.search(message, control.journal), BOOT, "a second key is refused")
