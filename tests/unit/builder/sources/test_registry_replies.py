"""Test registries that redirect to another registry, and registries that limit the rate of downloads."""

import base64
import hashlib
import json
from pathlib import Path

import pytest

from nodebake.builder.model.cluster import DownloadHost
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.http.download import fetch
from nodebake.builder.sources.oci.registry import Registry
from nodebake.builder.sources.retries import RetryPolicy
from nodebake.builder.util.errors import BakeError, Location
from nodebake.builder.util.progress import Lines
from nodebake.builder.util.statefile import StateFile
from tests.support.security.certificates import private_ca
from tests.support.servers import body, serving, status

pytestmark = pytest.mark.slow

INDEX = b'{"manifests": []}'
DIGEST = f"sha256:{hashlib.sha256(INDEX).hexdigest()}"
PATH = f"/v2/team/app/manifests/{DIGEST}"
MOVED = f"/v2/moved/app/manifests/{DIGEST}?signature=secret"
LIMIT = "You have reached your unauthenticated pull rate limit"


def basic(login):
    return f"Basic {base64.b64encode(login.encode()).decode()}"


@pytest.fixture
def build_host(tmp_path, monkeypatch):
    for name in ("NETRC", "REGISTRY_AUTH_FILE", "HELM_REGISTRY_CONFIG", "DOCKER_CONFIG"):
        monkeypatch.setenv(name, str(tmp_path / name))
    choices = StateFile(tmp_path / "choices.json")
    return BuildHost(build=tmp_path / "build", progress=Lines(), choices=choices, retries=RetryPolicy(pause=0))


@pytest.fixture
def servers(tmp_path, monkeypatch):
    tls = private_ca(tmp_path, "127.0.0.1")
    monkeypatch.setenv("REQUESTS_CA_BUNDLE", str(tls[0]))
    with serving(tls) as first, serving(tls) as second:
        yield first, second


def host(server):
    return server.url.partition("://")[2]


def sent_to(server):
    return {headers.get("Authorization") for _, headers in server.requests}


def protected(answer, challenge, authorization):
    def reply(request):
        is_authorized = request.headers.get("Authorization") == authorization
        (answer if is_authorized else status(401, WWW_Authenticate=challenge))(request)

    return reply


def behind_token(server, path, answer, token):
    server.answers[path] = [protected(answer, f'Bearer realm="{server.url}/token",scope="s"', f"Bearer {token}")]
    server.answers["/token?service=&scope=s"] = [body(json.dumps({"token": token}).encode())]


@pytest.fixture
def redirecting(servers, tmp_path):
    """Return a registry with a login, and the registry that it redirects to."""
    first, second = servers
    (tmp_path / "NETRC").write_text("machine 127.0.0.1 login first password one\n")  # for all ports
    behind_token(first, PATH, status(307, Location=f"{second.url}{MOVED}"), "first")
    return servers


def read(server, build_host):
    return Registry(server.url, "team/app", build_host).fetch("manifests", DIGEST, 1000).read_bytes()


def error_of(server, build_host):
    with pytest.raises(BakeError) as caught:
        read(server, build_host)
    assert "secret" not in str(caught.value)
    return caught.value


def test_the_second_registry_gets_an_anonymous_token(redirecting, build_host):
    first, second = redirecting
    behind_token(second, MOVED, body(INDEX), "second")
    assert Registry(first.url, "team/app", build_host).fetch_tag(DIGEST) == INDEX
    assert read(first, build_host) == INDEX
    assert sent_to(first) == {None, basic("first:one"), "Bearer first"}
    assert sent_to(second) == {None, "Bearer second"}


@pytest.mark.parametrize("scheme", ["Basic", "Bearer"])
def test_the_second_registry_gets_its_own_login(redirecting, build_host, tmp_path, scheme):
    first, second = redirecting
    (tmp_path / "password").write_text("two")
    login = {"username": "second", "password_file": tmp_path / "password"}
    build_host.hosts = (DownloadHost(host(second), Location(Path()), **login),)
    behind_token(second, MOVED, body(INDEX), "second")
    if scheme == "Basic":
        second.answers[MOVED] = [protected(body(INDEX), 'Basic realm="x"', basic("second:two"))]
    assert read(first, build_host) == INDEX
    assert sent_to(first) == {None, basic("first:one"), "Bearer first"}
    assert sent_to(second) - {"Bearer second"} == {None, basic("second:two")}


def test_the_second_registrys_token_does_not_follow_its_redirect(redirecting, build_host):
    first, second = redirecting
    with serving() as storage:
        behind_token(second, MOVED, status(307, Location=f"{storage.url}/blob"), "second")
        storage.answers["/blob"] = [body(INDEX)]
        assert read(first, build_host) == INDEX
    assert sent_to(storage) == {None}


@pytest.mark.parametrize("refusing", ["password", "token service", "registry"])
def test_the_remedy_names_the_registry_that_wants_a_login(redirecting, build_host, refusing):
    first, second = redirecting
    behind_token(second, MOVED, status(403), "second")
    if refusing == "password":
        second.answers[MOVED] = [status(401, WWW_Authenticate='Basic realm="x"')]
    if refusing == "token service":
        second.answers["/token?service=&scope=s"] = [status(401)]
    assert error_of(first, build_host).remedy.startswith(f"if {host(second)} needs a login")
    assert sent_to(second) <= {None, "Bearer second"}


def test_a_refusal_without_a_challenge_may_come_from_a_proxy(redirecting, build_host):
    first, second = redirecting
    second.answers[MOVED] = [status(403)]
    assert f"allow {host(second)} in your firewall" in error_of(first, build_host).remedy


def test_a_file_server_that_wants_a_login_is_not_blamed_on_the_firewall(servers, build_host):
    first, second = servers
    first.answers["/file"] = [status(302, Location=f"{second.url}/file")]
    second.answers["/file"] = [status(401)]
    with pytest.raises(BakeError, match=f"{host(second)} wants a login"):
        fetch(f"{first.url}/file", DIGEST, build_host)


def too_many(text):
    def answer(request):
        request.send_response(429)
        request.send_header("Content-Length", str(len(text)))
        request.end_headers()
        request.wfile.write(text.encode())

    return answer


@pytest.mark.parametrize(
    "text", [json.dumps({"errors": [{"code": "TOOMANYREQUESTS", "message": LIMIT}]}), LIMIT + "\n"]
)
@pytest.mark.parametrize("path", [PATH, "/token?service=&scope=s"])
def test_a_rate_limit_keeps_the_text_and_suggests_a_login(servers, build_host, path, text):
    registry = servers[0]
    behind_token(registry, PATH, body(INDEX), "t")
    registry.answers[path] = [too_many(text)]
    for _ in range(2):  # the second time without a request
        error = error_of(registry, build_host)
        assert f"429 Too Many Requests ({LIMIT})" in error.problem
        assert "higher with a login" in error.remedy and "docker login" in error.remedy


def test_a_rate_limit_names_the_login_that_has_reached_it(servers, build_host, tmp_path):
    registry = servers[0]
    config = tmp_path / "DOCKER_CONFIG/config.json"
    config.parent.mkdir()
    config.write_text(json.dumps({"auths": {host(registry): {"username": "a", "password": "b"}}}))
    behind_token(registry, PATH, too_many(LIMIT), "t")
    assert f"replace the login from {config}" in error_of(registry, build_host).remedy
