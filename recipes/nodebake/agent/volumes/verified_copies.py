"""Read the proofs that a control plane has written to a Node."""

from __future__ import annotations

import json
import logging
from dataclasses import dataclass
from email.utils import parsedate_to_datetime

from nodebake.protocol.backups import claims
from nodebake.protocol.typed_json import Reader, UnreadableRecord
from nodebake.protocol.types import Json

from ..host.system import System
from ..kube.as_node import connect_as_node
from ..kube.client import ApiError
from ..kube.resources import NODES

log = logging.getLogger(__name__)

ANNOTATION = "nodebake.local/verified-copies"

_VALID_S = 3600  # the control planes confirm each proof in every run


@dataclass(frozen=True)
class Proof:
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


_PROOFS = Reader(dict[str, Proof], f"the Node's annotation {ANNOTATION}", "The next backup replaces the annotation")


def digests(system: System, node: str) -> dict[str, str]:
    """Return this node's valid proofs: a deleted claim's UID, or the ID of a clone's copy -> the copy's fingerprint."""
    try:
        with connect_as_node(system) as connection:
            response = connection.exchange("GET", f"{NODES}/{node}")
        proofs = of_node(json.loads(response.checked()))
        now = parsedate_to_datetime(response.date).timestamp()
    except (OSError, ApiError, ValueError) as error:
        log.debug("cannot read the verified copies: %s", error)
        return {}
    return {uid: proof.digest for uid, proof in proofs.items() if abs(now - proof.confirmed) < _VALID_S}


def of_node(node: Json) -> dict[str, Proof]:
    """Return the proofs by the keys of digests(). An unreadable annotation proves nothing."""
    try:
        return _PROOFS.parse(claims.annotations_of(node).get(ANNOTATION, "{}"))
    except UnreadableRecord as error:
        log.warning("%s", error)
        return {}
