"""Download through a real proxy, from real registries, with a company's CA and logins."""

import json
import os
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from nodebake.builder.site.context import Build
from nodebake.builder.sources import charts, images
from nodebake.builder.sources.http.download import fetch
from nodebake.builder.sources.http.http_client import Unreachable
from nodebake.builder.sources.retries import RetryPolicy
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.hashing import hash_file
from tests.support import upstream
from tests.support.applications.charts import job, package
from tests.support.builder.build_host import FILE, Host
from tests.support.dependencies.company import PASSWORD, Company, with_login
from tests.support.dependencies.sources import sha256
from tests.support.images.image_archives import tar_of
from tests.support.servers import Request, body, serving, status

pytestmark = pytest.mark.built  # they need helm
IMAGE = "ghcr.io/team/app:1"
ZEROS = f"sha256:{'0' * 64}"


def run(*command: str | Path, stdin: str = "") -> None:
    result = subprocess.run(command, input=stdin, text=True, capture_output=True)
    assert result.returncode == 0, result.stderr


def publish(company: Company) -> None:
    """Push an image with skopeo, with and without a prefix. Push and index a chart with Helm."""
    folder = company.folder
    tar_of(folder / "layer.tar", {"app": b"app"})
    auth = folder / "auth.json"
    run("skopeo", "login", "--tls-verify=false", "--authfile", auth, "-u", "robot", "-p", PASSWORD, company.registry)
    os.utime(folder / "layer.tar", (0, 0))
    for name in ("team/app:1", "ghcr/team/app:1"):
        target = f"docker://{company.registry}/{name}"
        run("skopeo", "copy", "--dest-tls-verify=false", "--authfile", auth, f"tarball:{folder}/layer.tar", target)
    chart = package(folder / "app.tgz", job("app", IMAGE))
    target = f"oci://{company.registry}/ghcr/charts"
    run(upstream.helm(), "push", chart, target, "--ca-file", company.ca, "--registry-config", auth)
    run(upstream.helm(), "repo", "index", folder)
    for name in ("index.yaml", "app.tgz"):
        company.files.answers[f"/charts/{name}"] = [with_login(body((folder / name).read_bytes()))]
    index = (folder / "index.yaml").read_bytes().replace(b"app.tgz", b"oci://ghcr.io/charts/app:1.0.0")
    company.files.answers["/charts/oci/index.yaml"] = [body(index)]


@pytest.fixture(scope="module")
def company(module_path: Path) -> Iterator[Company]:
    with ExitStack() as stack:
        company = Company(module_path, stack)
        publish(company)
        yield company


@pytest.fixture(autouse=True)
def behind_the_proxy(company: Company, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in list(os.environ):
        if name.upper().endswith(("_PROXY", "_CA_BUNDLE")) or name in ("NETRC", "DOCKER_CONFIG"):
            monkeypatch.delenv(name)
    monkeypatch.setenv("SSL_CERT_FILE", os.devnull)  # loading the system's CAs for each connection takes time
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("https_proxy", company.proxy)


def site(folder: Path, *hosts: dict[str, str], more: str = "") -> Build:
    """Return a build with an empty cache, and these entries in downloads.hosts."""
    host = Host(Path(tempfile.mkdtemp(dir=folder)))
    host.file("password", f"{PASSWORD}\n")
    return host.create_build(host.file("ha.yaml", f"{FILE}downloads: {json.dumps({'hosts': hosts})}\n{more}\n"))


def access(company: Company, *, login: bool = True) -> list[dict[str, str]]:
    keys = {"username": "robot", "passwordFile": "password"} if login else {}
    hosts = (company.registry, company.cache, company.file_host)
    return [{"host": host, "ca": str(company.ca), **keys} for host in hosts]


def pull(build: Build) -> tuple[str, str]:
    """Return the SHA-256 of the image's archive, and the lock file."""
    image = images._operators_reference(IMAGE, "amd64", build.host)
    assert image and image.reference == IMAGE
    return image.manifest.sha256, build.host.choices.path.read_text()


def mirror(address: str) -> dict[str, str]:
    return {"host": "ghcr.io", "mirror": f"https://{address}"}


def test_a_pull_through_cache_and_a_prefix_give_the_same_image_and_lock(company: Company, tmp_path: Path) -> None:
    addresses = (company.cache, f"{company.registry}/ghcr")
    [(_, lock)] = {pull(site(tmp_path, mirror(address), *access(company))) for address in addresses}
    assert "localhost" not in lock
    assert f"CONNECT {company.cache}" in (company.folder / "proxy.log").read_text()
    files = {path.name for path in tmp_path.rglob("*") if path.is_file() and PASSWORD.encode() in path.read_bytes()}
    assert files == {"password"}


@pytest.mark.parametrize(
    "entry",
    [
        "chart: 'oci://ghcr.io/charts/app'",
        "chart: app, repo: 'https://charts.invalid'",
        "chart: app, repo: 'https://charts.invalid/oci'",
    ],
)
def test_charts_come_from_mirrors_with_a_login(company: Company, tmp_path: Path, entry: str) -> None:
    repository = {"host": "charts.invalid", "mirror": f"https://{company.file_host}/charts"}
    more = f"helmCharts: [{{name: app, version: 1.0.0, {entry}}}]"
    build = site(tmp_path, mirror(f"{company.registry}/ghcr"), repository, *access(company), more=more)
    assert hash_file(charts.obtain(build.cluster.helm_charts[0], build.host)) == hash_file(company.folder / "app.tgz")


@pytest.mark.needs("docker-credential-pass", "pass", "gpg")
def test_dockers_credential_helper_provides_the_login(
    company: Company, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / ".docker").mkdir()
    (tmp_path / ".docker/config.json").write_text('{"credsStore": "pass"}')
    build = site(tmp_path, mirror(company.cache), *access(company, login=False))
    monkeypatch.setenv("PASSWORD_STORE_DIR", str(tmp_path / "store"))
    with tempfile.TemporaryDirectory() as keys:  # the path of a socket must be short
        monkeypatch.setenv("GNUPGHOME", keys)
        try:
            run("gpg", "--batch", "--passphrase", "", "--quick-generate-key", "robot", "future-default")
            run("pass", "init", "robot")
            with pytest.raises(BakeError, match=f"if {company.cache} needs a login"):
                pull(build)
            login = {"ServerURL": company.cache, "Username": "robot", "Secret": PASSWORD}
            run("docker-credential-pass", "store", stdin=json.dumps(login))
            pull(build)
        finally:
            run("gpgconf", "--kill", "gpg-agent")


def test_each_missing_setting_is_named(company: Company, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def error(*hosts: dict[str, str]) -> str:
        with pytest.raises(BakeError) as caught:
            pull(site(tmp_path, *hosts))
        assert "hunter2" not in str(caught.value)
        assert not hosts or not isinstance(caught.value, Unreachable), "the build would ask for Go"
        return str(caught.value)

    harbor = mirror(f"{company.registry}/ghcr")
    assert "or set a mirror for ghcr.io" in error()
    assert f"set ca for {company.registry}" in error(harbor, {"host": company.cache, "ca": str(company.ca)})
    assert "ha.yaml:7:" in error(harbor, {"host": company.registry, "ca": "password"})
    assert f"if {company.registry} needs a login" in error(harbor, *access(company, login=False))
    (tmp_path / ".netrc").write_text("machine localhost login robot password hunter2\n")
    assert f"login for {company.registry} from {tmp_path}/.netrc" in error(harbor, *access(company, login=False))
    assert "check that the mirror has team/app" in error(mirror(f"{company.registry}/other"), *access(company))
    for proxy, remedy in {
        company.proxy.replace(PASSWORD, "hunter2"): "your login for the proxy",
        company.proxy.replace(f"robot:{PASSWORD}@", ""): "your login for the proxy",
        company.proxy.replace(PASSWORD, "hunter2/#"): "Percent-encode",
        "http://127.0.0.1:1": "the connection to the proxy failed",
    }.items():
        monkeypatch.setenv("https_proxy", proxy)
        assert remedy in error(harbor, *access(company))


def test_a_blocked_cdn_is_blamed_instead_of_the_host_that_redirects(company: Company, tmp_path: Path) -> None:
    host = site(tmp_path, *access(company)).host
    company.files.answers["/file"] = [status(302, Location="https://cdn.invalid/file?signature=secret")]
    for _ in range(2):
        with pytest.raises(Unreachable, match=r"(?s)connect to cdn.invalid \(redirected.*allow cdn.invalid") as caught:
            fetch(f"https://{company.file_host}/file", ZEROS, host)
        assert "secret" not in str(caught.value)
    assert list(host.silent_hosts) == ["cdn.invalid"]


def test_the_target_of_a_redirect_has_its_own_proxy_rule_and_no_login(
    company: Company, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("no_proxy", "127.0.0.1")  # the proxy refuses this address
    monkeypatch.setenv("SSL_CERT_FILE", str(company.ca))
    with serving(company.tls) as storage:
        storage.answers["/file"] = [body(company.ca.read_bytes())]
        company.files.answers["/file"] = [with_login(status(302, Location=f"{storage.url}/file"))]
        host = site(tmp_path, *access(company)).host
        fetch(f"https://{company.file_host}/file", f"sha256:{hash_file(company.ca)}", host)
    [(_, headers)] = storage.requests
    assert not {"Authorization", "Proxy-Authorization"} & set(headers)


def test_a_token_may_expire_twice(company: Company, tmp_path: Path) -> None:
    company.expired_tokens = 2
    pull(site(tmp_path, mirror(company.registry), *access(company)))
    assert company.expired_tokens == 0


def test_a_cache_may_be_silent_while_it_waits_for_upstream(company: Company, tmp_path: Path) -> None:
    def delay(request: Request) -> None:
        time.sleep(25 if request.command == "GET" else 0)
        body(b"layer")(request)

    digest = f"sha256:{sha256(b'layer')}"
    company.files.answers |= {"/v2/": [status(200)], f"/v2/app/blobs/{digest}": [delay]}
    cache = company.start_registry("slow", proxy={"remoteurl": f"https://{company.file_host}"})
    host = site(tmp_path, {"host": cache, "ca": str(company.ca)}).host
    host.retries = RetryPolicy(attempts=1)
    assert fetch(f"https://{cache}/v2/app/blobs/{digest}", digest, host).read_bytes() == b"layer"


@pytest.mark.parametrize("program", ["helm", "skopeo"])
def test_the_logins_of_helm_and_podman_are_used(
    company: Company, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, program: str
) -> None:
    """skopeo writes Podman's file, with the same library."""
    for name in ("REGISTRY_AUTH_FILE", "HELM_REGISTRY_CONFIG", "HELM_CONFIG_HOME", "XDG_CONFIG_HOME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    build = site(tmp_path, mirror(f"{company.registry}/ghcr"), *access(company, login=False))
    account = ("-u", "robot", "--password-stdin")
    run("skopeo", "login", "--tls-verify=false", *account, f"{company.registry}/ghcr/tea", stdin=PASSWORD)
    with pytest.raises(BakeError, match="needs a login"):
        pull(build)
    if program == "helm":  # without PATH, it finds no credential helper
        login = ("env", "PATH=", upstream.helm(), "registry", "login", "--ca-file", company.ca)
        run(*login, *account, company.registry, stdin=PASSWORD)
    else:
        run("skopeo", "login", "--tls-verify=false", *account, f"{company.registry}/ghcr/team", stdin=PASSWORD)
    pull(build)
