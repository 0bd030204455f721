"""Test the controller on control planes: its decisions alone, and the whole daemon with a real API server."""

import base64
import gzip
import itertools
import json
import os
import random
import re
import signal
import socket
import ssl
import threading
import time
import tracemalloc
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import cache
from ipaddress import IPv4Network
from pathlib import Path
from secrets import token_hex
from typing import Any, cast

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import NameOID

from nodebake.agent.controller import inventory, inventory_configmap
from nodebake.agent.controller.nodes import admission, bootstrap_tokens, csr_approver, csr_rules, node_labels
from nodebake.agent.controller.nodes.csr_rules import Decision
from nodebake.agent.helpers import wait_for_api
from nodebake.agent.kube import client_certificates, workqueue
from nodebake.agent.kube.backoff import KeyedBackoff
from nodebake.agent.kube.client import MERGE, Api, ApiError
from nodebake.agent.kube.informer import Informer
from nodebake.agent.kube.resources import CONFIG_MAPS, NODES
from nodebake.builder.credentials import store
from nodebake.builder.model.cluster import Cluster, LocalVolume, ManifestFile
from nodebake.protocol.errors import AgentError
from nodebake.protocol.types import Json
from nodebake.protocol.updates.ancestry import REPAIR
from nodebake.protocol.updates.facts import REVOKED, Facts
from nodebake.protocol.updates.generation import Generation, Lineage
from tests.support import samples
from tests.support.kubernetes.plane import (
    CLIENT,
    KEY,
    RECORD,
    SERVING,
    PrivateKey,
    Stand,
    address,
    bake,
    begun,
    eventually,
    is_ready,
    key,
    pause,
    request_pem,
)
from tests.support.machines.layout import on_loopback

NOW = datetime(2026, 12, 1, tzinfo=UTC)
WORKER_1_IS_DENIED = "the machine worker-1 gets no certificate, because the cluster file lists it as denied"
RBAC = "/apis/rbac.authorization.k8s.io/v1"
# ---- decisions about certificate requests


def document(cluster: Cluster, generation: int = 7, **changes: Any) -> bytes:
    """Return the JSON of a cluster's inventory. The kubelets' token IDs are token0, token1 ..."""
    listed = [
        {
            "name": node.name,
            "role": node.role,
            "addresses": [str(address) for address in node.addresses],
            "tokenId": f"token{place}",
            "labels": dict(node.labels),
            "taints": node.taints,
            "storage": node.storage,
            "denied": node.denied,
        }
        for place, node in enumerate(cluster.kubelets)
    ]
    content = {"generation": generation, "approval": cluster.approval, "installBy": "2027-02-21T12:00:00Z"}
    lineage = Lineage(Generation(generation)).document()
    return json.dumps({**content, "lineage": lineage, "kubelets": listed, **changes}).encode()


def named(cluster: Cluster, name: str, **changes: Any) -> Cluster:
    """Return the cluster with a change of one machine."""
    return replace(cluster, nodes=tuple(n._replace(**changes) if n.name == name else n for n in cluster.nodes))


INVENTORY = inventory.parse(document(samples.ha()))  # worker-1 is token3 at 192.168.10.21
DENIED = inventory.parse(document(named(samples.ha(), "worker-1", denied=True)))
GROUP = inventory.parse(document(samples.ha(approval="group")))

BY_TOKEN = csr_rules.Csr(
    name="node-csr-1",
    signer=CLIENT,
    username="system:bootstrap:token3",
    groups=("system:bootstrappers", "system:authenticated"),
    usages=frozenset(("digital signature", "client auth")),
    pem=request_pem("system:node:worker-1"),
)
RENEWAL = replace(BY_TOKEN, username="system:node:worker-1", groups=("system:nodes", "system:authenticated"))
SERVED = [x509.DNSName("worker-1"), address("192.168.10.21")]
SERVING_REQUEST = replace(
    RENEWAL,
    signer=SERVING,
    usages=frozenset(("digital signature", "server auth")),
    pem=request_pem("system:node:worker-1", sans=SERVED),
)


def packed(**changes: Any) -> str:
    return base64.b64encode(gzip.compress(document(samples.ha(), **changes))).decode()


def verdict(
    request: csr_rules.Csr, known_nodes: inventory.Inventory = INVENTORY, now: datetime = NOW, **changes: Any
) -> csr_rules.Verdict:
    return csr_rules.decide(replace(request, **changes), known_nodes, now)


def test_requests_of_kubelets_are_approved() -> None:
    first = verdict(BY_TOKEN)
    assert (first.decision, first.reason) == (
        Decision.APPROVE,
        "the client certificate of worker-1 matches the inventory",
    )
    assert first.binding is not None and re.fullmatch("[0-9a-f]{64}", first.binding.key)
    assert (first.binding.token_id, first.binding.node) == ("token3", "worker-1")
    renewed = verdict(RENEWAL)
    assert (renewed.decision, renewed.binding) == (Decision.APPROVE, None)
    assert verdict(SERVING_REQUEST) == csr_rules.Verdict(
        Decision.APPROVE, "the serving certificate of worker-1 matches the inventory"
    )


def test_requests_with_other_key_types_are_approved() -> None:
    pem = request_pem("system:node:worker-1", signed_with=rsa.generate_private_key(65537, 2048))
    usages = frozenset(("digital signature", "key encipherment", "client auth"))
    assert verdict(BY_TOKEN, usages=usages, pem=pem).decision == Decision.APPROVE


def test_a_token_is_bound_to_the_public_key() -> None:
    other = verdict(BY_TOKEN, pem=request_pem("system:node:worker-1", signed_with=key())).binding
    again = verdict(BY_TOKEN, pem=request_pem("system:node:worker-1")).binding  # ECDSA signs differently each time
    assert again == verdict(BY_TOKEN).binding != other


@pytest.mark.parametrize("which", [["worker-1"], ["192.168.10.21"]])
def test_a_serving_certificate_may_have_fewer_names(which: list[str]) -> None:
    sans = [name for name in SERVED if str(name.value) in which]
    assert verdict(SERVING_REQUEST, pem=request_pem("system:node:worker-1", sans=sans)).decision == Decision.APPROVE


BROKEN = request_pem("system:node:worker-1").replace(b"\n-----END", b"\nAAAA\n-----END")
USAGES = BY_TOKEN.usages
URI = x509.UniformResourceIdentifier("spiffe://worker-1")


def forged() -> bytes:
    """Return a certificate request with an invalid signature."""
    ours = base64.b64decode(b"".join(request_pem("system:node:worker-1").splitlines()[1:-1]))
    parsed = x509.load_der_x509_csr(ours)
    broken = ours.replace(parsed.signature, parsed.signature[:-1] + bytes([parsed.signature[-1] ^ 1]))
    encoded = base64.encodebytes(broken)
    return b"-----BEGIN CERTIFICATE REQUEST-----\n" + encoded + b"-----END CERTIFICATE REQUEST-----\n"


@pytest.mark.parametrize(
    ("request_", "changes", "why"),
    [
        # Names
        (BY_TOKEN, {"pem": request_pem("system:node:worker-2")}, "for the name system:node:worker-2"),
        (BY_TOKEN, {"pem": request_pem("worker-1")}, "for the name worker-1"),
        (BY_TOKEN, {"pem": request_pem("system:node:worker-1\n")}, "for the name"),
        (BY_TOKEN, {"pem": request_pem("system:admin")}, "for the name system:admin"),
        (RENEWAL, {"pem": request_pem("system:node:worker-2")}, "for the name system:node:worker-2"),
        (SERVING_REQUEST, {"pem": request_pem("system:node:worker-2", sans=SERVED)}, "for the name"),
        # Organizations
        (BY_TOKEN, {"pem": request_pem("system:node:worker-1", ["system:masters"])}, "organization system:masters"),
        (BY_TOKEN, {"pem": request_pem("system:node:worker-1", [])}, "organization none"),
        (
            BY_TOKEN,
            {"pem": request_pem("system:node:worker-1", ["system:nodes", "system:masters"])},
            "organization system:nodes, system:masters",
        ),
        (SERVING_REQUEST, {"pem": request_pem("system:node:worker-1", ["x"], sans=SERVED)}, "organization x"),
        (
            BY_TOKEN,
            {"pem": request_pem("system:node:worker-1", more=[x509.NameAttribute(NameOID.COMMON_NAME, "root")])},
            "for the name system:node:worker-1, root",
        ),
        (
            BY_TOKEN,
            {
                "pem": request_pem(
                    "system:node:worker-1", more=[x509.NameAttribute(NameOID.ORGANIZATIONAL_UNIT_NAME, "x")]
                )
            },
            "more than a name and an organization",
        ),
        # Alternative names
        (BY_TOKEN, {"pem": request_pem("system:node:worker-1", sans=SERVED)}, "not have alternative names"),
        (RENEWAL, {"pem": request_pem("system:node:worker-1", sans=SERVED)}, "not have alternative names"),
        (SERVING_REQUEST, {"pem": request_pem("system:node:worker-1")}, "needs an address or a name"),
        (
            SERVING_REQUEST,
            {"pem": request_pem("system:node:worker-1", sans=[*SERVED, address("192.168.10.22")])},
            "192.168.10.22 is not an address of worker-1",
        ),
        (
            SERVING_REQUEST,
            {"pem": request_pem("system:node:worker-1", sans=[address("::ffff:192.168.10.21")])},
            "is not an address of worker-1",
        ),
        (
            SERVING_REQUEST,
            {"pem": request_pem("system:node:worker-1", sans=[*SERVED, x509.DNSName("kubernetes.default.svc")])},
            "kubernetes.default.svc is not the name worker-1",
        ),
        (
            SERVING_REQUEST,
            {"pem": request_pem("system:node:worker-1", sans=[x509.DNSName("192.168.10.22")])},
            "192.168.10.22 is not the name worker-1",
        ),
        (SERVING_REQUEST, {"pem": request_pem("system:node:worker-1", sans=[*SERVED, URI])}, "of type Uniform"),
        (
            SERVING_REQUEST,
            {"pem": request_pem("system:node:worker-1", sans=[*SERVED, x509.RFC822Name("a@worker-1")])},
            "of type RFC822Name",
        ),
        # Extensions
        (
            BY_TOKEN,
            {"pem": request_pem("system:node:worker-1", extension=x509.BasicConstraints(ca=True, path_length=None))},
            "unexpected extensions: 2.5.29.19",
        ),
        # Usages
        (BY_TOKEN, {"usages": USAGES | {"server auth"}}, "unexpected usages: server auth"),
        (BY_TOKEN, {"usages": USAGES | {"any"}}, "unexpected usages: any"),
        (BY_TOKEN, {"usages": frozenset({"digital signature"})}, "client auth is missing"),
        (SERVING_REQUEST, {"usages": SERVING_REQUEST.usages | {"client auth"}}, "unexpected usages: client auth"),
        (SERVING_REQUEST, {"usages": USAGES}, "server auth is missing"),
        # Users and groups
        (BY_TOKEN, {"groups": ("system:authenticated",)}, "not in the group system:bootstrappers"),
        (RENEWAL, {"groups": ("system:authenticated",)}, "not in the group system:nodes"),
        (SERVING_REQUEST, {"groups": ("system:bootstrappers",)}, "not in the group system:nodes"),
        (
            SERVING_REQUEST,
            {"username": BY_TOKEN.username, "groups": BY_TOKEN.groups},
            "a bootstrap token is only valid for client certificates",
        ),
        # Malformed requests
        (BY_TOKEN, {"pem": b""}, "larger than 16 kB"),
        (BY_TOKEN, {"pem": b"x" + BY_TOKEN.pem}, "not exactly one PEM block"),
        (BY_TOKEN, {"pem": BY_TOKEN.pem * 2}, "not exactly one PEM block"),
        (BY_TOKEN, {"pem": BY_TOKEN.pem.replace(b"CERTIFICATE REQUEST", b"CERTIFICATE")}, "not exactly one PEM block"),
        (BY_TOKEN, {"pem": BROKEN}, "cannot parse the certificate request"),
        (BY_TOKEN, {"pem": forged()}, "signature of the certificate request is not valid"),
    ],
)
def test_wrong_requests_are_denied_with_a_reason(request_: csr_rules.Csr, changes: dict[str, Any], why: str) -> None:
    result = verdict(request_, **changes)
    assert (result.decision, result.binding) == (Decision.DENY, None), result.reason
    assert why in result.reason
    assert result.reason.isprintable()


@pytest.mark.parametrize("request_", [BY_TOKEN, RENEWAL, SERVING_REQUEST])
def test_requests_of_denied_machines_are_denied(request_: csr_rules.Csr) -> None:
    assert verdict(request_, DENIED) == csr_rules.Verdict(Decision.DENY, WORKER_1_IS_DENIED)


def test_an_admission_ends_and_is_only_for_workers() -> None:
    now = NOW + timedelta(days=365)
    later = now + timedelta(seconds=1)
    assert csr_rules.decide(BY_TOKEN, INVENTORY, now, later).decision == Decision.APPROVE
    assert "has expired" in csr_rules.decide(BY_TOKEN, INVENTORY, later, later).reason
    assert csr_rules.decide(BY_TOKEN, DENIED, now, later).reason == WORKER_1_IS_DENIED
    of_plane = replace(BY_TOKEN, username="system:bootstrap:token0", pem=request_pem("system:node:control-1"))
    assert "has expired" in csr_rules.decide(of_plane, INVENTORY, now, later).reason


def test_install_by_ends_tokens_but_not_renewals() -> None:
    end = INVENTORY.kubelets["worker-1"].install_by
    assert verdict(BY_TOKEN, now=end - timedelta(seconds=1)).decision == Decision.APPROVE
    late = verdict(BY_TOKEN, now=end)
    assert (late.decision, late.reason) == (
        Decision.DENY,
        "the bootstrap token of worker-1 has expired: the deadline for installing the machine (installBy)"
        " was 2027-02-21T12:00:00+00:00. To let a worker join, run on a control plane: sudo nodebake admit worker-1",
    )
    assert verdict(RENEWAL, now=end + timedelta(days=999)).decision == Decision.APPROVE


@pytest.mark.parametrize(
    ("request_", "username", "why"),
    [
        (
            BY_TOKEN,
            "system:bootstrap:tokenx",
            "token tokenx is not in the cluster's inventory of machines (generation 7)",
        ),
        (
            RENEWAL,
            "system:node:worker-9",
            "the node worker-9 is not in the cluster's inventory of machines (generation 7)",
        ),
        (RENEWAL, "system:node:", "the node  is not in the cluster's inventory"),
        (BY_TOKEN, "kubernetes-admin", "An administrator has to decide"),
    ],
)
def test_requests_of_unknown_machines_stay_pending(request_: csr_rules.Csr, username: str, why: str) -> None:
    result = verdict(request_, username=username)
    assert result.decision == Decision.WAIT
    assert why in result.reason


def test_in_group_mode_client_certificates_are_ignored() -> None:
    assert verdict(BY_TOKEN, GROUP).decision == Decision.IGNORE
    assert verdict(RENEWAL, GROUP).decision == Decision.IGNORE
    assert verdict(SERVING_REQUEST, GROUP).decision == Decision.APPROVE
    assert verdict(SERVING_REQUEST, GROUP, username=BY_TOKEN.username).decision == Decision.DENY


def test_only_undecided_requests_for_kubelet_signers_are_considered() -> None:
    spec: Json = {"signerName": CLIENT, "request": base64.b64encode(BY_TOKEN.pem).decode()}
    spec |= {"username": BY_TOKEN.username, "groups": list(BY_TOKEN.groups), "usages": list(BY_TOKEN.usages)}
    waiting = {"metadata": {"name": "node-csr-1", "resourceVersion": "5"}, "spec": spec}
    assert csr_approver.pending_csr(waiting) == replace(BY_TOKEN, version="5")
    assert (
        csr_approver.pending_csr({**waiting, "spec": {**spec, "signerName": "kubernetes.io/kube-apiserver-client"}})
        is None
    )
    for kind in ("Approved", "Denied", "Failed"):
        assert csr_approver.pending_csr({**waiting, "status": {"conditions": [{"type": kind}]}}) is None


def test_large_requests_are_not_kept_in_memory() -> None:
    spec = {"signerName": CLIENT, "request": "A" * 1_400_000}
    kept = csr_approver.pending_csr({"metadata": {"name": "x", "resourceVersion": "5"}, "spec": spec})
    assert kept is not None and kept.pem == b""


# ---- the inventory, labels, the queue


def held(config_map: Json) -> inventory_configmap.InventoryRecord:
    """Return the record that is read from a ConfigMap after the API server stored it."""
    return inventory_configmap.read({**config_map, "metadata": {**config_map["metadata"], "resourceVersion": "42"}})


def test_a_record_survives_storage_in_a_config_map() -> None:
    written = inventory_configmap.InventoryRecord(INVENTORY, True, {"ConfigMap x/y": "no"}, "42")
    config_map = inventory_configmap.config_map(written)
    assert config_map == inventory_configmap.config_map(written), "the same bytes"
    assert {key: config_map["data"][key] for key in ("generation", "applied")} == {"generation": "7", "applied": "7"}
    assert held(config_map) == written
    assert held(inventory_configmap.config_map(replace(written, applied=False))).applied is False


def gzipped(data: bytes) -> str:
    return base64.b64encode(gzip.compress(data)).decode()


@cache  # as a constant, it would cost each worker seconds while pytest collects the tests
def bomb() -> str:
    return gzipped(bytes(400 << 20))


NESTED = gzipped(b"[" * 500_000)


@pytest.mark.parametrize(
    "changes",
    [
        {"data": {"applied": None}},
        *({"binaryData": {"inventory.json.gz": value}} for value in (None, "x", NESTED, gzipped(b"[]"))),
        *({"binaryData": {"refused.json.gz": value}} for value in (None, "x", NESTED, gzipped(b"[]"))),
        {"binaryData": {"inventory.json.gz": gzipped(b"[]" * 99)[:-12]}},
        {"binaryData": {"inventory.json.gz": packed(installBy="2027-02-21T12:00:00")}},
        {"binaryData": {"inventory.json.gz": packed(approval="anybody")}},
        {"binaryData": {"inventory.json.gz": packed(generation=10**400)}},
    ],
)
def test_a_damaged_config_map_is_ignored(changes: Json) -> None:
    assert_config_map_is_ignored(changes)


@pytest.mark.slow
@pytest.mark.parametrize("key", ["inventory.json.gz", "refused.json.gz"])
def test_a_config_map_with_a_gzip_bomb_is_ignored(key: str) -> None:
    assert_config_map_is_ignored({"binaryData": {key: bomb()}})


def assert_config_map_is_ignored(changes: Json) -> None:
    config_map = inventory_configmap.config_map(inventory_configmap.InventoryRecord(INVENTORY))
    for part, values in changes.items():
        config_map[part] = {key: value for key, value in {**config_map[part], **values}.items() if value is not None}
    tracemalloc.start()
    try:
        assert held(config_map) == inventory_configmap.InventoryRecord(None, version="42")
        assert tracemalloc.get_traced_memory()[1] < 64 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("wrong", [{}, {"data": None}, {"data": [], "binaryData": 5}])
def test_a_malformed_config_map_is_ignored(wrong: Json) -> None:
    assert inventory_configmap.read(
        {"metadata": {"resourceVersion": "42"}, **wrong}
    ) == inventory_configmap.InventoryRecord(None, version="42")


def test_the_controller_reads_the_inventory_of_an_artifact(tmp_path: Path) -> None:
    cluster = named(samples.ha(), "worker-2", storage="fast", labels=(("a/b", "c"),), denied=True)
    secrets = store.open(tmp_path / "secrets", cluster, now=NOW)
    read = inventory.read_artifact(bake(tmp_path / "artifact", cluster, cluster.control_planes[0], secrets, 3))
    assert read.inventory.generation == 3
    assert {kubelet.install_by for kubelet in read.inventory.kubelets.values()} == {secrets.install_by}
    kubelet = read.inventory.kubelets["worker-2"]
    assert kubelet == read.inventory.by_token[secrets.tokens["worker-2"].id]
    assert kubelet.addresses == frozenset(("192.168.10.22",)) and kubelet.denied
    assert kubelet.labels == {
        "a/b": "c",
        "node-role.kubernetes.io/worker": "",
        "node-restriction.kubernetes.io/storage": "fast",
    }
    assert set(read.tokens) == {secrets.tokens[node.name].id for node in cluster.kubelets if node.name != "worker-2"}


def test_the_inventory_of_the_largest_cluster_fits_into_a_config_map() -> None:
    """The API server accepts 1 MiB. Token IDs are random, so they do not compress."""
    workers = [samples.node(f"worker-{i}", "worker", i % 250) for i in range(5000)]
    letters = "abcdefghijklmnopqrstuvwxyz0123456789"
    content = json.loads(document(samples.ha(nodes=(*samples.ha().nodes[:3], *workers))))
    for place, kubelet in enumerate(content["kubelets"]):
        kubelet["tokenId"] = "".join(letters[place * prime % 36] for prime in (7919, 104729, 1299709, 15485863, 31, 7))
    refused = {f"PersistentVolume worker-{i}-data": "spec is immutable after creation " * 8 for i in range(10_000)}
    config_map = inventory_configmap.config_map(
        inventory_configmap.InventoryRecord(inventory.parse(json.dumps(content).encode()), True, refused)
    )
    assert len(json.dumps(config_map)) < 1 << 19


@pytest.mark.parametrize(
    ("current", "wanted", "patch"),
    [
        ({}, {"a": ""}, {"a": ""}),
        ({"a": ""}, {"a": ""}, {}),
        ({"a": "1", "other": "x"}, {"a": "2"}, {"a": "2"}),
        ({inventory.STORAGE_LABEL: "fast"}, {"a": ""}, {"a": "", inventory.STORAGE_LABEL: None}),
        ({inventory.STORAGE_LABEL: "fast"}, {inventory.STORAGE_LABEL: "slow"}, {inventory.STORAGE_LABEL: "slow"}),
    ],
)
def test_only_different_labels_are_patched(current: Json, wanted: Json, patch: Json) -> None:
    assert node_labels.label_patch(current, wanted) == patch


def test_the_queue_keeps_each_name_once_at_its_earliest_time() -> None:
    queue = workqueue.WorkQueue("test")
    queue.add("a")
    queue.add("a", 3600)
    queue.add("a")
    queue.add("b", 3600)
    assert queue.take() == "a"
    started = time.monotonic()
    queue.add("later", 0.2)
    assert queue.take() == "later"
    assert time.monotonic() - started > 0.15
    queue.add("b")
    assert queue.take() == "b"


def test_new_names_do_not_delay_old_ones_forever() -> None:
    queue = workqueue.WorkQueue("test")
    arrived = itertools.count()
    queue.add_all(f"{next(arrived)}" for _ in range(50))
    overtaken = []
    for taken in range(2_000):
        overtaken.append(taken - int(queue.take()))
        queue.add(f"{next(arrived)}")
    assert max(overtaken) < 100


def test_controllers_process_names_in_different_orders() -> None:
    orders = []
    for _ in range(2):
        queue = workqueue.WorkQueue("test")
        queue.add_all(map(str, range(1_000)))
        orders.append([queue.take() for _ in range(1_000)])
    assert sorted(orders[0]) == sorted(orders[1])
    assert sum(first == other for first, other in zip(*orders, strict=True)) < 100


def test_a_failure_delays_only_its_own_name_with_growing_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    """Requests can be crafted so that any of these errors answers them. The clock is simulated."""
    queue = workqueue.WorkQueue("test")
    now = 1000.0
    looks: list[tuple[str, float]] = []
    slept: dict[str, float] = {}  # name -> the longest pause in seconds that its failure caused for all names
    errors: dict[str, Exception] = {
        f"refused-{code}": ApiError(code, "no") for code in (400, 401, 403, 409, 422, 429, 500, 503, 504)
    }
    errors |= {"hangs": TimeoutError(), "breaks off": ConnectionResetError(), "unforeseen": RecursionError()}

    def look(name: str) -> float | None:
        nonlocal now
        now += 0.01
        looks.append((name, now))
        if len(looks) == 2_000:
            raise SystemExit
        if name in errors:
            raise errors[name]
        queue.add("next")
        return None

    def sleep(seconds: float) -> None:
        nonlocal now
        now += seconds
        name = looks[-1][0]
        slept[name] = max(seconds, slept.get(name, 0))

    monkeypatch.setattr(time, "monotonic", lambda: now)
    monkeypatch.setattr(time, "sleep", sleep)
    queue.add_all([*errors, "next"])
    with pytest.raises(SystemExit):
        queue.run(look)
    assert slept.keys() == {"refused-429", "refused-503", "hangs", "breaks off"}, "the API server is overloaded or away"
    assert max(slept.values()) <= 1.2
    for name in errors:
        times = [when for looked_at, when in looks if looked_at == name]
        for seconds, (before, after) in zip((0.25, 0.5, 1, 2), itertools.pairwise(times), strict=False):
            assert after - before >= seconds
    places = [place for place, (name, _) in enumerate(looks) if name == "next"]
    between = max(after - before - 1 for before, after in itertools.pairwise(places))
    assert between <= 2 * len(errors), "a name waits for those before it, and for as many that come later"


def test_repeated_writes_become_less_frequent(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 1000.0
    monkeypatch.setattr(time, "monotonic", lambda: now)
    pauses = KeyedBackoff(maximum=60, reset_after=600)
    writes = 0
    for _ in range(3600 * 10):  # one hour in which each write is reverted at once
        if pauses.remaining("node") == 0:
            pauses.extend("node")
            writes += 1
        now += 0.1
    assert 60 < writes < 70
    assert pauses.extend("other") == 0.25
    now += 60 + 601
    assert pauses.extend("node") == 0.25
    assert list(pauses._pauses) == ["node"], "others are forgotten"


class Scripted:
    """A client whose API server gives these answers to lists and watches, and then ends the test."""

    def __init__(self, lists: Iterable[Json], watches: Iterable[list[tuple[str, Json]] | Exception]) -> None:
        self.lists = iter(lists)
        self.watches = iter(watches)
        self.asked: list[str] = []

    def call(self, method: str, path: str, *, query: Mapping[str, str], accept: str) -> Json:
        self.asked.append("list" + (f" from {query['continue']}" if "continue" in query else ""))
        return next(self.lists)

    def watch(self, path: str, query: Mapping[str, str], accept: str) -> Iterator[tuple[str, Json]]:
        self.asked.append(f"watch from {query['resourceVersion']}")
        for events in self.watches:
            if isinstance(events, Exception):
                raise events
            return iter(events)
        raise SystemExit


def thing(name: str, version: int, **fields: Any) -> Json:
    return {"metadata": {"name": name, "resourceVersion": str(version)}, **fields}


def page(version: int, *items: Json, follow: str = "") -> Json:
    return {"metadata": {"resourceVersion": str(version), "continue": follow}, "items": list(items)}


def test_a_mirror_lists_again_only_if_its_version_has_expired(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "sleep", lambda seconds: None)
    server = Scripted(
        [page(5, thing("a", 1, x=1), follow="here"), page(5, thing("b", 2, x=2)), page(20, thing("b", 2, x=2))],
        [
            [("MODIFIED", thing("a", 6, x=9)), ("ADDED", thing("c", 7, x=None)), ("BOOKMARK", thing("", 8))],
            ConnectionError("away"),
            [("DELETED", thing("b", 9, x=2)), ("ADDED", thing("b", 10, x=2)), ("MODIFIED", thing("b", 11))],
            ApiError(410, "too old"),
            [],
        ],
    )
    seen: list[tuple[str, int | None, int | None]] = []
    complete: list[str] = []
    copy: Informer[int] = Informer(
        "things",
        cast(Api, server),
        "/things",
        lambda item: cast("int | None", item["x"]),  # None is not stored, and a missing key raises KeyError
        lambda *change: seen.append(change),
        lambda: complete.append("list"),
    )
    with pytest.raises(SystemExit):
        copy.run()
    assert server.asked == [
        "list",
        "list from here",
        "watch from 5",
        "watch from 8",
        "watch from 8",
        "watch from 11",
        "list",
        "watch from 20",
        "watch from 20",
    ]
    assert seen == [("a", None, 1), ("b", None, 2), ("a", 1, 9), ("b", 2, None), ("b", None, 2), ("a", 9, None)]
    assert (copy.names(), copy.get("b"), complete) == (["b"], 2, ["list", "list"])


def test_an_informer_keeps_equal_names_of_different_namespaces_apart() -> None:
    """Otherwise the limit for certificate requests would count such requests once."""
    items = [{"metadata": {"name": "a", "namespace": namespace}} for namespace in ("first", "second")]
    server = Scripted([page(5, *items)], [])
    copy: Informer[int] = Informer("things", cast(Api, server), "/things", lambda _: 1, lambda *_: None, lambda: None)
    with pytest.raises(SystemExit):
        copy.run()
    assert copy.names() == ["first/a", "second/a"]


# ---- the whole daemon


@pytest.fixture(scope="module")
def started(binaries: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Stand, str]]:
    """Run a new cluster. Yield it, and the output of a controller that started before the API server was ready."""
    plane = samples.node("control-1", "control-plane", 11, runs_etcd=True)
    workers = [samples.node(f"worker-{i}", "worker", 20 + i) for i in (1, 2, 3, 4)]
    cluster = on_loopback(samples.ha(nodes=(plane, *workers)))
    folder = tmp_path_factory.mktemp("plane")
    with begun(folder, binaries, cluster) as (stand, server):
        with stand.daemon(stand.artifact(1)) as running:
            server.until_true(lambda: is_ready(stand.admin), "ready")
            stand.applied(1)
            running.until("inventory of machines now has generation 1")
            running.until("generation 1 of the Kubernetes objects is applied")
            said = running.said
        # The tests reuse the names of Nodes, and set their conditions. The monitor would reset those to Unknown.
        with stand.machine.running("kube-controller-manager.service", "--node-monitor-period=1h") as manager:
            manager.until(r"[Ss]uccessfully acquired lease")
            yield stand, said


@pytest.fixture
def plane(started: tuple[Stand, str]) -> Stand:
    stand, _ = started
    stand.clean()
    return stand


def test_a_new_cluster_gets_its_objects(started: tuple[Stand, str]) -> None:
    stand, said = started
    lines = said.splitlines()
    assert "generation 1 of the Kubernetes objects is applied" in lines
    # A new API server may still lack its default namespaces.
    assert not [line for line in lines if "trying again" in line and "namespaces" not in line], said
    binding = stand.admin.call("GET", f"{RBAC}/clusterrolebindings/nodebake:node-bootstrapper")
    coredns = stand.admin.call("GET", "/apis/apps/v1/namespaces/kube-system/deployments/coredns")
    for item in (binding, coredns):
        assert {(manager["manager"], manager["operation"]) for manager in item["metadata"]["managedFields"]} >= {
            ("nodebake", "Apply")
        }
    assert not list((stand.folder / "runtime-control-1").glob("apply*")), "the privileged certificate is gone"


def kubelets_request(stand: Stand, node: str, signed_with: PrivateKey, serving: bool = False) -> bytes:
    """Return the certificate request of a machine's kubelet."""
    addresses = next(machine for machine in stand.cluster.nodes if machine.name == node).addresses
    sans = [x509.DNSName(node), *map(x509.IPAddress, addresses)] if serving else []
    return request_pem(f"system:node:{node}", sans=sans, signed_with=signed_with)


def digest(signed_with: PrivateKey) -> str:
    return csr_rules.key_digest(x509.load_pem_x509_csr(request_pem("x", signed_with=signed_with)))


def test_a_machine_joins(plane: Stand) -> None:
    with plane.daemon(plane.artifact(1)) as running:
        eventually(lambda: plane.brought() == {node.name for node in plane.cluster.nodes}, "every machine has a token")
        plane.ask("first", kubelets_request(plane, "worker-1", KEY), token=plane.bearer("worker-1"))
        assert plane.outcome("first") == ("Approved", "the client certificate of worker-1 matches the inventory")
        client = plane.certificate("first")
        authority = x509.load_pem_x509_certificate(plane.authority.certificate.read_bytes())
        client.verify_directly_issued_by(authority)
        assert client.public_key() == KEY.public_key()
        assert client.subject.rfc4514_string() == "CN=system:node:worker-1,O=system:nodes"

        plane.ask("serving", kubelets_request(plane, "worker-1", KEY, serving=True), node="worker-1", signer=SERVING)
        assert plane.outcome("serving") == ("Approved", "the serving certificate of worker-1 matches the inventory")
        served = plane.certificate("serving")
        served.verify_directly_issued_by(
            x509.load_pem_x509_certificate((plane.pki / "kubelet-serving-ca.crt").read_bytes())
        )
        names = served.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        assert names.get_values_for_type(x509.DNSName) == ["worker-1"]

        plane.ask("renewal", kubelets_request(plane, "worker-1", key()), node="worker-1")
        assert plane.outcome("renewal") == ("Approved", "the client certificate of worker-1 matches the inventory")
        for name, who in (("first", f"bootstrap:{plane.secrets.tokens['worker-1'].id}"), ("renewal", "node:worker-1")):
            running.until(
                rf"(?m)^certificate signing request {name} of system:{who}: approved: the client certificate of"
                " worker-1 matches the inventory$"
            )


def test_a_token_can_read_only_the_lease_of_the_controller_manager(plane: Stand) -> None:
    token = {"user": "system:bootstrap:abcdef", "groups": ["system:bootstrappers"]}
    leases = {"group": "coordination.k8s.io", "namespace": "kube-system", "resource": "leases"}
    signer = wait_for_api.SIGNER_LEASE.rpartition("/")[2]
    for verb, name, allowed in (("get", signer, True), ("update", signer, False), ("get", "kube-scheduler", False)):
        review = {"spec": {**token, "resourceAttributes": {**leases, "verb": verb, "name": name}}}
        answer = plane.admin.call("POST", "/apis/authorization.k8s.io/v1/subjectaccessreviews", review)
        assert answer["status"]["allowed"] is allowed


def test_pods_can_verify_kubelets(plane: Stand, tmp_path: Path) -> None:
    """A service account can read the CA that signs the kubelets' serving certificates."""
    map_url = f"{CONFIG_MAPS}/kubelet-serving-ca"
    account = {"user": "system:serviceaccount:monitoring:prometheus", "groups": ["system:serviceaccounts"]}
    attributes = {"namespace": "kube-system", "resource": "configmaps", "name": "kubelet-serving-ca"}
    for verb, allowed in (("get", True), ("update", False)):
        review = {"spec": {**account, "resourceAttributes": {**attributes, "verb": verb}}}
        answer = plane.admin.call("POST", "/apis/authorization.k8s.io/v1/subjectaccessreviews", review)
        assert answer["status"]["allowed"] is allowed
    published = plane.admin.call("GET", map_url)["data"]["ca.crt"]
    assert "PRIVATE KEY" not in published

    with plane.daemon(plane.artifact(1)):
        eventually(lambda: "worker-1" in plane.brought(), "the API server knows the token")
        plane.ask("serving-ca", kubelets_request(plane, "worker-1", KEY, serving=True), node="worker-1", signer=SERVING)
        assert plane.outcome("serving-ca")[0] == "Approved"
        served = plane.certificate("serving-ca")
    pem = tmp_path / "kubelet.pem"
    private = KEY.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    pem.write_bytes(served.public_bytes(Encoding.PEM) + private)
    kubelet = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    kubelet.load_cert_chain(pem)
    address = str(next(node for node in plane.cluster.nodes if node.name == "worker-1").address)
    assert handshake(kubelet, ssl.create_default_context(cadata=published), address) is None
    other = ssl.create_default_context(cafile=plane.authority.certificate)
    assert "unable to get local issuer certificate" in str(handshake(kubelet, other, address))


def handshake(server: ssl.SSLContext, client: ssl.SSLContext, name: str) -> ssl.SSLError | None:
    """Connect a TLS client and a TLS server in memory. Return why the client refuses the server, if it does."""
    to_client = ssl.MemoryBIO()
    to_server = ssl.MemoryBIO()
    ends = [
        client.wrap_bio(to_client, to_server, server_hostname=name),
        server.wrap_bio(to_server, to_client, server_side=True),
    ]
    while ends:
        for end in list(ends):
            try:
                end.do_handshake()
                ends.remove(end)
            except ssl.SSLWantReadError:
                continue
            except ssl.SSLError as error:
                return error
    return None


def test_certificate_requests_that_differ_from_the_inventory_are_denied(plane: Stand) -> None:
    bad: dict[str, tuple[bytes, dict[str, Any], str]] = {
        "anothers-name": (request_pem("system:node:worker-2"), {}, "for the name system:node:worker-2"),
        "organization": (request_pem("system:node:worker-1", ["x"]), {}, "for the organization x"),
        "usages": (
            request_pem("system:node:worker-1"),
            {"usages": ["digital signature", "client auth", "server auth"]},
            "unexpected usages: server auth",
        ),
        "sans": (kubelets_request(plane, "worker-1", KEY, serving=True), {}, "must not have alternative names"),
        "by-token": (
            kubelets_request(plane, "worker-1", KEY, serving=True),
            {"signer": SERVING},
            "a bootstrap token is only valid for client certificates",
        ),
        "foreign-address": (
            request_pem("system:node:worker-1", sans=[x509.DNSName("worker-1"), address("192.0.2.1")]),
            {"signer": SERVING, "token": None, "node": "worker-1"},
            "192.0.2.1 is not an address of worker-1",
        ),
    }
    with plane.daemon(plane.artifact(1)) as running:
        eventually(lambda: "worker-1" in plane.brought(), "it has a token")
        for name, (pem, how, _) in bad.items():
            plane.ask(name, pem, **{"token": plane.bearer("worker-1"), **how})
        for name, (_, _, why) in bad.items():
            decision, reason = plane.outcome(name)
            assert (decision, why in reason) == ("Denied", True), reason
            running.until(rf"request {name} of system:\S+: denied: .*{re.escape(why)}")
        secret = plane.secret("worker-1")
        assert secret is not None and csr_approver.FIRST_KEY not in secret["metadata"].get("annotations", {})

        plane.ask("good", kubelets_request(plane, "worker-1", KEY), token=plane.bearer("worker-1"))
        assert plane.outcome("good")[0] == "Approved"
        plane.ask("second-key", kubelets_request(plane, "worker-1", key()), token=plane.bearer("worker-1"))
        decision, reason = plane.outcome("second-key")
        assert decision == "Denied" and "was first used with the key" in reason and digest(KEY)[:16] in reason
        assert "the first key has 60 s to join" in reason
        plane.ask("first-key-again", kubelets_request(plane, "worker-1", KEY), token=plane.bearer("worker-1"))
        assert plane.outcome("first-key-again")[0] == "Approved"
        plane.ask("stranger", request_pem("system:node:worker-9"), node="worker-9")
        running.until(
            r"request stranger of system:node:worker-9: stays pending: the node worker-9 is not in the cluster's"
            r" inventory of machines \(generation 1\)\. If the machine is yours"
        )
        assert plane.request("stranger").get("status", {}) == {}


def test_expired_and_deleted_tokens_are_useless(plane: Stand) -> None:
    """The controller denies a pending request if the token's Secret was deleted or installBy has passed."""
    late = replace(plane.secrets, install_by=datetime.now(UTC).replace(microsecond=0) - timedelta(hours=1))
    artifact = plane.artifact(2, secrets=late)
    secrets = {
        secret["metadata"]["name"]: secret for secret in inventory.read_artifact(plane.artifact(1)).tokens.values()
    }
    for name in ("worker-1", "worker-2"):
        plane.admin.call("POST", bootstrap_tokens.SECRETS, secrets[f"bootstrap-token-{plane.secrets.tokens[name].id}"])
        eventually(lambda name=name: plane.can_ask(f"of-{name}", name), "the token is known")
    plane.register("worker-1")
    plane.remove(f"{bootstrap_tokens.SECRETS}/bootstrap-token-{plane.secrets.tokens['worker-1'].id}")
    with plane.daemon(plane.artifact(1)) as running:
        decision, reason = plane.outcome("of-worker-1")
        assert (decision, "was deleted or has expired" in reason) == ("Denied", True)
        assert plane.outcome("of-worker-2")[0] == "Approved"
        eventually(lambda: plane.brought() == {"control-1", "worker-2", "worker-3", "worker-4"}, "a Node needs none")
        # The API server caches accepted tokens for some seconds.
        names = (f"retired-{i}" for i in range(99))
        asked = list(itertools.takewhile(lambda name: pause(0.5) and plane.can_ask(name, "worker-1"), names))
        assert len(asked) < 60 and {plane.outcome(name)[0] for name in asked} <= {"Denied"}
        plane.ask("waits", kubelets_request(plane, "worker-3", KEY), token=plane.bearer("worker-3"))
        assert plane.outcome("waits")[0] == "Approved"
        # After the SIGSTOP of a forced reboot, any thread may receive the signal. Linux prefers the one that is named.
        threads = [int(task.name) for task in Path(f"/proc/{running.process.pid}/task").iterdir()]
        os.kill(threads[1], signal.SIGTERM)
        assert running.process.wait(60) == 0
    plane.ask("too-late", kubelets_request(plane, "worker-2", KEY), token=plane.bearer("worker-2"))
    plane.remove(f"{bootstrap_tokens.SECRETS}/bootstrap-token-{plane.secrets.tokens['worker-4'].id}")
    with plane.daemon(artifact):
        decision, reason = plane.outcome("too-late")
        assert (decision, "token of worker-2 has expired" in reason) == ("Denied", True)
        plane.applied(2)
        assert plane.brought() == {"control-1", "worker-2", "worker-3"}, "none is brought any more"
    with plane.daemon(plane.artifact(1)) as running:  # its tokens have not expired
        running.until("the cluster already has generation 2")
        running.until("inventory of machines now has generation 2")
        time.sleep(1)
        assert plane.brought() == {"control-1", "worker-2", "worker-3"}


def admit(plane: Stand, artifact: Path, name: str, facts: Facts | None = None, hours_ago: int = 0) -> datetime:
    now = datetime.now(UTC) - timedelta(hours=hours_ago)
    identity = client_certificates.Identity(plane.authority, artifact / "admit.pem", "nodebake:admit", "system:masters")
    with closing(Api(plane.server, plane.authority.certificate, identity)) as api:
        return admission.admit(api, inventory.read_artifact(artifact), facts or {}, name, now)


def expired_secrets(plane: Stand) -> store.Secrets:
    """Return new tokens, because the API server caches those that earlier tests have used."""
    tokens = {name: store.Token(token.id, token_hex(8)) for name, token in plane.secrets.tokens.items()}
    return replace(plane.secrets, tokens=tokens, install_by=datetime.now(UTC) - timedelta(days=1))


def test_an_admitted_worker_joins_once_with_its_expired_token(plane: Stand) -> None:
    secrets = expired_secrets(plane)
    artifact = plane.artifact(1, secrets=secrets)
    with plane.daemon(artifact):
        plane.applied(1)
        plane.register("worker-1")
        for status in ("True", "False"):
            plane.ready("worker-1", status)
            with pytest.raises(AgentError, match="still reporting"):
                admit(plane, artifact, "worker-1")
        assert not plane.can_ask("early", "worker-1", secrets)
        admit(plane, artifact, "worker-2", hours_ago=4)
        time.sleep(1)  # the Secret must be younger than the Node, and creation times have whole seconds
        plane.ready("worker-1", "Unknown")
        admit(plane, artifact, "worker-1")
        plane.pin("worker-1", "the key of an installation that has failed")
        admit(plane, artifact, "worker-1")

        eventually(lambda: plane.can_ask("admitted", "worker-1", secrets), "the token is known")
        assert plane.outcome("admitted")[0] == "Approved"
        assert "system:node:worker-1" in plane.certificate("admitted").subject.rfc4514_string()
        assert plane.can_ask("thief", "worker-1", secrets, signed_with=key())
        assert "valid for only one key" in plane.outcome("thief")[1]
        assert not plane.can_ask("lapsed", "worker-2", secrets) and not plane.can_ask("other", "worker-3", secrets)

        plane.register("worker-1", ready=True)
        eventually(lambda: not plane.brought(), "the used and the lapsed admission are gone")
        plane.remove(f"{NODES}/worker-1")
        time.sleep(1)
        assert not plane.brought()


def test_admission_never_restores_a_denied_or_replaced_token(plane: Stand) -> None:
    secrets = expired_secrets(plane)
    old = plane.artifact(1, secrets=secrets)
    with pytest.raises(AgentError, match="no inventory"):
        admit(plane, old, "worker-1")
    inventory_configmap.put(
        plane.control_plane, inventory_configmap.InventoryRecord(inventory.read_artifact(old).inventory)
    )
    admit(plane, old, "worker-1")
    admit(plane, old, "worker-2")
    rekeyed = replace(secrets, tokens={**secrets.tokens, "worker-2": store.Token("newone", token_hex(8))})
    with plane.daemon(plane.artifact(2, named(plane.cluster, "worker-1", denied=True), rekeyed)):
        plane.applied(2)
        eventually(lambda: not plane.brought(), "the update has ended both admissions")
    for name, reason in (
        ("worker-1", "as denied"),
        ("worker-2", "does not have its current token"),
        ("worker-3", "does not have its current token"),
        ("control-1", "no worker with this name"),
        ("stranger", "no worker with this name"),
    ):
        with pytest.raises(AgentError, match=reason):
            admit(plane, old, name, {REVOKED: {"worker-3": secrets.tokens["worker-3"].id}})
    assert not plane.brought()


def test_admission_before_install_by_tolerates_a_faster_controller(
    plane: Stand, monkeypatch: pytest.MonkeyPatch
) -> None:
    call = Api.call

    def post_last(api: Api, method: str, *arguments: Any, **options: Any) -> Any:
        if method == "POST":
            eventually(lambda: "worker-1" in plane.brought(), "the controller has created the token")
        return call(api, method, *arguments, **options)

    artifact = plane.artifact(1)
    with plane.daemon(artifact):
        plane.applied(1)
        monkeypatch.setattr(Api, "call", post_last)
        assert admit(plane, artifact, "worker-1") == plane.secrets.install_by
    assert csr_approver.ADMITTED_UNTIL in (plane.secret("worker-1") or {})["metadata"]["annotations"]


def test_a_denied_machine_loses_its_token_and_gets_no_certificate(plane: Stand) -> None:
    denied = named(plane.cluster, "worker-1", denied=True)
    with plane.daemon(plane.artifact(1)) as running:
        eventually(lambda: "worker-1" in plane.brought(), "it has a token")
        running.process.kill()
    plane.ask("of-denied", kubelets_request(plane, "worker-1", KEY), token=plane.bearer("worker-1"))
    plane.ask("renewal-of-denied", kubelets_request(plane, "worker-1", KEY), node="worker-1")
    plane.ask("served-of-denied", kubelets_request(plane, "worker-1", KEY, True), node="worker-1", signer=SERVING)
    plane.ask("of-other", kubelets_request(plane, "worker-2", KEY), node="worker-2")
    with plane.daemon(plane.artifact(2, denied)) as running:
        for name in ("of-denied", "renewal-of-denied", "served-of-denied"):
            assert plane.outcome(name) == ("Denied", WORKER_1_IS_DENIED)
        assert plane.outcome("of-other")[0] == "Approved"
        eventually(lambda: plane.secret("worker-1") is None, "its token is gone")
        running.until(
            rf"token {plane.secrets.tokens['worker-1'].id} of worker-1: deleted, because the cluster file lists the"
            " machine as denied"
        )
        others = {"control-1", "worker-2", "worker-3", "worker-4"}
        eventually(lambda: plane.brought() == others, "all other machines have a token")


def test_a_machine_that_was_rekeyed_loses_its_old_token(plane: Stand) -> None:
    """Even if a controller with an older artifact sees the new token first. A copy of the old Secret stays."""
    new_token = store.Token("newone", "0123456789abcdef")
    rekeyed = replace(plane.secrets, tokens={**plane.secrets.tokens, "worker-1": new_token})
    path = {
        name: f"{bootstrap_tokens.SECRETS}/{bootstrap_tokens.SECRET_PREFIX}{token.id}"
        for name, token in plane.secrets.tokens.items()
    }
    path |= {
        "new": f"{bootstrap_tokens.SECRETS}/{bootstrap_tokens.SECRET_PREFIX}newone",
        "a person's": f"{bootstrap_tokens.SECRETS}/{bootstrap_tokens.SECRET_PREFIX}people",
    }
    with plane.daemon(plane.artifact(1), node="control-2"):
        eventually(lambda: all(plane.found(path[f"worker-{i}"]) for i in (1, 2)), "they have tokens")
        original = plane.admin.call("GET", path["worker-1"])
        marks = {field: original["metadata"].get(field) for field in ("labels", "annotations")}
        copy = {"metadata": {"name": "bootstrap-token-people", **marks}, "type": original["type"]}
        plane.admin.call("POST", bootstrap_tokens.SECRETS, copy)
        with plane.daemon(plane.artifact(2, secrets=rekeyed)):
            eventually(lambda: plane.found(path["worker-1"]) is None, "the old one goes")
            eventually(lambda: plane.found(path["new"]) is not None, "the new one comes")
            time.sleep(1)
            assert all(plane.found(path[token_name]) is not None for token_name in ("new", "worker-2", "a person's"))


def test_three_controllers_accept_one_key_for_each_token(plane: Stand) -> None:
    """The first controller decides, and the others accept its decision."""
    artifact = plane.artifact(1)
    machines = [f"worker-{i}" for i in (1, 2, 3, 4)]
    with ExitStack() as stack:
        daemons = [stack.enter_context(plane.daemon(artifact, node=f"control-{i}")) for i in (1, 2, 3)]
        for running in daemons:
            running.until("inventory of machines now has generation 1")
        eventually(lambda: plane.brought() >= set(machines), "they have tokens")
        keys = {(name, which): key() for name in machines for which in "ab"}
        senders = [
            threading.Thread(
                target=plane.ask,
                args=(f"{name}-{which}", kubelets_request(plane, name, keys[name, which])),
                kwargs={"token": plane.bearer(name)},
            )
            for name, which in keys
        ]
        for sender in senders:
            sender.start()
        for sender in senders:
            sender.join()
        outcomes = {key: plane.outcome("-".join(key))[0] for key in keys}
        time.sleep(1)  # enough for a second decision by any controller
        for name in machines:
            assert sorted(outcomes[name, which] for which in "ab") == ["Approved", "Denied"]
            winner = "a" if outcomes[name, "a"] == "Approved" else "b"
            secret = plane.secret(name)
            assert secret is not None
            assert secret["metadata"]["annotations"][csr_approver.FIRST_KEY] == digest(keys[name, winner])

        def count_lines(pattern: str) -> int:
            return sum(len(re.findall(pattern, running.said)) for running in daemons)

        eventually(lambda: count_lines(r": (?:approv|deni)ed: ") >= len(keys), "each decision is logged")
        assert count_lines(r": (?:approv|deni)ed: ") == len(keys), "each request was decided once"
        eventually(lambda: count_lines(r": created, valid until") >= 5, "each new token is logged")
        assert count_lines(r": created, valid until") == 5, "each token was created once"


def test_a_controller_with_an_older_artifact_uses_the_newer_inventory(plane: Stand) -> None:
    newer = named(plane.cluster, "worker-1", denied=True)
    with plane.daemon(plane.artifact(5, newer)) as running:
        plane.applied(5)
        running.process.kill()
    held = plane.record()
    with plane.daemon(plane.artifact(4), node="control-2") as running:
        running.until(
            r"this machine's artifact has generation 4, but the cluster already has generation 5\. Unless an update"
            r" is running, run: sudo nodebake update BUNDLE"
        )
        eventually(lambda: plane.brought() == {"control-1", "worker-2", "worker-3", "worker-4"}, "by the newer one")
        plane.ask("denied-by-now", kubelets_request(plane, "worker-1", KEY), node="worker-1")
        assert plane.outcome("denied-by-now") == ("Denied", WORKER_1_IS_DENIED)
    assert plane.record() == held, "nothing was written"


def test_a_controller_with_a_broken_artifact_uses_the_clusters_inventory(plane: Stand) -> None:
    with plane.daemon(plane.artifact(1)) as running:
        plane.applied(1)
        eventually(lambda: "worker-1" in plane.brought(), "it has a token")
        running.process.kill()
    broken = plane.artifact(2)
    (broken / "objects" / "90-tokens.yaml").write_text("[]")
    with plane.daemon(broken) as running:
        running.until(
            r"Kubernetes objects: the files .* are damaged, or are being replaced \(ValueError\); trying again"
        )
        assert plane.can_ask("of-broken", "worker-1")
        assert plane.outcome("of-broken")[0] == "Approved"


def test_a_worker_can_be_added_to_a_running_cluster(plane: Stand) -> None:
    """It needs only its token and the new inventory in the cluster. No control plane needs the new artifact."""
    extra = samples.node("worker-5", "worker", 25)
    more = replace(plane.cluster, nodes=(*plane.cluster.nodes, extra))
    secrets = store.open(plane.folder / "secrets", more, now=datetime.now(UTC))
    artifact = inventory.read_artifact(plane.artifact(2, more, secrets))
    pem = request_pem("system:node:worker-5")
    with plane.daemon(plane.artifact(1)):
        plane.applied(1)
        plane.admin.call("POST", bootstrap_tokens.SECRETS, artifact.tokens[secrets.tokens["worker-5"].id])
        eventually(lambda: plane.can_ask("early", "worker-5", secrets), "the token is known")
        time.sleep(1)
        assert plane.request("early").get("status", {}) == {}, "the inventory does not know it yet"
        before = plane.record()
        assert before is not None
        assert inventory_configmap.put(
            plane.control_plane, inventory_configmap.InventoryRecord(artifact.inventory, version=before.version)
        )
        assert plane.outcome("early")[0] == "Approved"
        assert plane.certificate("early").public_key() == x509.load_pem_x509_csr(pem).public_key()
    after = plane.record()
    assert after is not None and (after.generation, after.applied) == (2, False), "it is applied when it comes"


def test_deleting_a_node_allows_its_reinstallation(plane: Stand) -> None:
    with plane.daemon(plane.artifact(1)) as running:
        eventually(lambda: plane.brought() >= {"worker-1", "worker-2"}, "they have tokens")
        for name in ("worker-1", "worker-2"):
            plane.ask(f"{name}-first", kubelets_request(plane, name, KEY), token=plane.bearer(name))
            assert plane.outcome(f"{name}-first")[0] == "Approved"
        # worker-1 becomes Ready, and worker-2 is deleted before it does.
        before = plane.secret("worker-2")
        plane.register("worker-1", ready=True)
        plane.register("worker-2")
        eventually(lambda: plane.secret("worker-1") is None, "the token of a Ready node is retired")
        running.until(r"of worker-1: deleted, because the machine has joined")
        assert plane.secret("worker-2") is not None, "that of one that is not is kept"
        for name in ("worker-1", "worker-2"):
            plane.remove(f"{NODES}/{name}")
            eventually(lambda name=name: is_fresh(plane.secret(name)), f"{name} has a fresh token")
            new = key()
            eventually(lambda name=name, new=new: plane.can_ask(f"{name}-again", name, signed_with=new), "it is known")
            assert plane.outcome(f"{name}-again")[0] == "Approved"
        after = plane.secret("worker-2")
        assert before is not None and after is not None and before["metadata"]["uid"] != after["metadata"]["uid"]


def is_fresh(secret: Json | None) -> bool:
    return secret is not None and csr_approver.FIRST_KEY not in secret["metadata"].get("annotations", {})


def test_a_token_is_kept_until_its_node_stays_ready(plane: Stand) -> None:
    with plane.daemon(plane.artifact(1), "--retire-after=6"):
        eventually(lambda: "worker-1" in plane.brought(), "it has a token")
        plane.register("worker-1", ready=True)
        time.sleep(1)
        plane.ready("worker-1", "False")
        time.sleep(6)
        assert plane.secret("worker-1") is not None
        plane.ready("worker-1")
        eventually(lambda: plane.secret("worker-1") is None, "it is retired")


# ---- objects

DNS = "/apis/apps/v1/namespaces/kube-system/deployments/coredns"
PRIORITY = "/apis/scheduling.k8s.io/v1/priorityclasses/nodebake-low"


def with_objects(plane: Stand, text: str, cluster: Cluster | None = None) -> Cluster:
    """Return the cluster with the operator's manifests in `text`."""
    file = plane.folder / f"extra-{time.monotonic_ns()}.yaml"
    file.write_text(text)
    return replace(cluster or plane.cluster, extra_objects=(ManifestFile(file),))


def scale(plane: Stand, replicas: int) -> None:
    plane.admin.call("PATCH", DNS, {"spec": {"replicas": replicas}}, kind=MERGE)


def replicas(plane: Stand) -> int:
    return int(plane.admin.call("GET", DNS)["spec"]["replicas"])


def test_objects_are_applied_once_for_each_generation(plane: Stand) -> None:
    artifact = plane.artifact(1)
    with plane.daemon(artifact):
        plane.applied(1)
    scale(plane, 5)
    plane.remove(PRIORITY)
    with (
        plane.webhook("apps", "deployments", lambda name: 0) as written,
        plane.daemon(artifact) as running,
        plane.daemon(plane.artifact(1), node="control-2") as other,
    ):
        for process in (running, other):
            process.until("generation 1 of the Kubernetes objects is applied")
        assert (replicas(plane), plane.found(PRIORITY)) == (5, None), "an administrator's changes stay"
        newer = plane.artifact(2)
        for name in ("objects/00-rights.yaml", "objects/10-cluster.yaml", "objects/90-tokens.yaml", "inventory.json"):
            (newer / name).replace(artifact / name)
        (newer / "target.json").replace(artifact / "target.json")
        running.until("generation 2 of the Kubernetes objects is applied")
        assert replicas(plane) == 2 and plane.found(PRIORITY) is not None
        assert written == ["coredns"], "by generation 2 alone"
        running.until(r"loaded generation 2 .*\n(.*\n)*.*generation 2 of the Kubernetes objects is applied")
        eventually(
            lambda: plane.report()["state"] == "generation 2 of the Kubernetes objects is applied", "it is reported"
        )


def test_a_killed_controller_does_not_apply_objects_twice(plane: Stand) -> None:
    """The test deletes the record, as if the controller had been killed before it wrote the record."""
    artifact = plane.artifact(1)
    with plane.daemon(artifact) as running:
        plane.applied(1)
        running.process.kill()
    scale(plane, 5)
    plane.remove(PRIORITY)
    plane.remove(RECORD)
    with plane.daemon(artifact, node="control-2"):
        plane.applied(1)
    assert replicas(plane) == 5, "this one was applied"
    assert plane.found(PRIORITY) is not None, "this one was not"


CRD = """
apiVersion: example.com/v1
kind: Widget
metadata: {name: one, namespace: kube-system}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {kind: Widget, plural: widgets}
  versions:
    - {name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}
"""


def test_a_custom_resource_and_its_definition_can_be_in_one_artifact(plane: Stand) -> None:
    with plane.daemon(plane.artifact(1, with_objects(plane, CRD))):
        plane.applied(1)
    assert plane.admin.call("GET", "/apis/example.com/v1/namespaces/kube-system/widgets/one")["kind"] == "Widget"
    plane.remove("/apis/apiextensions.k8s.io/v1/customresourcedefinitions/widgets.example.com")


JOB = """
apiVersion: batch/v1
kind: Job
metadata: {name: once}
spec:
  template:
    spec:
      restartPolicy: Never
      containers: [{name: app, image: app:1, env: [{name: PASSWORD, value: SECRET}]}]
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: default}
spec: {ports: [{port: 80}]}
"""
REFUSED = {
    "Job.batch once": "field is immutable",
    "Service default/web": "Use of external IPs is denied by admission control",
    "Service kube-system/kube-dns": "may not change once set",
    "PersistentVolume worker-1-data": "spec.persistentvolumesource is immutable after creation",
    "ConfigMap nowhere/x": 'namespaces "nowhere" not found',
    "Namespace café": 'Namespace "café" is invalid',
    "Widget.example.com kube-system/one": "has no kind Widget in example.com/v1",
}


def test_refused_objects_are_reported_and_retried_alone(plane: Stand) -> None:
    """Administrators can change the other objects at the same time."""

    def with_volume(path: str) -> Cluster:
        volume = LocalVolume("data", path, "1Gi", "local")
        return replace(named(plane.cluster, "worker-1", volumes=(volume,)), storage_classes=("local",))

    with plane.daemon(plane.artifact(1, with_objects(plane, JOB, with_volume("/srv/a")))):
        plane.applied(1)
    text = JOB.replace("SECRET", "hunter2-hunter2").replace("ports:", "externalIPs: [192.0.2.1], ports:")
    text += "---\napiVersion: v1\nkind: ConfigMap\nmetadata: {name: x, namespace: nowhere}\n"
    text += "---\napiVersion: v1\nkind: Namespace\nmetadata: {name: café}\n"
    text += "---" + CRD.partition("---")[0]
    other_services = replace(with_volume("/srv/b"), service_subnet=IPv4Network("10.97.0.0/16"))
    artifact = plane.artifact(2, with_objects(plane, text, other_services))
    with plane.daemon(artifact) as running:
        plane.applied(2, refused=len(REFUSED))
        stored = plane.record()
        assert stored is not None and stored.refused.keys() == REFUSED.keys()
        scale(plane, 5)
        eventually(lambda: len(set(plane.warnings("ObjectRefused"))) == len(REFUSED), "Events tell of each")
        eventually(lambda: len(plane.report()["warnings"]) == len(REFUSED), "nodebake status does too")
        for messages in (plane.report()["warnings"], plane.warnings("ObjectRefused"), running.said.splitlines()):
            for title, reason in REFUSED.items():
                assert any(title in line and reason in line for line in messages), (title, messages)
            assert "hunter2" not in str(messages)
        running.process.kill()
    with plane.daemon(artifact, node="control-2") as running:
        plane.ask("joins", kubelets_request(plane, "worker-1", KEY), node="worker-1")
        assert plane.outcome("joins")[0] == "Approved", "no machine is kept from joining"
        plane.admin.call("DELETE", "/apis/batch/v1/namespaces/default/jobs/once")
        plane.admin.call("DELETE", "/api/v1/persistentvolumes/worker-1-data")
        namespace = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "nowhere"}}
        plane.admin.call("POST", "/api/v1/namespaces", namespace)
        plane.applied(2, refused=4)
        assert replicas(plane) == 5, "only the refused ones were tried again"
        # An object that an administrator has deleted is not created again.
    for path in ("/api/v1/persistentvolumes/worker-1-data", "/api/v1/namespaces/nowhere"):
        plane.remove(path)


RIGHTS = (
    f"{RBAC}/clusterrolebindings/nodebake:controller",
    f"{RBAC}/namespaces/kube-system/rolebindings/nodebake:controller",
)


def test_machines_join_while_other_objects_are_being_applied(plane: Stand) -> None:
    slow = threading.Event()
    bootstrapper = f"{RBAC}/clusterrolebindings/nodebake:node-bootstrapper"
    extra = with_objects(plane, "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: slow, namespace: default}\n")
    for path in (*RIGHTS, bootstrapper):
        plane.remove(path)
    privileged = plane.folder / "runtime-control-1" / "apply.pem"

    def answer(name: str) -> int:
        if name == "slow":
            slow.wait(25)
        return 0

    with plane.webhook("", "configmaps", answer) as asked, plane.daemon(plane.artifact(1, extra)):
        eventually(lambda: "slow" in asked, "it applies an object that takes long")
        eventually(lambda: plane.can_ask("early", "worker-1"), "the token is known, and it may ask")
        assert plane.outcome("early") == ("Approved", "the client certificate of worker-1 matches the inventory")
        held = plane.record()
        assert held is not None and (held.generation, held.applied) == (1, False)
        assert privileged.stat().st_mode & 0o777 == 0o600
        slow.set()
        plane.applied(1)
        eventually(lambda: not privileged.exists(), "it is removed")


def test_removed_rights_are_applied_again(plane: Stand) -> None:
    artifact = plane.artifact(1)
    with plane.daemon(artifact):
        plane.applied(1)
    binding, role = RIGHTS
    plane.remove(binding)
    plane.remove(role)
    with plane.daemon(artifact):
        eventually(lambda: None not in (plane.found(binding), plane.found(role)), "they are back")
    emptied = role.replace("rolebindings", "roles")
    plane.admin.call("PATCH", emptied, {"rules": []}, kind=MERGE)
    with plane.daemon(artifact):
        eventually(lambda: bool(plane.admin.call("GET", emptied)["rules"]), "they are whole again")


def test_a_second_artifact_of_the_same_generation_is_ignored_and_reported(plane: Stand) -> None:
    """This happens if the secret store comes from a backup, or if two administrators build."""
    with plane.daemon(plane.artifact(1)):
        plane.applied(1)
    before = plane.record()
    other = plane.artifact(1, named(plane.cluster, "worker-1", denied=True))
    message = f"this machine's artifact is ignored: it does not descend from generation 1 (). {REPAIR}"
    with plane.daemon(other, node="control-2") as running:
        running.until(re.escape(message))
        eventually(lambda: plane.report("control-2").get("problems") == [message], "nodebake status says so")
        eventually(lambda: plane.warnings("ArtifactIgnored") == [f"control-2: {message}"], "an Event says so")
        assert plane.record() == before
        plane.ask("by-the-clusters", kubelets_request(plane, "worker-1", KEY), node="worker-1")
        assert plane.outcome("by-the-clusters")[0] == "Approved", "all judge by the same"
        plane.remove(RECORD)
        plane.applied(1)
        plane.ask("by-the-other", kubelets_request(plane, "worker-1", KEY), node="worker-1")
        assert plane.outcome("by-the-other") == ("Denied", WORKER_1_IS_DENIED)
        eventually(lambda: plane.report("control-2")["problems"] == [], "it is the cluster's now")


def test_a_problem_is_reported_even_if_no_event_can_be_written(plane: Stand) -> None:
    with plane.daemon(plane.artifact(1)):
        plane.applied(1)
    other = plane.artifact(1, named(plane.cluster, "worker-1", denied=True))
    (plane.folder / "runtime-control-2" / "status.json").unlink(missing_ok=True)
    with plane.webhook("", "events", lambda name: 500), plane.daemon(other, node="control-2") as running:
        running.until("cannot write the Event ArtifactIgnored about ConfigMap nodebake-inventory: .*the test says no")
        eventually(lambda: bool(plane.report("control-2").get("problems")), "nodebake status says so")


def test_a_damaged_inventory_is_replaced(plane: Stand) -> None:
    """The damage happens while the controller runs, and before it starts."""
    forged = inventory.parse(document(samples.ha(), generation=10**9))
    whole = inventory_configmap.config_map(inventory_configmap.InventoryRecord(forged))
    hostile = {
        "a bomb": {**whole, "binaryData": {"inventory.json.gz": bomb(), "refused.json.gz": bomb()}},
        "nested deeply": {**whole, "binaryData": {"inventory.json.gz": NESTED}},
        "empty": {"apiVersion": "v1", "kind": "ConfigMap", "metadata": whole["metadata"]},
    }
    artifact = plane.artifact(1)
    with plane.daemon(artifact) as running:
        status = Path(f"/proc/{running.process.pid}/status")
        plane.applied(1)
        for name, config_map in hostile.items():
            plane.control_plane.call("PUT", RECORD, config_map)
            plane.applied(1)
            running.until(r"replacing the ConfigMap nodebake-inventory, because its content is damaged")
            assert running.process.poll() is None, name
            [peak] = re.findall(r"^VmHWM:\s+(\d+) kB$", status.read_text(), re.MULTILINE)
            assert int(peak) < 200_000, f"{name}: it was not unpacked"
        plane.ask("still-judged", kubelets_request(plane, "worker-1", KEY), node="worker-1")
        assert plane.outcome("still-judged")[0] == "Approved"
    plane.control_plane.call("PUT", RECORD, hostile["a bomb"])
    with plane.daemon(artifact):
        plane.applied(1)


# ---- webhooks, malicious requests and reverted changes


@pytest.mark.parametrize("code", [403, 503])
def test_a_request_that_fails_does_not_delay_others(plane: Stand, code: int) -> None:
    """In this test a webhook causes the failures."""
    stuck = [f"stuck-{i}" for i in range(10)]
    failing = set(stuck)
    group = "certificates.k8s.io"
    resource = "certificatesigningrequests/approval"
    # The API server calls a new webhook only after a moment, so the webhook starts before the controller.
    with (
        plane.webhook(group, resource, lambda name: code if name in failing else 0) as asked,
        plane.daemon(plane.artifact(1)),
    ):
        plane.applied(1)
        eventually(lambda: "worker-2" in plane.brought(), "it has a token")
        for name in stuck:
            plane.ask(name, kubelets_request(plane, "worker-1", KEY), node="worker-1")
        eventually(lambda: len(set(asked)) > 1, "it cannot decide them")
        plane.ask("good", kubelets_request(plane, "worker-2", KEY), token=plane.bearer("worker-2"))
        assert plane.outcome("good")[0] == "Approved"
        assert all(plane.request(name).get("status", {}) == {} for name in stuck)
        failing.clear()
        eventually(lambda: all(plane.request(name).get("status") for name in stuck), "they are decided later")


def test_a_node_that_a_webhook_refuses_does_not_delay_other_nodes(plane: Stand) -> None:
    refused = {"control-1": 403, "worker-1": 500, "worker-2": 429, "worker-3": 503}
    for name in refused:
        plane.register(name)
    with plane.webhook("", "nodes", lambda name: refused.get(name, 0)) as asked, plane.daemon(plane.artifact(1)):
        eventually(lambda: min(map(asked.count, refused)) >= 3, "it tries to label them again and again")
        plane.register("worker-4")
        eventually(lambda: "node-role.kubernetes.io/worker" in plane.labels("worker-4"), "it is labelled")


def test_reverted_changes_are_repeated_less_and_less_often(plane: Stand) -> None:
    """The pauses begin with 0.25 s and double each time."""
    role = "node-role.kubernetes.io/worker"
    with plane.daemon(plane.artifact(1)):
        plane.applied(1)
        eventually(lambda: "worker-2" in plane.brought(), "it has a token")
        plane.register("worker-1")
        secret = f"{bootstrap_tokens.SECRETS}/{bootstrap_tokens.SECRET_PREFIX}{plane.secrets.tokens['worker-2'].id}"

        def label() -> None:
            eventually(lambda: role in plane.labels("worker-1"), "it is labelled")
            plane.admin.call("PATCH", f"{NODES}/worker-1", {"metadata": {"labels": {role: None}}}, kind=MERGE)

        def token() -> None:
            eventually(lambda: plane.found(secret) is not None, "it is brought")
            plane.remove(secret)

        def inventory_() -> None:
            eventually(lambda: plane.found(RECORD) is not None, "it is written")
            plane.remove(RECORD)

        for change_back in (label, token, inventory_):
            started = time.monotonic()
            for _ in range(6):
                change_back()
            assert time.monotonic() - started > 0.5 + 1 + 2  # the first wait, of 0.25 s, may have begun earlier


def test_controllers_recover_from_repeated_kills(plane: Stand) -> None:
    """The controller is killed at random times. The next one completes its work, and no request is decided twice."""
    artifact = plane.artifact(1)
    chance = random.Random(7)  # noqa: S311
    secrets = {secret["metadata"]["name"]: secret for secret in inventory.read_artifact(artifact).tokens.values()}
    machines = [f"worker-{i}" for i in (1, 2, 3, 4)]
    for name in machines:
        plane.admin.call("POST", bootstrap_tokens.SECRETS, secrets[f"bootstrap-token-{plane.secrets.tokens[name].id}"])
    for name in machines:
        eventually(lambda name=name: plane.can_ask(name, name), "the token is known")
    for kill in range(8):
        with plane.daemon(artifact, node=f"control-{kill % 2 + 1}") as running:
            time.sleep(0.6 + chance.random() * 1.6)
            running.process.kill()
    with plane.daemon(artifact) as running:
        for name in machines:
            assert plane.outcome(name)[0] == "Approved"
            secret = plane.secret(name)
            assert secret is not None and secret["metadata"]["annotations"][csr_approver.FIRST_KEY] == digest(KEY)
        plane.applied(1)
        eventually(lambda: plane.brought() == {"control-1", *machines}, "all tokens are there")


def test_a_controller_killed_before_its_approval_continues(plane: Stand) -> None:
    with plane.daemon(plane.artifact(1)) as running:
        eventually(lambda: plane.brought() >= {"worker-1", "worker-2"}, "they have tokens")
        running.process.kill()
    for name, first in (("worker-1", KEY), ("worker-2", key())):
        plane.pin(name, digest(first))
        assert plane.can_ask(name, name)
    with plane.daemon(plane.artifact(1)):
        assert plane.outcome("worker-1")[0] == "Approved"
        assert plane.outcome("worker-2")[0] == "Denied"


def test_another_key_can_use_a_token_if_no_node_joined(plane: Stand) -> None:
    """A kubelet that is restarted before it has its certificate uses another key."""
    lost = digest(key())
    with plane.daemon(plane.artifact(1), "--forfeit-after=8") as running:
        eventually(lambda: plane.brought() >= {"worker-1", "worker-2", "worker-3"}, "they have tokens")
        plane.pin("worker-1", lost)
        plane.pin("worker-2", lost)
        plane.register("worker-2")
        # The time counts from when the controller sees the keys. It sees changes of Secrets in their order.
        plane.remove(f"{bootstrap_tokens.SECRETS}/bootstrap-token-{plane.secrets.tokens['worker-3'].id}")
        eventually(lambda: "worker-3" in plane.brought(), "the controller has seen a later change")
        time.sleep(8)
        for name in ("worker-1", "worker-2"):
            assert plane.can_ask(name, name)
        assert plane.outcome("worker-1")[0] == "Approved"
        decision, reason = plane.outcome("worker-2")
        assert decision == "Denied" and "the Node worker-2 has joined with the first" in reason
        assert "nodebake admit worker-2" in reason
        running.until(rf"of worker-1: no Node joined with the key {lost[:16]}")
        secret = plane.secret("worker-1")
        assert secret is not None and secret["metadata"]["annotations"][csr_approver.FIRST_KEY] == digest(KEY)
        assert plane.can_ask("worker-1-again", "worker-1", signed_with=key())
        assert plane.outcome("worker-1-again")[0] == "Denied", "the second key has its full time"


def test_a_token_without_a_recorded_key_is_useless_after_its_node_joined(plane: Stand) -> None:
    """This happens if etcd is restored from a backup that is older than the machine, and the machine joins again."""
    with plane.daemon(plane.artifact(1)):
        eventually(lambda: "worker-1" in plane.brought(), "it has a token")
        plane.register("worker-1")
        eventually(lambda: "node-role.kubernetes.io/worker" in plane.labels("worker-1"), "the controller sees the Node")
        assert plane.can_ask("worker-1", "worker-1")
        decision, reason = plane.outcome("worker-1")
        assert decision == "Denied" and "the Node worker-1 has joined with the first" in reason


def test_in_group_mode_the_controller_manager_approves_clients(plane: Stand) -> None:
    group = replace(plane.cluster, approval="group")
    with plane.daemon(plane.artifact(1, group)):
        plane.applied(1)
        eventually(lambda: "worker-1" in plane.brought(), "it has a token")
        plane.ask("grouped", kubelets_request(plane, "worker-1", KEY), token=plane.bearer("worker-1"))
        decision, reason = plane.outcome("grouped")
        assert (decision, "Auto approving" in reason) == ("Approved", True)
        secret = plane.secret("worker-1")
        assert secret is not None and is_fresh(secret)
        plane.ask("grouped-serving", kubelets_request(plane, "worker-1", KEY, True), node="worker-1", signer=SERVING)
        assert plane.outcome("grouped-serving") == (
            "Approved",
            "the serving certificate of worker-1 matches the inventory",
        )
    with plane.daemon(plane.artifact(2)):  # without the group, the earlier permissions end
        plane.applied(2)
        plane.ask("ungrouped", kubelets_request(plane, "worker-1", KEY), token=plane.bearer("worker-1"))
        assert plane.outcome("ungrouped") == ("Approved", "the client certificate of worker-1 matches the inventory")


def test_role_and_storage_labels_are_set_and_removed(plane: Stand) -> None:
    stored = named(plane.cluster, "worker-1", storage="fast", labels=(("rack", "a"),))
    plane.register("worker-1")
    role = {"node-role.kubernetes.io/worker": ""}
    with plane.daemon(plane.artifact(1, stored)) as running:
        expected = {"plain": "x", **role, inventory.STORAGE_LABEL: "fast", "rack": "a"}
        eventually(lambda: plane.labels("worker-1") == expected, "it is labelled")
        plane.register("control-1", more={"node-role.kubernetes.io/mine": ""})
        operators_labels = {
            "node-role.kubernetes.io/mine": "",
            "node-role.kubernetes.io/control-plane": "",
            "plain": "x",
        }
        eventually(lambda: plane.labels("control-1") == operators_labels, "it is labelled")
        plane.ready("worker-1")
        plane.register("stranger")
        time.sleep(1)
        assert running.said.count("changed the labels of the Node worker-1:") == 1
        running.process.kill()
    with plane.daemon(plane.artifact(2)):
        eventually(lambda: inventory.STORAGE_LABEL not in plane.labels("worker-1"), "storage is taken back")
        assert plane.labels("worker-1") == {"plain": "x", **role}
        assert plane.labels("stranger") == {"plain": "x"}


def test_the_controller_has_only_the_rights_that_it_needs(plane: Stand) -> None:
    identity = client_certificates.Identity(plane.authority, plane.folder / "rights.pem", "nodebake:controller")
    api = Api(plane.server, plane.authority.certificate, identity)
    api.call("GET", NODES)
    for method, path, body in (
        ("GET", "/api/v1/namespaces/default/secrets", None),
        ("GET", "/api/v1/namespaces/kube-system/configmaps", None),
        ("GET", "/api/v1/pods", None),
        ("DELETE", f"{NODES}/x", None),
        (
            "POST",
            CONFIG_MAPS,
            inventory_configmap.config_map(inventory_configmap.InventoryRecord(INVENTORY)),
        ),
        ("GET", "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases", None),
    ):
        with pytest.raises(ApiError, match="403"):
            api.call(method, path, body)


def test_the_controllers_certificate_is_short_lived_and_private(plane: Stand) -> None:
    with plane.daemon(plane.artifact(1)) as running:
        running.until("connected to the API server")
        file = plane.folder / "runtime-control-1" / "controller.pem"
        assert file.stat().st_mode & 0o777 == 0o600
        certificate = x509.load_pem_x509_certificate(file.read_bytes())
        assert certificate.subject.rfc4514_string() == "CN=nodebake:controller"
        assert certificate.not_valid_after_utc - datetime.now(UTC) <= timedelta(minutes=10)
        assert plane.folder.joinpath("runtime-control-1").stat().st_mode & 0o777 == 0o700


def test_the_controller_reports_readiness_to_systemd(plane: Stand) -> None:
    path = str(plane.folder / "notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(path)
        systemd.settimeout(120)
        with plane.daemon(plane.artifact(1), NOTIFY_SOCKET=path):
            assert systemd.recv(1000).decode().splitlines()[0] == "READY=1"


class Wire:
    """A TCP proxy in front of the API server that can be cut."""

    def __init__(self, host: str, port: int, to: int) -> None:
        self._address = (host, port)
        self._to = (host, to)
        self._open: list[socket.socket] = []

    def close(self) -> None:
        """Close all connections, and accept no new ones."""
        for connection in self._open:
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
            connection.close()
        self._open = []

    def open(self) -> None:
        listening = socket.create_server(self._address, backlog=50)
        self._open.append(listening)
        threading.Thread(target=self._accept, args=(listening,), daemon=True).start()

    def _accept(self, listening: socket.socket) -> None:
        with suppress(OSError):
            while True:
                near, _ = listening.accept()
                far = socket.create_connection(self._to)
                self._open += [near, far]
                for source, target in ((near, far), (far, near)):
                    threading.Thread(target=self._copy, args=(source, target), daemon=True).start()

    @staticmethod
    def _copy(source: socket.socket, target: socket.socket) -> None:
        with suppress(OSError):
            while data := source.recv(65536):
                target.sendall(data)
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)


def test_the_controller_survives_a_restart_of_the_api_server(plane: Stand) -> None:
    wire = Wire(plane.machine.localhost, 7443, 6443)
    server = f"--server=https://{plane.machine.localhost}:7443"
    with plane.daemon(plane.artifact(1), server) as running:
        running.until("Connection refused; trying again")
        wire.open()
        plane.applied(1)
        eventually(lambda: plane.brought() >= {"worker-1", "worker-2"}, "they have tokens")
        wire.close()
        plane.ask("meanwhile", kubelets_request(plane, "worker-1", KEY), token=plane.bearer("worker-1"))
        plane.register("worker-2", ready=True)
        time.sleep(4)
        assert plane.request("meanwhile").get("status", {}) == {}
        said = running.said
        assert len(said.splitlines()) < 60, said
        wire.open()
        assert plane.outcome("meanwhile")[0] == "Approved"
        eventually(lambda: plane.secret("worker-2") is None, "what happened meanwhile is seen")
        eventually(lambda: "node-role.kubernetes.io/worker" in plane.labels("worker-2"), "it is labelled")
    wire.close()
