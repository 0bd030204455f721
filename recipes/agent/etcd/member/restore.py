"""Implement `nodebake restore`: this member starts a cluster from a backup, and the others join that cluster."""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from ...host.system import run
from .. import backups
from ..client import PEER, EtcdError
from . import data, lineage, peers, roster
from .decide import Answer, Running

log = logging.getLogger(__name__)

_WAIT_S = 600


def restore(name: str, file: Path, *, replace: bool) -> None:
    """Restore a backup, and wait until all members that are on have its data.

    Args:
        name: Name of this machine.
        file: A file of `nodebake backup`.
        replace: Also restore if the cluster works.

    Raises:
        EtcdError: The backup is refused, and nothing has changed. Or not all members have got its data.
    """
    members = roster.read().members
    log.info("decrypting and verifying the backup %s", file)
    with backups.opened(file) as database:
        answers = peers.survey(members.values(), PEER)
        running = [url for url, answer in answers.items() if isinstance(answer, Running)]
        if not replace and (reason := _may_work(answers, running)):
            raise EtcdError(
                f"cannot restore the backup without losing newer data: {reason}",
                f"To discard all changes since the backup: sudo nodebake restore --replace {file}",
            )
        log.info("restoring etcd's database from the backup")
        stored_position = lineage.remembered()
        revisions = [stored_position.revision if stored_position else 0]
        for url in running:
            with suppress(EtcdError, OSError):
                revisions.append(peers.revision(url, PEER))
        member = data.stage_restored(database, name, members[name], after=max(revisions))
    data.stop_etcd()
    run(["systemctl", "--no-block", "start", "etcd.service"])  # an administrator may have stopped it
    present = {other: url for other, url in members.items() if other == name or not isinstance(answers[url], str)}
    log.info("waiting until these etcd members have the restored data: %s", ", ".join(present))
    end = time.monotonic() + _WAIT_S
    while data.is_staged() or not _are_one_cluster(list(present.values())):
        if time.monotonic() > end:
            raise EtcdError(
                "cannot finish the restore: the backup is in place, but not all etcd members serve its data yet",
                "To see why, run on each etcd machine: sudo nodebake status",
            )
        time.sleep(1)
    own_position = lineage.position(peers.client(members[name], PEER))
    if own_position and own_position.member != member:
        raise EtcdError(
            "cannot restore the backup: meanwhile etcd has recovered from the data of another member",
            f"To replace that data by the backup: sudo nodebake restore --replace {file}",
        )


def _may_work(answers: Mapping[str, Answer], running: list[str]) -> str | None:
    if any(lineage.position(peers.client(url, PEER)) for url in running):
        return "etcd works, and has its present data"
    unreachable = [url for url, answer in answers.items() if isinstance(answer, str)]
    if unreachable and 2 * (len(unreachable) + len(running)) > len(answers):
        return f"etcd members that do not answer may have newer data: {', '.join(unreachable)}"
    return None


def _are_one_cluster(urls: list[str]) -> bool:
    positions = [lineage.position(peers.client(url, PEER)) for url in urls]
    return all(positions) and len({position.cluster for position in positions if position}) == 1
