"""Prove to a node that the backup target has the data of a deleted claim.

A control plane reads the claim's last copy, and writes the archive's digest to the Node. The node packs its directory
as the backup did, so the digests are equal only if nothing was written after that copy. A proof lapses unless the
control planes keep finding the copy.
"""

from __future__ import annotations

import hashlib
import json
import logging
import time
from dataclasses import asdict, dataclass, replace
from email.utils import parsedate_to_datetime
from functools import cache

from nodebake.protocol import claims
from nodebake.protocol.typed_json import Reader, UnreadableRecord
from nodebake.protocol.types import Json

from ..host.system import System
from ..kube.as_node import connect_as_node
from ..kube.client import MERGE, Api, ApiError
from ..kube.resources import NODES
from . import listing, repository, tree
from .repository import Copy, Kind, Repository, RepositoryError
from .survey import Record

log = logging.getLogger(__name__)

ANNOTATION = "nodebake.local/verified-copies"
_VALID_S = 3600  # the control planes confirm each proof every 15 minutes
_READ_AGAIN_S = 24 * 3600


@dataclass(frozen=True)
class _Proof:
    """A verified copy. Times are seconds since 1970, by a control plane's clock.

    Attributes:
        copy: The copy's ID.
        digest: The SHA-256 of its archive.
        read: The time at which all its data was read.
        confirmed: The time at which the repository last had the copy, and no known damage.
    """

    copy: str
    digest: str
    read: float
    confirmed: float


_PROOFS = Reader(dict[str, _Proof], f"the Node's annotation {ANNOTATION}", "The next backup replaces the annotation")


def digests(system: System, node: str) -> dict[str, str]:
    """Return a claim's UID -> the digest of its copy, for this node's valid proofs."""
    try:
        with connect_as_node(system) as connection:
            response = connection.exchange("GET", f"{NODES}/{node}")
        proofs = _of_node(json.loads(response.checked()))
        now = parsedate_to_datetime(response.date).timestamp()
    except (OSError, ApiError, ValueError) as error:
        log.debug("cannot read the verified copies: %s", error)
        return {}
    return {uid: proof.digest for uid, proof in proofs.items() if abs(now - proof.confirmed) < _VALID_S}


def renew(api: Api, source: Repository) -> None:
    """Give each Node the proofs for its deleted claims. The caller has its turn at the backup target."""

    @cache
    def last_copies() -> dict[str, Copy]:
        copies = [] if Record.read(api).damage else source.copies()
        return {copy.uid: copy for copy in copies}

    for node in list(api.items(NODES)):
        earlier = _of_node(node)
        copies = [last_copies()[uid] for uid in _deleted_uids(node) if uid in last_copies()]
        proofs = {copy.uid: asdict(proof) for copy in copies if (proof := _prove(copy, earlier.get(copy.uid)))}
        if proofs or earlier:
            patch = {"metadata": {"annotations": {ANNOTATION: json.dumps(proofs) if proofs else None}}}
            api.call("PATCH", f"{NODES}/{node['metadata']['name']}", patch, kind=MERGE)


def withdraw(api: Api) -> None:
    """Remove all proofs, because the copies are about to go."""
    for node in [node for node in api.items(NODES) if ANNOTATION in claims.annotations_of(node)]:
        patch = {"metadata": {"annotations": {ANNOTATION: None}}}
        api.call("PATCH", f"{NODES}/{node['metadata']['name']}", patch, kind=MERGE)


def _prove(copy: Copy, earlier: _Proof | None) -> _Proof | None:
    if copy.kind == Kind.APPLICATION:  # its archive is not that of the directory
        return None
    if earlier and earlier.copy == copy.id and abs(time.time() - earlier.read) < _READ_AGAIN_S:
        return replace(earlier, confirmed=time.time())
    log.info("verifying the last copy of the deleted claim %s", copy.name)
    digest = hashlib.sha256()
    try:
        with repository.read(copy) as stream:
            while chunk := stream.read(tree.CHUNK_BYTES):
                digest.update(chunk)
    except RepositoryError as error:
        log.warning("%s", error)
        return None
    return _Proof(copy.id, digest.hexdigest(), time.time(), time.time())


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
