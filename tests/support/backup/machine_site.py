"""Several nodes, each with a directory of its own as its disk, around a real control plane.

A thread stands for the kubelets, the provisioner and a CSI attacher. Nothing is mounted: a pod runs as soon as its
node has the directories of its volumes, and a pod with the label `writes` then appends to a file there.
"""

import io
import json
import sys
import threading
import uuid
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.backup import machine_restores, node_launcher, restore, save
from nodebake.agent.backup_store import repository
from nodebake.agent.cli import parser, restore_claim, restore_machine, restore_namespace
from nodebake.agent.cli import restore as command
from nodebake.agent.etcd import backup_target
from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.kube import masters
from nodebake.agent.kube.client import MERGE, Api, ApiError
from nodebake.agent.kube.client_certificates import Identity
from nodebake.agent.kube.resources import NODES, VOLUMES
from nodebake.agent.restore import after_restore
from nodebake.agent.restore.machine.users import claims_of
from nodebake.agent.volumes.directory import LocalVolume
from nodebake.protocol import paths
from nodebake.protocol.types import Json
from tests.support.backup import backup_plane, volume_nodes
from tests.support.kubernetes.plane import Stand, eventually

ATTACHMENTS = "/apis/storage.k8s.io/v1/volumeattachments"
KUBELETS = "kubelets"  # the name of their thread
SELECTED_NODE = "local.path.provisioner/selected-node"


@dataclass
class Site:
    """The cluster. Each test has its own namespace and nodes.

    Attributes:
        alive: The nodes whose kubelets run.
        acknowledged: The name of a pod -> the lines that the pods with this name have written.
    """

    stand: Stand
    system: System
    programs: Mapping[str, str]
    namespace: str = ""
    alive: set[str] = field(default_factory=set)
    acknowledged: dict[str, list[str]] = field(default_factory=lambda: defaultdict(list))

    @property
    def api(self) -> Api:
        return self.stand.admin

    def connect(self, user: str = "tester") -> Api:
        identity = Identity(self.stand.authority, self.stand.folder / f"{uuid.uuid4()}.pem", user, "system:masters")
        return Api(self.stand.server, self.stand.authority.certificate, identity)

    def disk(self, node: str) -> System:
        return System(self.system.root / self.namespace / node)

    def launcher(self, api: Api, node: str, words: list[str], *_: object, **__: object) -> node_launcher.Launcher:
        """Stands for node_launcher.prepare()."""
        node_launcher.require_ready(api, node)
        program = volume_nodes.command(self.disk(node).root, self.programs["restic"])
        return node_launcher.Launcher([*program, paths.NODEBAKE, *words])

    def add_node(self, name: str, **labels: str) -> None:
        disk = self.disk(name)
        write_atomic(disk.path(paths.NODE_JSON), json.dumps({"cluster": "site", "node": name}))
        for directory in (paths.RESTIC_CACHES, paths.VOLUME_RUNTIME, "/srv/claims", str(Path(paths.GATEWAYS).parent)):
            disk.path(directory).mkdir(parents=True, exist_ok=True)
        disk.path(paths.GATEWAYS).symlink_to(self.system.path(paths.GATEWAYS))
        metadata = {"name": name, "labels": {"kubernetes.io/hostname": name, **labels}}
        metadata["annotations"] = {"volumes.kubernetes.io/controller-managed-attach-detach": "true"}
        room = {"cpu": "8", "memory": "16Gi", "pods": "110"}
        self.api.call("POST", NODES, {"metadata": metadata, "status": {"capacity": room, "allocatable": room}})
        self.power_on(name)

    def power_on(self, name: str, *, has_rebooted: bool = True) -> None:
        status: Json = {"conditions": [{"type": "Ready", "status": "True"}]}
        if has_rebooted:
            status["nodeInfo"] = {"bootID": str(uuid.uuid4())}
        self.api.call("PATCH", f"{NODES}/{name}/status", {"status": status}, kind=MERGE)
        self.alive.add(name)
        eventually(lambda: all("out-of-service" in taint["key"] for taint in self.taints(name)), "the node is ready")

    def power_off(self, name: str) -> None:
        self.alive.discard(name)
        status = {"conditions": [{"type": "Ready", "status": "Unknown"}]}
        self.api.call("PATCH", f"{NODES}/{name}/status", {"status": status}, kind=MERGE)
        eventually(lambda: "unreachable" in str(self.taints(name)), "the node is tainted")

    def taints(self, name: str) -> list[Json]:
        return list(self.api.call("GET", f"{NODES}/{name}")["spec"].get("taints", ()))

    def claim(self, name: str, node: str, *, is_saved: bool = True, **metadata: object) -> None:
        """Provision a claim whose file reads "saved" in the copy, and "newest" on the node."""
        spec = {"accessModes": ["ReadWriteOnce"], "storageClassName": "local-path"}
        manifest = {
            "metadata": {"name": name, **metadata},
            "spec": spec | {"resources": {"requests": {"storage": "1"}}},
        }
        uid = self.api.call("POST", self.path("persistentvolumeclaims"), manifest)["metadata"]["uid"]
        path = f"/srv/claims/pvc-{uid}_{self.namespace}_{name}"
        write_atomic(self.disk(node).path(path) / "file", "saved")
        rule = {"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}
        volume = {
            "capacity": {"storage": "1Gi"},
            "claimRef": {"namespace": self.namespace, "name": name, "uid": uid},
            "local": {"path": path},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [rule]}]}},
        }
        identity = {"name": f"pvc-{uid}", "annotations": {SELECTED_NODE: node}}
        self.api.call("POST", VOLUMES, {"metadata": identity, "spec": spec | volume})
        eventually(lambda: restore.is_bound(self.api.call("GET", self.path("persistentvolumeclaims", name))), "bound")
        if is_saved:
            self.save(name)

    def save(self, *names: str) -> None:
        """Copy these claims while their file reads "saved", and then change it."""
        for name in names:
            (self.directory(name) / "file").write_text("saved")
        for outcome in save.save(self.system, [f"{self.namespace}/{name}" for name in names]):
            assert not outcome.problem, outcome.describe()
        for name in names:
            (self.directory(name) / "file").write_text("newest")

    def path(self, *parts: str) -> str:
        return "/".join([f"/api/v1/namespaces/{self.namespace}", *parts])

    def manifest(self, claim: str, api: Api | None = None) -> Json:
        api = api or self.api
        name = api.call("GET", self.path("persistentvolumeclaims", claim))["spec"]["volumeName"]
        return dict(api.call("GET", f"{VOLUMES}/{name}"))

    def volume(self, claim: str) -> LocalVolume:
        volume = LocalVolume.of(self.manifest(claim))
        assert volume
        return volume

    def directory(self, claim: str, node: str = "") -> Path:
        volume = self.volume(claim)
        return self.disk(node or volume.node).path(volume.path)

    def start(
        self, name: str, *claims: str, own: str = "", replicas: int = 1, writes: bool = False, **pod: object
    ) -> None:
        """Create a StatefulSet that uses these claims, and the claims OWN-NAME-ORDINAL."""
        labels = {"app": name, **({"writes": "yes"} if writes else {})}
        template = {"metadata": {"labels": labels}, "spec": pod_spec(*claims) | pod}
        spec = {"replicas": replicas, "selector": {"matchLabels": labels}, "template": template}
        if own:
            request = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1"}}}
            spec["volumeClaimTemplates"] = [{"metadata": {"name": own}, "spec": request}]
        collection = f"/apis/apps/v1/namespaces/{self.namespace}/statefulsets"
        self.api.call("POST", collection, {"metadata": {"name": name}, "spec": spec})

    def wait_for_pod(self, name: str, node: str, text: str | None) -> None:
        """Wait until a pod runs on a node, and has read this text from its first local volume at its start."""

        def state() -> tuple[object, ...]:
            pod = self.stand.found(self.path("pods", name)) or {"metadata": {}, "spec": {}, "status": {}}
            is_running = pod["status"].get("phase") == "Running" and "deletionTimestamp" not in pod["metadata"]
            return is_running, pod["spec"].get("nodeName"), pod["status"].get("message")

        eventually(lambda: state() == (True, node, text), f"{name} reads {text} on {node}")

    def run_kubelets(self, stop: threading.Event) -> None:
        with closing(self.connect()) as api:
            while not stop.wait(0.3):
                for item in api.items(ATTACHMENTS):
                    if not item["status"]["attached"]:
                        with suppress(ApiError):
                            path = f"{ATTACHMENTS}/{item['metadata']['name']}/status"
                            api.call("PATCH", path, {"status": {"attached": True}}, kind=MERGE)
                for pod in api.items(self.path("pods")) if self.namespace else ():
                    if pod["spec"].get("nodeName") in self.alive:
                        with suppress(ApiError, KeyError, FileNotFoundError):
                            self._run_pod(api, pod)

    def _run_pod(self, api: Api, pod: Json) -> None:
        name = pod["metadata"]["name"]
        node = pod["spec"]["nodeName"]
        volumes = [self.manifest(claim.partition("/")[2], api) for claim in sorted(claims_of(pod))]
        directories = [self.disk(node).path(item["spec"]["local"]["path"]) for item in volumes if LocalVolume.of(item)]
        if pod["status"]["phase"] == "Running" and "writes" in pod["metadata"]["labels"]:
            self._write(name, directories[0])  # also during the shutdown
        if "deletionTimestamp" in pod["metadata"]:
            options = {"gracePeriodSeconds": 0, "preconditions": {"uid": pod["metadata"]["uid"]}}
            api.call("DELETE", self.path("pods", name), options)
        elif pod["status"]["phase"] == "Pending" and all(directory.exists() for directory in directories):
            remote = {item["metadata"]["name"] for item in volumes if "csi" in item["spec"]}
            attachments = [item["spec"] for item in api.items(ATTACHMENTS) if item["spec"]["nodeName"] == node]
            if remote - {item["source"]["persistentVolumeName"] for item in attachments}:
                return
            if used := [f"kubernetes.io/csi/disk.example^{volume}" for volume in remote]:
                api.call("PATCH", f"{NODES}/{node}/status", {"status": {"volumesInUse": used}}, kind=MERGE)
            status = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
            if directories:
                file = directories[0] / "file"
                status["message"] = file.read_text() if file.exists() else "nothing"
            patch = {"metadata": {"uid": pod["metadata"]["uid"]}, "status": status}
            api.call("PATCH", self.path("pods", name, "status"), patch, kind=MERGE)

    def _write(self, pod: str, directory: Path) -> None:
        """A pod keeps its mount while the volume is held."""
        line = str(uuid.uuid4())
        place = directory if directory.exists() else directory.parent / ".nodebake" / directory.name / "held"
        with (place / "log").open("a") as file:
            print(line, file=file)
        self.acknowledged[pod].append(line)


@contextmanager
def started(folder: Path, binaries: Path) -> Iterator[Site]:
    """Yield a cluster with a backup target, a controller-manager and a scheduler."""
    with (
        backup_plane.started(folder, binaries) as (stand, system, programs),
        backup_target.attached(system) as target,
    ):
        repository.keys(system)[-1].of_cluster(target).run("init")
        with stand.daemon(stand.artifact(1)):
            stand.applied(1)
        site = Site(stand, system, programs)
        stop = threading.Event()
        thread = threading.Thread(target=site.run_kubelets, args=[stop], name=KUBELETS)
        # No kubelet renews a lease, so the tests set the condition Ready themselves.
        controllers = ["--controllers=*,-daemonset", "--node-monitor-grace-period=1h", "--node-monitor-period=1s"]
        with (
            stand.machine.running("kube-controller-manager.service", *controllers, "--leader-elect=false"),
            stand.machine.running("kube-scheduler.service", "--leader-elect=false"),
        ):
            thread.start()
            try:
                yield site
            finally:
                stop.set()
                thread.join()


@contextmanager
def renewed(site: Site, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Give the site the nodes a, b and c and a new namespace, and let this process be its control plane."""
    volume_nodes.install(monkeypatch, site.system.root, site.programs)
    monkeypatch.setattr(node_launcher, "prepare", site.launcher)
    monkeypatch.setattr(masters, "connect", lambda _, user: closing(site.connect(user)))
    for module in (restore_machine, restore_namespace, restore_claim):
        monkeypatch.setattr(module, "System", lambda: site.system)
    for module in (restore_machine, restore_namespace, command):
        monkeypatch.setattr(module, "local_content_service", lambda: None)
    monkeypatch.setattr(command, "exit_on_signals", lambda: None)
    for name in ("backups", "identity", "uploads"):  # the backup of etcd
        monkeypatch.setattr(after_restore, name, Mock())
    site.namespace = f"n{uuid.uuid4().hex[:4]}"
    site.api.call("POST", "/api/v1/namespaces", {"metadata": {"name": site.namespace}})
    eventually(lambda: bool(site.stand.found(site.path("serviceaccounts", "default"))), "pods can be created")
    for name in "abc":
        site.add_node(name, zone=name)
    yield
    api = site.api
    api.call("DELETE", f"/apis/apps/v1/namespaces/{site.namespace}/statefulsets")
    api.call("DELETE", site.path("pods"), {"gracePeriodSeconds": 0})
    for collection in (site.path("persistentvolumeclaims"), VOLUMES):
        for item in list(api.items(collection)):
            api.call("DELETE", f"{collection}/{item['metadata']['name']}")
    api.call("DELETE", site.path())
    api.call("DELETE", NODES)
    with closing(site.connect("nodebake:apply")) as writer:
        machine_restores.write(writer, "a", machine_restores.Progress())
    eventually(lambda: not list(api.items(VOLUMES)), "the volumes are gone")


def run(*words: str, answers: str = "") -> None:
    """Run `nodebake restore`."""
    parameters = vars(parser.build().parse_args(["restore", *words]))
    del parameters["command"], parameters["debug"]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "stdin", io.StringIO(answers.replace(" ", "\n") + "\n"))
        command.restore(**parameters)


def pod_spec(*claims: str) -> Json:
    mounts = [{"name": claim, "mountPath": f"/{claim}"} for claim in claims]
    volumes = [{"name": claim, "persistentVolumeClaim": {"claimName": claim}} for claim in claims]
    return {"containers": [{"name": "main", "image": "none", "volumeMounts": mounts}], "volumes": volumes}
