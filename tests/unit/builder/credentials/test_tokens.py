"""Bootstrap tokens: one per kubelet, valid until installBy."""

import base64
import json
import re
from dataclasses import replace
from datetime import UTC, datetime, timedelta, timezone
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any

import pytest
import yaml

from nodebake.builder.credentials import store, tokens
from nodebake.builder.model.cluster import Cluster, Endpoint
from tests.support import samples

NOW = datetime(2026, 11, 23, 12, 0, tzinfo=UTC)


def token_secrets(cluster: Cluster, secrets: store.Secrets) -> list[dict[str, Any]]:
    """Return the Secrets in a control plane's node files."""
    file = tokens.for_control_plane(cluster, secrets)
    assert (file.path, file.mode, file.owner) == ("/etc/nodebake/objects/90-tokens.yaml", 0o600, "nodebake")
    content = json.loads(file.data or b"")
    assert yaml.safe_load(file.data or b"") == content, "kubectl reads it as YAML"
    assert (content["apiVersion"], content["kind"]) == ("v1", "List")
    items: list[dict[str, Any]] = content["items"]
    return items


def open_store(cluster: Cluster, tmp_path: Path) -> store.Secrets:
    return store.open(tmp_path / "secrets", cluster, now=NOW)


def test_a_token_is_a_valid_kubernetes_secret() -> None:
    node = samples.node("worker-1", "worker", 21)
    install_by = datetime(2026, 12, 24, 1, 0, 5, tzinfo=timezone(timedelta(hours=2)))
    secret = tokens.secret_object(node, store.Token("abc123", "0123456789abcdef"), install_by)
    assert secret == {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {
            "name": "bootstrap-token-abc123",
            "namespace": "kube-system",
            "labels": {"nodebake.local/machine": "worker-1"},
        },
        "type": "bootstrap.kubernetes.io/token",
        "stringData": {
            "token-id": "abc123",
            "token-secret": "0123456789abcdef",
            "expiration": "2026-12-23T23:00:05Z",
            "usage-bootstrap-authentication": "true",
            "description": "Lets the kubelet of worker-1 join.",
        },
    }


def test_only_machines_with_a_kubelet_have_a_token(tmp_path: Path) -> None:
    cluster = samples.external_etcd()
    secrets = open_store(cluster, tmp_path)
    objects = token_secrets(cluster, secrets)
    described = [secret["stringData"]["description"] for secret in objects]
    assert described == [
        f"Lets the kubelet of {name} join." for name in ("control-1", "control-2", "worker-1", "worker-2")
    ]
    assert {secret["stringData"]["expiration"] for secret in objects} == {"2027-02-21T12:00:00Z"}
    for secret in objects:
        text = secret["stringData"]
        assert re.fullmatch(r"[a-z0-9]{6}\.[a-z0-9]{16}", f"{text['token-id']}.{text['token-secret']}")
        assert secret["metadata"]["name"] == f"bootstrap-token-{text['token-id']}"
    assert len({secret["metadata"]["name"] for secret in objects}) == 4


def test_a_rekeyed_token_has_its_own_expiration(tmp_path: Path) -> None:
    cluster = samples.ha()
    open_store(cluster, tmp_path)
    secrets = store.rekey(tmp_path / "secrets", cluster, ["worker-2"], now=NOW + timedelta(days=100))
    ends = {
        secret["metadata"]["labels"][tokens.MACHINE]: secret["stringData"] for secret in token_secrets(cluster, secrets)
    }
    assert ends["worker-2"]["expiration"] == "2027-06-01T12:00:00Z"
    assert {text["expiration"] for name, text in ends.items() if name != "worker-2"} == {"2027-02-21T12:00:00Z"}


def test_a_denied_machine_has_no_token_in_the_cluster(tmp_path: Path) -> None:
    cluster = samples.ha()
    denied = replace(cluster, nodes=tuple(node._replace(denied=node.name == "worker-2") for node in cluster.nodes))
    secrets = open_store(denied, tmp_path)
    remaining = token_secrets(denied, secrets)
    assert remaining == [
        secret for secret in token_secrets(cluster, secrets) if "worker-2" not in str(secret["stringData"])
    ]
    assert len(remaining) == 5


@pytest.mark.parametrize(
    ("cluster", "server"),
    [
        (samples.ha(), "https://127.0.0.1:6443"),
        (samples.balanced(), "https://192.168.10.9:6443"),
        (
            samples.ha(load_balancer="external", control_plane_endpoint=Endpoint("api.example.org", 8443)),
            "https://api.example.org:8443",
        ),
        (samples.ha(vip=IPv4Address("192.168.10.9")), "https://127.0.0.1:6443"),
    ],
)
def test_a_worker_joins_through_its_balancer(cluster: Cluster, server: str, tmp_path: Path) -> None:
    secrets = open_store(cluster, tmp_path)
    file = tokens.bootstrap_kubeconfig(cluster, cluster.workers[0], secrets)
    assert (file.path, file.mode, file.owner) == ("/etc/kubernetes/bootstrap-kubelet.conf", 0o600, "root")
    assert file.data is not None
    config = yaml.safe_load(file.data)
    (entry,) = config["clusters"]
    assert entry["cluster"]["server"] == server
    ca = base64.b64decode(entry["cluster"]["certificate-authority-data"])
    assert ca == secrets.authorities["kubernetes"].cert_pem
    (user,) = config["users"]
    assert user["user"] == {"token": secrets.tokens["worker-1"].bearer}
    (context,) = config["contexts"]
    assert context["context"] == {"cluster": entry["name"], "user": user["name"]}
    assert config["current-context"] == context["name"]


def test_a_control_plane_joins_through_its_own_api_server(tmp_path: Path) -> None:
    cluster = samples.balanced()
    secrets = open_store(cluster, tmp_path)
    data = tokens.bootstrap_kubeconfig(cluster, cluster.control_planes[1], secrets).data
    assert data is not None
    assert yaml.safe_load(data)["clusters"][0]["cluster"]["server"] == "https://127.0.0.1:6443"
    assert secrets.tokens["control-2"].bearer in data.decode()


def test_the_same_bytes_again(tmp_path: Path) -> None:
    cluster = samples.ha()
    first = tokens.bootstrap_kubeconfig(cluster, cluster.workers[0], open_store(cluster, tmp_path))
    assert tokens.bootstrap_kubeconfig(cluster, cluster.workers[0], open_store(cluster, tmp_path)) == first


def test_no_token_but_its_own_reaches_a_machine(tmp_path: Path) -> None:
    cluster = samples.ha()
    secrets = open_store(cluster, tmp_path)
    for node in cluster.kubelets:
        data = tokens.bootstrap_kubeconfig(cluster, node, secrets).data
        assert data is not None
        holds = [name for name, token in secrets.tokens.items() if token.secret.encode() in data]
        assert holds == [node.name]
