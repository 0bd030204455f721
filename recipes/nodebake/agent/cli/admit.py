"""The command `nodebake admit`."""

from __future__ import annotations

from datetime import UTC, datetime

from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError

from ..host import generations
from ..host.system import System
from .requirements import local_content_service


def admit(name: str) -> None:
    """Let a reinstalled worker join the cluster."""
    local_content_service()  # fails unless this is root on a control plane. Other machines lack `cryptography`
    from ..controller import inventory
    from ..controller.nodes import admission
    from ..kube import masters

    system = System()
    try:
        desired = inventory.read_artifact(system.path(paths.NODE_JSON).parent)
    except (ValueError, LookupError, TypeError):  # the error might quote a secret
        raise AgentError("this machine's files are damaged or being updated", "Run: sudo nodebake status") from None
    head = generations.record(system).newest
    with masters.connect(system, "nodebake:admit") as api:
        until = admission.admit(api, desired, head.facts if head else {}, name, datetime.now(UTC))
    print(f"{name} may join until {until:%Y-%m-%d %H:%M} UTC. Install the machine from its ISO, unless it is waiting.")
