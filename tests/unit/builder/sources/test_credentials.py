"""Test that a registry's password is sent only to that registry and its token service, and only over TLS."""

from __future__ import annotations

import base64
import hashlib
import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.download import fetch
from nodebake.builder.sources.http_client import NotServed
from nodebake.builder.sources.oci.pull import pull_image
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.progress import Lines
from nodebake.builder.util.statefile import StateFile
from tests.support.certificates import private_ca
from tests.support.servers import Answer, Request, Server, body, serving, status

CREDENTIALS = ("robot", "hunter2")
BASIC = f"Basic {base64.b64encode(b'robot:hunter2').decode()}"
INDEX = json.dumps({"manifests": []}).encode()
DIGEST = f"sha256:{hashlib.sha256(INDEX).hexdigest()}"
PATH = f"/v2/team/app/manifests/{DIGEST}"


@pytest.fixture
def build_host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> BuildHost:
    """Return a build host whose user has a .netrc with a password for every host."""
    (tmp_path / "netrc").write_text("default login robot password hunter2\n")
    monkeypatch.setenv("NETRC", str(tmp_path / "netrc"))
    return BuildHost(build=tmp_path / "build", progress=Lines(), choices=StateFile(tmp_path / "choices.json"))


@pytest.fixture
def registry(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    """Start a registry with TLS."""
    certificate, key = private_ca(tmp_path, "127.0.0.1")
    monkeypatch.setenv("REQUESTS_CA_BUNDLE", str(certificate))
    with serving((certificate, key)) as server:
        yield server


@pytest.fixture
def other() -> Iterator[Server]:
    """Start another server, without TLS."""
    with serving() as server:
        yield server


def host(server: Server) -> str:
    return server.url.partition("://")[2]


def passwords(server: Server) -> set[str | None]:
    """Return the Authorization headers that a server received, and None if a request had none."""
    assert server.requests
    return {headers.get("Authorization") for _, headers in server.requests}


def protected(answer: Answer, challenge: str, authorization: str) -> Answer:
    """Return an answer that requires an Authorization header. Other requests get status 401 and the challenge."""

    def reply(request: Request) -> None:
        authorized = request.headers.get("Authorization") == authorization
        (answer if authorized else status(401, WWW_Authenticate=challenge))(request)

    return reply


def pull(build_host: BuildHost, registry: str) -> None:
    """Pull an image whose index is empty: every download succeeds, and then the architecture is missing."""
    with pytest.raises(BakeError, match="not for linux/amd64"):
        pull_image(f"{registry}/team/app:1", DIGEST, "amd64", build_host, credentials=CREDENTIALS)


def test_the_registry_gets_its_password(build_host: BuildHost, registry: Server) -> None:
    registry.answers[PATH] = [protected(body(INDEX), 'Basic realm="x"', BASIC)]
    pull(build_host, host(registry))
    assert passwords(registry) == {None, BASIC}


def test_the_token_service_gets_the_registrys_password(build_host: BuildHost, registry: Server) -> None:
    registry.answers[PATH] = [protected(body(INDEX), f'Bearer realm="{registry.url}/token"', "Bearer t")]
    registry.answers["/token?service=&scope=repository%3Ateam%2Fapp%3Apull"] = [body(b'{"token": "t"}')]
    pull(build_host, host(registry))
    assert passwords(registry) == {None, BASIC, "Bearer t"}


@pytest.mark.parametrize("scheme", ["Basic", "Bearer"])
@pytest.mark.parametrize("tls", [True, False])
def test_a_mirror_gets_no_password(
    build_host: BuildHost, registry: Server, other: Server, scheme: str, tls: bool
) -> None:
    mirror = registry if tls else other
    build_host.mirror = f"{mirror.url}/m"
    mirror.answers[f"/m/registry.invalid{PATH}"] = [
        status(401, WWW_Authenticate=f'{scheme} realm="{mirror.url}/token"')
    ]
    mirror.answers[f"/m/{host(mirror)}/token?service=&scope=repository%3Ateam%2Fapp%3Apull"] = [status(401)]
    with pytest.raises(NotServed):
        pull_image("registry.invalid/team/app:1", DIGEST, "amd64", build_host, credentials=CREDENTIALS)
    assert passwords(mirror) == {None}


def test_a_redirect_to_another_host_sends_no_password(build_host: BuildHost, registry: Server, other: Server) -> None:
    registry.answers[PATH] = [protected(status(307, Location=f"{other.url}/blob"), 'Basic realm="x"', BASIC)]
    other.answers["/blob"] = [body(INDEX)]
    pull(build_host, host(registry))
    assert BASIC in passwords(registry) and passwords(other) == {None}


def test_another_host_cannot_request_the_password_after_a_redirect(
    build_host: BuildHost, registry: Server, other: Server
) -> None:
    registry.answers[PATH] = [status(307, Location=f"{other.url}/blob")]
    other.answers["/blob"] = [status(401, WWW_Authenticate=f'Bearer realm="{registry.url}/token"')]
    with pytest.raises(NotServed, match="401"):
        pull_image(f"{host(registry)}/team/app:1", DIGEST, "amd64", build_host, credentials=CREDENTIALS)
    assert registry.paths() == [PATH]


def test_passwords_from_netrc_are_not_sent(build_host: BuildHost, registry: Server, other: Server) -> None:
    registry.answers["/file"] = [status(307, Location=f"{other.url}/file")]
    other.answers["/file"] = [body(INDEX)]
    assert fetch(f"{registry.url}/file", DIGEST, build_host).read_bytes() == INDEX
    assert passwords(registry) == passwords(other) == {None}


def test_a_mirror_with_a_password_is_refused_and_no_password_is_printed(build_host: BuildHost, other: Server) -> None:
    build_host.mirror = f"http://robot:hunter2@{host(other)}"
    with pytest.raises(BakeError, match="the URL contains a password") as caught:
        fetch("https://upstream.invalid/file", DIGEST, build_host)
    assert "hunter2" not in str(caught.value) and other.requests == []
    error = BakeError("no answer from http://robot:hunt@er2@proxy:3128", where="https://me:hunter2@host/x@v1")
    assert str(error) == "https://host/x@v1: no answer from http://proxy:3128"
