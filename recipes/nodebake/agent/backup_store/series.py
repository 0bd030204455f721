"""Tell the claims of one name apart. A claim that was deleted and created again often has a new, blank database.

Each new claim begins a *series*, which is named by its UID. A claim that a restore has filled continues the series of
the data that it got. Its PersistentVolume records that, where no tenant can change it, and so does each later copy.
"""

from __future__ import annotations

from collections.abc import Sequence

from nodebake.protocol.backups import claims
from nodebake.protocol.types import Json

from ..kube.client import MERGE, Api
from ..kube.resources import VOLUMES
from .repository import Copy, last_good

_CONTINUES = "nodebake.local/continues"  # CLAIM-UID/SERIES, because a volume can get another claim


def continued_by(volume: Json) -> str:
    """Return the series that a restore has given to the claim of a PersistentVolume, or ""."""
    uid, _, series = claims.annotations_of(volume).get(_CONTINUES, "").partition("/")
    return series if uid == volume.get("spec", {}).get("claimRef", {}).get("uid") else ""


def annotation(claim: Json, series: str) -> dict[str, str]:
    """Return the annotation of a PersistentVolume whose claim continues a series."""
    return {_CONTINUES: f"{claim['metadata']['uid']}/{series}"}


def record(api: Api, claim: Json, series: str) -> None:
    """Record that a bound claim continues a series."""
    patch = {"metadata": {"annotations": annotation(claim, series)}}
    api.call("PATCH", f"{VOLUMES}/{claim['spec']['volumeName']}", patch, kind=MERGE)


def belongs_to(copy: Copy, volume: Json) -> bool:
    """Return whether a copy is of the same series as the claim of a bound PersistentVolume."""
    return not _identities(copy).isdisjoint({volume["spec"]["claimRef"].get("uid"), continued_by(volume)})


def rivals(copies: Sequence[Copy], name: str) -> list[Copy]:
    """Return the last good copy of each series with this name, the newest first, if only the operator can choose.

    The list is empty if there is one series, or if the newest copy was made after a restore, which was that choice.
    Empty copies do not count. `copies` begin with the oldest.
    """
    newest = last_good(copies, name)
    if newest is None or newest.continues:
        return []
    found = []
    seen: set[str] = set()
    for copy in reversed(copies):
        if copy.name == name and not copy.is_empty:
            if seen.isdisjoint(_identities(copy)):
                found.append(copy)
            seen |= _identities(copy)
    return found if len(found) > 1 else []


def _identities(copy: Copy) -> set[str]:
    return {copy.uid, copy.continues or copy.uid}
