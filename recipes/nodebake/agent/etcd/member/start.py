"""Carry out the steps of a member that does not run, until this process may become etcd: nodebake start-etcd"""

from __future__ import annotations

import logging
import os
import socket
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from urllib.parse import urlsplit

from nodebake.protocol.machine.daemons import ETCD_PEER_PORT

from ..client import Credentials, EtcdError
from . import data, evidence, observe, peers, removal, replay, roster
from .decide import Enrol, Remove, Search, SetAside, Start, Step, StoreRecord, Wait, decide
from .state import MemberState

log = logging.getLogger(__name__)

_LISTEN_S = 1.0  # a running etcd calls each of its members ten times in a second
_SHORT_PAUSE_S = 0.2  # after a change, because other members may be about to change too
_PAUSE_S = 1.0


def main(etcd_command: Sequence[str]) -> None:
    """Start etcd as soon as it is safe. If this function returns, systemd runs it again.

    Args:
        etcd_command: The command line of etcd, each flag as --name=value.
    """
    flags = dict(word.removeprefix("--").split("=", 1) for word in etcd_command[1:] if "=" in word)
    credentials = Credentials(
        Path(flags["peer-cert-file"]), Path(flags["peer-key-file"]), Path(flags["peer-trusted-ca-file"])
    )
    step = _wait(flags["name"], credentials)
    _report("")
    data.claim()
    if data.is_staged() or step.record.origin.cluster in data.ending():  # `nodebake recover` began after the decision
        return
    members = ",".join(f"{name}={url}" for name, url in step.members.items())
    cluster_flags = [f"--initial-cluster={members}", f"--initial-cluster-state={'new' if step.token else 'existing'}"]
    if step.token:
        cluster_flags.append(f"--initial-cluster-token={step.token}")
    log.debug("starting etcd with %s", " ".join(cluster_flags))
    os.execv(etcd_command[0], [*etcd_command, *cluster_flags])  # noqa: S606


def _wait(name: str, credentials: Credentials) -> Start:
    local = observe.state(name, credentials)
    if not local.has_data:
        data.change_record(lambda record: replace(record, has_searched=False))
        # A cluster that the roster of an old ISO does not know shows itself by calling this machine's peer port.
        peers.Listener((urlsplit(local.url).hostname or "", ETCD_PEER_PORT), credentials, {})
        time.sleep(_LISTEN_S)
    last_reason = ""
    repeats = 0
    while True:
        data.activate_staged()
        local = observe.state(name, credentials)
        step = decide(local, peers.ask_all(local, credentials))
        log.debug("next step: %s", step)
        if isinstance(step, Start) and _store_for_start(local, step):
            return step
        try:
            reason = _carry_out(step, local, credentials)
        except EtcdError as error:
            reason = f"cannot join the etcd cluster yet: {error.reason}. Power on all other etcd machines"
        repeats = repeats + 1 if reason == last_reason else 0
        last_reason = reason
        if reason and repeats == _PAUSE_S / _SHORT_PAUSE_S:  # ignore a short wait, as for a member that is starting
            _report(reason)
        if reason:
            time.sleep(_SHORT_PAUSE_S if repeats * _SHORT_PAUSE_S < _PAUSE_S else _PAUSE_S)


def _store_for_start(local: MemberState, step: Start) -> bool:
    try:
        return data.swap_record(local.record, step.record)
    except OSError:
        if local.has_data:  # only the count of starts is lost, and etcd may work on a full disk
            return True
        raise


def _carry_out(step: Step, local: MemberState, credentials: Credentials) -> str:
    """Carry out a step. Return what the member waits for, or "" to decide again at once."""
    match step:
        case Wait(reason):
            return reason
        case StoreRecord(record):
            data.swap_record(local.record, record)
        case Search():
            node = evidence.find_node(roster.read().kubelets)
            objection = f"the cluster is not new: {node} has been a node of this cluster" if node else ""
            data.swap_record(local.record, replace(local.record, has_searched=True, objection=objection))
        case SetAside():
            return _set_aside(step, local)
        case Remove(voter, member, reason):
            peers.client(voter, credentials).call("cluster/member/remove", {"ID": str(member.id)})
            log.warning("removed the etcd member %s: %s", member.name or member.url, reason)
        case Enrol(voter):
            etcd = peers.client(voter, credentials)
            removal.readmit(etcd, local.url)
            etcd.call("cluster/member/add", {"peerURLs": [local.url], "isLearner": True})
    return ""


def _set_aside(step: SetAside, local: MemberState) -> str:
    """Set the data aside, unless etcd finds writes that the decision has missed. Return what the member waits for."""
    if not step.is_copy:
        try:
            with replay.replayed(data.FOLDER) as result:
                revision = result.contents.revision
        except EtcdError as error:
            return f"{step.reason}, but the member may have newer writes: {error}. Fix that, or move the directory away"
        if revision is not None and revision > local.revision:
            data.swap_record(local.record, replace(local.record, replayed=revision))
            return ""
    log.warning("this etcd member is setting its data aside and will rejoin without data: %s", step.reason)
    data.set_aside(local.record, is_copy=step.is_copy)
    return ""


def _report(text: str) -> None:
    """Report why the member waits, to the journal and to systemd. `nodebake status` reads it from systemd."""
    if text:
        log.info("waiting to start etcd: %s", text)
    if address := os.environ.get("NOTIFY_SOCKET"):
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
            systemd.sendto(f"STATUS={text}".encode(), address.replace("@", "\0", 1) if address[0] == "@" else address)
