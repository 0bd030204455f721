"""An API server in memory, for tests that follow a few objects through the agent's real code."""

import copy
import itertools
import re
import threading
from http import HTTPStatus

from nodebake.agent.kube.client import ApiError


class MemoryApi:
    """Has the methods of Api. `objects` has each object under its URL path. No controller runs."""

    def __init__(self):
        self.objects = {}
        self._versions = itertools.count(1)
        self._lock = threading.Lock()

    def items(self, path, **_):
        with self._lock:
            collections = {name: name.rpartition("/")[0] for name in self.objects}
            names = [name for name, own in collections.items() if path in (own, re.sub("/namespaces/[^/]+", "", own))]
            return iter([copy.deepcopy(self.objects[name]) for name in names])

    def call(self, method, path, body=None, **_):
        with self._lock:
            if method == "POST":
                path = f"{path}/{body['metadata']['name']}"
                if path in self.objects:
                    raise ApiError(HTTPStatus.CONFLICT, "exists")
            elif path not in self.objects:
                raise ApiError(HTTPStatus.NOT_FOUND, "not found")
            if method == "DELETE":
                return self.objects.pop(path)
            if (
                method == "PUT"
                and body["metadata"]["resourceVersion"] != self.objects[path]["metadata"]["resourceVersion"]
            ):
                raise ApiError(HTTPStatus.CONFLICT, "modified")
            if method != "GET":
                self.objects[path] = _merged(self.objects[path] if method == "PATCH" else {}, body)
                self.objects[path]["metadata"]["resourceVersion"] = str(next(self._versions))
            return copy.deepcopy(self.objects[path])


def _merged(original, patch):
    """Apply a JSON merge patch (RFC 7386)."""
    if not isinstance(patch, dict):
        return patch
    merged = original | {key: _merged(original.get(key, {}), value) for key, value in patch.items()}
    return {key: value for key, value in merged.items() if value is not None}
