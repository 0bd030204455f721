"""`nodebake restore namespace` after real accidents, with the API server, the controller-manager, Helm and restic."""

import io
import itertools
import json
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.backup import downtime, namespace_restores, restore, save, schedule
from nodebake.agent.backup_store import session
from nodebake.agent.backup_store.index import Contents
from nodebake.agent.cli import parser, restore_namespace
from nodebake.agent.cli import restore as command
from nodebake.agent.controller import inventory_configmap
from nodebake.agent.controller.charts import managed_releases, state
from nodebake.agent.controller.charts.records import ReleaseRecords, stamp_of
from nodebake.agent.controller.objects import object_record
from nodebake.agent.etcd import backup_target, backups, uploads
from nodebake.agent.kube import masters
from nodebake.agent.kube.client import MERGE, try_call
from nodebake.agent.kube.resources import CONFIG_MAPS, VOLUMES
from nodebake.agent.restore.application import main, restore_points, work
from nodebake.builder.model.cluster import HelmChart, ManifestFile
from nodebake.builder.model.resources import RBAC, resource
from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError, UsageError
from nodebake.protocol.updates.rollout import CONFIG_MAP
from nodebake.protocol.updates.target import Build, ClusterTarget
from tests.support.applications import widgets
from tests.support.applications.chart_installer import (
    ADMINISTRATOR,
    CLAIM_SPEC,
    DEFINITIONS,
    ROLE_BINDINGS,
    build_of,
    chart,
    controller,
    helm_as,
    role_binding,
    statuses,
)
from tests.support.applications.charts import job, package
from tests.support.applications.removals import confirm_target
from tests.support.backup import application_site, database_operator, volume_nodes
from tests.support.backup.application_site import BLANK, BROKEN, ON_NODE, Site, Start
from tests.support.backup.database_operator import INSTANCES, path_of, write_instance
from tests.support.kubernetes.plane import eventually

pytestmark = [pytest.mark.built, pytest.mark.needs("root")]

ROLES = f"/apis/{RBAC}/v1/clusterroles"
CLAIM = "data-db-0"
SAVED = "the saved orders"
NEWER = "the newer orders"
TEMPLATES = (
    """
apiVersion: v1
kind: Secret
metadata: {name: db}
{{- $old := lookup "v1" "Secret" .Release.Namespace "db" }}
data: {password: {{ if $old }}{{ $old.data.password }}{{ else }}{{ randAlphaNum 12 | b64enc }}{{ end }} }
""",
    """
apiVersion: v1
kind: ConfigMap
metadata: {name: settings}
data: {kept: "yes", {{ if not .Values.image }}dropped: "by the upgrade"{{ end }} }
""",
    "{apiVersion: v1, kind: Service, metadata: {name: db}, spec: {ports: [{port: 80}], selector: {app: db}}}",
    f"{{apiVersion: {RBAC}/v1, kind: ClusterRole, metadata: {{name: '{{{{ .Release.Namespace }}}}-reader'}}}}",
    f"""
apiVersion: {RBAC}/v1
kind: RoleBinding
metadata: {{name: '{{{{ .Release.Namespace }}}}-viewer', namespace: default}}
roleRef: {{apiGroup: {RBAC}, kind: ClusterRole, name: view}}
subjects: [{{kind: ServiceAccount, name: default, namespace: '{{{{ .Release.Namespace }}}}'}}]
""",
    """
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  selector: {matchLabels: {app: db}}
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Delete, whenScaled: Delete}
  template:
    metadata: {labels: {app: db}}
    spec:
      containers:
        - {name: main, image: '{{ .Values.image | default "first" }}', envFrom: [{secretRef: {name: db}}]}
  volumeClaimTemplates:
    - {metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
""",
    """
{{- range list "web" .Values.image | compact }}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: {{ . }} }
spec:
  selector: {matchLabels: {app: {{ . }} }}
  template:
    metadata: {labels: {app: {{ . }} }}
    spec:
      containers:
        - {name: main, image: 'web-{{ $.Values.image | default "first" }}', envFrom: [{secretRef: {name: db}}]}
{{- end }}
""",
    job("initialize", "hook", "helm.sh/hook: post-install"),
)
SEQUENCES = itertools.count(2)


@dataclass
class Shop:
    """One namespace of the site."""

    site: Site
    name: str
    capsys: pytest.CaptureFixture[str]
    monkeypatch: pytest.MonkeyPatch

    def __post_init__(self) -> None:
        self.api = self.site.stand.admin

    @property
    def path(self) -> str:
        return f"/api/v1/namespaces/{self.name}"

    def open(self) -> None:
        """Wait for the application, save its orders, and write newer ones."""
        eventually(lambda: self.read() == BLANK, "the database runs")
        self.write(SAVED)
        self.password = self.site.password(self.name)
        self.point = self.back_up()
        self.write(NEWER)
        self.site.starts.clear()

    def write(self, text: str) -> None:
        self.site.database(self.name, CLAIM).write_text(text)

    def read(self) -> str:
        file = self.site.database(self.name, CLAIM)
        return file.read_text() if file and file.exists() else ""

    def starts(self) -> list[Start]:
        return [start for start in self.site.starts if start.namespace == self.name]

    def back_up(self) -> int:
        """Do what a scheduled run does for this namespace, and return the restore point's number."""
        with session.writing(self.site.system) as opened:
            jobs = [job for job in schedule.everything(opened) if job.namespace == self.name]
            assert not [outcome.describe() for outcome in save._run(opened, jobs) if outcome.problem]
            return opened.contents.index.run

    def run(self, options: str = "", answer: str = "y") -> str:
        self.capsys.readouterr()
        self.monkeypatch.setattr(sys, "stdin", io.StringIO(answer))
        words = ["restore", "namespace", self.name, *shlex.split(options)]
        parameters = vars(parser.build().parse_args(words))
        del parameters["command"], parameters["debug"]
        command.restore(**parameters)
        output = self.capsys.readouterr().out
        print(output)
        assert not getattr(self, "password", "") or self.password not in output
        return output

    def helm(self, *arguments: str) -> None:
        subprocess.run(helm_as(self.site.stand, ADMINISTRATOR, self.name, *arguments), check=True)

    def create(self, plural: str, name: str, **fields: object) -> None:
        self.api.call("POST", f"{self.path}/{plural}", {"metadata": {"name": name}, **fields})

    def found(self, plural: str, name: str) -> dict | None:
        return self.site.stand.found(f"{self.path}/{plural}/{name}")

    def assert_back(self, data: str) -> None:
        """Assert that the application runs, and that no pod has seen anything else since the accident."""
        assert self.read() == data
        assert {start.password for start in self.starts()} <= {self.password}
        assert {text for start in self.starts() for text in start.data} <= {data}
        assert "hook" not in [start.image for start in self.starts()]
        assert self.site.password(self.name) == self.password
        assert self.found("pods", "db-0")["status"]["phase"] == "Running"
        assert not namespace_restores.read(self.api) and not downtime.unfinished(self.api)
        assert not [release for release in state.states(self.api) if release.namespace == self.name and release.problem]


@pytest.fixture(scope="module")
def site(binaries: Path, module_path: Path) -> Iterator[Site]:
    with application_site.started(module_path, binaries) as running:
        running.stand.admin.call("POST", ROLE_BINDINGS, role_binding("trusted", "cluster-admin", ADMINISTRATOR))
        package(running.stand.folder / "app.tgz", *TEMPLATES)
        running.charts = {}
        running.unused = []
        running.manifests = ()
        yield running


def update(site: Site) -> None:
    """Let the controller install the site's charts and manifests."""
    stand = site.stand
    sequence = next(SEQUENCES)
    charts = tuple(site.charts.values())
    cluster = replace(stand.cluster, helm_charts=charts, has_helm=True, extra_objects=site.manifests)
    folder = stand.artifact(sequence, cluster)
    if record := inventory_configmap.get(stand.admin):
        previous = Build(record.deployed.lineage.generation)
        confirm_target(stand, folder, ClusterTarget(build_of(folder), build_of(folder), previous, sequence))

    def is_stamped(entry: HelmChart) -> bool:
        revisions = ReleaseRecords(stand.admin, entry.namespace, "app").trusted()
        return bool(revisions and stamp_of(revisions[-1])) and not managed_releases.get(stand.admin).holder

    with controller(stand, folder) as running:
        stand.applied(sequence)
        running.until_true(lambda: not any(release.problem for release in state.states(stand.admin)), "Helm has run")
        running.until_true(lambda: all(map(is_stamped, charts)), "the records are stamped")
    stand.control_plane.call("DELETE", CONFIG_MAPS, query={"fieldSelector": f"metadata.name={CONFIG_MAP}"})


def deploy(shop: Shop, values: str = "") -> None:
    shop.site.charts[shop.name] = chart(shop.site.stand, shop.name, shop.site.stand.folder / "app.tgz", values)
    update(shop.site)


@pytest.fixture
def empty(site: Site, capsys, monkeypatch) -> Shop:
    volume_nodes.install(monkeypatch, site.system.root, site.programs)
    monkeypatch.setattr(masters, "connect", lambda _, user: closing(site.connect(user)))
    monkeypatch.setattr(restore_namespace, "System", lambda: site.system)
    monkeypatch.setattr(restore_namespace, "local_content_service", lambda: None)
    monkeypatch.setattr(command, "exit_on_signals", lambda: None)
    monkeypatch.setattr(backups, "create", lambda _: None)
    monkeypatch.setattr(uploads, "upload", lambda *_: None)
    monkeypatch.setattr(work, "_READY_S", 120)
    return Shop(site, f"shop-{next(SEQUENCES)}", capsys, monkeypatch)


@pytest.fixture
def shop(empty: Shop) -> Shop:
    """Return an unused installation of the chart. One run of the controller installs several, to save time."""
    site = empty.site
    if not site.unused:
        site.unused = [f"shop-{next(SEQUENCES)}" for _ in range(3)]
        site.charts |= {name: chart(site.stand, name, site.stand.folder / "app.tgz") for name in site.unused}
        update(site)
    empty.name = site.unused.pop()
    empty.open()
    return empty


def test_a_deleted_namespace_comes_back_and_is_managed_as_before(shop: Shop) -> None:
    shop.api.call("DELETE", shop.path)
    shop.api.call("DELETE", f"{ROLES}/{shop.name}-reader")
    plan = shop.run("--dry-run")  # it waits for the end of the deletion
    assert f"from: restore point {shop.point} of" in plan and "chart app 1.0.0, revision 1" in plan
    assert "NEWER data" in plan and "--keep-data" in plan
    with pytest.raises(AgentError, match="not confirmed"):
        shop.run(answer="n")
    assert not shop.site.stand.found(shop.path) and state.missing(shop.api)

    assert f"The namespace {shop.name} is restored" in shop.run("--yes", answer="")
    shop.assert_back(SAVED)
    assert shop.site.stand.found(f"{ROLES}/{shop.name}-reader")
    assert shop.site.set_aside(shop.name) == [("replaced", NEWER)]
    [owner] = shop.found("persistentvolumeclaims", CLAIM)["metadata"]["ownerReferences"]
    assert (
        owner["uid"] == shop.api.call("GET", f"/apis/apps/v1/namespaces/{shop.name}/statefulsets/db")["metadata"]["uid"]
    )

    deploy(shop, "image: second")
    assert statuses(shop.site.stand, shop.name) == ["superseded", "deployed"]
    assert shop.found("configmaps", "settings")["data"] == {"kept": "yes"}
    assert shop.site.password(shop.name) == shop.password


def test_after_helm_uninstall_the_later_restore_points_are_passed_over(shop: Shop) -> None:
    shop.helm("uninstall", "app")
    eventually(lambda: not shop.found("persistentvolumeclaims", CLAIM), "the StatefulSet's claim is deleted")
    later = shop.back_up()
    output = shop.run("--keep-data")
    assert re.search(rf"passed over: restore point {later} .*: it lacks Helm release {shop.name}/app", output)
    shop.assert_back(NEWER)
    assert not shop.site.set_aside(shop.name)
    assert shop.site.stand.found(f"{ROLES}/{shop.name}-reader")
    assert shop.site.stand.found(f"/apis/{RBAC}/v1/namespaces/default/rolebindings/{shop.name}-viewer")
    with backup_target.attached(shop.site.system) as target:
        [table] = [text for text in restore_points.listing(Contents(target).index) if f"{shop.name}\n" in text]
    assert re.findall(r"(\d+) .* UTC +whole", table) == [str(number) for number in (shop.point, later, later + 1)]


def test_a_deleted_secret_returns_and_then_a_deleted_claim_needs_a_choice(shop: Shop) -> None:
    pod = shop.found("pods", "db-0")["metadata"]["uid"]
    shop.api.call("DELETE", f"{shop.path}/secrets/db")
    shop.back_up()
    assert f"it lacks Secret {shop.name}/db" in shop.run("--keep-data --yes", answer="")
    shop.assert_back(NEWER)
    assert shop.found("pods", "db-0")["metadata"]["uid"] == pod

    shop.api.call("DELETE", f"{shop.path}/persistentvolumeclaims/{CLAIM}")
    shop.api.call("DELETE", f"{shop.path}/pods/db-0")
    eventually(lambda: shop.read() == BLANK, "the StatefulSet has created the claim again")
    shop.back_up()
    shop.site.starts.clear()
    with pytest.raises(AgentError, match="only you can choose") as refusal:
        shop.run("--yes")
    [option] = re.findall(r"For an earlier claim, .* add: (.*)", str(refusal.value))
    shop.run(option)
    shop.assert_back(NEWER)
    assert ("replaced", BLANK) in shop.site.set_aside(shop.name)
    assert "passed over" not in shop.run("--dry-run")  # the choice has settled the question


@pytest.mark.long
def test_a_claim_whose_pod_delays_its_deletion_gets_its_data_back(shop: Shop) -> None:
    shop.api.call("DELETE", f"{shop.path}/persistentvolumeclaims/{CLAIM}")
    assert "it is being deleted" in shop.run("--keep-data")
    assert shop.read() == NEWER
    shop.site.starts.clear()

    with pytest.MonkeyPatch.context() as patch, pytest.raises(AgentError, match="the target is gone"):
        patch.setattr(restore, "replace", Mock(side_effect=AgentError("the target is gone")))
        shop.run(f"--copy {shop.point}")
    assert not shop.read() and "is cancelled" in shop.run("--cancel")
    eventually(shop.starts, "the database starts")
    eventually(lambda: shop.found("pods", "db-0")["status"]["phase"] == "Running", "the database runs")
    shop.assert_back(NEWER)


@pytest.mark.long
@pytest.mark.parametrize("options", ["", "--keep-data"])
def test_a_repetition_finishes_a_restore_that_was_interrupted_again_and_again(shop: Shop, options: str) -> None:
    shop.api.call("DELETE", shop.path)
    for module, name in ((restore, "bind"), (restore, "replace"), (work.saved_releases, "adopt"), (downtime, "end")):
        original = getattr(module, name)

        def interrupted(*arguments: object, original=original) -> None:
            original(*arguments)
            raise KeyboardInterrupt

        with pytest.MonkeyPatch.context() as patch, pytest.raises(KeyboardInterrupt):
            patch.setattr(module, name, interrupted)
            shop.run(options if name == "bind" else "")
        assert shop.name in namespace_restores.read(shop.api)
        with session.writing(shop.site.system) as opened:
            due = schedule.due(opened)
        assert shop.name not in [job.namespace for job in due]
    eventually(lambda: any(start.data for start in shop.starts()), "the database runs")
    assert shop.read() == (NEWER if options else SAVED)
    shop.write("written after the restore")
    shop.site.starts.clear()
    assert "finishes the restore" in shop.run()
    shop.assert_back("written after the restore")
    assert shop.site.set_aside(shop.name) == ([] if options else [("replaced", NEWER)])


@pytest.mark.long
def test_an_earlier_version_returns_without_the_newer_code_and_can_be_undone(shop: Shop) -> None:
    deploy(shop, "image: second")
    eventually(lambda: len(shop.starts()) == 3, "the upgrade has started its pods")
    shop.create("configmaps", "mine")
    shop.api.call("PATCH", f"{shop.path}/secrets/db", {"stringData": {"password": "rotated"}}, kind=MERGE)
    shop.site.starts.clear()
    with pytest.raises(AgentError, match="--yes is not enough"):
        shop.run("--yes", answer="y")
    output = shop.run(answer="restore")
    assert f"BROUGHT BACK: Secret {shop.name}/db" in output and f"and kept: ConfigMap {shop.name}/mine" in output
    assert "differs from the cluster file" in output and statuses(shop.site.stand, shop.name) == ["deployed"]
    assert {start.image for start in shop.starts() if start.data} == {"first"}
    pods = shop.api.items(f"{shop.path}/pods", fieldSelector="status.phase=Running")
    assert sorted(pod["spec"]["containers"][0]["image"] for pod in pods) == ["first", "web-first"]
    assert (shop.read(), shop.site.password(shop.name)) == (SAVED, shop.password)

    [options] = re.findall(rf"To get them back: kubectl nodebake restore namespace {shop.name} (.*)", output)
    shop.run(options, answer="restore")
    shop.password = "rotated"
    shop.site.starts.clear()
    shop.assert_back(SAVED)
    assert statuses(shop.site.stand, shop.name) == ["superseded", "deployed"]


def plain_application(shop: Shop, image: str = "plain") -> list[dict]:
    pod = {
        "containers": [{"name": "main", "image": image, "envFrom": [{"secretRef": {"name": "db"}}]}],
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": CLAIM}}],
    }
    labels = {"app": "db"}
    spec = {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}
    items = [
        resource("v1", "Secret", "db", stringData={"password": "from the cluster file"}),
        resource(
            "v1", "PersistentVolumeClaim", CLAIM, spec=CLAIM_SPEC | {"volumeName": shop.name, "storageClassName": ""}
        ),
        resource("apps/v1", "StatefulSet", "db", spec=spec),
    ]
    for item in items:
        item["metadata"]["namespace"] = shop.name
    shop.site.system.path(f"/srv/{shop.name}").mkdir(parents=True)
    volume = {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "nodeAffinity": ON_NODE}
    volume["local"] = {"path": f"/srv/{shop.name}"}
    return [resource("v1", "Namespace", shop.name), resource("v1", "PersistentVolume", shop.name, spec=volume), *items]


@pytest.mark.long
def test_manifests_and_a_retained_volume_return_but_a_tenant_gains_nothing(empty: Shop) -> None:
    shop = empty
    stand = shop.site.stand
    file = stand.folder / f"{shop.name}.json"
    file.write_text("\n".join(map(json.dumps, plain_application(shop))))
    shop.site.manifests += (ManifestFile(file),)
    update(shop.site)
    definition = widgets.definition(v1=widgets.fields())
    try_call(shop.api, "POST", DEFINITIONS, definition)
    version = f"{definition['spec']['group']}/{definition['spec']['versions'][0]['name']}"
    collection = f"/apis/{version}/namespaces/{shop.name}/{definition['spec']['names']['plural']}"
    eventually(lambda: try_call(shop.api, "GET", collection, tolerated=(404, 429)), "the kind is served")
    shop.api.call("POST", collection, resource(version, "Widget", "a"))
    templates = [TEMPLATES[3].replace("-reader", "-forged")]
    shop.helm("install", "own", str(package(stand.folder / "own.tgz", *templates)))  # its record is not trusted
    binding = role_binding("guest", "view", "mallory") | {"kind": "RoleBinding"}
    bindings = f"/apis/{RBAC}/v1/namespaces/{shop.name}/rolebindings"
    shop.api.call("POST", bindings, binding)
    shop.open()
    for path in (f"{ROLES}/{shop.name}-forged", f"{DEFINITIONS}/{definition['metadata']['name']}", shop.path):
        shop.api.call("DELETE", path)

    forged = f"--without clusterrole/{shop.name}-forged"
    with pytest.raises(AgentError, match=f"no release that Nodebake manages lists it.*{forged}"):
        shop.run("--yes")
    with pytest.raises(AgentError, match="--yes is not enough"):
        shop.run(f"--yes {forged}")
    assert "To leave it out, add: --without rolebinding/guest" in shop.capsys.readouterr().out
    shop.api.call("PATCH", f"{VOLUMES}/{shop.name}", {"spec": {"claimRef": {"namespace": "other"}}}, kind=MERGE)
    with pytest.raises(AgentError, match="belongs to another claim"):
        shop.run(f"--dry-run {forged}")
    shop.api.call("PATCH", f"{VOLUMES}/{shop.name}", {"spec": {"claimRef": {"namespace": shop.name}}}, kind=MERGE)
    shop.run(f"--yes --keep-data --without rolebinding/guest {forged}")
    shop.assert_back(NEWER)
    assert stand.found(f"{collection}/a")
    assert not stand.found(f"{bindings}/guest") and not stand.found(f"{ROLES}/{shop.name}-forged")
    secret = shop.found("secrets", "db")["metadata"]
    assert [(entry["manager"], entry["operation"]) for entry in secret["managedFields"]] == [("nodebake", "Apply")]
    assert object_record.get(shop.api).entries[f"Secret {shop.name}/db"].uid == secret["uid"]


@pytest.mark.long
def test_a_refused_object_and_an_unready_workload_are_failures(empty: Shop) -> None:
    shop = empty
    shop.api.call("POST", "/api/v1/namespaces", {"metadata": {"name": shop.name}})
    shop.create("configmaps", "refused")
    shop.create("configmaps", "frozen", data={"a": "old"}, immutable=True)
    shop.back_up()
    for name in ("refused", "frozen"):
        shop.api.call("DELETE", f"{shop.path}/configmaps/{name}")
    shop.create("configmaps", "frozen", data={"a": "new"}, immutable=True)
    shop.monkeypatch.setattr(work, "_RETRY_S", 5)
    with shop.site.stand.webhook("", "configmaps", lambda name: 403 if name == "refused" else 0) as asked:
        with closing(shop.site.connect("nodebake:test")) as api:
            probe = {"metadata": {"name": "probe"}}
            eventually(lambda: api.call("POST", f"{shop.path}/configmaps?dryRun=All", probe) and asked, "it is asked")
        with pytest.raises(AgentError, match=r"(?s)--without configmap/refused.*the test says no"):
            shop.run()
        assert shop.name in namespace_restores.read(shop.api)
        assert "is restored" in shop.run("--without configmap/refused")
    assert shop.found("configmaps", "frozen")["data"] == {"a": "old"}

    workload = plain_application(shop, BROKEN)[-1]
    del workload["spec"]["template"]["spec"]["volumes"]
    shop.api.call("POST", f"/apis/apps/v1/namespaces/{shop.name}/statefulsets", workload)
    shop.back_up()
    shop.monkeypatch.setattr(work, "_READY_S", 1)
    with pytest.raises(AgentError, match=rf"(?s)not all workloads are ready.*StatefulSet.apps {shop.name}/db"):
        shop.run()
    assert not namespace_restores.read(shop.api)


def test_mistakes_get_a_remedy(empty: Shop) -> None:
    shop = empty
    shop.api.call("POST", "/api/v1/namespaces", {"metadata": {"name": shop.name}})
    with pytest.raises(AgentError, match="has no restore point of the namespace"):
        shop.run()
    shop.back_up()
    with pytest.raises(AgentError, match=r"has no restore point 999.*backup list"):
        shop.run("--copy 999")
    with pytest.raises(UsageError, match="has no secret/typo"):
        shop.run("--without secret/typo")
    for name in ("kube-system", "a/b", "../x"):
        with pytest.raises(UsageError):
            replace(shop, name=name).run()
    shop.monkeypatch.setattr(main.paths, "BACKUP_TARGET", f"{paths.BACKUP_TARGET}.missing")
    with pytest.raises(AgentError, match="were not saved, because this cluster has no backup target"):
        shop.run()


@dataclass
class Database:
    """Three instances under an operator. They have failed over from db-1 to db-2 since the backup."""

    shop: Shop

    def open(self) -> None:
        shop = self.shop
        shop.api.call("POST", "/api/v1/namespaces", {"metadata": {"name": shop.name}})
        cluster = self.create("Cluster", {"targetPrimary": "db-1", "bootstrapped": True, "observedGeneration": 1})
        self.create("Backup", {"phase": "completed"})
        self.create("Restore", {})
        for name in INSTANCES:
            database_operator.add_claim(shop.api, cluster, name)
        eventually(lambda: self.read() == [BLANK] * 3, "the instances run")
        for name in INSTANCES:
            write_instance(self.file(name), SAVED, 1, is_primary=name == "db-1")
        shop.back_up()
        shop.api.call("PATCH", f"{path_of(shop.name)}/db/status", {"status": {"targetPrimary": "db-2"}}, kind=MERGE)
        write_instance(self.file("db-2"), NEWER, 2, is_primary=True)
        write_instance(self.file("db-3"), NEWER, 2, is_primary=False)

    def create(self, kind: str, status: dict) -> dict:
        collection = path_of(self.shop.name, f"{kind.lower()}s")
        self.shop.api.call("POST", collection, resource(database_operator.VERSION, kind, "db", spec={}))
        return self.shop.api.call("PATCH", f"{collection}/db/status", {"status": status}, kind=MERGE)

    @property
    def cluster(self) -> dict:
        return self.shop.api.call("GET", f"{path_of(self.shop.name)}/db")

    def file(self, name: str) -> Path | None:
        return self.shop.site.database(self.shop.name, name)

    def read(self, names=INSTANCES) -> list[str]:
        return [file.read_text() if file and file.exists() else "" for file in map(self.file, names)]

    def assert_back(self, primary: str, data: str, names=INSTANCES) -> None:
        assert [self.shop.found("pods", name)["status"]["phase"] for name in names] == ["Running"] * len(names)
        status = self.cluster["status"]
        assert (status["targetPrimary"], status["bootstrapped"], status["observedGeneration"]) == (primary, True, 0)
        assert self.read(names) == [data] * len(names)


@pytest.fixture
def database(empty: Shop) -> Iterator[Database]:
    if not inventory_configmap.get(empty.api):  # a restore needs the image of the probe
        update(empty.site)
    with database_operator.running(empty.site, empty.name):
        database = Database(empty)
        database.open()
        yield database


def test_the_newest_data_survives_a_failover_since_the_backup(database: Database) -> None:
    shop = database.shop
    shop.api.call("DELETE", shop.path)
    output = shop.run("--keep-data --yes", answer="")
    database.assert_back("db-2", NEWER)
    assert shop.site.set_aside(shop.name) == [("replaced", NEWER), ("replaced", NEWER), ("replaced", SAVED)]
    for kind in ("Backup", "Restore"):
        assert f"would carry out the request again: {kind}.postgresql.cnpg.io {shop.name}/db" in output
        assert not list(shop.api.items(path_of(shop.name, f"{kind.lower()}s")))


def test_a_lost_instance_gets_no_copy_beside_newer_data(database: Database) -> None:
    shop = database.shop
    shutil.rmtree(database.file("db-1").parent)
    shop.api.call("DELETE", shop.path)
    with pytest.raises(AgentError, match=f"no node has the newest data of {shop.name}/db-1") as refusal:
        shop.run("--keep-data")
    assert not shop.site.stand.found(shop.path)
    [option] = re.findall("add: (--without .*)", str(refusal.value))
    assert "It is left to its operator" in shop.run(f"--keep-data {option}")
    database.assert_back("db-2", NEWER, INSTANCES[1:])
    assert not shop.found("persistentvolumeclaims", "db-1")


@pytest.mark.long
@pytest.mark.parametrize("is_saved", [False, True])
def test_a_replica_that_was_replaced_can_be_the_primary(database: Database, is_saved: bool) -> None:
    shop = database.shop
    for plural in ("persistentvolumeclaims", "pods"):
        shop.api.call("DELETE", f"{shop.path}/{plural}/db-1")
    eventually(lambda: shop.site.set_aside(shop.name), "the claim is deleted")
    database_operator.add_claim(shop.api, database.cluster, "db-1")
    eventually(lambda: database.read(["db-1"]) == [BLANK], "the replica runs")
    if is_saved:
        shop.back_up()
    write_instance(database.file("db-1"), "the newest orders", 3, is_primary=True)
    assert shop.run("--keep-data --dry-run").count("keeps its newest data") == 3
    shop.api.call("DELETE", shop.path)
    shop.run("--keep-data --yes", answer="")
    database.assert_back("db-1", "the newest orders")


@pytest.mark.long
def test_copies_return_with_their_status_but_not_beside_a_newer_replica(database: Database) -> None:
    shop = database.shop
    database_operator.add_claim(shop.api, database.cluster, "db-4")
    with pytest.raises(AgentError, match=f"has the claim {shop.name}/db-4, which is newer than the restore point"):
        shop.run()
    shop.api.call("DELETE", f"{shop.path}/persistentvolumeclaims/db-4")
    try_call(shop.api, "DELETE", f"{shop.path}/pods/db-4", tolerated=(404,))
    eventually(lambda: not shop.found("persistentvolumeclaims", "db-4"), "the claim is deleted")
    shop.run()
    database.assert_back("db-1", SAVED)


@pytest.mark.long
def test_a_failed_clone_keeps_the_pods_waiting_and_an_absent_operator_is_a_failure(database: Database) -> None:
    shop = database.shop
    shop.api.call("DELETE", shop.path)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(restore, "clone", Mock(side_effect=AgentError("no room")))
        with pytest.raises(AgentError, match=f"(?s)no room.*--without {shop.name}/db-1"):
            shop.run("--keep-data")
    assert not database.file("db-1")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(database_operator, "_reconcile", Mock())
        patch.setattr(work, "_READY_S", 1)
        with pytest.raises(AgentError, match=f"Cluster.postgresql.cnpg.io {shop.name}/db: its operator has created no"):
            shop.run(f"--without {shop.name}/db-1")
    eventually(lambda: database.read() == [NEWER] * 3, "the operator has started the pods")


def test_a_service_gets_back_what_is_free(empty: Shop) -> None:
    shop = empty
    shop.api.call("POST", "/api/v1/namespaces", {"metadata": {"name": shop.name}})
    for name in ("free", "taken"):
        shop.create(
            "services", name, spec={"type": "NodePort", "ports": [{"name": "a", "port": 1}, {"name": "b", "port": 2}]}
        )
    free, taken = (shop.found("services", name)["spec"] for name in ("free", "taken"))
    shop.back_up()
    shop.api.call("DELETE", f"{shop.path}/services")
    rival = {"type": "NodePort", "clusterIP": taken["clusterIP"], "ports": taken["ports"][:1]}
    shop.api.call("POST", "/api/v1/namespaces/default/services", {"metadata": {"name": "rival"}, "spec": rival})
    output = shop.run()
    assert shop.found("services", "free")["spec"] == free
    assert shop.found("services", "taken")["spec"]["ports"][1] == taken["ports"][1]
    losses = re.findall(r"/(\w+) does not get its (.*) back, because Service default/rival has it", output)
    assert losses == [
        ("taken", f"address {taken['clusterIP']}"),
        ("taken", f"node port {taken['ports'][0]['nodePort']}"),
    ]
    assert "changed back" not in shop.run("--dry-run")


@pytest.mark.long
def test_an_operator_gets_its_webhook_before_it_is_ready_and_the_policy_afterwards(empty: Shop) -> None:
    shop = empty
    hook = {"name": "a.example.com", "admissionReviewVersions": ["v1"], "sideEffects": "None"}
    hook["clientConfig"] = {"service": {"namespace": shop.name, "name": "absent"}}
    hook["rules"] = [{"apiGroups": ["example.com"], "apiVersions": ["*"], "operations": ["*"], "resources": ["*"]}]
    configuration = resource(
        "admissionregistration.k8s.io/v1", "ValidatingWebhookConfiguration", shop.name, webhooks=[hook]
    )
    path = f"/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations/{shop.name}"
    archive = package(shop.site.stand.folder / "operator.tgz", json.dumps(configuration), TEMPLATES[-2])
    shop.site.charts[shop.name] = chart(shop.site.stand, shop.name, archive)
    update(shop.site)
    shop.back_up()
    shop.helm("uninstall", "app")
    with pytest.MonkeyPatch.context() as patch:  # this attempt ends with a backup, which the next one uses
        patch.setattr(work.pods, "unready", lambda *_: ["the operator"])
        patch.setattr(work, "_READY_S", 0)
        with pytest.raises(AgentError, match="not all workloads are ready"):
            shop.run()
    shop.run("--cancel")
    policies = []

    def start_operator(*_: object) -> list[str]:
        [live] = shop.api.call("GET", path)["webhooks"]
        policies.append(live["failurePolicy"])
        live["clientConfig"]["caBundle"] = "cmVuZXdlZA=="
        shop.api.call("PATCH", path, {"webhooks": [live]}, kind=MERGE)
        return []

    shop.monkeypatch.setattr(work.pods, "unready", start_operator)
    shop.run()
    [live] = shop.api.call("GET", path)["webhooks"]
    assert (policies, live["failurePolicy"], live["clientConfig"]["caBundle"]) == (["Ignore"], "Fail", "cmVuZXdlZA==")
    assert "nodebake.local/relaxed-webhooks" not in shop.api.call("GET", path)["metadata"]["annotations"]
