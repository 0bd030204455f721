"""Free the Lease of this machine's controller-manager after it has ended: nodebake release-lease

Its successor would otherwise wait for 15 s, in which no pod is created. Kubernetes 1.37 does this itself only with the
alpha feature ControllerManagerReleaseLeaderElectionLockOnExit.
"""

from __future__ import annotations

import socket

from ..host.system import System
from ..kube import masters
from ..kube.client import Api, get_object

LEASE = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/kube-controller-manager"


def main() -> None:
    with masters.connect(System(), "nodebake:release-lease") as api:
        release(api, socket.gethostname())


def release(api: Api, host_name: str) -> None:
    """Free the Lease if a process of this host has it. The write fails if another one has taken it meanwhile."""
    lease = get_object(api, LEASE)
    if lease.get("spec", {}).get("holderIdentity", "").rpartition("_")[0] == host_name:
        lease["spec"]["holderIdentity"] = ""
        api.call("PUT", LEASE, lease)
