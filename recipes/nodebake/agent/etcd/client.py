"""The client for etcd: its JSON gateway, its metrics, and the programs etcdctl and etcdutl."""

from __future__ import annotations

import base64
import http.client
import json
import logging
import re
import ssl
import subprocess
import urllib.error
import urllib.request
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from nodebake.protocol.machine.daemons import ETCD_CLIENT_PORT, ETCD_METRICS_PORT
from nodebake.protocol.types import Json

from ..kube.client import Connection

log = logging.getLogger(__name__)

OWN_URL = f"https://127.0.0.1:{ETCD_CLIENT_PORT}"
METRICS_URL = f"http://127.0.0.1:{ETCD_METRICS_PORT}/metrics"
NO_SPACE = "NOSPACE"  # the alarm of a full database
REPAIR_ETCD = "sudo nodebake repair-etcd"
_NEARLY_FULL = 0.7  # part of the quota from which on the journal and `nodebake status` warn
_FULL = 0.95  # part of the quota from which on the alarm is not cleared, because it would soon be raised again
_FRAGMENTED = 0.2  # part of a member's file that must be free before defragmentation is worthwhile
_TIMEOUT_S = 5.0
_COMPACTED = 11  # gRPC status OUT_OF_RANGE: this revision was compacted already
_GAUGES = {
    "size": "etcd_mvcc_db_total_size_in_bytes",
    "in_use": "etcd_mvcc_db_total_size_in_use_in_bytes",
    "quota": "etcd_server_quota_backend_bytes",
}


class EtcdError(AgentError):
    """etcd does not answer, or refuses a request."""

    @property
    def reason(self) -> str:
        """The end of the problem, which is the same whichever member was asked."""
        return self.problem.rpartition(": ")[2]


@dataclass(frozen=True)
class Credentials:
    """Paths of a certificate, its key, and etcd's CA."""

    certificate: Path
    key: Path
    authority: Path

    def context(self, protocol: int) -> ssl.SSLContext:
        """Return a context for mutual TLS. `protocol` is ssl.PROTOCOL_TLS_CLIENT or ssl.PROTOCOL_TLS_SERVER."""
        context = ssl.SSLContext(protocol)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(self.authority)
        context.load_cert_chain(self.certificate, self.key)
        return context


def _credentials(stem: str) -> Credentials:
    return Credentials(Path(f"{stem}.crt"), Path(f"{stem}.key"), Path(stem).with_name("etcd-ca.crt"))


CLIENT = _credentials(f"{paths.ETCD_PKI}/client")
PEER = _credentials(f"{paths.ETCD_PKI}/peer")
API_SERVER = _credentials(f"{paths.KUBERNETES_PKI}/kube-apiserver-etcd-client")


@dataclass(frozen=True)
class Database:
    """The database file of one member. All sizes are in bytes.

    Attributes:
        size: Size of the file.
        in_use: Size without the free pages.
        quota: Size at which etcd refuses writes.
    """

    size: int
    in_use: int
    quota: int

    @property
    def is_nearly_full(self) -> bool:
        """True if the size deserves a warning."""
        return self.size >= _NEARLY_FULL * self.quota

    @property
    def is_full(self) -> bool:
        """True if the file would soon reach the quota again."""
        return self.size >= _FULL * self.quota

    @property
    def is_fragmented(self) -> bool:
        """True if defragmentation would make the file much smaller."""
        return self.size - self.in_use >= _FRAGMENTED * self.size

    def __str__(self) -> str:
        return f"{self.size / 1e9:.1f} GB of {self.quota / 1e9:.1f} GB ({self.size / self.quota:.0%})"


@dataclass(frozen=True)
class Member:
    """A member of the etcd cluster.

    Attributes:
        id: The member's ID, as a decimal number.
        name: Name of its machine, or "" if the member has never started.
        url: Its client URL, or "" if the member has never started.
        database: None if the member does not answer.
        revision: Its latest revision, or 0 if the member does not answer.
        leads: True for the leader.
    """

    id: str
    name: str
    url: str
    database: Database | None
    revision: int
    leads: bool


def metrics(url: str = METRICS_URL) -> str:
    """Return the metrics of this machine's member, which need no key. Empty without an answer."""
    try:
        with closing(Connection(url, None, _TIMEOUT_S)) as connection:
            response = connection.exchange("GET", urlsplit(url).path, limit=4 << 20)
    except OSError:
        return ""
    return response.body.decode(errors="replace") if response.status == http.HTTPStatus.OK else ""


def current_revision() -> int | None:
    """Return the revision of this machine's member, even without a majority. None without an answer."""
    match = re.search(r"^etcd_debugging_mvcc_current_revision ([\d.e+]+)$", metrics(), re.MULTILINE)
    return int(float(match[1])) if match else None


def database(url: str = METRICS_URL) -> Database | None:
    """Return the size of this machine's database. None without an answer."""
    text = metrics(url)
    values = {name: re.search(rf"^{gauge} ([\d.e+]+)$", text, re.MULTILINE) for name, gauge in _GAUGES.items()}
    sizes = {name: int(float(value[1])) for name, value in values.items() if value is not None}
    return Database(**sizes) if len(sizes) == len(_GAUGES) and sizes["quota"] > 0 else None


def run_tool(program: str, *arguments: str | Path) -> str:
    """Run etcdctl or etcdutl, and return its output.

    Raises:
        EtcdError: The program has failed.
    """
    log.debug("running %s %s", program, " ".join(map(str, arguments)))
    # Without an environment: etcdctl refuses flags that root's shell has also set as variables.
    result = subprocess.run([paths.PROGRAMS / program, *arguments], capture_output=True, text=True, env={}, check=False)
    if result.returncode != 0:
        last_line = "".join(result.stderr.splitlines()[-1:])
        raise EtcdError(f"{program} failed: {last_line}")
    return result.stdout


def revision_of(snapshot: Path) -> int:
    """Check all pages of a database file, and return its revision.

    Raises:
        EtcdError: The file is damaged.
    """
    return int(json.loads(run_tool("etcdutl", "snapshot", "status", "--write-out=json", snapshot))["revision"])


def warning(usage: Database) -> str:
    """Return the warning about a database that is nearly full."""
    return (
        f"etcd's database is {usage}. When it is full, etcd refuses all writes. "
        f"To free space, run on this machine: {REPAIR_ETCD}"
    )


class Etcd:
    """A client for etcd's JSON gateway. It ignores proxies."""

    def __init__(self, credentials: Credentials, url: str = OWN_URL) -> None:
        tls = urllib.request.HTTPSHandler(context=credentials.context(ssl.PROTOCOL_TLS_CLIENT))
        self._url = url
        self._opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), tls)

    def call(self, path: str, body: dict[str, Any], *, url: str = "", seconds: float = _TIMEOUT_S) -> dict[str, Any]:
        """POST to this machine's member, or to the member at url.

        Raises:
            EtcdError: The member does not answer, or refuses the request.
        """
        url = url or self._url
        log.debug("POST %s/v3/%s", url, path)
        request = urllib.request.Request(f"{url}/v3/{path}", json.dumps(body).encode())  # noqa: S310
        try:
            with self._opener.open(request, timeout=seconds) as response:
                content = json.loads(response.read())
        except urllib.error.HTTPError as error:
            details = _error_details(error.read())
            if details.get("code") == _COMPACTED:
                return {}
            raise EtcdError(
                f"the etcd member {url} rejected the request {path}: {details.get('message', error.code)}"
            ) from error
        except (OSError, http.client.HTTPException, ValueError) as error:
            raise EtcdError(f"the etcd member {url} does not answer: {getattr(error, 'reason', error)}") from error
        return content if isinstance(content, dict) else {}

    def read_prefix(self, prefix: str, **options: Any) -> dict[str, str]:
        """Return the rest of each key that has this prefix -> its value. `options` are fields of a RangeRequest."""
        end = prefix[:-1] + chr(ord(prefix[-1]) + 1)
        entries = self.call("kv/range", {"key": encode(prefix), "range_end": encode(end), **options}).get("kvs", ())
        return {_decode(entry["key"]).removeprefix(prefix): _decode(entry.get("value", "")) for entry in entries}

    def put(self, key: str, value: str) -> None:
        """Store a value."""
        self.call("kv/put", {"key": encode(key), "value": encode(value)})

    def delete(self, key: str) -> None:
        """Delete a key, if it exists."""
        self.call("kv/deleterange", {"key": encode(key)})

    def members(self) -> list[Member]:
        """Return all members, with the state of those that answer."""
        listed = self.call("cluster/member/list", {})["members"]
        return [self._member(member) for member in listed if not member.get("isLearner")]

    def _member(self, listed: dict[str, Any]) -> Member:
        identifier = listed["ID"]
        name = listed.get("name", "")
        url = next(iter(listed.get("clientURLs", ())), "")
        try:
            if not url:
                raise EtcdError(f"the etcd member {name} has not started yet")
            status = self.call("maintenance/status", {}, url=url)
            self.call("kv/range", {"key": "AA=="}, url=url)  # fails during a defragmentation, unlike the status request
        except EtcdError:
            return Member(identifier, name, url, None, 0, leads=False)
        usage = Database(int(status["dbSize"]), int(status["dbSizeInUse"]), int(status["dbSizeQuota"]))
        revision = int(status["header"].get("revision", 0))
        return Member(identifier, name, url, usage, revision, leads=status.get("leader") == identifier)

    def own_id(self) -> str:
        """Return the ID of the member that this client connects to."""
        return str(self.call("maintenance/status", {})["header"]["member_id"])

    def no_space(self) -> list[str]:
        """Return the IDs of the members that raised the alarm NOSPACE."""
        alarms = self.call("maintenance/alarm", {"action": "GET"}).get("alarms", ())
        return [alarm["memberID"] for alarm in alarms if alarm["alarm"] == NO_SPACE]


def encode(text: str) -> str:
    """Return a key or value as etcd's JSON gateway expects it."""
    return base64.b64encode(text.encode()).decode()


def _decode(text: str) -> str:
    return base64.b64decode(text).decode(errors="replace")


def _error_details(body: bytes) -> Json:
    """Return the JSON object of an error from etcd. Errors of its HTTP server are plain text."""
    with suppress(ValueError, TypeError):
        return dict(json.loads(body))
    return {}
