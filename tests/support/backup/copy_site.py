"""A control plane that copies claims with the payload's programs and a real API server. There is no kubelet."""

import io
import json
import os
import subprocess
import tarfile
import uuid
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path

import pytest

from nodebake.agent.backup import save
from nodebake.agent.backup.restore_point import Outcome
from nodebake.agent.backup_store import catalog, repository, session, target_status
from nodebake.agent.backup_store.index import Contents, Index
from nodebake.agent.backup_store.repository import Copy
from nodebake.agent.etcd import backup_target
from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.kube.client import MERGE, Api
from nodebake.agent.kube.client_certificates import Identity
from nodebake.agent.kube.resources import VOLUMES
from nodebake.agent.status.cluster import copies as status
from nodebake.builder.model.cluster import BackupTarget
from nodebake.protocol import paths
from nodebake.protocol.backups import claims
from tests.support.backup import backup_programs, s3, volume_nodes
from tests.support.kubernetes.plane import Stand

_KINDS = ("pods", "persistentvolumeclaims", "persistentvolumes")


def new_key() -> str:
    return subprocess.run(["age-keygen"], capture_output=True, text=True, check=True).stdout.split()[-1] + "\n"


@contextmanager
def mounted(path: Path) -> Iterator[BackupTarget]:
    path.mkdir(exist_ok=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=4g", "tmpfs", path], check=True)
    try:
        yield BackupTarget(str(path))
    finally:
        subprocess.run(["umount", "--lazy", path], check=True)


def prepare(plane: Stand, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Remove all claims. Clients get their real user names, which an admission policy checks."""

    def connect(_: System, user: str) -> closing[Api]:
        identity = Identity(plane.authority, folder / f"{uuid.uuid4()}.pem", user, "system:masters")
        return closing(Api(plane.server, plane.authority.certificate, identity))

    monkeypatch.setattr("nodebake.agent.kube.masters.connect", connect)
    for kind in _KINDS:
        for item in plane.admin.items(f"/api/v1/{kind}"):
            namespace = f"namespaces/{item['metadata']['namespace']}/" if "namespace" in item["metadata"] else ""
            path = f"/api/v1/{namespace}{kind}/{item['metadata']['name']}"
            plane.admin.call("PATCH", path, {"metadata": {"finalizers": None}}, kind=MERGE)
            plane.admin.call("DELETE", path, {"gracePeriodSeconds": 0})
    if plane.found(target_status.PATH):
        plane.control_plane.call("DELETE", target_status.PATH)


@dataclass
class Site:
    """A control plane, with a bucket at `server` or else with a mounted path."""

    plane: Stand
    folder: Path
    programs: dict[str, str]
    target: BackupTarget
    monkeypatch: pytest.MonkeyPatch
    server: s3.Server | None = None
    prefix: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.cluster = f"site-{uuid.uuid4().hex[:6]}"
        self.key = new_key()
        self._objects_key = new_key()
        self.top = self.folder / "mount" / self.cluster
        prepare(self.plane, self.folder, self.monkeypatch)
        self.system = self.machine("control-1", self.target)
        volume_nodes.install(self.monkeypatch, self.system.root, self.programs)

    def machine(self, name: str, target: BackupTarget) -> System:
        system = System(self.folder / name)
        identity = {"cluster": self.cluster, "node": name, "role": "control-plane"}
        write_atomic(system.path(paths.NODE_JSON), json.dumps(identity))
        write_atomic(system.path(paths.ETCD_BACKUP_KEY), self.key)
        write_atomic(system.path(paths.OBJECTS_KEY), self._objects_key)
        backup_programs.configure(system, target, self.programs, *self.prefix)
        return system

    def rekey(self) -> None:
        write_atomic(self.system.path(paths.RETIRED_BACKUP_KEYS), self.key)
        write_atomic(self.system.path(paths.ETCD_BACKUP_KEY), new_key())

    def annotate(self, namespace: str, annotations: dict[str, str | None]) -> None:
        changed = {"metadata": {"annotations": annotations}}
        self.plane.admin.call("PATCH", f"/api/v1/namespaces/{namespace}", changed, kind=MERGE)

    def claim(
        self, name: str, command: str = "", *, is_local: bool = True, limit: str = "", node: str = "worker-1"
    ) -> Path:
        """Create a bound claim with one file, and with a pod if there is a command. Return its directory."""
        api = self.plane.admin
        namespace, _, short_name = name.partition("/")
        directory = self.system.path(f"/volumes/{name}")
        write_atomic(directory / "data", os.urandom(100_000))
        if not self.plane.found(f"/api/v1/namespaces/{namespace}"):
            api.call("POST", "/api/v1/namespaces", {"metadata": {"name": namespace}})
            api.call("POST", f"/api/v1/namespaces/{namespace}/serviceaccounts", {"metadata": {"name": "default"}})
        self.annotate(namespace, {claims.LIMIT: limit or None, claims.INTERVAL: None, claims.PAUSE: None})
        volume = name.replace("/", ".")
        rule = {"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}
        affinity = {"required": {"nodeSelectorTerms": [{"matchExpressions": [rule]}]}}
        local = {"local": {"path": f"/volumes/{name}"}, "nodeAffinity": affinity}
        source = local if is_local else {"nfs": {"server": "192.0.2.1", "path": "/"}}
        shared = {"accessModes": ["ReadWriteOnce"]}
        spec = {**shared, **source, "capacity": {"storage": "1Gi"}}
        api.call("POST", VOLUMES, {"metadata": {"name": volume}, "spec": spec})
        collection = f"/api/v1/namespaces/{namespace}/persistentvolumeclaims"
        spec = {**shared, "volumeName": volume, "resources": {"requests": {"storage": "1Gi"}}}
        api.call("POST", collection, {"metadata": {"name": short_name}, "spec": spec})
        api.call("PATCH", f"{collection}/{short_name}/status", {"status": {"phase": "Bound"}}, kind=MERGE)
        if command:
            self.pod(name, {claims.COMMAND: command.format(directory), claims.PATH: "/data/in, here"})
        return directory

    def pod(self, claim: str, annotations: dict[str, str]) -> None:
        namespace, _, name = claim.partition("/")
        container = {"name": "main", "image": "none", "volumeMounts": [{"name": "data", "mountPath": "/data"}]}
        volumes = [{"name": "data", "persistentVolumeClaim": {"claimName": name}}]
        spec = {"nodeName": "worker-1", "containers": [container], "volumes": volumes}
        pods = f"/api/v1/namespaces/{namespace}/pods"
        self.plane.admin.call("POST", pods, {"metadata": {"name": name, "annotations": annotations}, "spec": spec})
        self.plane.admin.call("PATCH", f"{pods}/{name}/status", {"status": volume_nodes.running()}, kind=MERGE)

    def outcome(self, name: str, system: System | None = None, before: int | None = None) -> Outcome:
        outcomes = save.save(system or self.system, [name], before=before)
        [outcome] = [outcome for outcome in outcomes if isinstance(outcome, Outcome)]
        return outcome

    def save(self, name: str) -> Copy:
        outcome = self.outcome(name)
        assert outcome.copy and not outcome.problem, outcome.describe()
        return outcome.copy

    def fail(self, name: str, system: System | None = None) -> str:
        outcome = self.outcome(name, system)
        assert outcome.problem and s3.PASSWORD not in outcome.problem and self.key.strip() not in outcome.problem
        return outcome.describe()

    def scheduled_run(self) -> dict[str, str]:
        """Return the name of each claim that was due -> its problem."""
        outcomes = save.save_due(self.system)
        return {outcome.name: outcome.problem for outcome in outcomes if isinstance(outcome, Outcome)}

    def copies(self) -> list[Copy]:
        with catalog.opened(self.system) as found:
            return found.copies

    def content(self, copy: Copy) -> bytes:
        """Return the file `data` of a copy."""
        with backup_target.attached(self.system) as target:
            attached = replace(copy, repository=replace(copy.repository, target=target))
            with repository.read(attached) as stream:
                archive = stream.read()
        with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
            [member] = [member for member in tar if member.name.endswith("data")]
            return tar.extractfile(member).read()

    def restic(self, copy: Copy, *arguments: str) -> str:
        """Run restic on a copy's repository."""
        with backup_target.attached(self.system) as target:
            return replace(copy.repository, target=target).run(*arguments)

    def index(self) -> Index:
        with backup_target.attached(self.system) as target:
            return Contents(target).index

    def let_pass(self, hours: float) -> None:
        """Make everything at the target older."""
        seconds = hours * 3600

        def older(index: Index) -> Index:
            points = [
                replace(
                    point,
                    time=point.time - seconds,
                    entries=[replace(entry, time=entry.time - seconds) for entry in point.entries],
                )
                for point in index.moments
            ]
            checked = {name: time - seconds for name, time in index.checked.items()}
            pruned = {name: time - seconds for name, time in index.pruned.items()}
            return replace(index, begun=index.begun - seconds, moments=points, checked=checked, pruned=pruned)

        with session.writing(self.system) as opened:
            opened.contents.change(older)

    def sizes(self, pattern: str = "**") -> dict[str, int]:
        with backup_target.attached(self.system) as target:
            return target.sizes(pattern)

    def overwrite(self, name: str) -> None:
        """Replace a file at the target with as many random bytes."""
        (self.folder / "garbage").write_bytes(os.urandom(self.sizes(name)[name]))
        with backup_target.attached(self.system) as target:
            target.upload(self.folder / "garbage", name)

    def delete(self, *names: str) -> None:
        with backup_target.attached(self.system) as target:
            target.delete(names)

    def commands_of(self, action: Callable[[], object]) -> list[str]:
        """Return the command lines of the control plane's programs during an action."""
        log = self.folder / "commands"
        log.write_text("")
        logging = ["sh", "-c", f'echo "$*" >>{log}; exec "$@"', "sh"]
        backup_programs.configure(self.system, self.target, self.programs, *logging, *self.prefix)
        action()
        return log.read_text().splitlines()

    def warnings(self) -> str:
        return "\n".join(status.state(self.system).warnings)
