"""Give Nodebake untrusted input: archives, images, mirrors, indices, packages, disks and manifests.

A build either accepts the input or ends with a BakeError. It never ends with a traceback, writes nothing outside of the
cache, and reads no input forever. Most examples are generated.
"""

import functools
import gzip
import hashlib
import io
import json
import os
import signal
import socket
import tarfile
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from nodebake.builder.credentials import pki
from nodebake.builder.formats.archive import Blob
from nodebake.builder.model.cluster import ManifestFile
from nodebake.builder.model.files import Fetched, Origin
from nodebake.builder.render import objects, operator_objects
from nodebake.builder.sources import images
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.cache import Cache
from nodebake.builder.sources.debian import packages
from nodebake.builder.sources.debian.apt import Deb
from nodebake.builder.sources.http.download import NETWORK_CHUNK, WrongBytes, fetch
from nodebake.builder.sources.http.http_client import NotServed, Unreachable
from nodebake.builder.sources.oci.pull import pull_artifact, pull_image
from nodebake.builder.sources.retries import RetryPolicy
from nodebake.builder.sources.unpack import unpack
from nodebake.builder.util.errors import BakeError, reported_for
from nodebake.builder.util.progress import Lines
from nodebake.builder.util.statefile import StateFile
from nodebake.protocol import untrusted
from nodebake.protocol.artifacts.manifest import Manifest, ManifestKind
from nodebake.protocol.artifacts.media import check_archive
from nodebake.protocol.images import image_files
from tests.support import samples
from tests.support.images.image_archives import docker, oci, tar_of
from tests.support.install import manifests
from tests.support.servers import Request, Server, serving, status

HANGS = 300.0  # seconds; an example that takes longer is in an endless loop, even on a busy machine
few = settings(max_examples=80)


@contextmanager
def fail_if_endless() -> Iterator[None]:
    def fail(*_: object) -> None:
        raise AssertionError(f"still running after {HANGS} s")

    before = signal.signal(signal.SIGALRM, fail)
    signal.setitimer(signal.ITIMER_REAL, HANGS)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)


def accepts(read: Callable[[], object]) -> bool:
    """Call read(). Return False if it raises BakeError, whose message must be short and safe to print."""
    with fail_if_endless():
        try:
            read()
        except BakeError as error:
            message = str(error)
            assert all(char.isprintable() or char == "\n" for char in message)
            assert len(message) < 4000
            return False
    return True


def new_build_host(folder: Path, **changes: Any) -> BuildHost:
    retries = RetryPolicy(attempts=3, pause=0.001)
    choices = StateFile(folder / "choices.json")
    return BuildHost(build=folder / "build", progress=Lines(), choices=choices, retries=retries, **changes)


def files_below(folder: Path) -> set[str]:
    return {path.relative_to(folder).as_posix() for path in folder.rglob("*")}


KEY = b"""\
MFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAEBrUFknKPnAlsnGcNrkZVKV1f81xV
TMt6cT/DfIArdViUhQLjM4xQeOnBQ4wR/CUk6cdprz1DhUGZB2EvIkeEQQ=="""


# ---- tarballs -------------------------------------------------------------------------------------------------------

NAMES = st.one_of(
    st.sampled_from(
        [
            "tool",
            "./tool",
            "../tool",
            "/etc/cron.d/x",
            "a/../../tool",
            "..",
            ".",
            "",
            "tool/",
            "index.json",
            "oci-layout",
            "manifest.json",
            "blobs/sha256/00",
            "tool\n",
            "\x1b[2Jtool",
            "a" * 300,
            "é",
            "\udcff",
        ]
    ),
    st.text(max_size=12),
)
KINDS = st.sampled_from([b"\0", *(bytes([kind]) for kind in b"01234567LKSxgXDV")])
SIZES = st.one_of(
    st.none(),
    st.integers(-(1 << 62), 1 << 62),
    st.sampled_from([-512, -1, 1 << 33, 1 << 40, untrusted.LARGEST_HEADER + 1]),
)
DATA = st.one_of(
    st.binary(max_size=600),
    st.sampled_from(
        [
            b"{}",
            b"[" * 20_000,
            b"20 path=../../tool\n",
            b"19 size=-1000000000\n",
            b"22 GNU.sparse.major=1\n22 GNU.sparse.minor=0\n",
            b"99999999999\n" * 40,
            b'[{"Config": "tool", "RepoTags": ["a:1"], "Layers": ["../x"]}]',
            b'{"manifests": [{"digest": "sha256:00", "annotations": {}}]}',
        ]
    ),
)


def header(name: str, kind: bytes, size: int, link: str) -> bytes:
    """Return a tar header with a valid checksum. The size may be wrong."""
    block = bytearray(512)
    block[0:100] = name.encode("utf-8", "surrogateescape")[:100].ljust(100, b"\0")
    block[100:124] = b"0000644\x000000000\x000000000\0"
    block[124:136] = b"%011o\0" % size if 0 <= size < 1 << 33 else size.to_bytes(12, "big", signed=True)
    if size >= 1 << 33:
        block[124] |= 0x80
    block[136:148] = b"00000000000\0"
    block[156:157] = kind
    block[157:257] = link.encode("utf-8", "surrogateescape")[:100].ljust(100, b"\0")
    block[257:265] = b"ustar  \0"
    block[148:156] = b"        "
    block[148:156] = b"%06o\0 " % sum(block)
    return bytes(block)


@st.composite
def tarballs(draw: st.DrawFn) -> bytes:
    plain = b""
    for _ in range(draw(st.integers(0, 5))):
        data = draw(DATA)
        size = draw(SIZES)
        plain += header(draw(NAMES), draw(KINDS), len(data) if size is None else size, draw(NAMES))
        plain += data + bytes(-len(data) % 512)
    plain += draw(st.sampled_from([bytes(1024), b"", bytes(512), b"\xff" * 700]))
    return gzip.compress(plain, 1) if draw(st.booleans()) else plain


@pytest.fixture
def work_dir(tmp_path: Path) -> Path:
    """Return an empty directory that is alone in its parent, so that a test can see files written outside."""
    (tmp_path / "work").mkdir()
    return tmp_path / "work"


@pytest.mark.slow
@few
@given(data=tarballs())
def test_any_release_archive_is_unpacked_safely(data: bytes, work_dir: Path) -> None:
    (work_dir / "a").write_bytes(data)
    cache = Cache(work_dir / "cache")
    accepts(lambda: unpack(work_dir / "a", {"tool": "tool", "tool\n": "odd"}, cache))
    assert all(name.startswith(("a", "cache")) for name in files_below(work_dir))
    assert files_below(work_dir.parent) == {"work", *(f"work/{name}" for name in files_below(work_dir))}
    kept = {name.partition("/")[2].partition("/")[0] for name in files_below(work_dir) if name.startswith("cache/")}
    assert kept <= {"sha256", "temp"}


@pytest.mark.slow
@few
@given(data=tarballs())
def test_any_image_archive_is_accepted_or_rejected(data: bytes, work_dir: Path) -> None:
    path = work_dir / "image.tar"
    path.write_bytes(data)
    accepts(lambda: images._operators_archive(path, "amd64", samples.ha(), new_build_host(work_dir)))


@pytest.mark.slow
@few
@given(data=tarballs(), key=st.sampled_from([KEY, b"AAAA", b"A", b"=", b"\n"]), signature=st.binary(max_size=80))
def test_a_foreign_tarball_is_rejected(data: bytes, key: bytes, signature: bytes, work_dir: Path) -> None:
    """The same data is checked without a manifest, and with a well-formed manifest whose signature is invalid."""
    key_here, other = (b"-----BEGIN PUBLIC KEY-----\n" + text + b"\n-----END PUBLIC KEY-----\n" for text in (KEY, key))
    blob = Blob.of("node-files.tar.gz", data)
    forged = Manifest(ManifestKind.MACHINE, "id", {}, [blob.part]).signed(other, lambda _: signature)
    path = work_dir / "node.tar"

    def check() -> None:
        with reported_for(path, "copy it again"):
            check_archive(path, ManifestKind.MACHINE, key_here, pki.is_valid_signature)

    for content in (data, manifests.archive_of(forged, [blob])):
        path.write_bytes(content)
        assert not accepts(check)


DOCUMENTS = st.recursive(
    st.one_of(
        st.none(),
        st.booleans(),
        st.integers(),
        st.text(max_size=20),
        st.sampled_from(
            ["sha256:" + "0" * 64, "sha256:../../../x", "sha512:", "../x", "amd64", "linux", "q.invalid/a:1"]
        ),
    ),
    lambda inner: st.one_of(
        st.lists(inner, max_size=3),
        st.dictionaries(
            st.sampled_from(
                [
                    "digest",
                    "manifests",
                    "config",
                    "layers",
                    "mediaType",
                    "size",
                    "platform",
                    "os",
                    "architecture",
                    "annotations",
                    "Config",
                    "RepoTags",
                    "Layers",
                    "io.containerd.image.name",
                ]
            ),
            inner,
            max_size=6,
        ),
    ),
    max_leaves=12,
)


@few
@given(document=DOCUMENTS, other=DOCUMENTS)
@pytest.mark.slow
def test_any_documents_in_an_image_archive(document: Any, other: Any, work_dir: Path) -> None:
    inner = json.dumps(other).encode()
    name = f"blobs/sha256/{hashlib.sha256(inner).hexdigest()}"
    digest = f"sha256:{hashlib.sha256(inner).hexdigest()}"
    index = {"manifests": [{"digest": digest, "annotations": {"io.containerd.image.name": "q.invalid/a:1"}}, document]}
    for top in (document, index):
        members = {name: inner, "index.json": json.dumps(top).encode(), "oci-layout": b"{}"}
        path = tar_of(work_dir / "image.tar", members)
        accepts(functools.partial(images._operators_archive, path, "amd64", samples.ha(), new_build_host(work_dir)))
    path = tar_of(work_dir / "image.tar", {"manifest.json": json.dumps([document]).encode(), "Config": inner})
    accepts(lambda: images._operators_archive(path, "amd64", samples.ha(), new_build_host(work_dir)))


@pytest.mark.slow
@few
@given(document=DOCUMENTS, config=DOCUMENTS)
def test_any_documents_from_a_registry(document: Any, config: Any, work_dir: Path) -> None:
    repository = work_dir / "mirror/registry.invalid/v2/a"

    def put(kind: str, value: Any) -> str:
        data = json.dumps(value).encode()
        digest = f"sha256:{hashlib.sha256(data).hexdigest()}"
        (repository / kind).mkdir(parents=True, exist_ok=True)
        (repository / kind / digest).write_bytes(data)
        return digest

    described = {"digest": put("blobs", config), "size": 1000, "mediaType": "application/vnd.oci.image.config.v1+json"}
    manifest = put("manifests", {"config": described, "layers": document})
    platform = {"os": "linux", "architecture": "amd64"}
    for top in (document, {"manifests": document}, {"manifests": [{"digest": manifest, "platform": platform}]}):
        digest = put("manifests", top)
        host = new_build_host(work_dir, mirror=str(work_dir / "mirror"))
        accepts(functools.partial(pull_image, "registry.invalid/a", digest, "amd64", host))
        accepts(functools.partial(pull_artifact, "registry.invalid/a", digest, host))
    assert {path.name for path in work_dir.parent.iterdir()} == {"work"}


def test_image_archives_beyond_the_limits_are_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(untrusted, "LEAST", 1 << 20)
    monkeypatch.setattr(untrusted, "MOST", 1000)
    monkeypatch.setattr(image_files, "_MAX_PARSED_BYTES", 16 << 20)
    valid = oci("q.invalid/a:1")

    def rejection(members: dict[str, bytes], *, compressed: bool = False) -> str:
        path = tar_of(tmp_path / "image.tar", members)
        if compressed:
            path.write_bytes(gzip.compress(path.read_bytes()))
        with fail_if_endless(), pytest.raises(BakeError) as caught:
            images._operators_archive(path, "amd64", samples.ha(), new_build_host(tmp_path))
        return caught.value.problem

    assert "nested" in rejection({**valid, "index.json": b"[" * 100_000})
    assert "archive bomb" in rejection({**valid, "zeros": bytes(20 << 20)}, compressed=True)
    assert "more than 1000 members" in rejection({**valid, **{f"f{number}": b"" for number in range(1000)}})
    index = json.loads(valid["index.json"])
    assert "too many JSON documents" in rejection(
        {**valid, "index.json": json.dumps({"manifests": index["manifests"] * 3000}).encode()}
    )
    assert "index.json is not JSON, or too large" in rejection(
        {**valid, "index.json": b" " * (untrusted.LARGEST_DOCUMENT + 1)}
    )


def test_unsafe_image_names_are_rejected(tmp_path: Path) -> None:
    """A shell program reads the names from a list, one per line, and uses them in command lines."""
    for name in ("q.invalid/a:1\nq.invalid/b:1", "q.invalid/a b:1", "q.invalid/$(id):1", "q.invalid/a:1;id", "-q/a:1"):
        for members in (oci(name), docker([name])):
            path = tar_of(tmp_path / "image.tar", members)
            read = functools.partial(images._operators_archive, path, "amd64", samples.ha(), new_build_host(tmp_path))
            assert not accepts(read)


# ---- mirrors --------------------------------------------------------------------------------------------------------


@pytest.fixture
def server() -> Iterator[Server]:
    with serving() as server:
        yield server


def endless(request: Request, *, length: str) -> None:
    """Send data until the client closes the connection."""
    request.send_response(200)
    if length:
        request.send_header("Content-Length", length)
    request.end_headers()
    try:
        while True:
            request.wfile.write(bytes(1 << 20))
    except OSError:
        pass


ZEROS = f"sha256:{'0' * 64}"


@pytest.mark.parametrize("length", ["", str(1 << 50), "²"])
def test_an_endless_download_is_stopped(server: Server, tmp_path: Path, length: str) -> None:
    server.answers["/x"] = [functools.partial(endless, length=length)]
    with fail_if_endless(), pytest.raises(WrongBytes, match="larger than"):
        fetch(f"{server.url}/x", ZEROS, new_build_host(tmp_path), limit=3 << 20)
    assert [path for path in (tmp_path / "build").rglob("*") if path.is_file() and path.stat().st_size] == []


def test_a_server_that_sends_one_byte_per_attempt_is_abandoned(server: Server, tmp_path: Path) -> None:
    data = bytes(NETWORK_CHUNK * 4)

    def drip(request: Request) -> None:
        start = int(request.headers.get("Range", "bytes=0-").removeprefix("bytes=").rstrip("-"))
        request.send_response(206 if start else 200)
        request.send_header("Content-Length", str(len(data) - start))
        request.send_header("Content-Range", f"bytes {start}-{len(data) - 1}/{len(data)}")
        request.send_header("ETag", '"same"')
        request.end_headers()
        request.wfile.write(data[start : start + 1])

    server.answers["/x"] = [drip]
    with fail_if_endless(), pytest.raises(Unreachable, match="gave up after 3 attempts"):
        fetch(f"{server.url}/x", ZEROS, new_build_host(tmp_path))
    assert len(server.requests) < 10


@pytest.mark.parametrize(
    "headers",
    [
        {"Location": "/x"},
        {"Location": "file:///etc/passwd"},
        {"Location": "http://[::1"},
        {"Location": "//"},
        {"Location": "\x1b[2J"},
    ],
    ids=str,
)
def test_invalid_redirects_are_errors(server: Server, tmp_path: Path, headers: dict[str, str]) -> None:
    server.answers["/x"] = [status(302, **headers)]
    assert not accepts(lambda: fetch(f"{server.url}/x", ZEROS, new_build_host(tmp_path)))


@pytest.mark.slow
@few
@given(head=st.binary(max_size=200), code=st.sampled_from(["200", "206", "302", "401", "416", "503", "x"]))
def test_any_http_response(head: bytes, code: str, work_dir: Path) -> None:
    """Send status lines and headers that no real server would send."""
    with socket.create_server(("127.0.0.1", 0)) as listening:

        def answer() -> None:
            while True:
                try:
                    connection, _ = listening.accept()
                except OSError:
                    return
                with connection:
                    connection.settimeout(5)
                    try:
                        connection.recv(65536)
                        connection.sendall(
                            b"HTTP/1.1 " + code.encode() + b" " + head + b"\r\n" + head + b"\r\n\r\n" + head
                        )
                    except OSError:
                        pass

        thread = threading.Thread(target=answer, daemon=True)
        thread.start()
        url = f"http://127.0.0.1:{listening.getsockname()[1]}/x"
        assert not accepts(lambda: fetch(url, ZEROS, new_build_host(work_dir)))
        listening.shutdown(socket.SHUT_RDWR)


def test_a_mirror_directory_may_contain_pipes_and_devices(tmp_path: Path) -> None:
    mirror = tmp_path / "mirror"
    (mirror / "h.invalid").mkdir(parents=True)
    os.mkfifo(mirror / "h.invalid/pipe")
    (mirror / "h.invalid/zero").symlink_to("/dev/zero")
    (mirror / "h.invalid/circle").symlink_to("circle")
    (mirror / "h.invalid/folder").mkdir()
    for name in ("pipe", "zero", "circle", "folder", "gone"):
        with fail_if_endless(), pytest.raises(NotServed):
            fetch(f"https://h.invalid/{name}", ZEROS, new_build_host(tmp_path, mirror=str(mirror)))
    build_host = new_build_host(tmp_path, mirror=str(mirror))
    with pytest.raises(BakeError, match="the URL contains"):
        fetch("https://h.invalid/a/%2e%2e/%2e%2e/%2e%2e/etc/passwd", ZEROS, build_host)


def test_a_password_is_never_sent_in_the_clear(server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The registry names its token service. A service without TLS must not get the password."""
    server.answers["/token"] = [status(200)]
    refusal = NotServed("no", status=401, challenge=f'Bearer realm="{server.url}/token"', where="https://q.invalid/v2/")

    def refuse(*_: object, **__: object) -> None:
        raise refusal

    monkeypatch.setattr("nodebake.builder.sources.oci.registry.fetch", refuse)
    (tmp_path / "netrc").write_text("machine q.invalid login robot password hunter2\n")
    monkeypatch.setenv("NETRC", str(tmp_path / "netrc"))
    with pytest.raises(NotServed, match="without encryption"):
        pull_image("q.invalid/a", ZEROS, "amd64", new_build_host(tmp_path))
    assert server.requests == []


@pytest.mark.parametrize(
    "answer", [b"", b"[]", b'{"token": 3}', b'{"token": "a\\r\\nX-Evil: 1"}', b"[" * 9999, b'{"token": null}']
)
def test_an_invalid_token_response_is_an_error(
    server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, answer: bytes
) -> None:
    def respond(request: Request) -> None:
        request.send_response(200)
        request.send_header("Content-Length", str(len(answer)))
        request.end_headers()
        request.wfile.write(answer)

    server.answers["/token?service=&scope=repository%3Aa%3Apull"] = [respond]

    def refuse(*_: object, **__: object) -> None:
        raise NotServed("no", status=401, challenge=f'Bearer realm="{server.url}/token"', where="https://q.invalid/v2/")

    monkeypatch.setattr("nodebake.builder.sources.oci.registry.fetch", refuse)
    with fail_if_endless(), pytest.raises(NotServed, match="cannot get a token"):
        pull_image("q.invalid/a", ZEROS, "amd64", new_build_host(tmp_path))


# ---- Debian packages ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "changes",
    [
        {"name": "../../x"},
        {"name": "a;id"},
        {"version": "1 $(id)"},
        {"version": "1\n2"},
        {"path": "pool/x%2f..%2f..%2fy.deb"},
        {"path": "pool/%0a.deb"},
        {"path": "pool/x"},
        {"sha256": "../../../etc/x"},
        {"arch": "amd64/.."},
    ],
    ids=str,
)
def test_unsafe_package_fields_are_rejected(changes: dict[str, str]) -> None:
    """Package fields become paths, and lines of files on machines."""
    good = {"name": "a", "version": "1:2.0+deb13u1~x", "arch": "amd64", "path": "pool/a_1%3a2_amd64.deb"}
    line: dict[str, Any] = {**good, "security": False, "size": 1, "sha256": "0" * 64}
    assert Deb(**line).file == "a_1:2_amd64.deb"
    with pytest.raises(BakeError, match="package"):
        Deb(**{**line, **changes})


def ar(members: dict[str, bytes]) -> bytes:
    archive = b"!<arch>\n"
    for name, data in members.items():
        archive += (
            f"{name:<16}{'0':<12}{'0':<6}{'0':<6}{'644':<8}{len(data):<10}`\n".encode() + data + b"\n" * (len(data) % 2)
        )
    return archive


def deb(data: bytes) -> bytes:
    control = io.BytesIO()
    with tarfile.open(fileobj=control, mode="w:gz") as tar:
        text = b"Package: a\nVersion: 1\nArchitecture: all\nMaintainer: x\nDescription: x\n"
        info = tarfile.TarInfo("./control")
        info.size = len(text)
        tar.addfile(info, io.BytesIO(text))
    return ar({"debian-binary": b"2.0\n", "control.tar.gz": control.getvalue(), "data.tar.gz": data})


def unpack_package(package: Fetched, work_dir: Path) -> None:
    with packages._unpacked([package], new_build_host(work_dir)):
        pass


def test_a_package_cannot_write_outside_its_directory(work_dir: Path) -> None:
    outside = work_dir / "outside"
    outside.mkdir()
    for name, (first, kind, link) in {
        "climbs": ("./../../../escaped", b"0", ""),
        "absolute": (f"{outside}/escaped", b"0", ""),
        "link": ("./way", b"2", str(outside)),
    }.items():
        plain = header(first, kind, 0, link) + header("./way/escaped", b"0", 0, "") + bytes(1024)
        path = work_dir / f"{name}.deb"
        path.write_bytes(deb(gzip.compress(plain)))
        fetched = Fetched(path.name, path, hashlib.sha256(path.read_bytes()).hexdigest(), 1, Origin("a", "1", "debian"))
        accepts(functools.partial(unpack_package, fetched, work_dir))
        assert files_below(outside) == set()
        assert not list(work_dir.parent.glob("escaped")) and not list(work_dir.glob("**/../escaped"))


@pytest.mark.slow
@few
@given(data=st.one_of(st.binary(max_size=300), st.binary(max_size=200).map(lambda data: deb(gzip.compress(data)))))
def test_any_bytes_as_a_package(data: bytes, work_dir: Path) -> None:
    path = work_dir / "a.deb"
    path.write_bytes(data)
    fetched = Fetched("a.deb", path, hashlib.sha256(data).hexdigest(), len(data), Origin("a", "1", "debian"))
    accepts(lambda: unpack_package(fetched, work_dir))


# ---- the operator's manifests ---------------------------------------------------------------------------------------

MANIFEST = """\
apiVersion: v1
kind: ConfigMap
metadata: {name: one, namespace: default, labels: {a: "1"}}
data: {key: value, more: "x"}
---
apiVersion: example.invalid/v1
kind: Thing
metadata: {name: two}
spec: [1, 2.5, null, true, 2026-01-01, {a: b}]
"""
PIECES = st.one_of(
    st.text(max_size=12),
    st.sampled_from(
        [
            "2001-13-45",
            "!!int ''",
            "!!binary x",
            "!!python/object:os.system",
            "&a [*a]",
            "9" * 5000,
            "1e999999",
            "[" * 3000,
            "{" * 3000,
            "? [a]: b",
            "<<: *a",
            "!!timestamp x",
            "0x",
            ".inf",
            "\0",
            "- - - -",
            "!!set {a}",
        ]
    ),
)


@few
@given(at=st.integers(0, len(MANIFEST)), cut=st.integers(0, 20), piece=PIECES)
def test_any_manifest(at: int, cut: int, piece: str, work_dir: Path) -> None:
    path = work_dir / "m.yaml"
    path.write_text(MANIFEST[:at] + piece + MANIFEST[at + cut :], encoding="utf-8", errors="replace")

    def read() -> None:
        objects.document(operator_objects.load([ManifestFile(path)]))

    accepts(read)


def test_a_malformed_kind_is_rejected(tmp_path: Path) -> None:
    for kind in ("../../../../etc/x", "/etc/x", "C" * 5000, "a.b"):
        (tmp_path / "m.yaml").write_text(f"apiVersion: v1\nkind: {kind}\nmetadata: {{name: x}}\n")
        assert not accepts(lambda: operator_objects.load([ManifestFile(tmp_path / "m.yaml")]))


def test_a_manifest_with_exponential_aliases_is_rejected(tmp_path: Path) -> None:
    lines = ["apiVersion: v1", "kind: ConfigMap", "metadata: {name: x}", "data:", "  a0: &a0 [x,x,x,x,x,x,x,x,x,x]"]
    lines += [f"  a{n}: &a{n} [{','.join([f'*a{n - 1}'] * 10)}]" for n in range(1, 10)]
    (tmp_path / "m.yaml").write_text("\n".join(lines))
    with fail_if_endless(), pytest.raises(BakeError, match="aliases"):
        operator_objects.load([ManifestFile(tmp_path / "m.yaml")])


# ---- error messages -------------------------------------------------------------------------------------------------


@given(st.text())
def test_errors_contain_no_control_characters(text: str) -> None:
    message = str(BakeError(text, where=text, remedy=text))
    assert all(char.isprintable() or char == "\n" for char in message)
