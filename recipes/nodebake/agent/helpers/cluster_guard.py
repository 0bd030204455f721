"""Keep a machine from working for another cluster than the one that it has joined. nodebake-update.service runs this.

Two foundings from the same build have the same keys, so certificates cannot tell them apart. The UID of the namespace
kube-system can: it is new for each founding, and a recovery keeps it.
"""

from __future__ import annotations

import json
import logging
import select
from collections.abc import Callable, Collection, Iterable
from pathlib import Path

from nodebake.protocol import paths
from nodebake.protocol.machine.daemons import CONTROLLER, NETWORK_POLICIES

from ..host.files import write_atomic
from ..host.system import System, run
from ..kube.as_node import connect_as_node
from ..kube.client import ApiError

log = logging.getLogger(__name__)

KUBE_SYSTEM = "/api/v1/namespaces/kube-system"
REPLACES = "nodebake.local/replaces"  # its annotation with the UIDs of the empty clusters that a site restore has ended
_PAUSE_S = 3
_IDLE_S = 60  # an API server closes a connection that is idle for 90 seconds
_CACHING_UNITS = ("kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubelet", "kube-proxy", CONTROLLER)


def guard_for(role: str) -> Callable[[], float]:
    """Return the check for a machine with this role. It returns the seconds until its next call."""
    return _watch_api if role == "worker" else _MemberWatcher().reconcile


def _watch_api() -> float:
    """Check the cluster until the connection ends. Another cluster can only appear behind a new connection."""
    if not Path(paths.KUBELET_CERTIFICATE).exists():
        return _PAUSE_S
    try:
        with connect_as_node(System()) as connection:
            while True:
                metadata = json.loads(connection.exchange("GET", KUBE_SYSTEM).checked())["metadata"]
                if not accept(metadata["uid"], metadata.get("annotations", {}).get(REPLACES, "").split()):
                    break
                if connection.sock is None or select.select([connection.sock], [], [], _IDLE_S)[0]:
                    break
    except (OSError, ApiError) as error:  # `nodebake status` reports an API that does not answer
        log.debug("cannot read the identity of the cluster: %s", error)
    return _PAUSE_S


def accept(uid: str, replaced: Collection[str] = ()) -> bool:
    """Return whether this worker works for the cluster with this UID. Stop or start its kubelet accordingly.

    Args:
        replaced: The UIDs of the clusters whose workers become new workers of this cluster.
    """
    joined = Path(paths.JOINED_CLUSTER)
    problem = Path(paths.OTHER_CLUSTER_PROBLEM)
    if joined.exists() and joined.read_text() in replaced:
        write_atomic(Path(paths.NEW_MACHINE), "")
        forget_cluster([joined])
    if not joined.exists():
        write_atomic(joined, uid, mode=0o644)
    if joined.read_text() == uid:
        if problem.exists():
            log.info("the API belongs to this worker's cluster again; starting the kubelet")
            run(["systemctl", "--no-block", "start", "kubelet.service"])
            problem.unlink()
        return True
    run(["systemctl", "--no-block", "stop", "kubelet.service"])  # it would end all pods that the other cluster lacks
    if not problem.exists():
        message = (
            "the kubelet is stopped, because the API belongs to another cluster than the one this worker has "
            "joined. To bring that cluster back, run on an etcd machine: sudo nodebake recover. "
            f"Only to stop this worker's pods and join the other cluster, run here: sudo rm {joined}"
        )
        log.error("%s", message)
        write_atomic(problem, message, mode=0o644)
    return False


def forget_cluster(files: Iterable[Path]) -> None:
    """Delete this node's pods, its pod network and some files. In the next cluster, the Node has another subnet."""
    log.warning("a site restore has ended the empty cluster that this machine had joined; removing its pods")
    run(["systemctl", "stop", "kubelet.service"], seconds=120)
    run([str(paths.PROGRAMS / "crictl"), "rmp", "--all", "--force"], seconds=300)
    for link in ("cni0", "flannel.1", "flannel-v6.1"):
        run(["networkctl", "delete", link])
    for file in (Path(paths.CNI_CONFIGURATION), Path(paths.FLANNEL_SUBNET), *files):
        file.unlink(missing_ok=True)
    run(["systemctl", "--no-block", "start", "kubelet.service"])
    for unit in ("flanneld", "kube-proxy", NETWORK_POLICIES):
        run(["systemctl", "--no-block", "try-restart", unit])


class _MemberWatcher:
    """Restart Kubernetes after this machine's etcd member has changed clusters.

    The new cluster may have lower revisions. Caches would then keep the old cluster's objects forever.
    """

    def __init__(self) -> None:
        self._cluster = ""

    def reconcile(self) -> float:
        cluster = System().text(paths.ETCD_JOINED_CLUSTER) or self._cluster
        if self._cluster not in ("", cluster):
            log.warning("this machine's etcd member has joined the cluster %s; restarting Kubernetes", cluster)
            for unit in _CACHING_UNITS:  # one command for each, because a machine may lack some of them
                run(["systemctl", "--no-block", "try-restart", unit])
        self._cluster = cluster
        return _PAUSE_S
