"""Delete the objects that the record of applied objects lists as removed. No other objects are ever deleted."""

from __future__ import annotations

import json
import logging
from functools import cache, partial
from http import HTTPStatus

from ..kube.client import METADATA, Api, ApiError
from ..kube.resources import CONFIG_MAPS
from ..protocol import rollout
from ..protocol.errors import AgentError
from ..protocol.rollout import RolloutState
from ..protocol.types import Json
from . import data_objects, object_record
from .object_record import AppliedObject, ObjectRecord

log = logging.getLogger(__name__)

# Without their pods, these objects would block the deletion of other objects.
_FIRST_KINDS = ("APIService.", "MutatingWebhookConfiguration.", "ValidatingWebhookConfiguration.")
_HELM_RELEASE = "meta.helm.sh/release-name"  # annotation. Helm would not create a deleted object again.


def has_finished_rollout(api: Api, generation: int) -> bool:
    """Return whether the last rollout has this generation, and has finished. So an operator has confirmed its plan.

    Raises:
        AgentError: The API server refuses a request.
        OSError: The API server does not answer.
    """
    stored = _stored_rollout(api)
    return stored.get("state") == RolloutState.FINISHED and stored["generation"] == generation


def _stored_rollout(api: Api) -> Json:
    try:
        config_map = api.call("GET", f"{CONFIG_MAPS}/{rollout.CONFIG_MAP}")
    except ApiError as error:
        if error.status != HTTPStatus.NOT_FOUND:
            raise
        return {}
    return dict(json.loads(config_map.get("data", {}).get("rollout", "{}")))


def _is_provisional(api: Api, generation: int) -> bool:
    """Return whether a rollout of this generation has not finished. Until then, nothing may be deleted."""
    stored = _stored_rollout(api)
    # The backup from before an update has only the offer. After a restore, that offer is aborted.
    is_offer = stored.get("state") in (RolloutState.OFFERED, RolloutState.ABORTED)
    return bool(
        generation <= stored.get("provisional_generation", 0) or (is_offer and generation == stored["generation"])
    )


def prune_unless_provisional(api: Api, generation: int) -> None:
    """Run prune(), unless the generation is provisional. The coordinator of its rollout prunes when it finishes."""
    if _is_provisional(api, generation):
        log.debug("not deleting old objects: the rollout of this generation has not finished")
    else:
        prune(api, generation)


def prune(api: Api, generation: int) -> None:
    """Delete the objects that a generation has removed, newest first. Only report those that hold data.

    Nothing is deleted if the record belongs to another generation.

    Raises:
        AgentError: The API server refuses a request. The other objects are deleted nevertheless.
        OSError: The API server does not answer.
    """
    record = object_record.get(api)
    if record.generation != generation or not record.removed:
        return
    find_owners = cache(partial(data_objects.owner_uids, api))
    finished: dict[str, AppliedObject] = {}
    refusals = []
    newest_first = reversed(record.removed)
    for name in sorted(newest_first, key=lambda name: not name.startswith(_FIRST_KINDS)):
        try:
            owners = set() if name.startswith(_FIRST_KINDS) else find_owners()  # a broken APIService blocks the search
            _delete(api, name, record.entries[name], owners)
            finished[name] = record.entries[name]
        except ApiError as error:
            refusals.append(f"cannot delete {name}: {error}")
    object_record.modify(api, partial(_without, finished))
    if refusals:
        raise AgentError(refusals[0])


def _delete(api: Api, name: str, entry: AppliedObject, owners_of_data: set[str]) -> None:
    if entry.is_kept or entry.uid in owners_of_data:
        log.warning("keeping %s, which the cluster file does not have any more, because it may hold data", name)
        return
    options = {"preconditions": {"uid": entry.uid}, "propagationPolicy": "Background"}  # a Job would leave its pods
    try:
        if _HELM_RELEASE in api.call("GET", entry.path, accept=METADATA)["metadata"].get("annotations", {}):
            log.warning("keeping %s, because it belongs to a Helm release now", name)
            return
        api.call("DELETE", entry.path, options)
    except ApiError as error:
        if error.status == HTTPStatus.CONFLICT:
            log.warning("keeping %s, because somebody else has created it again", name)
        elif error.status != HTTPStatus.NOT_FOUND:  # another control plane may be faster
            raise
    else:
        log.info("deleted %s from the cluster, because the cluster file does not have this object any more", name)


def _without(finished: dict[str, AppliedObject], record: ObjectRecord) -> ObjectRecord:
    entries = {name: entry for name, entry in record.entries.items() if finished.get(name) != entry}
    return ObjectRecord(record.generation, entries, [name for name in record.removed if name in entries])
