"""Implement `nodebake restore`: this member starts a cluster from a backup, and the others join that cluster."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path

from ...host.system import run
from .. import backups
from ..client import PEER, EtcdError
from . import data, lineage, peers, roster
from .decide import Answer, Running

_WAIT_S = 600


def restore(name: str, file: Path, say: Callable[[str], None], *, replace: bool) -> None:
    """Restore a backup, and wait until all members that are on have its data.

    name: of this machine
    replace: also if the cluster works

    Raises EtcdError or OSError. Nothing has changed if the backup is refused.
    """
    members = roster.read().members
    say(f"decrypting and verifying {file}")
    with backups.opened(file) as database:
        answers = peers.survey(members.values(), PEER)
        running = [url for url, answer in answers.items() if isinstance(answer, Running)]
        if not replace and (reason := _may_work(answers, running)):
            raise EtcdError(f"{reason}. To discard all changes since the backup: nodebake restore --replace {file}")
        say("restoring the database")
        revisions = [mine.revision if (mine := lineage.remembered()) else 0]
        for url in running:
            with suppress(EtcdError, OSError):
                revisions.append(peers.revision(url, PEER))
        member = data.stage_restored(database, name, members[name], after=max(revisions))
    data.stop_etcd()
    run(["systemctl", "--no-block", "start", "etcd.service"])  # an administrator may have stopped it
    present = {other: url for other, url in members.items() if other == name or not isinstance(answers[url], str)}
    say(f"waiting until these members have the data: {', '.join(present)}")
    end = time.monotonic() + _WAIT_S
    while data.is_staged() or not _are_one_cluster(list(present.values())):
        if time.monotonic() > end:
            raise EtcdError("the backup is in place, but not all members serve it yet. On each one: nodebake status")
        time.sleep(1)
    if (mine := lineage.position(peers.client(members[name], PEER))) and mine.member != member:
        raise EtcdError("the cluster has recovered from another member's data instead. Try again with --replace")
    say("The backup is restored. Other etcd machines join by themselves when they are on.")


def _may_work(answers: Mapping[str, Answer], running: list[str]) -> str | None:
    if any(lineage.position(peers.client(url, PEER)) for url in running):
        return "etcd works"
    silent = [url for url, answer in answers.items() if isinstance(answer, str)]
    if silent and 2 * (len(silent) + len(running)) > len(answers):
        return f"members that do not answer may have newer data: {', '.join(silent)}"
    return None


def _are_one_cluster(urls: list[str]) -> bool:
    positions = [lineage.position(peers.client(url, PEER)) for url in urls]
    return all(positions) and len({position.cluster for position in positions if position}) == 1
