"""Read the state of this machine from its disk and from its etcd member."""

from __future__ import annotations

import logging
from contextlib import suppress
from dataclasses import asdict, replace
from datetime import UTC, datetime
from pathlib import Path

from nodebake.protocol import paths
from nodebake.protocol.types import Json
from nodebake.protocol.updates.ancestry import Head

from ...host import generations
from ...host.system import System
from .. import backups, database
from ..client import Credentials, Etcd, EtcdError, current_revision, metrics
from . import data, peers, removal, replay, roster
from .recovery import Candidate, CandidateKind
from .state import ListedMember, MemberRecord, MemberState, Quorum

log = logging.getLogger(__name__)

_NODES = "/registry/minions/"
_MORE_THAN_FOUNDERS = 10  # so many Nodes cannot all be initial members of etcd


def state(name: str, credentials: Credentials) -> MemberState:
    """Return the state of this machine. `credentials` are its peer credentials."""
    is_running = data.is_running()  # first, because start-etcd changes the other facts until etcd runs
    machines = roster.read()
    record = data.read_record()
    local = MemberState(
        name,
        machines.members,
        machines.generation,
        record,
        has_log=data.has_log(),
        is_running=is_running,
        revision=max(database.revision(data.FOLDER / data.DATABASE) or 0, record.replayed),
        remembered=remembered(),
        objection=_objection(name, machines),
        ending=data.ending(),
        lineage=_lineage(generations.highest(System())),
        cluster_lineage=_lineage(generations.record(System()).newest),
    )
    # Without a leader, etcd lets requests wait until their timeout.
    if is_running and "\netcd_server_has_leader 0" not in metrics():
        try:
            return replace(local, quorum=_quorum(peers.client(local.url, credentials), record))
        except EtcdError as error:
            log.debug("this etcd member has no majority: %s", error)
    return local


def _lineage(head: Head | None) -> str:
    return head.lineage.to_json() if head else ""


def remembered() -> str:
    """Return the ID of the etcd cluster that this machine has joined last, or ""."""
    with suppress(FileNotFoundError):
        return Path(paths.ETCD_JOINED_CLUSTER).read_text(errors="replace").strip()
    return ""


def _objection(name: str, machines: roster.Roster) -> str:
    if any(Path(paths.ETCD_BACKUPS).glob("*.age")):
        return f"{name} has backups in {paths.ETCD_BACKUPS}"
    if data.set_aside_folders() or remembered():
        return f"{name} has been a member of an etcd cluster"
    if datetime.now(UTC) >= machines.install_by:
        return "installBy (the deadline for installing machines) has passed, so the cluster is probably not new"
    return ""


def _quorum(etcd: Etcd, record: MemberRecord) -> Quorum:
    listing = etcd.call("cluster/member/list", {"linearizable": True})
    own_id = listing["header"]["member_id"]
    status = etcd.call("maintenance/status", {})
    corruption = [error for error in status.get("errors", ()) if "CORRUPT" in error]
    quorum = Quorum(
        f"{int(listing['header']['cluster_id']):x}",
        tuple(map(_listed_member, listing["members"])),
        is_leader=status.get("leader") == own_id,
        is_corrupt=any(own_id in error for error in corruption),
    )
    if corruption:  # etcd refuses all reads until the alarm is cleared
        return quorum
    nodes = {} if record.origin.is_joined else etcd.read_prefix(_NODES, keys_only=True, limit=_MORE_THAN_FOUNDERS)
    return replace(quorum, retired=removal.retired(etcd), nodes=tuple(nodes))


def _listed_member(fields: Json) -> ListedMember:
    name = fields["name"] if fields.get("clientURLs") else ""  # etcd knows a founder's name before the founder starts
    return ListedMember(int(fields["ID"]), name, fields["peerURLs"][0], "isLearner" in fields)


def candidates(name: str) -> list[Candidate]:
    """Return the data on this machine from which a cluster can continue."""
    folders = {data.FOLDER: (CandidateKind.MEMBER, name)}
    folders |= {folder: (CandidateKind.SET_ASIDE, str(folder)) for folder in data.set_aside_folders()}
    listed = []
    for folder, (kind, label) in folders.items():
        file = folder / data.DATABASE
        if file.exists() or data.has_log(folder):
            contents, problem = _examine(folder)
            contents = replace(contents, cluster=data.read_record(folder).origin.cluster)
            written = (file if file.exists() else folder).stat().st_mtime
            listed.append(Candidate(kind, name, label, written=written, problem=problem, **asdict(contents)))
    for backup, path in sorted(backups.listed(System()).items(), reverse=True):
        contents = replace(backups.contents(Path(path)), cluster=f"{backup.cluster_id:x}")
        listed.append(Candidate(CandidateKind.BACKUP, name, path, written=backup.time.timestamp(), **asdict(contents)))
    return listed


def _examine(folder: Path) -> tuple[database.Contents, str]:
    """Return what etcd finds in a data folder, and why writes may be missing."""
    if folder == data.FOLDER and (revision := current_revision()):
        with suppress(EtcdError):  # etcd may change pages meanwhile
            return replace(database.inspect(folder / data.DATABASE), revision=revision), ""
        return database.Contents(revision), ""
    try:
        with replay.replayed(folder) as result:
            return result.contents, result.problem
    except EtcdError as error:
        return database.Contents(), error.reason
