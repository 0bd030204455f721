"""OCI registries on 127.0.0.1: a small one that can simulate failures, and the CNCF's distribution registry.

The CNCF's registry is built from its Go module at the first use.
"""

from __future__ import annotations

import os
import re
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from hashlib import sha256
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import requests
import yaml

from tests.support import upstream
from tests.support.servers import answering

USER = "admin"
PASSWORD = "geheim-4711"
HTPASSWD = f"{USER}:$2b$05$abcdefghijklmnopqrstuuI9Ve74svfU50aEQdy91gepBOB8Ceywa\n"  # bcrypt of the password


@contextmanager
def cncf(
    folder: Path, *, tls: tuple[Path, Path] | None = None, auth: dict[str, dict[str, str]] | None = None
) -> Iterator[str]:
    """Run the CNCF's registry until the block ends, and yield its host:port.

    folder: for its configuration, log and storage
    tls: certificate and key, PEM files
    auth: the section `auth` of its configuration
    """
    http: dict[str, object] = {"addr": "127.0.0.1:0", "secret": "one"}
    if tls is not None:
        http["tls"] = {"certificate": str(tls[0]), "key": str(tls[1])}
    storage = {"filesystem": {"rootdirectory": str(folder / "storage")}}
    config = {"version": "0.1", "storage": storage, "http": http, **({"auth": auth} if auth else {})}
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "config.yml").write_text(yaml.safe_dump(config))
    with (
        (folder / "log").open("wb") as log,
        subprocess.Popen(
            [upstream.program("distribution", "registry"), "serve", folder / "config.yml"],
            stdout=log,
            stderr=log,
            env={**os.environ, "OTEL_TRACES_EXPORTER": "none"},
        ) as process,
    ):
        try:
            while not (address := re.search(r"listening on (127\.0\.0\.1:\d+)", (folder / "log").read_text())):
                assert process.poll() is None, (folder / "log").read_text()
                time.sleep(0.1)
            yield address[1]
        finally:
            process.terminate()


@dataclass
class SmallRegistry:
    """The content of the small registry, and the failures that it simulates.

    requests: method and path of each request so far
    broken: for each of the next PATCH requests, the number of bytes after which the connection breaks; None for never
    refusing: the HTTP error statuses for the next requests
    forgets: whether an interrupted upload is lost, as in the CNCF's registry v2
    """

    host: str = ""
    blobs: dict[str, bytes] = field(default_factory=dict)
    manifests: dict[str, bytes] = field(default_factory=dict)
    uploads: dict[str, bytearray] = field(default_factory=dict)
    requests: list[tuple[str, str]] = field(default_factory=list)
    broken: list[int | None] = field(default_factory=list)
    refusing: list[int] = field(default_factory=list)
    forgets: bool = False


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: _Http

    def handle_one(self) -> None:
        registry = self.server.small
        url = urlsplit(self.path)
        registry.requests.append((self.command, url.path))
        body = int(self.headers.get("Content-Length", "0"))
        if registry.refusing:
            self.rfile.read(body)
            self.answer(registry.refusing.pop(0), body=b'{"errors": [{"code": "NO", "message": "simulated"}]}')
            return
        match = re.fullmatch(r"/v2/(.+)/(blobs/uploads|blobs|manifests)/(.*)", url.path)
        assert match, url.path
        _, kind, name = match.groups()
        if kind == "blobs/uploads":
            self.upload(url.path, name, body, parse_qs(url.query))
        elif self.command == "PUT":
            registry.manifests[name] = self.rfile.read(body)
            self.answer(201)
        else:
            content = (registry.blobs if kind == "blobs" else registry.manifests).get(name)
            self.answer(404 if content is None else 200, body=content or b"")

    do_GET = do_HEAD = do_POST = do_PATCH = do_PUT = handle_one

    def upload(self, path: str, name: str, body: int, query: dict[str, list[str]]) -> None:
        registry = self.server.small
        if self.command == "POST":
            name = str(len(registry.uploads))
            registry.uploads[name] = bytearray()
            self.answer(202, Location=f"{path}{name}?state=0")
            return
        if self.command == "GET" and registry.forgets:
            self.answer(404)
            return
        received = registry.uploads[name]
        assert self.command == "GET" or query["state"] == [str(len(received))], "each location is valid for one request"
        if self.command == "PATCH":
            start, end = map(int, self.headers["Content-Range"].split("-"))
            assert (start, end) == (len(received), len(received) + body - 1)
            stop = registry.broken.pop(0) if registry.broken else None
            received += self.rfile.read(body if stop is None else min(stop, body))
            if stop is not None:
                self.close_connection = True
                self.connection.close()
                return
        elif self.command == "PUT":
            [digest] = query["digest"]
            if digest != f"sha256:{sha256(received).hexdigest()}":
                self.answer(400, body=b'{"errors": [{"code": "DIGEST_INVALID"}]}')
                return
            registry.blobs[digest] = bytes(received)
        end = max(len(received) - 1, 0)
        code = {"PATCH": 202, "GET": 204, "PUT": 201}[self.command]
        self.answer(code, Location=f"{path}?state={len(received)}", Range=f"0-{end}")

    def answer(self, code: int, body: bytes = b"", **headers: str) -> None:
        self.send_response(code)
        for name, value in headers.items():
            self.send_header(name, value)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:
        pass


class _Http(ThreadingHTTPServer):
    daemon_threads = True
    small: SmallRegistry


@contextmanager
def small_registry() -> Iterator[SmallRegistry]:
    http = _Http(("127.0.0.1", 0), _Handler)
    http.small = SmallRegistry(f"127.0.0.1:{http.server_address[1]}")
    with answering(http):
        yield http.small


def get(url: str, **headers: str) -> bytes:
    answer = requests.get(url, timeout=30, headers=headers)
    assert answer.status_code == 200, answer.text
    return answer.content
