"""Wait until it is safe to start etcd, then replace this process with etcd."""

from __future__ import annotations

import json
import logging
import os
import secrets
import socket
import time
from collections.abc import Sequence
from dataclasses import asdict, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import NoReturn

from ...protocol import paths
from ..client import Credentials, EtcdError
from . import data, evidence, lineage, peers, roster
from .decide import NEW_CLUSTER, Agree, Empty, Enrol, Running, Start, Wait, decide

log = logging.getLogger(__name__)

_LISTEN_S = 0.25  # a running etcd calls each of its members ten times in a second


def main(etcd_command: Sequence[str]) -> NoReturn:
    """Start etcd as soon as it is safe.

    Args:
        etcd_command: The command line of etcd, each flag as --name=value.
    """
    flags = dict(word.removeprefix("--").split("=", 1) for word in etcd_command[1:] if "=" in word)
    name = flags["name"]
    machines = roster.read()
    credentials = Credentials(
        Path(flags["peer-cert-file"]), Path(flags["peer-key-file"]), Path(flags["peer-trusted-ca-file"])
    )
    data.claim()
    data.activate_staged()
    _replace_data(name, machines, credentials)
    while not data.exists() and data.DATABASE.exists() and not data.BEGINNING.exists():
        _report(
            f"etcd's write-ahead log {data.FOLDER}/wal is missing, but its database exists. "
            f"Put the folder wal back, or move {data.FOLDER} away to let this member join again without data"
        )
        time.sleep(60)
    step = Start(flags["initial-cluster"], "existing") if data.exists() else _wait(name, machines, credentials)
    _report("")
    cluster_flags = [f"--initial-cluster={step.cluster}", f"--initial-cluster-state={step.state}"]
    if step.token:
        cluster_flags.append(f"--initial-cluster-token={step.token}")
    log.debug("starting etcd with %s", " ".join(cluster_flags))
    os.execv(etcd_command[0], [*etcd_command, *cluster_flags])  # noqa: S606


def _replace_data(name: str, machines: roster.Roster, credentials: Credentials) -> None:
    """Set outdated data aside before any client can read it, or rescue the data if that was decided."""
    own_position = lineage.remembered()
    reason = None
    if own_position:
        answers = peers.survey(machines.members.values(), credentials)
        reason = lineage.why_outdated(own_position, answers, credentials)
    if reason:
        log.warning("this etcd member sets its outdated data aside, and joins again without data: %s", reason)
        data.stage_empty()
    elif data.take_rescue():
        try:
            data.stage_restored(data.DATABASE, name, machines.members[name], after=0)
        except (EtcdError, OSError) as error:
            log.error("cannot rebuild the etcd cluster from the data of this member: %s", error)
    data.activate_staged()


def _wait(name: str, machines: roster.Roster, credentials: Credentials) -> Start:
    """Talk to the other members until this empty member may start."""
    members = machines.members
    state = _save(replace(_load(), members=tuple(members.values())))
    listener = peers.Listener(members[name], credentials, state)
    last = ""
    reported = ""
    time.sleep(_LISTEN_S)
    while True:
        confirmed = _take_confirmed()
        answers = peers.query({other: url for other, url in members.items() if other != name}, credentials)
        callers = {other: url for other, url in listener.callers.items() if other not in members}
        later = {
            other: answer for other, answer in peers.query(callers, credentials).items() if isinstance(answer, Running)
        }
        everybody = members | {other: callers[other] for other in later}
        state = replace(state, members=tuple(everybody.values()))
        listener.state = state
        step = decide(name, everybody, state, answers | later, confirmed)
        log.debug("answers: %s; next step: %s", answers | later, step)
        if isinstance(step, Start):
            return step
        if isinstance(step, Agree):
            objection = _objection(machines) if step.is_proposal and NEW_CLUSTER not in confirmed else ""
            state = replace(state, objection=objection) if objection else replace(state, agreement=step.agreement)
            listener.state = _save(state)  # only after saving, because the other members rely on the state on the disk
            continue
        if isinstance(step, Enrol):
            step = _enrol(step, name, machines, credentials)
        if step.reason == last and last != reported:  # ignore a short wait, as for a member that is starting etcd
            _report(step.reason)
            reported = step.reason
        last = step.reason
        time.sleep(1)


def _objection(machines: roster.Roster) -> str:
    """Return a reason to doubt that the cluster is new, or ""."""
    if node := evidence.find_node(machines.kubelets):
        return f"the cluster is not new: {node} has been a node of this cluster"
    if any(Path(paths.ETCD_BACKUPS).glob("*.age")):
        return f"there are backups in {paths.ETCD_BACKUPS}"
    if datetime.now(UTC) >= machines.install_by:
        return (
            "installBy has passed, so the cluster is probably not new (installBy is the deadline for installing"
            " machines)"
        )
    return ""


def _enrol(step: Enrol, name: str, machines: roster.Roster, credentials: Credentials) -> Wait:
    etcd = peers.client(secrets.choice(step.voters), credentials)
    url = machines.members[name]
    try:
        if url not in roster.newest_members(etcd, machines).values():
            return Wait(
                f"{name} was removed from the cluster file, and may not join etcd. Switch {name} off. "
                f"If {name} should be a member, copy its newest node.tar into a folder DIR there, and run:"
                " sudo nodebake apply DIR"
            )
        if step.predecessor is None:
            etcd.call("cluster/member/add", {"peerURLs": [url], "isLearner": True})
        else:
            etcd.call("cluster/member/remove", {"ID": str(step.predecessor)})
    except EtcdError as error:
        return Wait(f"cannot join the etcd cluster yet: {error.reason}. Switch on all other etcd machines")
    return Wait(f"{name} is joining the etcd cluster")


def _take_confirmed() -> list[str]:
    try:
        words = data.CONFIRMED.read_text().split()
        data.CONFIRMED.unlink()
    except FileNotFoundError:
        return []
    return words


def _report(text: str) -> None:
    """Report why the member waits, to the journal and to systemd. `nodebake status` reads it from systemd."""
    if text:
        log.info("waiting to start etcd: %s", text)
    if address := os.environ.get("NOTIFY_SOCKET"):
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
            systemd.sendto(f"STATUS={text}".encode(), address.replace("@", "\0", 1) if address[0] == "@" else address)


def _load() -> Empty:
    """Return the state that this member stored earlier, or a new state."""
    try:
        return peers.empty(json.loads(data.BEGINNING.read_text()))
    except (OSError, ValueError, LookupError, TypeError, AttributeError):
        return Empty(secrets.token_hex(16))


def _save(state: Empty) -> Empty:
    data.FOLDER.mkdir(mode=0o700, exist_ok=True)
    data.write(data.BEGINNING, json.dumps(asdict(state)))
    return state
