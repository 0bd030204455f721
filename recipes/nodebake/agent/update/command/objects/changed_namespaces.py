"""Find the namespaces in which an update may change data.

A hook, a Job or an application migrates a database that is usually another workload, and no manifest says which.
So a change of one workload counts for its whole namespace. A change of a Kubernetes operator also counts for the
namespaces of its custom resources that have claims.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress

from nodebake.protocol.errors import AgentError
from nodebake.protocol.updates.approvals import RELEASE
from nodebake.protocol.updates.target import ClusterTarget

from ....controller.apply.recorded_apply import RecordedApply
from ....controller.charts import managed_releases, releases
from ....controller.charts.stored_release import StoredRelease
from ....controller.deployment import Plan
from ....controller.inventory import DesiredState, title
from ....controller.objects.data_objects import RBAC, api_group
from ....controller.objects.object_record import possible_titles
from ....controller.objects.server_side_apply import ServerSideApply
from ....kube import custom_workloads
from ....kube.client import Api
from .release_plan import Renderer

# These objects neither start nor configure a program. Any other kind may, such as a ConfigMap or a custom resource.
_PASSIVE_GROUPS = (RBAC, "autoscaling", "gateway.networking.k8s.io", "networking.k8s.io", "policy")
_PASSIVE_KINDS = ("LimitRange ", "ResourceQuota ", "Service ", "ServiceAccount ")


def find(api: Api, desired: DesiredState, target: ClusterTarget, render: Renderer, removals: Iterable[str]) -> set[str]:
    """Return the namespaces of the releases and the operator's objects that change. Raise ApiError or OSError.

    Args:
        removals: The titles of what the update removes. A delete hook or an operator may react to a removal.
    """
    return of(api, [*_objects(api, desired, target), *_releases(api, desired, render), *removals])


def of(api: Api, titles: Iterable[str]) -> set[str]:
    """Return the namespaces in which a change of these objects and releases may change data."""
    active = [name for name in titles if api_group(name) not in _PASSIVE_GROUPS and not name.startswith(_PASSIVE_KINDS)]
    namespaces = {match[1] for name in active if (match := re.search(r" ([^ /]+)/", name))}
    definitions = {name.partition(" ")[2] for name in active if name.startswith("CustomResourceDefinition.")}
    return with_operated(api, namespaces, definitions)


def with_operated(api: Api, namespaces: Collection[str], definitions: Collection[str] = ()) -> set[str]:
    """Add the namespaces of the custom resources with claims whose operator or definition is among these."""
    if not namespaces and not definitions:
        return set()
    owners = [owner for owner in custom_workloads.read(api).values() if owner.has_data]
    affected = [owner for owner in owners if f"{owner.plural}.{owner.kind.partition('.')[2]}" in definitions]
    affected += [owner for owner, namespace, _ in custom_workloads.operators(api, owners) if namespace in namespaces]
    return {*namespaces, *(owner.namespace for owner in affected)}


def _objects(api: Api, desired: DesiredState, target: ClusterTarget) -> Iterator[str]:
    recorded = RecordedApply(api, desired, Plan(target, is_running=False))
    client = ServerSideApply(api)
    for name in filter(recorded.is_due, desired.digests):
        item = desired.objects[name]
        try:
            yield client.title(item)
        except (AgentError, TimeoutError):  # the update may bring the kind, which may have namespaces
            yield possible_titles(item)[0]


def _releases(api: Api, desired: DesiredState, render: Renderer) -> Iterator[str]:
    for release in managed_releases.get(api).differing(releases.digests(desired.inventory.document)):
        yield f"{RELEASE}{release}"
        with suppress(AgentError, TimeoutError):  # ReleasePlan names a record that cannot be read
            yield from StoredRelease(api, release).used
        with suppress(AgentError, TimeoutError, FileNotFoundError):  # DefinitionPlan names such a chart
            yield from map(title, render(release))
