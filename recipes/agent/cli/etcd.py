"""The commands that work on etcd: backup, restore, confirm-empty, confirm-new, repair-etcd and maintain-etcd."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from ..etcd import backups, maintenance
from ..etcd import client as etcd
from ..etcd.member.confirm import confirm
from ..etcd.member.restore import restore as restore_backup
from ..host import identity
from ..host.system import System
from ..protocol import paths
from .requirements import require_etcd_key


def backup() -> None:
    """Write a backup of etcd, and print its path."""
    require_etcd_key(Path(paths.ETCD_BACKUP_KEY))
    file = backups.create(identity.environment(System()))
    print(f"Wrote {file}. Copy it to a place outside of the cluster.")


def restore(file: Path, *, replace: bool) -> None:
    """Return the whole cluster to a backup. `replace` allows that even if etcd works."""
    require_etcd_key(etcd.PEER.key)
    restore_backup(_node_name(), file, replace=replace)
    print("The backup is restored. Other etcd machines join by themselves when they are on.")


def confirm_empty(names: Sequence[str]) -> None:
    """Let etcd start without the named members, which are off and have no data."""
    _confirm(names, is_new=False)


def confirm_new(names: Sequence[str]) -> None:
    """Let etcd start an empty cluster without the named members, although a cluster has run before."""
    _confirm(names, is_new=True)


def repair() -> None:
    """Compact and defragment the databases of all members, and print their sizes."""
    require_etcd_key(etcd.PEER.key)
    client = etcd.Etcd(etcd.CLIENT)
    maintenance.repair(client)
    for member in client.members():
        print(f"{member.name}: {member.database or 'does not answer'}")


def maintain() -> None:
    """Compact and defragment the databases that are nearly full."""
    require_etcd_key(etcd.PEER.key)
    maintenance.maintain(etcd.Etcd(etcd.CLIENT))


def _confirm(names: Sequence[str], *, is_new: bool) -> None:
    require_etcd_key(etcd.PEER.key)
    confirm(_node_name(), names, is_new=is_new)
    print(f"The etcd cluster starts without {', '.join(names) or 'data'}. To see the progress: sudo nodebake status")


def _node_name() -> str:
    return identity.environment(System())["NODE_NAME"]
