"""Enlarge claims, and report those that run short, with the real API server, controllers and kubectl.

The test plays the part of the provisioner. tests/lab/disks/limit_cases.py has the limits themselves.
"""

import json
import shlex
import subprocess
import uuid
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.kube.client import APPLY, MERGE, Api, ApiError
from nodebake.agent.kube.client_certificates import Identity, issue
from nodebake.agent.kube.resources import NODES, VOLUMES
from nodebake.agent.status.cluster import applications
from nodebake.agent.status.cluster.overview import Kind, Overview
from nodebake.agent.volume_service.limits import limiter, projects
from nodebake.agent.volume_service.limits.reporter import Reporter
from nodebake.agent.volume_service.volume_watch import Watcher
from nodebake.agent.volumes import space_report
from nodebake.agent.volumes.space_report import Usage
from nodebake.builder.addons.storage import objects
from nodebake.protocol import paths
from nodebake.protocol.kubernetes.volume_sizes import PROVISIONER, limit_of
from nodebake.protocol.types import Json
from tests.support import samples
from tests.support.backup.machine_site import pod_spec
from tests.support.kubernetes import plane
from tests.support.kubernetes.plane import Stand, begun, eventually, is_ready
from tests.support.machines.layout import on_loopback

pytestmark = [pytest.mark.built, pytest.mark.needs("root")]

NODE = "worker-1"
CLAIMS = "/api/v1/namespaces/default/persistentvolumeclaims"
PROVISIONERS_USER = f"system:serviceaccount:{objects.HOME}:{objects.NAME}"
GIB = 1 << 30


@pytest.fixture(scope="module")
def stand(binaries: Path, module_path: Path) -> Iterator[Stand]:
    cluster = on_loopback(replace(samples.single(), local_storage="/srv"))
    with begun(module_path, binaries, cluster) as (stand, server):
        server.until_true(lambda: is_ready(stand.admin), "ready")
        options = (
            "--controllers=*,-nodelifecycle,-daemonset",
            "--leader-elect=false",
            "--pvclaimbinder-sync-period=1s",
        )
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(plane, "IMAGES", {**plane.IMAGES, objects.NAME: "none", objects.HELPER: "none"})
            artifact = stand.artifact(1)
        with stand.daemon(artifact), stand.machine.running("kube-controller-manager.service", *options):
            stand.applied(1)
            stand.register(NODE, ready=True)
            eventually(
                lambda: bool(stand.found("/api/v1/namespaces/default/serviceaccounts/default")), "pods can start"
            )
            eventually(lambda: limits_new_volumes(stand), "the API server has loaded the admission policy")
            yield stand


@pytest.fixture
def node(stand: Stand, tmp_path: Path) -> Iterator[System]:
    """A machine with a disk of 20 MiB, and the permissions of its kubelet."""
    system = System(tmp_path)
    subprocess.run(["mount", "-t", "tmpfs", "--make-private", "-o", "size=20m", "machine", tmp_path], check=True)
    now = datetime.now(UTC)
    day = timedelta(days=1)
    pem = issue(stand.authority, f"system:node:{NODE}", "system:nodes", now - day, now + day)
    write_atomic(system.path(paths.KUBELET_CERTIFICATE), pem)
    write_atomic(system.path(paths.KUBERNETES_CA), stand.authority.certificate.read_bytes())
    write_atomic(system.path(paths.KUBE_PROXY_KUBECONFIG), f'    server: "{stand.server}"\n')
    write_atomic(system.path("/etc/tmpfiles.d/nodebake-worker.conf"), "d /srv/claims 0700 root root -\n")
    system.path(f"{paths.KUBELET_DATA}/pods").mkdir(parents=True)
    yield system
    subprocess.run(["umount", "--lazy", tmp_path], check=True)


def connect(stand: Stand, user: str) -> closing[Api]:
    identity = Identity(stand.authority, stand.folder / f"{uuid.uuid4()}.pem", user, "system:masters")
    return closing(Api(stand.server, stand.authority.certificate, identity))


def manifest(name: str, size: str) -> Json:
    spec = {"accessModes": ["ReadWriteOnce"], "storageClassName": objects.STORAGE_CLASS}
    spec |= {"resources": {"requests": {"storage": size}}}
    return {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": spec}


def provision(stand: Stand, name: str, user: str = PROVISIONERS_USER, provisioner: str = PROVISIONER) -> str:
    """Create a claim of 1Gi with its volume, and return the URL path of the volume."""
    claim = stand.admin.call("POST", CLAIMS, manifest(name, "1Gi"))
    with connect(stand, user) as api:
        created = api.call("POST", VOLUMES, volume(name, claim["metadata"]["uid"], provisioner))
    wait_for_capacity(stand, name, "1Gi")
    return f"{VOLUMES}/{created['metadata']['name']}"


def limits_new_volumes(stand: Stand) -> bool:
    with connect(stand, PROVISIONERS_USER) as api, suppress(ApiError):
        return limit_of(api.call("POST", VOLUMES, volume("probe", "1", PROVISIONER), query={"dryRun": "All"})) > 0
    return False


def volume(name: str, uid: str, provisioner: str) -> Json:
    rule = {"key": "kubernetes.io/hostname", "operator": "In", "values": [NODE]}
    spec = {
        "accessModes": ["ReadWriteOnce"],
        "storageClassName": objects.STORAGE_CLASS,
        "capacity": {"storage": "1Gi"},
        "claimRef": {"namespace": "default", "name": name, "uid": uid},
        "local": {"path": f"/srv/claims/pvc-{uid}_default_{name}"},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [rule]}]}},
    }
    metadata = {"name": f"pvc-{uid}", "annotations": {"pv.kubernetes.io/provisioned-by": provisioner}}
    return {"metadata": metadata, "spec": spec}


def wait_for_capacity(stand: Stand, name: str, size: str) -> None:
    path = f"{CLAIMS}/{name}"
    eventually(lambda: stand.admin.call("GET", path)["status"].get("capacity") == {"storage": size}, f"it has {size}")


def overview(stand: Stand, node: System) -> Overview:
    return applications.read(node, stand.admin, datetime.now(UTC))


def test_the_command_in_status_enlarges_a_claim(stand: Stand, node: System, binaries: Path, monkeypatch) -> None:
    provision(stand, "db")
    pod = {"metadata": {"name": "db"}, "spec": pod_spec("db") | {"nodeName": NODE}}
    stand.admin.call("POST", "/api/v1/namespaces/default/pods", pod)
    watcher = Watcher(node, NODE, lambda: None)
    eventually(lambda: bool(watcher.reconcile() and watcher.used), "the node knows the volume")
    node.path(watcher.used["default/db"].path).mkdir(parents=True)
    sizes = []
    monkeypatch.setattr(projects, "is_possible", lambda _: True)
    monkeypatch.setattr(limiter.Limiter, "_resize", lambda *arguments: sizes.append(arguments[-1]))
    monkeypatch.setattr(limiter, "_usage", lambda claim, _: Usage(claim, int(0.93 * GIB), sizes[-1] if sizes else 0))
    limits = limiter.Limiter(node, lambda: watcher.used)
    reporter = Reporter(node, NODE, lambda: watcher.used, lambda: limits.usages)
    limits.reconcile()
    reporter.reconcile()

    [problem] = [problem for problem in overview(stand, node).problems if problem.kind == Kind.SPACE]
    text, _, command = problem.text.partition(". To enlarge it: kubectl ")
    assert (problem.names, text) == (["default/db"], "the claim default/db is at least 90% full (its size is 1Gi)")
    pem = node.path("/admin.pem")
    now = datetime.now(UTC)
    write_atomic(
        pem, issue(stand.authority, "admin", "system:masters", now - timedelta(days=1), now + timedelta(days=1))
    )
    options = [f"--server={stand.server}", f"--certificate-authority={stand.authority.certificate}"]
    options += [f"--client-certificate={pem}", f"--client-key={pem}"]
    subprocess.run([binaries / "kubectl", *options, *shlex.split(command)], env={"HOME": str(node.root)}, check=True)
    wait_for_capacity(stand, "db", "2Gi")
    eventually(lambda: bool(limits.reconcile()) and sizes[-1] == 2 * GIB, "the node raises the limit", 30)
    reporter.reconcile()
    assert space_report.ANNOTATION not in stand.admin.call("GET", f"{NODES}/{NODE}")["metadata"].get("annotations", {})


def test_an_old_volume_gets_a_limit_only_when_it_is_enlarged(stand: Stand) -> None:
    foreign = provision(stand, "foreign", "tester", "other.example/disks")
    old = provision(stand, "old", "nodebake:apply")  # as when `restore machine` creates it again
    assert limit_of(stand.admin.call("GET", old)) == 0
    for name in ("foreign", "old"):
        stand.admin.call("PATCH", f"{CLAIMS}/{name}", manifest(name, "1500M"), kind=MERGE)
    wait_for_capacity(stand, "old", "1500M")
    assert limit_of(stand.admin.call("GET", old)) == 1_500_000_000
    assert stand.admin.call("GET", foreign)["spec"]["capacity"] == {"storage": "1Gi"}


@pytest.mark.parametrize("user", ["apply", "helm"])
def test_an_update_or_a_rollback_keeps_the_larger_size(stand: Stand, user: str) -> None:
    provision(stand, user)
    path = f"{CLAIMS}/{user}"
    query = {"fieldManager": user, "force": "true"}
    with connect(stand, f"nodebake:{user}") as api:
        for size in ("3Gi", "1Gi"):
            claim = api.call("PATCH", path, manifest(user, size), query=query, kind=APPLY)
            assert claim["spec"]["resources"]["requests"] == {"storage": "3Gi"}
            wait_for_capacity(stand, user, "3Gi")
    with pytest.raises(ApiError, match="can not be less"):
        stand.admin.call("PATCH", path, manifest(user, "1Gi"), kind=MERGE)


def test_status_names_what_fills_a_disk_and_what_has_no_limit(stand: Stand, node: System) -> None:
    write_atomic(node.path(f"/srv/claims/pvc-{uuid.uuid4()}_default_logs/file"), bytes(19 << 20))
    Reporter(node, NODE, dict, lambda: [Usage("default/old", 0, 0)]).reconcile()
    found = overview(stand, node)
    [problem] = [problem for problem in found.problems if problem.kind == Kind.SPACE]
    assert problem.names == ["default/logs"] and "Its largest claims: default/logs (20 MB)" in problem.text
    assert [note for note in found.notes if "no limit" in note and note.endswith("default/old")]

    forged = json.dumps({"nearly_full": [{"claim": "a/b; reboot", "used": 1, "limit": 1}]})
    stand.admin.call(
        "PATCH", f"{NODES}/{NODE}", {"metadata": {"annotations": {space_report.ANNOTATION: forged}}}, kind=MERGE
    )
    texts = " ".join(problem.text for problem in overview(stand, node).problems)
    assert f"cannot look for full claims and disks on {NODE}" in texts and "reboot" not in texts
    stand.ready(NODE, "Unknown")
    assert "full claims" not in str(overview(stand, node).problems)
    stand.ready(NODE)
