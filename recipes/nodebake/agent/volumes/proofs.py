"""Prove to a node that the backup target has the data of a deleted claim, or of a clone from before an update.

A control plane reads the claim's last copy, and writes the fingerprint that the volume had then to the Node. The
directory still has that fingerprint only if nothing was written after the copy. A proof lapses unless the control
planes keep finding the copy.

A clone's name has the ID of its copy. That copy is not read for the proof: the claim still has its data, and each
update would otherwise download all that it has just uploaded.
"""

from __future__ import annotations

import json
import logging
import time
from collections.abc import Container, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from email.utils import parsedate_to_datetime

from nodebake.protocol import claims
from nodebake.protocol.typed_json import Reader, UnreadableRecord
from nodebake.protocol.types import Json

from ..host.system import System
from ..kube.as_node import connect_as_node
from ..kube.client import MERGE, Api, ApiError
from ..kube.resources import NODES
from . import listing, repository, tree
from .repository import Copy, RepositoryError

log = logging.getLogger(__name__)

ANNOTATION = "nodebake.local/verified-copies"
_VALID_S = 3600  # the control planes confirm each proof in every run
_READ_AGAIN_S = 24 * 3600


@dataclass(frozen=True)
class _Proof:
    """A verified copy. Times are seconds since 1970, by a control plane's clock.

    Attributes:
        copy: The copy's ID.
        digest: Copy.fingerprint.
        read: The time at which all its data was read, or 0.
        confirmed: The time at which the repository last had the copy, and no known damage.
    """

    copy: str
    digest: str
    read: float
    confirmed: float


_PROOFS = Reader(dict[str, _Proof], f"the Node's annotation {ANNOTATION}", "The next backup replaces the annotation")


def digests(system: System, node: str) -> dict[str, str]:
    """Return this node's valid proofs: a deleted claim's UID, or the ID of a clone's copy -> the copy's fingerprint."""
    try:
        with connect_as_node(system) as connection:
            response = connection.exchange("GET", f"{NODES}/{node}")
        proofs = _of_node(json.loads(response.checked()))
        now = parsedate_to_datetime(response.date).timestamp()
    except (OSError, ApiError, ValueError) as error:
        log.debug("cannot read the verified copies: %s", error)
        return {}
    return {uid: proof.digest for uid, proof in proofs.items() if abs(now - proof.confirmed) < _VALID_S}


def renew(api: Api, copies: Sequence[Copy], damaged: Container[str]) -> None:
    """Give each Node the proofs for its deleted claims and its clones. The caller has its turn at the backup target.

    Args:
        api: A client with all permissions.
        copies: The copies at the target, the oldest first.
        damaged: The names of the damaged repositories.
    """
    intact = [copy for copy in copies if copy.repository.name not in damaged]
    last_copies = {copy.uid: copy for copy in intact}
    for node in list(api.items(NODES)):
        earlier = _of_node(node)
        entries = listing.readable_entries(node)
        deleted = sorted({entry.uid for entry in entries if entry.is_deleted} & last_copies.keys())
        proofs = {uid: proof for uid in deleted if (proof := _prove(last_copies[uid], earlier.get(uid)))}
        cloned = {entry.copy for entry in entries}
        proofs |= {copy.id: _listed(copy) for copy in intact if copy.id in cloned and copy.is_consistent}
        if proofs or earlier:
            _write(api, node, proofs)


def add(api: Api, node_name: str, copy: Copy) -> None:
    """Give a Node the proof for a new clone at once, because the update itself may fill the disk."""
    node = api.call("GET", f"{NODES}/{node_name}")
    _write(api, node, {**_of_node(node), copy.id: _listed(copy)})


def withdraw(api: Api) -> None:
    """Remove all proofs, because the copies are about to go, or are on a disk that is not attached."""
    for node in [node for node in api.items(NODES) if ANNOTATION in claims.annotations_of(node)]:
        _write(api, node, {})


def _write(api: Api, node: Json, proofs: Mapping[str, _Proof]) -> None:
    text = json.dumps({key: asdict(proof) for key, proof in proofs.items()}) if proofs else None
    patch = {"metadata": {"annotations": {ANNOTATION: text}}}
    api.call("PATCH", f"{NODES}/{node['metadata']['name']}", patch, kind=MERGE)


def _listed(copy: Copy) -> _Proof:
    return _Proof(copy.id, copy.fingerprint, 0, time.time())


def _prove(copy: Copy, earlier: _Proof | None) -> _Proof | None:
    if not copy.fingerprint or not copy.is_consistent:  # a backup command's archive is not the directory
        return None
    if earlier and earlier.copy == copy.id and abs(time.time() - earlier.read) < _READ_AGAIN_S:
        return replace(earlier, confirmed=time.time())
    log.info("verifying the last copy of the deleted claim %s", copy.name)
    try:
        with repository.read(copy) as stream:
            while stream.read(tree.CHUNK_BYTES):
                pass
    except RepositoryError as error:
        log.warning("%s", error)
        return None
    return _Proof(copy.id, copy.fingerprint, time.time(), time.time())


def _of_node(node: Json) -> dict[str, _Proof]:
    """Return the proofs by the keys of digests(). An unreadable annotation proves nothing."""
    try:
        return _PROOFS.parse(claims.annotations_of(node).get(ANNOTATION, "{}"))
    except UnreadableRecord as error:
        log.warning("%s", error)
        return {}
