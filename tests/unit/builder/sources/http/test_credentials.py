"""Test where the build host finds a login, and that only the login's own host gets it, over TLS."""

import base64
import hashlib
import json
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import parse_qs

import pytest

from nodebake.builder.model.cluster import DownloadHost
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.http.download import NETWORK_CHUNK, fetch, fetch_unpinned, locate
from nodebake.builder.sources.http.http_client import NotServed
from nodebake.builder.sources.http.logins import find_login
from nodebake.builder.sources.oci.pull import pull_image
from nodebake.builder.sources.oci.registry import Registry
from nodebake.builder.sources.retries import RetryPolicy
from nodebake.builder.util.errors import BakeError, Location
from nodebake.builder.util.progress import Lines
from nodebake.builder.util.statefile import StateFile
from tests.support.security.certificates import private_ca
from tests.support.servers import Answer, Request, Server, body, serving, status

BASIC = f"Basic {base64.b64encode(b'robot:hunter2').decode()}"
INDEX = json.dumps({"manifests": []}).encode()
DIGEST = f"sha256:{hashlib.sha256(INDEX).hexdigest()}"
PATH = f"/v2/team/app/manifests/{DIGEST}"


@pytest.fixture
def build_host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> BuildHost:
    """Return a build host whose user has a .netrc with a password for all servers on 127.0.0.1."""
    (tmp_path / "netrc").write_text("machine 127.0.0.1 login robot password hunter2\n")
    monkeypatch.setenv("NETRC", str(tmp_path / "netrc"))
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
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
        pull_image(f"{registry}/team/app:1", DIGEST, "amd64", build_host)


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
def test_a_mirror_does_not_get_upstreams_password(
    tmp_path: Path, build_host: BuildHost, registry: Server, other: Server, scheme: str, tls: bool
) -> None:
    (tmp_path / "netrc").write_text("machine registry.invalid login a password b\ndefault login a password b\n")
    mirror = registry if tls else other
    build_host.mirror = f"{mirror.url}/m"
    mirror.answers[f"/m/registry.invalid{PATH}"] = [
        status(401, WWW_Authenticate=f'{scheme} realm="{mirror.url}/token"')
    ]
    mirror.answers[f"/m/{host(mirror)}/token?service=&scope=repository%3Ateam%2Fapp%3Apull"] = [status(401)]
    with pytest.raises(NotServed):
        pull_image("registry.invalid/team/app:1", DIGEST, "amd64", build_host)
    assert passwords(mirror) == {None}


def test_a_mirror_of_the_token_service_gets_no_password(
    build_host: BuildHost, registry: Server, tmp_path: Path
) -> None:
    """The tokens for registry.gitlab.com come from gitlab.com, which a site may mirror for its files."""
    tls = (tmp_path / "ca.pem", tmp_path / "key.pem")
    with serving(tls) as service, serving(tls) as mirror:
        build_host.hosts = (DownloadHost(host(service), Location(Path()), mirror.url),)
        registry.answers[PATH] = [protected(body(INDEX), f'Bearer realm="{service.url}/token"', "Bearer t")]
        for server in (service, mirror):
            server.answers["/token?service=&scope=repository%3Ateam%2Fapp%3Apull"] = [body(b'{"token": "t"}')]
        pull(build_host, host(registry))
    assert mirror.requests == []
    assert passwords(service) == {BASIC}


def test_the_remedy_shows_the_form_of_a_proxys_login(build_host: BuildHost, other: Server) -> None:
    other.answers["/file"] = [status(407)]
    with pytest.raises(NotServed, match="USER:PASSWORD@"):  # errors leave out the login of a whole URL
        fetch(f"{other.url}/file", DIGEST, build_host)


@pytest.mark.slow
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
    registry.answers["/token?service=&scope=repository%3A%3Apull"] = [status(401)]
    with pytest.raises(NotServed, match="401"):
        pull_image(f"{host(registry)}/team/app:1", DIGEST, "amd64", build_host)
    assert passwords(registry) == passwords(other) == {None}


@pytest.mark.slow
@pytest.mark.parametrize("target", ["{other}/file", "{other}\\@{first}/file"])
def test_a_login_does_not_follow_a_redirect(
    build_host: BuildHost, registry: Server, tmp_path: Path, target: str
) -> None:
    with serving((tmp_path / "ca.pem", tmp_path / "key.pem")) as other:
        registry.answers["/file"] = [status(302, Location="/moved")]
        registry.answers["/moved"] = [status(307, Location=target.format(other=other.url, first=host(registry)))]
        with pytest.raises(NotServed, match=rf"{host(other)} \(redirected from {host(registry)}\) answered 404"):
            fetch(f"{registry.url}/file", DIGEST, build_host)
    assert passwords(registry) == {BASIC}
    assert passwords(other) == {None}


def test_no_login_is_sent_without_tls(build_host: BuildHost, other: Server) -> None:
    other.answers["/file"] = [status(401)]
    with pytest.raises(NotServed, match="no password without TLS"):
        fetch(f"{other.url}/file", DIGEST, build_host)
    assert passwords(other) == {None}


def test_a_file_without_a_digest_follows_no_redirect_to_plain_http(
    build_host: BuildHost, registry: Server, other: Server
) -> None:
    registry.answers["/sums"] = [status(302, Location=f"{other.url}/sums")]
    with pytest.raises(BakeError, match="plain HTTP"):
        fetch_unpinned(f"{registry.url}/sums", build_host, limit=100)
    assert other.requests == []


def test_dockers_identity_token_is_exchanged(
    build_host: BuildHost, registry: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def exchange(request: Request) -> None:
        form = parse_qs(request.rfile.read(int(request.headers["Content-Length"])).decode())
        is_valid = form["refresh_token"] == ["r"] and form["grant_type"] == ["refresh_token"]
        (body(b'{"access_token": "t"}') if is_valid else status(401))(request)

    monkeypatch.setattr(Request, "do_POST", Request.do_GET, raising=False)
    (tmp_path / "config.json").write_text(json.dumps({"auths": {host(registry): {"identitytoken": "r"}}}))
    registry.answers[PATH] = [protected(body(INDEX), f'Bearer realm="{registry.url}/token"', "Bearer t")]
    registry.answers["/token"] = [exchange]
    pull(build_host, host(registry))


def test_the_cluster_file_wins_over_docker_and_docker_over_netrc(build_host: BuildHost, tmp_path: Path) -> None:
    def user() -> str | None:
        login = find_login("https://registry-1.docker.io/v2/", build_host, is_registry=True)
        return login.user if login else None

    assert user() is None
    (tmp_path / "netrc").write_text("machine registry-1.docker.io login netrc password p\n")
    assert user() == "netrc"
    auths = {"https://index.docker.io/v1/": {"auth": base64.b64encode(b"docker:p").decode()}}
    (tmp_path / "config.json").write_text(json.dumps({"auths": auths}))
    assert user() == "docker"
    (tmp_path / "config.json").write_text(json.dumps({"auths": {"docker.io": {"username": "plain", "password": "p"}}}))
    assert user() == "plain"
    where = Location(Path("c.yaml"), 9, 7)
    build_host.hosts = (DownloadHost("registry-1.docker.io", where, username="site", password_file=tmp_path / "p"),)
    with pytest.raises(BakeError, match=r"c\.yaml:9:7: cannot read the password"):
        user()
    (tmp_path / "p").write_text("p\n")
    assert user() == "site"


@pytest.mark.parametrize(
    ("name", "text", "problem"),
    [
        ("netrc", "machine a login b password c hunter2", "netrc:1: cannot read the logins"),
        ("config.json", '{\n"auths": hunter2', "config.json:2: cannot read the logins"),
        ("config.json", '{"auths": {"r.invalid": "hunter2"}}', "config.json: cannot read the logins"),
        ("config.json", '{"credsStore": "none"}', "docker-credential-none is not installed"),
    ],
)
def test_an_unusable_file_with_logins_is_named_but_not_quoted(
    build_host: BuildHost, tmp_path: Path, name: str, text: str, problem: str
) -> None:
    (tmp_path / name).write_text(text)
    with pytest.raises(BakeError, match=problem) as caught:
        find_login("https://r.invalid/v2/", build_host, is_registry=True)
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize(
    ("prefix", "path", "expected"),
    [
        ("", "/v2/a/b/manifests/1", "/v2/a/b/manifests/1"),
        ("/proxy/", "/v2/a/blobs/1?n=9", "/v2/proxy/a/blobs/1?n=9"),
        ("/v2/proxy", "/v2/a/blobs/1", "/v2/proxy/a/blobs/1"),
        ("/api/docker/proxy/v2", "/v2/a/blobs/1", "/api/docker/proxy/v2/a/blobs/1"),
        ("/files", "/v2/index.yaml", "/files/v2/index.yaml"),
    ],
)
def test_the_mirror_of_a_host(build_host: BuildHost, prefix: str, path: str, expected: str) -> None:
    build_host.hosts = (DownloadHost("a.invalid", Location(Path()), f"https://m.invalid{prefix}"),)
    assert locate(f"https://a.invalid{path}", build_host) == f"https://m.invalid{expected}"
    assert locate(f"https://b.invalid{path}", build_host) == f"https://b.invalid{path}"


def test_a_mirror_with_a_password_is_refused_and_no_password_is_printed(build_host: BuildHost, other: Server) -> None:
    build_host.mirror = f"http://robot:hunter2@{host(other)}"
    with pytest.raises(BakeError, match="the URL contains a password") as caught:
        fetch("https://upstream.invalid/file", DIGEST, build_host)
    assert "hunter2" not in str(caught.value) and other.requests == []
    error = BakeError("no answer from http://robot:hunt@er2@proxy:3128", where="https://me:hunter2@host/x@v1")
    assert str(error) == "https://host/x@v1: no answer from http://proxy:3128"


def test_a_download_outlasts_many_tokens(build_host: BuildHost, other: Server) -> None:
    build_host.retries = RetryPolicy(attempts=2, pause=0)
    layer = bytes(5 * NETWORK_CHUNK)
    digest = f"sha256:{hashlib.sha256(layer).hexdigest()}"
    expired = status(401, WWW_Authenticate=f'Bearer realm="{other.url}/token"')
    other.answers[f"/v2/a/blobs/{digest}"] = [expired, body(layer, cut=NETWORK_CHUNK)] * 5
    other.answers["/token"] = [body(b'{"token": "t"}')]
    assert Registry(other.url, "a", build_host).fetch("blobs", digest, len(layer)).read_bytes() == layer


@pytest.mark.slow
@pytest.mark.parametrize(("scheme", "requests"), [("Basic", 2), ("Bearer", 3)])
def test_logins_without_progress_end(build_host: BuildHost, registry: Server, scheme: str, requests: int) -> None:
    build_host.retries = RetryPolicy(attempts=2)
    registry.answers[PATH] = [status(401, WWW_Authenticate=f'{scheme} realm="{registry.url}/token"')]
    registry.answers["/token"] = [body(b'{"token": "t"}')]
    with pytest.raises(NotServed, match="check the login"):
        pull_image(f"{host(registry)}/team/app:1", DIGEST, "amd64", build_host)
    assert registry.paths().count(PATH) == requests


@pytest.mark.parametrize("variable", ["DOCKER_CONFIG", "REGISTRY_AUTH_FILE", "HELM_REGISTRY_CONFIG"])
def test_a_malformed_file_can_be_bypassed(
    build_host: BuildHost, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, variable: str
) -> None:
    file = tmp_path / "other/config.json"
    file.parent.mkdir()
    file.write_text("{")
    monkeypatch.setenv(variable, str(file.parent if variable == "DOCKER_CONFIG" else file))
    with pytest.raises(BakeError, match=f"set {variable}=/dev/null"):
        find_login("https://r.invalid/v2/", build_host, is_registry=True)
    monkeypatch.setenv(variable, "/dev/null")
    assert find_login("https://r.invalid/v2/", build_host, is_registry=True) is None


@pytest.mark.slow
def test_an_expired_login_is_sent_once_and_can_be_removed(
    build_host: BuildHost, registry: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "netrc").unlink()
    file = tmp_path / "helm.json"
    file.write_text(json.dumps({"auths": {host(registry): {"username": "robot", "password": "expired"}}}))
    monkeypatch.setenv("HELM_REGISTRY_CONFIG", str(file))
    registry.answers[PATH] = [protected(body(INDEX), f'Bearer realm="{registry.url}/token"', "Bearer t")]
    registry.answers["/token"] = [status(403), body(b'{"token": "t"}')]
    with pytest.raises(NotServed, match=r"helm\.json.*remove the login"):
        pull_image(f"{host(registry)}/team/app:1", DIGEST, "amd64", build_host)
    file.write_text("{}")
    pull(build_host, host(registry))
    assert sum(headers.get("Authorization", "").startswith("Basic") for _, headers in registry.requests) == 1
