"""An application that is gone is reported, restored without Helm, and installed from scratch only after a decision."""

import base64
import json
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from nodebake.agent.backup import choice
from nodebake.agent.backup.hold_owner import Owner
from nodebake.agent.backup.object_collector import Collector
from nodebake.agent.controller import inventory, inventory_configmap
from nodebake.agent.controller.charts import managed_releases, saved_releases, state
from nodebake.agent.controller.charts.records import ReleaseRecords, stamp_of
from nodebake.agent.controller.charts.state import Missing, State
from nodebake.agent.controller.objects import object_record
from nodebake.agent.controller.objects.checkpoint import Checkpoint
from nodebake.agent.host.system import System
from nodebake.agent.kube.client import MERGE
from nodebake.agent.update.command.objects import missing_plan, saved_data
from nodebake.agent.update.command.objects.missing_plan import MissingPlan
from nodebake.builder.model.cluster import HelmChart, ManifestFile
from nodebake.builder.model.resources import resource
from nodebake.protocol.errors import AgentError, UpdateError
from nodebake.protocol.updates.rollout import Trigger
from nodebake.protocol.updates.target import Build, ClusterTarget
from tests.support import samples
from tests.support.applications.chart_installer import (
    ADMINISTRATOR,
    CLAIM_SPEC,
    GENERATIONS,
    INSTALL_HOOK,
    ROLE_BINDINGS,
    SECRET,
    SEQUENCES,
    build_of,
    chart,
    controller,
    helm_as,
    role_binding,
    statuses,
    stored_rollout,
    update_waits_for,
)
from tests.support.applications.charts import package
from tests.support.applications.removals import confirm_target, plan_for, store
from tests.support.kubernetes.plane import Stand, begun, is_ready
from tests.support.machines.layout import on_loopback

pytestmark = pytest.mark.built  # they need helm
EXTRA = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: extra}"


@pytest.fixture(scope="module")
def stand(binaries: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stand]:
    with begun(tmp_path_factory.mktemp("missing"), binaries, on_loopback(samples.single())) as (stand, server):
        server.until_true(lambda: is_ready(stand.admin), "ready")
        stand.admin.call("POST", ROLE_BINDINGS, role_binding("trusted", "cluster-admin", ADMINISTRATOR))
        yield stand


def build(stand: Stand, *charts: HelmChart, manifests: tuple[ManifestFile, ...] = ()) -> Path:
    cluster = replace(stand.cluster, helm_charts=charts, has_helm=True, extra_objects=manifests)
    return stand.artifact(next(GENERATIONS), cluster)


def target_for(stand: Stand, folder: Path) -> ClusterTarget:
    record = inventory_configmap.get(stand.admin)
    previous = Build(record.deployed.lineage.generation) if record and record.deployed else None
    return ClusterTarget(build_of(folder), build_of(folder), previous, next(SEQUENCES))


def update(stand: Stand, folder: Path, *, waits_for: str = "") -> None:
    """Run an update until it is done, or until it waits for something. Then pause it."""
    confirm_target(stand, folder, target_for(stand, folder))

    def has_arrived() -> bool:
        obstacle = update_waits_for(stand)
        if waits_for:
            return waits_for in obstacle and not managed_releases.get(stand.admin).holder
        records = [ReleaseRecords(stand.admin, item.namespace, item.name) for item in state.states(stand.admin)]
        return not obstacle and all(stamp_of(last) for release in records for last in release.trusted()[-1:])

    with controller(stand, folder) as running:
        running.until("objects is applied")
        running.until_true(has_arrived, "the update has come this far")
    store(stand, stored_rollout(stand), Trigger.PAUSE)


def new_plan(stand: Stand, *decided: str) -> MissingPlan:
    system = System(stand.folder / "machine")
    return MissingPlan(stand.admin, lambda namespace: saved_data.find(system, stand.admin, namespace), decided)


def plan(stand: Stand, folder: Path, *decided: str) -> MissingPlan:
    result = new_plan(stand, *decided)
    result.add_update(inventory.read_artifact(folder), target_for(stand, folder))
    result.check_decisions()
    return result


def word(stand: Stand, namespace: str) -> str:
    return base64.b64decode(stand.found(f"/api/v1/namespaces/{namespace}/secrets/app")["data"]["word"]).decode()


def test_an_uninstalled_release_is_installed_again_only_after_a_decision(stand: Stand, tmp_path: Path) -> None:
    archive = package(tmp_path / "a.tgz", SECRET)
    first = build(stand, chart(stand, "shop", archive))
    second = build(stand, chart(stand, "shop", archive, "word: second"))
    third = build(stand, chart(stand, "shop", archive, "word: third"))
    update(stand, first)
    update(stand, second)
    assert not state.missing(stand.admin)
    subprocess.run(helm_as(stand, ADMINISTRATOR, "shop", "uninstall", "app"), check=True)
    gone = Missing("shop", "app")
    assert state.missing(stand.admin) == [gone]
    assert state.states(stand.admin) == [State("shop", "app", "", "", state.MISSING, gone.text)]
    assert plan(stand, third).reinstalled == [gone], "without data, nothing needs a decision"

    claim = {"metadata": {"name": "data-0"}, "spec": CLAIM_SPEC}
    stand.admin.call("POST", "/api/v1/namespaces/shop/persistentvolumeclaims", claim)
    assert "is gone, and stays so" in plan(stand, second).lines[0]
    with pytest.raises(UpdateError, match=r"(?s)shop/data-0 still exists.*restore namespace shop.*--reinstall shop"):
        plan(stand, third)
    with pytest.raises(UpdateError, match="from scratch"):
        new_plan(stand).add_rollback(Checkpoint(stand.admin, build_of(first)))
    with pytest.raises(UpdateError, match="cannot reinstall shopp"):
        plan(stand, second, "shopp")
    assert plan(stand, second, "shop").reinstalled == [gone]

    update(stand, third, waits_for="restore namespace shop")  # as if the release had disappeared after the plan
    assert statuses(stand, "shop") == [] and state.missing(stand.admin) == [gone]

    missing_plan.forget(stand.control_plane, plan(stand, third, "shop").reinstalled)
    update(stand, third)
    assert word(stand, "shop") == "third" and not state.missing(stand.admin)


def test_restored_records_are_managed_as_before_and_only_a_plan_upgrades_them(stand: Stand, tmp_path: Path) -> None:
    hook = "/api/v1/namespaces/blog/configmaps/installed"
    old = build(stand, chart(stand, "blog", package(tmp_path / "a.tgz", SECRET, INSTALL_HOOK), "word: old"))
    new = build(stand, chart(stand, "blog", package(tmp_path / "b.tgz", SECRET, INSTALL_HOOK, EXTRA), "word: new"))
    update(stand, old)
    items = Collector(stand.admin).collect("blog").items
    [saved] = saved_releases.describe_saved(items)
    assert (saved.name, saved.revision, saved.status, saved.is_trusted) == ("app", 1, "deployed", True)
    assert list(map(inventory.title, saved.objects)) == ["Secret blog/app"]
    healthy = [State("blog", "app", saved.chart, saved.version, "deployed", "")]
    assert saved.version and state.states(stand.admin) == healthy

    stand.admin.call("DELETE", hook)
    subprocess.run(helm_as(stand, ADMINISTRATOR, "blog", "uninstall", "app"), check=True)
    assert len(saved_releases.adopt(stand.control_plane, "blog", items)) == 1
    assert state.states(stand.admin) == healthy and "blog/app" not in str(plan_for(stand, old).lines)

    update(stand, new)
    assert statuses(stand, "blog") == ["superseded", "deployed"] and not stand.found(hook)
    for _ in range(2):
        assert "stays as it is. To upgrade it: kubectl nodebake update reapply" in "".join(
            saved_releases.adopt(stand.control_plane, "blog", items)
        )
    assert statuses(stand, "blog") == ["deployed"] and "differs" in state.states(stand.admin)[0].problem
    assert "ConfigMap blog/extra" in object_record.get(stand.admin).removed
    assert "upgraded: Helm release blog/app" in plan_for(stand, new).lines

    confirm_target(stand, new, target_for(stand, new))
    with pytest.raises(AgentError, match="update pause"):
        choice.require_no_update(stand.admin, Owner.NAMESPACE)
    update(stand, new)
    choice.require_no_update(stand.admin, Owner.NAMESPACE)
    assert statuses(stand, "blog") == ["superseded", "deployed"] and not stand.found(hook)
    assert "ConfigMap blog/extra" not in object_record.get(stand.admin).removed


def test_a_deleted_namespace_returns_empty_only_after_a_decision(stand: Stand, tmp_path: Path) -> None:
    def manifests(team: str) -> tuple[ManifestFile, ...]:
        namespace = resource("v1", "Namespace", "wiki", labels={"team": team})
        settings = resource("v1", "ConfigMap", "settings", namespace="wiki")
        file = tmp_path / f"{team}.json"
        file.write_text(f"{json.dumps(namespace)}\n{json.dumps(settings)}")
        return (ManifestFile(file),)

    first = build(stand, manifests=manifests("a"))
    second = build(stand, manifests=manifests("b"))
    update(stand, first)
    stand.admin.call("DELETE", "/api/v1/namespaces/wiki/configmaps/settings")
    deleted = stand.admin.call("DELETE", "/api/v1/namespaces/wiki")
    stand.admin.call("PUT", "/api/v1/namespaces/wiki/finalize", deleted | {"spec": {}})
    entry = {"volume": f"/data/pvc-{'0' * 36}_wiki_pages", "name": "deleted-20200101T000000Z"}
    annotations = {"nodebake.local/set-aside": json.dumps({"count": 1, "entries": [entry]})}
    stand.admin.call("POST", "/api/v1/nodes", {"metadata": {"name": "control-1"}})
    stand.admin.call("PATCH", "/api/v1/nodes/control-1", {"metadata": {"annotations": annotations}}, kind=MERGE)
    assert state.missing(stand.admin) == [Missing("wiki")]
    assert not plan(stand, first).reinstalled
    with pytest.raises(UpdateError, match="control-1 has set aside the data of wiki/pages"):
        plan(stand, second)

    update(stand, second, waits_for="restore namespace wiki")
    assert not stand.found("/api/v1/namespaces/wiki")

    missing_plan.forget(stand.control_plane, plan(stand, second, "wiki").reinstalled)
    update(stand, second)
    assert stand.found("/api/v1/namespaces/wiki/configmaps/settings") and not state.missing(stand.admin)
