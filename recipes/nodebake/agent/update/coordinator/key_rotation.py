"""Finish a round of a key rotation: do what the cluster needs before any machine gets the next keys.

Every action can be repeated, so a new leader simply begins again.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator, Mapping
from http import HTTPStatus

from nodebake.protocol import paths
from nodebake.protocol.types import Json
from nodebake.protocol.updates.rollout import MachineReport, Phase
from nodebake.protocol.updates.rotation import CA, ENCRYPTION, SERVICE_ACCOUNT, Keys, RotationStep

from ...host.log import abbreviate, printable
from ...host.system import System
from ...kube.as_node import is_ready
from ...kube.client import MERGE, METADATA, METADATA_LIST, Api, ApiError
from ...kube.resources import CONFIG_MAPS, NODES

log = logging.getLogger(__name__)

RETRYING = "; trying again"  # ends each message that does not count as progress
_TOKEN_RELOAD_S = 65  # Kubernetes' client libraries read a pod's token once in a minute
_ROTATION_ANNOTATION = "nodebake.local/rotation"  # so that the token in a Secret is replaced only once in a rotation


def blocker(api: Api, keys: Keys, reports: Mapping[str, MachineReport]) -> str:
    """Return a message about the Nodes that the next round would lock out, or "".

    Raises:
        ApiError: The API server has refused a request.
        OSError: The API server does not answer.
    """
    if keys.step == RotationStep.RETIRE or not (CA in keys.kinds or keys.needs_renewal):
        return ""
    unfinished = {name for name, report in reports.items() if report.phase != Phase.DONE}
    if not unfinished:
        return ""
    # Unless the CA changes, a Node that is not Ready may stay behind: pods get new tokens when their machine starts.
    nodes = api.items(NODES, accept=METADATA_LIST) if CA in keys.kinds else filter(is_ready, api.items(NODES))
    names = sorted(unfinished & {node["metadata"]["name"] for node in nodes})
    if not names:
        return ""
    report = reports[names[0]]
    return (
        f"waiting for {abbreviate(names)} ({report.reason or report.phase}): every Node needs the new keys before the "
        f"key rotation continues. To continue without {names[0]}, which then has to be reinstalled: "
        f"kubectl delete node {names[0]}"
    )


def update_objects(system: System, api: Api, keys: Keys) -> Iterator[str]:
    """Rewrite the Kubernetes objects that depend on the old keys.

    Args:
        api: A client that may do everything.
        keys: The state of the keys in the round that ends.

    Yields:
        A progress message before each short part of the work. The caller may pause there.

    Raises:
        ApiError: The API server has refused to list Secrets.
        OSError: The API server does not answer.
    """
    if keys.step == RotationStep.USE and ENCRYPTION in keys.kinds:
        yield from _encrypt_secrets(api)
    if keys.step == RotationStep.USE and SERVICE_ACCOUNT in keys.kinds:
        yield from _replace_tokens(api, keys.rotations[-1])
    if keys.step == RotationStep.RETIRE and CA in keys.kinds:
        yield from _remove_old_authorities(system, api)


def _encrypt_secrets(api: Api) -> Iterator[str]:
    secrets = _list_secrets(api)
    for index, path in enumerate(secrets):
        yield f"encrypting Secrets with the new key: {len(secrets) - index} to go"
        yield from _patch(api, path, {})  # the API server stores an unchanged object again if its key is old


def _replace_tokens(api: Api, rotation_id: str) -> Iterator[str]:
    secrets = _list_secrets(api, fieldSelector="type=kubernetes.io/service-account-token")
    remove_token = {"metadata": {"annotations": {_ROTATION_ANNOTATION: rotation_id}}, "data": {"token": None}}
    for path, last_rotation_id in secrets.items():
        if last_rotation_id != rotation_id:
            yield "replacing the service account tokens in Secrets with tokens signed with the new key"
            # kube-controller-manager then signs a new token. A tenant can prevent that with an immutable Secret.
            yield from _patch(api, path, remove_token, is_optional=True)
    for _ in range(_TOKEN_RELOAD_S):
        yield "waiting a minute, so that pods read their new service account tokens"
        time.sleep(1)


def _remove_old_authorities(system: System, api: Api) -> Iterator[str]:
    """Rewrite the CAs that aggregated API servers trust. The API servers add CAs, but remove only expired CAs."""
    data = {
        "client-ca-file": system.path(paths.KUBERNETES_CA).read_text(),
        "requestheader-client-ca-file": system.path(paths.FRONT_PROXY_CA).read_text(),
    }
    yield from _patch(api, f"{CONFIG_MAPS}/extension-apiserver-authentication", {"data": data})


def _list_secrets(api: Api, **query: str) -> dict[str, str]:
    """Return URL path -> ID of the rotation that last replaced the token, or "", for all Secrets that match."""
    secrets = {}
    for secret in api.items("/api/v1/secrets", accept=METADATA_LIST, **query):
        metadata = secret["metadata"]
        path = f"/api/v1/namespaces/{metadata['namespace']}/secrets/{metadata['name']}"
        secrets[path] = metadata.get("annotations", {}).get(_ROTATION_ANNOTATION, "")
    return secrets


def _patch(api: Api, path: str, change: Json, *, is_optional: bool = False) -> Iterator[str]:
    """Try until the object is changed or gone. An admission webhook may refuse the change, or may be down.

    An optional change is left out if the API server says that the change is invalid.
    """
    while True:
        try:
            api.call("PATCH", path, change, kind=MERGE, accept=METADATA)
            return
        except (ApiError, OSError) as error:
            if isinstance(error, ApiError) and error.status == HTTPStatus.NOT_FOUND:
                return
            if is_optional and _is_invalid(error):
                log.warning("cannot rewrite the object %s: %s. Recreate it", path, printable(error, 300))
                return
            yield f"cannot rewrite the object {path} for the key rotation: {printable(error, 300)}{RETRYING}"
            time.sleep(2)


def _is_invalid(error: Exception) -> bool:
    """Return False for a denial by a policy or a webhook. It may have the same status, but an operator can end it."""
    has_status = isinstance(error, ApiError) and error.status == HTTPStatus.UNPROCESSABLE_ENTITY
    return has_status and not any(words in str(error) for words in ("denied request", "denied the request"))
