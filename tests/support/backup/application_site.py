"""A cluster with applications: the real API server, controller-manager, Helm and restic. This needs root.

A thread stands for the scheduler, the provisioner and the kubelet. As on a machine, a pod starts only when its volumes'
directories exist, and its application fills an empty volume with a blank database.
"""

import base64
import os
import subprocess
import threading
import uuid
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import NamedTuple

from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.kube.client import MERGE, Api, ApiError, get_object
from nodebake.agent.kube.client_certificates import Identity, issue
from nodebake.agent.kube.resources import VOLUMES
from nodebake.agent.volume_service.set_aside_publisher import Publisher
from nodebake.agent.volumes import set_aside
from nodebake.builder.addons.storage import objects
from nodebake.protocol import paths
from nodebake.protocol.types import Json
from tests.support.backup import backup_plane
from tests.support.kubernetes.plane import Stand

NODE = "worker-1"
BLANK = "a blank database"
BROKEN = "broken"  # an image whose pods never get ready
_RULE = {"key": "kubernetes.io/hostname", "operator": "In", "values": [NODE]}
ON_NODE = {"required": {"nodeSelectorTerms": [{"matchExpressions": [_RULE]}]}}
_PROVISIONER = {"pv.kubernetes.io/provisioned-by": "example.com/test"}


class Start(NamedTuple):
    """The data that a pod has found. `password` is that of the Secret `db`."""

    namespace: str
    image: str
    password: str
    data: tuple[str, ...]


@dataclass
class Site:
    """One directory stands for both the control plane and the worker."""

    stand: Stand
    system: System
    programs: dict[str, str]
    starts: list[Start] = field(default_factory=list)

    def connect(self, user: str = "tester") -> Api:
        identity = Identity(self.stand.authority, self.stand.folder / f"{uuid.uuid4()}.pem", user, "system:masters")
        return Api(self.stand.server, self.stand.authority.certificate, identity)

    def database(self, namespace: str, claim: str, api: Api | None = None) -> Path | None:
        """Return the file in a claim's volume, or None if pods cannot mount the volume."""
        api = api or self.stand.admin
        found = get_object(api, f"/api/v1/namespaces/{namespace}/persistentvolumeclaims/{claim}")
        if found.get("status", {}).get("phase") != "Bound" or "deletionTimestamp" in found["metadata"]:
            return None
        path = self.system.path(api.call("GET", f"{VOLUMES}/{found['spec']['volumeName']}")["spec"]["local"]["path"])
        return path / "database" if path.exists() else None

    def password(self, namespace: str, api: Api | None = None) -> str:
        secret = get_object(api or self.stand.admin, f"/api/v1/namespaces/{namespace}/secrets/db")
        return base64.b64decode(secret.get("data", {}).get("password", "")).decode()

    def set_aside(self, namespace: str) -> list[tuple[str, str]]:
        """Return the first word of the name, and the content, of the namespace's set-aside data."""
        files = self.system.path("/srv/claims/.nodebake").glob(f"*_{namespace}_*/*-*/database")
        return sorted((file.parent.name.partition("-")[0], file.read_text()) for file in files)

    def run_node(self, stop: threading.Event) -> None:
        with closing(self.connect()) as api:
            while not stop.wait(0.15):
                for volume in api.items(VOLUMES):
                    if volume["status"]["phase"] == "Released" and "annotations" in volume["metadata"]:
                        self._tear_down(api, volume)
                for pod in api.items("/api/v1/pods"):
                    with suppress(ApiError, FileNotFoundError):
                        self._run_pod(api, pod)

    def _run_pod(self, api: Api, pod: Json) -> None:
        namespace = pod["metadata"]["namespace"]
        path = f"/api/v1/namespaces/{namespace}/pods/{pod['metadata']['name']}"
        uid = {"uid": pod["metadata"]["uid"]}
        if "deletionTimestamp" in pod["metadata"]:
            if pod["status"]["phase"] in ("Pending", "Running"):
                api.call("PATCH", f"{path}/status", {"metadata": uid, "status": {"phase": "Failed"}}, kind=MERGE)
            api.call("DELETE", path, {"gracePeriodSeconds": 0, "preconditions": uid})
            return
        image = pod["spec"]["containers"][0]["image"]
        if pod["status"]["phase"] != "Pending" or namespace == "kube-system":
            return
        sources = [volume.get("persistentVolumeClaim") for volume in pod["spec"].get("volumes", ())]
        claims = [source["claimName"] for source in sources if source]
        if "nodeName" not in pod["spec"]:
            if all([self._provision(api, namespace, claim) for claim in claims]):  # noqa: C419
                api.call(
                    "POST", f"{path}/binding", {"metadata": {"name": pod["metadata"]["name"]}, "target": {"name": NODE}}
                )
            return
        files = [self.database(namespace, claim, api) for claim in claims]
        if None in files or image == BROKEN or pod["metadata"]["name"].startswith("nodebake-restore-"):
            return
        for file in files:
            if not file.exists():
                file.write_text(BLANK)
        data = tuple(file.read_text() for file in files)
        self.starts.append(Start(namespace, image, self.password(namespace, api), data))
        status = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
        if pod["spec"]["restartPolicy"] == "Never":
            status = {"phase": "Succeeded"}
        api.call("PATCH", f"{path}/status", {"metadata": uid, "status": status}, kind=MERGE)

    def _provision(self, api: Api, namespace: str, name: str) -> bool:
        """Return whether a pod with this claim can be scheduled."""
        claim = api.call("GET", f"/api/v1/namespaces/{namespace}/persistentvolumeclaims/{name}")
        uid = claim["metadata"]["uid"]
        if "volumeName" not in claim["spec"] and not get_object(api, f"{VOLUMES}/pvc-{uid}"):
            path = f"/srv/claims/pvc-{uid}_{namespace}_{name}"
            self.system.path(path).mkdir(parents=True)
            set_aside.remember(self.system, path)
            spec = {
                "accessModes": ["ReadWriteOnce"],
                "capacity": {"storage": "1Gi"},
                "storageClassName": claim["spec"].get("storageClassName", ""),
                "persistentVolumeReclaimPolicy": "Delete",
                "claimRef": {"namespace": namespace, "name": name, "uid": uid},
                "local": {"path": path},
                "nodeAffinity": ON_NODE,
            }
            api.call("POST", VOLUMES, {"metadata": {"name": f"pvc-{uid}", "annotations": _PROVISIONER}, "spec": spec})
        return claim["status"]["phase"] == "Bound" and "deletionTimestamp" not in claim["metadata"]

    def _tear_down(self, api: Api, volume: Json) -> None:
        if volume["spec"]["persistentVolumeReclaimPolicy"] == "Delete":
            directory = str(self.system.path(volume["spec"]["local"]["path"]))
            subprocess.run(["sh", "-c", objects._TEARDOWN], env={**os.environ, "VOL_DIR": directory}, check=True)
            Publisher(self.system, NODE).reconcile()
            with suppress(ApiError):
                api.call("DELETE", f"{VOLUMES}/{volume['metadata']['name']}")


@contextmanager
def started(folder: Path, binaries: Path) -> Iterator[Site]:
    """Yield a cluster with a backup target. Nodebake's controller has not run yet."""
    with backup_plane.started(folder, binaries) as (stand, system, programs):
        _join(stand, system)
        site = Site(stand, system, programs)
        stop = threading.Event()
        thread = threading.Thread(target=site.run_node, args=[stop])
        options = ("--controllers=*,-nodelifecycle,-daemonset", "--leader-elect=false", "--kube-api-qps=500")
        with stand.machine.running("kube-controller-manager.service", *options, "--pvclaimbinder-sync-period=1s"):
            thread.start()
            try:
                yield site
            finally:
                stop.set()
                thread.join()


def _join(stand: Stand, system: System) -> None:
    stand.register(NODE, ready=True)
    now = datetime.now(UTC)
    day = timedelta(days=1)
    pem = issue(stand.authority, f"system:node:{NODE}", "system:nodes", now - day, now + day)
    write_atomic(system.path(paths.KUBELET_CERTIFICATE), pem)
    write_atomic(system.path(paths.KUBERNETES_CA), stand.authority.certificate.read_bytes())
    write_atomic(system.path(paths.KUBE_PROXY_KUBECONFIG), f'    server: "{stand.server}"\n')
