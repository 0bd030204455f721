"""A control plane with a backup target and a content service, which copies claims without an API server."""

import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import cast

from nodebake.agent.backup import copy_from_node, copy_to_node
from nodebake.agent.backup.copy_from_node import Order
from nodebake.agent.backup_store.bound_claims import Claim
from nodebake.agent.backup_store.repository import Copy, Repository, Taken
from nodebake.agent.etcd.backup_target import Target
from nodebake.agent.host.files import write_atomic
from nodebake.agent.kube.client import Api
from nodebake.agent.volumes.calls import Replaced
from nodebake.agent.volumes.directory import LocalVolume
from nodebake.protocol import paths
from nodebake.protocol.backups import claims
from nodebake.protocol.errors import AgentError
from tests.support import samples
from tests.support.backup import volume_nodes
from tests.support.content_service import content
from tests.support.machines.layout import Layout, on_loopback

PLANE = "control-1"
WORKER = "worker-1"
NO_API = cast(Api, None)


@contextmanager
def control_plane(folder: Path) -> Iterator[Layout]:
    """Run the content service. The machine's directory also has the kubelet certificate of WORKER."""
    cluster = on_loopback(samples.ha())
    machine = Layout(folder / PLANE, cluster, next(node for node in cluster.nodes if node.name == PLANE))
    write_atomic(
        machine.path(paths.KUBELET_CERTIFICATE), content.certificate(machine, f"system:node:{WORKER}").read_bytes()
    )
    with content.serving(machine):
        yield machine


@dataclass
class Volume:
    """A claim's volume, and its repository."""

    name: str
    node: str
    repository: Repository

    @classmethod
    def create(cls, target: Target, name: str, node: str = WORKER) -> Volume:
        volume = cls(name, node, Repository(target, f"claims-test/{name}", f"password of {name}"))
        volume.repository.run("init")
        volume.path.mkdir(parents=True)
        return volume

    @property
    def local(self) -> LocalVolume:
        return LocalVolume(self.name, self.node, f"/srv/claims/{self.name}", 0)

    @property
    def path(self) -> Path:
        return self.repository.target.system.path(self.local.path)

    def order(self, parent: Taken | None = None, *, command: str = "", limit: int | None = None) -> Order:
        rule = {"key": "kubernetes.io/hostname", "operator": "In", "values": [self.node]}
        affinity = {"required": {"nodeSelectorTerms": [{"matchExpressions": [rule]}]}}
        volume = {
            "metadata": {"name": self.name},
            "spec": {"local": {"path": self.local.path}, "nodeAffinity": affinity},
        }
        pod = {"metadata": {"name": "pod"}, "spec": {"nodeName": self.node}, "status": volume_nodes.running()}
        coverage = claims.Coverage(claims.Method.FILES)
        if command:
            coverage = claims.Coverage(
                claims.Method.COMMAND, "", claims.Command("pod", "main", ("sh", "-c", command), "")
            )
        tags: Mapping[str, str] = {"claim": f"shop/{self.name}"}
        return Order(Claim(tags["claim"], {}, volume, [pod], coverage), self.repository, dict(tags), parent, limit)

    def take(
        self, parent: Taken | None = None, *, command: str = "", limit: int | None = None, api: Api = NO_API
    ) -> Taken:
        [result] = copy_from_node.take(api, [self.order(parent, command=command, limit=limit)], 5, threading.Event())
        if isinstance(result, AgentError):
            raise result
        return result

    def restore(self, taken: Taken) -> Replaced:
        copy = Copy(
            snapshot=taken.snapshot,
            name=f"shop/{self.name}",
            time=datetime.now(UTC),
            size=taken.size,
            kind=taken.kind,
            directory=taken.directory,
            is_empty=taken.is_empty,
            before=None,
            uid=self.name,
            node=self.node,
            repository=self.repository,
        )
        return copy_to_node.deliver(NO_API, self.local, copy)
