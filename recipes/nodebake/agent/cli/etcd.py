"""The commands that work on etcd: backup, recover, repair-etcd and maintain-etcd."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from nodebake.protocol import paths

from ..etcd import backups, maintenance, uploads
from ..etcd import client as etcd
from ..etcd.member.recover import recover as recover_cluster
from ..host import identity
from ..host.system import System
from ..status.target import AFTER_RECOVERY
from .requirements import require_etcd_key, require_root


def backup() -> None:
    """Write a backup of etcd, and print its path."""
    require_etcd_key(Path(paths.ETCD_BACKUP_KEY))
    file = backups.create(identity.environment(System()))
    if Path(paths.BACKUP_TARGET).exists():
        print(f"Wrote {file}. A timer uploads it. To do that now: sudo nodebake backup upload")
    else:
        print(f"Wrote {file}. Copy it to a location outside the cluster.")


def download_backup(name: str) -> None:
    """Download a backup into the current directory, and print its path."""
    require_root()
    print(f"Downloaded {uploads.download(System(), name, Path.cwd())}")


def recover(candidate: str | None, ended: Sequence[str], *, yes: bool) -> None:
    """Let etcd continue with a candidate. `ended` are the IDs of clusters whose writes may be lost."""
    require_etcd_key(etcd.PEER.key)
    if Path(paths.ETCD_MOUNT_UNIT).exists() and not Path(paths.ETCD_DATA).is_mount():
        problem = f"cannot recover etcd: {paths.ETCD_DATA} is not mounted, and its disk may have the newest data"
        raise etcd.EtcdError(problem, f"Follow {paths.RUNBOOK}/replace-a-disk.md")
    if recover_cluster(identity.environment(System())["NODE_NAME"], candidate, yes=yes, ended=ended):
        print(*AFTER_RECOVERY, sep="\n")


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
