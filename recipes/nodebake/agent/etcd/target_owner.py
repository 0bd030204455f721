"""Keep the backups of two installations apart. CLUSTER/installation names the one that may write to the target."""

from __future__ import annotations

import re
from datetime import datetime

from nodebake.protocol.errors import AgentError

from ..host.identity import identity
from .backup_target import Target

_INSTALLATION = "installation"  # has the UID of the namespace kube-system
_MOVING = "moving to "  # replaces that UID while set_aside() works, followed by the directory's new name


def installation_of(target: Target) -> str:
    """Return the installation that the target belongs to, or "". During set_aside(), it matches no installation."""
    return target.read(_INSTALLATION)


def require_own(target: Target, installation: str) -> None:
    """Raise AgentError if the target belongs to another installation. Otherwise mark it as that of this one.

    Machines that are installed again from their ISOs bootstrap an empty cluster with the same name and keys. Only the
    UID of kube-system differs, and a restore brings the earlier UID back.
    """
    owner = target.read(_INSTALLATION)
    if not owner and not target.find(_INSTALLATION):
        target.write(_INSTALLATION, installation)
        owner = target.read(_INSTALLATION)
    if owner.startswith(_MOVING):
        raise AgentError(
            "cannot write to the backup target: `nodebake backup start-over` has not finished",
            "If that command was interrupted, run it again on a control plane: sudo nodebake backup start-over",
        )
    if owner != installation:
        raise AgentError(
            "cannot write to the backup target: it has the backups of an earlier installation, from which the site can"
            " be restored with `sudo nodebake restore site`",
            "To keep this installation instead, run on a control plane: sudo nodebake backup start-over",
        )


def set_aside(target: Target, now: datetime) -> str:
    """Rename the cluster's directory at the target, and return its new name.

    S3 moves one object at a time. Meanwhile no machine may write, and a repetition continues with the same name.
    """
    cluster = identity(target.system).cluster
    name = f"{cluster}.{now:%Y%m%d-%H%M%S}"
    if not target.find("**"):
        return name
    owner = target.read(_INSTALLATION)
    if interrupted := re.fullmatch(rf"{_MOVING}({re.escape(cluster)}\.[0-9-]+)", owner):
        name = interrupted[1]
    else:
        if owner:
            target.rclone("write to", "copyto", target.path(_INSTALLATION), f"target:{name}/{_INSTALLATION}")
        target.write(_INSTALLATION, f"{_MOVING}{name}")
    target.rclone("rename at", "move", f"--exclude=/{_INSTALLATION}", target.path(), f"target:{name}/")
    target.rclone("delete from", "deletefile", target.path(_INSTALLATION))
    return name
