"""Name what applying the target's objects will repair, overwrite, run or bring back."""

from __future__ import annotations

import base64
import re
from http import HTTPStatus

from nodebake.protocol.errors import AgentError
from nodebake.protocol.parts import ACCESS
from nodebake.protocol.target import ClusterTarget
from nodebake.protocol.types import Json

from ...controller import credential_objects, data_objects
from ...controller.deployment import Plan
from ...controller.inventory import DesiredState
from ...controller.recorded_apply import RecordedApply
from ...controller.server_side_apply import ServerSideApply, has_other_managers, revision_of
from ...kube.client import Api, ApiError, get_object

_TIMED_OUT = re.compile("Timeout|i/o timeout|deadline exceeded")
_IMMUTABLE = re.compile("immutable|cannot change|may not (be )?change|Forbidden: updates to")


class ObjectChanges:
    """The result of one comparison with the live cluster. Raises ApiError or OSError.

    Attributes:
        lines: The text for the operator.
        returning: Titles of the Secrets and permissions that a rollback brings back or changes.
        immutable: Title -> metadata of the objects that a rollback can restore only by creating them again.
    """

    def __init__(self, api: Api, desired: DesiredState, target: ClusterTarget) -> None:
        self.lines: list[str] = []
        self.returning: list[str] = []
        self.immutable: dict[str, Json] = {}
        self._client = ServerSideApply(api)
        self._desired = desired
        self._is_rollback = target.is_rollback
        self._has_dry_runs = True
        recorded = RecordedApply(api, desired, Plan(target, is_running=False))
        credentials = credential_objects.of(desired)
        never_widened = credentials | desired.marked(ACCESS)
        for name, item in desired.objects.items():
            try:
                if not recorded.is_due(name):
                    continue
                metadata = self._client.find(item)
                if revision_of(metadata) == desired.digests.get(name) or (metadata and name in credentials):
                    continue
                self._compare(name, metadata)
            except (AgentError, TimeoutError) as error:
                self.lines.append(f"warning: cannot compare {name} with the cluster: {error}")
            if target.is_rollback and name not in never_widened and returns(api, name, item):
                self.returning.append(name)
                self.lines.append(f"BROUGHT BACK: {name}")

    def _compare(self, name: str, metadata: Json) -> None:
        if not metadata and name not in self._desired.digests:
            self.lines.append(f"created, because it is missing: {name}")
        if metadata and self._is_rollback:
            refusal = self._refusal(name, HTTPStatus.UNPROCESSABLE_ENTITY, force=True)
            if _IMMUTABLE.search(refusal) and "denied" not in refusal:  # a policy or a webhook may use any words
                self.immutable[name] = metadata
        if name.startswith("Job.batch ") and (not metadata or name in self.immutable):
            self.lines.append(f"runs: {name}")
        if has_other_managers(metadata) and (conflicts := self._refusal(name, HTTPStatus.CONFLICT, force=False)):
            fields = re.findall(r"(?:: |- )(\.\S+)", conflicts)
            self.lines.append(f"OVERWRITES an edit of {name}: {', '.join(fields)}")

    def _refusal(self, name: str, status: HTTPStatus, *, force: bool) -> str:
        """Return the message with which a dry run fails, if it fails with this status."""
        try:
            if self._has_dry_runs or not force:  # the API server finds conflicts before it calls a webhook
                self._client.dry_run(self._desired.objects[name], force=force)
        except ApiError as error:
            if error.status == status:
                return str(error)
            if _TIMED_OUT.search(str(error)):
                self._has_dry_runs = False
        except TimeoutError:  # a webhook that hangs would delay a rollback for each object
            self._has_dry_runs = False
        return ""


def returns(api: Api, name: str, item: Json) -> bool:
    """Return whether an object is a Secret or a permission that the cluster lacks in this form, or may lack."""
    if not name.startswith("Secret ") and data_objects.api_group(name) != data_objects.RBAC:
        return False
    try:
        stored = get_object(api, ServerSideApply(api).path(item))
    except (AgentError, TimeoutError):
        return True
    if not stored:
        return True
    if name.startswith("Secret "):
        texts = item.get("stringData") or {}
        encoded = {key: base64.b64encode(str(text).encode()).decode() for key, text in texts.items()}
        return not ((item.get("data") or {}) | encoded).items() <= stored.get("data", {}).items()
    labels = {key: value for key, value in (item["metadata"].get("labels") or {}).items() if "aggregate" in key}
    return (
        _permission(item) != _permission(stored) or not labels.items() <= stored["metadata"].get("labels", {}).items()
    )


def _permission(item: Json) -> object:
    """Return what a role or a binding grants, without the defaults that the API server adds."""
    parties = [item.get("roleRef") or {}, *(item.get("subjects") or ())]
    names = [(party.get("kind"), party.get("namespace"), party.get("name")) for party in parties]
    return names, item.get("aggregationRule") or item.get("rules") or None
