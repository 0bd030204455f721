"""The cache of the parsed cluster file: it is used if nothing has changed, and ignored after any change."""

from __future__ import annotations

import io
import os
import pickle
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from recipes.clusterfile import cached, schema, validation
from recipes.clusterfile.locations import Document
from recipes.clusterfile.schema import ClusterFile
from recipes.model.cluster import Cluster
from recipes.util.errors import BakeErrors

NOW = datetime(2026, 11, 28, 12, tzinfo=UTC)
CLUSTERS = Path(validation.__file__).parent.parent / "clusters"
CLUSTER_FILE = """\
name: c
machineNetwork: {subnet: 192.168.10.0/24, interface: eno1}
nodes:
- {name: p1, role: control-plane, address: 192.168.10.11}
- {name: w1, role: worker, address: 192.168.10.21, extraAddresses: [10.0.0.5/24]}
installBy: 2026-12-24
controlPlaneEndpoint: api.example.com
images: [app.tar]
baseImages: [{image: disk.raw}]
extraObjects: [pods.yaml]
registries:
- {host: registry.example.com, ca: ca.crt, username: u, passwordFile: password}
- {host: docker.io, mirrors: ["https://mirror.example.com"]}
"""
NAMED_FILES = {
    "app.tar": "x",
    "disk.raw": "x",
    "pods.yaml": "x",
    "ca.crt": "-----BEGIN CERTIFICATE-----",
    "password": "secret",
}


class BuildHost:
    """A folder with a cluster file and the files that it names. parsed: how often the cluster file was parsed."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.file = folder / "c.yaml"
        self.store = folder / "c.yaml.secrets"
        self.store.mkdir()
        self.cache = self.store / cached.NAME
        self.file.write_text(CLUSTER_FILE)
        for name, text in NAMED_FILES.items():
            (folder / name).write_text(text)
        self.parsed = 0
        read = schema.read

        def counted(file: Path) -> tuple[ClusterFile, Document]:
            self.parsed += 1
            return read(file)

        monkeypatch.setattr(schema, "read", counted)

    def load(self, code: str = "1", now: datetime = NOW) -> Cluster:
        return cached.load(self.file, now=now, code=code, store=self.store)


@pytest.fixture
def build_host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> BuildHost:
    return BuildHost(tmp_path, monkeypatch)


def test_an_unchanged_file_is_parsed_once(build_host: BuildHost) -> None:
    first = build_host.load()
    second = build_host.load()
    assert build_host.parsed == 1
    assert (second, repr(second)) == (first, repr(first)), "the digests of inputs use repr()"
    assert second.payload_view == first.payload_view
    assert build_host.cache.stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("name", sorted(path.stem for path in CLUSTERS.glob("*.yaml")))
def test_the_sample_files_are_cached(name: str, build_host: BuildHost) -> None:
    build_host.file = CLUSTERS / f"{name}.yaml"
    first = build_host.load()
    second = build_host.load()
    assert build_host.parsed == 1
    assert (second, repr(second)) == (first, repr(first))


def test_a_cluster_lists_every_file_that_validation_reads(
    build_host: BuildHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen = set()
    check_file = validation._Rules._file

    def recorded(rules: validation._Rules, text: str, *loc: str | int) -> Path | None:
        seen.add(text)
        return check_file(rules, text, *loc)

    monkeypatch.setattr(validation._Rules, "_file", recorded)
    assert sorted(path.name for path in build_host.load().files) == sorted(seen) == sorted(NAMED_FILES)


@pytest.mark.parametrize("name", ["c.yaml", *NAMED_FILES])
def test_a_changed_file_invalidates_the_cache(build_host: BuildHost, name: str) -> None:
    build_host.load()
    file = build_host.file.with_name(name)
    file.write_text(f"{file.read_text()}\n")
    build_host.load()
    build_host.load()
    assert build_host.parsed == 2


def test_an_edit_that_keeps_size_and_time_invalidates_the_cache(build_host: BuildHost) -> None:
    before = build_host.load()
    status = build_host.file.stat()
    build_host.file.write_text(CLUSTER_FILE.replace("w1", "w2"))
    os.utime(build_host.file, ns=(status.st_atime_ns, status.st_mtime_ns))
    assert {node.name for node in build_host.load().nodes} ^ {node.name for node in before.nodes} == {"w1", "w2"}


def test_the_cache_is_invalid_if_the_clock_was_set_back(build_host: BuildHost) -> None:
    build_host.load(now=NOW)
    build_host.load(now=NOW + timedelta(days=1))
    assert build_host.parsed == 1
    build_host.load(now=NOW - timedelta(days=1))
    assert build_host.parsed == 2


@pytest.mark.parametrize("name", NAMED_FILES)
def test_a_missing_file_is_an_error_despite_the_cache(build_host: BuildHost, name: str) -> None:
    build_host.load()
    build_host.file.with_name(name).unlink()
    with pytest.raises(BakeErrors, match=f"cannot read {name}: there is no such file"):
        build_host.load()


def test_other_code_invalidates_the_cache(build_host: BuildHost, monkeypatch: pytest.MonkeyPatch) -> None:
    build_host.load()
    build_host.load("2")
    assert build_host.parsed == 2
    monkeypatch.setattr(cached, "version", lambda name: f"{name} of another version")
    build_host.load("2")
    assert build_host.parsed == 3


def test_an_error_is_reported_each_time(build_host: BuildHost) -> None:
    build_host.file.write_text(CLUSTER_FILE.replace("app.tar", "none.tar"))
    for _ in range(2):
        with pytest.raises(BakeErrors, match=r"cannot read none\.tar"):
            build_host.load()
    assert not build_host.cache.exists()


@pytest.mark.parametrize("final_name", ["w1", "w2"])
def test_a_file_edited_while_it_is_parsed_is_not_cached(
    build_host: BuildHost, monkeypatch: pytest.MonkeyPatch, final_name: str
) -> None:
    """This holds even if the file has its old content again afterwards."""
    counted = schema.read

    def edited(file: Path) -> tuple[ClusterFile, Document]:
        file.write_text(CLUSTER_FILE.replace("w1", "w2"))
        result = counted(file)
        file.write_text(CLUSTER_FILE.replace("w1", final_name))
        return result

    monkeypatch.setattr(schema, "read", edited)
    assert {node.name for node in build_host.load().nodes} == {"p1", "w2"}
    assert not build_host.cache.exists()


def test_a_pipe_is_read_once(build_host: BuildHost) -> None:
    reading, writing = os.pipe()
    os.write(writing, (CLUSTERS / "single.yaml").read_bytes())
    os.close(writing)
    build_host.file = Path(f"/dev/fd/{reading}")
    assert build_host.load().name == "single"
    os.close(reading)


def test_two_files_with_the_same_store_are_not_confused(build_host: BuildHost) -> None:
    first = build_host.file
    build_host.file = CLUSTERS / "single.yaml"
    assert build_host.load().name == "single"
    build_host.file = first
    assert build_host.load().name == "c"


def test_loading_does_not_create_a_store(build_host: BuildHost) -> None:
    build_host.store.rmdir()
    assert build_host.load() == build_host.load()
    assert build_host.parsed == 2 and not build_host.store.exists()


def test_without_a_writable_cache_the_file_is_parsed_each_time(build_host: BuildHost) -> None:
    build_host.cache.mkdir()
    assert build_host.load() == build_host.load()
    assert build_host.parsed == 2


@given(data=st.data())
@settings(max_examples=25)
def test_a_damaged_cache_is_ignored(build_host: BuildHost, data: st.DataObject) -> None:
    expected = build_host.load()
    content = bytearray(build_host.cache.read_bytes())
    at = data.draw(st.integers(0, len(content) - 1))
    damaged = (
        content[:at] if data.draw(st.booleans()) else content[:at] + bytes([content[at] ^ 0xFF]) + content[at + 1 :]
    )
    build_host.cache.write_bytes(damaged)
    before = build_host.parsed
    assert build_host.load() == expected
    assert build_host.parsed == before + 1


def _pickled_call(function: Callable[..., object], *arguments: object) -> bytes:
    """Return a pickle that calls the function when it is loaded."""

    class Trap:
        def __reduce__(self) -> tuple[Callable[..., object], tuple[object, ...]]:
            return function, arguments

    return pickle.dumps(Trap())


@pytest.mark.parametrize("body", [b"", pickle.dumps((1, 2)), pickle.dumps((1, 2, 3)), b"no pickle"])
def test_a_cache_with_other_content_is_ignored(build_host: BuildHost, body: bytes) -> None:
    build_host.cache.write_bytes(cached._digest(cached._key(build_host.file, "1"), body) + body)
    assert build_host.load().name == "c"
    assert build_host.parsed == 1


@pytest.mark.parametrize("module", ["posix", "pathlib", "recipes.model.cluster"])
def test_a_forged_cache_runs_no_code(build_host: BuildHost, tmp_path: Path, module: str) -> None:
    """The digest does not help: everybody who knows the code can calculate it."""
    trap = tmp_path / "trap"
    body = _pickled_call(os.mkdir, str(trap))
    if module != "posix":  # name the function through an allowed module
        body = body.replace(b"\x8c\x05posix", bytes((0x8C, len(module))) + module.encode())
        body = body.replace(b"\x8c\x05mkdir", b"\x8c\x08os.mkdir")
        body = body[:2] + body[11:]  # remove the frame, whose length has changed
    if module == "posix":
        pickle.loads(body)  # noqa: S301
        trap.rmdir()  # plain pickle does run the code
    build_host.load()
    key = cached._key(build_host.file, "1")
    build_host.cache.write_bytes(cached._digest(key, body) + body)
    build_host.load()
    assert not trap.exists()
    assert build_host.parsed == 2
    with pytest.raises(pickle.UnpicklingError, match="is not part of a cluster"):
        cached._Unpickler(io.BytesIO(body)).load()
