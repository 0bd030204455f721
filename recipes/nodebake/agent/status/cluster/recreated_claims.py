"""Find claims that were deleted and created again. Their applications look healthy, but may have blank databases."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from nodebake.protocol.backups.claims import Method

from ...backup_store import series
from ...backup_store.bound_claims import Claim
from ...kube.client import METADATA_LIST, Api
from ...kube.resources import NODES
from ...volumes import set_aside_list
from ...volumes.directory import EXISTING
from .overview import Kind, Problem


def problems(api: Api, claims: Sequence[Claim]) -> Iterator[Problem]:
    """Yield a problem for each claim whose predecessor has left data, until a restore has chosen the claim's data."""
    undecided = {
        claim.name: claim
        for claim in claims
        if claim.coverage.method != Method.OPTED_OUT and not series.continued_by(claim.volume)
    }
    if not undecided:
        return
    places = {name: "the backup target" for name, claim in undecided.items() if claim.result.has_predecessor}
    for node in api.items(NODES, accept=METADATA_LIST):
        for entry in set_aside_list.readable_entries(node):
            if entry.is_deleted and entry.claim in undecided and entry.uid != undecided[entry.claim].uid:
                places[entry.claim] = node["metadata"]["name"]
    for name, place in sorted(places.items()):
        command = f"kubectl nodebake restore {name}"
        text = (
            f"the claim {name} was created again, and {place} has the data of the earlier claim."
            f" To bring it back: {command}. To keep the present data: {command} --copy {EXISTING}"
        )
        yield Problem(Kind.RESTORE, [name], text)
