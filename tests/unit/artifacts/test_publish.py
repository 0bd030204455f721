"""Test `doit publish` with a small registry that simulates failures, and with the CNCF's registry."""

from __future__ import annotations

import base64
import hashlib
import itertools
import json
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from recipes.artifacts import publish
from recipes.artifacts.payload import BuiltPayload
from recipes.clusterfile import fields
from recipes.model import distribution
from recipes.model.distribution import Repository
from recipes.sources.build_host import BuildHost
from recipes.sources.http_client import HttpClient, NotServed, TemporaryError, Unreachable
from recipes.sources.oci import push
from recipes.sources.oci.registry import MANIFEST
from recipes.sources.retries import RetryPolicy
from recipes.tasks.commands import report
from recipes.tasks.context import Build
from recipes.util.errors import BakeError
from recipes.util.progress import Lines
from recipes.util.statefile import StateFile
from tests.integration.test_fetch import Client
from tests.support import artifacts, registries, samples, servers
from tests.support.registries import PASSWORD, USER, SmallRegistry
from tests.support.servers import Server

DATA = bytes(range(256)) * 100_000  # 26 MB: four pieces
SHA256 = hashlib.sha256(DATA).hexdigest()
CLUSTER = samples.ha()


@pytest.fixture(autouse=True)
def no_login(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Hide the logins of the user who runs the tests. Return an empty directory for Docker's config.json."""
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path / "docker"))
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path / "run"))
    monkeypatch.delenv("REGISTRY_AUTH_FILE", raising=False)
    (tmp_path / "docker").mkdir()
    return tmp_path / "docker"


@pytest.fixture
def build_host(tmp_path: Path) -> BuildHost:
    retries = RetryPolicy(pause=0.01, attempts=3)
    return BuildHost(
        build=tmp_path / "build", progress=Lines(), choices=StateFile(tmp_path / "choices"), retries=retries
    )


@pytest.fixture
def payload(tmp_path: Path) -> BuiltPayload:
    path = tmp_path / "worker-amd64.img"
    path.write_bytes(DATA)
    return BuiltPayload(path, len(DATA), SHA256, "0123456789abcdef")


@pytest.fixture
def small() -> Iterator[SmallRegistry]:
    with registries.small_registry() as registry:
        yield registry


def push_payload(payload: BuiltPayload, host: str, build_host: BuildHost, scheme: str = "http") -> str:
    repository = Repository(f"{scheme}://{host}", "site/nodebake")
    return publish.publish(CLUSTER, "worker", "amd64", payload, repository, build_host)


def log_in(folder: Path, host: str, password: str = PASSWORD) -> None:
    auth = base64.b64encode(f"{USER}:{password}".encode()).decode()
    (folder / "config.json").write_text(json.dumps({"auths": {host: {"auth": auth}}}))


def certificate(folder: Path) -> tuple[Path, Path]:
    folder.mkdir()
    command = (
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=x -days 1 -keyout k -out c"
    )
    subprocess.run(
        [*command.split(), "-addext", "subjectAltName=IP:127.0.0.1"], cwd=folder, check=True, capture_output=True
    )
    return folder / "c", folder / "k"


def test_a_payload_becomes_an_artifact_with_one_layer(
    payload: BuiltPayload, small: SmallRegistry, build_host: BuildHost
) -> None:
    tag = f"ha-worker-amd64-{SHA256[:16]}"
    assert push_payload(payload, small.host, build_host) == f"{small.host}/site/nodebake:{tag}"
    document = json.loads(small.manifests[tag])
    assert document["artifactType"] == "application/vnd.nodebake.payload.v1"
    assert small.blobs[document["config"]["digest"]] == b"{}"
    [layer] = document["layers"]
    assert (layer["digest"], layer["size"]) == (f"sha256:{SHA256}", len(DATA))
    assert small.blobs[layer["digest"]] == DATA
    assert layer["annotations"] == {"org.opencontainers.image.title": "worker-amd64.img"}


def test_existing_blobs_and_manifests_are_not_sent_again(
    payload: BuiltPayload, small: SmallRegistry, build_host: BuildHost
) -> None:
    reference = push_payload(payload, small.host, build_host)
    small.requests.clear()
    assert push_payload(payload, small.host, build_host) == reference
    assert [method for method, _ in small.requests] == ["HEAD", "HEAD", "HEAD"]


def test_equal_payloads_give_equal_artifacts(payload: BuiltPayload) -> None:
    assert publish.manifest(CLUSTER, "worker", "amd64", payload) == publish.manifest(
        samples.ha(), "worker", "amd64", replace(payload, path=Path("elsewhere"))
    )
    other = replace(payload, sha256="0" * 64)
    assert publish.tag(CLUSTER, "worker", "amd64", other) != publish.tag(CLUSTER, "worker", "amd64", payload)


@pytest.mark.parametrize("broken", [[2], [1000], [push.PIECE - 1], [None, 12345, None, 0], [5, 5]])
def test_an_interrupted_upload_continues_with_the_missing_bytes(
    payload: BuiltPayload, small: SmallRegistry, build_host: BuildHost, broken: list[int | None]
) -> None:
    small.broken = broken
    push_payload(payload, small.host, build_host)
    assert small.blobs[f"sha256:{SHA256}"] == DATA
    assert len(small.uploads) == 2  # the payload and the configuration


@pytest.mark.parametrize("received", [0, 1])
def test_an_upload_begins_again_if_the_registry_may_have_one_byte_or_none(
    payload: BuiltPayload, small: SmallRegistry, build_host: BuildHost, received: int
) -> None:
    """The registry reports both as "Range: 0-0"."""
    small.broken = [received]
    push_payload(payload, small.host, build_host)
    assert small.blobs[f"sha256:{SHA256}"] == DATA


def test_an_upload_begins_again_if_the_registry_has_lost_it(
    payload: BuiltPayload, small: SmallRegistry, build_host: BuildHost
) -> None:
    small.broken = [1000]
    small.forgets = True
    push_payload(payload, small.host, build_host)
    assert small.blobs[f"sha256:{SHA256}"] == DATA


def test_temporary_errors_are_retried(payload: BuiltPayload, small: SmallRegistry, build_host: BuildHost) -> None:
    small.refusing = [503, 429]
    push_payload(payload, small.host, build_host)
    small.refusing = [503] * 3
    with pytest.raises(
        Unreachable, match=r"cannot push to .*/site/nodebake: gave up after 3 attempts: .* answered 503"
    ):
        push_payload(payload, small.host, build_host)


def test_the_error_contains_the_registrys_answer(
    payload: BuiltPayload, small: SmallRegistry, build_host: BuildHost
) -> None:
    small.refusing = [403]
    with pytest.raises(NotServed, match="answered 403 Forbidden"):
        push_payload(payload, small.host, build_host)
    changed = replace(payload, sha256="0" * 64)
    with pytest.raises(NotServed, match=r"answered 400 Bad Request \(DIGEST_INVALID\)"):
        push_payload(changed, small.host, build_host)


def test_an_unreachable_registry_is_an_error(payload: BuiltPayload, build_host: BuildHost) -> None:
    with registries.small_registry() as stopped:
        pass
    with pytest.raises(Unreachable, match="Connection refused"):
        push_payload(payload, stopped.host, build_host)


def test_a_password_is_never_sent_in_the_clear(payload: BuiltPayload, build_host: BuildHost, no_login: Path) -> None:
    with servers.serving() as server:
        host = server.url.removeprefix("http://")
        log_in(no_login, host)
        path = f"/v2/site/nodebake/blobs/sha256:{SHA256}"
        for challenge in ('Basic realm="x"', f'Bearer realm="{server.url}/token"'):
            server.answers[path] = [servers.status(401, WWW_Authenticate=challenge)]
            with pytest.raises(NotServed, match="password would be sent without encryption"):
                publish.publish(
                    CLUSTER, "worker", "amd64", payload, Repository(server.url, "site/nodebake"), build_host
                )
        assert all("Authorization" not in headers for _, headers in server.requests)


@pytest.mark.parametrize(
    "text", ["{", "[]", '{"auths": {"HOST": {"auth": "no base64"}}}', '{"auths": {"HOST": {"auth": "eA=="}}}']
)
def test_a_damaged_login_file_is_an_error(no_login: Path, text: str) -> None:
    (no_login / "config.json").write_text(text.replace("HOST", "r.test"))
    with pytest.raises(BakeError, match=r"(?s)cannot read the login for r.test.*docker login r.test") as error:
        push.stored_login("r.test")
    assert error.value.where == no_login / "config.json"


def test_a_login_applies_to_one_host_and_port(no_login: Path) -> None:
    assert push.stored_login("r.test") is None
    log_in(no_login, "r.test:5000")
    assert push.stored_login("r.test:5000") == (USER, PASSWORD)
    assert push.stored_login("r.test") is None


def test_podmans_login_is_used_too(no_login: Path, tmp_path: Path) -> None:
    """See containers-auth.json(5)."""
    podman = tmp_path / "run/containers"
    podman.mkdir(parents=True)
    log_in(no_login, "r.test")
    (no_login / "config.json").rename(podman / "auth.json")
    assert push.stored_login("r.test") == (USER, PASSWORD)
    log_in(no_login, "docker.test")
    assert push.stored_login("docker.test") == (USER, PASSWORD)


@pytest.mark.parametrize(
    ("server", "url"),
    [
        ("http://10.0.0.1:8080/a/", "http://10.0.0.1:8080/a/worker-amd64.img"),
        ("https://files.test", "https://files.test/worker-amd64.img"),
        ("oci://r.test:5000/nodebake", f"https://r.test:5000/v2/nodebake/blobs/sha256:{SHA256}"),
        ("oci+http://10.0.0.1/a/b-c", f"http://10.0.0.1/v2/a/b-c/blobs/sha256:{SHA256}"),
    ],
)
def test_the_url_from_which_a_machine_downloads(server: str, url: str) -> None:
    assert fields.payload_server(server) == server
    cluster = samples.ha(payload_server=server)
    thin = cluster.workers[0]._replace(media="thin")
    download = distribution.fetch(cluster, thin, sha256=SHA256, size=1)
    assert download is not None and (download.url, download.sha256, download.size) == (url, SHA256, 1)
    assert distribution.fetch(cluster, cluster.workers[0], sha256=SHA256, size=1) is None
    default = distribution.fetch(CLUSTER, thin, sha256=SHA256, size=1)
    assert default and default.url.split() == [f"https://192.168.10.1{n}:6444/payloads/{SHA256}" for n in (1, 2, 3)]


@pytest.mark.parametrize(
    "text",
    [
        "oci://r.test",
        "oci://r.test/",
        "oci://r.test/A",
        "oci://r.test/a:1",
        "oci:///a",
        "oci://u@r.test/a",
        "ocis://r.test/a",
    ],
)
def test_invalid_payload_servers(text: str) -> None:
    with pytest.raises(fields.Malformed):
        fields.payload_server(text)


def test_the_report_estimates_the_load_of_the_server(tmp_path: Path, build_host: BuildHost) -> None:
    """The estimate needs the size of the payloads. Only machines with thin media download them."""
    workers = [samples.node(f"worker-{i}", "worker", 1)._replace(media="thin") for i in range(500)]
    cluster = samples.ha(nodes=(*CLUSTER.control_planes, *workers), payload_server="oci://r.test/a")
    build = Build(cluster, build_host, tmp_path / "secrets", artifacts.NOW, generates=False)
    assert "payloads from" not in report.cluster(build)
    path = build.paths.payload("worker", "amd64")
    path.parent.mkdir(parents=True)
    with path.open("wb") as file:
        file.truncate(181_000_000)
    output = " ".join(report.cluster(build).split())
    assert "payloads from oci://r.test/a: 90 GB to 500 machines" in output
    assert (
        "13 min at 1 Gbit/s, 77 s at 10 Gbit/s; to finish within an hour: 1 server with 1 Gbit/s; "
        "workers start within 15 min" in output
    )


# ---- the CNCF's registry


@pytest.mark.matrix
def test_a_machine_downloads_its_payload_from_the_cncfs_registry(
    payload: BuiltPayload, tmp_path: Path, build_host: BuildHost
) -> None:
    """First boot's program downloads what `doit publish` has pushed."""
    with registries.cncf(tmp_path / "registry") as host:
        cluster = samples.ha(payload_server=f"oci+http://{host}/site/nodebake")
        node = cluster.workers[0]._replace(media="thin")
        download = distribution.fetch(cluster, node, sha256=payload.sha256, size=payload.size)
        assert download is not None
        client = Client(Server(f"http://{host}"), tmp_path / "part")
        missing = client.fetch(url=download.url, sha256=download.sha256, size=download.size)
        assert missing.returncode == 66 and "the server answers 404 Not Found" in missing.stdout, missing.stderr
        push_payload(payload, host, build_host)
        done = client.fetch(url=download.url, sha256=download.sha256, size=download.size)
        assert done.returncode == 0 and client.file.read_bytes() == DATA, done.stdout + done.stderr


@pytest.mark.matrix
def test_transfers_with_the_cncfs_registry_are_resumed(
    payload: BuiltPayload, tmp_path: Path, build_host: BuildHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    with registries.cncf(tmp_path / "registry") as host:
        request = HttpClient.request
        pieces = itertools.count(1)

        def lose_second_answer(self: HttpClient, method: str, *arguments: Any, **options: Any) -> object:
            answer = request(self, method, *arguments, **options)
            if method == "PATCH" and next(pieces) == 2:
                raise TemporaryError("the answer is lost")
            return answer

        monkeypatch.setattr(HttpClient, "request", lose_second_answer)
        reference = push_payload(payload, host, build_host)
        assert registries.get(f"http://{host}/v2/site/nodebake/blobs/sha256:{SHA256}") == DATA
        tag = reference.rpartition(":")[2]
        document = json.loads(registries.get(f"http://{host}/v2/site/nodebake/manifests/{tag}", Accept=MANIFEST))
        assert document["layers"][0]["digest"] == f"sha256:{SHA256}"
        assert push_payload(payload, host, build_host) == reference
        (tmp_path / "part").write_bytes(DATA[:1000])
        client = Client(Server(f"http://{host}"), tmp_path / "part")
        url = f"http://{host}/v2/site/nodebake/blobs/sha256:{SHA256}"
        done = client.fetch(url=url, sha256=SHA256, size=len(DATA))
        assert done.returncode == 0 and (tmp_path / "part").read_bytes() == DATA, done.stderr
        assert f'blobs/sha256:{SHA256} HTTP/1.1" 206 ' in (tmp_path / "registry" / "log").read_text()


@pytest.mark.matrix
def test_the_cncfs_registry_with_tls_and_a_password(
    payload: BuiltPayload, tmp_path: Path, build_host: BuildHost, no_login: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tls = certificate(tmp_path / "tls")
    (tmp_path / "users").write_text(registries.HTPASSWD)
    auth = {"htpasswd": {"realm": "x", "path": str(tmp_path / "users")}}
    with registries.cncf(tmp_path / "registry", tls=tls, auth=auth) as host:
        with pytest.raises(Unreachable, match="cannot open a TLS connection"):
            push_payload(payload, host, build_host, "https")
        monkeypatch.setenv("REQUESTS_CA_BUNDLE", str(tls[0]))
        build_host.silent_hosts.clear()
        with pytest.raises(NotServed, match="answered 401"):
            push_payload(payload, host, build_host, "https")
        log_in(no_login, host, "another")
        with pytest.raises(NotServed, match="answered 401"):
            push_payload(payload, host, build_host, "https")
        log_in(no_login, host)
        assert push_payload(payload, host, build_host, "https").startswith(host)


@pytest.mark.matrix
def test_the_cncfs_registry_with_a_token(
    payload: BuiltPayload, tmp_path: Path, build_host: BuildHost, no_login: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The registry's test scheme "silly" requires a token, and accepts any."""
    tls = certificate(tmp_path / "tls")
    monkeypatch.setenv("REQUESTS_CA_BUNDLE", str(tls[0]))
    with servers.serving(tls=tls) as tokens:
        auth = {"silly": {"realm": f"{tokens.url}/token", "service": "x"}}
        with registries.cncf(tmp_path / "registry", tls=tls, auth=auth) as host:
            log_in(no_login, host)
            scope = "scope=repository%3Asite%2Fnodebake%3Apull"
            answer = servers.body(b'{"token": "good"}', kind="application/json")
            for query in (scope, f"{scope}%2Cpush"):
                tokens.answers[f"/token?service=x&{query}"] = [answer]
            assert push_payload(payload, host, build_host, "https").startswith(host)
            assert all(headers["Authorization"].startswith("Basic ") for _, headers in tokens.requests)
