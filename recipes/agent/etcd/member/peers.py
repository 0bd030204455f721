"""Exchange the states of etcd members on the peer port, with mutual TLS."""

from __future__ import annotations

import json
import logging
import re
import socket
import socketserver
import ssl
import threading
import time
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import asdict, replace
from typing import Any
from urllib.parse import urlsplit

from ...kube.client import Connection
from ...protocol.daemons import ETCD_CLIENT_PORT, ETCD_PEER_PORT
from ..client import Credentials, Etcd, EtcdError
from .decide import Agreement, Answer, Empty, ListedMember, Running

log = logging.getLogger(__name__)

_COMMON_NAME = "etcd-peer"  # in every member's certificate
_TIMEOUT_S = 3.0  # timeout of a request or an answer
_MAX_MESSAGE = 1 << 16  # maximum bytes of a request or an answer
_CONNECTIONS = 256  # maximum number of open connections; further connections are closed
_REQUEST = b"GET /members HTTP/1.0\r\nHost: etcd\r\n\r\n"  # etcd answers this request even without a majority


def query(members: Mapping[str, str], credentials: Credentials) -> dict[str, Answer]:
    """Return name -> answer for `members` (name -> peer URL), which are all queried at the same time."""
    if not members:
        return {}
    context = credentials.context(ssl.PROTOCOL_TLS_CLIENT)
    with ThreadPoolExecutor(len(members)) as pool:
        return dict(zip(members, pool.map(lambda url: _query_member(url, context), members.values()), strict=True))


def survey(urls: Iterable[str], credentials: Credentials) -> dict[str, Answer]:
    """Return peer URL -> answer for these members, and for all members that they know."""
    answers: dict[str, Answer] = {}
    wanted = set(urls)
    while new := wanted - answers.keys():
        answers |= query({url: url for url in new}, credentials)
        for answer in answers.values():
            if isinstance(answer, Running):
                wanted.update(member.url for member in answer.members)
            elif isinstance(answer, Empty):
                wanted.update(answer.members)
    return answers


def revision(url: str, credentials: Credentials) -> int:
    """Return the revision of a running member, even without a majority.

    The request is that of etcd's corruption check (etcdserver/corrupt.go, v3.7). It reads the whole database.

    Raises:
        EtcdError: The member refuses the request.
        OSError: The member does not answer.
    """
    with closing(Connection(url, credentials.context(ssl.PROTOCOL_TLS_CLIENT), 600)) as connection:
        answer = connection.exchange("GET", "/members/hashkv", b"{}")
    if answer.status != 200:
        raise EtcdError(f"cannot read the revision of the etcd member {url}: it returns HTTP {answer.status}")
    return int(json.loads(answer.body)["header"]["revision"])


def newest(urls: Sequence[str], credentials: Credentials) -> str:
    """Return the first of these peer URLs whose member has the newest data.

    Raises:
        EtcdError: No member has data, or a member refuses the request.
        OSError: A member does not answer.
    """
    revisions = {url: revision(url, credentials) for url in urls}
    if max(revisions.values()) <= 1:  # a learner that has not copied anything yet
        raise EtcdError(
            "cannot recover etcd: most members have lost their data, and the remaining members have no data either",
            "Restore a backup: sudo nodebake restore FILE",
        )
    return max(urls, key=revisions.__getitem__)


def client(url: str, credentials: Credentials) -> Etcd:
    """Return a client for the member with this peer URL."""
    return Etcd(credentials, f"https://{urlsplit(url).hostname}:{ETCD_CLIENT_PORT}")


def _query_member(url: str, context: ssl.SSLContext) -> Answer:
    host = urlsplit(url).hostname or ""
    port = urlsplit(url).port
    end = time.monotonic() + _TIMEOUT_S
    answer = b""
    try:
        with (
            socket.create_connection((host, port), _TIMEOUT_S) as plain,
            context.wrap_socket(plain, server_hostname=host) as connection,
        ):
            if not _is_member(connection):
                return "has no certificate of an etcd member"
            connection.sendall(_REQUEST)
            while not _is_complete(answer) and (chunk := connection.recv(_MAX_MESSAGE)):
                answer += chunk
                if len(answer) > _MAX_MESSAGE or time.monotonic() > end:
                    raise ValueError
        return read(answer)
    except ssl.SSLCertVerificationError as error:
        log.debug("cannot verify the certificate of %s: %s", url, error)
        return "has no certificate of this cluster"
    except OSError as error:
        log.debug("cannot query %s: %s", url, error)
        return "does not answer"
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError):
        return "sends an invalid answer"


def _is_complete(answer: bytes) -> bool:
    """Return True if the whole body has arrived. etcd closes the connection only seconds later."""
    head, _, body = answer.partition(b"\r\n\r\n")
    length = re.search(rb"^Content-Length: *([0-9]{1,9})\r?$", head, re.MULTILINE | re.IGNORECASE)
    return length is not None and len(body) >= int(length[1])


def _is_member(connection: ssl.SSLSocket) -> bool:
    subject: Any = (connection.getpeercert() or {}).get("subject", ())
    return ("commonName", _COMMON_NAME) in [pair for group in subject for pair in group]


def _sender(connection: ssl.SSLSocket) -> dict[str, str]:
    """Return name -> peer URL of the other side. Its certificate lists name, localhost, loopback and main address."""
    names: Any = (connection.getpeercert() or {})["subjectAltName"]
    return {names[0][1]: f"https://{names[3][1]}:{ETCD_PEER_PORT}"}


def read(answer: bytes) -> Empty | Running:
    """Parse the HTTP response of etcd or of a waiting member.

    Raises:
        ValueError: The response is invalid. LookupError, TypeError, AttributeError and RecursionError mean the same.
    """
    head, _, body = answer.partition(b"\r\n\r\n")
    content = json.loads(body)
    if not isinstance(content, list):
        return empty(content)
    cluster = re.search(r"^X-Etcd-Cluster-Id: *([0-9a-f]{1,16})\s*$", head.decode(), re.MULTILINE | re.IGNORECASE)
    if cluster is None or not content:
        raise ValueError
    return Running(cluster[1], tuple(_listed(member) for member in content))


def _listed(member: dict[str, Any]) -> ListedMember:
    [url] = member["peerURLs"]  # each member of a Nodebake cluster has exactly one
    return ListedMember(
        int(member["id"]),
        str(member.get("name", "")),
        str(url),
        bool(member.get("clientURLs")),
        bool(member.get("isLearner")),
    )


def empty(content: dict[str, Any]) -> Empty:
    """Return the state of an empty member from parsed JSON. Invalid content fails as in read()."""
    number = content["number"]
    agreement = content["agreement"]
    if not number or not isinstance(number, str):
        raise ValueError
    state = Empty(number, None, str(content.get("objection", "")), tuple(map(str, content.get("members", ()))))
    if agreement is None:
        return state
    numbers = agreement["numbers"]
    attempt = agreement["attempt"]
    if not isinstance(attempt, int) or not all(isinstance(text, str) for text in numbers.values()):
        raise ValueError
    return replace(state, agreement=Agreement(numbers, attempt, bool(agreement.get("is_confirmed"))))


class Listener(socketserver.ThreadingTCPServer):
    """Send this member's state to every member that asks.

    The HTTP status is 503, so that a running etcd treats this member as unavailable.

    Attributes:
        state: The state that is sent.
        callers: Name -> peer URL of the members that have asked. The roster of an old ISO may lack them.
    """

    allow_reuse_address = True
    daemon_threads = True

    def __init__(self, url: str, credentials: Credentials, state: Empty) -> None:
        self.state = state
        self.callers: dict[str, str] = {}
        self._context = credentials.context(ssl.PROTOCOL_TLS_SERVER)
        self._free = threading.BoundedSemaphore(_CONNECTIONS)
        super().__init__((urlsplit(url).hostname or "", urlsplit(url).port or 0), socketserver.BaseRequestHandler)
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
        request.settimeout(_TIMEOUT_S)
        with self._context.wrap_socket(request, server_side=True) as connection:
            if _is_member(connection) and connection.recv(_MAX_MESSAGE):
                self.callers = self.callers | _sender(connection)
                body = json.dumps(asdict(self.state)).encode()
                head = f"HTTP/1.0 503 Service Unavailable\r\nContent-Length: {len(body)}\r\n\r\n"
                connection.sendall(head.encode() + body)

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Log nothing, because anybody on the network can cause an error here."""
