"""nodebake-controller installs helmCharts with the real Helm, on a real API server.

No controller-manager runs, so a hook's Job never finishes. The tests use that to hold Helm in the middle of its work.
"""

import base64
import gzip
import io
import itertools
import json
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from nodebake.agent.controller import inventory, inventory_configmap
from nodebake.agent.controller.charts import managed_releases
from nodebake.agent.controller.charts.helm import Helm
from nodebake.agent.controller.charts.records import HelmError, ReleaseRecords
from nodebake.agent.controller.charts.releases import HelmRelease
from nodebake.agent.controller.inventory_configmap import pack, unpack
from nodebake.agent.controller.objects import definitions, object_record
from nodebake.agent.controller.objects.checkpoint import Checkpoint, Kind
from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.kube.client import MERGE, ApiError
from nodebake.agent.kube.resources import CONFIG_MAPS
from nodebake.agent.status.cluster_objects import Release, read_report
from nodebake.agent.update.command import control
from nodebake.agent.update.command.objects import chart_plan, removal_plan
from nodebake.agent.update.command.objects.removal_plan import RemovalPlan
from nodebake.agent.update.coordinator import commit, removals, scheduler, transitions
from nodebake.builder.formats.chart_skeleton import ChartSkeleton
from nodebake.builder.model.cluster import HelmChart, ManifestFile
from nodebake.builder.model.resources import RBAC, resource, rule
from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError, UpdateError
from nodebake.protocol.kubernetes import kubeyaml
from nodebake.protocol.kubernetes.helm_records import POLICY, REVISION_LABEL
from nodebake.protocol.types import Json
from nodebake.protocol.updates.approvals import LOSS
from nodebake.protocol.updates.rollout import CONFIG_MAP, Phase, Rollout, Trigger
from nodebake.protocol.updates.target import Build, ClusterTarget
from tests.support import samples, upstream
from tests.support.applications import widgets
from tests.support.applications.chart_installer import (
    ADMINISTRATOR,
    CLAIM,
    CLAIM_SPEC,
    DEFINITIONS,
    EDITOR,
    FAILING_HOOK,
    GENERATIONS,
    INSTALL_HOOK,
    ROLE_BINDINGS,
    SECRET,
    SEQUENCES,
    api_as,
    build_of,
    carry_out,
    chart,
    children,
    claim_path,
    controller,
    helm_as,
    role_binding,
    statuses,
    stored_rollout,
    update_waits_for,
)
from tests.support.applications.charts import REMOTE_SCHEMA, job, package
from tests.support.applications.removals import confirm_target, plan_for, status_warnings, store
from tests.support.kubernetes.plane import Stand, bake, begun, eventually, is_ready
from tests.support.machines.layout import Running, on_loopback

pytestmark = [pytest.mark.built, pytest.mark.gate]  # they need helm
HOOK = job("hook", "app:1", "helm.sh/hook: 'pre-install,pre-upgrade'")
WAITING_HOOK = f"{{{{ if .Values.wait }}}}\n{HOOK}{{{{ end }}}}"
SERVICE = (
    "apiVersion: v1\nkind: Service\nmetadata: {name: app}\nspec: {type: '{{ .Values.type }}', ports: [{port: 80}]}"
)
GITOPS = "system:serviceaccount:gitops:controller"
REFUSAL = "only cluster administrators may write the records"


@pytest.fixture(scope="module")
def started(binaries: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stand]:
    with begun(tmp_path_factory.mktemp("charts"), binaries, on_loopback(samples.single())) as (stand, server):
        server.until_true(lambda: is_ready(stand.admin), "ready")
        stand.admin.call("POST", ROLE_BINDINGS, role_binding("trusted", "cluster-admin", ADMINISTRATOR, GITOPS))
        role = resource(f"{RBAC}/v1", "ClusterRole", "secrets", rules=[rule("", "secrets", "*")])
        stand.admin.call("POST", f"/apis/{RBAC}/v1/clusterroles", role)
        stand.admin.call("POST", ROLE_BINDINGS, role_binding("editor", "secrets", EDITOR))
        yield stand


@pytest.fixture
def stand(started: Stand, monkeypatch: pytest.MonkeyPatch) -> Stand:
    monkeypatch.setattr(removals, "_DELETION_S", 0)
    for name in (managed_releases.NAME, object_record.NAME, CONFIG_MAP):
        started.control_plane.call("DELETE", CONFIG_MAPS, query={"fieldSelector": f"metadata.name={name}"})
    shutil.rmtree(started.folder / "runtime-control-1", ignore_errors=True)  # as systemd does when the unit ends
    return started


def build(stand: Stand, *charts: HelmChart) -> Path:
    """Return the files of the next generation."""
    return stand.artifact(next(GENERATIONS), replace(stand.cluster, helm_charts=charts, has_helm=True))


def confirm(stand: Stand, folder: Path, plan: RemovalPlan | None = None, back_to: Path | None = None) -> Rollout:
    """Start the update to an artifact, or the rollback from that artifact to another."""
    record = inventory_configmap.get(stand.admin)
    previous = Build(record.deployed.lineage.generation) if record and record.deployed and not back_to else None
    target = ClusterTarget(build_of(back_to or folder), build_of(folder), previous, next(SEQUENCES))
    return confirm_target(stand, folder, target, plan)


def artifact(stand: Stand, *charts: HelmChart) -> Path:
    """Return the files of the next generation, whose update has started."""
    folder = build(stand, *charts)
    confirm(stand, folder)
    return folder


def remaining(stand: Stand, folder: Path, node: str = "control-1") -> list[str] | None:
    """Return what a controller reports to `nodebake status` about this artifact, or None if it has not looked yet."""
    file = stand.folder / f"runtime-{node}/charts.json"
    report = json.loads(file.read_text()) if file.exists() else {}
    build_id = inventory.parse((folder / "inventory.json").read_bytes()).build_id
    return list(report["warnings"]) if report.get("deployed") == build_id else None


def converge(stand: Stand, *charts: HelmChart) -> Path:
    """Run a controller with the next generation until nothing remains to be done. Return the artifact."""
    folder = artifact(stand, *charts)
    with controller(stand, folder) as running:
        running.until_true(lambda: remaining(stand, folder) == [], "the releases follow the artifact")
    return folder


def shown_releases(stand: Stand, folder: Path) -> list[Release]:
    """Return the releases that `nodebake status` reads from the controller's reports."""
    system = System(stand.folder / "machine")
    write_atomic(system.path(paths.INVENTORY), (folder / "inventory.json").read_text())
    for path in (paths.CONTROLLER_STATUS, paths.CHARTS_STATUS):
        write_atomic(system.path(path), (stand.folder / "runtime-control-1" / Path(path).name).read_text())
    return read_report(system).releases


def word(stand: Stand, namespace: str) -> str:
    secret = stand.admin.call("GET", f"/api/v1/namespaces/{namespace}/secrets/app")
    return base64.b64decode(secret["data"]["word"]).decode()


def crash_in_hook(stand: Stand, namespace: str, running: Running) -> None:
    """Kill a controller and its Helm, as a power failure does, while Helm waits for the hook."""
    hook = f"/apis/batch/v1/namespaces/{namespace}/jobs/hook"
    running.until_true(lambda: stand.found(hook) is not None, "the hook runs")
    for pid in (*children(running), running.process.pid)[::-1]:
        os.kill(pid, signal.SIGKILL)
    stand.admin.call("DELETE", hook, {"propagationPolicy": "Background"})


def test_podinfo_is_installed_upgraded_and_uninstalled_after_the_update(stand: Stand) -> None:
    deployment = "/apis/apps/v1/namespaces/web/deployments/app-podinfo"
    old, new = (chart(stand, "web", upstream.file(f"charts/podinfo-{number}.tgz")) for number in ("6.9.1", "6.9.2"))
    folder = converge(stand, old)
    assert "podinfo:6.9.1" in str(stand.found(deployment))
    assert shown_releases(stand, folder) == [Release("web/app", "deployed", "podinfo", "6.9.1", "6.9.1")]
    folder = converge(stand, new)
    assert shown_releases(stand, folder) == [Release("web/app", "deployed", "podinfo", "6.9.2", "6.9.2")]
    assert "podinfo:6.9.2" in str(stand.found(deployment))
    converge(stand, new)
    assert statuses(stand, "web") == ["superseded", "deployed"] and update_waits_for(stand) == ""

    folder = artifact(stand)
    with controller(stand, folder) as running:
        running.until("objects is applied")
        assert carry_out(stand, plan_for(stand, folder)) == {}
    assert stand.found(deployment) is None and statuses(stand, "web") == []


def test_a_release_keeps_the_labels_of_another_charts_namespace(stand: Stand, tmp_path: Path) -> None:
    labels = {"pod-security.kubernetes.io/enforce": "restricted"}
    namespace = json.dumps(resource("v1", "Namespace", "labelled", labels=labels))
    owner = chart(stand, "platform", package(tmp_path / "a.tgz", namespace))
    converge(stand, owner, chart(stand, "labelled", package(tmp_path / "b.tgz", SECRET)))
    metadata = stand.admin.call("GET", "/api/v1/namespaces/labelled")["metadata"]
    assert labels.items() <= metadata["labels"].items()
    assert metadata["annotations"]["meta.helm.sh/release-namespace"] == "platform"


def test_only_a_confirmed_update_uninstalls_a_release_and_its_data_stays(stand: Stand, tmp_path: Path) -> None:
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    objects = [
        resource("v1", "PersistentVolumeClaim", "files", spec=spec),
        resource("rbac.authorization.k8s.io/v1", "Role", "app"),
    ]
    hook = INSTALL_HOOK.replace("post-install", "pre-delete").replace("installed", "farewell")
    block_style = f"apiVersion: v1\nkind: PersistentVolumeClaim\nmetadata:\n  name: logs\nspec: {json.dumps(spec)}"
    archive = package(tmp_path / "a.tgz", SECRET, hook, block_style, *map(json.dumps, objects))
    converge(stand, chart(stand, "old", archive))
    claims = "/api/v1/namespaces/old/persistentvolumeclaims"
    role = "/apis/rbac.authorization.k8s.io/v1/namespaces/old/roles/app"
    uid = stand.admin.call("GET", role)["metadata"]["uid"]
    owner = {"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role", "name": "app", "uid": uid}
    stand.admin.call("POST", claims, {"metadata": {"name": "owned", "ownerReferences": [owner]}, "spec": spec})

    renamed = artifact(stand, chart(stand, "new", archive))
    plan = plan_for(stand, renamed)
    assert list(plan.announced) == ["Helm release old/app"]
    assert "DELETE DATA: ConfigMap old/farewell" in plan.lines[0]
    assert plan.lines[1] == "kept: PersistentVolumeClaim old/files: it may hold data"
    update = confirm(stand, renamed, plan)
    with controller(stand, renamed) as running:
        running.until("installed the Helm release new/app")
        store(stand, update, Trigger.PROBLEM, Trigger.ABORT)
        generation = json.loads((renamed / "inventory.json").read_text())["generation"]
        store(stand, transitions.start(Rollout("list", generation, 2.0, 10, 60, is_reboot=True), 0), Trigger.REBOOTED)
        time.sleep(3)
        assert "uninstalling" not in running.said
        running.until_true(lambda: "removal: Helm release old/app" in status_warnings(stand), "the status shows it")
        store(stand, update)
        assert carry_out(stand, plan_for(stand, renamed)) == {}
    assert statuses(stand, "old") == [] and stand.found(role) is None
    for name in ("files", "logs", "owned"):
        metadata = stand.admin.call("GET", f"{claims}/{name}")["metadata"]
        assert metadata.keys().isdisjoint({"deletionTimestamp", "ownerReferences"}), name
    converge(stand, chart(stand, "old", archive))  # adopts the claim again


def test_objects_that_a_tenant_hides_from_helm_are_reported_and_grant_nothing(stand: Stand, tmp_path: Path) -> None:
    rules = "rules: [{apiGroups: [''], resources: [pods], verbs: [get]}]"
    templates = [
        f"apiVersion: rbac.authorization.k8s.io/v1\nkind: Role\nmetadata:\n  name: app\n{rules}",
        "apiVersion: v1\nkind: ConfigMap\nmetadata:\n  labels:\n    name: other\n  name: 'app'",
    ]
    converge(stand, chart(stand, "hidden", package(tmp_path / "a.tgz", *templates)))
    role = "/apis/rbac.authorization.k8s.io/v1/namespaces/hidden/roles/app"
    config_map = "/api/v1/namespaces/hidden/configmaps/app"
    for path in (role, config_map):
        stand.admin.call("PATCH", path, {"metadata": {"labels": None, "finalizers": ["a.example/b"]}}, kind=MERGE)
    folder = artifact(stand)
    with controller(stand, folder) as running:
        running.until("objects is applied")
        assert "ConfigMap hidden/app" in carry_out(stand, plan_for(stand, folder))
    assert not stand.admin.call("GET", role).get("rules")
    assert "ConfigMap hidden/app" in plan_for(stand, folder).announced
    for path in (role, config_map):
        stand.admin.call("PATCH", path, {"metadata": {"finalizers": None}}, kind=MERGE)
    assert carry_out(stand, plan_for(stand, folder)) == {} and stand.found(config_map) is None


def test_an_upgrade_deletes_nothing_that_holds_data(stand: Stand, tmp_path: Path) -> None:
    base = "/api/v1/namespaces/data"
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    kept = {
        f"{base}/persistentvolumeclaims/files": resource("v1", "PersistentVolumeClaim", "files", spec=spec),
        f"{base}/configmaps/database": resource("v1", "ConfigMap", "database"),
        "/api/v1/namespaces/tenant": resource("v1", "Namespace", "tenant"),
        f"{base}/secrets/key": resource("v1", "Secret", "key"),
    }
    objects = [resource("v1", "ConfigMap", "settings"), *kept.values()]
    converge(stand, chart(stand, "data", package(tmp_path / "a.tgz", *map(json.dumps, objects))))
    uid = stand.admin.call("GET", f"{base}/configmaps/database")["metadata"]["uid"]
    owner = {"apiVersion": "v1", "kind": "ConfigMap", "name": "database", "uid": uid}
    claim = {"metadata": {"name": "owned", "ownerReferences": [owner]}, "spec": spec}
    stand.admin.call("POST", f"{base}/persistentvolumeclaims", claim)
    # Another tenant's claim has an invalid owner, pretends to be in the release, and has no room for an annotation.
    annotations = {"meta.helm.sh/release-namespace": "data", "meta.helm.sh/release-name": "app", "a": "a" * 262_070}
    owners = [{**owner, "name": "a%b", "uid": "unknown"}]
    hostile = {"metadata": {"name": "files", "annotations": annotations, "ownerReferences": owners}, "spec": spec}
    stand.admin.call("POST", "/api/v1/namespaces/default/persistentvolumeclaims", hostile)

    converge(stand, chart(stand, "data", package(tmp_path / "b.tgz", SERVICE), "type: ClusterIP"))

    assert stand.found(f"{base}/configmaps/settings") is None
    for path in kept:
        assert "deletionTimestamp" not in stand.admin.call("GET", path)["metadata"], path


def test_pending_revisions_of_a_crash_are_replaced(stand: Stand, tmp_path: Path) -> None:
    archive = package(tmp_path / "a.tgz", SECRET, WAITING_HOOK)
    waiting = chart(stand, "crash", archive, "wait: true")
    with controller(stand, artifact(stand, waiting)) as running:
        crash_in_hook(stand, "crash", running)
    assert statuses(stand, "crash") == ["pending-install"]
    converge(stand, chart(stand, "crash", archive, "word: first"))
    assert statuses(stand, "crash") == ["deployed"] and word(stand, "crash") == "first"
    with controller(stand, artifact(stand, waiting)) as running:
        crash_in_hook(stand, "crash", running)
    assert statuses(stand, "crash") == ["deployed", "pending-upgrade"]
    converge(stand, chart(stand, "crash", archive))
    assert statuses(stand, "crash") == ["superseded", "deployed"] and word(stand, "crash") == "none"


def test_a_failure_is_reported_without_values_and_delays_no_other_release(stand: Stand, tmp_path: Path) -> None:
    archive = package(tmp_path / "a.tgz", SERVICE, INSTALL_HOOK)
    other = chart(stand, "other", package(tmp_path / "b.tgz", SECRET))
    folder = artifact(stand, chart(stand, "failing", archive, "type: hunter2-hunter2"), other)
    with controller(stand, folder) as running:
        running.until("installed the Helm release other/app")
        running.until_true(lambda: len(remaining(stand, folder) or ()) == 1, "one release remains")
    texts = [str(remaining(stand, folder)), running.said, update_waits_for(stand)]
    for text in texts:
        assert "cannot install the Helm release failing/app" in text and "spec.type" in text and "hunter2" not in text
    converge(stand, chart(stand, "failing", archive, "type: ClusterIP"), other)
    assert stand.found("/api/v1/namespaces/failing/configmaps/installed"), "the hook of the installation has not run"
    assert {path.name for path in (stand.folder / "runtime-control-1").glob("**/*.yaml")} == set()


def test_helm_runs_on_one_control_plane_and_stops_when_it_loses_the_lock(stand: Stand, tmp_path: Path) -> None:
    folder = artifact(stand, chart(stand, "lock", package(tmp_path / "a.tgz", WAITING_HOOK), "wait: true"))
    with controller(stand, folder) as first, controller(stand, folder, "control-2") as second:
        eventually(lambda: statuses(stand, "lock") == ["pending-install"], "Helm waits for the hook")
        renewals = managed_releases.get(stand.admin).renewals
        eventually(lambda: managed_releases.get(stand.admin).renewals > renewals, "the holder has renewed the lock")
        assert len(children(first)) + len(children(second)) == 1
        assert (first.said + second.said).count("installing the Helm release") == 1
        managed_releases.put(stand.control_plane, replace(managed_releases.get(stand.admin), holder="control-3"))
        eventually(lambda: not children(first) and not children(second), "Helm is killed", 20)


@pytest.mark.long  # a minute passes before the takeover
def test_another_control_plane_takes_over_from_one_that_has_crashed(stand: Stand, tmp_path: Path) -> None:
    archive = package(tmp_path / "a.tgz", SECRET, WAITING_HOOK)
    with controller(stand, artifact(stand, chart(stand, "takeover", archive, "wait: true"))) as running:
        crash_in_hook(stand, "takeover", running)
    crashed = time.monotonic()
    folder = artifact(stand, chart(stand, "takeover", archive))
    with controller(stand, folder, "control-2"):
        eventually(lambda: remaining(stand, folder, "control-2") == [], "the release is installed", 180)
    assert time.monotonic() - crashed > 60 and statuses(stand, "takeover") == ["deployed"]


def test_a_pending_revision_of_an_administrator_yields_only_to_a_rollback(stand: Stand, tmp_path: Path) -> None:
    archive = package(tmp_path / "a.tgz", SECRET, WAITING_HOOK)
    first = converge(stand, chart(stand, "manual", archive))
    command = helm_as(stand, ADMINISTRATOR, "manual", "upgrade", "app", str(archive), "--set=wait=true")
    with subprocess.Popen(command) as administrator:
        try:
            eventually(lambda: "pending-upgrade" in statuses(stand, "manual"), "the administrator's upgrade runs")
            second = artifact(stand, chart(stand, "manual", archive, "word: new"))
            with controller(stand, second) as running:
                running.until("another operation")
        finally:
            administrator.kill()
    assert statuses(stand, "manual") == ["deployed", "pending-upgrade"]
    confirm(stand, second, back_to=first)
    with controller(stand, second) as running:
        running.until_true(lambda: not update_waits_for(stand), "the release is back")
    assert statuses(stand, "manual") == ["superseded", "pending-upgrade", "deployed"]


# ---- hooks

MIGRATION = (
    job("dump", "app:1", "helm.sh/hook: pre-upgrade, helm.sh/hook-weight: '1'"),
    job("migrate", "app:1", "helm.sh/hook: pre-upgrade, helm.sh/hook-delete-policy: 'before-hook-creation,hook-failed'")
    .replace("annotations: {", "annotations: { helm.sh/hook-weight: '2',"),
)  # fmt: skip


class Migration:
    """An upgrade with the hooks `dump` and `migrate`. The test does the work of the Job controller."""

    def __init__(self, stand: Stand, namespace: str) -> None:
        self.stand = stand
        self.jobs = f"/apis/batch/v1/namespaces/{namespace}/jobs"
        archive = package(stand.folder / f"{namespace}.tgz", SECRET, *MIGRATION)
        converge(stand, chart(stand, namespace, archive))
        self.folder = artifact(stand, chart(stand, namespace, archive, "word: new"))

    def uid(self, name: str) -> str:
        return str((self.stand.found(f"{self.jobs}/{name}") or {}).get("metadata", {}).get("uid", ""))

    def end(self, name: str, *conditions: str) -> None:
        eventually(lambda: bool(self.uid(name)), f"the hook {name} exists")
        now = "2030-01-01T00:00:00Z"
        status: Json = {"startTime": now, "conditions": [{"type": kind, "status": "True"} for kind in conditions]}
        if "Complete" in conditions:
            status |= {"completionTime": now, "succeeded": 1}
        self.stand.admin.call("PATCH", f"{self.jobs}/{name}/status", {"status": status}, kind=MERGE)

    def succeed(self, name: str) -> None:
        self.end(name, "SuccessCriteriaMet", "Complete")

    def step(self, elapsed: float = 0) -> Rollout:
        """Return the next state of the rollout, as the coordinator decides it."""
        rollout = transitions.move(stored_rollout(self.stand), Trigger.DONE, "")
        progress = commit.helm_progress(self.stand.admin, rollout)
        seen = scheduler.Observation(pending=update_waits_for(self.stand), helm=progress, can_skip=True)
        rollout = scheduler.advance(rollout, seen)
        return scheduler.advance(rollout, replace(seen, elapsed=elapsed)) if rollout.is_active else rollout

    def resume(self, answer: str) -> None:
        paused = stored_rollout(self.stand)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("sys.stdin", io.StringIO(answer))
            patch.setattr("nodebake.agent.kube.masters.connect", lambda _: nullcontext(self.stand.admin))
            patch.setattr(control, "connect", lambda _: nullcontext(Mock(confirmed=paused)))
            patch.setattr(control, "modify", lambda _, change: store(self.stand, change(paused)))
            control.resume(System(self.stand.folder), force=False)


def test_a_failed_hook_pauses_the_update_and_only_an_answer_repeats_the_others(
    stand: Stand, capsys: pytest.CaptureFixture[str]
) -> None:
    migration = Migration(stand, "failed-hook")
    with controller(stand, migration.folder) as running:
        migration.succeed("dump")
        dump = migration.uid("dump")
        migration.end("migrate", "FailureTarget", "Failed")
        running.until_true(lambda: not migration.step().is_active, "the update pauses")
        assert "the hook Job failed-hook/migrate has failed" in store(stand, migration.step()).message
        with pytest.raises(UpdateError, match="nobody has confirmed that its hooks run again"):
            migration.resume("")
        assert "runs again: the hook Job failed-hook/dump, which has succeeded" in capsys.readouterr().out
        assert migration.uid("dump") == dump
        migration.resume("y\n")
        running.until_true(lambda: migration.uid("dump") not in ("", dump), "the first hook runs again")
        migration.succeed("dump")
        migration.succeed("migrate")
        running.until_true(lambda: not update_waits_for(stand), "the release is upgraded")


@pytest.mark.parametrize("cause", ["timeout", "crash"])
def test_a_slow_hook_outlives_helm_and_resume_waits_for_it(stand: Stand, cause: str) -> None:
    migration = Migration(stand, f"slow-{cause}")
    with controller(stand, migration.folder) as running:
        migration.succeed("dump")
        running.until_true(lambda: "/migrate" in migration.step(elapsed=121).message, "the second hook has started")
        uids = migration.uid("dump"), migration.uid("migrate")
        [helm_process] = [pid for pid in children(running) if b"upgrade" in Path(f"/proc/{pid}/cmdline").read_bytes()]
        assert b"--timeout=48h" in Path(f"/proc/{helm_process}/cmdline").read_bytes()
        if cause == "timeout":
            store(stand, migration.step(elapsed=121))
            running.until("paused or ended while Helm ran")
        else:
            os.kill(running.process.pid, signal.SIGKILL)
            os.kill(helm_process, signal.SIGKILL)
    with controller(stand, migration.folder) as running:
        if cause == "crash":
            running.until_true(lambda: not migration.step().is_active, "the update pauses")
            store(stand, migration.step())
        migration.resume("y\n")
        running.until_true(lambda: "waiting until a hook has ended" in update_waits_for(stand), "Helm waits")
        assert (migration.uid("dump"), migration.uid("migrate")) == uids
        migration.succeed("migrate")
        running.until_true(lambda: migration.uid("dump") not in ("", uids[0]), "the first hook runs again")


def test_helm_waits_until_the_machines_have_had_their_turns(stand: Stand, tmp_path: Path) -> None:
    folder = artifact(stand, chart(stand, "turns", package(tmp_path / "a.tgz", SECRET)))
    rollout = store(stand, replace(stored_rollout(stand), counts={Phase.READY: 1}))
    with controller(stand, folder) as running:
        running.until_true(lambda: bool(remaining(stand, folder)), "the release is due")
        time.sleep(2)
        assert "installing the Helm release" not in running.said
        store(stand, rollout, Trigger.DONE)
        running.until("installed the Helm release turns/app")


# ---- release records


@pytest.fixture(scope="module")
def helm(started: Stand) -> Helm:
    """The controller's Helm, in a cluster that has applied its objects without helmCharts."""
    generation = next(GENERATIONS)
    folder = started.artifact(generation)
    confirm(started, folder)
    with controller(started, folder):
        started.applied(generation)
    return Helm(upstream.helm(), started.server, started.authority, started.folder, started.control_plane, lambda: None)


def test_a_chart_whose_schema_refers_to_a_url_needs_no_network(started: Stand, helm: Helm) -> None:
    release = HelmRelease("schema/app", "", package(started.folder / "schema.tgz", SECRET, files=REMOTE_SCHEMA), "")
    helm.install(release)
    assert started.found("/api/v1/namespaces/schema/secrets/app") and helm.render(release, is_upgrade=True)


def prepare_release(stand: Stand, namespace: str) -> tuple[HelmRelease, str]:
    """Create a namespace and its victim. Return a release for the namespace, and the URL path of its Secrets."""
    for name in (namespace, f"victim-of-{namespace}"):
        stand.admin.call("POST", "/api/v1/namespaces", {"metadata": {"name": name}})
    archive = package(stand.folder / f"{namespace}.tgz", SECRET)
    return HelmRelease(f"{namespace}/app", "", archive, ""), f"/api/v1/namespaces/{namespace}/secrets"


def forged_record(namespace: str, version: int) -> Json:
    """Return an Opaque Secret with which an upgrade deletes the victim, and uninstalling promotes the editor."""
    promotion = json.dumps(role_binding(f"promotion-{namespace}", "cluster-admin", f"editor-of-{namespace}"))
    release = {
        "name": "app",
        "namespace": namespace,
        "version": version,
        "info": {"status": "deployed"},
        "chart": {"metadata": {"apiVersion": "v2", "name": "app", "version": "1.0.0"}},
        "manifest": json.dumps(resource("v1", "Namespace", f"victim-of-{namespace}")),
        "hooks": [{"name": "promotion", "kind": "ClusterRoleBinding", "manifest": promotion, "events": ["pre-delete"]}],
    }
    labels = {"owner": "helm", "name": "app", "status": "deployed", "version": str(version)}
    encoded = base64.b64encode(gzip.compress(json.dumps(release).encode())).decode()
    return resource(
        "v1", "Secret", f"sh.helm.release.v1.app.v{version}", labels=labels, stringData={"release": encoded}
    )


def assert_no_harm(stand: Stand, namespace: str) -> None:
    assert stand.found(f"{ROLE_BINDINGS}/promotion-{namespace}") is None
    assert stand.admin.call("GET", f"/api/v1/namespaces/victim-of-{namespace}")["status"]["phase"] == "Active"


def is_reserved(stand: Stand, namespace: str) -> bool:
    """Return whether the API server refuses a new record of the editor."""
    secrets = f"/api/v1/namespaces/{namespace}/secrets"
    try:
        api_as(stand, EDITOR).call("POST", secrets, forged_record(namespace, 99), query={"dryRun": "All"})
    except ApiError as error:
        return REFUSAL in str(error)
    return False


@pytest.mark.parametrize("operation", ["upgrade", "uninstall"])
def test_an_editor_of_release_records_does_not_gain_the_rights_of_helm(
    stand: Stand, helm: Helm, operation: str
) -> None:
    release, secrets = prepare_release(stand, operation)
    helm.install(release)
    eventually(lambda: is_reserved(stand, operation), "the policy is in force")
    patch = {"stringData": forged_record(operation, 1)["stringData"]}
    with suppress(ApiError):
        api_as(stand, EDITOR).call("PATCH", f"{secrets}/sh.helm.release.v1.app.v1", patch, kind=MERGE)
    if operation == "upgrade":
        helm.install(release)
    helm.uninstall(release.title)
    assert_no_harm(stand, operation)
    assert [item["metadata"]["name"] for item in stand.admin.call("GET", secrets)["items"]] == ["app"], "only the key"


def test_only_administrators_write_the_records_of_a_managed_release(stand: Stand, helm: Helm) -> None:
    release, secrets = prepare_release(stand, "shared")
    helm.install(release)
    eventually(lambda: is_reserved(stand, "shared"), "the policy is in force")
    record = f"{secrets}/sh.helm.release.v1.app.v1"
    api_as(stand, EDITOR).call("POST", secrets, {"metadata": {"name": "plain"}})
    owner = {"apiVersion": "v1", "kind": "Secret", "name": "gone", "uid": "1"}
    requests: list[tuple[str, str, Json | None]] = [
        ("POST", secrets, forged_record("shared", 2)),
        ("POST", "/api/v1/namespaces/default/secrets", resource("v1", "Secret", "a", labels={REVISION_LABEL: "1"})),
        ("PATCH", f"{secrets}/plain", {"metadata": {"labels": {"owner": "helm", "name": "app"}}}),
        ("PATCH", record, {"metadata": {"labels": {REVISION_LABEL: None}}}),
        ("PATCH", record, {"metadata": {"ownerReferences": [owner]}}),
        ("PATCH", record, {"immutable": True}),
        ("DELETE", record, None),
        ("DELETE", f"{secrets}?labelSelector=owner", None),
    ]
    for user, (method, path, body) in itertools.product((EDITOR, GITOPS), requests):
        with pytest.raises(ApiError, match=REFUSAL):
            api_as(stand, user).call(method, path, body, kind=MERGE if method == "PATCH" else "application/json")
    for labels in ({}, {"name": "app"}, {"owner": "helm", "name": "own"}):
        squatter = resource("v1", "Secret", "sh.helm.release.v1.app.v2", labels=labels)
        with pytest.raises(ApiError, match="needs the labels"):
            api_as(stand, EDITOR).call("POST", secrets, squatter)
    api_as(stand, EDITOR).call("PATCH", record, {}, kind=MERGE)  # as a key rotation or a storage migration does

    own_chart = package(stand.folder / "own.tgz", SECRET.replace("name: app", "name: own"))
    subprocess.run(helm_as(stand, EDITOR, "shared", "install", "own", str(own_chart)), check=True)
    for arguments in (["upgrade", "app", str(release.archive)], ["rollback", "app", "1"], ["history", "app"]):
        subprocess.run(helm_as(stand, ADMINISTRATOR, "shared", *arguments), check=True)
    helm.install(replace(release, values="word: last"))
    assert word(stand, "shared") == "last"
    api_as(stand, "system:serviceaccount:kube-system:namespace-controller").call("DELETE", secrets)
    assert statuses(stand, "shared") == []


def test_a_record_from_before_the_first_installation_is_never_used(stand: Stand, helm: Helm) -> None:
    release, secrets = prepare_release(stand, "planted")
    api_as(stand, EDITOR).call("POST", secrets, forged_record("planted", 7))
    with pytest.raises(HelmError, match="a user of the namespace may have written"):
        helm.install(release)
    eventually(lambda: is_reserved(stand, "planted"), "the policy is in force")
    helm.uninstall(release.title)
    assert_no_harm(stand, "planted")
    assert statuses(stand, "planted") == ["deployed"]
    eventually(lambda: not is_reserved(stand, "planted"), "the editor may use the name again")


def test_a_record_that_appears_before_the_binding_is_in_force_is_never_used(
    stand: Stand, helm: Helm, monkeypatch: pytest.MonkeyPatch
) -> None:
    release, secrets = prepare_release(stand, "race")
    with monkeypatch.context() as patch:
        patch.setattr(ReleaseRecords, "protect", lambda _: stand.admin.call("POST", secrets, forged_record("race", 7)))
        with pytest.raises(HelmError, match="still in use"):
            helm.install(release)
    stand.admin.call("DELETE", secrets)
    helm.install(release)
    stand.admin.call("POST", secrets, forged_record("race", 7))
    with pytest.raises(HelmError, match="may have written"):
        helm.uninstall(release.title)
    assert_no_harm(stand, "race")


def test_an_existing_release_is_adopted_once_an_administrator_has_labelled_it(stand: Stand, helm: Helm) -> None:
    release, secrets = prepare_release(stand, "adopted")
    subprocess.run(helm_as(stand, ADMINISTRATOR, "adopted", "install", "app", str(release.archive)), check=True)
    with pytest.raises(HelmError, match="Adopt the release"):
        helm.install(release)
    patch = {"metadata": {"labels": {REVISION_LABEL: "0"}}}
    api_as(stand, ADMINISTRATOR).call("PATCH", f"{secrets}/sh.helm.release.v1.app.v1", patch, kind=MERGE)
    helm.install(release)
    assert statuses(stand, "adopted") == ["superseded", "deployed"]


def test_a_release_returns_after_its_delete_hook_has_failed(stand: Stand, helm: Helm, tmp_path: Path) -> None:
    invalid_hook = job("hook", "", "helm.sh/hook: pre-delete")
    archive = package(tmp_path / "a.tgz", SERVICE, CLAIM, invalid_hook)  # for the claim, the manifest is rewritten
    release = HelmRelease("returning/app", "", archive, "type: ClusterIP")
    helm.install(release)
    with pytest.raises(HelmError, match="pre-delete"):
        helm.uninstall(release.title)
    with pytest.raises(HelmError, match="helm -n returning rollback app 1"):
        helm.install(release)
    subprocess.run(helm_as(stand, ADMINISTRATOR, "returning", "rollback", "app", "1"), check=True)
    helm.install(release)
    assert statuses(stand, "returning")[-1] == "deployed"


def test_helm_does_not_run_without_the_policy(stand: Stand, helm: Helm) -> None:
    release, _ = prepare_release(stand, "unguarded")
    policies = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies"
    spec = stand.admin.call("GET", f"{policies}/{POLICY}")["spec"]
    stand.admin.call("DELETE", f"{policies}/{POLICY}")
    try:
        with pytest.raises(HelmError, match="is missing"):
            helm.install(release)
    finally:
        stand.admin.call("POST", policies, {"metadata": {"name": POLICY}, "spec": spec})


# ---- data in stored manifests

BLOCK_CLAIM = f"apiVersion: v1\nkind: PersistentVolumeClaim\nspec: {json.dumps(CLAIM_SPEC)}\nmetadata:\n"
CLAIM_STYLES = {
    "comment": BLOCK_CLAIM + "    # a comment\n  labels:\n    name: other\n  name: files",
    "anchors": BLOCK_CLAIM + "  labels: {a: &name other, b: &name files}\n  name: other\n  <<: {name: *name}",
    "escapes": BLOCK_CLAIM + '  name: "fil\\x65s"\n  namespace:\n  annotations: {a: =, b: "y", c: "\\U0001F600"}',
    "list": f"apiVersion: v1\nkind: List\nitems: [{CLAIM}, {{apiVersion: v1, kind: Secret, metadata: {{name: b}} }}]",
}


def install(helm: Helm, namespace: str, *templates: str) -> None:
    helm.install(HelmRelease(f"{namespace}/app", "", package(helm.runtime / "data.tgz", SECRET, *templates), ""))


def is_intact(stand: Stand, path: str) -> bool:
    item = stand.found(path)
    return item is not None and "deletionTimestamp" not in item["metadata"]


def recreate_claim(stand: Stand, namespace: str) -> None:
    """Replace the claim with one that has no labels and annotations, as an administrator does in a restore."""
    path = claim_path(namespace)
    stand.admin.call("PATCH", path, {"metadata": {"finalizers": None}}, kind=MERGE)
    stand.admin.call("DELETE", path)
    stand.admin.call("POST", path.removesuffix("/files"), json.loads(CLAIM))


def release_plan(stand: Stand, namespace: str, *, is_upgrade: bool = False) -> str:
    """Return the plan of an update that removes or upgrades the release."""
    title = f"{namespace}/app"
    managed_releases.put(
        stand.control_plane,
        replace(managed_releases.get(stand.admin), releases={title: managed_releases.Outcome("old")}),
    )
    plan = RemovalPlan(stand.admin)
    plan.add_releases(json.dumps({"charts": [[title, "new"]] if is_upgrade else []}).encode())
    return "\n".join(plan.lines)


def test_the_plan_names_the_chart_versions_and_the_hooks_that_helm_runs(stand: Stand, helm: Helm) -> None:
    events = {"first": "post-install", "later": "Pre-Upgrade, pre-rollback", "never": "test"}
    metadata = [{"name": name, "annotations": {"helm.sh/hook": event}} for name, event in events.items()]
    hooks = [json.dumps({"apiVersion": "v1", "kind": "ConfigMap", "metadata": entry}) for entry in metadata]

    def plan_and_install(version: str, *, is_upgrade: bool) -> list[str]:
        release = HelmRelease("named/app", "", package(helm.runtime / "named.tgz", SECRET, *hooks, version=version), "")
        objects = helm.render(release, is_upgrade=is_upgrade)
        lines = list(chart_plan.describe(stand.admin, release.title, release.archive.read_bytes(), lambda _: objects))
        helm.install(release)
        return lines

    def created() -> list[str]:
        return [name for name in events if stand.found(f"/api/v1/namespaces/named/configmaps/{name}")]

    assert plan_and_install("1.0.0", is_upgrade=False) == [
        "chart of the Helm release named/app: not installed -> app 1.0.0",
        "runs: ConfigMap named/first, a post-install hook of the Helm release named/app",
    ]
    assert created() == ["first"]
    assert plan_and_install("1.1.0", is_upgrade=True) == [
        "chart of the Helm release named/app: app 1.0.0 -> app 1.1.0",
        "runs: ConfigMap named/later, a pre-upgrade hook of the Helm release named/app",
    ]
    assert created() == ["first", "later"]


def test_an_upgrade_keeps_a_claim_that_was_recreated_by_hand(stand: Stand, helm: Helm) -> None:
    install(helm, "restored", CLAIM)
    recreate_claim(stand, "restored")
    plan = release_plan(stand, "restored")
    install(helm, "restored")
    assert is_intact(stand, claim_path("restored"))
    assert "kept: PersistentVolumeClaim restored/files" in plan


def test_an_upgrade_keeps_a_definition_that_is_annotated_for_another_release(stand: Stand, helm: Helm) -> None:
    path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/disks.a.test"
    install(helm, "moved", definition("disks", "v1"))
    annotations = {"meta.helm.sh/release-name": "other", "helm.sh/resource-policy": None}
    stand.admin.call("PATCH", path, {"metadata": {"annotations": annotations}}, kind=MERGE)
    install(helm, "moved")
    assert is_intact(stand, path)


@pytest.mark.parametrize("style", CLAIM_STYLES)
def test_uninstalling_keeps_a_claim_in_any_yaml_style(stand: Stand, helm: Helm, style: str) -> None:
    install(helm, style, CLAIM_STYLES[style], SERVICE.replace("{{ .Values.type }}", "ClusterIP"))
    assert f"kept: PersistentVolumeClaim {style}/files" in release_plan(stand, style)
    helm.uninstall(f"{style}/app")
    assert is_intact(stand, claim_path(style))
    assert is_intact(stand, f"/api/v1/namespaces/{style}/secrets/app"), "a Secret may have the key of the claim's data"
    assert stand.found(f"/api/v1/namespaces/{style}/services/app") is None and statuses(stand, style) == []


def test_an_upgrade_after_a_failure_keeps_a_claim_of_the_deployed_revision(stand: Stand, helm: Helm) -> None:
    install(helm, "retried", CLAIM)
    with pytest.raises(HelmError, match="pre-upgrade"):
        install(helm, "retried", job("hook", "", "helm.sh/hook: pre-upgrade"))
    assert statuses(stand, "retried") == ["deployed", "failed"]
    recreate_claim(stand, "retried")
    install(helm, "retried")
    assert is_intact(stand, claim_path("retried"))


def test_a_rollback_by_an_administrator_keeps_a_claim_of_the_failed_revision(stand: Stand, helm: Helm) -> None:
    install(helm, "back")
    with pytest.raises(HelmError, match="post-upgrade"):
        install(helm, "back", CLAIM, job("hook", "", "helm.sh/hook: post-upgrade"))
    subprocess.run(helm_as(stand, ADMINISTRATOR, "back", "rollback", "app", "1"), check=True)
    assert is_intact(stand, claim_path("back"))


UPGRADE_HOOK = "annotations: {helm.sh/hook: 'pre-install,pre-upgrade'}"
HOOKED_CLAIMS = {
    "hooked": f"{BLOCK_CLAIM}  name: files\n  {UPGRADE_HOOK}",
    "hooked-list": f"apiVersion: v1\nkind: List\nitems: [{CLAIM}]\nmetadata:\n  {UPGRADE_HOOK}",
}


@pytest.mark.parametrize("style", HOOKED_CLAIMS)
def test_the_plan_names_a_claim_that_is_an_upgrade_hook(stand: Stand, helm: Helm, style: str) -> None:
    install(helm, style, HOOKED_CLAIMS[style])
    assert f"MAY DELETE DATA: PersistentVolumeClaim {style}/files" in release_plan(stand, style, is_upgrade=True)


def test_a_claim_that_was_a_hook_is_adopted_with_helms_label_and_annotations(stand: Stand, helm: Helm) -> None:
    install(helm, "unhooked", HOOKED_CLAIMS["hooked"])
    annotations = {"meta.helm.sh/release-name": "app", "meta.helm.sh/release-namespace": "unhooked"}
    metadata = {"labels": {"app.kubernetes.io/managed-by": "Helm"}, "annotations": annotations}
    stand.admin.call("PATCH", claim_path("unhooked"), {"metadata": metadata}, kind=MERGE)
    install(helm, "unhooked", CLAIM)
    assert is_intact(stand, claim_path("unhooked"))


def test_an_upgrade_waits_while_one_of_its_hooks_owns_a_claim(stand: Stand, helm: Helm) -> None:
    hook = f"apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: database\n  {UPGRADE_HOOK}"
    path = "/api/v1/namespaces/owned/configmaps/database"
    install(helm, "owned", hook, CLAIM)
    uid = stand.admin.call("GET", path)["metadata"]["uid"]
    owner = {"apiVersion": "v1", "kind": "ConfigMap", "name": "database", "uid": uid}
    stand.admin.call("PATCH", claim_path("owned"), {"metadata": {"ownerReferences": [owner]}}, kind=MERGE)
    with pytest.raises(HelmError, match="kubectl delete --namespace=owned configmap database --cascade=orphan"):
        install(helm, "owned", hook, CLAIM)
    assert stand.admin.call("GET", path)["metadata"]["uid"] == uid
    assert "ConfigMap owned/database" in release_plan(stand, "owned", is_upgrade=True)

    stand.admin.call("PATCH", claim_path("owned"), {"metadata": {"ownerReferences": None}}, kind=MERGE)
    install(helm, "owned", hook, CLAIM)
    assert statuses(stand, "owned") == ["superseded", "deployed"]


def test_an_unparsable_manifest_stops_its_release_and_the_remedy_keeps_a_claim(stand: Stand, helm: Helm) -> None:
    install(helm, "damaged", CLAIM)
    record = "/api/v1/namespaces/damaged/secrets/sh.helm.release.v1.app.v1"
    content = json.loads(unpack(base64.b64decode(stand.admin.call("GET", record)["data"]["release"]).decode()))
    content["manifest"] += "\n---\npassword: *hunter2"
    stand.admin.call("PATCH", record, {"stringData": {"release": pack(json.dumps(content).encode())}}, kind=MERGE)
    remedy = "kubectl -n damaged delete secret sh.helm.release.v1.app.v1"
    with pytest.raises(HelmError, match=remedy):
        install(helm, "damaged")
    with pytest.raises(HelmError, match=remedy):
        helm.uninstall("damaged/app")
    plan = release_plan(stand, "damaged")
    assert plan.startswith("kept: ") and remedy in plan and "hunter2" not in plan
    stand.admin.call("DELETE", record)
    install(helm, "damaged")
    assert is_intact(stand, claim_path("damaged")) and statuses(stand, "damaged") == ["deployed"]


# ---- failed runs, rollbacks and corrections


def binding(name: str, *users: str, kind: str = "RoleBinding", hook: str = "") -> str:
    metadata = {"name": name, "annotations": {"helm.sh/hook": hook} if hook else {}}
    return json.dumps(role_binding(name, "cluster-admin", *users) | {"kind": kind, "metadata": metadata})


def users_of(stand: Stand, path: str) -> list[str]:
    """No garbage collector runs, so a deleted binding stays, without its subjects."""
    return [subject["name"] for subject in (stand.found(path) or {}).get("subjects", ())]


def rollback_plan(stand: Stand, folder: Path) -> RemovalPlan:
    plan = RemovalPlan(stand.admin)
    plan.add_rollback(build_of(folder))
    return plan


def test_permissions_of_discarded_runs_failed_runs_and_hooks_are_named_and_removed(stand: Stand, helm: Helm) -> None:
    grant = partial(binding, kind="ClusterRoleBinding")
    with pytest.raises(HelmError, match="post-install"):
        install(helm, "left", grant("discarded", "bob"), CLAIM, FAILING_HOOK)
    install(helm, "left", grant("deployed", "bob"), grant("hook", "bob", hook="pre-install"))
    with pytest.raises(HelmError, match="post-upgrade"):
        install(helm, "left", grant("deployed", "bob"), grant("failed", "bob"), FAILING_HOOK)
    with pytest.raises(HelmError, match="post-upgrade"):
        install(helm, "left", grant("deployed", "bob"), FAILING_HOOK)
    for extra in ([grant("manual", "bob")], []):  # no record of leftovers has these runs
        archive = package(stand.folder / "manual.tgz", grant("deployed", "bob"), *extra, FAILING_HOOK)
        assert subprocess.run(helm_as(stand, ADMINISTRATOR, "left", "upgrade", "app", str(archive))).returncode
    managed_releases.put(
        stand.control_plane, managed_releases.ManagedReleases(releases={"left/app": managed_releases.Outcome()})
    )
    folder = artifact(stand)
    plan = plan_for(stand, folder)
    assert {name.split()[-1] for name in plan.announced} == {"left/app", "discarded", "failed", "hook", "manual"}
    with controller(stand, folder):
        eventually(lambda: not update_waits_for(stand), "the objects are applied")
        carry_out(stand, plan)
    for name in ("discarded", "deployed", "failed", "hook", "manual"):
        assert not users_of(stand, f"{ROLE_BINDINGS}/{name}"), name
    assert is_intact(stand, claim_path("left"))


@pytest.mark.parametrize("trick", ["immutable", "occupied"])
def test_a_tenant_who_makes_an_upgrade_fail_keeps_no_permission(stand: Stand, helm: Helm, trick: str) -> None:
    """With an occupied name, Helm stops before it stores a revision."""
    settings = partial(resource, "v1", "ConfigMap")
    install(helm, trick, binding("dropped", EDITOR), binding("team", EDITOR, "bob"), json.dumps(settings("immutable")))
    config_maps = f"/api/v1/namespaces/{trick}/configmaps"
    stand.admin.call("PATCH", f"{config_maps}/immutable", {"immutable": True}, kind=MERGE)
    stand.admin.call("POST", config_maps, settings("occupied"))
    with pytest.raises(HelmError, match=trick):
        install(helm, trick, binding("team", "bob"), json.dumps(settings(trick, data={"a": "b"})))
    bindings = f"/apis/{RBAC}/v1/namespaces/{trick}/rolebindings"
    assert users_of(stand, f"{bindings}/dropped") == [] and users_of(stand, f"{bindings}/team") == ["bob"]
    subprocess.run(helm_as(stand, ADMINISTRATOR, trick, "rollback", "app", "1"), check=True)
    assert users_of(stand, f"{bindings}/team") == [EDITOR, "bob"]


def definition(plural: str, *names: str) -> str:
    schema = {"openAPIV3Schema": {"type": "object"}}
    versions = [{"name": name, "served": True, "storage": name == names[-1], "schema": schema} for name in names]
    naming = {"plural": plural, "kind": plural.capitalize().removesuffix("s")}
    spec = {"group": "a.test", "scope": "Cluster", "names": naming, "versions": versions}
    return json.dumps(resource("apiextensions.k8s.io/v1", "CustomResourceDefinition", f"{plural}.a.test", spec=spec))


def test_a_rollback_ends_a_running_upgrade_and_keeps_newer_data(stand: Stand, helm: Helm, tmp_path: Path) -> None:
    claim = json.dumps(resource("v1", "PersistentVolumeClaim", "files", spec=CLAIM_SPEC | {"storageClassName": "a"}))
    storage_class = {"metadata": {"name": "a"}, "provisioner": "a.test/a", "allowVolumeExpansion": True}
    stand.admin.call("POST", "/apis/storage.k8s.io/v1/storageclasses", storage_class)
    shared = [SECRET, SERVICE, binding("same", "bob"), INSTALL_HOOK.replace("post-install", "pre-upgrade")]
    old = package(tmp_path / "a.tgz", *shared, claim, definition("tapes", "v1"), binding("team", "bob", "eve"))
    first = converge(stand, chart(stand, "undo", old, "{word: hunter2, type: ClusterIP}"))
    bound = {"status": {"phase": "Bound", "capacity": {"storage": "1Gi"}}}
    stand.admin.call("PATCH", f"{claim_path('undo')}/status", bound, kind=MERGE)
    data = [claim.replace("1Gi", "2Gi"), CLAIM.replace("files", "files-2"), definition("tapes", "v1", "v2")]
    hook = job("migration", "app:1", "helm.sh/hook: post-upgrade")
    new = package(tmp_path / "b.tgz", *shared, *data, binding("team", "bob"), binding("added", "eve"), hook)
    webhook = {
        "name": "dead.a.test",
        "admissionReviewVersions": ["v1"],
        "sideEffects": "None",
        "clientConfig": {"url": "https://127.0.0.1:1"},
        "rules": [{"apiGroups": [RBAC], "apiVersions": ["*"], "operations": ["*"], "resources": ["rolebindings"]}],
        "matchConditions": [{"name": "a", "expression": "request.name == 'team' && size(object.subjects) == 2"}],
    }
    blocker = resource("admissionregistration.k8s.io/v1", "ValidatingWebhookConfiguration", "dead", webhooks=[webhook])
    added = chart(stand, "added", package(tmp_path / "c.tgz", CLAIM, json.dumps(blocker)))
    second = artifact(stand, added, chart(stand, "undo", new, "type: ClusterIP"))
    migration = "/apis/batch/v1/namespaces/undo/jobs/migration"
    with controller(stand, second) as running:
        running.until_true(lambda: stand.found(migration) is not None, "the hook runs")
        plan = rollback_plan(stand, first)
        assert plan.returning == ["Secret undo/app", f"RoleBinding.{RBAC} undo/team"]
        assert "ConfigMap undo/installed" not in str(plan.lines) and "hunter2" not in str(plan.lines)

        confirm(stand, second, plan, back_to=first)
        running.until_true(lambda: not update_waits_for(stand), "the release is back")
        assert not stand.found(migration), "the Job would block a hook with its name"
        carry_out(stand, plan)
    assert word(stand, "undo") == "hunter2" and statuses(stand, "added") == []
    assert not users_of(stand, f"/apis/{RBAC}/v1/namespaces/undo/rolebindings/added")
    assert stand.admin.call("GET", claim_path("undo"))["spec"]["resources"]["requests"] == {"storage": "2Gi"}
    tapes = stand.admin.call("GET", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/tapes.a.test")
    assert len(tapes["spec"]["versions"]) == 2
    for path in (claim_path("undo"), f"{claim_path('undo')}-2", claim_path("added")):
        assert is_intact(stand, path), path


def test_a_chart_with_only_data_is_rolled_back_and_upgraded_again(stand: Stand, helm: Helm, tmp_path: Path) -> None:
    archive = package(tmp_path / "a.tgz", CLAIM_STYLES["anchors"])
    first = converge(stand, chart(stand, "only", archive))
    converge(stand, chart(stand, "only", archive, "word: new"))
    patch = {"metadata": {"annotations": {"helm.sh/resource-policy": None}}}

    def unprotect() -> None:
        stand.admin.call("PATCH", claim_path("only"), patch, kind=MERGE)

    undo = Checkpoint(stand.admin, build_of(first)).read(Kind.RELEASE)["only/app"]
    replace(helm, heartbeat=unprotect).roll_back("only/app", undo)
    helm.install(HelmRelease("only/app", "", archive, ""))
    assert is_intact(stand, claim_path("only"))


def test_a_rollback_to_a_build_without_helm_uninstalls_before_the_machines_lose_helm(stand: Stand, helm: Helm) -> None:
    first = stand.artifact(next(GENERATIONS))
    confirm(stand, first)
    with controller(stand, first) as running:
        running.until_true(lambda: not update_waits_for(stand), "the objects are applied")
    second = artifact(stand, chart(stand, "first", package(stand.folder / "first.tgz", SECRET)))
    with controller(stand, second) as running:
        running.until("installed the Helm release")
        store(stand, replace(confirm(stand, second, rollback_plan(stand, first), first), restores_objects=True))
        running.until_true(lambda: not update_waits_for(stand), "the machines may go back")
        assert statuses(stand, "first") == []


def test_a_pause_ends_helm_and_a_correction_stands_until_the_entry_changes(stand: Stand, tmp_path: Path) -> None:
    archive = package(tmp_path / "a.tgz", SECRET, WAITING_HOOK)
    first = converge(stand, chart(stand, "fixed", archive))
    second = artifact(stand, chart(stand, "fixed", archive, "wait: true"))
    with controller(stand, second) as running:
        running.until_true(lambda: bool(stand.found("/apis/batch/v1/namespaces/fixed/jobs/hook")), "the hook runs")
        paused = store(stand, stored_rollout(stand), Trigger.PAUSE)
        running.until_true(lambda: "no update is running" in str(remaining(stand, second)), "Helm has ended")
        subprocess.run(
            helm_as(stand, ADMINISTRATOR, "fixed", "upgrade", "app", str(archive), "--set=word=a"), check=True
        )
        assert "keeps revision 3" in str(plan_for(stand, second).lines)
        assert "OVERWRITES revision 3" in str(plan_for(stand, first).lines)

        store(stand, transitions.resume(paused))
        running.until_true(lambda: not update_waits_for(stand), "the update goes on")
        running.until_true(lambda: "an administrator has" in str(remaining(stand, second)), "the status shows it")
        assert statuses(stand, "fixed") == ["superseded", "failed", "deployed"] and word(stand, "fixed") == "a"

        confirm(stand, second, back_to=first)
        running.until_true(lambda: remaining(stand, first) == [], "the entry has changed")
    assert word(stand, "fixed") == "none"


def test_an_uninstalled_release_is_reported(stand: Stand, tmp_path: Path) -> None:
    archive = package(tmp_path / "a.tgz", SECRET)
    folder = converge(stand, chart(stand, "gone", archive))
    subprocess.run(helm_as(stand, ADMINISTRATOR, "gone", "uninstall", "app"), check=True)
    with controller(stand, folder) as running:
        running.until_true(lambda: "gone/app is gone" in str(remaining(stand, folder)), "the status shows it")
    assert "kubectl nodebake restore namespace gone" in str(remaining(stand, folder))


def test_without_a_plan_helm_runs_only_for_the_first_installation(stand: Stand, helm: Helm, tmp_path: Path) -> None:
    """Somebody else has installed one release, so ManagedReleases has no attempt for it."""
    install(helm, "legacy")
    managed_releases.put(stand.control_plane, managed_releases.ManagedReleases())
    stand.control_plane.call("DELETE", f"{CONFIG_MAPS}/nodebake-inventory")
    archive = package(tmp_path / "a.tgz", SECRET)
    with controller(stand, build(stand, chart(stand, "legacy", archive), chart(stand, "founded", archive))) as running:
        running.until("installed the Helm release founded/app")
    assert statuses(stand, "legacy") == ["deployed"]


# ---- definitions


def with_definition(stand: Stand, item: Json, place: str, *objects: Json) -> Path:
    """Return the next generation, with a chart, and with a definition in crds, templates, extraObjects or skipCrds."""
    folder = stand.folder / f"definitions-{time.monotonic_ns()}"
    folder.mkdir()
    files = {f"{place.replace('skipCrds', 'crds')}/widgets.yaml": json.dumps(item)}
    entry = chart(stand, item["spec"]["group"].partition(".")[0], package(folder / "a.tgz", SECRET, files=files))
    manifest = folder / "objects.json"
    manifest.write_text("\n".join(map(json.dumps, [item, *objects] if place == "extraObjects" else objects)))
    cluster = replace(stand.cluster, helm_charts=(entry,), has_helm=True, extra_objects=(ManifestFile(manifest),))
    crds = [item] if place == "crds" else []
    return bake(folder / "artifact", cluster, cluster.control_planes[0], stand.secrets, next(GENERATIONS), crds)


def whole_plan(stand: Stand, helm: Helm, folder: Path, *accepted: str) -> RemovalPlan:
    """Return the plan that `nodebake update` makes."""
    files = {f"/etc/nodebake/{path.relative_to(folder)}": path.read_bytes() for path in folder.rglob("*.*")}
    target = ClusterTarget(build_of(folder), build_of(folder), sequence=next(SEQUENCES))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("nodebake.agent.kube.masters.connect", lambda *_: nullcontext(stand.admin))
        patch.setattr(removal_plan, "Helm", lambda *_: helm)
        return removal_plan.create(System(), target, files, None, accepted_losses=accepted)


def test_the_plan_names_the_objects_that_an_upgrade_deletes(stand: Stand, helm: Helm, tmp_path: Path) -> None:
    def topic(name, kind="Topic", **metadata):
        return json.dumps({"apiVersion": "a.test/v1", "kind": kind, "metadata": {"name": name, **metadata}})

    def deletions(*templates):
        folder = build(stand, chart(stand, "dropped", package(tmp_path / "new.tgz", SECRET, CLAIM, *templates)))
        return [line for line in whole_plan(stand, helm, folder).lines if line.startswith("deleted by")]

    stand.admin.call("POST", DEFINITIONS, json.loads(definition("topics", "v1")))
    eventually(lambda: "topics" in str(stand.found("/apis/a.test/v1")), "the kind is served")
    kept = topic("kept", annotations={"helm.sh/resource-policy": "keep"})
    settings = json.dumps(resource("v1", "ConfigMap", "settings"))
    install(helm, "dropped", CLAIM.replace("files", "old"), settings, topic("orders"), topic("stays"), kept)
    managed_releases.put(
        stand.control_plane,
        replace(managed_releases.get(stand.admin), releases={"dropped/app": managed_releases.Outcome("old")}),
    )

    start = "deleted by the upgrade of the Helm release dropped/app"
    assert deletions(topic("stays")) == [
        f"{start}: ConfigMap dropped/settings",
        f"{start}: Topic.a.test orders. Its operator MAY DELETE DATA",
    ]
    assert deletions(topic("a", kind="Unknown")) == [
        f"{start}, unless the chart renders it: Topic.a.test {name}. Its operator MAY DELETE DATA"
        for name in ("orders", "stays")
    ]


def run_update(stand: Stand, helm: Helm, folder: Path, *accepted: str) -> str:
    """Plan and finish an update. Return the plan."""
    plan = whole_plan(stand, helm, folder, *accepted)
    confirm(stand, folder, plan)
    with controller(stand, folder) as running:
        running.until_true(lambda: not update_waits_for(stand), "the objects and releases are applied")
        assert carry_out(stand, plan) == {}
    return "\n".join(plan.lines)


def widget_spec(stand: Stand, api_version: str) -> Any:
    return (stand.found(f"/apis/{api_version}/namespaces/default/widgets/one") or {}).get("spec")


def test_a_newer_definition_in_crds_arrives_and_outlives_its_chart(stand: Stand, helm: Helm) -> None:
    red = widgets.red_widget()
    older = widgets.definition(v1=widgets.OLD)
    first = with_definition(stand, older, "crds")
    run_update(stand, helm, first)
    second = with_definition(stand, widgets.definition(v1=widgets.NEW), "crds", red)
    run_update(stand, helm, second)
    assert widget_spec(stand, "shop.test/v1") == red["spec"]

    confirm(stand, second, back_to=first)
    with controller(stand, second) as running:
        running.until_true(lambda: not update_waits_for(stand), "the release is back")
    assert "colour" in str(stand.found(f"{DEFINITIONS}/widgets.shop.test"))

    plan = run_update(stand, helm, build(stand))
    assert "kept: CustomResourceDefinition.apiextensions.k8s.io widgets.shop.test" in plan
    assert statuses(stand, "shop") == [] and is_intact(stand, f"{DEFINITIONS}/widgets.shop.test")
    run_update(stand, helm, with_definition(stand, older, "skipCrds", red))
    assert statuses(stand, "shop") == ["deployed"] and widget_spec(stand, "shop.test/v1") == red["spec"]


@pytest.mark.parametrize("place", ["crds", "templates", "extraObjects"])
def test_a_definition_loses_a_field_only_if_that_is_accepted_by_name(stand: Stand, helm: Helm, place: str) -> None:
    group = f"{place.lower()}.test"
    red = widgets.red_widget(f"{group}/v1")
    run_update(stand, helm, with_definition(stand, widgets.definition(group, v1=widgets.NEW), place, red))
    older = with_definition(stand, widgets.definition(group, v1=widgets.OLD), place, red)
    with pytest.raises(UpdateError, match=rf"(?s)field \.spec\.colour of v1.*--accept-loss widgets\.{group}"):
        whole_plan(stand, helm, older, "widgets.other.test")

    confirm(stand, older)  # as if the definition had changed after the plan
    with controller(stand, older) as running:
        running.until("would lose the field .spec.colour of v1")
        if place == "crds":
            running.until(f"its definition widgets.{group} is not applied yet")
    assert widget_spec(stand, f"{group}/v1") == red["spec"]

    assert f"ACCEPTED LOSS: widgets.{group}" in run_update(stand, helm, older, f"widgets.{group}")
    assert widget_spec(stand, f"{group}/v1") == {"size": "1"}


def test_objects_stay_readable_after_the_accepted_loss_of_their_stored_version(stand: Stand, helm: Helm) -> None:
    red = widgets.red_widget("stored.test/v2")
    run_update(stand, helm, with_definition(stand, widgets.definition("stored.test", v2=widgets.NEW), "crds"))
    stand.admin.call("POST", "/apis/stored.test/v2/namespaces/default/widgets", red)
    older = with_definition(stand, widgets.definition("stored.test", v1=widgets.NEW), "crds")
    with pytest.raises(UpdateError, match="loses the stored version v2"):
        whole_plan(stand, helm, older)
    run_update(stand, helm, older, "widgets.stored.test")
    assert widget_spec(stand, "stored.test/v1") == red["spec"]


def test_objects_keep_their_version_until_a_new_webhook_can_convert_them(stand: Stand) -> None:
    path = f"{DEFINITIONS}/widgets.later.test"
    red = widgets.red_widget("later.test/v2")
    stand.admin.call("POST", DEFINITIONS, widgets.definition("later.test", v1=widgets.NEW, v2=widgets.NEW))
    definitions.wait_until_established(stand.admin, ["widgets.later.test"])
    live = stand.admin.call("PATCH", f"{path}/status", {"status": {"storedVersions": ["v1", "v2"]}}, kind=MERGE)
    stand.admin.call("POST", "/apis/later.test/v2/namespaces/default/widgets", red)
    wanted = widgets.definition("later.test", v2=widgets.NEW, v3=widgets.OLD)
    wanted["spec"]["conversion"] = widgets.WEBHOOK
    definitions.prepare(stand.admin, wanted, {f"{LOSS}widgets.later.test": live["metadata"]["uid"]})
    assert widget_spec(stand, "later.test/v2") == red["spec"]
    assert stand.admin.call("GET", path)["status"]["storedVersions"] == ["v2"]


def test_objects_are_not_moved_to_a_version_that_their_webhook_cannot_know(stand: Stand) -> None:
    item = widgets.definition("hooked.test", v1=widgets.NEW)
    item["spec"]["conversion"] = widgets.WEBHOOK
    live = stand.admin.call("POST", DEFINITIONS, item)
    definitions.wait_until_established(stand.admin, ["widgets.hooked.test"])
    stand.admin.call("POST", "/apis/hooked.test/v1/namespaces/default/widgets", widgets.red_widget("hooked.test/v1"))
    approved = {f"{LOSS}widgets.hooked.test": live["metadata"]["uid"]}
    with pytest.raises(AgentError, match="cannot convert the objects to v2"):
        definitions.prepare(stand.admin, widgets.definition("hooked.test", v2=widgets.NEW), approved)
    assert stand.admin.call("GET", f"{DEFINITIONS}/widgets.hooked.test")["spec"] == live["spec"]


@pytest.mark.parametrize("place", ["crds", "templates"])
def test_a_definition_that_helm_has_created_is_taken_over(stand: Stand, helm: Helm, place: str) -> None:
    group = f"from-{place}.test"
    older = widgets.definition(group, v1=widgets.OLD)
    older["spec"]["conversion"] = widgets.WEBHOOK
    first = with_definition(stand, older, place)
    if place == "crds":
        subprocess.run(helm_as(stand, ADMINISTRATOR, "default", "install", "a", f"{first.parent}/a.tgz"), check=True)
    else:
        run_update(stand, helm, first)
    before = stand.admin.call("GET", f"{DEFINITIONS}/widgets.{group}")
    run_update(stand, helm, with_definition(stand, widgets.definition(group, v1=widgets.NEW), "crds"))
    after = stand.admin.call("GET", f"{DEFINITIONS}/widgets.{group}")
    assert after["metadata"]["uid"] == before["metadata"]["uid"] and "deletionTimestamp" not in after["metadata"]
    assert "colour" in str(after["spec"]) and after["spec"]["conversion"] == {"strategy": "None"}


def test_the_large_definitions_of_kube_prometheus_stack_are_applied_and_compared(stand: Stand, helm: Helm) -> None:
    archive = upstream.file("charts/kube-prometheus-stack-88.5.3.tgz")
    files = ChartSkeleton(archive.read_bytes()).files
    crds = [item for content in files for _, item in kubeyaml.parse(content.decode()).objects]
    values = "{grafana: {enabled: false}, prometheusOperator: {admissionWebhooks: {enabled: false}}}"
    cluster = replace(stand.cluster, helm_charts=(chart(stand, "large", archive, values),), has_helm=True)

    def next_build(name: str) -> Path:
        return bake(stand.folder / name, cluster, cluster.control_planes[0], stand.secrets, next(GENERATIONS), crds)

    run_update(stand, helm, next_build("large"))
    assert stand.admin.call("GET", "/apis/monitoring.coreos.com/v1/prometheuses")["items"]
    assert len(crds) == 10 and not any(definitions.loss(stand.admin, item) for item in crds)
    [prometheus] = [item["spec"] for item in crds if item["spec"]["names"]["kind"] == "Prometheus"]
    del prometheus["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"]["properties"]["retention"]
    with pytest.raises(UpdateError, match=r"loses the field \.spec\.retention of v1\n"):
        whole_plan(stand, helm, next_build("smaller"))


def test_the_api_server_drops_data_exactly_where_a_loss_is_predicted(stand: Stand) -> None:
    cases = {f"case{number}.test": change for number, change in enumerate(widgets.CHANGES)}
    for group, (old, *_) in cases.items():
        stand.admin.call("POST", DEFINITIONS, widgets.definition(group, v1=old))
    definitions.wait_until_established(stand.admin, [f"widgets.{group}" for group in cases])
    for group, (_, new, value, _) in cases.items():
        widget = widgets.red_widget(f"{group}/v1") | {"spec": value}
        assert stand.admin.call("POST", f"/apis/{group}/v1/namespaces/default/widgets", widget)["spec"] == value
        wanted = widgets.definition(group, v2=new, v1=new)  # v2 shows when the server uses the new schemas
        is_predicted = definitions.loss(stand.admin, wanted) is not None
        stand.admin.call("PATCH", f"{DEFINITIONS}/widgets.{group}", wanted, kind=MERGE)
        eventually(partial(is_intact, stand, f"/apis/{group}/v2/namespaces/default/widgets/one"), "v2 is served")
        assert (widget_spec(stand, f"{group}/v1") != value) == is_predicted, group
