"""A rollback returns objects and Helm releases to what ran, with the real controller, API server and Helm."""

import base64
import json
import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import nullcontext
from dataclasses import dataclass, replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.controller import inventory_configmap, object_rollback
from nodebake.agent.controller.charts import managed_releases
from nodebake.agent.controller.charts.helm import Helm
from nodebake.agent.controller.charts.stored_release import named_objects
from nodebake.agent.controller.deployment import Plan
from nodebake.agent.controller.objects import object_record
from nodebake.agent.controller.objects.checkpoint import LABEL, Checkpoint, Kind
from nodebake.agent.controller.objects.server_side_apply import ServerSideApply
from nodebake.agent.host.system import System
from nodebake.agent.kube.client import MERGE, ApiError
from nodebake.agent.kube.resources import CONFIG_MAPS
from nodebake.agent.update.command import node_files
from nodebake.agent.update.command.claims import earlier_data
from nodebake.agent.update.command.objects import removal_plan
from nodebake.agent.update.command.objects.removal_plan import RemovalPlan
from nodebake.agent.update.coordinator import commit, removals, transitions
from nodebake.builder.artifacts.node import any_images
from nodebake.builder.model.cluster import HelmChart, ManifestFile
from nodebake.builder.model.resources import RBAC, resource, rule
from nodebake.protocol.errors import UpdateError
from nodebake.protocol.kubernetes import kubeyaml
from nodebake.protocol.kubernetes.helm_records import REVISION_LABEL
from nodebake.protocol.types import Json
from nodebake.protocol.updates.generation import Generation
from nodebake.protocol.updates.rollout import CONFIG_MAP, Trigger, Unsaved
from nodebake.protocol.updates.rotation import CA, Keys
from nodebake.protocol.updates.target import Build, ClusterTarget
from tests.support import samples, upstream
from tests.support.applications import chart_installer as charts
from tests.support.applications.charts import job, package
from tests.support.applications.removals import confirm_target, store
from tests.support.kubernetes.plane import UNDO_RECORDS, Stand, begun, is_ready
from tests.support.machines.layout import on_loopback
from tests.support.upstream_files import FILES

pytestmark = [pytest.mark.built, pytest.mark.gate]

VAULT_KEY = """
{{- if not .Values.existingSecret }}
{{- $old := and .Values.lookup (lookup "v1" "Secret" .Release.Namespace "key") }}
apiVersion: v1
kind: Secret
metadata: {name: key}
data:
  key: {{ if $old }}{{ $old.data.key }}{{ else }}{{ .Values.key | default (randAlphaNum 20) | b64enc }}{{ end }}
{{- end }}
"""


def files_of(folder: Path) -> dict[str, bytes]:
    return {f"/etc/nodebake/{path.relative_to(folder)}": path.read_bytes() for path in folder.rglob("*.*")}


@dataclass
class Site:
    """The operator's commands for a cluster. The controller always has the files of the newest build."""

    stand: Stand
    helm: Helm
    folder: Path
    target: ClusterTarget
    system: System

    def build(self, *entries: HelmChart | Json) -> Path:
        file = self.stand.folder / f"objects-{time.monotonic_ns()}.json"
        objects = [entry for entry in entries if isinstance(entry, dict)]
        file.write_text("\n".join(map(json.dumps, objects)))
        releases = tuple(entry for entry in entries if isinstance(entry, HelmChart))
        extra = (ManifestFile(file),) if objects else ()
        cluster = replace(self.stand.cluster, helm_charts=releases, has_helm=True, extra_objects=extra)
        return self.stand.artifact(next(charts.GENERATIONS), cluster)

    def chart(self, namespace: str, *templates: str, values: str = "") -> HelmChart:
        archive = package(self.stand.folder / f"{time.monotonic_ns()}.tgz", *templates)
        return charts.chart(self.stand, namespace, archive, values)

    def update(self, *entries: HelmChart | Json, fails_with: str = "") -> str:
        return self.ship(self.build(*entries), fails_with)

    def ship(self, folder: Path, fails_with: str = "") -> str:
        """Run an update to its end, or until the controller logs a failure. Return the plan."""
        build = charts.build_of(folder)
        target = ClusterTarget(build, build, self.target.last_finished, next(charts.SEQUENCES))
        plan = removal_plan.create(System(), target, files_of(folder), None)
        self.folder = folder
        return self._run(target, plan, fails_with)

    def plan_rollback(self) -> tuple[ClusterTarget, RemovalPlan]:
        assert self.target.rollback_build
        target = replace(self.target.moved_to(self.target.rollback_build, 0), sequence=next(charts.SEQUENCES))
        return target, removal_plan.create(self.system, target, None, None)

    def roll_back(self, fails_with: str = "") -> str:
        return self._run(*self.plan_rollback(), fails_with)

    def get(self, path: str) -> Json:
        return self.stand.found(path) or {}

    def secret(self, namespace: str, name: str) -> dict[str, str]:
        data = self.get(f"/api/v1/namespaces/{namespace}/secrets/{name}").get("data", {})
        return {key: base64.b64decode(value).decode() for key, value in data.items()}

    def edit(self, path: str, patch: Json) -> None:
        self.stand.admin.call("PATCH", path, patch, kind=MERGE)

    def _run(self, target: ClusterTarget, plan: RemovalPlan, fails_with: str) -> str:
        self.target = target
        confirm_target(self.stand, self.folder, target, plan)
        with charts.controller(self.stand, self.folder) as running:
            if fails_with:
                running.until(fails_with)
            else:
                running.until_true(lambda: not charts.update_waits_for(self.stand), "the plan is applied")
                assert charts.carry_out(self.stand, plan) == {}
                self.target = replace(target, is_finished=True)
        return "\n".join(plan.lines)


@pytest.fixture(scope="module")
def started(binaries: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stand]:
    with begun(tmp_path_factory.mktemp("rollback"), binaries, on_loopback(samples.single())) as (stand, server):
        server.until_true(lambda: is_ready(stand.admin), "ready")
        role = resource(f"{RBAC}/v1", "ClusterRole", "secrets", rules=[rule("", "secrets", "*")])
        stand.admin.call("POST", f"/apis/{RBAC}/v1/clusterroles", role)
        for user, name in ((charts.ADMINISTRATOR, "cluster-admin"), (charts.EDITOR, "secrets")):
            stand.admin.call("POST", charts.ROLE_BINDINGS, charts.role_binding(user, name, user))
        with charts.controller(stand, stand.artifact(generation := next(charts.GENERATIONS))):
            stand.applied(generation)
        yield stand


@pytest.fixture
def site(started: Stand, monkeypatch: pytest.MonkeyPatch) -> Site:
    stand = started
    for name in (managed_releases.NAME, object_record.NAME, CONFIG_MAP):
        stand.control_plane.call("DELETE", CONFIG_MAPS, query={"fieldSelector": f"metadata.name={name}"})
    helm = Helm(upstream.helm(), stand.server, stand.authority, stand.folder, stand.control_plane, lambda: None)
    monkeypatch.setattr(removals, "_DELETION_S", 0)
    monkeypatch.setattr("nodebake.agent.kube.masters.connect", lambda *_: nullcontext(stand.admin))
    monkeypatch.setattr(removal_plan, "Helm", lambda *_: helm)
    record = inventory_configmap.get(stand.admin)
    assert record and record.deployed
    return Site(stand, helm, stand.folder, ClusterTarget.first(Build(record.deployed.lineage.generation)), System())


def deployment(name: str, label: str = "a", image: str = "app:1", **fields: object) -> Json:
    container = {"name": "app", "image": image, "ports": [{"containerPort": 80}]}
    pod = {"metadata": {"labels": {"app": label}}, "spec": {"containers": [container]}}
    spec = {"selector": {"matchLabels": {"app": label}}, "template": pod, **fields}
    return resource("apps/v1", "Deployment", name, spec=spec)


def test_a_plan_finds_the_namespaces_in_which_data_may_change(site: Site) -> None:
    def changed(*entries: HelmChart | Json) -> set[str]:
        folder = site.build(*entries)
        build = charts.build_of(folder)
        target = ClusterTarget(build, build, site.target.last_finished, next(charts.SEQUENCES))
        return removal_plan.create(System(), target, files_of(folder), None).namespaces

    settings = json.dumps(resource("v1", "ConfigMap", "settings"))
    release = site.chart("changing", settings)
    server = deployment("changing")
    site.update(release, server)
    passive = [
        resource(f"{RBAC}/v1", "Role", "reader", namespace="changing", rules=[]),
        resource("v1", "ServiceAccount", "reader"),
        resource("v1", "Namespace", "unrelated"),
    ]
    assert changed(release, server, *passive) == set()
    assert changed(release, deployment("changing", image="app:2")) == {"default"}
    assert changed(release, server, resource("new.test/v1", "Database", "db", namespace="later")) == {"later"}
    assert changed(server) == {"changing"}
    hook = job("migrate, namespace: kube-public", "app:1", "helm.sh/hook: pre-upgrade")
    assert changed(site.chart("changing", settings, hook), server) == {"changing", "kube-public"}


def test_the_inventory_does_not_wait_for_unsaved_data_but_objects_and_releases_do(site: Site) -> None:
    site.update()
    stand = site.stand
    folder = site.build(deployment("waiting"), site.chart("waiting", json.dumps(resource("v1", "ConfigMap", "a"))))
    build = charts.build_of(folder)
    started = confirm_target(stand, folder, ClusterTarget(build, build, site.target.build, next(charts.SEQUENCES)))
    rollout = store(stand, started.with_unsaved(Unsaved("control-1", False, ["default"])), Trigger.DONE)
    manifest = Mock(generation=build.generation)
    path = "/apis/apps/v1/namespaces/default/deployments/waiting"
    with charts.controller(stand, folder) as running:
        running.until_true(lambda: not commit.unapplied_objects(stand.admin, rollout, manifest), "the round may end")
        assert not site.get(path) and not charts.statuses(stand, "waiting")
        store(stand, rollout.with_unsaved(None))
        running.until_true(lambda: charts.statuses(stand, "waiting") == ["deployed"], "the release is installed")
        running.until_true(lambda: not charts.update_waits_for(stand), "the plan is applied")
    assert site.get(path)


def test_the_records_of_copies_outlast_the_rollback(site: Site) -> None:
    site.update()
    first = site.target.build
    checkpoint = Checkpoint(site.stand.admin, first)
    checkpoint.save(Kind.COPY, "default/data", {"id": "ab12", "text": "copy ab12", "stop": [], "start": []})
    site.update(deployment("copied"))
    site.roll_back()
    assert earlier_data.read(checkpoint) == {"default/data": earlier_data.EarlierData("copy ab12", "ab12")}
    checkpoint.forget_all(Kind.COPY)
    assert earlier_data.read(checkpoint) == {} and checkpoint.has(Kind.BASE, "")


def test_a_key_stays_with_its_claim_through_rollbacks_and_updates(site: Site) -> None:
    site.update()
    vault = site.build(site.chart("vault", VAULT_KEY, charts.CLAIM, values="lookup: true"))
    site.ship(vault)
    key = site.secret("vault", "key")
    assert "kept: Secret vault/key: it may have the key to PersistentVolumeClaim vault/files" in site.roll_back()
    assert charts.statuses(site.stand, "vault") == []
    site.ship(vault)
    assert site.secret("vault", "key") == key

    site.update(site.chart("vault", VAULT_KEY, charts.CLAIM, values="existingSecret: true"))
    assert site.secret("vault", "key") == key
    site.roll_back()
    assert site.secret("vault", "key") == key


def test_a_chart_that_would_overwrite_the_key_of_a_stateful_sets_claim_is_refused(site: Site) -> None:
    database = json.dumps(deployment("db") | {"kind": "StatefulSet"})
    site.update(site.chart("random", charts.SECRET))
    site.update(site.chart("random", charts.SECRET, VAULT_KEY, database))
    claim = {"metadata": {"name": "data-db-0"}, "spec": charts.CLAIM_SPEC}
    site.stand.admin.call("POST", "/api/v1/namespaces/random/persistentvolumeclaims", claim)
    key = site.secret("random", "key")
    assert "deleted: StatefulSet.apps random/db" in site.roll_back()
    with pytest.raises(UpdateError, match="overwrite key in Secret random/key"):
        site.update(site.chart("random", VAULT_KEY, database))
    site.update(site.chart("random", VAULT_KEY, database, values=json.dumps(key)))
    assert site.secret("random", "key") == key


def test_a_key_that_an_update_has_added_to_a_secret_outlasts_a_retry_and_a_rollback(site: Site) -> None:
    secret = "apiVersion: v1\nkind: Secret\nmetadata: {name: app}\ndata:\n  word: YQ==\n"
    with_key = secret + "  key: {{ randAlphaNum 20 | b64enc }}"
    site.update(site.chart("added", secret))
    second = site.build(site.chart("added", with_key, charts.CLAIM, charts.FAILING_HOOK))
    site.ship(second, fails_with="cannot install")
    keys = site.secret("added", "app")
    refusal = "overwrite key in Secret added/app"
    with pytest.raises(UpdateError, match=refusal):
        site.ship(second, fails_with="cannot install")

    site.roll_back()

    with pytest.raises(UpdateError, match=refusal):
        site.ship(second, fails_with="cannot install")
    site.update(site.chart("added", secret, values="word: new"))
    assert site.secret("added", "app") == keys and "key" in keys


def test_generated_keys_stay_for_an_older_claim_of_somebody_else(site: Site) -> None:
    secret = "apiVersion: v1\nkind: Secret\nmetadata: {name: app}\nstringData:\n  word: a\n"
    site.update(site.chart("shared", secret))
    claim = {"metadata": {"name": "database"}, "spec": charts.CLAIM_SPEC}
    site.stand.admin.call("POST", "/api/v1/namespaces/shared/persistentvolumeclaims", claim)
    extended = secret + "  key: a{{ randAlphaNum 20 }}\n  mode: {{ .Values.mode }}"
    site.update(site.chart("shared", extended, VAULT_KEY, values="mode: wrong"))
    keys = {"word": "a", "key": site.secret("shared", "app")["key"]}, site.secret("shared", "key")
    site.roll_back()
    assert (site.secret("shared", "app"), site.secret("shared", "key")) == keys


def test_a_key_that_an_update_has_added_to_a_hook_outlasts_the_rollback(site: Site) -> None:
    metadata = "{name: app, annotations: {helm.sh/hook: 'pre-install,pre-upgrade'}}"
    secret = f"apiVersion: v1\nkind: Secret\nmetadata: {metadata}\nstringData:\n  word: {{{{ .Values.word }}}}\n"
    site.update(site.chart("hooked", secret, charts.CLAIM, values="word: old"))
    site.update(site.chart("hooked", secret + "  key: a{{ randAlphaNum 20 }}", charts.CLAIM, values="word: new"))
    key = site.secret("hooked", "app")["key"]
    site.roll_back()
    assert site.secret("hooked", "app") == {"word": "old", "key": key}


def test_generated_keys_stay_without_a_claim_because_the_data_may_be_elsewhere(site: Site) -> None:
    extended = charts.SECRET.replace("stringData: {", "stringData: {key: 'a{{ randAlphaNum 20 }}', ")
    given = charts.SECRET.replace("name: app", "name: given")
    site.update(site.chart("upgraded-client", charts.SECRET))
    namespaces = ("upgraded-client", "added-client")
    site.update(*(site.chart(name, extended, VAULT_KEY, given, values="word: new") for name in namespaces))
    added_key = site.secret("upgraded-client", "app")["key"]
    keys = [site.secret(name, "key") for name in namespaces]

    plan = site.roll_back()

    assert [site.secret(name, "key") for name in namespaces] == keys
    assert site.secret("upgraded-client", "app") == {"word": "none", "key": added_key}
    assert "kept: the new keys of Secret upgraded-client/app, which may be generated: key" in plan
    for name in namespaces:
        assert f"kept: Secret {name}/key: it may have a generated key" in plan and not site.secret(name, "given")


def test_objects_go_back_only_after_a_running_hook_has_ended(site: Site) -> None:
    """The object may be the database that the hook is migrating."""
    database = "/apis/apps/v1/namespaces/default/deployments/database"
    pods = "/api/v1/namespaces/migrating/pods"
    metadata = {"name": "migrate", "annotations": {"helm.sh/hook": "pre-upgrade"}}
    spec = {"containers": [{"name": "app", "image": "app:1"}], "restartPolicy": "Never"}
    hook = json.dumps(resource("v1", "Pod", "migrate", spec=spec) | {"metadata": metadata})
    site.update(deployment("database"), site.chart("migrating", charts.SECRET, hook))
    site.stand.admin.call("POST", "/api/v1/namespaces/migrating/serviceaccounts", {"metadata": {"name": "default"}})
    upgrade = site.chart("migrating", charts.SECRET, hook, values="word: new")
    site.update(deployment("database", image="app:2"), upgrade, fails_with="loaded generation")
    with charts.controller(site.stand, site.folder) as running:
        running.until_true(lambda: bool(site.get(f"{pods}/migrate")), "the hook has started")
        container = {"name": "app", "image": "app:1", "imageID": "", "state": {"running": {}}}
        site.edit(f"{pods}/migrate/status", {"status": {"phase": "Running", "containerStatuses": [container]}})
        target, plan = site.plan_rollback()
        rollout = confirm_target(site.stand, site.folder, target, plan)
        running.until_true(lambda: commit.helm_progress(site.stand.admin, rollout).is_hook_running, "Helm waits")
        assert "app:2" in str(site.get(database)["spec"])
        assert "kubectl delete --namespace=migrating pod migrate" in charts.update_waits_for(site.stand)
        site.stand.remove(f"{pods}/migrate")
        running.until_true(lambda: not charts.update_waits_for(site.stand), "the rollback is applied")
    assert "app:1" in str(site.get(database)["spec"])


def test_a_correction_returns_after_two_failed_updates_and_no_upgrade_hook_runs(site: Site) -> None:
    def hook(name: str, events: str) -> str:
        metadata = f"{{name: {name}, annotations: {{helm.sh/hook: '{events}'}}}}"
        return f"apiVersion: v1\nkind: Secret\nmetadata: {metadata}\nstringData: {{a: '{{{{ randAlpha 9 }}}}'}}"

    templates = [charts.SECRET, hook("generated", "pre-install,pre-upgrade"), hook("back", "post-rollback")]
    templates.append(charts.INSTALL_HOOK.replace("post-install", "pre-upgrade"))
    account = {"metadata": {"name": "app", "labels": {"word": "{{ .Values.word }}"}}}
    templates.append(json.dumps(resource("v1", "ServiceAccount", "app") | account))
    first = site.chart("fixed", *templates, values="word: wrong")
    site.update(first)
    upgrade = charts.helm_as(site.stand, charts.ADMINISTRATOR, "fixed", "upgrade", "app", str(first.file))
    subprocess.run([*upgrade, "--set=word=hunter2"], check=True)
    generated = site.secret("fixed", "generated")
    for name in ("one", "two"):
        extra = json.dumps(resource("v1", "ConfigMap", name))
        site.update(site.chart("fixed", *templates, extra, charts.FAILING_HOOK), fails_with="cannot install")
    migration = site.get("/api/v1/namespaces/fixed/configmaps/installed")

    plan = site.roll_back()

    assert "changed back: Secret fixed/app: .data.word" in plan and "hunter2" not in plan
    assert site.secret("fixed", "app") == {"word": "hunter2"} and site.secret("fixed", "generated") == generated
    assert site.get("/api/v1/namespaces/fixed/serviceaccounts/app")["metadata"]["labels"]["word"] == "hunter2"
    [remaining] = site.get("/api/v1/namespaces/fixed/configmaps")["items"]
    assert remaining["metadata"] == migration["metadata"] and site.secret("fixed", "back")
    assert "this plan keeps revision" in site.roll_back(), "a second rollback runs no hook"
    assert charts.statuses(site.stand, "fixed") == ["superseded", "superseded", "failed", "failed", "deployed"]


def test_no_rollback_hook_runs_where_the_data_has_returned(site: Site) -> None:
    """The hook would wait for a database that is held, or would migrate the earlier data back once more."""
    hook = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: back, annotations: {helm.sh/hook: pre-rollback}}"
    site.update(site.chart("returned", charts.SECRET, hook, values="word: old"))
    site.update(site.chart("returned", charts.SECRET, hook, values="word: new"))
    target, plan = site.plan_rollback()
    assert plan.namespaces == {"returned"}
    rollout = confirm_target(site.stand, site.folder, target, plan)
    store(site.stand, replace(rollout, held_claims=["returned/data"]))
    with charts.controller(site.stand, site.folder) as running:
        running.until_true(lambda: not charts.update_waits_for(site.stand), "the plan is applied")
    assert site.secret("returned", "app") == {"word": "old"}
    assert not site.get("/api/v1/namespaces/returned/configmaps/back")


def test_objects_return_to_their_live_values(site: Site) -> None:
    def secret(name: str, **texts: str) -> Json:
        return resource("v1", "Secret", name, namespace="shop", stringData=texts)

    namespace = resource("v1", "Namespace", "shop")
    restricted = {
        **namespace,
        "metadata": {"name": "shop", "labels": {"pod-security.kubernetes.io/enforce": "restricted"}},
    }
    web = "/apis/apps/v1/namespaces/default/deployments/web"
    site.update(namespace, deployment("web"), secret("login", word="wrong"), secret("dropped", word="old"))
    site.edit("/api/v1/namespaces/shop/secrets/login", {"stringData": {"word": "corrected"}})
    site.edit(web, {"spec": {"replicas": 5}})
    site.stand.admin.call("POST", "/api/v1/namespaces/shop/secrets", secret("adopted", word="by hand"))
    changed = [secret("login", word="new", more="new"), secret("added", word="new"), secret("adopted", word="new")]
    second = site.build(restricted, deployment("web", image="app:2"), *changed)
    for word in ("corrected", "corrected again"):
        site.ship(second)
        assert site.secret("shop", "login")["word"] == "new" and not site.secret("shop", "dropped")

        plan = site.roll_back()

        assert "changed back: Deployment.apps default/web: .spec.template.spec.containers[0].image" in plan
        assert "BROUGHT BACK: Secret shop/dropped" in plan and "corrected" not in plan
        assert "restricted" not in str(site.get("/api/v1/namespaces/shop")["metadata"]["labels"])
        assert site.secret("shop", "login") == {"word": word} and site.secret("shop", "dropped") == {"word": "old"}
        assert site.secret("shop", "adopted") == {"word": "by hand"} and not site.secret("shop", "added")
        assert "app:1" in str(site.get(web)["spec"]) and site.get(web)["spec"]["replicas"] == 5
        site.edit("/api/v1/namespaces/shop/secrets/login", {"stringData": {"word": "corrected again"}})


def test_an_object_that_two_unfinished_updates_drop_and_change_returns(site: Site) -> None:
    def secret(word: str) -> Json:
        return resource("v1", "Secret", "twice", stringData={"word": word})

    site.update(secret("first"))
    for entries in ([], [secret("third")]):
        site.update(*entries, site.chart("twice", charts.FAILING_HOOK), fails_with="cannot install")
    assert site.secret("default", "twice") == {"word": "third"}
    site.roll_back()
    assert site.secret("default", "twice") == {"word": "first"}


def test_an_aborted_rollback_stops_and_the_same_bundle_applies_its_objects_again(site: Site) -> None:
    def secrets(word: str) -> list[Json]:
        return [resource("v1", "Secret", name, stringData={"word": word}) for name in ("early", "late")]

    def words() -> list[str]:
        return [site.secret("default", name)["word"] for name in ("early", "late")]

    site.update(*secrets("old"))
    outdated = site.target
    second = site.build(*secrets("new"))
    site.ship(second)
    assert Checkpoint.begin(site.stand.admin, outdated) is None, "a slow control plane deletes no undo record"
    site.target, _ = site.plan_rollback()
    plan = Plan(site.target, is_running=True)

    def read_plan() -> Plan:
        return replace(plan, is_running="old" not in words())

    object_rollback.run(site.stand.control_plane, plan, read_plan, lambda _: True, Mock())
    assert words() == ["old", "new"]
    site.ship(second)
    assert words() == ["new", "new"]


@pytest.mark.parametrize("has_bundle", [True, False])
def test_a_repeated_rollback_repairs_nodebakes_own_objects(site: Site, tmp_path: Path, has_bundle: bool) -> None:
    first = site.build()
    site.ship(first)
    installed = shutil.copytree(first, tmp_path / "etc/nodebake")
    (installed / "facts.json").write_text('{"settings": {"name": "first"}}')
    node_files.save(System(tmp_path), Mock(), site.target.build)
    shutil.rmtree(installed)
    site.update()
    shutil.copytree(site.folder, installed)
    site.system = System(tmp_path)
    site.roll_back()
    dns = "/apis/apps/v1/namespaces/kube-system/deployments/coredns"
    site.stand.remove(dns)
    site.edit(f"{CONFIG_MAPS}/coredns", {"data": {"Corefile": "edited"}})
    target, _ = site.plan_rollback()
    (installed / "node.json").write_text('{"node": "control-1", "role": "control-plane"}')
    content = Mock(send=Mock(return_value=b"{}"), stored_blobs=set)
    assert node_files.facts(site.system, content, target.build) == {"settings": {"name": "first"}}
    plan = removal_plan.create(site.system, target, files_of(first) if has_bundle else None, None)
    assert plan.lines == [
        "changed back: ConfigMap kube-system/coredns: .data.Corefile",
        "created again: Deployment.apps kube-system/coredns",
    ]
    removal_plan.save_repairs(System(), target.build, plan.repairs)
    site.roll_back()
    assert site.get(dns) and "edited" not in str(site.get(f"{CONFIG_MAPS}/coredns"))


def test_an_add_on_that_only_the_target_has_follows_a_key_rotation(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    stand = site.stand
    config_map = "/api/v1/namespaces/nodebake-metrics/configmaps/kubelet-ca"
    api_service = "/apis/apiregistration.k8s.io/v1/apiservices/v1beta1.metrics.k8s.io"
    monkeypatch.setattr("tests.support.kubernetes.plane.IMAGES", any_images())

    def build(*authorities: str, metrics: bool) -> Path:
        bundle = b"".join(stand.secrets.trusted[name] for name in authorities)
        trusted = {**stand.secrets.trusted, "kubelet-serving": bundle, "front-proxy": bundle}
        secrets = replace(stand.secrets, trusted=trusted, keys=Keys(["first"], [CA]))
        return stand.artifact(next(charts.GENERATIONS), replace(stand.cluster, metrics=metrics), secrets)

    def pod_template(*authorities: str) -> Json:
        with charts.controller(stand, site.folder):
            stand.applied(charts.build_of(site.folder).number)
        bundle = b"".join(stand.secrets.trusted[name] for name in authorities)
        assert site.get(config_map)["data"]["ca.crt"].encode() == bundle
        assert base64.b64decode(site.get(api_service)["spec"]["caBundle"]) == bundle
        workload = site.get("/apis/apps/v1/namespaces/nodebake-metrics/deployments/metrics-server")
        return dict(workload["spec"]["template"])

    site.ship(build("etcd", metrics=True))
    checkpoint = Checkpoint(stand.admin, site.target.build)
    checkpoint.save_object("ConfigMap nodebake-metrics/kubelet-ca", site.get(config_map))  # as before its removal
    site.ship(build("front-proxy", "etcd", metrics=False), fails_with="loaded generation")
    with_both = pod_template("front-proxy", "etcd")
    assert "changed back: ConfigMap nodebake-metrics/kubelet-ca" in site.roll_back()
    assert pod_template("front-proxy", "etcd") == with_both
    site.folder = build("front-proxy", metrics=False)  # the last round of the rotation
    assert pod_template("front-proxy") != with_both, "the pods read the CA only when they start"
    stand.remove(api_service)


def test_an_immutable_field_is_recreated_or_refused_before_anything_changes(site: Site) -> None:
    paths = [f"/apis/apps/v1/namespaces/{namespace}/deployments/app" for namespace in ("default", "selector")]
    site.update(deployment("app"), site.chart("selector", charts.SECRET, json.dumps(deployment("app"))))
    changed = deployment("app", "b")
    second = site.build(changed, site.chart("selector", charts.SECRET, json.dumps(changed), values="word: new"))
    site.ship(second, fails_with="cannot install")
    for path in paths:
        site.stand.remove(path)
    site.ship(second)
    owner = {"apiVersion": "apps/v1", "kind": "Deployment", "name": "app", "uid": site.get(paths[1])["metadata"]["uid"]}
    claim = {"metadata": {"name": "files", "ownerReferences": [owner]}, "spec": charts.CLAIM_SPEC}
    site.stand.admin.call("POST", "/api/v1/namespaces/selector/persistentvolumeclaims", claim)
    with pytest.raises(UpdateError, match=r"kubectl delete --namespace=selector deployment\.apps app --cascade=orphan"):
        site.roll_back()
    assert site.secret("selector", "app") == {"word": "new"}

    site.edit(charts.claim_path("selector"), {"metadata": {"ownerReferences": None}})
    assert site.roll_back().count("deleted and created again") == 2
    assert [site.get(path)["spec"]["selector"]["matchLabels"] for path in paths] == [{"app": "a"}] * 2


def test_an_interrupted_rollback_of_an_uninstalled_release_continues(site: Site) -> None:
    gate = job("gate", "app:1", "helm.sh/hook: pre-rollback")
    site.update(site.chart("again", VAULT_KEY, gate, values="key: given"))
    key = site.secret("again", "key")
    site.update()
    assert not site.secret("again", "key")
    target, plan = site.plan_rollback()
    rollout = confirm_target(site.stand, site.folder, target, plan)
    hook = "/apis/batch/v1/namespaces/again/jobs/gate"
    with charts.controller(site.stand, site.folder) as running:
        running.until_true(lambda: bool(site.get(hook)), "the hook runs")
        for pid in (running.process.pid, *charts.children(running)):
            os.kill(pid, 9)
    site.stand.admin.call("DELETE", hook, {"propagationPolicy": "Background"})
    store(site.stand, transitions.resume(transitions.pause(rollout)))
    with charts.controller(site.stand, site.folder) as running:
        running.until_true(lambda: bool(site.get(hook)), "the hook runs again")
        now = "2026-01-01T00:00:00Z"
        conditions = [{"type": kind, "status": "True"} for kind in ("SuccessCriteriaMet", "Complete")]
        status = {"conditions": conditions, "succeeded": 1, "startTime": now, "completionTime": now}
        site.edit(f"{hook}/status", {"status": status})
        running.until_true(lambda: not charts.update_waits_for(site.stand), "the release is back")
    assert site.secret("again", "key") == key and charts.statuses(site.stand, "again")[-1] == "deployed"


def test_a_release_that_an_update_has_adopted_is_not_uninstalled(site: Site) -> None:
    entry = site.chart("adopted", charts.SECRET, values="word: new")
    install = charts.helm_as(site.stand, charts.ADMINISTRATOR, "adopted", "install", "app", str(entry.file))
    subprocess.run([*install, "--create-namespace", "--set=word=old"], check=True)
    site.update()
    second = site.build(entry)
    site.ship(second, fails_with="Adopt the release")
    record = "/api/v1/namespaces/adopted/secrets/sh.helm.release.v1.app.v1"
    site.edit(record, {"metadata": {"labels": {REVISION_LABEL: "0"}}})
    site.roll_back()
    assert site.secret("adopted", "app") == {"word": "old"}

    site.edit(record, {"metadata": {"labels": {REVISION_LABEL: None}}})
    site.ship(second, fails_with="Adopt the release")
    site.edit(record, {"metadata": {"labels": {REVISION_LABEL: "0"}}})
    site.ship(second)
    assert site.secret("adopted", "app") == {"word": "new"}
    site.roll_back()
    assert site.secret("adopted", "app") == {"word": "old"} and not managed_releases.get(site.stand.admin).releases


def test_objects_that_have_moved_into_releases_return_to_the_cluster_file(site: Site) -> None:
    def config_map(namespace: str, **data: str) -> Json:
        return resource("v1", "ConfigMap", "moved", namespace=namespace, data=data)

    paths = {name: f"/api/v1/namespaces/{name}/configmaps/moved" for name in ("upgraded", "installed")}
    namespaces = [resource("v1", "Namespace", name) for name in paths]
    site.update(*namespaces, *(config_map(name, word="old") for name in paths), site.chart("upgraded", charts.SECRET))
    for name, path in paths.items():
        owner = {"meta.helm.sh/release-name": "app", "meta.helm.sh/release-namespace": name}
        site.edit(path, {"metadata": {"labels": {"app.kubernetes.io/managed-by": "Helm"}, "annotations": owner}})
    site.update(*namespaces, *(site.chart(name, json.dumps(config_map(name, word="new", a="b"))) for name in paths))

    plan = site.roll_back()

    assert [site.get(path).get("data") for path in paths.values()] == [{"word": "old"}] * 2
    assert "deleted: ConfigMap" not in plan and charts.statuses(site.stand, "installed") == []


def test_an_object_that_has_moved_out_of_a_release_stays_and_returns(site: Site) -> None:
    path = "/api/v1/namespaces/leaving/configmaps/moved"
    old, new = (resource("v1", "ConfigMap", "moved", namespace="leaving", data={"a": word}) for word in ("old", "new"))
    site.update(site.chart("leaving", charts.SECRET, json.dumps(old)))
    site.update(site.chart("leaving", charts.SECRET), new)
    assert site.get(path).get("data") == new["data"]
    site.roll_back()
    assert site.get(path).get("data") == old["data"]


def test_a_moved_release_returns_with_the_ca_that_a_hook_gave_to_its_webhook(site: Site) -> None:
    client = {"url": "https://127.0.0.1:1"}
    webhook = {"name": "a.b.test", "admissionReviewVersions": ["v1"], "sideEffects": "None", "clientConfig": client}
    name = "{{ .Release.Namespace }}"
    template = resource("admissionregistration.k8s.io/v1", "ValidatingWebhookConfiguration", name, webhooks=[webhook])
    path = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations/here"
    site.update(site.chart("here", VAULT_KEY, json.dumps(template), values="key: first"))
    site.edit(path, {"webhooks": [webhook | {"clientConfig": client | {"caBundle": "Y2E="}}]})
    key = site.secret("here", "key")
    site.update(site.chart("there", VAULT_KEY, json.dumps(template), values="key: second"))
    assert not site.get(path)
    site.roll_back()
    assert site.secret("here", "key") == key and not site.secret("there", "key")
    assert site.get(path)["webhooks"][0]["clientConfig"].get("caBundle") == "Y2E="


def test_a_key_that_an_application_has_written_into_a_manifests_secret_stays_with_a_claim(site: Site) -> None:
    site.update()
    secrets = [resource("v1", "Secret", name, namespace="filled", data={"a": "YQ=="}) for name in ("key", "plain")]
    claim = resource("v1", "PersistentVolumeClaim", "files", namespace="filled", spec=charts.CLAIM_SPEC)
    site.update(resource("v1", "Namespace", "filled"), claim, *secrets)
    site.edit("/api/v1/namespaces/filled/secrets/key", {"stringData": {"key": "generated"}})
    site.roll_back()
    assert site.secret("filled", "key").get("key") == "generated" and not site.secret("filled", "plain")


def test_undo_records_hold_a_mebibyte_and_only_administrators_write_them(site: Site) -> None:
    checkpoint = Checkpoint(site.stand.admin, Build(Generation(900, "a" * 12)))
    large = {"data": base64.b64encode(os.urandom(1 << 20)).decode()}
    name = checkpoint.command_to_forget(Kind.OBJECT, "large").split()[-1]
    editor = charts.api_as(site.stand, charts.EDITOR)
    editor.call("POST", UNDO_RECORDS, {"metadata": {"name": name, "labels": {LABEL: "a" * 12}}})
    checkpoint.save(Kind.OBJECT, "large", large)
    checkpoint.save(Kind.OBJECT, "large", {})
    assert checkpoint.read(Kind.OBJECT) == {"large": large}
    assert not list(editor.items("/api/v1/namespaces/kube-system/secrets", labelSelector=LABEL)), "charts read these"
    with pytest.raises(ApiError, match="only cluster administrators"):
        editor.call("PATCH", f"{UNDO_RECORDS}/{name}", {"stringData": {"content": ""}}, kind=MERGE)
    assert checkpoint.base() is None, "a restored etcd may have the records of another checkpoint only"

    for _ in range(2):  # the second update certainly has a new checkpoint
        site.update()
    assert checkpoint.read(Kind.OBJECT) == {}


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "values", "changes"),
    [
        ("cert-manager", {"crds": {"enabled": True}}, {"replicaCount": 2, "podDisruptionBudget": {"enabled": True}}),
        ("kube-prometheus-stack", {}, {"commonLabels": {"a": "b"}, "alertmanager": {"enabled": False}}),
    ],
    ids=["cert-manager", "kube-prometheus-stack"],
)
def test_a_public_chart_is_upgraded_and_rolled_back(site: Site, name: str, values: Json, changes: Json) -> None:
    without_jobs: Json = {
        "cert-manager": {"startupapicheck": {"enabled": False}},
        "kube-prometheus-stack": {"prometheusOperator": {"admissionWebhooks": {"enabled": False}}},
    }
    archive = upstream.file(next(file for file in FILES if file.startswith(f"charts/{name}-")))
    helm = charts.helm_as(site.stand, charts.ADMINISTRATOR, name)
    definitions = subprocess.check_output([*helm, "show", "crds", str(archive)], text=True)
    for _, item in kubeyaml.parse(definitions).objects:
        site.stand.admin.call("POST", charts.DEFINITIONS, item)

    def state() -> dict[str, Json]:
        manifest = subprocess.check_output([*helm, "get", "manifest", "app"], text=True)
        client = ServerSideApply(site.stand.admin)
        items = [item for item in named_objects(manifest, name) if item["kind"] != "CustomResourceDefinition"]
        live = {client.path(item): site.get(client.path(item)) for item in items}
        for item in live.values():
            item["metadata"] = item["metadata"].get("labels")
            for field in ("clusterIP", "clusterIPs"):  # a Service that is created again gets another address
                item.get("spec", {}).pop(field, None)
        return live

    site.update(charts.chart(site.stand, name, archive, json.dumps(values | without_jobs[name])))
    before = state()
    site.update(charts.chart(site.stand, name, archive, json.dumps(values | without_jobs[name] | changes)))
    upgraded = state()
    assert upgraded != before
    assert "changed back: " in site.roll_back()
    assert state() == before and not any(map(site.get, upgraded.keys() - before.keys()))
