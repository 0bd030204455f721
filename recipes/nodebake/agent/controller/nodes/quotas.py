"""Limit the number of certificate requests and of Events that each machine has in the cluster.

Kubernetes has no quota for these kinds. So anybody with one machine's bootstrap token or certificate could create
objects until etcd is full and refuses all writes. The controller lists machines with too many objects in a variable of
an admission policy (recipes/nodebake/builder/render/admission.py), which refuses further writes of the listed machines.

CertificateSigningRequests count together with the PodCertificateRequests that a kubelet creates for its pods.
kube-controller-manager deletes undecided requests after a day, and all others within two hours.

Events count if the machine has written them through the API group events.k8s.io, as kube-proxy does. The API server's
rate limit for Events ignores that group. Events expire after an hour.
"""

from __future__ import annotations

import json
import logging
from collections import Counter
from collections.abc import Sequence
from typing import Any, NamedTuple, NoReturn

from nodebake.protocol.types import Json

from ...kube.client import MERGE, Api
from ...kube.informer import Informer
from ...kube.workqueue import WorkQueue
from .csr_rules import BOOTSTRAP_USER_PREFIX, NODE_USER_PREFIX

log = logging.getLogger(__name__)

# Far more than a machine needs. A kubelet creates a request every 15 minutes while it waits for its first certificate,
# and one request for each certificate of its pods. kube-proxy writes one Event when it starts.
LIMIT = 1000
POD_REQUESTS = "/apis/certificates.k8s.io/v1/podcertificaterequests"
EVENTS = "/api/v1/events"
WRITER_LABEL = "nodebake.local/written-by"  # an admission policy sets this label of an Event to the machine's name
_POLICIES = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies"


class LimitedKind(NamedTuple):
    """Objects that count together.

    Attributes:
        title: Name of the objects in the log, a plural noun.
        policy: Name of the admission policy that refuses the objects.
        list_command: The command that lists the objects.
    """

    title: str
    policy: str
    list_command: str


REQUEST_QUOTA = LimitedKind("certificate requests", "nodebake-too-many-csrs", "kubectl get csr")
EVENT_QUOTA = LimitedKind("Events", "nodebake-too-many-events", f"kubectl get events -A -l {WRITER_LABEL}")


class Owner(NamedTuple):
    """The part of a counted object that an informer stores: the user whose quota the object uses."""

    username: str


def cache_pod_request(item: Json) -> Owner:
    """Return the owner of a PodCertificateRequest. The API server checks that nodeName has sent the request."""
    return Owner(f"{NODE_USER_PREFIX}{item['spec']['nodeName']}")


def cache_event(item: Json) -> Owner:
    """Return the owner of an Event that has WRITER_LABEL."""
    return Owner(f"{NODE_USER_PREFIX}{item['metadata']['labels'][WRITER_LABEL]}")


class Quota:
    """Lists the machines with too many objects of one kind in that kind's admission policy."""

    def __init__(self, api: Api, kind: LimitedKind) -> None:
        self._queue = WorkQueue(f"update the limits for {kind.title} in the admission policy")
        self._api = api
        self._kind = kind

    def schedule(self) -> None:
        """Count again, at most once a second."""
        self._queue.add(self._kind.policy, 1.0)

    def run(self, informers: Sequence[Informer[Any]]) -> NoReturn:
        self._queue.run(lambda _: self.reconcile(informers))

    def reconcile(self, informers: Sequence[Informer[Any]]) -> None:
        """Count the objects of each machine, and update the admission policy.

        An incomplete count can only be too low, so it blocks machines but unblocks none.

        Args:
            informers: The caches of the objects. Each cached item has the attribute `username`.
        """
        is_complete = all(informer.synced.is_set() for informer in informers)
        over_limit = _machines_over_limit(informers)
        path = f"{_POLICIES}/{self._kind.policy}"
        [variable] = self._api.call("GET", path)["spec"]["variables"]
        blocked = set(json.loads(variable["expression"]))
        if not is_complete:
            over_limit |= blocked
        if over_limit == blocked:
            return
        variable["expression"] = json.dumps(sorted(over_limit), ensure_ascii=False)  # this JSON is also valid CEL
        self._api.call("PATCH", path, {"spec": {"variables": [variable]}}, kind=MERGE)
        for user in sorted(over_limit - blocked):
            log.warning(
                "the user %s has reached the limit of %d %s, and cannot create more until some are deleted."
                " To list them: %s",
                user,
                LIMIT,
                self._kind.title,
                self._kind.list_command,
            )
        for user in sorted(blocked - over_limit):
            log.info("the user %s is below the limit again, and may create %s", user, self._kind.title)


def _machines_over_limit(informers: Sequence[Informer[Any]]) -> set[str]:
    """Return the user names of the bootstrap tokens and nodes that have reached the limit."""
    counts = Counter[str]()
    for informer in informers:
        for name in informer.names():
            item = informer.get(name)
            if item is not None and item.username.startswith((BOOTSTRAP_USER_PREFIX, NODE_USER_PREFIX)):
                counts[item.username] += 1
    return {user for user, count in counts.items() if count >= LIMIT}
