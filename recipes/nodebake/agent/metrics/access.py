"""Decide whether a bearer token may read metrics: Kubernetes must allow it to get the non-resource URL /metrics.

The question is a SelfSubjectAccessReview with the client's own token. So the machine needs no credential for the API.
"""

from __future__ import annotations

import hashlib
import json
import logging
import random
import re
import ssl
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from http import HTTPStatus

from ..kube import api_servers
from ..kube.api_servers import ApiServer
from ..kube.client import ApiError, Connection

log = logging.getLogger(__name__)

_FRESH_S = 300  # as long as a kubelet keeps a permission. 5,000 machines then send 17 reviews in a second
_OUTAGE_S = 3600  # etcd's metrics matter most while the API is down
_ATTEMPTS = 3
_TIMEOUT_S = 2  # all attempts together fit into Prometheus' default timeout of 10 s
_BEARER = re.compile(r"Bearer [A-Za-z0-9._~+/-]+=*")  # RFC 6750, section 2.1
_REVIEWS = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews"
_QUESTION = json.dumps({"spec": {"nonResourceAttributes": {"path": "/metrics", "verb": "get"}}}).encode()


def review(servers: Sequence[ApiServer], context: ssl.SSLContext, authorization: str) -> HTTPStatus:
    """Ask an API server about an Authorization header. Return OK, UNAUTHORIZED, FORBIDDEN or SERVICE_UNAVAILABLE."""
    headers = {"Authorization": authorization, "Content-Type": "application/json"}
    for server in random.sample(servers, min(len(servers), _ATTEMPTS)):
        url = f"https://{server.host}:{server.port}"
        try:
            with closing(Connection(url, context, _TIMEOUT_S, name=api_servers.NAME)) as connection:
                response = connection.exchange("POST", _REVIEWS, _QUESTION, headers)
            if response.status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
                return HTTPStatus(response.status)
            return HTTPStatus.OK if json.loads(response.checked())["status"]["allowed"] else HTTPStatus.FORBIDDEN
        except (OSError, ApiError, ValueError, LookupError) as error:
            log.debug("cannot ask %s whether a client may read metrics: %s", server, error)
    return HTTPStatus.SERVICE_UNAVAILABLE


class Permissions:
    """A cache of the tokens that were allowed. It keeps no refusals, so that strangers cannot fill it.

    Args:
        ask: review() with its servers and context.
        clock: Returns monotonic seconds.
    """

    def __init__(self, ask: Callable[[str], HTTPStatus], clock: Callable[[], float] = time.monotonic) -> None:
        self._ask = ask
        self._clock = clock
        self._allowed: dict[bytes, float] = {}  # SHA-256 of the header -> time of its review
        self._lock = threading.Lock()

    def check(self, authorization: str) -> HTTPStatus:
        """Return a result of review() for an untrusted Authorization header. Any thread may call this method."""
        if not _BEARER.fullmatch(authorization):
            return HTTPStatus.UNAUTHORIZED
        digest = hashlib.sha256(authorization.encode()).digest()
        now = self._clock()
        with self._lock:
            self._allowed = {key: since for key, since in self._allowed.items() if now - since < _OUTAGE_S}
            reviewed = self._allowed.get(digest)
        if reviewed is not None and now - reviewed < _FRESH_S:
            return HTTPStatus.OK
        status = self._ask(authorization)
        with self._lock:
            if status == HTTPStatus.OK:
                self._allowed[digest] = now
            elif status != HTTPStatus.SERVICE_UNAVAILABLE:
                self._allowed.pop(digest, None)
            return HTTPStatus.OK if digest in self._allowed else status
