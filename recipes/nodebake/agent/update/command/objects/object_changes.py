"""Name what applying an update's objects will repair, overwrite or run."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from contextlib import suppress
from http import HTTPStatus

from nodebake.protocol.artifacts import parts
from nodebake.protocol.errors import AgentError
from nodebake.protocol.types import Json
from nodebake.protocol.updates.target import ClusterTarget

from ....controller.apply.recorded_apply import RecordedApply
from ....controller.deployment import Plan
from ....controller.inventory import DesiredState
from ....controller.objects import credential_objects
from ....controller.objects.checkpoint import keeps_newer_form
from ....controller.objects.server_side_apply import (
    ServerSideApply,
    annotated,
    has_other_managers,
    is_intact,
    revision_of,
)
from ....host.log import short_reason
from ....kube.client import Api, ApiError, get_object


def describe(api: Api, desired: DesiredState, target: ClusterTarget) -> Iterator[str]:
    """Compare the objects with the live cluster, and yield the lines for the operator. Raise ApiError or OSError."""
    client = ServerSideApply(api)
    recorded = RecordedApply(api, desired, Plan(target, is_running=False))
    credentials = credential_objects.of(desired)
    for name, item in desired.objects.items():
        try:
            if not recorded.is_due(name):
                continue
            metadata = client.find(item)
            if revision_of(metadata) == desired.digests.get(name) or (metadata and name in credentials):
                continue
            if not metadata and name not in desired.digests:
                yield f"created, because it is missing: {name}"
            if not metadata and name.startswith("Job.batch "):
                yield f"runs: {name}"
            if has_other_managers(metadata):
                client.patch(item, is_dry_run=True, force=False)
        except (AgentError, TimeoutError) as error:
            if isinstance(error, ApiError) and error.status == HTTPStatus.CONFLICT:
                fields = re.findall(r"(?:: |- )(\.\S+)", str(error))
                yield f"OVERWRITES an edit of {name}: {', '.join(fields)}"
            else:
                yield f"warning: cannot compare {name} with the cluster: {short_reason(error)}"


def repairs(api: Api, desired: DesiredState, local: DesiredState, saved: Collection[str]) -> dict[str, Json]:
    """Return title -> object for those of Nodebake's own objects that a rollback takes from the target's files.

    These objects are missing or edited, and have no undo record.

    Args:
        local: The objects of this machine's artifact.
        saved: The titles of the undo records.
    """
    client = ServerSideApply(api)
    maintained = credential_objects.maintained(local)
    identity = desired.marked(parts.IDENTITY)
    objects = {}
    for name in set(desired.own_titles) - maintained.keys():
        item = desired.objects[name]
        revision = desired.revision(name)
        with suppress(AgentError, TimeoutError):  # a repair must not stop a rollback
            if client.title(item) in saved:
                continue
            if keeps_newer_form(name) or name in identity:
                is_needed = not client.find(item)
            else:
                is_needed = not is_intact(get_object(api, client.path(item)), item, revision)
            if is_needed:
                objects[client.title(item)] = annotated(item, revision)
    return objects
