"""A control plane on this host, for integration tests, and the requests that machines and administrators send to it.

etcd, kube-apiserver, kube-controller-manager and Nodebake's controller run with their systemd units' command lines.
"""

import base64
import json
import os
import signal
import ssl
import subprocess
import sys
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import cached_property
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from ipaddress import ip_address
from pathlib import Path
from types import MappingProxyType
from typing import cast

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import NameOID

from nodebake.agent.controller import inventory_configmap as record
from nodebake.agent.controller.nodes import bootstrap_tokens, csr_approver, csr_rules
from nodebake.agent.controller.nodes.node_labels import MARKER
from nodebake.agent.controller.objects import checkpoint, object_record
from nodebake.agent.host.files import write_atomic
from nodebake.agent.kube import client_certificates
from nodebake.agent.kube.client import MERGE, Api, ApiError
from nodebake.agent.kube.resources import CONFIG_MAPS, NODES
from nodebake.builder.artifacts import node as nodes
from nodebake.builder.artifacts.charts import Package
from nodebake.builder.artifacts.payload import NOT_BUILT
from nodebake.builder.credentials import store
from nodebake.builder.model.cluster import Cluster, Node
from nodebake.builder.render import overlays
from nodebake.builder.util.hashing import sha256_of
from nodebake.protocol.types import Json
from nodebake.protocol.updates.generation import Generation, Lineage
from nodebake.protocol.updates.generation_record import GenerationRecord
from nodebake.protocol.updates.target import Build, ClusterTarget
from tests.support.machines.layout import IMAGES, Layout, Running

CLIENT = csr_rules.CLIENT_SIGNER
SERVING = csr_rules.SERVING_SIGNER
RECORD = f"{CONFIG_MAPS}/{record.NAME}"
OBJECT_RECORD = f"{CONFIG_MAPS}/{object_record.NAME}"
UNDO_RECORDS = "/api/v1/namespaces/kube-node-lease/secrets"
PrivateKey = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey


def key() -> ec.EllipticCurvePrivateKey:
    return ec.generate_private_key(ec.SECP256R1())


KEY = key()


def request_pem(
    common_name: str,
    organizations: Iterable[str] = ("system:nodes",),
    *,
    sans: Iterable[x509.GeneralName] = (),
    more: Iterable[x509.NameAttribute[str]] = (),
    extension: x509.ExtensionType | None = None,
    signed_with: PrivateKey = KEY,
) -> bytes:
    """Return a certificate signing request (PEM) as a kubelet creates it. The options make it deviate from that.

    more: further attributes of the subject
    extension: a further critical extension
    """
    names = [x509.NameAttribute(NameOID.ORGANIZATION_NAME, organization) for organization in organizations]
    names += [x509.NameAttribute(NameOID.COMMON_NAME, common_name), *more]
    builder = x509.CertificateSigningRequestBuilder().subject_name(x509.Name(names))
    if listed := list(sans):
        builder = builder.add_extension(x509.SubjectAlternativeName(listed), critical=False)
    if extension is not None:
        builder = builder.add_extension(extension, critical=True)
    return builder.sign(signed_with, hashes.SHA256()).public_bytes(Encoding.PEM)


def address(text: str) -> x509.IPAddress:
    return x509.IPAddress(ip_address(text))


def bake(
    folder: Path, cluster: Cluster, node: Node, secrets: store.Secrets, generation: int, crds: Sequence[Json] = ()
) -> Path:
    """Write the controller's files from a control plane's artifact to a folder, which replaces /etc/nodebake.

    The folder also gets the target of a cluster that is installed with this generation. Each chart has `crds`.
    """
    payload = NOT_BUILT
    packages = {chart: Package(sha256_of(chart.file), chart.file, crds) for chart in cluster.helm_charts if chart.file}
    files = nodes.own_files(
        cluster, node, secrets, payload, image=IMAGES, lineage=Lineage(Generation(generation)), packages=packages
    )
    for file in files:
        if file.path.startswith(("/etc/nodebake/objects/", "/etc/nodebake/charts/", "/etc/nodebake/inventory.json")):
            assert (file.mode, file.owner) == (0o600, "nodebake")
            path = folder / file.path.removeprefix("/etc/nodebake/")
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(file.source.read_bytes() if file.source else file.data or b"")
    record = GenerationRecord(target=ClusterTarget.first(Build(Generation(generation))))
    (folder / "target.json").write_text(record.to_json())
    return folder


@dataclass
class Stand:
    """A running control plane whose files are in a temporary folder.

    admin: an API client with all rights
    """

    machine: Layout
    cluster: Cluster
    secrets: store.Secrets
    admin: Api
    folder: Path

    @property
    def pki(self) -> Path:
        return self.machine.path("/etc/kubernetes/pki")

    @property
    def server(self) -> str:
        return f"https://{self.machine.localhost}:6443"

    @property
    def authority(self) -> client_certificates.Authority:
        return client_certificates.Authority(self.pki / "kubernetes-ca.crt", self.pki / "kubernetes-ca.key")

    @cached_property
    def control_plane(self) -> Api:
        """An API client that may also write Nodebake's own ConfigMaps."""
        file = self.folder / "control-plane.pem"
        identity = client_certificates.Identity(self.authority, file, "nodebake:apply", "system:masters")
        return Api(self.server, self.authority.certificate, identity)

    def artifact(self, generation: int, cluster: Cluster | None = None, secrets: store.Secrets | None = None) -> Path:
        """Write the controller's files for this generation to a new folder, and return the folder."""
        cluster = cluster or self.cluster
        folder = self.folder / f"artifact-{generation}-{time.monotonic_ns()}"
        return bake(folder, cluster, cluster.control_planes[0], secrets or self.secrets, generation)

    @contextmanager
    def daemon(self, artifact: Path, *more: str, node: str = "control-1", **environment: str) -> Iterator[Running]:
        """Run Nodebake's controller with its unit's command line, until the block ends.

        artifact: a folder from artifact()
        more: additional command-line options
        environment: additional environment variables

        At the end, assert that the output has no token, no private key and no traceback.
        """
        runtime = self.folder / f"runtime-{node}"
        log = self.folder / f"{node}-{time.monotonic_ns()}.log"
        _, *words = self.machine.command("nodebake-controller.service")
        command = [sys.executable, "-BI", str(overlays.AGENT), *words]  # with this environment's package cryptography
        command += [f"--authority-key={self.authority.key}", f"--runtime={runtime}", f"--artifact={artifact}"]
        command += [f"--target={artifact}/target.json", f"--node={node}", "--retire-after=1", *more]
        with log.open("wb") as out:
            process = subprocess.Popen(
                command, stdout=out, stderr=subprocess.STDOUT, env={**os.environ, **environment}, process_group=0
            )
        running = Running(process, log)
        try:
            yield running
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)  # like systemd, end Helm too, which would wait for its hook
            process.wait()
            for token in self.secrets.tokens.values():
                assert token.secret not in running.said
            assert "PRIVATE KEY" not in running.said and "Traceback" not in running.said, running.said

    @contextmanager
    def webhook(self, group: str, resource: str, judged: Callable[[str], int]) -> Iterator[list[str]]:
        """Run a validating webhook for all objects that Nodebake's controllers create or change.

        group, resource: for example "apps", "deployments/scale"
        judged: returns, for an object's name, the HTTP status to refuse it with, or 0 to allow it

        Yields a list, to which the webhook adds the name of each object that it is asked about.
        """
        asked: list[str] = []

        class Review(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["request"]
                asked.append(request["name"])
                code = judged(request["name"])
                answer: Json = {"uid": request["uid"], "allowed": not code}
                if code:
                    answer["status"] = {"code": code, "message": "the test says no"}
                body = {"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": answer}
                self.send_response(200)
                self.end_headers()
                self.wfile.write(json.dumps(body).encode())

            def log_message(self, format: str, *args: object) -> None:
                pass

        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.pki / "kube-apiserver.crt", self.pki / "kube-apiserver.key")
        path = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations"
        authority = base64.b64encode(self.authority.certificate.read_bytes()).decode()
        with ThreadingHTTPServer((self.machine.localhost, 0), Review) as server:
            server.daemon_threads = True
            server.socket = context.wrap_socket(server.socket, server_side=True)
            threading.Thread(target=server.serve_forever, daemon=True).start()
            hook = {
                "name": "test.nodebake.local",
                "admissionReviewVersions": ["v1"],
                "sideEffects": "None",
                "timeoutSeconds": 30,
                "matchConditions": [
                    {"name": "daemons", "expression": "request.userInfo.username.startsWith('nodebake:')"}
                ],
                "clientConfig": {
                    "url": f"https://{self.machine.localhost}:{server.server_port}/",
                    "caBundle": authority,
                },
                "rules": [
                    {
                        "apiGroups": [group],
                        "apiVersions": ["*"],
                        "resources": [resource],
                        "operations": ["CREATE", "UPDATE"],
                    }
                ],
            }
            configuration = {"apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingWebhookConfiguration"}
            self.admin.call("POST", path, {**configuration, "metadata": {"name": "test"}, "webhooks": [hook]})
            try:
                yield asked
            finally:
                self.remove(f"{path}/test")
                server.shutdown()

    # Requests of machines and administrators

    def ask(
        self,
        name: str,
        pem: bytes,
        *,
        token: str | None = None,
        node: str | None = None,
        signer: str = CLIENT,
        usages: Iterable[str] | None = None,
    ) -> None:
        """Create a CertificateSigningRequest with this name.

        token: the bearer token to authenticate with
        node: instead of a token, the node to authenticate as, by a client certificate

        Raises urllib.error.HTTPError if the API server refuses it.
        """

        def is_created() -> bool:
            try:
                self._ask_once(name, pem, token, node, signer, usages)
            except urllib.error.HTTPError as error:
                if error.status != 401:  # the API server accepts a token only a moment after it has stored the token
                    raise
                return False
            return True

        eventually(is_created, "the API server accepts the credentials")

    def _ask_once(
        self, name: str, pem: bytes, token: str | None, node: str | None, signer: str, usages: Iterable[str] | None
    ) -> None:
        needed = "client auth" if signer == CLIENT else "server auth"
        spec = {"request": base64.b64encode(pem).decode(), "signerName": signer}
        spec |= {"usages": list(usages or ("digital signature", needed))}
        body = {"apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest"}
        self.as_machine("POST", csr_approver.CSRS, {**body, "metadata": {"name": name}, "spec": spec}, token, node)

    def as_machine(self, method: str, path: str, body: Json | None, token: str | None, node: str | None) -> Json:
        context = ssl.create_default_context(cafile=self.authority.certificate)
        if node is not None:
            file = self.folder / f"{node}.pem"
            now = datetime.now(UTC)
            pem = client_certificates.issue(
                self.authority,
                f"system:node:{node}",
                "system:nodes",
                now - timedelta(minutes=1),
                now + timedelta(hours=1),
            )
            write_atomic(file, pem, mode=0o600)
            context.load_cert_chain(file)
        data = None if body is None else json.dumps(body).encode()
        asked = urllib.request.Request(f"{self.server}{path}", data=data, method=method)  # noqa: S310
        asked.add_header("Content-Type", "application/json")
        if token is not None:
            asked.add_header("Authorization", f"Bearer {token}")
        with urllib.request.urlopen(asked, context=context, timeout=60) as answer:  # noqa: S310
            content: Json = json.loads(answer.read())
            return content

    def can_ask(
        self, name: str, node: str, secrets: store.Secrets | None = None, *, signed_with: PrivateKey = KEY
    ) -> bool:
        """Create a certificate request with a machine's bootstrap token. Return False if the answer is 401 or 403."""
        try:
            bearer = (secrets or self.secrets).tokens[node].bearer
            self._ask_once(
                name, request_pem(f"system:node:{node}", signed_with=signed_with), bearer, None, CLIENT, None
            )
        except urllib.error.HTTPError as error:
            assert error.status in (401, 403)
            return False
        return True

    def request(self, name: str) -> Json:
        request: Json = self.admin.call("GET", f"{csr_approver.CSRS}/{name}")
        return request

    def outcome(self, name: str, seconds: float = 120) -> tuple[str, str]:
        """Wait until a certificate request is decided. Return "Approved" or "Denied", and the reason.

        Raises AssertionError after the timeout.
        """
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            conditions = self.request(name).get("status", {}).get("conditions") or ()
            decided = [condition for condition in conditions if condition["type"] in ("Approved", "Denied")]
            if decided:
                assert len(decided) == 1
                return decided[0]["type"], decided[0]["message"]
            time.sleep(0.05)
        raise AssertionError(f"{name} was not decided")

    def certificate(self, name: str) -> x509.Certificate:
        """Wait until the controller-manager has signed a certificate request, and return the certificate."""
        eventually(lambda: "certificate" in self.request(name).get("status", {}), f"{name} is signed")
        return x509.load_pem_x509_certificate(base64.b64decode(self.request(name)["status"]["certificate"]))

    def bearer(self, node: str) -> str:
        return self.secrets.tokens[node].bearer

    def secret(self, node: str) -> Json | None:
        return self.found(f"{bootstrap_tokens.SECRETS}/bootstrap-token-{self.secrets.tokens[node].id}")

    def pin(self, node: str, key_digest: str) -> None:
        """Set the annotation that binds a machine's token to the first key that it was used with."""
        annotations = {csr_approver.FIRST_KEY: key_digest}
        path = f"{bootstrap_tokens.SECRETS}/bootstrap-token-{self.secrets.tokens[node].id}"
        self.admin.call("PATCH", path, {"metadata": {"annotations": annotations}}, kind=MERGE)

    def brought(self) -> set[str]:
        """Return the names of the machines whose bootstrap tokens are in the cluster."""
        listed = self.admin.call("GET", bootstrap_tokens.SECRETS, query=bootstrap_tokens.TOKEN_SELECTOR)["items"]
        names = {token.id: node for node, token in self.secrets.tokens.items()}
        return {names[item["metadata"]["name"].removeprefix("bootstrap-token-")] for item in listed}

    def record(self) -> record.InventoryRecord | None:
        return record.get(self.admin)

    def applied(self, generation: int, seconds: float = 120, refused: int = 0) -> None:
        """Wait until a generation's objects are applied.

        refused: the expected number of objects that the API server refused
        """

        def check() -> bool:
            record = self.record()
            return record is not None and (record.generation, record.applied, len(record.refused)) == (
                generation,
                True,
                refused,
            )

        eventually(check, f"generation {generation} is applied", seconds)

    def report(self, node: str = "control-1") -> Json:
        """Return the status file that a controller writes for `nodebake status`; {} if there is none."""
        file = self.folder / f"runtime-{node}" / "status.json"
        return cast(Json, json.loads(file.read_text())) if file.exists() else {}

    def warnings(self, reason: str) -> list[str]:
        """Return the messages of all Events in kube-system with this reason."""
        listed = self.admin.call("GET", "/api/v1/namespaces/kube-system/events")["items"]
        return [event["message"] for event in listed if event["reason"] == reason]

    def register(self, name: str, ready: bool = False, more: Mapping[str, str] = MappingProxyType({})) -> None:
        """Create a Node as a kubelet does.

        more: additional labels
        """
        self.admin.call(
            "POST",
            NODES,
            {"apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "labels": {"plain": "x", **more}}},
        )
        if ready:
            self.ready(name)

    def ready(self, name: str, status: str = "True") -> None:
        condition = {"type": "Ready", "status": status, "reason": "Test", "message": ""}
        # kube-controller-manager remembers the last heartbeat of a name across tests. Without a new heartbeat, it may
        # reset the condition to Unknown within five seconds.
        condition["lastHeartbeatTime"] = f"{datetime.now(UTC):%FT%TZ}"
        patch = {"status": {"conditions": [condition], "nodeInfo": {"architecture": "amd64"}}}
        self.admin.call("PATCH", f"{NODES}/{name}/status", patch, kind="application/strategic-merge-patch+json")

    def labels(self, name: str) -> Mapping[str, str]:
        labels: dict[str, str] = self.admin.call("GET", f"{NODES}/{name}")["metadata"]["labels"]
        return {key: value for key, value in labels.items() if not key.startswith(("beta.", "kubernetes.io/", MARKER))}

    def remove(self, path: str) -> None:
        try:
            (self.control_plane if path in (RECORD, OBJECT_RECORD) else self.admin).call("DELETE", path)
        except ApiError as refused:
            assert refused.status == 404

    def clean(self) -> None:
        """Delete the controller's records, all Nodes, certificate requests and bootstrap tokens.

        Other objects that a controller has applied remain.
        """
        self.remove(RECORD)
        self.remove(OBJECT_RECORD)
        for collection, query in (
            (NODES, {}),
            (csr_approver.CSRS, {}),
            (UNDO_RECORDS, {"labelSelector": checkpoint.LABEL}),
            (bootstrap_tokens.SECRETS, bootstrap_tokens.TOKEN_SELECTOR),
        ):
            self.admin.call("DELETE", collection, query=query)

    def found(self, path: str) -> Json | None:
        try:
            content: Json = self.admin.call("GET", path)
        except ApiError as refused:
            assert refused.status == 404
            return None
        return content


def pause(seconds: float) -> bool:
    time.sleep(seconds)
    return True


def eventually(check: Callable[[], bool], expected: str, seconds: float = 120) -> None:
    deadline = time.monotonic() + seconds
    while not check():
        assert time.monotonic() < deadline, f"it never came about that {expected}"
        time.sleep(0.1)


def is_ready(api: Api) -> bool:
    try:
        api.ready()
    except ApiError, OSError:
        return False
    return True


@contextmanager
def begun(folder: Path, binaries: Path, cluster: Cluster, *flags: str) -> Iterator[tuple[Stand, Running]]:
    """Start etcd and kube-apiserver for a new cluster, on its first control plane.

    flags: additional flags of kube-apiserver

    Yields the control plane and the process of kube-apiserver. It accepts connections, but need not be ready yet.
    """
    machine = Layout(folder / "root", cluster, cluster.nodes[0], binaries)
    secrets = store.open(folder / "secrets", cluster, now=datetime.now(UTC))
    authority = client_certificates.Authority(
        machine.path("/etc/kubernetes/pki/kubernetes-ca.crt"), machine.path("/etc/kubernetes/pki/kubernetes-ca.key")
    )
    identity = client_certificates.Identity(authority, folder / "admin.pem", "tester", "system:masters")
    admin = Api(f"https://{machine.localhost}:6443", authority.certificate, identity)
    with machine.running("etcd.service") as etcd:
        etcd.until("ready to serve client requests")
        with machine.running("kube-apiserver.service", *flags) as server:
            server.until("Serving securely")
            yield Stand(machine, cluster, secrets, admin, folder), server
