"""Run a Kubernetes API server with a cluster's settings on the build host, for the duration of a check."""

import json
import secrets
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from http import HTTPStatus
from pathlib import Path
from typing import Final
from urllib.parse import quote

import requests

from nodebake.builder.credentials import pki
from nodebake.builder.model.cluster import Cluster
from nodebake.builder.model.resources import resource
from nodebake.builder.render import admission, kinds, objects, overlays
from nodebake.builder.render.settings import effective_flags, flags_of
from nodebake.builder.util.compact_json import Object
from nodebake.builder.util.errors import BakeError
from nodebake.protocol.kubernetes import api_json
from nodebake.protocol.linux import memory_file

PROGRAMS: Final = ("etcd", "kube-apiserver")
TIMEOUT_S: Final = 300
DIES_WITH_BUILD: Final = ("setpriv", "--pdeathsig=KILL")
_SETTLING_S: Final = 30  # until the server has noticed a new definition
_DEFINITIONS: Final = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
_DISCOVERY: Final = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList"
_USERS: Final = {"nodebake": "nodebake:apply", "helm": "nodebake:helm"}  # by field manager, as on a control plane
# The flags that decide whether an object is accepted. Other flags may name files and servers of the cluster.
CLUSTER_FLAGS: Final = (
    "allow-privileged disable-admission-plugins enable-admission-plugins feature-gates kubernetes-service-node-port "
    "runtime-config service-cluster-ip-range service-node-port-range"
)
# These admission plugins depend on pods or controllers.
_DISABLED: Final = (
    "MutatingAdmissionWebhook,PersistentVolumeClaimResize,RuntimeClass,ServiceAccount,StorageObjectInUseProtection,"
    "ValidatingAdmissionWebhook"
)
_ETCD: Final = (
    "--listen-client-urls=unix://etcd:0",
    "--advertise-client-urls=unix://etcd:0",
    "--listen-peer-urls=unix://peer:0",
    "--log-level=error",
    "--unsafe-no-fsync",
)
_API_SERVER: Final = (
    "--admission-control-config-file=admission",
    "--advertise-address=192.0.2.1",
    "--anonymous-auth=false",
    "--authorization-mode=RBAC",
    "--bind-address=127.0.0.1",
    "--cert-dir=.",
    "--egress-selector-config-file=egress",
    "--encryption-provider-config=/proc/self/fd/0",
    "--etcd-servers=unix://etcd:0",
    # The proxy for nodes looks up a Node's address in DNS, despite _EGRESS. A Node can claim any type of address.
    f"--kubelet-preferred-address-types={secrets.token_hex()}",
    "--permit-port-sharing",
    "--service-account-issuer=check",
    "--service-account-key-file=key",
    "--service-account-signing-key-file=key",
    "--token-auth-file=tokens",
)
# Connections to conversion webhooks and aggregated APIs go to a proxy that does not exist.
_EGRESS: Final = """\
apiVersion: apiserver.k8s.io/v1beta1
kind: EgressSelectorConfiguration
egressSelections:
  - {name: cluster, connection: &none {proxyProtocol: HTTPConnect, transport: {uds: {udsName: none}}}}
  - {name: controlplane, connection: *none}
"""


class ApiServer:
    """An API server on loopback, with random tokens. Its etcd has only Unix sockets, and encrypted data.

    All methods raise BakeError if the server does not work on this host.

    Args:
        programs: A temporary directory with the executable PROGRAMS, which only this user can read.
        stack: Ends the processes when it is closed.

    Attributes:
        folder: A subdirectory of `programs`, with the file "kubeconfig" for Helm.
        served: API version and kind -> APIResourceDiscovery, as of the last discover().
    """

    def __init__(self, cluster: Cluster, programs: Path, stack: ExitStack) -> None:
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=programs)))
        self.served: dict[tuple[str, str], Object] = {}
        self._tokens = {manager: secrets.token_hex() for manager in _USERS}
        port = _reserve_port(stack)
        self._url = f"https://127.0.0.1:{port}"
        self._session = stack.enter_context(requests.Session())
        self._session.trust_env = False  # no proxy, and no login from .netrc
        self._session.verify = str(self.folder / "apiserver.crt")
        self._write_credentials()
        flags = [*_API_SERVER, *_configure(cluster, self.folder), f"--secure-port={port}"]
        encryption = objects.encryption_configuration({1: secrets.token_bytes(32)})
        encryption["resources"][0]["resources"] = ["*.*"]
        key = stack.enter_context(memory_file(json.dumps(encryption).encode()))
        log = stack.enter_context(memory_file())
        processes = []
        for name, arguments in zip(PROGRAMS, (_ETCD, flags), strict=True):
            command = [*DIES_WITH_BUILD, f"../{name}", *arguments]
            process = subprocess.Popen(command, cwd=self.folder, env={}, stdin=key, stdout=log, stderr=log)
            processes.append(stack.enter_context(process))
            stack.callback(process.kill)
        _wait(lambda: any(process.poll() is not None for process in processes) or self._is_ready(), TIMEOUT_S)
        if not self._is_ready():
            log.seek(0)
            raise self._unusable(log.read().decode(errors="replace").strip().rpartition("\n")[2][:500])

    def request(
        self, method: str, path: str, body: Object | None = None, *, manager: str = "nodebake", **query: str
    ) -> requests.Response:
        """Send a request. PATCH is a server-side apply if the body has a kind, and otherwise a merge patch."""
        headers = {"Authorization": f"Bearer {self._tokens[manager]}", "Content-Type": "application/json"}
        if path in ("/api", "/apis"):
            headers["Accept"] = _DISCOVERY
        if method == "PATCH" and body:
            headers["Content-Type"] = f"application/{'apply-patch+yaml' if 'kind' in body else 'merge-patch+json'}"
            query["fieldManager"] = manager
        data = api_json.encode(body) if body else None
        try:
            return self._session.request(method, self._url + path, query, data, headers, timeout=TIMEOUT_S)
        except OSError as error:
            raise self._unusable("the server does not answer") from error

    def path(self, item: Object) -> str:
        """Return the URL path of an object whose kind is served."""
        version = item["apiVersion"]
        entry = self.served[version, item["kind"]]
        scope = f"/namespaces/{kinds.namespace(item)}" if entry["scope"] == "Namespaced" else ""
        root = "apis" if "/" in version else "api"
        return quote(f"/{root}/{version}{scope}/{entry['resource']}/{item['metadata']['name']}")

    def apply(self, item: Object, **options: str) -> requests.Response:
        """Apply an object whose kind is served, as a control plane does. The options are those of request()."""
        deadline = time.monotonic() + _SETTLING_S
        while True:
            response = self.request("PATCH", self.path(item), item, force="true", fieldValidation="Strict", **options)
            is_busy = response.status_code in (HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.SERVICE_UNAVAILABLE)
            if response.ok or not (is_busy or "conversion webhook for" in response.text) or time.monotonic() > deadline:
                return response
            time.sleep(0.1)

    def remove(self, items: Sequence[Object]) -> None:
        """Delete objects despite their finalizers. Namespaces stay, because only a controller can delete them."""
        for item in items:
            if (item["apiVersion"], item["kind"]) in self.served and item["kind"] != "Namespace":
                self.request("DELETE", self.path(item), propagationPolicy="Background", gracePeriodSeconds="0")
                self.request("PATCH", self.path(item), {"metadata": {"finalizers": None}})
        if defined := kinds.defined_by(items):
            _wait(lambda: defined.isdisjoint(self._read_kinds()), _SETTLING_S)

    def discover(self) -> list[Object]:
        """Remove the conversion webhooks of all definitions, wait for their kinds, and return the definitions."""
        header = {"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition"}
        definitions = [header | item for item in self.request("GET", _DEFINITIONS).json()["items"]]
        for item in definitions:
            if item["spec"]["conversion"]["strategy"] != "None":
                self.request("PATCH", self.path(item), {"spec": {"conversion": None}})
        _wait(lambda: kinds.defined_by(definitions) <= self._read_kinds(), _SETTLING_S)
        if missing := kinds.defined_by(definitions) - self.served.keys():
            version, kind = min(missing)
            problem = f"cannot define {kind} in {version}: kube-apiserver does not serve the kind"
            raise BakeError(problem, remedy="check that no other definition of the group has one of its names")
        return definitions

    def _read_kinds(self) -> set[tuple[str, str]]:
        self.served = {}
        documents = [self.request("GET", path).json() for path in ("/api", "/apis")]
        for group in kinds.values_at(documents, ["items"]):
            for version in group["versions"]:
                name = f"{group['metadata'].get('name', '')}/{version['version']}".removeprefix("/")
                self.served |= {(name, entry["responseKind"]["kind"]): entry for entry in version.get("resources", ())}
        return set(self.served)

    def _is_ready(self) -> bool:
        """Return whether the server is ready, including its IP allocator, which /readyz does not cover."""
        probe = resource("v1", "Service", "nodebake-probe", spec={"ports": [{"port": 1}]})
        with suppress(BakeError):
            if self.request("GET", "/readyz").ok and self._read_kinds() and self.apply(probe).ok:
                return self.request("DELETE", self.path(probe)).ok
        return False

    def _write_credentials(self) -> None:
        lines = [f"{self._tokens[manager]},{user},,system:masters\n" for manager, user in _USERS.items()]
        (self.folder / "tokens").write_text("".join(lines))
        key = pki.new_key("ecdsa-p256")
        (self.folder / "key").write_bytes(key + pki.public_pem(key))
        kubeconfig = {
            "clusters": [{"name": "local", "cluster": {"server": self._url, "certificate-authority": "apiserver.crt"}}],
            "users": [{"name": "local", "user": {"token": self._tokens["helm"]}}],
            "contexts": [{"name": "local", "context": {"cluster": "local", "user": "local"}}],
            "current-context": "local",
        }
        (self.folder / "kubeconfig").write_text(json.dumps(kubeconfig))

    def _unusable(self, reason: str) -> BakeError:
        remedy = f"check that this host has free memory, and can run programs in {self.folder.parents[1]}"
        return BakeError(f"cannot check the objects with kube-apiserver: {reason}", remedy=remedy)


def _configure(cluster: Cluster, folder: Path) -> list[str]:
    """Write the server's configuration files, and return the flags that follow from the cluster file."""
    view = replace(cluster.payload_view, settings=replace(cluster.settings, api_server=()))
    rendered = overlays.settings(view, "control-plane", {"pause": "any"})
    files = {file.path: (file.data or b"").decode() for file in rendered}
    policies = json.dumps(str(admission.FILES), ensure_ascii=False)
    configuration = files["/etc/kubernetes/admission.yaml"].replace("/etc/kubernetes/admission", policies)
    (folder / "admission").write_text(configuration, encoding="utf-8")
    (folder / "egress").write_text(_EGRESS)
    flags = flags_of(files["/etc/systemd/system/kube-apiserver.service"])
    flags |= effective_flags(flags, dict(cluster.settings.api_server))
    enabled = set(flags["enable-admission-plugins"].split(",")) - set(_DISABLED.split(","))
    flags["enable-admission-plugins"] = ",".join(enabled)
    arguments = [f"--{name}={value}" for name, value in flags.items() if name in CLUSTER_FLAGS.split()]
    return [*arguments, f"--disable-admission-plugins={_DISABLED}"]  # a repeated list is added to the first one


def _reserve_port(stack: ExitStack) -> int:
    """Return a port on loopback that other users' programs cannot take."""
    reservation = stack.enter_context(socket.socket())
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    if stack.enter_context(socket.socket(type=socket.SOCK_DGRAM)).connect_ex(("127.0.0.1", 1)):  # sends nothing
        raise BakeError("cannot start kube-apiserver: the loopback interface is down", remedy="ip link set lo up")
    reservation.bind(("127.0.0.1", 0))
    return int(reservation.getsockname()[1])


def _wait(condition: Callable[[], bool], seconds: float) -> None:
    deadline = time.monotonic() + seconds
    while not condition() and time.monotonic() < deadline:
        time.sleep(0.1)
