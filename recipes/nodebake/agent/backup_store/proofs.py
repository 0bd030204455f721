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
from dataclasses import asdict, replace

from nodebake.protocol.backups import claims
from nodebake.protocol.types import Json

from ..kube.client import MERGE, Api
from ..kube.resources import NODES
from ..volumes import set_aside_list, tar_stream
from ..volumes.verified_copies import ANNOTATION, Proof, of_node
from . import repository
from .repository import Copy, RepositoryError

log = logging.getLogger(__name__)

_READ_AGAIN_S = 24 * 3600


def renew(api: Api, copies: Sequence[Copy], damaged: Container[str]) -> None:
    """Give each Node the proofs for its deleted claims and its clones. The caller has the lease of the backup target.

    Args:
        api: A client with all permissions.
        copies: The copies at the target, the oldest first.
        damaged: The names of the damaged repositories.
    """
    intact = [copy for copy in copies if copy.repository.name not in damaged]
    last_copies = {copy.uid: copy for copy in intact}
    for node in list(api.items(NODES)):
        earlier = of_node(node)
        entries = set_aside_list.readable_entries(node)
        deleted = sorted({entry.uid for entry in entries if entry.is_deleted} & last_copies.keys())
        proofs = {uid: proof for uid in deleted if (proof := _prove(last_copies[uid], earlier.get(uid)))}
        cloned = {entry.copy for entry in entries}
        proofs |= {copy.id: _listed(copy) for copy in intact if copy.id in cloned and copy.is_consistent}
        if proofs or earlier:
            _write(api, node, proofs)


def add(api: Api, node_name: str, copy: Copy) -> None:
    """Give a Node the proof for a new clone at once, because the update itself may fill the disk."""
    node = api.call("GET", f"{NODES}/{node_name}")
    _write(api, node, {**of_node(node), copy.id: _listed(copy)})


def withdraw(api: Api) -> None:
    """Remove all proofs, because the copies are about to go, or are on a disk that is not attached."""
    for node in [node for node in api.items(NODES) if ANNOTATION in claims.annotations_of(node)]:
        _write(api, node, {})


def _write(api: Api, node: Json, proofs: Mapping[str, Proof]) -> None:
    text = json.dumps({key: asdict(proof) for key, proof in proofs.items()}) if proofs else None
    patch = {"metadata": {"annotations": {ANNOTATION: text}}}
    api.call("PATCH", f"{NODES}/{node['metadata']['name']}", patch, kind=MERGE)


def _listed(copy: Copy) -> Proof:
    return Proof(copy.id, copy.fingerprint, 0, time.time())


def _prove(copy: Copy, earlier: Proof | None) -> Proof | None:
    if not copy.fingerprint or not copy.is_consistent:  # a backup command's archive is not the directory
        return None
    if earlier and earlier.copy == copy.id and abs(time.time() - earlier.read) < _READ_AGAIN_S:
        return replace(earlier, confirmed=time.time())
    log.info("verifying the last copy of the deleted claim %s", copy.name)
    try:
        with repository.read(copy) as stream:
            while stream.read(tar_stream.CHUNK_BYTES):
                pass
    except RepositoryError as error:
        log.warning("%s", error)
        return None
    return Proof(copy.id, copy.fingerprint, time.time(), time.time())
