"""Download versions that Nodebake does not pin from a local server: upstream's checksum first, then the lock file."""

import shutil
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from nodebake.builder.sources import binaries, checksums
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.components import components_of, load_components
from nodebake.builder.sources.http.download import WrongBytes
from nodebake.builder.util.errors import BakeError
from tests.support import samples
from tests.support.dependencies.sources import messages, new_run, sha256, tar_gz
from tests.support.security.certificates import private_ca
from tests.support.servers import Server, body, serving

COMPONENTS = components_of(replace(samples.single(), kubernetes_version="v1.36.8"))
KUBERNETES = COMPONENTS["kubernetes"]
FOLDER = "/dl.k8s.io/release/v1.36.8/bin/linux/amd64"


def publish(server: Server, name: str, content: bytes) -> None:
    server.answers[f"{FOLDER}/{name}"] = [body(content)]
    server.answers[f"{FOLDER}/{name}.sha256"] = [body(sha256(content).encode())]


@pytest.fixture
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    certificate, key = private_ca(tmp_path, "127.0.0.1")
    monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
    with serving((certificate, key)) as server:
        for name in KUBERNETES.files:
            publish(server, name, name.encode())
        yield server


@pytest.fixture
def build_host(tmp_path: Path, server: Server) -> BuildHost:
    return new_run(tmp_path, mirror=server.url)


def test_the_pinned_version_keeps_its_digests() -> None:
    pinned = load_components()
    assert components_of(samples.single()) == pinned
    assert components_of(replace(samples.single(), kubernetes_version=pinned["kubernetes"].version)) == pinned


@pytest.mark.slow
def test_upstreams_checksums_are_locked(build_host: BuildHost) -> None:
    assert binaries.cached_programs([KUBERNETES], ["kubelet"], "amd64", build_host) == {}
    files = binaries.obtain(KUBERNETES, "amd64", build_host)
    assert {(file.origin.version, file.origin.source) for file in files} == {("v1.36.8", "release")}
    locked = {f"https:/{FOLDER}/{name}": sha256(name.encode()) for name in KUBERNETES.files}
    assert build_host.choices.section(checksums.SECTION) == locked
    assert "kubelet v1.36.8 amd64: verified with the mirror's checksum" in messages(build_host)
    assert binaries.cached_programs([KUBERNETES], ["kubelet"], "amd64", build_host)["kubelet"].read_text() == "kubelet"


@pytest.mark.slow
def test_a_file_that_differs_from_upstreams_checksum_is_refused(server: Server, build_host: BuildHost) -> None:
    server.answers[f"{FOLDER}/kubelet"] = [body(b"forged")]
    with pytest.raises(WrongBytes, match=r"kubelet v1\.36\.8 amd64: wrong digest"):
        binaries.obtain(KUBERNETES, "amd64", build_host)
    assert f"https:/{FOLDER}/kubelet" not in build_host.choices.section(checksums.SECTION)
    assert not build_host.choices.section("components")


@pytest.mark.slow
def test_a_page_without_a_checksum_is_refused(server: Server, build_host: BuildHost) -> None:
    server.answers[f"{FOLDER}/kubelet.sha256"] = [body(b"<html>Please log in</html>")]
    with pytest.raises(BakeError, match=r"cannot find the SHA-256 of .*/kubelet"):
        binaries.obtain(KUBERNETES, "amd64", build_host)


@pytest.mark.slow
def test_the_lock_file_and_upstreams_checksum_must_agree(server: Server, build_host: BuildHost) -> None:
    binaries.obtain(KUBERNETES, "amd64", build_host)
    shutil.rmtree(build_host.cache.root)
    publish(server, "kubelet", b"forged, with its checksum")
    with pytest.raises(BakeError, match="contradicts upstream's checksum"):
        binaries.obtain(KUBERNETES, "amd64", build_host)


def test_an_archive_is_found_in_a_list_of_checksums(server: Server, build_host: BuildHost) -> None:
    etcd = COMPONENTS["etcd"]
    assert etcd.version.startswith("v3.6.")
    folder = f"/github.com/etcd-io/etcd/releases/download/{etcd.version}"
    stem = f"etcd-{etcd.version}-linux-amd64"
    archive = tar_gz({f"{stem}/{name}": name.encode() for name in etcd.files})
    server.answers[f"{folder}/{stem}.tar.gz"] = [body(archive)]
    server.answers[f"{folder}/SHA256SUMS"] = [body(f"{'0' * 64}  other\n{sha256(archive)}  {stem}.tar.gz\n".encode())]
    assert tuple(file.path.read_text() for file in binaries.obtain(etcd, "amd64", build_host)) == etcd.files
    assert build_host.choices.section(checksums.SECTION) == {f"https:/{folder}/{stem}.tar.gz": sha256(archive)}
