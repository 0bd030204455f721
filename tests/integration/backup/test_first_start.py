"""A new cluster looks for an earlier installation, with the real API server, the controller and rclone."""

import json
import subprocess
import time
import uuid
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.cli import start_over as command
from nodebake.agent.controller import inventory, inventory_configmap
from nodebake.agent.controller.apply import claim_gate, first_start
from nodebake.agent.controller.apply.applier import CONTROLLER_USER
from nodebake.agent.etcd import backups, uploads
from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.identity import identity
from nodebake.agent.host.system import System
from nodebake.agent.kube import masters
from nodebake.agent.kube.client import MERGE, Api, ApiError
from nodebake.agent.kube.client_certificates import Identity, issue
from nodebake.agent.status import cluster_objects
from nodebake.agent.status.earlier_installation import Reporter
from nodebake.agent.update.command import offer
from nodebake.builder.model.cluster import BackupTarget, Cluster, ManifestFile
from nodebake.builder.model.machine import DataDisk, MachineSettings
from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from tests.support import samples
from tests.support.backup import backup_programs
from tests.support.kubernetes.plane import RECORD, Stand, begun, eventually, is_ready
from tests.support.machines.layout import on_loopback

pytestmark = [pytest.mark.built, pytest.mark.needs("root")]

APPLICATION = "/api/v1/namespaces/default/configmaps/shop"
ADDON = "/apis/apps/v1/namespaces/kube-system/deployments/coredns"
UPDATE = Mock(is_reboot=False)
CLAIMS = "/api/v1/namespaces/default/persistentvolumeclaims"
PODS = "/api/v1/namespaces/default/pods"
RBAC = "/apis/rbac.authorization.k8s.io/v1"


@dataclass
class Site:
    stand: Stand
    plane: System
    worker: System
    disk: Path
    programs: dict[str, str]

    def cluster(self, *, has_disks: bool = False) -> Cluster:
        file = self.stand.folder / "shop.json"
        file.write_text(json.dumps({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "shop"}}))
        settings = MachineSettings(disks=(DataDisk("/dev/vdb", "ext4", "/srv"),)) if has_disks else None
        worker = samples.node("worker-1", "worker", 21, system=settings)
        nodes = (*self.stand.cluster.nodes, worker)
        return replace(self.stand.cluster, nodes=nodes, extra_objects=(ManifestFile(file),))

    def artifact(self, *, has_target: bool, has_disks: bool = False) -> Path:
        secrets = self.stand.secrets
        tokens = {**secrets.tokens, "worker-1": replace(secrets.tokens["only"], id="worker")}
        artifact = self.stand.artifact(1, self.cluster(has_disks=has_disks), replace(secrets, tokens=tokens))
        if has_target:
            backup_programs.configure(self.plane, BackupTarget(str(self.disk)), self.programs)
            (artifact / "rclone.conf").touch()
        return artifact

    def join(self, system: System, name: str, role: str) -> None:
        now = datetime.now(UTC)
        day = timedelta(days=1)
        pem = issue(self.stand.authority, f"system:node:{name}", "system:nodes", now - day, now + day)
        write_atomic(system.path(paths.KUBELET_CERTIFICATE), pem)
        write_atomic(system.path(paths.KUBERNETES_CA), self.stand.authority.certificate.read_bytes())
        write_atomic(system.path(paths.KUBE_PROXY_KUBECONFIG), f'    server: "{self.stand.server}"\n')
        write_atomic(system.path(paths.NODE_JSON), json.dumps({"cluster": "site", "node": name, "role": role}))
        self.stand.register(name)

    def connect(self, _: System, user: str) -> closing[Api]:
        certificate = Identity(self.stand.authority, self.stand.folder / f"{uuid.uuid4()}.pem", user, "system:masters")
        return closing(Api(self.stand.server, self.stand.authority.certificate, certificate))

    @contextmanager
    def mounted(self, owner: str = "") -> Iterator[None]:
        subprocess.run(["mount", "--mkdir", "-t", "tmpfs", "backups", self.disk], check=True)
        try:
            if owner:
                write_atomic(self.disk / "site/installation", owner)
            yield
        finally:
            subprocess.run(["umount", self.disk], check=True)

    def reports(self, text: str) -> None:
        eventually(lambda: text in cluster_objects.waiting(self.plane), f"the controller reports {text}", 60)

    def lose_patience(self) -> None:
        """Write the record with which the controller goes on after five minutes."""
        self.reports("has checked the backup target")
        while (record := self.stand.record()).withholds:
            inventory_configmap.put(self.stand.control_plane, first_start._released(record))
        self.reports("pods with claims wait until the backup target answers")
        eventually(lambda: bool(self.stand.found(APPLICATION)), "the application is applied", 60)

    def waits_because(self, text: str) -> None:
        self.reports(text)
        assert self.stand.found(ADDON) and not self.stand.found(APPLICATION)

    def starts(self) -> None:
        eventually(lambda: bool(self.stand.found(APPLICATION)), "the application is applied", 60)
        eventually(lambda: self.stand.report().get("waiting") == "", "the controller reports no wait", 60)
        assert not claim_gate.is_closed(self.stand.admin)


def look(system: System) -> None:
    Reporter(system, identity(system), Mock()).reconcile()


@pytest.fixture(scope="module")
def started(binaries: Path, module_path: Path) -> Iterator[tuple[Stand, dict[str, str]]]:
    with begun(module_path, binaries, on_loopback(samples.single())) as (stand, server):
        server.until_true(lambda: is_ready(stand.admin), "ready")
        yield stand, backup_programs.unpack(module_path)


@pytest.fixture
def site(started: tuple[Stand, dict[str, str]], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Site:
    """The cluster looks new: it has no records, no application, and no permission for the controller."""
    stand, programs = started
    stand.clean()
    claim_gate.remove(stand.admin)
    stand.remove(APPLICATION)
    stand.remove(f"{RBAC}/namespaces/kube-system/rolebindings/{CONTROLLER_USER}")
    report = stand.folder / "runtime-control-1/status.json"
    report.unlink(missing_ok=True)
    site = Site(stand, System(tmp_path / "plane"), System(tmp_path / "worker"), tmp_path / "disk", programs)
    site.join(site.plane, "only", "control-plane")
    site.plane.path(paths.CONTROLLER_STATUS).parent.mkdir(parents=True)
    site.plane.path(paths.CONTROLLER_STATUS).symlink_to(report)
    monkeypatch.setattr(masters, "connect", site.connect)
    monkeypatch.setattr(command, "System", lambda: site.plane)
    return site


def test_earlier_backups_keep_the_applications_back_until_the_operator_starts_over(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    artifact = site.artifact(has_target=True)
    with site.stand.daemon(artifact):
        site.waits_because("has checked the backup target")
        look(site.plane)
        with site.mounted("another"):
            look(site.plane)
            site.waits_because("the backup target has the backups of an earlier installation")
    with pytest.raises(AgentError, match="sudo nodebake restore site"), offer.offered(site.plane, Mock(), UPDATE):
        pass

    site.stand.admin.call("DELETE", "/api/v1/nodes/only")  # neither the disk nor the report is needed again
    site.plane.path(paths.CONTROLLER_STATUS).resolve().unlink()
    with site.stand.daemon(artifact):
        site.waits_because("an earlier installation")
        with pytest.raises(AgentError, match=r"is not mounted.*--keep-backups"):
            command.start_over(yes=True)
        monkeypatch.setattr(backups, "create", Mock())
        monkeypatch.setattr(uploads, "upload", Mock())
        with site.mounted("another"):
            command.start_over(yes=True)
            assert not (site.disk / "site/installation").exists() and list(site.disk.glob("site.*/installation"))
        site.starts()


def test_an_empty_target_lets_the_applications_start_and_a_running_cluster_never_waits(site: Site) -> None:
    artifact = site.artifact(has_target=True)
    with site.stand.daemon(artifact), site.mounted():
        site.waits_because("has checked the backup target")
        look(site.plane)
        site.starts()
        assert not list(site.disk.iterdir())

    site.stand.remove(RECORD)
    site.stand.remove(f"{RBAC}/namespaces/kube-system/rolebindings/{CONTROLLER_USER}")
    site.stand.admin.call("DELETE", "/api/v1/nodes/only")
    with site.stand.daemon(artifact):
        site.stand.applied(1)
        assert not site.stand.record().withholds and not claim_gate.is_closed(site.stand.admin)


def test_a_workers_disk_keeps_the_applications_back_without_a_target(site: Site) -> None:
    write_atomic(site.worker.path(paths.DISKS), json.dumps([["/dev/vdb", "ext4", "/srv"]]))
    write_atomic(site.worker.path("/etc/tmpfiles.d/nodebake-worker.conf"), "d /srv/claims 0700 root root\n")
    write_atomic(site.worker.path(f"/srv/claims/pvc-{uuid.uuid4()}_shop_data/file"), "orders")
    with site.stand.daemon(site.artifact(has_target=False, has_disks=True)):
        site.waits_because("the data disks of worker-1")
        site.join(site.worker, "worker-1", "worker")
        look(site.worker)
        site.waits_because("the disks of worker-1 have the data of an earlier installation")
        command.start_over(yes=True)
        site.starts()


def test_only_a_place_to_look_delays_a_first_installation_and_only_claims_wait_for_longer(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    artifact = site.artifact(has_target=False)
    desired = inventory.read_artifact(artifact)
    assert not first_start.FirstStart(artifact).must_look(desired)

    (artifact / "rclone.conf").touch()
    gate = first_start.FirstStart(artifact)
    gate.close_gate(site.stand.admin)
    record = inventory_configmap.InventoryRecord(desired.inventory, deployed=desired.inventory, withholds=True)
    assert gate.review(site.stand.admin, desired.inventory, record)[0] == record
    later = time.monotonic() + first_start.PATIENCE_S
    monkeypatch.setattr(first_start, "time", Mock(monotonic=lambda: later))
    found = replace(record, earlier="the backup target has the backups")
    assert gate.review(site.stand.admin, desired.inventory, found)[0] == found
    released, _ = gate.review(site.stand.admin, desired.inventory, record)
    assert not released.withholds
    assert "pods with claims wait" in gate.review(site.stand.admin, desired.inventory, released)[1]


def create_pods(api: Api) -> None:
    """Create a pod without a claim, one with a claim that names its volume, and one whose claim needs a provisioner."""
    size = {"storage": "1Gi"}
    spec = {"accessModes": ["ReadWriteOnce"], "storageClassName": ""}
    volume = {"metadata": {"name": "disk"}, "spec": {**spec, "capacity": size, "hostPath": {"path": "/srv"}}}
    api.call("POST", "/api/v1/persistentvolumes", volume)
    late = {"metadata": {"name": "late"}, "provisioner": "test/late", "volumeBindingMode": "WaitForFirstConsumer"}
    api.call("POST", "/apis/storage.k8s.io/v1/storageclasses", late)
    claims = {"static": {"volumeName": "disk"}, "provisioned": {"storageClassName": "late"}}
    for name, keys in claims.items():
        api.call("POST", CLAIMS, {"metadata": {"name": name}, "spec": spec | keys | {"resources": {"requests": size}}})
    for name in ("stateless", *claims):
        volumes = [{"name": "data", "persistentVolumeClaim": {"claimName": name}}] if name in claims else []
        container = {"name": "main", "image": "main"}
        pod = {"containers": [container], "volumes": volumes, "tolerations": [{"operator": "Exists"}]}
        api.call("POST", PODS, {"metadata": {"name": name}, "spec": pod})


@pytest.mark.long
def test_only_pods_with_claims_wait_for_a_silent_target_and_they_start_when_it_answers(site: Site) -> None:
    def has_node(pod: str) -> bool:
        return "nodeName" in api.call("GET", f"{PODS}/{pod}")["spec"]

    def is_provisioned() -> bool:
        return "selected-node" in str(api.call("GET", f"{CLAIMS}/provisioned")["metadata"].get("annotations"))

    def events() -> str:
        return str(api.call("GET", "/api/v1/namespaces/default/events"))

    api = site.stand.admin
    api.call("PATCH", "/api/v1/nodes/only/status", {"status": {"allocatable": {"pods": "9"}}}, kind=MERGE)
    controllers = "--controllers=persistentvolume-binder-controller,serviceaccount-controller"
    with (
        site.stand.daemon(site.artifact(has_target=True)),
        site.stand.machine.running("kube-controller-manager.service", controllers, "--leader-elect=false") as manager,
        site.stand.machine.running("kube-scheduler.service", "--leader-elect=false"),
    ):
        site.lose_patience()
        look(site.plane)
        eventually(lambda: bool(site.stand.found("/api/v1/namespaces/default/serviceaccounts/default")), "account", 90)
        create_pods(api)
        eventually(lambda: has_node("stateless"), "the pod without a claim has a node", 90)
        eventually(lambda: "the backup target may have" in events(), "an Event says why a pod waits", 60)
        eventually(lambda: "the backup target may have" in manager.said, "the binding was refused", 60)
        assert not has_node("static") and not has_node("provisioned") and not is_provisioned()
        with pytest.raises(ApiError, match="the backup target may have"):  # for a pod that needs no scheduler
            api.call("PATCH", f"{CLAIMS}/static/status", {"status": {"phase": "Bound"}}, kind=MERGE)

        with site.mounted():
            look(site.plane)
        site.starts()
        eventually(lambda: has_node("static") and is_provisioned(), "the claims go on", 90)


def test_claims_keep_waiting_if_a_late_target_has_backups_until_one_command(site: Site) -> None:
    with site.stand.daemon(site.artifact(has_target=True)):
        site.lose_patience()
        with site.mounted("another"):
            look(site.plane)
        site.reports("no pod with a claim starts, because the backup target has the backups")
        assert claim_gate.is_closed(site.stand.admin)
        command.start_over(keep_backups=True, yes=True)
        site.starts()


def test_claims_wait_even_if_the_build_has_no_application(site: Site) -> None:
    artifact = site.stand.artifact(1)
    (artifact / "rclone.conf").touch()
    with site.stand.daemon(artifact):
        site.reports("pods with claims wait")
        command.start_over(keep_backups=True, yes=True)
        eventually(lambda: site.stand.report().get("waiting") == "", "the controller reports no wait", 60)
