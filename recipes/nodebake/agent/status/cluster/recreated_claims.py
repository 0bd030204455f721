"""Find claims that were deleted and created again. Their applications look healthy, but may have blank databases."""

from __future__ import annotations

import math
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress

from nodebake.protocol.backups.claims import Method
from nodebake.protocol.kubernetes import workloads
from nodebake.protocol.types import Json

from ...backup_store import series
from ...backup_store.bound_claims import Claim
from ...kube.client import METADATA_LIST, Api, ApiError
from ...kube.resources import NODES
from ...volumes import set_aside_list
from ...volumes.directory import EXISTING
from .overview import Kind, Problem

_TOGETHER_S = 60  # a StatefulSet can create the claims of several pods in parallel
_BOOTSTRAP_S = 600  # a new Cluster may have to wait for the deletion of an earlier one's claims


def problems(api: Api, claims: Sequence[Claim]) -> Iterator[Problem]:
    """Yield a problem for each claim whose predecessor has left data, until a restore has chosen the claim's data."""
    undecided = {
        claim.name: claim
        for claim in claims
        if claim.coverage.method != Method.OPTED_OUT and not series.continued_by(claim.volume)
    }
    if not undecided:
        return
    earlier = [
        (name, "the backup target", claim.result.predecessor_copied)
        for name, claim in undecided.items()
        if claim.result.has_predecessor
    ]
    for node in api.items(NODES, accept=METADATA_LIST):
        for entry in set_aside_list.readable_entries(node):
            if entry.is_deleted and entry.claim in undecided and entry.uid != undecided[entry.claim].uid:
                earlier.append((entry.claim, node["metadata"]["name"], entry.deleted_at))
    explained_since = _scaled_since(api, claims) | _replicated_since(api, claims) if earlier else {}
    places = {name: place for name, place, time in earlier if time < explained_since.get(name, math.inf)}
    for name, place in sorted(places.items()):
        command = f"kubectl nodebake restore {name}"
        text = (
            f"the claim {name} was created again, and {place} has the data of the earlier claim."
            f" To bring it back: {command}. To keep the present data: {command} --copy {EXISTING}"
        )
        yield Problem(Kind.RESTORE, [name], text)


def _scaled_since(api: Api, claims: Sequence[Claim]) -> dict[str, float]:
    """Return claim -> the creation time of its StatefulSet, if scaling with `whenScaled: Delete` explains the claim.

    Nothing records why a claim was deleted. But scaling down and up changes the StatefulSet twice, and also deletes
    the claims with higher ordinals. Data from before that time belongs to an earlier StatefulSet.
    """
    sets = {}
    for item in api.items("/apis/apps/v1/statefulsets"):
        metadata = item["metadata"]
        policy = item["spec"].get("persistentVolumeClaimRetentionPolicy", {})
        if policy.get("whenScaled") == "Delete" and metadata["generation"] > 2:
            for template in item["spec"].get("volumeClaimTemplates", ()):
                sets[f"{metadata['namespace']}/{template['metadata'].get('name')}-{metadata['name']}"] = _created(item)
    numbered = [claim for claim in claims if re.search("-[0-9]+$", claim.name)]
    oldest: dict[str, float] = {}  # of the claims with higher ordinals
    found = {}
    for claim in sorted(numbered, key=lambda claim: -int(claim.name.rpartition("-")[2])):
        prefix = claim.name.rpartition("-")[0]
        oldest[prefix] = min(oldest.get(prefix, math.inf), _created(claim.manifest))
        if prefix in sets and _created(claim.manifest) - oldest[prefix] < _TOGETHER_S:
            found[claim.name] = sets[prefix]
    return found


def _replicated_since(api: Api, claims: Sequence[Claim]) -> dict[str, float]:
    """Return claim -> the creation time of its CloudNativePG Cluster, if that has filled the claim from its primary.

    The claims of another operator need not be replicas of each other.
    """
    clusters = {}
    with suppress(ApiError):  # the operator is not installed
        items = api.items("/apis/postgresql.cnpg.io/v1/clusters", accept=METADATA_LIST)
        clusters = {item["metadata"]["uid"]: _created(item) for item in items}
    times = [(claim, clusters.get(workloads.custom_owner(claim.manifest).get("uid"), math.inf)) for claim in claims]
    return {claim.name: time for claim, time in times if _created(claim.manifest) > time + _BOOTSTRAP_S}


def _created(item: Json) -> float:
    return workloads.seconds(item["metadata"]["creationTimestamp"])
