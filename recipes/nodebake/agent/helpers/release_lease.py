"""Free the Lease of this machine's controller-manager after it has ended: nodebake release-lease

Its successor would otherwise wait for 15 s, in which no pod is created. Kubernetes 1.37 does this itself only with the
alpha feature ControllerManagerReleaseLeaderElectionLockOnExit.
"""

from __future__ import annotations

import socket

from nodebake.protocol import paths

from ..host.identity import identity
from ..host.system import System
from ..kube import api_servers, masters
from ..kube.client import Api, get_object

LEASE = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/kube-controller-manager"


def main() -> None:
    system = System()
    host_name = socket.gethostname()
    if _is_unique(system, host_name):
        with masters.connect(system, "nodebake:release-lease") as api:
            release(api, host_name)


def _is_unique(system: System, host_name: str) -> bool:
    """Return whether a host name stands for this control plane alone.

    The Lease names its holder by the host name. On the operator's own Linux, all machines may be called localhost,
    and a standby would then free the Lease of a leader that still acts.
    """
    is_named_as_node = identity(system).node in (host_name.lower(), host_name.lower().partition(".")[0])
    return is_named_as_node or len(api_servers.listed(system.text(paths.API_SERVERS) or "")) == 1


def release(api: Api, host_name: str) -> None:
    """Free the Lease if a process of this host has it. The write fails if another one has taken it meanwhile."""
    lease = get_object(api, LEASE)
    if lease.get("spec", {}).get("holderIdentity", "").rpartition("_")[0] == host_name:
        lease["spec"]["holderIdentity"] = ""
        api.call("PUT", LEASE, lease)
