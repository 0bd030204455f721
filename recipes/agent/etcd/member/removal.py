"""Retire etcd members. The leader removes a retired member, and its machine may not join with the same node files."""

from __future__ import annotations

from collections.abc import Collection
from urllib.parse import urlsplit

from ...protocol.daemons import ETCD_PEER_PORT
from ..client import Etcd

_PREFIX = "/nodebake/etcd/retired/"  # followed by a peer URL; the value is the generation of the update


def retire_others(etcd: Etcd, generation: int, addresses: Collection[str]) -> None:
    """Retire all members except those with these IP addresses. Only a finished update may call this function.

    Raises:
        EtcdError: etcd does not answer.
    """
    for url in retired(etcd):
        if urlsplit(url).hostname in addresses:
            readmit(etcd, url)
    for member in etcd.call("cluster/member/list", {"linearizable": True})["members"]:
        address = urlsplit(member["peerURLs"][0]).hostname
        if address not in addresses:
            etcd.put(f"{_PREFIX}https://{address}:{ETCD_PEER_PORT}", str(generation))


def retired(etcd: Etcd) -> dict[str, int]:
    """Return peer URL -> generation of the update that has retired the machine."""
    return {url: int(generation) for url, generation in etcd.read_prefix(_PREFIX).items()}


def readmit(etcd: Etcd, url: str) -> None:
    """Forget that the machine with this peer URL was retired."""
    etcd.delete(f"{_PREFIX}{url}")
