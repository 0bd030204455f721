"""Connect a node to the gateway of its backup job or restore job (see volumes/tunnel.py).

The service only copies bytes. It has neither the backup key nor a credential of the backup target.
"""

from __future__ import annotations

from http import HTTPStatus

from ..host import sockets
from ..host.system import System
from .request import AccessLevel, Request, Route
from .store import RequestError


def route(system: System) -> Route:
    """Return the route, which admits a node only to its own jobs, and only while they run."""

    def connect(request: Request, token: str) -> None:
        try:
            gateway = sockets.connect(sockets.gateway_path(system, request.peer.machine, token))
        except OSError:
            raise RequestError(HTTPStatus.NOT_FOUND, "this control plane has no such job for this node") from None
        with gateway:
            sockets.join(request.take_connection(), gateway)

    return Route(r"POST /tunnels/(\w+)", AccessLevel.NODE, connect)
