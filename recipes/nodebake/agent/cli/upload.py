"""The command `nodebake backup upload`. It calls the target up to date only if the copies of the claims are, too."""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, datetime

from nodebake.protocol.errors import AgentError
from nodebake.protocol.exit_codes import ExitCode

from ..backup_store import target_status
from ..etcd import uploads
from ..host import identity
from ..host.system import System
from ..restore import bundles
from .requirements import require_root


def upload_backups(*, due: bool) -> ExitCode:
    """Upload the backups of etcd. With `due`, some may wait for the claims, and only the upload itself can fail."""
    require_root()
    system = System()
    is_control_plane = identity.identity(system).role == "control-plane"
    newest = uploads.upload(system, bundles.upload if is_control_plane else None, may_wait=due)
    if newest is None:
        print("This machine has no backup yet. To write one: sudo nodebake backup")
        return ExitCode.OK if due else ExitCode.FAILURE
    print(f"The newest backup at the target is {newest.name}.")
    if due:
        return ExitCode.OK
    if not is_control_plane:
        print("This machine does not copy volumes. To check their copies: kubectl nodebake status --cluster")
        return ExitCode.OK
    _report_claims(system)
    return ExitCode.OK


def note_etcd_backup(system: System) -> None:
    """Record the time of the target's newest backup of etcd, so that status on every control plane knows it."""
    from ..backup_store import lease
    from ..kube import masters  # these modules need `cryptography`, which only control planes have

    listed = uploads.listed(system)
    with masters.connect(system, lease.USER) as api:
        target_status.update(api, etcd_backup=listed[-1].backup.time.timestamp() if listed else 0)


def _report_claims(system: System) -> None:
    """Print the state of the claims' copies. Raise AgentError if a fault is known."""
    from ..backup import object_collector
    from ..backup_store import lease, session
    from ..kube import masters
    from ..status.cluster import copies, last_backups

    facts = copies.read(system)
    if facts and facts[0].problem:  # the operator may have repaired the target since the last run
        with suppress(AgentError, OSError), session.writing(system):  # this records the result
            facts = copies.read(system)
    if facts is None:
        print("The state of the volumes' copies is unknown, because this machine's API server does not answer.")
        return
    with suppress(AgentError, OSError):  # the next scheduled run records it
        note_etcd_backup(system)
    record, claims = facts
    if problems := [*copies.faults(system, record, claims), *copies.doubts(claims)]:
        summary = "cannot bring the backup target up to date: etcd is uploaded, but the volumes' backup has problems:"
        raise AgentError("\n  ".join([summary, *(problem.text for problem in problems)]))
    with masters.connect(system, lease.USER) as api:
        namespaces = object_collector.namespaces(api)
    due = last_backups.of_applications(system, record, claims, namespaces, datetime.now(UTC))
    for problem in due:
        print(f"Still to do: {problem.text}")
    if not due:
        print("The backup target is up to date.")
