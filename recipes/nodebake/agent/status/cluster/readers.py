"""Look after the RoleBindings that `kubectl nodebake grant` has created."""

from __future__ import annotations

import logging
from http import HTTPStatus

from nodebake.protocol.updates.approvals import RESTORE_STEP

from ...kube.client import MERGE, Api, try_call
from ...kube.resources import NAMESPACE

log = logging.getLogger(__name__)

_LABEL = "nodebake.local/reader"
_SEEN = "nodebake.local/seen-at-revision"
_BINDINGS = f"/apis/rbac.authorization.k8s.io/v1/namespaces/{NAMESPACE}/rolebindings"


def review(api: Api) -> bool:
    """Delete the bindings that a restore of etcd has brought back, and return whether any binding remains.

    Nobody knows which of them were revoked after the backup. A restore shows as a jump in etcd's revision.
    """
    listing = api.call("GET", _BINDINGS, query={"labelSelector": _LABEL})
    revision = int(listing["metadata"]["resourceVersion"])
    has_reader = False
    for binding in listing["items"] or ():
        name = binding["metadata"]["name"]
        unchanged = {"resourceVersion": binding["metadata"]["resourceVersion"]}
        age = revision - int(unchanged["resourceVersion"])
        if age >= RESTORE_STEP:
            tolerated = (HTTPStatus.CONFLICT, HTTPStatus.NOT_FOUND)
            if try_call(api, "DELETE", f"{_BINDINGS}/{name}", {"preconditions": unchanged}, tolerated=tolerated):
                log.warning("deleted the RoleBinding %s, because etcd was restored. Grant the access again", name)
            continue
        has_reader = True
        if age >= RESTORE_STEP // 10:  # the ordinary writes of a large cluster would add up to a jump within weeks
            patch = {"metadata": {**unchanged, "annotations": {_SEEN: str(revision)}}}
            api.call("PATCH", f"{_BINDINGS}/{name}", patch, kind=MERGE)
    return has_reader
