"""Find a claim's set-aside data on all nodes, and read it from there. This runs on a control plane."""

from __future__ import annotations

import logging
import os
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass

from nodebake.protocol.backups import claims
from nodebake.protocol.errors import AgentError
from nodebake.protocol.typed_json import UnreadableRecord
from nodebake.protocol.types import Json

from ..kube.as_node import is_ready
from ..kube.client import MERGE, Api, ApiError
from ..kube.resources import NODES, VOLUMES
from ..volumes import set_aside_list, swap, tar_stream, tunnel
from ..volumes.calls import ListSetAside, SendSetAside
from ..volumes.directory import LocalVolume
from ..volumes.set_aside import Entry, claim_of
from ..volumes.tunnel import Tunnel
from . import call_channel, node_client, node_launcher

log = logging.getLogger(__name__)

_SELECTED_NODE = "volume.kubernetes.io/selected-node"
_STORAGE_CLASS = "local-path"


@dataclass(frozen=True)
class Kept:
    """An entry, and the node that has it."""

    node: str
    entry: Entry

    @property
    def directory(self) -> str:
        """The place of the data, relative to the top of the volume. "" is the top."""
        return swap.subdirectory_of(self.entry.name)

    def describe(self) -> str:
        """Return the name, the node and the size."""
        return f"{self.entry.name} on {self.node}, {set_aside_list.describe_size(self.entry.size)}"

    def can_move_to(self, volume: LocalVolume) -> bool:
        """Return whether a rename brings the data into a volume. A claim with another name gets a copy."""
        is_beside = volume.path.rpartition("/")[0] == self.entry.volume.rpartition("/")[0]
        return volume.node == self.node and is_beside and claim_of(volume.path) == self.entry.claim


def find(api: Api, claim: str) -> tuple[list[Kept], list[str]]:
    """Return the set-aside data of all claims that were named NAMESPACE/CLAIM, and why there may be more, if so."""
    nodes = {item["metadata"]["name"]: item for item in api.items(NODES)}
    lagging = {volume.node for volume in _being_deleted(api, claim)} & nodes.keys()
    if lagging and all(is_ready(nodes[name]) for name in lagging):
        log.info("waiting until the data of the deleted claim is set aside")
        node_launcher.wait_for(lambda: {} if _being_deleted(api, claim) else {"is_done": True})
    doubts = [
        f"{volume.node} has not set aside the data of a deleted claim yet. Start that machine, and wait until"
        f" `kubectl get pv` no longer lists {volume.name}"
        for volume in _being_deleted(api, claim)
        if volume.node in nodes
    ]
    found = []
    for name, item in nodes.items():
        entries, is_complete = _published(item)
        if not is_complete or (name in lagging and is_ready(item)):
            try:
                entries = on_node(api, name, claim)
            except AgentError as error:
                doubts.append(f"cannot list the set-aside data of {name}: {error}")
        found += [Kept(name, entry) for entry in entries if entry.claim == claim]
    return sorted(found, key=lambda kept: kept.entry.name), doubts


def on_node(api: Api, node_name: str, claim: str) -> list[Entry]:
    """Ask one node for the set-aside data of all claims that were named NAMESPACE/CLAIM."""
    return set_aside_list.checked(node_client.call(api, node_name, ListSetAside(claim))).entries


def attract(api: Api, claim: Json, node_name: str) -> None:
    """Have an unbound claim of the default class provisioned on a node, even if that node is cordoned or tainted."""
    if claim["spec"].get("storageClassName") == _STORAGE_CLASS and _SELECTED_NODE not in claims.annotations_of(claim):
        path = "/api/v1/namespaces/{namespace}/persistentvolumeclaims/{name}".format(**claim["metadata"])
        with suppress(ApiError):  # on any other node, the claim gets a copy of the data
            api.call("PATCH", path, {"metadata": {"annotations": {_SELECTED_NODE: node_name}}}, kind=MERGE)


def chunks_of(api: Api, kept: Kept) -> Iterator[bytes]:
    """Yield the data as a tar archive. Raise AgentError at the end unless the node has confirmed that it is whole."""
    end_mark = os.urandom(16).hex()
    source, sink = socket.socketpair()
    source.settimeout(call_channel.STALL_S)

    def receive(connection: socket.socket) -> None:
        with sink:
            while chunk := connection.recv(tar_stream.CHUNK_BYTES):
                sink.sendall(chunk)

    def order(route: Tunnel) -> None:
        try:
            request = SendSetAside(kept.entry.volume, kept.entry.name, route, end_mark)
            node_client.call(api, kept.node, request, lambda: received)
        except (AgentError, OSError):
            with suppress(OSError):
                source.shutdown(socket.SHUT_RD)
            raise

    received = 0
    tail = b""
    with (
        ThreadPoolExecutor(1) as pool,
        tunnel.opened(node_launcher.this_machine(), kept.node, receive) as route,
        source,
        sink,
    ):
        sending = pool.submit(order, route)
        while chunk := source.recv(tar_stream.CHUNK_BYTES):
            received += len(chunk)
            pending = tail + chunk
            tail = pending[-len(end_mark) :]
            yield pending[: -len(end_mark)]
        sending.result()
    if tail != end_mark.encode():
        raise AgentError(f"the connection to {kept.node} has ended")


def _published(item: Json) -> tuple[list[Entry], bool]:
    """Return the entries on a Node, and whether they are all that the node has."""
    try:
        published = set_aside_list.of_node(item)
    except UnreadableRecord:
        return [], False
    return published.entries, published.count <= len(published.entries)


def _being_deleted(api: Api, claim: str) -> list[LocalVolume]:
    volumes = [LocalVolume.of(item) for item in api.items(VOLUMES) if _is_being_deleted(item)]
    return [volume for volume in volumes if volume and claim_of(volume.path) == claim]


def _is_being_deleted(volume: Json) -> bool:
    is_released = volume.get("status", {}).get("phase") == "Released"
    return bool(is_released and volume["spec"].get("persistentVolumeReclaimPolicy") == "Delete")
