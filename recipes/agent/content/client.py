"""The client for the content service of one control plane."""

from __future__ import annotations

import http.client
import json
import ssl
from collections.abc import Iterable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import IO, Any

from ..kube.client import Connection
from ..protocol.daemons import CONTENT_PORT

AUTHORITY = Path("/etc/nodebake/content-ca.crt")
_OWN = Path("/etc/kubernetes/pki/content.crt"), Path("/etc/kubernetes/pki/content.key")
_CONNECT_S = 3.0


class Unavailable(OSError):
    """The service does not answer, or rejects a request. The message has the reason."""


def parts_of(file: IO[bytes]) -> Iterator[bytes]:
    return iter(partial(file.read, 1 << 20), b"")


def trust(*certificate: Path, authority: Path = AUTHORITY) -> ssl.SSLContext:
    """Return a TLS context for the service. certificate: the client's certificate and key, if it has any"""
    context = ssl.create_default_context(cafile=authority)
    if certificate:
        context.load_cert_chain(certificate[0], certificate[-1])
    return context


def local(seconds: float = 3600) -> Client:
    """Return a client with all rights for the service of this control plane. Only root can read its key."""
    return Client("127.0.0.1", trust(*_OWN), seconds)


class Client:
    """A thread-safe client. All methods raise Unavailable.

    seconds: time limit for each part of an answer
    token: proves the name of a machine that has no certificate
    """

    def __init__(self, address: str, context: ssl.SSLContext, seconds: float, token: str = "") -> None:
        self.address = address
        self._context = context
        self._seconds = seconds
        self._headers = {"Authorization": f"Bearer {token}"} if token else {}

    def stream(self, method: str, path: str, body: bytes | Iterable[bytes] | None = None) -> Iterator[bytes]:
        """Send a request, and yield the parts of the answer."""
        try:
            with closing(Connection(f"https://{self.address}:{CONTENT_PORT}", self._context, _CONNECT_S)) as connection:
                connection.connect()
                connection.sock.settimeout(self._seconds)
                connection.request(method, path, body, self._headers)
                answer = connection.getresponse()
                if answer.status < 300:
                    yield from parts_of(answer)
                    return
                reason = json.loads(answer.read(1 << 16))["errors"][0]["message"]
        except (OSError, http.client.HTTPException, ValueError, LookupError) as error:
            raise Unavailable(f"nodebake-content on {self.address} does not answer: {error}") from error
        raise Unavailable(reason)

    def send(self, method: str, path: str, body: bytes | Iterable[bytes] | None = None) -> bytes:
        return b"".join(self.stream(method, path, body))

    def call(self, method: str, path: str, body: object = None) -> Any:
        """Send JSON, and return the answer's JSON."""
        return json.loads(self.send(method, path, json.dumps(body).encode()) or "null")
