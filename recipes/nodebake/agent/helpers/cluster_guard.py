"""Keep a machine from working for another cluster than the one that it has joined. nodebake-update.service runs this.

Two foundings from the same build have the same keys, so certificates cannot tell them apart. The UID of the namespace
kube-system can: it is new for each founding, and a recovery keeps it.
"""

from __future__ import annotations

import json
import logging
import select
from collections.abc import Callable
from pathlib import Path

from nodebake.protocol import paths
from nodebake.protocol.daemons import CONTROLLER

from ..host.files import write_atomic
from ..host.system import System, run
from ..kube.as_node import connect_as_node
from ..kube.client import ApiError

log = logging.getLogger(__name__)

_NAMESPACE = "/api/v1/namespaces/kube-system"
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
            while accept(json.loads(connection.exchange("GET", _NAMESPACE).checked())["metadata"]["uid"]):
                if connection.sock is None or select.select([connection.sock], [], [], _IDLE_S)[0]:
                    break
    except (OSError, ApiError) as error:  # `nodebake status` reports an API that does not answer
        log.debug("cannot read the identity of the cluster: %s", error)
    return _PAUSE_S


def accept(uid: str) -> bool:
    """Return whether this worker works for the cluster with this UID. Stop or start its kubelet accordingly."""
    joined = Path(paths.JOINED_CLUSTER)
    problem = Path(paths.OTHER_CLUSTER_PROBLEM)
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
