"""End a round of a key rotation: do what the cluster needs before any machine gets the next keys.

Every action can be repeated, so a new leader simply begins again.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from contextlib import closing
from pathlib import Path

from ..host.log import printable
from ..kube.as_node import is_ready
from ..kube.client import MERGE, METADATA, METADATA_LIST, Api, ApiError
from ..kube.client_certificates import AUTHORITY, Identity
from ..kube.resources import CONFIG_MAPS, NODES
from ..protocol.daemons import API_PORT
from ..protocol.rollout import RUNTIME, MachineReport
from ..protocol.rotation import CA, ENCRYPTION, SERVICE_ACCOUNT, Keys
from ..protocol.types import Json
from .scheduler import abbreviate

_FRONT_PROXY = Path("/etc/kubernetes/pki/front-proxy-ca.crt")
_REREAD_S = 65  # Kubernetes' client libraries read a pod's token once in a minute
_SIGNED = "nodebake.local/rotation"  # so that a token in a Secret is replaced only once


def missing_nodes(api: Api, keys: Keys, reports: Mapping[str, MachineReport]) -> str | None:
    """Return which Nodes the next round would lock out, if any. Raises ApiError or OSError."""
    if keys.step == "retire" or not (CA in keys.kinds or keys.needs_renewal):
        return None
    behind = {name for name, report in reports.items() if report.phase != "done"}
    nodes = api.items(NODES, accept=METADATA_LIST) if behind else ()
    names = sorted(behind & {node["metadata"]["name"] for node in nodes})
    if CA not in keys.kinds:  # pods get new tokens when their machine starts again
        names = [name for name in names if is_ready(api.call("GET", f"{NODES}/{name}"))]
    if not names:
        return None
    report = reports[names[0]]
    return (
        f"waiting for {abbreviate(names)} ({report.reason or report.phase}): every Node needs the new keys. "
        f"To go on, and install it again later: kubectl delete node {names[0]}"
    )


def finish(keys: Keys) -> Iterator[str]:
    """Do the work that follows a round. Yield a message for the operator before each short part of it."""
    identity = Identity(AUTHORITY, RUNTIME / "rekey.pem", "nodebake:rekey", "system:masters")
    try:
        with closing(Api(f"https://127.0.0.1:{API_PORT}", AUTHORITY.certificate, identity, answered=15)) as api:
            yield from work(api, keys)
    finally:
        identity.remove()


def work(api: Api, keys: Keys) -> Iterator[str]:
    """Like finish(), with a client that may do everything. Raises ApiError or OSError."""
    if keys.step == "use" and ENCRYPTION in keys.kinds:
        paths = _secrets(api)
        for done, path in enumerate(paths):
            yield f"encrypting Secrets with the new key: {len(paths) - done} to go"
            yield from _patch(api, path, {})  # the API server stores an unchanged object again if its key is old
    if keys.step == "use" and SERVICE_ACCOUNT in keys.kinds:
        paths = _secrets(api, fieldSelector="type=kubernetes.io/service-account-token")
        rotation = keys.rotations[-1]
        change = {"metadata": {"annotations": {_SIGNED: rotation}}, "data": {"token": None}}
        for path in [path for path, signed in paths.items() if signed != rotation]:
            yield "replacing the tokens in Secrets"
            yield from _patch(api, path, change)  # kube-controller-manager signs a new one
        for _ in range(_REREAD_S):
            yield "waiting until pods have read their new tokens"
            time.sleep(1)
    if keys.step == "retire" and CA in keys.kinds:
        # Aggregated API servers take their CAs from here. The API servers add CAs, but remove only expired ones.
        files = {"client-ca-file": AUTHORITY.certificate, "requestheader-client-ca-file": _FRONT_PROXY}
        data = {name: file.read_text() for name, file in files.items()}
        yield from _patch(api, f"{CONFIG_MAPS}/extension-apiserver-authentication", {"data": data})


def _secrets(api: Api, **query: str) -> dict[str, str]:
    """Return URL path -> the annotation _SIGNED, for all Secrets that match."""
    listed = (secret["metadata"] for secret in api.items("/api/v1/secrets", accept=METADATA_LIST, **query))
    path = "/api/v1/namespaces/{namespace}/secrets/{name}"
    return {path.format(**metadata): metadata.get("annotations", {}).get(_SIGNED, "") for metadata in listed}


def _patch(api: Api, path: str, change: Json) -> Iterator[str]:
    """Try until the object is changed or gone. An admission webhook may refuse the change, or may be down."""
    while True:
        try:
            api.call("PATCH", path, change, kind=MERGE, accept=METADATA)
            return
        except (ApiError, OSError) as error:
            if isinstance(error, ApiError) and error.status == 404:
                return
            yield f"waiting until {path} can be written: {printable(error, 300)}"
            time.sleep(2)
