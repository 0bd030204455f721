"""Try a rollback of objects and Helm releases as a dry run, and name how it changes the live cluster."""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterator, Mapping
from http import HTTPStatus

from nodebake.protocol.errors import AgentError, UpdateError
from nodebake.protocol.types import Json
from nodebake.protocol.updates.approvals import RECREATED, RELEASE

from ....controller import object_rollback
from ....controller.charts import kept_data
from ....controller.charts.release_rollback import ReleaseRollback
from ....controller.charts.stored_release import chart_of, read_chart
from ....controller.inventory import title
from ....controller.object_rollback import Step
from ....controller.objects import data_objects
from ....controller.objects.checkpoint import Checkpoint, Kind
from ....controller.objects.data_objects import DataObjects
from ....controller.objects.server_side_apply import REVISION, ServerSideApply
from ....host.log import abbreviate, printable, short_reason
from ....kube.client import ApiError
from . import chart_plan

_TIMED_OUT = re.compile("Timeout|i/o timeout|deadline exceeded")
_IMMUTABLE = re.compile("immutable|cannot change|may not (be )?change|Forbidden: updates to")
_ADMISSION = re.compile("denied|webhook")  # a policy or a webhook may use any words and any status
_INVALID = (HTTPStatus.BAD_REQUEST, HTTPStatus.UNPROCESSABLE_ENTITY)


class RollbackPlan:
    """The result of the dry run.

    Args:
        repairs: Title -> object, for objects that are applied in place of an undo record.

    Attributes:
        objects: Title -> undo record of the objects, and the repairs.
        releases: NAMESPACE/NAME -> rollback, for the releases that have an undo record.
        lines: The text for the operator, without secret values.
        recreated: The entries of Rollout.consent for the objects that are deleted and created again.
        returning: Titles of the Secrets and permissions that come back or change.

    Raises:
        UpdateError: A part of the rollback cannot work.
        ApiError: The API server refuses to list the undo records.
        OSError: The API server does not answer.
    """

    def __init__(self, checkpoint: Checkpoint, repairs: Mapping[str, Json]) -> None:
        self.objects = {**checkpoint.read(Kind.OBJECT), **repairs}
        self.releases: dict[str, ReleaseRollback] = {}
        self.lines: list[str] = []
        self.recreated: dict[str, str] = {}
        self.returning: list[str] = []
        self._client = ServerSideApply(checkpoint.api)
        self._data = DataObjects(checkpoint.api)
        self._has_dry_runs = True
        problems = []
        for kind, records in (
            (Kind.OBJECT, object_rollback.returning(self.objects)),
            (Kind.RELEASE, checkpoint.read(Kind.RELEASE)),
        ):
            for name, undo in records.items():
                for problem in self._try(kind, name, undo):
                    problems.append(
                        f"{problem}\n    To leave {name} as it is: {checkpoint.command_to_forget(kind, name)}"
                    )
        if problems:
            raise UpdateError(
                "cannot start the rollback:" + "".join(f"\n  {problem}" for problem in problems),
                "Nothing was rolled back. Run one of the commands for each problem, and then roll back again",
            )

    def _try(self, kind: Kind, name: str, undo: Json) -> Iterator[str]:
        """Add the lines for one undo record, and yield the reasons why it cannot be carried out."""
        try:
            if kind == Kind.OBJECT:
                yield from self._try_step(Step.back_to(self._client, undo))
            else:
                yield from self._try_release(ReleaseRollback(self._client.api, name, undo))
        except (ApiError, TimeoutError) as error:  # the update may have broken an APIService or a conversion webhook
            self.returning.append(name)
            self.lines.append(f"WARNING: cannot compare {name}, which may restore Secrets or permissions: {error}")
        except AgentError as error:
            yield printable(f"{name}: {error}", 1000)

    def _try_release(self, rollback: ReleaseRollback) -> Iterator[str]:
        name = f"{RELEASE}{rollback.stored.title}"
        self.releases[rollback.stored.title] = rollback
        rollback.records.require_trusted()
        self.lines.append(f"rolled back: {name}, to its revision {rollback.saved.content['version']}")
        saved = chart_plan.version_of(chart_of(rollback.saved.packed))
        for last in rollback.records.trusted()[-1:]:
            present = chart_plan.version_of(read_chart(rollback.records, last["name"]))
            self.lines.append(f"chart of the {name}: {present} -> {saved}")
        hooks = {title(item): item for event, item in rollback.saved.hooks if event.endswith("-rollback")}
        for hook, item in hooks.items():
            self.lines.append(f"runs: {hook}, a rollback hook of the {name}")
            self._note_permission(hook, item, {})
        for hook, reason in kept_data.reasons(self._data, hooks.values()).items():
            obstacle = data_objects.describe_obstacle(hook, reason)
            yield f"Helm would delete data with the hook {obstacle} --cascade=orphan"
        for step in {step.title: step for step in (*rollback.beside_helm, *rollback.manifest)}.values():
            yield from self._try_step(step)
        for secret, keys in rollback.added_keys.items():
            self.lines.append(f"kept: the new keys of {secret}, which may be generated: {abbreviate(keys)}")
        for added, (_, reason) in rollback.added.items():
            if reason:
                self.lines.append(f"kept: {added}: {reason}")
            elif not self.objects.get(added):  # otherwise it returns to the cluster file
                self.lines.append(f"deleted: {added}")

    def _try_step(self, step: Step) -> Iterator[str]:
        self._note_permission(step.title, step.item, step.live)
        is_job = step.title.startswith("Job.batch ")
        if not step.live:
            self.lines.append(f"{'runs' if is_job else 'created again'}: {step.title}")
        try:
            if not self._has_dry_runs:
                self.lines.append(f"not tried, because a webhook does not answer: {step.title}")
                return
            result = self._client.patch(step.item, step.manager, is_dry_run=True)
        except (ApiError, TimeoutError) as error:
            reason = short_reason(error)
            if isinstance(error, TimeoutError) or _TIMED_OUT.search(reason):
                self._has_dry_runs = False  # the webhook would delay the rollback for each object
            if isinstance(error, TimeoutError) or error.status not in _INVALID or _ADMISSION.search(str(error)):
                self.lines.append(f"warning: {step.title} is refused now, perhaps because of the update: {reason}")
            elif not (step.live and _IMMUTABLE.search(str(error))):
                yield f"{step.title} is invalid in this cluster: {reason}"
            elif owned := self._data.reason_to_keep(step.title, step.live["metadata"]):
                kept = data_objects.describe_obstacle(step.title, f"an immutable field differs, and {owned}")
                yield f"{kept} --cascade=orphan"
            else:
                self.recreated[f"{RECREATED}{step.title}"] = step.live["metadata"]["uid"]
                verb = "deleted and run again" if is_job else "deleted and created again"
                self.lines.append(f"{verb}, because an immutable field differs: {step.title}")
            return
        fields = [*_differences(_content(step.live), _content(result)), *(f".data.{key}" for key in step.stale_keys)]
        if step.live and fields:
            self.lines.append(f"changed back: {step.title}: {abbreviate(fields)}")

    def _note_permission(self, name: str, item: Json, live: Json) -> None:
        if name.startswith("Secret "):
            returns = not (item.get("data") or {}).items() <= live.get("data", {}).items()
        elif data_objects.api_group(name) == data_objects.RBAC:
            returns = _parties(item) != _parties(live or item) or not _grants(item) <= _grants(live)
        else:
            return
        if returns or not live:
            self.returning.append(name)
            self.lines.append(f"BROUGHT BACK: {name}")


def _parties(item: Json) -> object:
    """Return what a binding connects or a role aggregates, without the defaults that the API server adds."""
    parties = [item.get("roleRef") or {}, *(item.get("subjects") or ())]
    names = [(party.get("kind"), party.get("namespace"), party.get("name")) for party in parties]
    labels = {key: value for key, value in (item["metadata"].get("labels") or {}).items() if "aggregate" in key}
    return names, labels, item.get("aggregationRule") or None


def _grants(role: Json) -> set[tuple[str | None, ...]]:
    """Return each single thing that a role's own rules allow. A role that only loses some gives nobody new access."""
    rules = () if role.get("aggregationRule") else role.get("rules") or ()
    keys = ("verbs", "apiGroups", "resources", "resourceNames", "nonResourceURLs")
    return {grant for rule in rules for grant in itertools.product(*(rule.get(key) or [None] for key in keys))}


def _content(item: Json) -> Json:
    """Return an object without the fields that change with every write."""
    metadata = item.get("metadata", {})
    annotations = {key: value for key, value in metadata.get("annotations", {}).items() if key != REVISION}
    return item | {"status": None, "metadata": {"labels": metadata.get("labels", {}), "annotations": annotations}}


def _differences(old: object, new: object, path: str = "") -> Iterator[str]:
    """Yield the paths of the fields that differ."""
    if isinstance(old, dict) and isinstance(new, dict):
        for key in old | new:
            yield from _differences(old.get(key), new.get(key), f"{path}.{key}")
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        for index, pair in enumerate(zip(old, new, strict=True)):
            yield from _differences(*pair, f"{path}[{index}]")
    elif old != new:
        yield path
