"""Let the nodes of a restored site join without a command on them."""

from __future__ import annotations

from collections.abc import Collection
from datetime import UTC, datetime

from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from nodebake.protocol.kubernetes.workloads import is_offline

from ..controller import inventory
from ..controller.nodes import admission
from ..helpers.cluster_guard import KUBE_SYSTEM, REPLACES
from ..host import generations
from ..host.log import abbreviate
from ..host.system import System
from ..kube.as_node import is_ready
from ..kube.client import MERGE, Api
from ..kube.resources import NODES
from .progress import wait

_LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"


def bring_back(system: System, api: Api, replaced: Collection[str], absent: Collection[str]) -> None:
    """Admit the workers that are silent, and wait until all Nodes are Ready.

    Args:
        replaced: The UIDs of kube-system in the empty clusters, which workers may have joined.
        absent: The machines to leave out.
    """
    desired = inventory.read_artifact(system.path(paths.NODE_JSON).parent)
    expected = {name: item for name, item in desired.inventory.kubelets.items() if not (item.denied or name in absent)}
    started = datetime.now(UTC)
    admitted: set[str] = set()

    def obstacle() -> str:
        if replaced:
            api.call("PATCH", KUBE_SYSTEM, {"metadata": {"annotations": {REPLACES: " ".join(replaced)}}}, kind=MERGE)
        nodes = {node["metadata"]["name"]: node for node in api.items(NODES)}
        # A restored Node looks Ready for a minute, even if its machine is off.
        reporting = {lease["metadata"]["name"] for lease in api.items(_LEASES) if _renewal(lease["spec"]) > started}
        waiting = [name for name in expected if not (name in reporting and name in nodes and is_ready(nodes[name]))]
        head = generations.record(system).newest
        for name in set(waiting) - admitted:
            if expected[name].role == "worker" and (name not in nodes or is_offline(nodes[name])):
                try:
                    admission.admit(api, desired, head.facts if head else {}, name, datetime.now(UTC))
                except AgentError as error:  # the controller has yet to replace the backup's inventory
                    return f"to admit the workers: {error.problem}"
                admitted.add(name)
        if not waiting:
            return ""
        return f"until these Nodes are Ready: {abbreviate(waiting)}. See their consoles, or add: --without NAME"

    wait(obstacle)


def _renewal(lease: dict[str, str]) -> datetime:
    return datetime.fromisoformat(lease.get("renewTime", "1970-01-01T00:00:00Z"))
