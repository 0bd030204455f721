"""The HTTPS server of the content service: client certificates, and limits for request bodies."""

from __future__ import annotations

import io
import ssl
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Any

from nodebake.protocol.administrators import ADMIN_USER

from ..host.connections import Input, Limits, UntrustedInput
from ..host.https import HEADER_BYTES, HttpsServer, Session
from .membership import Membership
from .request import AccessLevel, Peer, Request, Route, dispatch
from .store import RequestError

_CHUNK_BYTES = 16 << 20  # cheroot holds each chunk of a body in memory
_BUFFER_BYTES = 1024  # for the headers of each connection; larger reads bypass the buffer


def tls_context(certificate: str | Path, key: str | Path, client_authorities: Iterable[str | Path]) -> ssl.SSLContext:
    """Return the server's TLS context. A client may have no certificate, or a certificate from one of these CAs."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.verify_mode = ssl.CERT_OPTIONAL
    context.num_tickets = 0
    context.load_cert_chain(certificate, key)
    for authority in client_authorities:
        context.load_verify_locations(authority)
    return context


class ContentServer(HttpsServer):
    """The server, which identifies clients by their certificates.

    Certificates cannot be revoked. So a certificate gives access only while its user is a current machine or
    administrator.

    Args:
        address: IP address and port to listen on.
        context: The result of tls_context().
        routes: The requests that the server answers.
        check_administrator: Raises RequestError unless its argument is the user name of a current administrator.
        membership: The current machines. They are looked up for each request.
        limits: Limits for connections. Clients below AccessLevel.ADMINISTRATOR are untrusted.
    """

    def __init__(
        self,
        address: tuple[str, int],
        context: ssl.SSLContext,
        routes: Sequence[Route],
        check_administrator: Callable[[str], None],
        membership: Membership,
        limits: Limits,
    ) -> None:
        super().__init__("nodebake-content", address, lambda: context, limits)
        self._routes = routes
        self._check_administrator = check_administrator
        self._membership = membership

    def open_session(self, tls: ssl.SSLSocket, address: str) -> Session:
        peer = self._identify(tls, address)
        confirm_peer = partial(self._confirm, peer)  # a connection may outlast a revocation
        reader = _BoundedReader(Input(tls) if peer.is_trusted else UntrustedInput(tls, self.limits), _BUFFER_BYTES)
        node = peer.user if peer.access == AccessLevel.NODE else ""
        return Session(reader, lambda http: dispatch(Request(http, confirm_peer), self._routes), node, peer.user)

    def _confirm(self, peer: Peer) -> Peer:
        """Return the same client, but without any rights if it is not confirmed as a current administrator."""
        if peer.access == AccessLevel.ADMINISTRATOR:
            try:
                self._check_administrator(peer.user)
            except RequestError as error:
                return Peer(peer.address, "", AccessLevel.ANYBODY, error)
        return peer

    def _identify(self, tls: ssl.SSLSocket, address: str) -> Peer:
        certificate = tls.getpeercert() or {}
        issuer = _attribute(certificate.get("issuer", ()), "commonName")
        subject = _attribute(certificate.get("subject", ()), "commonName")
        if issuer == "kubernetes-ca" and subject.startswith(ADMIN_USER):
            return self._confirm(Peer(address, subject, AccessLevel.ADMINISTRATOR))
        if issuer == "kubernetes-ca" and self._membership.has_node(subject):
            return Peer(address, subject, AccessLevel.NODE, machine=subject.removeprefix("system:node:"))
        token_id = _attribute(certificate.get("subject", ()), "organizationName")
        revision = _attribute(certificate.get("subject", ()), "organizationalUnitName") or "0"
        if issuer == "machine-ca" and self._membership.has_machine(subject, token_id, int(revision)):
            kind = "thin-worker" if token_id else "server"
            return Peer(address, f"{kind}:{subject}", AccessLevel.MACHINE, machine=subject)
        if (issuer, subject) == ("front-proxy-ca", "nodebake-content"):
            return Peer(address, subject, AccessLevel.CONTROL_PLANE)
        return Peer(address, "", AccessLevel.ANYBODY)


class _BoundedReader(io.BufferedReader):
    """Limits single reads. cheroot reads chunks, their size lines and trailers with any length that a client sends."""

    def read(self, size: int | None = -1) -> bytes:
        if size is None or size < 0:
            raise ValueError("negative Content-Length")
        if size > _CHUNK_BYTES:
            raise RequestError(
                HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
                f"cannot read the HTTP request: a chunk of its body is larger than {_CHUNK_BYTES >> 20} MiB",
            )
        return super().read(size)

    def readline(self, size: int | None = -1) -> bytes:
        line = super().readline(HEADER_BYTES if size is None or size < 0 else size)
        if len(line) >= HEADER_BYTES:
            raise ValueError("a line of the request is too long")
        return line


def _attribute(name: Any, kind: str) -> str:
    """Return an attribute of an issuer or subject of SSLSocket.getpeercert()."""
    attributes = dict(pair for group in name for pair in group)
    return str(attributes.get(kind, ""))
