"""Talk to the other etcd machines, with mutual TLS. A request is one word, and its answer is JSON."""

from __future__ import annotations

import json
import logging
import socket
import socketserver
import ssl
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import asdict, replace
from typing import Any
from urllib.parse import urlsplit

from nodebake.protocol.machine.daemons import ETCD_CLIENT_PORT, ETCD_PEER_PORT, ETCD_STATE_PORT

from ..client import Credentials, Etcd
from . import data, roster
from .state import Answer, MemberState, answering, parse_state

log = logging.getLogger(__name__)

STATE = b"state"
CANDIDATES = b"candidates"
_COMMON_NAME = "etcd-peer"  # in every member's certificate
_CONNECT_S = 4.0
_ANSWER_S = {STATE: 15.0, CANDIDATES: 300.0}  # for the candidates, the machine reads whole databases
_MAX_MESSAGE = 1 << 18  # bytes
_CONNECTIONS = 256  # maximum number of open connections; further connections are closed


def ask_all(local: MemberState, credentials: Credentials) -> dict[str, Answer]:
    """Return peer URL -> answer, for all other machines that this machine or any answering machine knows."""
    answers: dict[str, Answer] = {local.url: local}
    while new := {url for machine in answering(answers) for url in machine.known_urls} - answers.keys():
        answers |= ask(sorted(new), STATE, parse_state, credentials)
    del answers[local.url]
    return {url: _checked(url, answer) for url, answer in answers.items()}


def _checked(url: str, answer: Answer) -> Answer:
    return answer if isinstance(answer, str) or answer.roster.get(answer.name) == url else "sends an invalid response"


def ask[T](
    urls: Iterable[str], request: bytes, parse: Callable[[bytes], T], credentials: Credentials
) -> dict[str, T | str]:
    """Send a request to these machines at the same time. Return peer URL -> parsed answer, or why there is none."""
    context = credentials.context(ssl.PROTOCOL_TLS_CLIENT)
    with ThreadPoolExecutor(16) as pool:
        futures = {url: pool.submit(_ask_machine, url, request, parse, context) for url in urls}
    return {url: future.result() for url, future in futures.items()}


def client(url: str, credentials: Credentials) -> Etcd:
    """Return a client for the member with this peer URL."""
    return Etcd(credentials, f"https://{urlsplit(url).hostname}:{ETCD_CLIENT_PORT}")


def _ask_machine[T](url: str, request: bytes, parse: Callable[[bytes], T], context: ssl.SSLContext) -> T | str:
    host = urlsplit(url).hostname or ""
    answer = b""
    try:
        with (
            socket.create_connection((host, ETCD_STATE_PORT), _CONNECT_S) as plain,
            context.wrap_socket(plain, server_hostname=host) as connection,
        ):
            if not _is_member(connection):
                return "has no etcd member certificate"
            end = time.monotonic() + _ANSWER_S[request]
            connection.settimeout(_ANSWER_S[request])
            connection.sendall(request)
            while chunk := connection.recv(_MAX_MESSAGE):
                answer += chunk
                if len(answer) > _MAX_MESSAGE or time.monotonic() > end:
                    raise ValueError
        return parse(answer)
    except ssl.SSLCertVerificationError as error:
        log.debug("cannot verify the certificate of %s: %s", host, error)
        return "has no certificate from this cluster"
    except OSError as error:
        log.debug("cannot query %s: %s", host, error)
        return f"does not answer on port {ETCD_STATE_PORT}"
    except ValueError as error:
        log.debug("invalid response from %s: %s", host, error)
        return "sends an invalid response"


def _is_member(connection: ssl.SSLSocket) -> bool:
    subject: Any = (connection.getpeercert() or {}).get("subject", ())
    return ("commonName", _COMMON_NAME) in [pair for group in subject for pair in group]


def note_caller(url: str) -> None:
    """Store the peer URL of a machine that has called, unless this machine knows it already."""
    record = data.read_record()
    if url not in (*roster.read().members.values(), *record.members, *record.contacts):
        data.change_record(lambda record: replace(record, contacts=tuple(sorted({*record.contacts, url}))))


class Listener(socketserver.ThreadingTCPServer):
    """Answer the requests of other etcd machines, in threads."""

    allow_reuse_address = True
    daemon_threads = True
    request_queue_size = _CONNECTIONS

    def __init__(
        self,
        address: tuple[str, int],
        credentials: Credentials,
        handlers: Mapping[bytes, Callable[[], object]],
        on_call: Callable[[str], None] = note_caller,
    ) -> None:
        """Begin to listen.

        Args:
            address: IP address and port.
            credentials: This machine's peer credentials.
            handlers: Request -> function that returns the answer. Other requests get no answer.
            on_call: Gets the peer URL of each member that connects.
        """
        self._handlers = handlers
        self._on_call = on_call
        self._context = credentials.context(ssl.PROTOCOL_TLS_SERVER)
        self._free = threading.BoundedSemaphore(_CONNECTIONS)
        super().__init__(address, socketserver.BaseRequestHandler)
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def process_request(self, request: Any, client_address: Any) -> None:
        if self._free.acquire(blocking=False):
            super().process_request(request, client_address)
        else:
            self.shutdown_request(request)

    def process_request_thread(self, request: Any, client_address: Any) -> None:
        try:
            super().process_request_thread(request, client_address)
        finally:
            self._free.release()

    def finish_request(self, request: Any, client_address: Any) -> None:
        request.settimeout(_CONNECT_S)
        with self._context.wrap_socket(request, server_side=True) as connection:
            if not _is_member(connection):
                return
            names: Any = (connection.getpeercert() or {})["subjectAltName"]  # name, localhost, loopback, main address
            with suppress(OSError):  # a machine with a full disk must answer too
                self._on_call(f"https://{names[3][1]}:{ETCD_PEER_PORT}")
            if handler := self._handlers.get(connection.recv(_MAX_MESSAGE)):
                connection.sendall(json.dumps(handler(), default=asdict).encode())

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Log only for debugging, because anybody on the network can cause an error here."""
        log.debug("cannot answer %s", client_address, exc_info=True)
