"""Bring all control planes to the site's generation, and then restore etcd. All functions raise AgentError or OSError.

New control planes install a finished bundle that another control plane offers (update/machine/catch_up.py). Those that
have bootstrapped an empty cluster meanwhile become new again when its generation record says that it is abandoned.
"""

from __future__ import annotations

import base64
import logging
import tempfile
from collections.abc import Collection, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from nodebake.protocol.updates.ancestry import Head

from ..backup import choice
from ..etcd import backups, database, uploads
from ..etcd import client as etcd
from ..etcd.member import observe, peers
from ..etcd.member.decide import RECOVER, describe_silence
from ..etcd.member.recover import recover
from ..etcd.member.state import MemberState, answering
from ..host.identity import identity
from ..host.system import System
from ..install import generation_record
from ..update.machine import behind, early_keys, new_machine, offers
from .bundles import Index
from .progress import Progress, wait

log = logging.getLogger(__name__)

_OLD_KEYS = (
    "WARNING: this backup is older than a key rotation, so its Secrets keep the old encryption key, and its tokens are"
    f" invalid. After the restore, replace the keys once more: {paths.RUNBOOK}/rotate-keys.md"
)
_ATTEMPTS = 3  # a recovery stops if members change their state, as they do just after their update
_WITHOUT = "To go on without a machine, interrupt this command, and add: --without NAME"


class Cluster(NamedTuple):
    """A working etcd cluster, and the UID of the namespace kube-system in it, or "" before Kubernetes has started."""

    id: str
    installation: str


def running_cluster(system: System) -> Cluster | None:
    """Return the cluster that answers this control plane, if any."""
    try:
        answer = generation_record.ask_etcd(system)
        response = answer.member.call("kv/range", {"key": etcd.encode(database.KUBE_SYSTEM.decode())})
    except etcd.EtcdError:
        return None
    [entry] = response.get("kvs", [{}])
    return Cluster(f"{int(answer.etcd_cluster):x}", database.uid_in(base64.b64decode(entry.get("value", ""))))


def is_restored(system: System, index: Index) -> bool:
    """Return whether etcd answers with the site's data."""
    cluster = running_cluster(system)
    return cluster is not None and cluster.installation == index.installation


def clusters_to_end(system: System, available: Sequence[uploads.Copy]) -> set[str]:
    """Return the IDs of the etcd clusters on the machines. Refuse if one of them has written a backup at the target."""
    members, _ = _member_states(system)
    found = {member.cluster for member in members if member.cluster}
    if cluster := running_cluster(system):
        found.add(cluster.id)
    if own := found.intersection(f"{copy.backup.cluster_id:x}" for copy in available):
        raise AgentError(
            f"cannot restore the site: machines still have the data of its etcd cluster {min(own)}, which may be newer",
            f"First run on an etcd member: {RECOVER}. Then run this command again",
        )
    return found


def abandon_other_cluster(system: System, index: Index, progress: Progress) -> None:
    """Take an empty cluster out of service, and wait until all control planes that are on have noticed that.

    They have to notice before any of them changes its CAs, because etcd may refuse them afterwards.
    """
    cluster = running_cluster(system)
    if cluster is None or cluster.installation == index.installation:
        return
    progress.abandoned[cluster.id] = cluster.installation
    progress.store(system)
    generation_record.synchronize(system, change=lambda record: replace(record, is_abandoned=True))
    planes = offers.control_planes(system, identity(system))

    def serving() -> str:
        addresses = ", ".join(plane.address for plane in planes if early_keys.serves_api(plane))
        return addresses and f"until the empty cluster has stopped on {addresses}"

    wait(serving)


def wait_for_generation(system: System, index: Index, progress: Progress) -> None:
    """Wait until this control plane has the files of the site's generation, or of a later one."""

    def obstacle() -> str:
        abandon_other_cluster(system, index, progress)  # the members may have bootstrapped just now
        is_current = behind.installed(system).highest.generation.number >= index.generation
        if is_current and not new_machine.is_changing(system):
            return ""
        problem = (system.text(paths.BEHIND) or "").removeprefix(behind.ABANDONED)
        return f"until this machine has installed generation {index.generation}. {problem}".strip()

    wait(obstacle)


def restore_etcd(system: System, index: Index, progress: Progress, absent: Collection[str]) -> None:
    """Wait until the members are ready, and replace their data with the backup, unless they have the site's data."""
    if is_restored(system, index):
        return

    def obstacle() -> str:
        if is_restored(system, index):
            return ""
        abandon_other_cluster(system, index, progress)  # members with different ISOs bootstrap only now
        if not system.exists(paths.ETCD_ROSTER):
            return (
                "for etcd, which has its own machines. Run on one of them:"
                f" sudo nodebake backup download {progress.backup} && {RECOVER} {Path(progress.backup).name}"
            )
        return _unready_members(system, index, progress, absent)

    with tempfile.TemporaryDirectory(dir=system.path(paths.UPDATE_FOLDER)) as folder:
        file = uploads.download(system, progress.backup, Path(folder))
        _verify(system, file, index)
        for attempts_left in reversed(range(_ATTEMPTS)):
            wait(obstacle)
            if is_restored(system, index):
                return
            ended = clusters_to_end(system, uploads.listed(system))
            ended.update(member.remembered for member in _member_states(system)[0])
            try:
                recover(identity(system).node, str(file), yes=True, ended=ended)
            except etcd.EtcdError as error:
                if not attempts_left:
                    raise
                log.warning("%s; trying again", error.problem)
            else:
                return


def _verify(system: System, file: Path, index: Index) -> None:
    """Raise AgentError unless a file is an intact backup of the site, with which this control plane may serve."""
    remedy = "Choose another backup of etcd from `sudo nodebake backup list`, and add: --copy NAME"
    try:
        with backups.opened(file) as snapshot:
            if not (backups.has_current_key(file) or choice.ask_about_retired_key(f"etcd's backup {file.name}")):
                raise AgentError(f"cannot restore {file.name}: nobody has accepted its retired key", remedy)
            installation = database.installation(snapshot)
            finished = generation_record.in_snapshot(snapshot).finished
    except etcd.EtcdError as error:
        raise AgentError(error.problem, remedy) from error
    if installation != index.installation:
        raise AgentError(f"cannot restore {file.name}: it is from another installation of the cluster", remedy)
    if reason := behind.reason(behind.installed(system), finished):  # no API server would start
        raise AgentError(f"cannot restore {file.name}, which is newer than the saved bundles: {reason}", remedy)
    if index.record.finished and (finished.keys.number if finished else 0) < index.record.finished.keys.number:
        log.warning("%s", _OLD_KEYS)


def _unready_members(system: System, index: Index, progress: Progress, absent: Collection[str]) -> str:
    members, silence = _member_states(system, absent)
    if silence:
        return f"for all control planes, which install their update first: {silence}. {_WITHOUT}"
    if late := [member.name for member in members if member.name not in absent and _is_behind(member, index)]:
        return f"until {', '.join(late)} have generation {index.generation}. To see why, run there: nodebake status"
    if any(member.record.origin.is_recovered and member.cluster not in progress.abandoned for member in members):
        return f"for the etcd cluster that was restored earlier. If it does not start, run: {RECOVER}"
    return ""


def _is_behind(member: MemberState, index: Index) -> bool:
    head = Head.parse(member.lineage)
    return head is None or head.generation.number < index.generation


def _member_states(system: System, absent: Collection[str] = ()) -> tuple[Sequence[MemberState], str]:
    """Return the members that answer, and the description of the other members that are not declared absent."""
    if not system.exists(paths.ETCD_ROSTER):
        return [], ""
    local = observe.state(identity(system).node, etcd.PEER)
    answers = peers.ask_all(local, etcd.PEER)
    excused = {local.roster.get(name) for name in absent}
    expected = {url: answer for url, answer in answers.items() if url not in excused}
    return [local, *answering(answers)], describe_silence(local, expected)
