"""List the machines for `nodebake status --cluster`, and for rollouts that have no update bundle.

The list has the format of a manifest, without artifacts and without a signature. Only control planes read the list,
and no machine would install anything from it.
"""

from __future__ import annotations

from nodebake.protocol import paths
from nodebake.protocol.errors import UpdateError
from nodebake.protocol.typed_json import UnreadableRecord
from nodebake.protocol.updates.generation import Generation, Lineage
from nodebake.protocol.updates.rotation import Keys
from nodebake.protocol.updates.update_round import MachineEntry, UpdateRound

from ...content.node_users import USERS_FILE
from ...controller import inventory
from ...host.system import System


def read(system: System) -> UpdateRound:
    """Return the machines in this control plane's node files, except the denied machines.

    Raises:
        UpdateError: A file is missing or damaged.
    """
    try:
        listed = inventory.parse(system.path(paths.INVENTORY).read_bytes())
        servers = USERS_FILE.parse(system.path(paths.CONTENT_USERS).read_bytes()).servers
        machines = {name: MachineEntry(role) for name, role in servers.items()}
    except (OSError, UnreadableRecord) as error:
        raise UpdateError(
            f"cannot list the cluster's machines: {paths.INVENTORY} or {paths.CONTENT_USERS} is missing or damaged",
            "Run this command on another control plane",
        ) from error
    workers = [name for name, kubelet in listed.kubelets.items() if kubelet.role == "worker" and not kubelet.denied]
    machines |= dict.fromkeys(workers, MachineEntry("worker"))
    return UpdateRound(Lineage(Generation(listed.generation)), {}, Keys(), machines)
