"""Give the newest CAs to the add-ons that the cluster runs, whichever generation has installed them.

After a rollback, the newest generation may lack such an add-on. So its objects name their CA with a label
(protocol/artifacts/parts.py), and no object that a rollback restores depends on a CA. The functions raise
ApiError or OSError.
"""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Mapping

from nodebake.protocol.artifacts import parts
from nodebake.protocol.types import Json

from ...kube.client import MERGE, Api, get_object
from ..objects import object_record
from ..objects.server_side_apply import MANAGER

PUBLISHED = "ConfigMap kube-system/kubelet-serving-ca"  # every generation has it, so its turn includes update()
_DIGEST = "nodebake.local/authority-sha256"  # annotation of a pod template


def update(api: Api, authorities: Mapping[str, str]) -> None:
    """Write DesiredState.authorities into the ConfigMaps and APIServices of add-ons. This can be repeated."""
    for name, entry in object_record.get(api).entries.items():
        if not (entry.is_own and name.startswith(("ConfigMap ", "APIService."))):
            continue
        live = get_object(api, entry.path)
        labels = live.get("metadata", {}).get("labels", {})
        if certificates := authorities.get(labels.get(parts.AUTHORITY_LABEL, "")):
            _write(api, entry.path, live, certificates)
            if reader := labels.get(parts.READER_LABEL):
                _restart(api, live["metadata"]["namespace"], reader, certificates)


def _write(api: Api, path: str, live: Json, certificates: str) -> None:
    if live["kind"] == "ConfigMap":
        section = "data"
        fields = {"ca.crt": certificates}
    else:
        section = "spec"
        fields = {"caBundle": base64.b64encode(certificates.encode()).decode()}
    if not fields.items() <= live.get(section, {}).items():
        api.call("PATCH", path, {section: fields}, kind=MERGE, query={"fieldManager": MANAGER})


def _restart(api: Api, namespace: str, name: str, certificates: str) -> None:
    """Replace a Deployment's pods once for these certificates. A rollback leaves the field of another manager alone."""
    path = f"/apis/apps/v1/namespaces/{namespace}/deployments/{name}"
    digest = hashlib.sha256(certificates.encode()).hexdigest()
    live = get_object(api, path)
    if live and live["spec"]["template"]["metadata"].get("annotations", {}).get(_DIGEST) != digest:
        patch = {"spec": {"template": {"metadata": {"annotations": {_DIGEST: digest}}}}}
        api.call("PATCH", path, patch, kind=MERGE, query={"fieldManager": "nodebake-restart"})
