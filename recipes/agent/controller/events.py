"""Warn administrators with Kubernetes Events. `kubectl -n kube-system get events` lists them for an hour."""

from __future__ import annotations

import hashlib
from datetime import UTC, datetime

from ..api import APPLY, Api, Json, Refused
from .inventory import NAMESPACE
from .log import described, say, shown

_LONGEST = 1024  # characters of a message; the API server refuses more


def warn(api: Api, about: Json, reason: str, message: str) -> None:
    """Write a Warning about an object, or update the Warning with the same reason. Errors are only logged.

    about: apiVersion, kind and name of the object, and its namespace if it has one
    reason: a few words in CamelCase
    """
    identity = "/".join([*(str(about.get(key, "")) for key in ("apiVersion", "kind", "namespace", "name")), reason])
    name = f"nodebake.{hashlib.sha256(identity.encode()).hexdigest()[:16]}"
    event = {
        "apiVersion": "v1",
        "kind": "Event",
        "metadata": {"name": name, "namespace": NAMESPACE},
        "involvedObject": about,
        "type": "Warning",
        "reason": reason,
        "message": shown(message, _LONGEST - 3),
        "eventTime": datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ"),
        "action": reason,
        "reportingComponent": "nodebake.local/controller",
        "reportingInstance": "nodebake-controller",
    }
    path = f"/api/v1/namespaces/{NAMESPACE}/events/{name}"
    try:
        api.call("PATCH", path, event, query={"fieldManager": "nodebake", "force": "true"}, kind=APPLY)
    except (Refused, OSError) as error:
        say(f"events: cannot write {reason} about {about['kind']} {about['name']}: {described(error)}")
