"""`status --cluster` and the backup commands report applications and backups, with a real API server and restic.

There are no controllers, so the tests write the status of workloads and pods.
"""

import base64
import json
import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.backup import downtime, namespace_restores
from nodebake.agent.backup.hold_owner import Hold, Owner
from nodebake.agent.backup_store import target_status
from nodebake.agent.cli import copies, upload
from nodebake.agent.controller.charts import managed_releases, state
from nodebake.agent.controller.inventory_configmap import pack
from nodebake.agent.controller.objects import object_record
from nodebake.agent.controller.objects.object_record import AppliedObject, ObjectRecord
from nodebake.agent.etcd import backup_target, uploads
from nodebake.agent.kube.client import MERGE, ApiError
from nodebake.agent.status.cluster import applications, running
from nodebake.agent.status.cluster.overview import Kind, Overview
from nodebake.protocol.backups import claims
from nodebake.protocol.errors import AgentError
from nodebake.protocol.exit_codes import ExitCode
from nodebake.protocol.kubernetes.helm_records import REVISION_LABEL
from tests.support import samples
from tests.support.backup import backup_programs
from tests.support.backup.copy_site import Site, mounted
from tests.support.kubernetes.plane import Stand, begun, is_ready
from tests.support.machines.layout import on_loopback

pytestmark = [pytest.mark.built, pytest.mark.needs("root", "ip", "nft", "age")]

CRASHING = {"name": "main", "ready": False, "state": {"waiting": {"reason": "CrashLoopBackOff"}}, "restartCount": 3}


@pytest.fixture(scope="module")
def programs(module_path: Path) -> dict[str, str]:
    return backup_programs.unpack(module_path)


@pytest.fixture(scope="module")
def plane(binaries: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stand]:
    with begun(tmp_path_factory.mktemp("overview"), binaries, on_loopback(samples.single())) as (stand, server):
        server.until_true(lambda: is_ready(stand.admin) and bool(stand.found("/api/v1/namespaces/default")), "ready")
        yield stand


@pytest.fixture
def site(plane: Stand, programs: dict[str, str], tmp_path: Path, monkeypatch) -> Iterator[Site]:
    with mounted(tmp_path / "mount") as target:
        yield Site(plane, tmp_path, programs, target, monkeypatch)


def overview(site: Site, hours_later: float = 0) -> Overview:
    return applications.read(site.system, site.plane.admin, datetime.now(UTC) + timedelta(hours=hours_later))


def texts(site: Site, *kinds: Kind, hours_later: float = 0) -> str:
    return "\n".join(problem.text for problem in overview(site, hours_later).problems if problem.kind in kinds)


def add_namespace(site: Site, name: str) -> None:
    site.plane.admin.call("POST", "/api/v1/namespaces", {"metadata": {"name": name}})
    site.plane.admin.call("POST", f"/api/v1/namespaces/{name}/serviceaccounts", {"metadata": {"name": "default"}})


def add_deployment(site: Site, namespace: str, available: int = 1) -> str:
    template = {"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [{"name": "main", "image": "none"}]}}
    spec = {"selector": {"matchLabels": {"app": "web"}}, "template": template}
    collection = f"/apis/apps/v1/namespaces/{namespace}/deployments"
    site.plane.admin.call("POST", collection, {"metadata": {"name": "web"}, "spec": spec})
    counts = {"replicas": 1, "updatedReplicas": 1, "readyReplicas": available, "availableReplicas": available}
    status = {"status": {"observedGeneration": 1, **counts}}
    site.plane.admin.call("PATCH", f"{collection}/web/status", status, kind=MERGE)
    return f"{collection}/web"


def add_pod(site: Site, namespace: str, name: str, owner: str, container: dict) -> None:
    kind, _, owner_name = owner.partition("/")
    reference = {"apiVersion": "v1", "kind": kind, "name": owner_name, "uid": "1", "controller": True}
    metadata = {"name": name, "labels": {"pod-template-hash": "abc"}, "ownerReferences": [reference]}
    pods = f"/api/v1/namespaces/{namespace}/pods"
    spec = {"containers": [{"name": "main", "image": "none"}]}
    site.plane.admin.call("POST", pods, {"metadata": metadata, "spec": spec})
    conditions = [{"type": "Ready", "status": str(container["ready"])}]
    status = {"phase": "Running", "conditions": conditions, "containerStatuses": [container]}
    site.plane.admin.call("PATCH", f"{pods}/{name}/status", {"status": status}, kind=MERGE)


def test_crashing_workloads_are_problems(site: Site) -> None:
    def ago(seconds: int) -> str:
        return f"{datetime.now(UTC) - timedelta(seconds=seconds):%Y-%m-%dT%H:%M:%SZ}"

    for name in ("down", "flapping", "operated", "batch"):
        add_namespace(site, name)
    paths = [add_deployment(site, "down", available=0), add_deployment(site, "flapping")]
    add_pod(site, "down", "web-1", "ReplicaSet/web-abc", CRASHING)
    last_run = {"terminated": {"exitCode": 1, "reason": "Error", "startedAt": ago(110), "finishedAt": ago(10)}}
    between_crashes = {**CRASHING, "ready": True, "state": {"running": {"startedAt": ago(0)}}, "lastState": last_run}
    add_pod(site, "flapping", "web-1", "ReplicaSet/web-abc", between_crashes)
    add_pod(site, "operated", "db-1", "Cluster/db", CRASHING)
    add_pod(site, "operated", "starting", "Cluster/other", {**CRASHING, "restartCount": 0})
    add_pod(site, "batch", "report-1", "Job/report", CRASHING)

    assert [problem.text for problem in running.read(site.plane.admin, time.time()).problems] == [
        "Deployment down/web: pod web-1: container main: CrashLoopBackOff",
        "Deployment flapping/web: pod web-1: container main has restarted after 100 s",
        "Cluster operated/db: pod db-1: container main: CrashLoopBackOff",
    ]
    assert "Cluster operated/other" in texts(site, Kind.WORKLOAD, hours_later=1)
    [down] = [application for application in overview(site).applications if application.namespace == "down"]
    assert (down.ok, down.ready_pods, down.wanted_pods) == (False, 0, 1)
    for path in paths:
        site.plane.admin.call("DELETE", path)


def test_deleted_applications_and_unfinished_restores_are_problems(site: Site, monkeypatch) -> None:
    api = site.plane.admin
    for name in ("charted", "plain"):
        add_namespace(site, name)
    deployments = [add_deployment(site, "charted"), add_deployment(site, "plain")]
    manifest = "---\n# Source: web.yaml\napiVersion: apps/v1\nkind: Deployment\nmetadata:\n  name: web\n"
    content = {"manifest": manifest, "chart": {"metadata": {"name": "nginx", "version": "1.2.3"}}}
    labels = {"owner": "helm", "name": "web", "status": "deployed", "version": "1", REVISION_LABEL: "1"}
    data = {"release": base64.b64encode(pack(json.dumps(content).encode()).encode()).decode()}
    secrets = "/api/v1/namespaces/charted/secrets"
    site.plane.control_plane.call("POST", secrets, {"metadata": {"name": "web.v1", "labels": labels}, "data": data})
    monkeypatch.setattr(state, "_target", lambda _: {"charted/web": "digest"})
    monkeypatch.setattr(
        managed_releases,
        "get",
        lambda _: managed_releases.ManagedReleases(releases={"charted/web": managed_releases.Outcome("digest")}),
    )
    entries = {"Deployment.apps plain/web": AppliedObject(deployments[1], "1", "applied")}
    monkeypatch.setattr(object_record, "get", lambda _: ObjectRecord(entries))
    kinds = (Kind.RELEASE, Kind.WORKLOAD, Kind.RESTORE, Kind.CLUSTER)
    assert texts(site, *kinds) == ""
    assert overview(site).applications[0].releases[0].chart_version == "1.2.3"

    for path in deployments:
        api.call("DELETE", path)
    assert "Deployment charted/web was deleted" in texts(site, *kinds)
    assert "Deployment plain/web was deleted" in texts(site, *kinds)

    api.call("DELETE", "/api/v1/namespaces/charted")
    assert "the namespace charted is gone" in texts(site, *kinds)
    site.plane.control_plane.call("DELETE", f"{secrets}/web.v1")
    api.call("DELETE", "/api/v1/namespaces/plain")
    monkeypatch.setattr(namespace_restores, "read", lambda _: {"begun": None})
    monkeypatch.setattr(downtime, "unfinished", lambda _: {"plain/data": Hold(Owner.CLAIM, "the command")})
    restore, held, release, namespace = texts(site, *kinds).splitlines()
    assert "plain/data is not finished" in held and held.endswith("the command")
    assert restore.endswith("restore namespace begun")
    assert "charted/web is gone" in release and "restore namespace charted" in release
    assert "the namespace plain is gone" in namespace
    assert [(item.namespace, item.ok) for item in overview(site).applications] == [
        ("begun", False),
        ("charted", False),
        ("plain", False),
    ]


def test_a_failed_check_is_a_problem(site: Site, monkeypatch) -> None:
    site.claim("unknown/data")
    monkeypatch.setattr(running, "read", Mock(side_effect=ApiError(500, "etcd is slow")))
    assert "cannot read the workloads: the API server returned HTTP 500" in texts(site, Kind.WORKLOAD)


def test_backups_are_current_only_if_the_target_has_everything(site: Site, monkeypatch, capsys) -> None:
    for module in (copies, upload):
        monkeypatch.setattr(module, "System", lambda: site.system)
    monkeypatch.setattr(copies, "_save_images", lambda *_, **__: None)
    monkeypatch.setattr(uploads, "upload", Mock())
    site.claim("shop/files")
    assert "no whole copy of shop/files yet" in texts(site, Kind.BACKUP)
    assert "has no backup of etcd" in texts(site, Kind.BACKUP)
    assert upload.upload_backups(due=False) == ExitCode.OK
    assert "up to date" not in capsys.readouterr().out

    with backup_target.attached(site.system) as target:
        target.write(f"control-2/etcd-000001-{datetime.now(UTC):%Y%m%d-%H%M%S}-1.db.gz.age", "data")
    assert copies.save_claims([], due=True) == ExitCode.OK
    current = overview(site)
    assert not current.problems and current.etcd_backup
    assert [(item.namespace, item.ok, bool(item.last_good_copy)) for item in current.applications] == [
        ("shop", True, True)
    ]
    assert "no recent whole copy of shop" in texts(site, Kind.BACKUP, hours_later=14)
    assert "no backup of etcd since" in texts(site, Kind.BACKUP, hours_later=14)

    target_status.update(site.plane.control_plane, problem="an outage that has ended")
    assert upload.upload_backups(due=False) == ExitCode.OK
    assert "The backup target is up to date" in capsys.readouterr().out

    add_namespace(site, "stateless")
    assert upload.upload_backups(due=False) == ExitCode.OK
    output = capsys.readouterr().out
    assert "no whole copy of stateless yet" in output and "up to date" not in output

    site.claim("shop/remote", is_local=False)
    assert "no backup covers shop/remote" in texts(site, Kind.BACKUP)
    assert copies.save_claims([], due=False) == ExitCode.FAILURE
    opt_out = {"metadata": {"annotations": {claims.ENABLED: "false"}}}
    site.plane.admin.call("PATCH", "/api/v1/namespaces/shop/persistentvolumeclaims/remote", opt_out, kind=MERGE)
    assert copies.save_claims([], due=False) == ExitCode.OK

    with backup_target.attached(site.system) as target:
        target.write("installation", "another")
    assert copies.save_claims([], due=True) == ExitCode.OK  # a failed unit would restart each minute
    assert upload.upload_backups(due=True) == ExitCode.OK
    assert "an earlier installation" in texts(site, Kind.BACKUP)
    with pytest.raises(AgentError, match=r"the volumes' backup has problems:\n.*an earlier installation"):
        upload.upload_backups(due=False)
