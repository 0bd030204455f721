"""Name the objects that a Helm upgrade deletes because the chart no longer renders them.

The controller keeps claims and their owners. It cannot know what an operator erases with a custom resource, such as
a Kafka topic or a bucket, so a person decides, as for the objects that leave extraObjects.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

from nodebake.protocol.errors import AgentError
from nodebake.protocol.types import Json
from nodebake.protocol.updates.approvals import RELEASE

from ....controller.charts import kept_data
from ....controller.charts.stored_release import HOOK, RESOURCE_POLICY, StoredRelease, annotations_of, titles_of
from ....controller.inventory import title
from ....controller.objects.data_objects import DataObjects, api_group
from ....controller.objects.server_side_apply import ServerSideApply
from ....kube.client import METADATA, Api, get_object
from .release_plan import Renderer


def describe(
    api: Api, data: DataObjects, release: StoredRelease, render: Renderer, wanted: Collection[str]
) -> Iterator[str]:
    """Yield the plan's lines about one upgrade. Raise ApiError or OSError.

    Args:
        wanted: The titles of the target's objects outside the releases, which stay.
    """
    upgrade = f"the upgrade of the {RELEASE}{release.title}"
    staying = {*wanted, *kept_data.kept(api, data, release, "upgrade")}
    definitions = [item for item in data.objects.values() if item["kind"] == "CustomResourceDefinition"]
    custom_groups = {item["metadata"]["name"].partition(".")[2] for item in definitions}
    candidates = release.deployed or release.last
    verdict = f"deleted by {upgrade}"
    try:
        staying |= titles_of(item for item in render(release.title) if HOOK not in annotations_of(item))
    except (AgentError, TimeoutError, FileNotFoundError):  # the update may bring a missing kind, or Helm itself
        yield f"{upgrade} deletes what the chart no longer renders. This plan cannot say which objects those are"
        candidates = [item for item in candidates if api_group(title(item)) in custom_groups]
        verdict = f"deleted by {upgrade}, unless the chart renders it"
    for item in sorted(candidates, key=title):
        if not titles_of([item]) & staying and (name := _deletable_title(api, item)):
            detail = ". Its operator MAY DELETE DATA" if api_group(name) in custom_groups else ""
            yield f"{verdict}: {name}{detail}"


def _deletable_title(api: Api, item: Json) -> str:
    """Return the title of a manifest's object in the cluster, or "" if the object is gone or Helm skips it."""
    try:
        live = get_object(api, ServerSideApply(api).path(item), METADATA)
    except (AgentError, TimeoutError):  # the object may exist
        return title(item)
    if not live or annotations_of(live).get(RESOURCE_POLICY) == "keep":
        return ""
    return title({**item, "metadata": live["metadata"]})
