"""Prove to a node that the backup target has the data of a deleted claim.

A control plane reads the claim's last copy, and writes the fingerprint that the volume had then to the Node. The
directory still has that fingerprint only if nothing was written after the copy. A proof lapses unless the control
planes keep finding the copy.
"""

from __future__ import annotations

import json
import logging
import time
from collections.abc import Container, Sequence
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
        read: The time at which all its data was read.
        confirmed: The time at which the repository last had the copy, and no known damage.
    """

    copy: str
    digest: str
    read: float
    confirmed: float


_PROOFS = Reader(dict[str, _Proof], f"the Node's annotation {ANNOTATION}", "The next backup replaces the annotation")


def digests(system: System, node: str) -> dict[str, str]:
    """Return a claim's UID -> the fingerprint of its copy, for this node's valid proofs."""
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
    """Give each Node the proofs for its deleted claims. The caller has its turn at the backup target.

    Args:
        api: A client with all permissions.
        copies: The copies at the target, the oldest first.
        damaged: The names of the damaged repositories.
    """
    last_copies = {copy.uid: copy for copy in copies if copy.repository.name not in damaged}
    for node in list(api.items(NODES)):
        earlier = _of_node(node)
        wanted = [last_copies[uid] for uid in _deleted_uids(node) if uid in last_copies]
        proofs = {copy.uid: asdict(proof) for copy in wanted if (proof := _prove(copy, earlier.get(copy.uid)))}
        if proofs or earlier:
            patch = {"metadata": {"annotations": {ANNOTATION: json.dumps(proofs) if proofs else None}}}
            api.call("PATCH", f"{NODES}/{node['metadata']['name']}", patch, kind=MERGE)


def withdraw(api: Api) -> None:
    """Remove all proofs, because the copies are about to go, or are on a disk that is not attached."""
    for node in [node for node in api.items(NODES) if ANNOTATION in claims.annotations_of(node)]:
        patch = {"metadata": {"annotations": {ANNOTATION: None}}}
        api.call("PATCH", f"{NODES}/{node['metadata']['name']}", patch, kind=MERGE)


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


def _deleted_uids(node: Json) -> list[str]:
    try:
        return sorted({entry.uid for entry in listing.of_node(node).entries if entry.is_deleted and entry.uid})
    except UnreadableRecord:  # `nodebake status --cluster` reports it
        return []


def _of_node(node: Json) -> dict[str, _Proof]:
    """Return a claim's UID -> proof. An unreadable annotation proves nothing."""
    try:
        return _PROOFS.parse(claims.annotations_of(node).get(ANNOTATION, "{}"))
    except UnreadableRecord as error:
        log.warning("%s", error)
        return {}
