"""Warn administrators with Kubernetes Events. `kubectl -n kube-system get events` lists them for an hour."""

from __future__ import annotations

import hashlib
import logging
from datetime import UTC, datetime

from nodebake.protocol.types import Json

from ..host.log import describe, printable
from .client import APPLY, Api, ApiError
from .resources import NAMESPACE

log = logging.getLogger(__name__)

_MAX_MESSAGE = 1024  # characters of a message; the API server refuses more


def warn(api: Api, about: Json, reason: str, message: str) -> None:
    """Write a Warning about an object, or update the Warning with the same reason. Errors are only logged.

    Args:
        api: The client.
        about: apiVersion, kind and name of the object, and its namespace if it has one.
        reason: A few words in CamelCase.
        message: The text for administrators.
    """
    object_id = "/".join(str(about.get(key, "")) for key in ("apiVersion", "kind", "namespace", "name"))
    identity = f"{object_id}/{reason}"
    _write(api, identity, "Warning", about, reason, message)


def note(api: Api, about: Json, reason: str, message: str, *, is_warning: bool) -> None:
    """Write a new Event, like warn()."""
    _write(api, datetime.now(UTC).isoformat(), "Warning" if is_warning else "Normal", about, reason, message)


def _write(api: Api, identity: str, event_type: str, about: Json, reason: str, message: str) -> None:
    name = f"nodebake.{hashlib.sha256(identity.encode()).hexdigest()[:16]}"
    event = {
        "apiVersion": "v1",
        "kind": "Event",
        "metadata": {"name": name, "namespace": NAMESPACE},
        "involvedObject": about,
        "type": event_type,
        "reason": reason,
        "message": printable(message, _MAX_MESSAGE - 3),
        "eventTime": datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ"),
        "action": reason,
        "reportingComponent": "nodebake.local/controller",
        "reportingInstance": "nodebake-controller",
    }
    path = f"/api/v1/namespaces/{NAMESPACE}/events/{name}"
    try:
        api.call("PATCH", path, event, query={"fieldManager": "nodebake", "force": "true"}, kind=APPLY)
    except (ApiError, OSError) as error:
        log.warning(
            "cannot write the Event %s about %s %s: %s. Only the entry in `kubectl get events` is missing",
            reason,
            about["kind"],
            about["name"],
            describe(error),
        )
