"""Give a newly installed worker its files of the last finished update, before its kubelet has a certificate.

The worker presents its bootstrap token. The API server decides whether the token is valid now, so only a machine that
may join the cluster gets anything.
"""

from __future__ import annotations

import hmac
import io
import json
import re
import ssl
import tarfile
from contextlib import closing
from http import HTTPStatus
from pathlib import Path

from nodebake.protocol import paths
from nodebake.protocol.machine.daemons import API_PORT
from nodebake.protocol.updates import update_round

from ..kube.client import ApiError, Connection
from .bundles import send_bundles
from .index import FINISHED, PREVIOUS, bundles_for_catch_up
from .node_users import NodeUsers
from .relay import read_node_files, requested_node_files
from .request import AccessLevel, Request, Route
from .store import RequestError, Store

_REVIEWS = "/apis/authentication.k8s.io/v1/selfsubjectreviews"
_REVIEW = b'{"apiVersion": "authentication.k8s.io/v1", "kind": "SelfSubjectReview"}'
_TOKEN = re.compile(r"[a-z0-9]{6}\.[a-z0-9]{16}")
_TIMEOUT_S = 5.0


class NewWorkers:
    """The routes with which a worker catches up.

    Args:
        store: Holds the update bundle.
        workers_key: File with the key that decrypts the workers' node files.
        api_context: TLS context for the API server. A client certificate would take precedence over the token.
        nodes: The current machines.
    """

    def __init__(self, store: Store, workers_key: Path, api_context: ssl.SSLContext, nodes: NodeUsers) -> None:
        self._nodes = nodes
        self._store = store
        self._workers_key = workers_key
        self._api_context = api_context
        self.routes = [
            Route("GET /update/finished", AccessLevel.ANYBODY, self._get_entry),
            Route(r"GET /update/finished/([\w.-]+)", AccessLevel.ANYBODY, self._get_files),
        ]

    def identify(self, request: Request) -> str:
        """Return the name of the current worker whose valid bootstrap token a request has, or an empty string."""
        token = _bearer_token(request)
        name = self._nodes.worker_with(token.partition(".")[0])
        return name if name and self._is_valid(token) else ""

    def _get_entry(self, request: Request) -> None:
        stored = bundles_for_catch_up(self._store.entries)
        digests = {name: stored[name] for name in (FINISHED, PREVIOUS) if name in stored and FINISHED in stored}
        if digests:
            self._authenticate(request)
        send_bundles(request, digests)

    def _get_files(self, request: Request, name: str) -> None:
        self._authenticate(request)
        digest = bundles_for_catch_up(self._store.entries).get(FINISHED)
        manifest = update_round.parse(b"".join(self._store.read(digest))) if digest else None
        if manifest and (machine := manifest.machines.get(name)) and machine.role == "worker":
            node_files = read_node_files(self._store, manifest, machine, self._workers_key)
            if request.peer.user == f"system:node:{name}" or _has_token(node_files, _bearer_token(request)):
                if "bundle" in request.query:
                    node_files = requested_node_files(self._store, request, name, self._workers_key, [PREVIOUS])
                request.answer(HTTPStatus.OK, node_files)
                return
        problem = f"cannot send the node files of {name}: the last update has no such worker with this bootstrap token"
        raise RequestError(HTTPStatus.FORBIDDEN, problem)

    def _authenticate(self, request: Request) -> None:
        if request.peer.access != AccessLevel.NODE and not self.identify(request):
            problem = "cannot send the last update: the API server does not confirm the machine's bootstrap token"
            raise RequestError(HTTPStatus.FORBIDDEN, problem)

    def _is_valid(self, token: str) -> bool:
        if not _TOKEN.fullmatch(token):
            return False
        headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
        try:
            with closing(Connection(f"https://127.0.0.1:{API_PORT}", self._api_context, _TIMEOUT_S)) as connection:
                review = json.loads(connection.exchange("POST", _REVIEWS, _REVIEW, headers).checked())
        except (ApiError, OSError):
            return False
        return "system:bootstrappers" in review["status"]["userInfo"]["groups"]


def _bearer_token(request: Request) -> str:
    return request.header("Authorization").removeprefix("Bearer ")


def _has_token(node_files: bytes, token: str) -> bool:
    with tarfile.open(fileobj=io.BytesIO(node_files), mode="r:gz") as packed:
        kubeconfig = packed.extractfile(paths.BOOTSTRAP_KUBECONFIG.lstrip("/"))
        match = re.search(rb'token: "(.+)"', kubeconfig.read()) if kubeconfig else None
    return match is not None and hmac.compare_digest(match[1], token.encode())
