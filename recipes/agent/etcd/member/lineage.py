"""Recognize data that the cluster has left behind: the cluster was restored since, or has removed this member."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from typing import NamedTuple

from ..client import Credentials, Etcd, EtcdError
from . import data
from .decide import Answer, Running
from .peers import client

_FILE = data.FOLDER / "position.json"
_RESTORED = 10**15  # only restored clusters have such revisions, see data.stage_restored()


class Position(NamedTuple):
    """The IDs of a member and of its cluster, and a revision that this cluster has had."""

    cluster: int
    member: int
    revision: int


def position(etcd: Etcd) -> Position | None:
    """Return the present position of a member. None unless the member votes, and a majority confirms its answer."""
    try:
        header = etcd.call("kv/range", {"key": "AA=="})["header"]
    except EtcdError:
        return None
    return Position(int(header["cluster_id"]), int(header["member_id"]), int(header["revision"]))


def remembered() -> Position | None:
    """Return the position that was stored with this member's data, if there is one."""
    try:
        return Position(*json.loads(_FILE.read_text()))
    except (OSError, ValueError, TypeError):
        return None


def remember(current: Position) -> None:
    """Store a position with the member's data, unless one with the same IDs is stored already."""
    stored = remembered()
    if stored is None or (stored.cluster, stored.member) != (current.cluster, current.member):
        data.write(_FILE, json.dumps(current))


def why_outdated(own_position: Position, answers: Mapping[str, Answer], credentials: Credentials) -> str | None:
    """Return why a member has to set its data aside, or None. Only a cluster with a majority is believed.

    Args:
        own_position: Position of this machine's member.
        answers: Peer URL -> answer.
        credentials: The member's peer credentials.
    """
    for url, answer in answers.items():
        if not isinstance(answer, Running):
            continue
        if int(answer.cluster, 16) != own_position.cluster:
            peer_position = position(client(url, credentials))
            if (
                peer_position
                and peer_position.cluster != own_position.cluster
                and peer_position.revision > max(own_position.revision, _RESTORED)
            ):
                return f"the member {url} runs a newer etcd cluster, which was restored or rebuilt since"
        elif all(member.id != own_position.member for member in answer.members):
            with suppress(EtcdError):
                listed = client(url, credentials).call("cluster/member/list", {"linearizable": True})["members"]
                if all(int(member["ID"]) != own_position.member for member in listed):
                    return "the etcd cluster has removed this member"
    return None
