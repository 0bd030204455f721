"""The command `nodebake retire`."""

from __future__ import annotations

import signal

from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError

from ..etcd import backup_target
from ..etcd.client import PEER
from ..etcd.member import observe, peers
from ..etcd.member.state import answering
from ..host import slots
from ..host.identity import identity
from ..host.question import confirm
from ..host.system import System, run
from ..retire import disks, folders
from .requirements import require_root

_UNCHANGED = "Nothing was changed. Run the command again"


def retire(*, ignore_etcd: bool) -> None:
    """Show what would be erased, ask for the machine's name, and erase."""
    require_root()
    system = System()
    name = identity(system).node
    erasure = _plan(system, name, ignore_etcd=ignore_etcd)
    print("\n".join(erasure.lines))
    if not name or not confirm(f"DESTROY the keys and data of {name}?", [name]):
        raise AgentError("that is not the machine's name", _UNCHANGED)
    if _plan(system, name, ignore_etcd=ignore_etcd) != erasure:
        raise AgentError("its disks changed after the confirmation prompt", _UNCHANGED)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # the connection may end when the services stop
    erasure.carry_out(system)


def _plan(system: System, name: str, *, ignore_etcd: bool) -> disks.DiskErasure | folders.FolderErasure:
    if not ignore_etcd and (system.exists(paths.ETCD_ROSTER) or system.exists(paths.ETCD_MEMBER_DATA)):
        _check_etcd(name)
    mount_point = backup_target.mount_point(system)
    # A container sees the kernel arguments and the disks of its host.
    if slots.running(system) and run(["systemd-detect-virt", "--container"]).text.strip() == "none":
        return disks.plan(system, mount_point)
    return folders.plan(system, mount_point)


def _check_etcd(name: str) -> None:
    """Raise AgentError unless a majority of this machine's etcd cluster works without this member."""
    local = observe.state(name, PEER)
    quorums = [machine.quorum for machine in (local, *answering(peers.ask_all(local, PEER))) if machine.quorum]
    remedy = f"Nothing was changed. Read {paths.RUNBOOK}/add-and-remove-machines.md"
    if any(quorum.listed(local.url) for quorum in quorums):
        raise AgentError(f"etcd still needs its member {name}", remedy)
    if (local.cluster or local.remembered) not in {quorum.cluster for quorum in quorums}:
        raise AgentError(f"no majority of its etcd cluster answers, so {name} may have the only copy of data", remedy)
