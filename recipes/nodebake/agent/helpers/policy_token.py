"""Write the token with which kube-network-policies reads pods and policies: nodebake policy-token

That program authenticates only with the token of a service account. Kubernetes gives nodes tokens only for their pods.
So the node impersonates a user whose only permission is to request this token. Denied machines get no new tokens.
"""

from __future__ import annotations

import json
import shutil
import time
from http import HTTPStatus

from nodebake.protocol import paths

from ..host.files import write_atomic
from ..host.system import System
from ..kube.as_node import connect_as_node
from ..kube.backoff import Backoff
from ..kube.client import ApiError
from .wait_for_api import WaitLog

_TOKEN_REQUEST = "/api/v1/namespaces/nodebake-policies/serviceaccounts/network-policies/token"  # noqa: S105 - a URL path
_FORBIDDEN_REMEDY = (
    "The control planes may run a build with `addons.networkPolicy: false`. "
    "Update all machines to the same build, starting on the build host: doit update"
)


def main() -> None:
    """Wait until an API server issues the token, and write the token and the cluster's CA."""
    system = System()
    token = _wait_for_token(system)
    folder = system.path(paths.POLICY_CREDENTIALS)
    shutil.copyfile(system.path(paths.KUBERNETES_CA), folder / "ca.crt")
    write_atomic(folder / "token", token)


def _wait_for_token(system: System) -> str:
    """Try until an API server answers. That may take hours, because control planes may still be off."""
    wait_log = WaitLog()
    backoff = Backoff(0.75, maximum=5.0, factor=1.5)
    while not system.exists(paths.KUBELET_CERTIFICATE):
        time.sleep(1)
    while True:
        try:
            return _request_token(system)
        except (OSError, ApiError) as error:
            if wait_log.is_due():
                is_forbidden = isinstance(error, ApiError) and error.status == HTTPStatus.FORBIDDEN
                reason = f"cannot get a token for kube-network-policies: {error}"
                wait_log.report(f"{reason}. {_FORBIDDEN_REMEDY}" if is_forbidden else reason)
            time.sleep(backoff.next_delay())


def _request_token(system: System) -> str:
    body = json.dumps({"spec": {"expirationSeconds": 3600}}).encode()
    headers = {"Content-Type": "application/json", "Impersonate-User": "nodebake:network-policies"}
    with connect_as_node(system, 30) as connection:
        response = connection.exchange("POST", _TOKEN_REQUEST, body, headers)
    return str(json.loads(response.checked())["status"]["token"])
