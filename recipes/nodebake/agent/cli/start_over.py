"""Implement `nodebake backup start-over`: keep this installation instead of an earlier one."""

from __future__ import annotations

from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError, UsageError

from ..etcd import backup_target, backups, target_owner, uploads
from ..host import identity
from ..host.question import confirm
from ..host.system import System
from ..restore import bundles
from .requirements import require_root

_USER = "nodebake:apply"  # may write the inventory record
_STARTS = (
    "This starts the applications of this new cluster, without the data of an earlier installation.\n"
    "Data on a surviving disk stays there, and no pod gets it unasked."
)
_RENAMES = (
    "This renames the cluster's directory at the backup target, and deletes nothing.\n"
    "Nodebake no longer finds those backups, so `nodebake restore` cannot use them."
)
_KEEPS = "The backup target stays as it is. While it has an earlier installation's backups, this cluster writes none."


def start_over(*, keep_backups: bool = False, yes: bool) -> None:
    """Set all backups at the target aside, and let the applications of a new cluster start."""
    require_root()
    system = System()
    if identity.identity(system).role != "control-plane":
        raise UsageError("this machine is not a control plane", "Run this command on a control plane")
    from ..backup_store import session
    from ..controller.apply import first_start  # only control planes have `cryptography`
    from ..kube import masters

    with masters.connect(system, _USER) as api:
        is_waiting = first_start.is_waiting(api)
    has_target = bool(backup_target.settings(system).sections())
    renames = has_target and not keep_backups
    if not (is_waiting or renames):
        print("Nothing to do: no application waits, and no backups are to be set aside.")
        return
    if is_waiting and renames:
        _require_reachable(system)
    if is_waiting:
        print(_STARTS)
    if has_target:
        print(_RENAMES if renames else _KEEPS)
    if not confirm("Start over?", yes=yes):
        raise AgentError("cannot start over without confirmation", "Nothing was changed. Answer y, or add: --yes")
    if renames:
        print(f"The earlier backups, if there were any, are now in {session.start_over(system)} at the target.")
    if is_waiting:
        with masters.connect(system, _USER) as api:
            first_start.release(api)
        print("The applications start now. To watch them: sudo nodebake status --cluster")
    if renames:
        backups.create(identity.environment(system))  # older backups of etcd expect the earlier repository
        uploads.upload(system, bundles.upload)  # no site can be restored without the index
        print("The target has a new backup of etcd. To copy the claims now: sudo nodebake backup volumes")


def _require_reachable(system: System) -> None:
    try:
        with backup_target.attached(system) as target:
            target_owner.installation_of(target)
    except AgentError as error:
        remedy = (
            f"To start the applications without it, add --keep-backups. Or read {paths.RUNBOOK}/restore-the-cluster.md"
        )
        raise AgentError(error.problem, remedy) from error
