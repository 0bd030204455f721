"""`nodebake restore` and a node's check of its volumes, with restic, the API server and the controller-manager.

There is no kubelet, scheduler or provisioner. A thread stands for them, and the programs of a node run on this host.
"""

import io
import os
import re
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.backup import choice, claim_pods, copy_to_node, downtime, restore, save
from nodebake.agent.backup.hold_owner import Hold, Owner
from nodebake.agent.backup_store import bound_claims, catalog, proofs, repository, session
from nodebake.agent.backup_store.index import Contents, Entry, RestorePoint
from nodebake.agent.backup_store.repository import Copy
from nodebake.agent.backup_store.target_status import TargetStatus
from nodebake.agent.cli import parser, restore_claim
from nodebake.agent.cli import restore as command
from nodebake.agent.etcd import backup_target
from nodebake.agent.etcd.backup_target import Target
from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.kube import masters
from nodebake.agent.kube.client import MERGE, Api, ApiError
from nodebake.agent.kube.client_certificates import Identity, issue
from nodebake.agent.restore import after_restore, interim, site_claims
from nodebake.agent.restore.progress import Progress
from nodebake.agent.restore.site_claims import Fate
from nodebake.agent.status.cluster import recreated_claims
from nodebake.agent.volume_service import set_aside_expiry, volume_watch
from nodebake.agent.volume_service.set_aside_publisher import Publisher
from nodebake.agent.volumes import set_aside, set_aside_list, tar_stream, verified_copies
from nodebake.agent.volumes.directory import Directory
from nodebake.builder.addons.storage import objects
from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from nodebake.protocol.types import Json
from tests.support.applications import operators
from tests.support.backup import backup_plane, volume_nodes, volume_site
from tests.support.kubernetes.plane import Stand, eventually

pytestmark = [pytest.mark.built, pytest.mark.gate, pytest.mark.needs("root")]

NODE = "worker-1"
SHOP = "/api/v1/namespaces/shop"
RESTRICTED = {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}


def pod_with(claim: str) -> Json:
    return {
        "nodeName": NODE,
        "securityContext": {"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}},
        "containers": [{"name": "main", "image": "none", "securityContext": RESTRICTED}],
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": claim}}],
    }


@dataclass
class Site:
    """One directory stands for both the control plane and the worker."""

    stand: Stand
    system: System
    programs: dict[str, str]
    target: Target

    def directory(self, claim: str) -> Path:
        return self.system.path(f"/srv/claims/{claim}")

    def provision(self, api: Api, claim: str, node_name: str = NODE) -> None:
        self.directory(claim).mkdir(parents=True, exist_ok=True)
        rule = {"key": "kubernetes.io/hostname", "operator": "In", "values": [node_name]}
        spec = {
            "accessModes": ["ReadWriteOnce"],
            "capacity": {"storage": "1Gi"},
            "storageClassName": "local-path",
            "claimRef": {"namespace": "shop", "name": claim},
            "local": {"path": f"/srv/claims/{claim}"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [rule]}]}},
        }
        api.call("POST", "/api/v1/persistentvolumes", {"metadata": {"name": claim}, "spec": spec})

    def claim(self, name: str, node_name: str = NODE, *, is_of_0_4: bool = False) -> Copy:
        """Create a bound claim, copy it, and change its file."""
        self.provision(self.stand.admin, name, node_name)
        spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}, "volumeName": name}
        manifest = {"metadata": {"name": name}, "spec": spec}
        uid = self.stand.admin.call("POST", f"{SHOP}/persistentvolumeclaims", manifest)["metadata"]["uid"]
        eventually(lambda: restore.is_bound(self.stand.found(restore.claim_path(f"shop/{name}")) or {}), "it is bound")
        (self.directory(name) / "file").write_text("saved")
        if is_of_0_4:
            self.save_as_0_4(name, uid, self.directory(name))
        else:
            self.save(name)
        (self.directory(name) / "file").write_text("changed")
        return self.last_good(name)

    def save(self, name: str) -> None:
        for outcome in save.save(self.system, [f"shop/{name}"]):
            assert not outcome.problem, outcome.describe()

    def save_as_0_4(self, name: str, uid: str, directory: Path) -> None:
        archive = subprocess.check_output(tar_stream.pack_command(directory))
        tags = {"claim": f"shop/{name}", "kind": "idle-files", "node": NODE, "uid": uid}
        repository.keys(self.system)[-1].of_cluster(self.target).save(
            [archive], repository.file_name(f"shop/{name}"), tags
        )

    def save_directory(self, name: str, uid: str, directory: Path) -> None:
        """Copy the directory of a claim that the API server does not have."""
        with session.writing(self.system) as opened:
            destination = repository.keys(self.system)[-1].of_claim(self.target, uid)
            destination.run("init")
            taken = volume_site.Volume(directory.name, NODE, destination).take(api=opened.api)
            entry = Entry(f"shop/{name}", uid, NODE, destination.name, time.time(), taken)
            point = RestorePoint(opened.contents.next_run(), "shop", time.time(), entries=[entry])
            opened.contents.change(lambda index: index.with_point(point))

    def copies(self) -> catalog.Catalog:
        return catalog.read(Contents(self.target))

    def last_good(self, claim: str) -> Copy:
        return next(copy for copy in self.copies().last_good_copies() if copy.name == f"shop/{claim}")

    def packs(self, copy: Copy) -> list[Path]:
        return list(self.system.path(f"/site/{copy.repository.name}/data").glob("*/*"))

    def deploy(self, claim: str) -> Json:
        """Create a Deployment with two pods that use the claim, and return a pod."""
        labels = {"app": claim}
        template = {"metadata": {"labels": labels}, "spec": pod_with(claim)}
        spec = {"replicas": 2, "selector": {"matchLabels": labels}, "template": template}
        deployment = {"metadata": {"name": claim}, "spec": spec}
        self.stand.admin.call("POST", "/apis/apps/v1/namespaces/shop/deployments", deployment)
        eventually(lambda: len(self.pods(claim)) == 2, "the pods exist")
        return self.pods(claim)[0]

    def pods(self, claim: str) -> list[Json]:
        return list(self.stand.admin.items(f"{SHOP}/pods", labelSelector=f"app={claim}"))

    def in_pod(self, claim: str, pod: Json) -> Path:
        return self.system.path(f"/pods/{pod['metadata']['uid']}/volumes/kubernetes.io~local-volume/{claim}")

    def mount(self, claim: str, pod: Json) -> Path:
        target = self.in_pod(claim, pod)
        subprocess.run(["mount", "--mkdir", "--bind", self.directory(claim), target], check=True)
        return target

    def join(self) -> None:
        """Give the node the permissions of its kubelet."""
        now = datetime.now(UTC)
        day = timedelta(days=1)
        pem = issue(self.stand.authority, f"system:node:{NODE}", "system:nodes", now - day, now + day)
        write_atomic(self.system.path(paths.KUBELET_CERTIFICATE), pem)
        write_atomic(self.system.path(paths.KUBERNETES_CA), self.stand.authority.certificate.read_bytes())
        write_atomic(self.system.path(paths.KUBE_PROXY_KUBECONFIG), f'    server: "{self.stand.server}"\n')

    def deleted_claim(self, name: str, last_text: str = "saved", *, has_fingerprint: bool = False) -> Copy:
        """Copy an earlier claim with this name, change its file unless `last_text` is "saved", and delete it."""
        uid = str(uuid.uuid4())
        directory = self.directory(f"pvc-{uid}_shop_{name}")
        write_atomic(directory / "file", "saved")
        if has_fingerprint:
            self.save_directory(name, uid, directory)
        else:
            self.save_as_0_4(name, uid, directory)
        if last_text != "saved":
            (directory / "file").write_text(last_text)
        set_aside.remember(self.system, f"/srv/claims/{directory.name}")
        subprocess.run(["sh", "-c", objects._TEARDOWN], env={**os.environ, "VOL_DIR": str(directory)}, check=True)
        self.join()
        Publisher(self.system, NODE).reconcile()
        return self.last_good(name)

    def text(self, claim: str) -> str:
        return (self.directory(claim) / "file").read_text()

    def connect(self, thread: str, user: str = "tester") -> Api:
        identity = Identity(self.stand.authority, self.stand.folder / f"{thread}.pem", user, "system:masters")
        return Api(self.stand.server, self.stand.authority.certificate, identity)

    def start(self, kind: str, claim: str, **spec: object) -> str:
        """Create a workload whose pod starts only if it can mount the claim. Return the workload's URL path."""
        labels = {"app": claim, "user": kind.lower()}
        pod = {**pod_with(claim), "restartPolicy": "Never" if kind == "Job" else "Always"}
        manifest = {"metadata": {"name": f"{claim}-{kind.lower()}", "labels": labels}, "spec": pod}
        collection = f"{SHOP}/pods"
        if kind != "Pod":
            manifest["spec"] = {"template": {"metadata": {"labels": labels}, "spec": pod}, **spec}
            collection = f"/apis/{'batch' if kind == 'Job' else 'apps'}/v1/namespaces/shop/{kind.lower()}s"
        if kind not in ("Pod", "Job"):
            manifest["spec"]["selector"] = {"matchLabels": labels}
        return f"{collection}/{self.stand.admin.call('POST', collection, manifest)['metadata']['name']}"

    def act_as_kubelet(self, api: Api, pod: Json) -> None:
        path = f"{SHOP}/pods/{pod['metadata']['name']}"
        labels = pod["metadata"]["labels"]
        claim = labels["app"]
        if "deletionTimestamp" in pod["metadata"]:
            subprocess.run(["umount", "--quiet", self.in_pod(claim, pod)], check=False)
            api.call("DELETE", path, {"gracePeriodSeconds": 0, "preconditions": {"uid": pod["metadata"]["uid"]}})
        elif "user" in labels and pod["status"]["phase"] == "Pending" and self.directory(claim).exists():
            self.mount(claim, pod)
            status = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
            api.call("PATCH", f"{path}/status", {"status": status}, kind=MERGE)

    def wait_for_pods(self, claim: str, *texts: str) -> None:
        """Wait until the claim's pods read these texts from their volumes. A pod that waits for it reads ""."""

        def read(pod: Json) -> str:
            with suppress(FileNotFoundError):
                return (self.in_pod(claim, pod) / "file").read_text() if pod["status"]["phase"] == "Running" else ""
            return ""

        eventually(lambda: tuple(map(read, self.pods(claim))) == texts, f"the pods read {texts}")

    def run_pods(self, stop: threading.Event) -> None:
        with closing(self.connect("pods")) as api:
            while not stop.wait(0.2):
                for pod in api.items("/api/v1/pods", labelSelector="app"):
                    with suppress(ApiError):
                        self.act_as_kubelet(api, pod)
                for pod in api.items("/api/v1/pods", fieldSelector="status.phase=Pending", labelSelector="!user"):
                    path = "/api/v1/namespaces/{namespace}/pods/{name}/status".format(**pod["metadata"])
                    with suppress(ApiError):
                        api.call("PATCH", path, {"status": {"phase": "Running"}}, kind=MERGE)
                    if pod["metadata"]["name"].startswith("nodebake-restore-"):
                        self.provision(api, pod["spec"]["volumes"][0]["persistentVolumeClaim"]["claimName"])


@pytest.fixture(scope="module")
def running(binaries: Path, module_path: Path) -> Iterator[Site]:
    with (
        backup_plane.started(module_path, binaries) as (stand, system, programs),
        backup_target.attached(system) as target,
    ):
        repository.keys(system)[-1].of_cluster(target).run("init")
        with stand.daemon(stand.artifact(1)):
            stand.applied(1)
        stand.register(NODE, ready=True)
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        stand.admin.call("POST", "/api/v1/namespaces", {"metadata": {"name": "shop", "labels": labels}})
        site = Site(stand, system, programs, target)
        stop = threading.Event()
        thread = threading.Thread(target=site.run_pods, args=[stop])
        controllers = "--controllers=*,-nodelifecycle,-daemonset"
        with stand.machine.running("kube-controller-manager.service", controllers, "--leader-elect=false"):
            thread.start()
            yield site
            stop.set()
            thread.join()


@pytest.fixture
def site(running: Site, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    volume_nodes.install(monkeypatch, running.system.root, running.programs, pods=True)
    monkeypatch.setattr(masters, "connect", lambda _, user: closing(running.connect(uuid.uuid4().hex, user)))
    monkeypatch.setattr(restore_claim, "System", lambda: running.system)
    monkeypatch.setattr(command, "local_content_service", lambda: None)
    monkeypatch.setattr(command, "exit_on_signals", lambda: None)
    for name in ("backups", "identity", "uploads"):  # the backup of etcd
        monkeypatch.setattr(after_restore, name, Mock())
    yield running
    assert not list(running.stand.admin.items("/apis/batch/v1/jobs"))


def run(*words: str) -> None:
    parameters = vars(parser.build().parse_args(["restore", *words]))
    del parameters["command"], parameters["debug"]
    command.restore(**parameters)


def test_a_restore_stops_and_starts_the_workloads_after_a_confirmation(
    site: Site, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    api = site.stand.admin
    copy = site.claim("db")
    workloads = [site.start("StatefulSet", "db"), site.start("Deployment", "db")]
    job = site.start("Job", "db", backoffLimit=0)
    lone = site.start("Pod", "db")
    site.wait_for_pods("db", *["changed"] * 4)
    with pytest.raises(AgentError, match="kubectl -n shop delete pod db-pod"):
        run("shop/db", "--yes")
    api.call("DELETE", lone)
    monkeypatch.setattr(sys, "stdin", io.StringIO("n\n"))
    with pytest.raises(AgentError, match="not confirmed"):
        run("shop/db")
    site.wait_for_pods("db", *["changed"] * 3)
    plan = capsys.readouterr().out
    assert f"the copy {copy.describe()}" in plan
    assert "stops and starts again: Deployment shop/db-deployment" in plan

    run("shop/db", "--yes")
    site.wait_for_pods("db", *["saved"] * 3)
    assert not api.call("GET", job)["status"].get("failed")
    assert [api.call("GET", path)["metadata"]["generation"] for path in workloads] == [1, 1], "nothing was scaled"
    assert not downtime.unfinished(api) and not list(api.items(f"{SHOP}/resourcequotas"))
    assert after_restore.uploads.upload.called
    api.call("DELETE", job, query={"propagationPolicy": "Background"})


def test_an_interrupted_restore_can_be_given_up_or_finished(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt(module: object, function: str) -> None:
        with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
            patch.setattr(module, function, Mock(side_effect=KeyboardInterrupt))
            run("shop/cut", "--yes")
        site.wait_for_pods("cut", "")

    copy = site.claim("cut", is_of_0_4=True)
    monkeypatch.setattr(restore_claim, "after_restore", Mock())
    site.start("Deployment", "cut")
    site.wait_for_pods("cut", "changed")
    interrupt(restore, "replace")
    run("shop/cut", "--cancel", "--yes")
    site.wait_for_pods("cut", "changed")

    interrupt(downtime, "end")
    [waiting] = site.pods("cut")
    [(name, (_, remedy))] = downtime.unfinished(site.stand.admin).items()
    assert (name, remedy) == ("shop/cut", f"kubectl nodebake restore shop/cut --copy {copy.id}")
    run(*remedy.split()[3:], "--yes")
    site.wait_for_pods("cut", "saved")
    assert site.pods("cut")[0]["metadata"]["uid"] != waiting["metadata"]["uid"], "it would sit in the kubelet's backoff"
    assert len(list(Directory(site.system, "/srv/claims/cut").work.glob("replaced-*"))) == 1


def test_no_pod_is_created_while_the_kubelet_forgets_its_backoff(site: Site) -> None:
    api = site.stand.admin
    pod = {"metadata": {"name": "early"}, "spec": pod_with("none")}

    def is_refused() -> bool:
        try:
            api.call("POST", f"{SHOP}/pods", pod, query={"dryRun": "All"})
        except ApiError as error:
            return "exceeded quota" in error.message
        return False

    with claim_pods._without_new_pods(api, "shop"):
        eventually(is_refused, "a pod is refused")
    eventually(lambda: not is_refused(), "pods are accepted again")


def test_a_claim_that_belongs_to_its_pod_is_refused(site: Site) -> None:
    site.claim("scratch", is_of_0_4=True)
    site.start("Deployment", "scratch")
    site.wait_for_pods("scratch", "changed")
    metadata = site.pods("scratch")[0]["metadata"]
    owner = {"apiVersion": "v1", "kind": "Pod", "name": metadata["name"], "uid": metadata["uid"]}
    patch = {"metadata": {"ownerReferences": [owner]}}
    site.stand.admin.call("PATCH", restore.claim_path("shop/scratch"), patch, kind=MERGE)
    with pytest.raises(AgentError, match="would be deleted with the pod"):
        downtime.begin(site.stand.admin, ["shop/scratch"], Hold(Owner.CLAIM, "command"))
    assert site.text("scratch") == "changed"


def test_the_restored_data_becomes_the_newest_copy(site: Site, capsys: pytest.CaptureFixture[str]) -> None:
    def newest_text() -> bytes:
        archive = b"".join(copy_to_node.chunks_of(site.last_good("older")))
        return subprocess.check_output(["tar", "-xO", "file"], input=archive)

    older = site.claim("older")
    site.save("older")
    assert newest_text() == b"changed"
    run(older.name, "--yes", f"--copy={older.id}")
    assert newest_text() == b"saved"
    [undo_command] = re.findall("To get it back: kubectl nodebake restore (.*)", capsys.readouterr().out)
    run(*undo_command.split(), "--yes")
    assert newest_text() == b"changed"


def test_a_copy_goes_to_a_new_claim_in_a_restricted_namespace_or_to_a_file(site: Site, tmp_path: Path) -> None:
    site.claim("original")
    run("shop/original", "--as=trial", "--yes")
    assert (site.text("original"), site.text("trial")) == ("changed", "saved")
    run("shop/original", f"--output={tmp_path}/copy.tar")
    assert subprocess.check_output(["tar", "-xOf", tmp_path / "copy.tar", "file"]) == b"saved"
    assert (tmp_path / "copy.tar").stat().st_mode & 0o077 == 0


def recreation(site: Site, name: str) -> str:
    """Return what status says about a claim that was created again."""
    claims = [claim for claim in bound_claims.read(site.stand.admin, True) if claim.name == f"shop/{name}"]
    return "".join(problem.text for problem in recreated_claims.problems(site.stand.admin, claims))


def test_status_names_the_data_of_an_earlier_claim_until_the_operator_keeps_the_new_data(site: Site) -> None:
    site.deleted_claim("again", "orders")
    blank = site.claim("again")
    problem = recreation(site, "again")
    assert f"{NODE} has the data of the earlier claim" in problem
    before = site.text("again")
    run(*problem.rpartition("kubectl nodebake restore ")[2].split(), "--yes")
    assert recreation(site, "again") == "" and site.text("again") == before
    newest = site.last_good("again")
    assert newest.uid == blank.uid and choice.objection(site.copies(), newest, TargetStatus()) is None


def test_status_names_the_copy_of_an_earlier_claim_until_it_is_restored(site: Site) -> None:
    site.directory("lost").mkdir(parents=True)
    (site.directory("lost") / "file").write_text("orders")
    site.save_directory("successor", str(uuid.uuid4()), site.directory("lost"))
    earlier = site.last_good("successor")
    site.claim("successor")
    assert "the backup target has the data of the earlier claim" in recreation(site, "successor")
    run("shop/successor", "--yes", f"--copy={earlier.id}")
    assert recreation(site, "successor") == ""


def test_the_operator_chooses_once_between_the_claims_of_one_name(site: Site) -> None:
    site.directory("first").mkdir(parents=True)
    (site.directory("first") / "file").write_text("orders")
    site.save_as_0_4("recreated", "deleted", site.directory("first"))
    earlier = site.last_good("recreated")
    blank = site.claim("recreated")
    with pytest.raises(AgentError, match="only you can choose") as refusal:
        run("shop/recreated", "--yes")
    assert re.findall(r"--copy (\S+)", refusal.value.remedy) == [blank.id, earlier.id]
    run("shop/recreated", "--yes", f"--copy={earlier.id}")
    newest = site.last_good("recreated")
    assert (newest.uid, newest.continues) == (blank.uid, "deleted")
    assert choice.objection(site.copies(), newest, TargetStatus()) is None


@pytest.mark.parametrize("is_of_0_4", [False, True])
def test_a_damaged_repository_changes_nothing(site: Site, is_of_0_4: bool) -> None:
    name = f"damaged-{is_of_0_4:d}"
    copy = site.claim(name, is_of_0_4=is_of_0_4)
    packs = {pack: pack.read_bytes() for pack in site.packs(copy)}
    for pack, content in packs.items():
        pack.write_bytes(bytes(len(content)))
    try:
        with pytest.raises(AgentError, match="restic dump failed" if is_of_0_4 else "restic cannot restore"):
            run(copy.name, "--yes", f"--copy={copy.id}")
    finally:
        for pack, content in packs.items():
            pack.write_bytes(content)
    assert site.text(name) == "changed"
    assert not downtime.unfinished(site.stand.admin)


def settle(site: Site, copy: Copy) -> site_claims.Outcome:
    """Do what `restore site` does for a claim if the target has only this copy."""
    [claim] = [claim for claim in bound_claims.read(site.stand.admin, True) if claim.name == copy.name]
    found = catalog.Catalog(copies=[copy], target=site.copies().target)
    claims = site_claims.SiteClaims(
        site.stand.admin, found, (), True, site_claims.COMMAND, site.system, Progress("backup"), [claim]
    )
    return claims.settle(claim)


def test_the_node_reports_a_lost_volume_until_it_is_restored(site: Site) -> None:
    """The node has only the permissions of its kubelet."""
    system = site.system
    site.join()
    changes: list[None] = []
    watcher = volume_watch.Watcher(system, NODE, lambda: changes.append(None))

    def problems() -> str:
        system.path(f"{paths.KUBELET_DATA}/pods/{time.monotonic_ns()}").mkdir(parents=True)
        watcher.reconcile()
        return "\n".join(volume_watch.problems(system))

    # A tenant sends its pod to this node, where the path of its volume belongs to a later claim.
    site.claim("elsewhere", "worker-2", is_of_0_4=True)
    Directory(system, "/srv/claims/elsewhere").release(int(time.time()) + 3600)
    site.deploy("elsewhere")
    copy = site.claim("lost")
    site.deploy("lost")
    assert settle(site, copy).describe() == "shop/lost: its data is in place"
    assert not problems()
    subprocess.run(["rm", "-r", site.directory("lost")], check=True)
    eventually(lambda: "the data of the claim shop/lost is gone" in problems(), "the node reports the claim", 20)

    assert f"kubectl nodebake restore machine {NODE}" in problems()
    assert "of another claim" in settle(site, replace(copy, uid="deleted")).text
    assert not site.directory("lost").exists()
    assert settle(site, copy).fate == Fate.RESTORED
    assert site.text("lost") == "saved"
    assert not problems()
    assert len(changes) == 2
    assert site.text("elsewhere") == "changed"


def test_a_lost_instance_of_an_operator_gets_a_new_claim_or_its_copy_but_no_empty_volume(site: Site) -> None:
    api = site.stand.admin
    site.join()
    operators.define(api)
    owner = operators.create(api, "shop", "pg", 1)
    for name in ("pg-1", "pg-1-wal"):
        site.claim(name)
        api.call("PATCH", restore.claim_path(f"shop/{name}"), {"metadata": {"ownerReferences": [owner]}}, kind=MERGE)
    spec = pod_with("pg-1")
    spec["volumes"].append({"name": "wal", "persistentVolumeClaim": {"claimName": "pg-1-wal"}})
    metadata = {"name": "pg-1", "labels": {"app": "pg-1"}, "ownerReferences": [owner]}
    api.call("POST", f"{SHOP}/pods", {"metadata": metadata, "spec": spec})
    watcher = volume_watch.Watcher(site.system, NODE, lambda: None)

    def problems() -> str:
        site.system.path(f"{paths.KUBELET_DATA}/pods/{time.monotonic_ns()}").mkdir(parents=True)
        watcher.reconcile()
        return "\n".join(volume_watch.problems(site.system))

    assert not problems()
    subprocess.run(["rm", "-r", site.directory("pg-1")], check=True)
    remedy = "let the operator copy it: kubectl -n shop delete pvc/pg-1 pvc/pg-1-wal pod/pg-1"
    line = f"the data of the claim shop/pg-1 is gone. Run: kubectl nodebake restore machine {NODE}"
    eventually(lambda: problems() == line, "the node reports the claim", 20)
    with pytest.raises(AgentError, match=f"(?s)would not fill an empty volume.*{remedy}"):
        run("shop/pg-1", "--empty", "--yes")
    assert not site.directory("pg-1").exists()
    run("shop/pg-1", "--yes", "--copy", site.last_good("pg-1").id)
    assert site.text("pg-1") == "saved" and not problems()


def test_a_site_restore_ends_the_pods_that_run_on_the_data_of_an_empty_cluster(site: Site) -> None:
    copy = site.claim("interim", is_of_0_4=True)
    Directory(site.system, "/srv/claims/interim").release(int(time.time()) + 3600)
    site.mount("interim", site.deploy("interim"))
    assert "The replaced data is on worker-1" in settle(site, copy).text
    assert site.text("interim") == "saved"
    assert not downtime.unfinished(site.stand.admin)


def test_a_site_restore_sets_the_provisioned_volumes_of_an_empty_cluster_aside(site: Site) -> None:
    path = f"/srv/claims/pvc-{uuid.uuid4()}_shop_blank"
    write_atomic(site.system.path(f"{path}/file"), "acknowledged")
    report = interim.set_aside(site.stand.admin, path, NODE)
    site.join()
    Publisher(site.system, NODE).reconcile()
    [command] = re.findall("To read it in a new claim: kubectl nodebake restore (.*) NAME", report)
    run(*command.split(), "rescued", "--yes")
    assert site.text("rescued") == "acknowledged"


@pytest.mark.parametrize("listed", [100, 0])
def test_the_operator_chooses_between_a_copy_and_the_data_of_a_deleted_claim(
    site: Site, monkeypatch: pytest.MonkeyPatch, listed: int
) -> None:
    """If the Node does not list all entries, its node is asked."""
    monkeypatch.setattr(set_aside_list, "_MAX_ENTRIES", listed)
    name = f"mistake-{listed}"
    copy = site.deleted_claim(name, "newer")
    with pytest.raises(AgentError, match="only you can choose") as refusal:
        run(f"shop/{name}", "--yes")
    deleted, at_target = re.findall(r"--copy (\S+)", refusal.value.remedy)
    assert at_target == copy.id
    with pytest.raises(AgentError, match="the claim has no deleted-"):
        run(f"default/{name}", f"--copy={deleted}", "--yes")
    if listed:  # a claim with another name gets the data through the control plane
        run(f"shop/{name}", f"--copy={deleted}", "--as=mistake-trial", "--yes")
        assert site.text("mistake-trial") == "newer"
    run(f"shop/{name}", f"--copy={deleted}", "--yes")
    assert site.text(name) == "newer"


def test_a_restore_does_not_pass_over_the_data_on_a_node_that_is_off(site: Site) -> None:
    copy = site.claim("waiting", is_of_0_4=True)
    site.stand.register("worker-off", ready=False)
    site.provision(site.stand.admin, "released", "worker-off")
    volume = site.stand.admin.call("GET", "/api/v1/persistentvolumes/released")["spec"]
    volume["local"]["path"] = f"/srv/claims/pvc-{uuid.uuid4()}_shop_waiting"
    volume |= {"persistentVolumeReclaimPolicy": "Delete", "claimRef": {**volume["claimRef"], "uid": "gone"}}
    metadata = {"name": "off", "annotations": {"pv.kubernetes.io/provisioned-by": "rancher.io/local-path"}}
    site.stand.admin.call("POST", "/api/v1/persistentvolumes", {"metadata": metadata, "spec": volume})
    path = "/api/v1/persistentvolumes/off"
    eventually(lambda: site.stand.admin.call("GET", path)["status"]["phase"] == "Released", "it is released")
    with pytest.raises(AgentError, match=f"(?s)worker-off has not set aside.*--copy {copy.id}"):
        run("shop/waiting", "--yes")


def test_a_short_disk_loses_a_deleted_claim_only_while_a_control_plane_proves_its_copy(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    api = site.stand.admin
    site.deleted_claim("same", has_fingerprint=True)
    site.deleted_claim("outdated", "newer", has_fingerprint=True)
    for pack in site.packs(site.deleted_claim("unreadable", has_fingerprint=True)):
        pack.write_bytes(bytes(pack.stat().st_size))
    monkeypatch.setattr(set_aside_expiry.headroom, "is_short", lambda *_: True)

    def remaining() -> set[str]:
        set_aside_expiry.Expiry(site.system, NODE, set, lambda: verified_copies.digests(site.system, NODE)).reconcile()
        return {entry.claim.removeprefix("shop/") for entry in set_aside.scan(site.system)}

    everything = remaining()
    assert everything >= {"same", "outdated", "unreadable"}
    proofs.renew(api, site.copies().copies, ())
    with monkeypatch.context() as patch:
        patch.setattr(verified_copies, "_VALID_S", 0)
        assert remaining() == everything
    proofs.withdraw(api)
    assert remaining() == everything
    proofs.renew(api, site.copies().copies, ())
    assert remaining() == everything - {"same"}
    assert set_aside_expiry.problems(site.system)
