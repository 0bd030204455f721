"""Decide whether an object would bring back access that somebody may have taken away on purpose. No I/O.

Nobody can tell a revocation from an accident. So only what the cluster file still wants, and the Secrets that an
application cannot do without, return without a second question.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from nodebake.protocol.types import Json

from ...controller.inventory import title
from ...controller.objects.data_objects import RBAC, api_group
from .kinds import kind_of

_TOKEN = "kubernetes.io/service-account-token"  # noqa: S105
_POD_SECURITY = "pod-security.kubernetes.io/"


@dataclass(frozen=True)
class Evidence:
    """The facts about the time since the restore point. All collections have titles.

    Attributes:
        managed: The objects that the restore point has from the cluster file, directly or through a release.
        wanted: Those that the cluster file still has, with the same content.
        needed: The objects that the restore point's workloads use.
        newest: The objects of the namespace's newest restore point.
        was_deleted: The namespace was deleted after that newest restore point, which explains why objects are missing.
    """

    managed: Collection[str]
    wanted: Collection[str]
    needed: Collection[str]
    newest: Mapping[str, Json]
    was_deleted: bool

    def is_doubtful(self, item: Json, live: Json) -> bool:
        """Return whether only the operator may bring back a saved object. `live` is {} if the object is missing."""
        name = title(item)
        last = live or self.newest.get(name, {})
        is_permission = api_group(name) == RBAC or item.get("type") == _TOKEN
        if last and grant_of(last) != grant_of(item):
            return True
        if live or name in self.wanted:
            return False
        if kind_of(item) == "Secret" and not is_permission:
            return name in self.managed or not (name in self.needed or (self.was_deleted and last))
        return is_permission


def grant_of(item: Json) -> object:
    """Return the part of an object that gives access, without the defaults that the API server adds."""
    kind = kind_of(item)
    labels = item["metadata"].get("labels") or {}
    if api_group(kind) == RBAC:
        parties = [item.get("roleRef") or {}, *(item.get("subjects") or ())]
        names = [(party.get("kind"), party.get("namespace") or None, party.get("name")) for party in parties]
        aggregated = {key: value for key, value in labels.items() if "aggregate" in key}
        return names, aggregated, item.get("aggregationRule") or item.get("rules") or None
    if kind == "Secret" and item.get("type") != _TOKEN:
        return item.get("data")
    if kind == "Namespace":
        return {key: value for key, value in labels.items() if key.startswith(_POD_SECURITY)}
    return item["spec"] if kind == "NetworkPolicy.networking.k8s.io" else None
