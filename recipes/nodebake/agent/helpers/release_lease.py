"""Free the Lease of this machine's controller-manager after it has ended: nodebake release-lease

Its successor would otherwise wait for 15 s, in which no pod is created. Kubernetes 1.37 does this itself only with the
alpha feature ControllerManagerReleaseLeaderElectionLockOnExit.
"""

from __future__ import annotations

import socket

from ..host.identity import identity
from ..host.system import System
from ..kube import masters
from ..kube.client import Api, get_object

LEASE = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/kube-controller-manager"


def main() -> None:
    system = System()
    host_name = socket.gethostname()
    # The Lease names its holder by the host name. On the operator's own Linux, all machines may be called localhost,
    # and a standby would then free the Lease of a leader that still acts. Only a node's name is surely unique.
    if identity(system).node in (host_name.lower(), host_name.lower().partition(".")[0]):
        with masters.connect(system, "nodebake:release-lease") as api:
            release(api, host_name)


def release(api: Api, host_name: str) -> None:
    """Free the Lease if a process of this host has it. The write fails if another one has taken it meanwhile."""
    lease = get_object(api, LEASE)
    if lease.get("spec", {}).get("holderIdentity", "").rpartition("_")[0] == host_name:
        lease["spec"]["holderIdentity"] = ""
        api.call("PUT", LEASE, lease)
