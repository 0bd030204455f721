"""Write the token with which kube-network-policies reads pods and policies: nodebake policy-token

That program authenticates only with the token of a service account. Kubernetes gives nodes tokens only for their pods.
So the node impersonates a user whose only permission is to request this token. Denied machines get no new tokens.
"""

from __future__ import annotations

import json
import shutil
import time

from ..host.system import System
from ..kube.as_node import connect_as_node
from ..kube.client import ApiError
from ..protocol import paths
from .wait_for_api import WaitLog

_FOLDER = "/run/secrets/kubernetes.io/serviceaccount"
_REQUEST = "/api/v1/namespaces/nodebake-policies/serviceaccounts/network-policies/token"
_REMEDY = ". The cluster may have networkPolicy: false. Bring all machines to the same build: doit update"


def main() -> None:
    """Try until an API server answers. That may take hours, because control planes may still be off."""
    system = System()
    report = WaitLog()
    pause = 0.5
    while not system.exists(paths.KUBELET_CERTIFICATE):
        time.sleep(1)
    while True:
        try:
            token = _request(system)
            break
        except (OSError, ApiError) as error:
            if report.due():
                report.say(f"{error}{_REMEDY if isinstance(error, ApiError) and error.status == 403 else ''}")
            time.sleep(pause := min(pause * 1.5, 5))
    folder = system.path(_FOLDER)
    shutil.copyfile(system.path(paths.KUBERNETES_CA), folder / "ca.crt")
    (folder / "token.new").write_text(token)
    (folder / "token.new").replace(folder / "token")


def _request(system: System) -> str:
    body = json.dumps({"spec": {"expirationSeconds": 3600}}).encode()
    headers = {"Content-Type": "application/json", "Impersonate-User": "nodebake:network-policies"}
    with connect_as_node(system, 30) as connection:
        return str(json.loads(connection.exchange("POST", _REQUEST, body, headers).checked())["status"]["token"])
