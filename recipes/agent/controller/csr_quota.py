"""Limit the number of certificate requests that each machine has in the cluster.

Kubernetes has no quota for certificate requests. So anybody with one machine's bootstrap token or certificate could
create requests until etcd is full and refuses all writes. The controller lists machines with too many requests in a
variable of an admission policy (recipes/render/admission.py), which refuses further requests from the listed machines.

Two kinds count: CertificateSigningRequests, and the PodCertificateRequests that a kubelet creates for its pods.
kube-controller-manager deletes undecided requests after a day, and all others within two hours. Then the machine may
create requests again.
"""

from __future__ import annotations

import json
import logging
from collections import Counter
from collections.abc import Sequence
from typing import NoReturn

from ..kube.client import MERGE, Api
from ..kube.informer import Informer
from ..kube.workqueue import WorkQueue
from ..protocol.types import Json
from .csr_approver import CachedCsr
from .csr_rules import BOOTSTRAP_USER_PREFIX, NODE_USER_PREFIX

log = logging.getLogger(__name__)

# Far more than a kubelet needs. It creates a request every 15 minutes while it waits for its first certificate, and one
# request for each certificate of its pods.
LIMIT = 1000
POD_REQUESTS = "/apis/certificates.k8s.io/v1/podcertificaterequests"
_POLICY = "nodebake-too-many-csrs"
_POLICY_PATH = f"/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies/{_POLICY}"


def cache_pod_request(item: Json) -> CachedCsr:
    """Return the part of a PodCertificateRequest that the informer stores.

    nodeName can be trusted: the API server checks that it is the node that sent the request.
    """
    return CachedCsr(f"{NODE_USER_PREFIX}{item['spec']['nodeName']}", None)


class CsrQuota:
    """Lists the machines with too many certificate requests in the admission policy."""

    def __init__(self, api: Api) -> None:
        self._queue = WorkQueue("update the limits for certificate requests in the admission policy")
        self._api = api

    def schedule(self) -> None:
        """Count again, at most once a second."""
        self._queue.add(_POLICY, 1.0)

    def run(self, informers: Sequence[Informer[CachedCsr]]) -> NoReturn:
        self._queue.run(lambda _: self.reconcile(informers))

    def reconcile(self, informers: Sequence[Informer[CachedCsr]]) -> None:
        """Count the requests of each machine, and update the admission policy."""
        if not all(informer.synced.is_set() for informer in informers):
            return
        over_limit = _machines_over_limit(informers)
        [variable] = self._api.call("GET", _POLICY_PATH)["spec"]["variables"]
        blocked = set(json.loads(variable["expression"]))
        if over_limit == blocked:
            return
        variable["expression"] = json.dumps(sorted(over_limit), ensure_ascii=False)  # this JSON is also valid CEL
        self._api.call("PATCH", _POLICY_PATH, {"spec": {"variables": [variable]}}, kind=MERGE)
        for user in sorted(over_limit - blocked):
            log.warning(
                "the user %s has reached the limit of %d certificate requests, and cannot create more until some are"
                " deleted. To list them: kubectl get csr",
                user,
                LIMIT,
            )
        for user in sorted(blocked - over_limit):
            log.info("the user %s is below the limit again, and may create certificate requests", user)


def _machines_over_limit(informers: Sequence[Informer[CachedCsr]]) -> set[str]:
    """Return the user names of the bootstrap tokens and nodes that have reached the limit."""
    counts = Counter[str]()
    for informer in informers:
        for name in informer.names():
            request = informer.get(name)
            if request is not None and request.username.startswith((BOOTSTRAP_USER_PREFIX, NODE_USER_PREFIX)):
                counts[request.username] += 1
    return {user for user, count in counts.items() if count >= LIMIT}
