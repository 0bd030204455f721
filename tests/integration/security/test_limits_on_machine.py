"""Test what a real API server refuses to store, and its audit log, for machines and service accounts."""

import base64
import itertools
import json
import subprocess
import sys
import time
import urllib.error
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding

from nodebake.agent.controller.nodes import quotas
from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.kube import client_certificates
from nodebake.agent.kube.client import APPLY, MERGE, Api, ApiError
from nodebake.agent.status import node_condition
from nodebake.agent.status.network.probes import Peer, find_peers
from nodebake.agent.status.network.topology import Topology
from nodebake.builder.render import overlays
from nodebake.protocol.types import Json
from tests.support import samples
from tests.support.kubernetes.plane import CLIENT, KEY, Stand, begun, eventually, is_ready, request_pem
from tests.support.machines.layout import on_loopback

pytestmark = pytest.mark.gate

KEEP_AUDIT = [sys.executable, "-BI", str(overlays.AGENT), "keep-audit"]
EVENTS = "/api/v1/namespaces/default/events"
REQUESTS = "/apis/certificates.k8s.io/v1/certificatesigningrequests"
NODE = "/api/v1/nodes/worker-1"
numbers = itertools.count()


@pytest.fixture(scope="module")
def stand(binaries: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stand]:
    """Run a new cluster that has only the permissions and tokens of machines."""
    cluster = samples.single()
    workers = (samples.node(f"worker-{number}", "worker", 20 + number) for number in (1, 2))
    cluster = on_loopback(replace(cluster, nodes=(*cluster.nodes, *workers)))
    with begun(tmp_path_factory.mktemp("limits"), binaries, cluster) as (stand, server):
        server.until_true(lambda: is_ready(stand.admin), "ready")
        with stand.daemon(stand.artifact(1)):
            eventually(lambda: "worker-2" in stand.brought(), "the tokens are there")
            eventually(lambda: may_request(stand), "the permissions are there")
        stand.register("worker-1")
        yield stand


def may_request(stand: Stand) -> bool:
    try:
        stand.as_machine("POST", f"{REQUESTS}?dryRun=All", request(), stand.bearer("worker-2"), None)
    except urllib.error.HTTPError:
        return False
    return True


def event(text: str) -> dict[str, Any]:
    name = f"event-{next(numbers)}"
    about = {"kind": "Node", "name": "worker-1", "namespace": "default"}
    return {"metadata": {"name": name, "namespace": "default"}, "involvedObject": about, "message": text}


def request(node: str = "worker-2", **spec: Any) -> dict[str, Any]:
    pem = base64.b64encode(request_pem(f"system:node:{node}")).decode()
    usages = ["digital signature", "client auth"]
    return {
        "metadata": {"name": f"request-{next(numbers)}", "annotations": spec.pop("annotations", {})},
        "spec": {"request": pem, "signerName": CLIENT, "usages": usages, **spec},
    }


LARGE = "x" * 20_000
PADDED = base64.b64encode(b"x" * 20_000 + b"\n" + request_pem("system:node:worker-2")).decode()


def refused(act: Callable[[], object]) -> str:
    with pytest.raises(urllib.error.HTTPError) as caught:
        act()
    assert caught.value.status == 422 or caught.value.status == 403
    return str(json.loads(caught.value.read())["message"])


@pytest.mark.parametrize(
    "changes", [{"request": PADDED}, {"annotations": {"a": LARGE}}, {"annotations": {"a": "\u20ac" * 9000}}]
)
def test_a_token_cannot_store_large_objects(stand: Stand, changes: dict[str, Any]) -> None:
    """This applies to each field of a certificate request, before the machine has joined."""
    token = stand.bearer("worker-2")
    stand.as_machine("POST", REQUESTS, request(), token, None)
    message = refused(partial(stand.as_machine, "POST", REQUESTS, request(**changes), token, None))
    assert "the limit for its kind is 16384" in message


def test_a_machine_cannot_store_large_objects(stand: Stand) -> None:
    def send(method: str, path: str, body: dict[str, Any]) -> Callable[[], object]:
        return lambda: stand.as_machine(method, path, body, None, "worker-1")

    send("POST", EVENTS, event("well"))()
    lease = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
    small = "the limit for its kind is 16384"
    assert small in refused(send("POST", EVENTS, event(LARGE)))
    assert small in refused(send("POST", REQUESTS, request("worker-1", annotations={"a": LARGE})))
    assert small in refused(send("POST", lease, {"metadata": {"name": "worker-1"}, "spec": {"holderIdentity": LARGE}}))

    node = stand.as_machine("GET", NODE, None, None, "worker-1")
    images = [{"names": [f"registry.example/{name}/{'x' * 200}"], "sizeBytes": 1} for name in range(50)]
    node = send("PUT", f"{NODE}/status", {**node, "status": {"images": images}})()
    images = [{"names": [LARGE], "sizeBytes": 1} for _ in range(8)]
    limit = "the limit for machines is 131072"
    assert limit in refused(send("PUT", f"{NODE}/status", {**node, "status": {"images": images}}))
    noted = {**node["metadata"], "annotations": {f"a{number}": LARGE for number in range(8)}}
    assert limit in refused(send("PUT", NODE, {**node, "metadata": noted}))


def test_a_machine_reports_the_status_of_a_large_pod(stand: Stand) -> None:
    """The creator's spec, annotations and managedFields each exceed the limit. What the machine writes still counts."""
    stand.admin.call("POST", "/api/v1/namespaces", {"metadata": {"name": "large"}})
    namespace = "/api/v1/namespaces/large"
    stand.admin.call("POST", f"{namespace}/serviceaccounts", {"metadata": {"name": "default"}})
    variables = [{"name": f"VARIABLE_{number}", "value": "x" * 50} for number in range(2500)]
    pod = {
        "metadata": {"name": "large", "annotations": {"a": LARGE * 8}},
        "spec": {"nodeName": "worker-1", "containers": [{"name": "x", "image": "x", "env": variables}]},
    }
    stand.admin.call("POST", f"{namespace}/pods", pod)
    api = api_of(stand, "system:node:worker-1", "system:nodes")
    write = partial(api.call, "PATCH", f"{namespace}/pods/large/status", kind=MERGE)
    write({"status": {"phase": "Running"}})
    for patch in ({"status": {"message": LARGE * 8}}, {"metadata": {"annotations": {"a": LARGE * 9}}}):
        with pytest.raises(ApiError, match="the limit for machines is 131072"):
            write(patch)


def test_a_machine_cannot_create_resource_slices(stand: Stand) -> None:
    """The API server does not limit their number."""
    pool = {"name": "a", "generation": 1, "resourceSliceCount": 1}
    resources = {"metadata": {"name": "a"}, "spec": {"driver": "a.test", "nodeName": "worker-1", "pool": pool}}
    act = partial(stand.as_machine, "POST", "/apis/resource.k8s.io/v1/resourceslices", resources, None, "worker-1")
    assert "machines may not create resourceslices" in refused(act)


def pod_on(stand: Stand, node: str) -> dict[str, Any]:
    """Create a pod with a certificate on a node. Return the spec of its PodCertificateRequest."""
    path = "/api/v1/namespaces/default"
    account = stand.admin.call("POST", f"{path}/serviceaccounts", {"metadata": {"name": "default"}})
    signer = {"signerName": "a.test/a"}
    source = {"podCertificate": {**signer, "keyType": "ECDSAP256", "credentialBundlePath": "x"}}
    volume = {"name": "x", "projected": {"sources": [source]}}
    spec = {"nodeName": node, "containers": [{"name": "x", "image": "x"}], "volumes": [volume]}
    pod = stand.admin.call("POST", f"{path}/pods", {"metadata": {"name": "running"}, "spec": spec})
    objects = {"pod": pod, "serviceAccount": account, "node": stand.admin.call("GET", f"/api/v1/nodes/{node}")}
    names = {f"{kind}Name": item["metadata"]["name"] for kind, item in objects.items()}
    uids = {f"{kind}UID": item["metadata"]["uid"] for kind, item in objects.items()}
    stub = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([])).sign(KEY, hashes.SHA256())
    return {
        **names,
        **uids,
        **signer,
        "stubPKCS10Request": base64.b64encode(stub.public_bytes(Encoding.DER)).decode(),
    }


def api_of(stand: Stand, user: str, group: str | None = None) -> Api:
    identity = client_certificates.Identity(stand.authority, stand.folder / f"user-{next(numbers)}.pem", user, group)
    return Api(stand.server, stand.authority.certificate, identity)


def create_until_refused(stand: Stand, user: str, group: str, path: str, content: dict[str, Any]) -> set[str]:
    """Create objects over several connections until each one is refused. Return the reasons."""
    deadline = time.monotonic() + 400

    def create(_: int) -> str:
        api = api_of(stand, user, group)
        while time.monotonic() < deadline:
            try:
                api.call("POST", path, {"metadata": {"name": f"flood-{next(numbers)}"}, **content})
            except ApiError as error:
                return str(error)
        return "nothing was refused"

    with ThreadPoolExecutor(8) as pool:
        return set(pool.map(create, range(8)))


def delete_all(stand: Stand, path: str) -> None:
    """Delete a collection in pages. On a busy computer, a single request for 1000 objects can time out."""
    while stand.admin.call("DELETE", path, query={"limit": "50"})["items"]:
        pass


def test_the_number_of_certificate_requests_is_limited(stand: Stand) -> None:
    """Each machine has its own limit, for requests with its token, with its certificate and for its pods."""
    user = f"system:bootstrap:{stand.secrets.tokens['worker-2'].id}"
    pods = "/apis/certificates.k8s.io/v1/namespaces/default/podcertificaterequests"
    for_pod = pod_on(stand, "worker-1")
    with stand.daemon(stand.artifact(2)):
        stand.applied(2)
        for name, group, path, spec in (
            (user, "system:bootstrappers", REQUESTS, request()["spec"]),
            ("system:node:worker-1", "system:nodes", pods, for_pod),
        ):
            reasons = create_until_refused(stand, name, group, path, {"spec": spec})
            assert all(f"{name} has too many certificate requests" in reason for reason in reasons), reasons
        assert "too many" in refused(partial(stand.as_machine, "POST", REQUESTS, request("worker-1"), None, "worker-1"))
        stand.as_machine("POST", REQUESTS, request("worker-2"), None, "worker-2")

        delete_all(stand, REQUESTS)
        delete_all(stand, pods)
        eventually(lambda: stand.can_ask(f"again-{next(numbers)}", "worker-2"), "it may create requests again")


def test_a_machine_writes_events_only_at_a_limited_rate(stand: Stand) -> None:
    user = "system:node:worker-2"
    about = {"kind": "Node", "name": "worker-2", "namespace": "default"}
    reasons = create_until_refused(stand, user, "system:nodes", EVENTS, {"involvedObject": about})
    assert all("limit reached" in reason for reason in reasons), reasons


def test_the_number_of_events_is_limited_in_the_other_api_group(stand: Stand) -> None:
    """events.k8s.io stores the same objects without a rate limit. kube-proxy writes its Events there."""
    user = "system:node:worker-2"
    events = "/apis/events.k8s.io/v1/namespaces/default/events"
    content = {
        "apiVersion": "events.k8s.io/v1",
        "kind": "Event",
        "eventTime": "2026-12-01T00:00:00.000000Z",
        "regarding": {"kind": "Node", "name": "worker-2"},
        "type": "Normal",
        **dict.fromkeys(("action", "reason", "reportingController", "reportingInstance"), "test"),
    }
    new = {**content, "metadata": {"name": "new", "labels": {quotas.WRITER_LABEL: "forged"}}}
    api = api_of(stand, user, "system:nodes")
    others = stand.admin.call("POST", events, {**content, "metadata": {"name": "others"}})
    writes = [
        partial(api.call, "POST", events, new),
        partial(api.call, "PUT", f"{events}/new", new),
        partial(api.call, "PATCH", f"{events}/new", new, kind=APPLY, query={"fieldManager": "test"}),
        partial(api.call, "PUT", f"{events}/others", others),
        partial(api.call, "PATCH", f"{events}/others", {"metadata": {"labels": {"a": "b"}}}, kind=MERGE),
    ]

    def is_counted(write: partial[Json]) -> bool:
        stored = write(query={**write.keywords.get("query", {}), "dryRun": "All"})
        return bool(stored["metadata"].get("labels", {}).get(quotas.WRITER_LABEL) == "worker-2")

    with stand.daemon(stand.artifact(1)) as controller:
        eventually(lambda: all(map(is_counted, writes)), "each way to write sets the label")
        of_kubelet = {"metadata": {"name": "core"}, "involvedObject": {"kind": "Node", "name": "worker-1"}}
        api_of(stand, "system:node:worker-1", "system:nodes").call("POST", EVENTS, of_kubelet)
        reasons = create_until_refused(stand, user, "system:nodes", events, content)
        assert all(f"{user} has too many Events" in reason for reason in reasons), reasons
        controller.until(f"{user} has reached the limit of 1000 Events")
    for write in writes:
        with pytest.raises(ApiError, match="has too many Events"):
            write()
    api_of(stand, "system:node:worker-1", "system:nodes").call("POST", events, new)
    forged = {"metadata": {"generateName": "forged-", "labels": {quotas.WRITER_LABEL: "worker-1"}}}
    for client, collection, event in ((stand.admin, events, content), (api, EVENTS, of_kubelet)):
        with pytest.raises(ApiError, match="only the API server may set"):
            client.call("POST", collection, {**event, **forged})


def test_size_limits_hold_for_patches_and_server_side_apply(stand: Stand) -> None:
    api = api_of(stand, "system:node:worker-2", "system:nodes")
    path = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/worker-2"
    small = {"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": "worker-2"}}
    large = {**small, "spec": {"holderIdentity": LARGE}}
    apply = partial(api.call, "PATCH", path, kind=APPLY, query={"fieldManager": "test"})
    with pytest.raises(ApiError, match="the limit for its kind"):
        apply(large)
    apply(small)
    for write in (apply, partial(api.call, "PATCH", path, kind=MERGE)):
        with pytest.raises(ApiError, match="the limit for its kind"):
            write(large)


def test_a_machine_cannot_make_its_objects_undeletable(stand: Stand) -> None:
    """The machine can still write an object to which somebody else has added a finalizer."""
    finalizers = {"finalizers": ["a.test/a"]}
    undeletable = request()
    undeletable["metadata"] |= finalizers
    create = partial(stand.as_machine, "POST", REQUESTS, undeletable, stand.bearer("worker-2"), None)
    assert "machines may not add finalizers" in refused(create)
    stand.admin.call("PATCH", NODE, {"metadata": finalizers}, kind=MERGE)
    api = api_of(stand, "system:node:worker-1", "system:nodes")
    api.call("PATCH", NODE, {"metadata": {"annotations": {"a": "b"}}}, kind=MERGE)


def test_a_machine_cannot_create_pods(stand: Stand) -> None:
    """This includes mirror pods, whose number the API server does not limit."""
    owner = {"apiVersion": "v1", "kind": "Node", "name": "worker-1", "controller": True}
    owner["uid"] = stand.as_machine("GET", NODE, None, None, "worker-1")["metadata"]["uid"]
    pod = {
        "metadata": {
            "name": "mirror",
            "annotations": {"kubernetes.io/config.mirror": "x"},
            "ownerReferences": [owner],
        },
        "spec": {"nodeName": "worker-1", "containers": [{"name": "x", "image": "x"}]},
    }
    stand.admin.call("PATCH", "/api/v1/namespaces/default", {}, kind="application/merge-patch+json")
    act = lambda: stand.as_machine("POST", "/api/v1/namespaces/default/pods", pod, None, "worker-1")  # noqa: E731
    assert "machines may not create pods" in refused(act)


def test_limits_do_not_affect_administrators(stand: Stand) -> None:
    large = {"metadata": {"name": "large"}, "data": {"a": "x" * 900_000}}
    stand.admin.call("POST", "/api/v1/namespaces/default/configmaps", large)
    policies = stand.admin.call("GET", "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies")["items"]
    names = {policy["metadata"]["name"] for policy in policies}
    assert not any(name.endswith(".static.k8s.io") for name in names), (
        "nobody can delete through the API what is not in it"
    )


# ---- warnings


@pytest.fixture(scope="module")
def system(stand: Stand) -> System:
    """The control plane, with a Node and a kubelet's certificate."""
    name = stand.machine.node.name
    stand.register(name, ready=True)
    now = datetime.now(UTC)
    pem = client_certificates.issue(
        stand.authority, f"system:node:{name}", "system:nodes", now, now + timedelta(hours=1)
    )
    kubelet = stand.machine.path("/var/lib/kubelet/pki/kubelet-client-current.pem")
    kubelet.parent.mkdir(parents=True)
    write_atomic(kubelet, pem, mode=0o600)
    return System(stand.machine.root)


def test_a_node_may_look_up_which_machines_to_probe(stand: Stand, system: System) -> None:
    """Only Nodes that are Ready are probed. A worker probes only machines with a DNS pod."""
    address = IPv4Address("192.168.10.50")
    pod = IPv4Address("10.244.5.2")
    for name in ("a-dns", "a-plain", "a-stopped"):
        stand.register(name, ready=name != "a-stopped")
        status = {"addresses": [{"type": "InternalIP", "address": str(address)}]}
        stand.admin.call("PATCH", f"/api/v1/nodes/{name}/status", {"status": status}, kind=MERGE)
    endpoints = [
        {"addresses": [str(pod)], "nodeName": name, "conditions": {"ready": name != "a-plain"}}
        for name in ("a-dns", "a-plain", "a-stopped")
    ]
    metadata = {"name": "dns", "labels": {"kubernetes.io/service-name": "kube-dns"}}
    endpoint_slice = {"metadata": metadata, "addressType": "IPv4", "endpoints": endpoints}
    stand.admin.call("POST", "/apis/discovery.k8s.io/v1/namespaces/kube-system/endpointslices", endpoint_slice)
    control_plane = Topology(stand.machine.node.name, "control-plane", None, [], [], [], None)
    dns = Peer("a-dns", address, pod)
    assert find_peers(system, control_plane) == [dns, Peer("a-plain", address)]
    assert find_peers(system, replace(control_plane, role="worker")) == [dns]


def test_warnings_are_a_condition_of_the_node(stand: Stand, system: System) -> None:
    """The condition is set with the kubelet's certificate, and becomes False when there are no warnings."""
    name = stand.machine.node.name
    now = datetime.now(UTC)

    def condition() -> tuple[str, str, str]:
        conditions = stand.admin.call("GET", f"/api/v1/nodes/{name}")["status"]["conditions"]
        assert {item["type"] for item in conditions} == {"Ready", node_condition.CONDITION}
        [warning] = [item for item in conditions if item["type"] == node_condition.CONDITION]
        return warning["status"], warning["message"], warning["lastTransitionTime"]

    node_condition.set_condition(system, name, ["server.crt ends on 2027-01-01"], now)
    began = f"{now:%Y-%m-%dT%H:%M:%SZ}"
    assert condition() == ("True", "server.crt ends on 2027-01-01", began)
    node_condition.set_condition(system, name, ["server.crt ended"], now + timedelta(days=1))
    assert condition() == ("True", "server.crt ended", began)
    node_condition.set_condition(system, name, [], now + timedelta(days=2))
    assert condition()[0] == "False"


# ---- the audit log


def service_account(stand: Stand, namespace: str, name: str) -> str:
    """Create a service account if necessary, and return a token for it."""
    path = f"/api/v1/namespaces/{namespace}/serviceaccounts"
    if stand.found(f"{path}/{name}") is None:
        stand.admin.call("POST", path, {"metadata": {"name": name}})
    token: str = stand.admin.call("POST", f"{path}/{name}/token", {"spec": {}})["status"]["token"]
    return token


def send_all(*requests: Callable[[], object]) -> None:
    """Send the requests, and ignore refusals."""
    for act in requests:
        with suppress(urllib.error.HTTPError):
            act()


def logged(stand: Stand, user: str) -> list[dict[str, Any]]:
    log = stand.machine.path("/var/log/kubernetes/audit.log")
    events = [json.loads(line) for line in log.read_text().splitlines()] if log.exists() else []
    return [event for event in events if event["user"].get("username", "") == user]


def asked(stand: Stand, user: str) -> set[tuple[str, str]]:
    """Return verb and path of each request of this user in the audit log."""
    return {(event["verb"], event["requestURI"]) for event in logged(stand, user)}


SECRETS = "/api/v1/namespaces/kube-system/secrets"


def test_reads_of_secrets_are_logged_for_everybody(stand: Stand) -> None:
    token = service_account(stand, "kube-system", "curious")
    send_all(
        partial(stand.as_machine, "GET", f"{SECRETS}/x", None, token, None),
        partial(stand.as_machine, "GET", f"{NODE}/proxy/pods", None, token, None),
        partial(stand.as_machine, "GET", f"{SECRETS}/y", None, None, "worker-1"),
    )
    paths = {("get", f"{SECRETS}/x"), ("get", f"{NODE}/proxy/pods")}
    eventually(lambda: asked(stand, "system:serviceaccount:kube-system:curious") == paths, "the account is logged")
    eventually(lambda: ("get", f"{SECRETS}/y") in asked(stand, "system:node:worker-1"), "the machine is logged")


def test_the_collectors_of_the_controller_manager_are_not_logged(stand: Stand) -> None:
    token = service_account(stand, "kube-system", "generic-garbage-collector")
    send_all(partial(stand.as_machine, "GET", SECRETS, None, token, None))
    send_all(partial(stand.as_machine, "DELETE", f"{SECRETS}/x", None, token, None))
    user = "system:serviceaccount:kube-system:generic-garbage-collector"
    eventually(lambda: asked(stand, user) != set(), "the deletion is logged")
    assert asked(stand, user) == {("delete", f"{SECRETS}/x")}


def test_an_account_without_rights_writes_little_to_the_log(stand: Stand) -> None:
    """The log omits requests that everybody may send, refused reads of objects without secrets, and large bodies."""
    token = service_account(stand, "default", "nobody")
    review = {"spec": {"resourceAttributes": {"verb": "get", "resource": "secrets"}}}
    reviews = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews"
    send_all(
        partial(stand.as_machine, "POST", reviews, review, token, None),
        partial(stand.as_machine, "GET", "/apis", None, token, None),
        partial(stand.as_machine, "GET", "/api/v1/pods", None, token, None),
        partial(stand.as_machine, "GET", "/api/v1/pods", None, "wrong", None),
        partial(stand.as_machine, "GET", SECRETS, None, token, None),
    )
    user = "system:serviceaccount:default:nobody"
    eventually(lambda: asked(stand, user) != set(), "the last request is logged")
    assert asked(stand, user) == {("list", SECRETS)}
    assert "/api/v1/pods" not in {path for _, path in asked(stand, "")}

    bearer = stand.bearer("worker-2")
    user = f"system:bootstrap:{stand.secrets.tokens['worker-2'].id}"
    large = request(request=PADDED)
    send_all(partial(stand.as_machine, "POST", REQUESTS, large, bearer, None))
    eventually(lambda: large["metadata"]["name"] in str(logged(stand, user)), "the large request is logged")
    assert max(len(json.dumps(event)) for event in logged(stand, user)) < 2500


@pytest.mark.slow
def test_rejected_requests_do_not_flush_the_second_log(tmp_path: Path) -> None:
    log = tmp_path / "audit.log"
    copy = tmp_path / "kept-audit.log"
    size = 100_000

    def line(user: str, code: int, number: int) -> str:
        event = {"user": {"username": user}, "responseStatus": {"code": code}, "requestURI": "x" * 200}
        return json.dumps({**event, "stageTimestamp": f"2026-12-01T00:00:00.{number:06}Z"}) + "\n"

    def add(lines: Iterable[str]) -> None:
        with log.open("a") as file:
            file.writelines(lines)

    def copied(user: str) -> int:
        """Return the number of this user's lines in the copies."""
        files = tmp_path.glob("kept-audit.log*")
        try:
            return sum(file.read_text().count(f'"username": "{user}"') for file in files)
        except FileNotFoundError:  # the program has just rotated its files
            return copied(user)

    @contextmanager
    def running() -> Iterator[None]:
        with subprocess.Popen([*KEEP_AUDIT, log, copy, str(size)], stdout=subprocess.PIPE) as process:
            try:
                yield
            finally:
                process.kill()

    def add_and_wait(number: int) -> None:
        before = copied("admin")
        add([line("admin", 200, number)])
        eventually(lambda: copied("admin") == before + 1, "the line is copied")

    with running():
        for begin in range(0, 40_000, 10_000):  # many events, and then a rotation by the API server
            add_and_wait(begin)
            add(line(f"nobody-{number % 50}", 403, begin + number) for number in range(1, 2_000))
            add(line("busy", 200, begin + number) for number in range(2_000, 3_000))
            log.rename(tmp_path / "replaced")
            add_and_wait(begin + 3_000)
    assert copied("busy") * len(line("busy", 200, 0)) <= size / 20
    assert sum(file.stat().st_size for file in tmp_path.glob("kept-audit.log*")) < size / 5
    add([line("admin", 200, 90_000)])
    with running():
        eventually(lambda: copied("admin") == 9, "it goes on after a restart")
        add([line(f"user-{number}", 200, 91_000 + number) for number in range(1_000)])
        eventually(lambda: copied("user-999") == 1, "what many users do is copied")
    assert (copied("admin"), copied("user-0")) == (9, 1), "each line once, and earlier copies are kept"
    assert (tmp_path / "kept-audit.log.1").exists()
