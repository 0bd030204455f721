"""Components that are compiled with Kubernetes' libraries, and not with their own, work with a real API server."""

import json
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from unittest.mock import patch
from urllib.parse import urlsplit

import pytest

from nodebake.agent.kube.client import MERGE, Api, ApiError
from nodebake.agent.kube.client_certificates import Identity
from nodebake.agent.kube.resources import NODES
from nodebake.builder.credentials.kubeconfig import Credential, kubeconfig
from nodebake.builder.sources.binaries import MODULES
from nodebake.builder.sources.components import load_components
from tests.support import samples
from tests.support.kubernetes.plane import Stand, begun, is_ready
from tests.support.machines.layout import IMAGES, Running, on_loopback
from tests.support.security.certificates import private_ca
from tests.support.servers import body, serving
from tests.tools.shared_libraries import SHARING, missing_edits


@pytest.mark.parametrize("name", SHARING)
def test_libraries_and_tags_follow_kubernetes(name: str) -> None:
    component = load_components()[name]
    kubernetes = load_components()["kubernetes"]
    assert component.modules and kubernetes.modules and component.modules.tags == kubernetes.modules.tags
    remedy = f"run python -m tests.tools.bump {name} {component.version}"
    assert not missing_edits(name, MODULES / name / "go.mod"), remedy


@pytest.fixture(scope="module")
def stand(binaries: Path, module_path: Path) -> Iterator[Stand]:
    nodes = (samples.node("control-1", "control-plane", 11, runs_etcd=True),)
    cluster = on_loopback(samples.ha(nodes=nodes, network_policy=True, metrics=True, local_storage="/srv/volumes"))
    images = dict.fromkeys(("metrics-server", "local-path-provisioner", "volume-helper"), "nodebake.local/unused:1")
    with patch.dict(IMAGES, images), begun(module_path, binaries, cluster) as (stand, server):
        server.until_true(lambda: is_ready(stand.admin), "ready")
        with stand.daemon(stand.artifact(1)):
            stand.applied(1)
        stand.register("control-1", more={"kubernetes.io/hostname": "control-1"})
        yield stand


def account(stand: Stand, namespace: str, name: str) -> Path:
    """Write a kubeconfig for one of Nodebake's service accounts."""
    request = stand.admin.call("POST", f"/api/v1/namespaces/{namespace}/serviceaccounts/{name}/token", {"spec": {}})
    credential = Credential(name, token=request["status"]["token"])
    path = stand.folder / f"{name}.conf"
    authority = stand.authority.certificate.read_bytes()
    path.write_bytes(kubeconfig({name: stand.server}, authority=authority, credential=credential))
    return path


@contextmanager
def running(stand: Stand, name: str, *arguments: str) -> Iterator[Running]:
    log = stand.folder / f"{name}.log"
    command = [f"{stand.machine.binaries}/{name}", *arguments]
    with log.open("wb") as output:
        process = subprocess.Popen(command, stdout=output, stderr=output)
    try:
        yield Running(process, log)
    finally:
        process.kill()
        process.wait()


def test_metrics_server_serves_a_kubelets_usage_and_its_schemas(stand: Stand, tmp_path: Path) -> None:
    config = account(stand, "nodebake-metrics", "metrics-server")
    certificate, key = private_ca(tmp_path, "127.0.0.1")
    status = {"addresses": [{"type": "InternalIP", "address": "127.0.0.1"}]}
    stand.admin.call("PATCH", f"{NODES}/control-1/status", {"status": status}, kind=MERGE)
    shared = ("--bind-address", "--tls-cert", "--tls-priv", "--tls-min")
    options = [word for word in stand.machine.command("kube-apiserver.service") if word.startswith(shared)]
    options += [f"--{purpose}kubeconfig={config}" for purpose in ("", "authentication-", "authorization-")]
    options += ["--secure-port=8443", "--metric-resolution=10s", "--kubelet-request-timeout=9s"]
    identity = Identity(stand.authority, tmp_path / "client.pem", "tester", "system:masters")
    api = Api(f"https://{stand.machine.localhost}:8443", stand.authority.certificate, identity)
    group = "/apis/metrics.k8s.io"

    def has_usage() -> bool:
        with suppress(ApiError, OSError):
            return bool(api.call("GET", f"{group}/v1beta1/nodes/control-1")["usage"] == {"cpu": "1", "memory": "1Mi"})
        api.close()
        return False

    with serving((certificate, key)) as kubelet:
        sample = "node_cpu_usage_seconds_total {0} {0}000\nnode_memory_working_set_bytes 1048576 {0}000\n"
        start = int(time.time())
        scrapes = [sample.format(second).encode() for second in range(start, start + 200, 10)]
        kubelet.answers["/metrics/resource"] = [body(scrape) for scrape in scrapes]
        options += [f"--kubelet-certificate-authority={certificate}", f"--kubelet-port={urlsplit(kubelet.url).port}"]
        with running(stand, "metrics-server", *options) as server:
            server.until_true(has_usage, "served the node's usage")
            assert api.call("GET", f"{group}/v1beta1/pods")["kind"] == "PodMetricsList"
            assert api.call("GET", group)["preferredVersion"]["version"] == "v1beta1"
            for path in ("/openapi/v2", f"/openapi/v3{group}/v1beta1"):
                assert '"io.k8s.metrics.pkg.apis.metrics.v1beta1.NodeMetrics"' in json.dumps(api.call("GET", path))
            assert "forbidden" not in server.said


def test_coredns_resolves_a_service(stand: Stand, tmp_path: Path) -> None:
    config = account(stand, "kube-system", "coredns")
    host = stand.machine.localhost
    corefile = tmp_path / "Corefile"
    corefile.write_text(f".:5300 {{\nbind {host}\nkubernetes cluster.local {{\nkubeconfig {config}\n}}\n}}\n")
    query = b"\0\1\1\0\0\1\0\0\0\0\0\0\3web\7default\3svc\7cluster\5local\0\0\1\0\1"  # type A; RFC 1035, section 4.1

    def answer() -> bytes:
        with socket.socket(type=socket.SOCK_DGRAM) as client, suppress(TimeoutError):
            client.settimeout(1)
            client.sendto(query, (host, 5300))
            return client.recv(512)
        return b""

    with running(stand, "coredns", f"-conf={corefile}") as server:
        server.until("CoreDNS-")
        service = {"metadata": {"name": "web"}, "spec": {"ports": [{"port": 80}]}}
        address = stand.admin.call("POST", "/api/v1/namespaces/default/services", service)["spec"]["clusterIP"]
        server.until_true(lambda: answer().endswith(socket.inet_aton(address)), "resolved the Service")


def test_the_provisioner_answers_a_claim_with_a_volume(stand: Stand) -> None:
    name = "local-path-provisioner"
    home = "/api/v1/namespaces/nodebake-storage"
    config = account(stand, "nodebake-storage", name)
    # The test does the work of the controller manager, the scheduler and the kubelet.
    if not stand.found(f"{home}/serviceaccounts/default"):
        stand.admin.call("POST", f"{home}/serviceaccounts", {"metadata": {"name": "default"}})
    annotations = {
        "volume.kubernetes.io/selected-node": "control-1",
        "volume.kubernetes.io/storage-provisioner": "rancher.io/local-path",
    }
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}
    claim = {"metadata": {"name": "data", "annotations": annotations}, "spec": spec}
    uid = stand.admin.call("POST", "/api/v1/namespaces/default/persistentvolumeclaims", claim)["metadata"]["uid"]
    helper = f"{home}/pods/helper-create-pvc-{uid}"
    options = ["--namespace=nodebake-storage", "--service-account-name=default", f"--kubeconfig={config}"]
    with running(stand, name, "start", "--health-port=0", *options) as provisioner:
        provisioner.until_true(lambda: bool(stand.found(helper)), "created its helper pod")
        stand.admin.call("PATCH", f"{helper}/status", {"status": {"phase": "Succeeded"}}, kind=MERGE)
        provisioner.until_true(lambda: bool(stand.found(f"/api/v1/persistentvolumes/pvc-{uid}")), "created a volume")
