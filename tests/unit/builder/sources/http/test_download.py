"""Test downloads from real servers that misbehave, the cache, and the choices stored for a cluster."""

import hashlib
import json
import os
import socket
import stat
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest

from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.cache import Cache
from nodebake.builder.sources.http.download import WrongBytes, fetch
from nodebake.builder.sources.http.http_client import NotServed, Unreachable
from nodebake.builder.sources.oci.pull import pull_image
from nodebake.builder.sources.retries import RetryPolicy
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.progress import Lines
from nodebake.builder.util.statefile import StateFile
from tests.support.images.image_archives import LAYER, config_of
from tests.support.security.certificates import private_ca
from tests.support.servers import Answer, Request, Server, body, serving, status

DATA = bytes(range(256)) * 8192  # 2 MiB
SHA256 = hashlib.sha256(DATA).hexdigest()
DIGEST = f"sha256:{SHA256}"
QUICK = RetryPolicy(attempts=3, pause=0.01)


@pytest.fixture(autouse=True)
def plain_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    """Remove the proxy and CA settings of the machine that runs the tests."""
    for name in list(os.environ):
        if name.lower().endswith("_proxy") or name in (
            "REQUESTS_CA_BUNDLE",
            "CURL_CA_BUNDLE",
            "SSL_CERT_FILE",
            "SSL_CERT_DIR",
        ):
            monkeypatch.delenv(name)


@pytest.fixture
def build_host(tmp_path: Path) -> BuildHost:
    choices = StateFile(tmp_path / "secrets" / "choices.json")
    return BuildHost(build=tmp_path / "build", progress=Lines(), choices=choices, retries=QUICK)


@pytest.fixture
def server() -> Iterator[Server]:
    with serving() as server:
        yield server


def leftovers(build_host: BuildHost) -> list[str]:
    """Return the files in the cache directory that are neither cached files nor locks."""
    root = build_host.cache.root
    files = (path.relative_to(root) for path in root.rglob("*") if path.is_file())
    return sorted(str(path) for path in files if path.parts[0] != "sha256" and path.suffix != ".lock")


def test_a_second_fetch_needs_no_network(build_host: BuildHost, server: Server) -> None:
    server.answers["/file"] = [body(DATA)]
    for _ in range(2):
        assert fetch(f"{server.url}/file", DIGEST, build_host).read_bytes() == DATA
    assert server.paths() == ["/file"]
    assert fetch("https://nowhere.invalid/file", DIGEST, build_host) == build_host.cache.path(SHA256)
    assert leftovers(build_host) == []


def test_a_broken_download_is_resumed(build_host: BuildHost, server: Server) -> None:
    server.answers["/file"] = [body(DATA, cut=1 << 20), body(DATA)]
    assert fetch(f"{server.url}/file", DIGEST, build_host).read_bytes() == DATA
    headers = server.requests[1][1]
    offset = int(headers["Range"].removeprefix("bytes=").rstrip("-"))
    assert 0 < offset <= 1 << 20
    assert headers["If-Range"] == f'"{SHA256[:8]}"'


def test_a_later_run_resumes_a_download(build_host: BuildHost, server: Server) -> None:
    server.answers["/file"] = [body(DATA, cut=1 << 20), status(503)]
    with pytest.raises(Unreachable, match="it resumes downloads"):
        fetch(f"{server.url}/file", DIGEST, build_host)
    assert build_host.cache.find(SHA256) is None  # a partial file does not count as cached
    later = BuildHost(build=build_host.build, progress=Lines(), choices=build_host.choices, retries=QUICK)
    server.answers["/file"] = [body(DATA)]
    assert fetch(f"{server.url}/file", DIGEST, later).read_bytes() == DATA
    assert "Range" in server.requests[-1][1]


def test_any_number_of_broken_connections_is_accepted_while_the_file_grows(
    build_host: BuildHost, server: Server
) -> None:
    server.answers["/file"] = [body(DATA, cut=300_000)]
    assert fetch(f"{server.url}/file", DIGEST, build_host).read_bytes() == DATA
    assert len(server.requests) > QUICK.attempts


def test_a_server_without_ranges_sends_the_whole_file_again(build_host: BuildHost, server: Server) -> None:
    server.answers["/file"] = [body(DATA, cut=1 << 20), body(DATA, ranges=False)]
    assert fetch(f"{server.url}/file", DIGEST, build_host).read_bytes() == DATA
    assert "Range" in server.requests[1][1]


def test_a_file_that_changed_on_the_server_is_downloaded_from_the_start(build_host: BuildHost, server: Server) -> None:
    server.answers["/file"] = [body(bytes(len(DATA)), cut=1 << 20, etag="old"), body(DATA, etag="new")]
    assert fetch(f"{server.url}/file", DIGEST, build_host).read_bytes() == DATA


def test_a_resumed_file_with_a_wrong_digest_is_downloaded_once_more(build_host: BuildHost, server: Server) -> None:
    server.answers["/file"] = [body(bytes(len(DATA)), cut=1 << 20, etag="liar"), body(DATA, etag="liar")]
    assert fetch(f"{server.url}/file", DIGEST, build_host).read_bytes() == DATA
    assert len(server.requests) == 3
    assert "Range" not in server.requests[2][1]


def test_a_too_large_content_length_is_accepted(build_host: BuildHost, server: Server) -> None:
    server.answers["/file"] = [body(DATA, length=len(DATA) + 100)]
    assert fetch(f"{server.url}/file", DIGEST, build_host).read_bytes() == DATA


def test_a_too_small_content_length_is_an_error(build_host: BuildHost, server: Server) -> None:
    server.answers["/file"] = [body(DATA, length=len(DATA) - 100)]
    with pytest.raises(WrongBytes):
        fetch(f"{server.url}/file", DIGEST, build_host)


def test_a_file_with_a_wrong_digest_is_kept_apart_and_not_requested_again(
    build_host: BuildHost, server: Server
) -> None:
    server.answers["/file"] = [body(b"wrong")]
    with pytest.raises(WrongBytes) as caught:
        fetch(f"{server.url}/file", DIGEST, build_host)
    assert server.paths() == ["/file"]
    assert DIGEST in str(caught.value)
    assert hashlib.sha256(b"wrong").hexdigest() in str(caught.value)
    [rejected] = leftovers(build_host)
    assert rejected.startswith("rejected/")
    assert (build_host.cache.root / rejected).read_bytes() == b"wrong"
    assert build_host.cache.find(SHA256) is None


def test_a_missing_file_is_an_error(build_host: BuildHost, server: Server) -> None:
    for code in (403, 404):
        server.answers["/file"] = [status(code)]
        with pytest.raises(NotServed) as caught:
            fetch(f"{server.url}/file", DIGEST, build_host)
        assert caught.value.status == code
    assert len(server.requests) == 2
    assert not build_host.silent_hosts


def test_temporary_errors_are_retried(build_host: BuildHost, server: Server) -> None:
    server.answers["/file"] = [status(503, Retry_After="0"), status(502), body(DATA)]
    assert fetch(f"{server.url}/file", DIGEST, build_host).read_bytes() == DATA


def test_a_host_that_keeps_failing_is_not_contacted_again(build_host: BuildHost, server: Server) -> None:
    server.answers["/file"] = [status(503)]
    with pytest.raises(Unreachable):
        fetch(f"{server.url}/file", DIGEST, build_host)
    assert len(server.requests) == QUICK.attempts
    with pytest.raises(Unreachable, match="earlier in this run"):
        fetch(f"{server.url}/other", DIGEST, build_host)
    assert len(server.requests) == QUICK.attempts


@pytest.mark.slow
def test_a_stalled_connection_is_dropped_and_resumed(build_host: BuildHost, server: Server) -> None:
    build_host.retries = replace(QUICK, read=3)
    resumed = threading.Event()

    def stall(request: Request) -> None:
        body(DATA, cut=1 << 20, stall=resumed)(request)
        if not resumed.is_set():  # the client waited until the server hung up
            server.answers["/file"] = [status(404)]

    def resume(request: Request) -> None:
        resumed.set()
        body(DATA)(request)

    server.answers["/file"] = [stall, resume]
    assert fetch(f"{server.url}/file", DIGEST, build_host).read_bytes() == DATA
    assert "Range" in server.requests[1][1]


def test_a_host_that_refuses_connections_is_contacted_once(build_host: BuildHost) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        port = closed.getsockname()[1]
        with pytest.raises(Unreachable, match="Connection refused"):
            fetch(f"http://127.0.0.1:{port}/file", DIGEST, build_host)
    assert set(build_host.silent_hosts) == {f"127.0.0.1:{port}"}
    with pytest.raises(Unreachable, match="earlier in this run"):
        fetch(f"http://127.0.0.1:{port}/other", DIGEST, build_host)


def test_redirect(build_host: BuildHost, server: Server) -> None:
    with serving() as elsewhere:
        server.answers["/file"] = [status(302, Location=f"{elsewhere.url}/there")]
        elsewhere.answers["/there"] = [body(DATA)]
        file = fetch(f"{server.url}/file", DIGEST, build_host, headers={"Authorization": "Bearer secret"})
        assert file.read_bytes() == DATA
        assert server.requests[0][1]["Authorization"] == "Bearer secret"
        assert "Authorization" not in elsewhere.requests[0][1]
    server.answers["/round"] = [status(302, Location="/round")]
    with pytest.raises(NotServed, match="too many redirects"):
        fetch(f"{server.url}/round", "sha256:" + "0" * 64, build_host)


@pytest.mark.parametrize("variable", ["REQUESTS_CA_BUNDLE", "SSL_CERT_FILE"])
def test_private_ca(build_host: BuildHost, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, variable: str) -> None:
    certificate, key = private_ca(tmp_path, "127.0.0.1")
    with serving((certificate, key)) as server:
        server.answers["/file"] = [body(DATA)]
        with pytest.raises(BakeError, match="the system's CA store") as caught:
            fetch(f"{server.url}/file", DIGEST, build_host)
        assert not isinstance(caught.value, Unreachable)  # which would lead to a build from Go modules
        monkeypatch.setenv(variable, str(certificate))
        assert fetch(f"{server.url}/file", DIGEST, build_host).read_bytes() == DATA


def test_a_missing_ca_file_is_an_error(build_host: BuildHost, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("REQUESTS_CA_BUNDLE", "/nonexistent.pem")
    with pytest.raises(BakeError, match="cannot load the CA certificates"):
        fetch("https://127.0.0.1:1/file", DIGEST, build_host)


def test_proxy_from_the_environment(build_host: BuildHost, server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HTTP_PROXY", server.url)
    monkeypatch.setenv("http_proxy", server.url)
    server.answers["http://upstream.invalid/file"] = [body(DATA)]
    assert fetch("http://upstream.invalid/file", DIGEST, build_host).read_bytes() == DATA


def test_https_through_a_proxy(
    build_host: BuildHost, server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    certificate, key = private_ca(tmp_path, "upstream.invalid")
    monkeypatch.setenv("https_proxy", server.url)
    with pytest.raises(Unreachable, match="the proxy refused"):
        fetch("https://upstream.invalid/file", DIGEST, build_host)
    build_host.silent_hosts.clear()
    monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
    with serving((certificate, key)) as upstream:
        server.tunnel = upstream.address
        upstream.answers["/file"] = [body(DATA)]
        assert fetch("https://upstream.invalid/file", DIGEST, build_host).read_bytes() == DATA
    assert server.paths()[-1] == "CONNECT upstream.invalid:443"


def test_mirror_directory(build_host: BuildHost, tmp_path: Path) -> None:
    build_host.mirror = str(tmp_path / "mirror")
    with pytest.raises(BakeError, match="neither a URL nor an existing directory"):
        fetch("https://upstream.invalid/a/file", DIGEST, build_host)
    file = tmp_path / "mirror/upstream.invalid/a/file"
    file.parent.mkdir(parents=True)
    with pytest.raises(NotServed, match="cannot read file from the mirror directory: No such file"):
        fetch("https://upstream.invalid/a/file", DIGEST, build_host)
    file.write_bytes(b"wrong")
    with pytest.raises(WrongBytes):
        fetch("https://upstream.invalid/a/file", DIGEST, build_host)
    assert file.read_bytes() == b"wrong"  # the mirror's file is never moved or changed
    file.write_bytes(DATA)
    assert fetch("https://upstream.invalid/a/file", DIGEST, build_host).read_bytes() == DATA
    assert file.exists()


def test_a_mirror_in_the_home_of_an_unknown_user_is_an_error(build_host: BuildHost) -> None:
    build_host.mirror = "~.cache/mirror"
    with pytest.raises(BakeError, match="neither a URL nor an existing directory"):
        fetch("https://upstream.invalid/file", DIGEST, build_host)


def test_mirror_url(build_host: BuildHost, server: Server) -> None:
    build_host.mirror = f"{server.url}/mirror/"
    server.answers["/mirror/upstream.invalid/a/file"] = [body(DATA)]
    assert fetch("https://upstream.invalid/a/file", DIGEST, build_host).read_bytes() == DATA


def test_a_malformed_mirror_url_is_an_error(build_host: BuildHost) -> None:
    build_host.mirror = "http://[::1"
    with pytest.raises(BakeError, match="cannot use mirror=: Invalid IPv6 URL"):
        fetch("https://upstream.invalid/file", DIGEST, build_host)


def test_sha512(build_host: BuildHost, server: Server) -> None:
    server.answers["/file"] = [body(DATA)]
    digest = f"sha512:{hashlib.sha512(DATA).hexdigest()}"
    for _ in range(2):
        assert fetch(f"{server.url}/file", digest, build_host) == build_host.cache.path(SHA256)
    assert len(server.requests) == 1


def test_a_malformed_digest_is_refused(build_host: BuildHost) -> None:
    for digest in (SHA256, "sha256:" + "g" * 64, "sha256:abc", "md5:" + "0" * 32):
        with pytest.raises(BakeError, match="invalid digest"):
            fetch("https://upstream.invalid/file", digest, build_host)


def test_parallel_runs_download_a_file_once(build_host: BuildHost, server: Server) -> None:
    server.answers["/file"] = [body(DATA)]
    runs = [
        BuildHost(build=build_host.build, progress=Lines(), choices=build_host.choices, retries=QUICK) for _ in range(4)
    ]
    with ThreadPoolExecutor(4) as pool:
        contents = list(pool.map(lambda run: fetch(f"{server.url}/file", DIGEST, run).read_bytes(), runs))
    assert contents == [DATA] * 4
    assert len(server.requests) == 1


@pytest.mark.parametrize("is_link", [False, True])
def test_the_cache_removes_old_temporary_files_but_none_behind_a_link(tmp_path: Path, *, is_link: bool) -> None:
    cache = Cache(tmp_path / "cache")
    cache.root.mkdir()
    folder = tmp_path / "site" if is_link else cache.root / "temp"
    folder.mkdir()
    if is_link:
        (cache.root / "temp").symlink_to(folder)
    old_file = folder / "old"
    old_file.touch()
    os.utime(old_file, (0, 0))

    with cache.temporary():
        assert old_file.exists() == is_link


def test_the_cache_rejects_damaged_files(tmp_path: Path) -> None:
    cache = Cache(tmp_path / "cache")
    new = tmp_path / "new"
    new.write_bytes(DATA)
    new.chmod(0o600)
    path = cache.add(new, SHA256)
    assert cache.find(SHA256) == path
    assert not new.exists()
    assert stat.S_IMODE(path.stat().st_mode) == 0o644
    path.write_bytes(b"damaged")
    assert cache.find(SHA256) is None
    assert not path.exists()
    assert (tmp_path / f"cache/rejected/{SHA256}.damaged").read_bytes() == b"damaged"


def test_choices_are_private_and_survive_parallel_writers(tmp_path: Path) -> None:
    path = tmp_path / "secrets/choices.json"
    assert StateFile(path).get("components", "etcd") is None
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda i: StateFile(path).remember("components", str(i), {"source": "release"}), range(40)))
    assert len(json.loads(path.read_text())["components"]) == 40
    assert StateFile(path).get("components", "7") == {"source": "release"}
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    path.write_text("{")
    with pytest.raises(BakeError, match="damaged"):
        StateFile(path).get("components", "7")


# ---- registries -----------------------------------------------------------------------------------------------------


def blob_of(value: object) -> tuple[bytes, str]:
    data = json.dumps(value).encode()
    return data, f"sha256:{hashlib.sha256(data).hexdigest()}"


def publish(server: Server, registry: str, repository: str) -> str:
    """Serve an image for amd64 and arm64 that requires a token. Return the digest of its index."""
    prefix = f"{registry}/v2/{repository}"
    entries = []

    def protected(data: bytes) -> list[Answer]:
        def answer(request: Request) -> None:
            allowed = request.headers.get("Authorization") == "Bearer let-me-in"
            challenge = f'Bearer realm="{server.url}/token",service="reg",scope="repository:{repository}:pull"'
            (body(data) if allowed else status(401, WWW_Authenticate=challenge))(request)

        return [answer]

    for arch in ("amd64", "arm64"):
        layer = f"layer for {arch}".encode()
        config, config_digest = blob_of(config_of(arch))
        layer_digest = f"sha256:{hashlib.sha256(layer).hexdigest()}"
        manifest, manifest_digest = blob_of(
            {
                "schemaVersion": 2,
                "mediaType": "application/vnd.oci.image.manifest.v1+json",
                "config": {
                    "mediaType": "application/vnd.oci.image.config.v1+json",
                    "digest": config_digest,
                    "size": len(config),
                },
                "layers": [{"mediaType": LAYER, "digest": layer_digest, "size": len(layer)}],
            }
        )
        platform = {"os": "linux", "architecture": arch}
        entries.append({"mediaType": "m", "digest": manifest_digest, "size": len(manifest), "platform": platform})
        server.answers[f"{prefix}/manifests/{manifest_digest}"] = protected(manifest)
        for digest, data in ((config_digest, config), (layer_digest, layer)):
            server.answers[f"{prefix}/blobs/{digest}"] = protected(data)
    index, index_digest = blob_of({"schemaVersion": 2, "manifests": entries})
    server.answers[f"{prefix}/manifests/{index_digest}"] = protected(index)
    return index_digest


def test_an_image_is_pulled_with_a_token(build_host: BuildHost, server: Server) -> None:
    build_host.mirror = f"{server.url}/m"
    digest = publish(server, "/m/registry.invalid", "a/pause")
    token = f"/m/{server.url.removeprefix('http://')}/token?service=reg&scope=repository%3Aa%2Fpause%3Apull"
    server.answers[token] = [status(503), body(json.dumps({"token": "let-me-in"}).encode())]
    image = pull_image("registry.invalid/a/pause:3", digest, "arm64", build_host)
    assert [layer.path.read_bytes() for layer in image.layers] == [b"layer for arm64"]
    assert json.loads(image.config.path.read_bytes())["architecture"] == "arm64"
    assert image.manifest.size == image.manifest.path.stat().st_size
    assert server.paths().count(token) == 2  # again after the temporary error, but not for each part of the image
    server.requests.clear()
    pull_image("registry.invalid/a/pause:3", digest, "arm64", build_host)
    assert server.requests == []  # all parts are in the cache


def test_an_image_without_the_architecture_is_refused(build_host: BuildHost, tmp_path: Path) -> None:
    index, digest = blob_of({"manifests": [{"digest": "x", "platform": {"os": "linux", "architecture": "s390x"}}]})
    folder = tmp_path / "mirror/registry.invalid/v2/a/manifests"
    folder.mkdir(parents=True)
    (folder / digest).write_bytes(index)
    build_host.mirror = str(tmp_path / "mirror")
    with pytest.raises(BakeError, match="for linux/s390x, not for linux/amd64"):
        pull_image("registry.invalid/a", digest, "amd64", build_host)
