"""Ask the API server who is an administrator. This machine's own files may be older than a revocation.

The service reads the administrators' ClusterRoleBinding, because such a read needs a majority of etcd. An API server
that is cut off from etcd would answer a SubjectAccessReview from its cache, and miss a revocation.
"""

from __future__ import annotations

import json
import logging
import ssl
from contextlib import closing
from http import HTTPStatus

from nodebake.protocol.administrators import ADMIN_BINDING
from nodebake.protocol.machine.daemons import API_PORT

from ..kube.client import ApiError, Connection
from .store import RequestError

log = logging.getLogger(__name__)

_BINDING = f"/apis/rbac.authorization.k8s.io/v1/clusterrolebindings/{ADMIN_BINDING}"
_TIMEOUT_S = 5.0


def check(context: ssl.SSLContext, user: str) -> None:
    """Return only if a user is an administrator now.

    Args:
        context: TLS context with the service's client certificate for the API server.
        user: The user name in a verified client certificate.

    Raises:
        RequestError: The user is not an administrator, or the API server does not say who is.
    """
    try:
        with closing(Connection(f"https://127.0.0.1:{API_PORT}", context, _TIMEOUT_S)) as connection:
            binding = json.loads(connection.exchange("GET", _BINDING).checked())
    except (ApiError, OSError, ValueError) as error:
        log.warning("cannot check with this machine's API server whether %s is an administrator: %s", user, error)
        raise RequestError(
            HTTPStatus.SERVICE_UNAVAILABLE,
            f"cannot check whether {user} is an administrator: the request to this control plane's API server has"
            f" failed ({error})",
            "Use another control plane. Or add the image on a control plane: sudo nodebake images add FILE",
        ) from error
    if not any((subject["kind"], subject["name"]) == ("User", user) for subject in binding.get("subjects") or ()):
        raise RequestError(
            HTTPStatus.FORBIDDEN,
            f"access denied: {user} is not a current administrator of the cluster",
            "Use the certificate of a current kubeconfig. A new kubeconfig works after the next cluster update",
        )
