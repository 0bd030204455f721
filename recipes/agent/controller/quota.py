"""Limit the number of certificate requests that each machine has in the cluster.

Kubernetes has no quota for certificate requests. So anybody with one machine's bootstrap token or certificate could
create requests until etcd is full and refuses all writes. The controller lists machines with too many requests in a
ConfigMap. An admission policy (recipes/render/objects.py) refuses further requests from the listed machines.

Two kinds count: CertificateSigningRequests, and the PodCertificateRequests that a kubelet creates for its pods.
kube-controller-manager deletes undecided requests after a day, and all others within two hours. Then the machine may
create requests again.
"""

from __future__ import annotations

import logging
from collections import Counter

from ..kube.client import MERGE, Api
from ..kube.informer import Informer
from ..kube.resources import CONFIG_MAPS
from ..kube.workqueue import WorkQueue
from ..protocol.types import Json
from .csr_approver import Stored
from .csr_rules import BOOTSTRAP, NODE

log = logging.getLogger(__name__)

# Far more than a kubelet needs. It creates a request every 15 minutes while it waits for its first certificate, and one
# request for each certificate of its pods.
LIMIT = 1000
POD_REQUESTS = "/apis/certificates.k8s.io/v1/podcertificaterequests"
LISTED = f"{CONFIG_MAPS}/nodebake-too-many-csrs"


def keep_pod_request(item: Json) -> Stored:
    """Return the part of a PodCertificateRequest that the mirror stores.

    nodeName can be trusted: the API server checks that it is the node that sent the request.
    """
    return Stored(f"{NODE}{item['spec']['nodeName']}", None)


class Quota:
    def __init__(self, api: Api) -> None:
        self.work = WorkQueue("quota of certificate requests")
        self._api = api

    def changed(self) -> None:
        """Count again, at most once a second."""
        self.work.add("machines", 1.0)

    def reconcile(self, *mirrors: Informer[Stored]) -> None:
        """Count the requests of each machine, and update the ConfigMap."""
        if not all(mirror.synced.is_set() for mirror in mirrors):
            return
        requests = (mirror.get(name) for mirror in mirrors for name in mirror.names())
        stored = Counter(request.username for request in requests if request is not None)
        over = {_key(user) for user, count in stored.items() if count >= LIMIT and user.startswith((BOOTSTRAP, NODE))}
        listed = set(self._api.call("GET", LISTED).get("data") or ())
        if over == listed:
            return
        changes = {**dict.fromkeys(over - listed, ""), **dict.fromkeys(listed - over)}
        self._api.call("PATCH", LISTED, {"data": changes}, kind=MERGE)
        for key in sorted(over - listed):
            log.info(f"{_user(key)} has {LIMIT} certificate requests. It cannot create more until some are deleted")
        for key in sorted(listed - over):
            log.info(f"{_user(key)} may create certificate requests again")


def _key(username: str) -> str:
    """Return the ConfigMap key of a user name. Keys cannot contain colons. The admission policy uses the same keys."""
    return username.replace(":", ".")


def _user(key: str) -> str:
    return key.replace(".", ":", 2)
