"""Name the cluster's generation, and the stored update bundles with which a machine catches up."""

from __future__ import annotations

from collections.abc import Mapping
from http import HTTPStatus
from threading import Lock

from nodebake.protocol.updates import ancestry, facts, rotation
from nodebake.protocol.updates.generation import Lineage
from nodebake.protocol.updates.generation_record import GenerationRecord

from ..host import generations
from ..host.system import System
from .index import PREVIOUS
from .membership import Membership
from .request import AccessLevel, Request

_READING = Lock()  # thousands of requests must not hold copies of a large file at the same time


def _record() -> GenerationRecord:
    with _READING:
        return generations.record(System())


def send_bundles_of_server(membership: Membership, request: Request) -> None:
    """Tell a machine the digests of the manifests that list it. Workers use new_workers.py.

    Other clients get an empty list instead of an error, because a machine that no update has added yet must not wait.
    """
    name = request.peer.machine
    bundles = membership.bundles() if request.peer.speaks_for(name) else {}
    listing = {entry: bundle.digest for entry, bundle in bundles.items() if bundle.has_server(name)}
    is_removed = listing.keys() == {PREVIOUS}
    send_bundles(request, {} if is_removed else listing)


def send_bundles(request: Request, digests: Mapping[str, str]) -> None:
    """Send entry -> digest of a manifest. The target shows whether a bundle is withdrawn."""
    target = _record().target if digests else None
    request.answer_json({**digests, "target": target.to_json()} if target else digests)


def send_generation(request: Request) -> None:
    """Send the cluster's generation. Anybody may read the IDs, but only a control plane gets the facts."""
    head = _record().newest
    if head is None:
        text = ""
    elif "format" not in request.query:  # first boot from an ISO of Nodebake 0.3 stops at this answer
        text = Lineage(ancestry.for_0_3(head.generation)).to_json()
    elif request.peer.access == AccessLevel.CONTROL_PLANE:
        text = head.advance(generations.highest(System())).to_json()
    else:
        text = head.lineage.to_json()
    request.answer(HTTPStatus.OK, text.encode())


def send_key_round(request: Request) -> None:
    """Send Keys.number of this control plane's shared keys."""
    request.answer_json(rotation.read().number)


def send_refusal(request: Request, name: str, token_id: str) -> None:
    """Tell a worker why no admission can help it, if that is so. The ID is the public part of its bootstrap token."""
    head = _record().newest
    refusal = b""
    if head and facts.is_denied(head.facts, name):
        refusal = b"denied"
    elif head and facts.is_revoked(head.facts, name, token_id):
        refusal = b"revoked"
    request.answer(HTTPStatus.OK, refusal)


def send_logins(request: Request, generation_id: str) -> None:
    """Send the IDs of the current logins if the cluster has replaced the asker's generation, and otherwise null."""
    head = _record().newest
    request.answer_json(head.logins_after(generation_id) if head else None)
