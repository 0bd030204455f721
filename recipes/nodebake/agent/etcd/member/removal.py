"""Retire etcd members. The leader removes a retired member, and its machine may not join with the same node files."""

from __future__ import annotations

from collections.abc import Collection
from urllib.parse import urlsplit

from nodebake.protocol.machine.daemons import ETCD_PEER_PORT
from nodebake.protocol.updates.update_round import UpdateRound

from ..client import Etcd
from . import data, roster

_PREFIX = "/nodebake/etcd/retired/"  # followed by a peer URL; the value is the generation of the update


def members(etcd: Etcd) -> dict[str, str]:
    """Return IP address -> name for all members. A member that has never started has the name ""."""
    listed = etcd.call("cluster/member/list", {"linearizable": True})["members"]
    return {str(urlsplit(member["peerURLs"][0]).hostname): member.get("name", "") for member in listed}


def staying(manifest: UpdateRound) -> set[str]:
    """Return the IP addresses of an update's machines that may be members."""
    return {machine.address for machine in manifest.machines.values() if machine.role in ("etcd", "control-plane")}


def retire(etcd: Etcd, generation: int, confirmed: Collection[str], wanted: Collection[str]) -> None:
    """Retire the machines whose IP addresses a confirmed plan names, and readmit those with the wanted addresses.

    Raises:
        EtcdError: etcd does not answer.
    """
    for url in retired(etcd):
        if urlsplit(url).hostname in wanted:
            readmit(etcd, url)
    for address in confirmed:
        etcd.put(f"{_PREFIX}https://{address}:{ETCD_PEER_PORT}", str(generation))


def describe_pending() -> list[str]:
    """Return a warning for each member that this machine's member has seen last, but its node files do not list."""
    try:
        urls = set(data.read_record().members) - set(roster.read().members.values())
    except OSError:  # only root can read the files
        return []
    return [
        f"pending removal: this machine's build lacks the etcd member {urlsplit(url).hostname}."
        " If the cluster file lacks it too, the next update removes it"
        for url in sorted(urls)
    ]


def retired(etcd: Etcd) -> dict[str, int]:
    """Return peer URL -> generation of the update that has retired the machine."""
    return {url: int(generation) for url, generation in etcd.read_prefix(_PREFIX).items()}


def readmit(etcd: Etcd, url: str) -> None:
    """Forget that the machine with this peer URL was retired."""
    etcd.delete(f"{_PREFIX}{url}")
