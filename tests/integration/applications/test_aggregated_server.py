"""Run upstream's example of an aggregated API server against a cluster that has Nodebake's objects."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from nodebake.agent.kube.client import Api, ApiError
from nodebake.agent.kube.client_certificates import Identity
from nodebake.builder.addons.parts import READ
from nodebake.builder.credentials.kubeconfig import Credential, kubeconfig
from nodebake.builder.model.resources import RBAC, resource, rule
from tests.support import samples, upstream
from tests.support.kubernetes.plane import Stand, begun, is_ready
from tests.support.machines.layout import Running, on_loopback

NAME = "sample-apiserver"
PORT = 8443


@pytest.mark.long
def test_an_aggregated_api_server_works_with_the_usual_permissions(binaries: Path, tmp_path: Path) -> None:
    program = upstream.kubernetes_program("k8s.io/sample-apiserver")
    control_plane = samples.node("control-1", "control-plane", 11, runs_etcd=True)
    cluster = on_loopback(samples.ha(nodes=(control_plane,)))
    with begun(tmp_path, binaries, cluster) as (stand, server):
        server.until_true(lambda: is_ready(stand.admin), "ready")
        with stand.daemon(stand.artifact(1)):
            stand.applied(1)
        identity = Identity(stand.authority, tmp_path / "client.pem", "tester", "system:masters")
        api = Api(f"https://{stand.machine.localhost}:{PORT}", stand.authority.certificate, identity)
        with aggregated_server(stand, program, service_account(stand)) as sample:
            sample.until_true(lambda: is_ready(api) and is_authenticated(api), "ready")
            # Admission handles this request only after the server has loaded all policies.
            flunder = resource("wardle.example.com/v1alpha1", "Flunder", "first")
            api.call("POST", "/apis/wardle.example.com/v1alpha1/namespaces/default/flunders", flunder)
            assert "cannot list resource" not in sample.said
            assert is_ready(api)


def is_authenticated(api: Api) -> bool:
    """Return whether the server has loaded the CA of clients. The server is ready before that."""
    try:
        api.call("GET", "/apis/wardle.example.com/v1alpha1/flunders")
    except ApiError:
        api.close()
        return False
    return True


def service_account(stand: Stand) -> str:
    """Create an account with the permissions that the conformance test grants. Return a token for the account.

    The source is test/e2e/apimachinery/aggregator.go in Kubernetes 1.37.
    """
    accounts = "/api/v1/namespaces/default/serviceaccounts"
    stand.admin.call("POST", accounts, {"metadata": {"name": NAME}})
    rules = [
        rule("", "namespaces", READ),
        rule("admissionregistration.k8s.io", "*", READ),
        rule("flowcontrol.apiserver.k8s.io", "prioritylevelconfigurations flowschemas", READ),
    ]
    stand.admin.call("POST", f"/apis/{RBAC}/v1/clusterroles", {"metadata": {"name": NAME}, "rules": rules})
    for bindings, kind, role in (
        ("clusterrolebindings", "ClusterRole", NAME),
        ("clusterrolebindings", "ClusterRole", "system:auth-delegator"),
        ("namespaces/kube-system/rolebindings", "Role", "extension-apiserver-authentication-reader"),
    ):
        binding = {
            "metadata": {"name": f"{NAME}:{role}"},
            "roleRef": {"apiGroup": RBAC, "kind": kind, "name": role},
            "subjects": [{"kind": "ServiceAccount", "namespace": "default", "name": NAME}],
        }
        stand.admin.call("POST", f"/apis/{RBAC}/v1/{bindings}", binding)
    return str(stand.admin.call("POST", f"{accounts}/{NAME}/token", {"spec": {}})["status"]["token"])


@contextmanager
def aggregated_server(stand: Stand, program: Path, token: str) -> Iterator[Running]:
    """Run the server with the etcd and the serving certificate of kube-apiserver."""
    config = stand.folder / f"{NAME}.conf"
    authority = stand.authority.certificate.read_bytes()
    config.write_bytes(kubeconfig({NAME: stand.server}, authority=authority, credential=Credential(NAME, token=token)))
    shared = ("--bind-address", "--etcd-servers", "--etcd-ca", "--etcd-cert", "--etcd-key", "--tls-cert", "--tls-priv")
    options = [word for word in stand.machine.command("kube-apiserver.service") if word.startswith(shared)]
    options += [f"--{purpose}kubeconfig={config}" for purpose in ("", "authentication-", "authorization-")]
    log = stand.folder / f"{NAME}.log"
    with log.open("wb") as output:
        process = subprocess.Popen([program, f"--secure-port={PORT}", *options], stdout=output, stderr=output)
    try:
        yield Running(process, log)
    finally:
        process.kill()
        process.wait()
