"""`doit verify` accepts artifacts as they were built, and refuses every change to them."""

from __future__ import annotations

import gzip
import json
import re
import subprocess
import tarfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

import pycdlib
import pytest

from nodebake.builder.artifacts import disk, seed, update
from nodebake.builder.artifacts import node as nodes
from nodebake.builder.artifacts.operating_system.image import OsImage
from nodebake.builder.artifacts.operating_system.media import BootFiles
from nodebake.builder.commands.verify import Verifier
from nodebake.builder.formats import targz
from nodebake.builder.formats.iso import EFI_IMAGE
from nodebake.builder.model.cluster import Cluster, Node
from nodebake.builder.model.files import Fetched, Origin
from nodebake.builder.site.context import Build
from nodebake.builder.sources import records
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.tasks.steps.operating_system import built_os
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.hashing import hash_file
from nodebake.builder.util.progress import Lines
from nodebake.builder.util.statefile import StateFile
from nodebake.protocol import media, os_image
from nodebake.protocol.generation import Generation, Lineage
from tests.conftest import Project
from tests.support import artifacts, manifests, samples

SECTOR = 2048
TRAILER = 2 * tarfile.BLOCKSIZE  # bytes that end an archive


@dataclass(frozen=True)
class BuiltCluster:
    """A cluster with one worker with full media and one with thin media, built from small test components."""

    build: Build
    full: Node
    thin: Node
    layer: Path

    def tarball(self, node: Node) -> Path:
        return self.build.paths.tarball(node)

    def verify(self, *paths: Path) -> list[str]:
        verifier = Verifier(self.build)
        return [verifier.verify(path) for path in paths]

    def error(self, path: Path) -> str:
        """Assert that an artifact is refused, and return the message without its remedy."""
        with pytest.raises(BakeError) as caught:
            self.verify(path)
        assert caught.value.remedy, "the error has no remedy"
        assert str(path) in str(caught.value)
        return caught.value.problem


def record_os(build: Build, version: str) -> BootFiles:
    """Put a tiny operating system into the cache and the build folder, and return its boot files."""
    files = []
    for name in (*os_image.SLOT_FILES, EFI_IMAGE):
        with build.host.cache.temporary() as file:
            size = file.write_bytes(f"hsqs {name} {version}".encode().ljust(SECTOR))
            path = build.host.cache.add(file, hash_file(file))
        files.append(Fetched(name, path, path.name, size, Origin("operating-system", version, "debian")))
    records.write(build.paths.record("os", "amd64"), files, build.record_digests)
    return BootFiles.from_image(OsImage.from_record(files))


def build_cluster(folder: Path, cluster: Cluster) -> BuiltCluster:
    full, other = cluster.workers[:2]
    thin = other._replace(media="thin")
    cluster = replace(cluster, nodes=tuple(thin if node is other else node for node in cluster.nodes))
    artifacts.secrets(folder, cluster)
    build_host = BuildHost(build=folder / "build", progress=Lines(), choices=StateFile(folder / "choices.json"))
    build = Build(
        replace(cluster, file=folder / "site.yaml"),
        build_host,
        folder / f"{cluster.name}.secrets",
        artifacts.NOW,
        generates=False,
    )
    parts = artifacts.Parts(folder / "parts")
    boot = record_os(build, "first")
    boot.write_iso(build.paths.boot_iso("amd64"))
    for node in (full, thin):
        payload, tarball = artifacts.bake(build.paths.folder, cluster, node, parts, build.secrets)
        sha256 = nodes.read(tarball, build.secrets).packed.sha256
        documents = seed.documents(cluster, node, build.secrets, sha256=sha256, boot=boot.parts)
        contents = {**documents, **boot.contents} if node is full else documents
        seed.write(contents, tarball, build.paths.seed(node), mtime=artifacts.MTIME)
    seed.write_payloads(payload.blobs, build.paths.volume, build.secrets, mtime=artifacts.MTIME)
    systems = {full.arch: built_os(build, full.arch)}
    first_round, last_round = (
        update.Update(cluster, build.secrets, Lineage(Generation(number)), systems) for number in (6, 7)
    )
    for bundle in (first_round, last_round):
        bundle.add(full, nodes.read(build.paths.tarball(full), build.secrets).packed, payload)
    iso, archive = build.paths.update(7, is_complete=False)
    last_round.write(archive, earlier=[first_round])
    update.write_iso(archive, iso, mtime=artifacts.MTIME)
    return BuiltCluster(build, full, thin, build.paths.served_blob(payload.blobs[0].part.digest))


@pytest.fixture(scope="module")
def built(tmp_path_factory: pytest.TempPathFactory) -> BuiltCluster:
    return build_cluster(tmp_path_factory.mktemp("verify"), samples.ha())


@pytest.fixture(scope="module")
def other_cluster(tmp_path_factory: pytest.TempPathFactory) -> BuiltCluster:
    """Another cluster with the same name but other keys."""
    return build_cluster(tmp_path_factory.mktemp("other_cluster"), samples.ha())


# ---- intact artifacts -----------------------------------------------------------------------------------------------


def test_intact_artifacts_are_described(built: BuiltCluster) -> None:
    full, thin, payload = built.verify(built.tarball(built.full), built.tarball(built.thin), built.layer)
    assert full.startswith(
        "worker-1 (worker, amd64) of the cluster ha, intact; keys created 2026-11-01, install by 2027-01-30"
    )
    assert thin.startswith("worker-2 ")
    assert payload.startswith("layers/debian-")
    seeds = built.verify(
        built.build.paths.seed(built.full), built.build.paths.seed(built.thin), built.build.paths.volume
    )
    assert seeds == [full, thin, "payloads of the cluster ha, intact"]
    assert not list(built.build.paths.folder.glob(".verify-*")), "temporary files contain secrets"


def test_a_blob_is_checked_with_a_file_that_lists_it(built: BuiltCluster, tmp_path: Path) -> None:
    assert "not from a build of this cluster" in built.error(built.layer)
    damaged = tmp_path / built.layer.name
    damaged.write_bytes(built.layer.read_bytes()[:-1])
    for listing in (built.tarball(built.thin), built.build.paths.seed(built.thin), built.build.paths.volume):
        assert built.verify(listing, built.layer)
        with pytest.raises(BakeError, match="damaged"):
            built.verify(listing, damaged)


def test_a_newer_format_names_the_version(built: BuiltCluster, tmp_path: Path) -> None:
    newer = manifests.newer_format(built.build.secrets)
    (tmp_path / "SHA256SUMS").write_bytes(newer)
    (tmp_path / "node.tar").write_bytes(manifests.archive_of(newer))
    (tmp_path / "disk.gz").write_bytes(disk._MEMBER_START + newer + disk._MEMBER_END)
    seed.write_iso({"manifest": newer}, tmp_path / "seed.iso", label=seed.LABEL, mtime=1)
    update.write_iso(tmp_path / "node.tar", tmp_path / "update.iso", mtime=1)
    for path in tmp_path.iterdir():
        assert "needs Nodebake 7.0.0" in built.error(path)


def test_no_file_of_an_iso_is_written_outside_of_the_temporary_folder(built: BuiltCluster, tmp_path: Path) -> None:
    path = seed.write_iso({"up-escaped": b"x"}, tmp_path / "hostile.iso", label=seed.LABEL, mtime=1)
    path.write_bytes(path.read_bytes().replace(b"up-escaped", b"../escaped"))
    assert built.error(path)
    assert not (built.build.paths.folder / "escaped").exists()


def test_isos_with_an_earlier_operating_system_stay_valid(other_cluster: BuiltCluster, tmp_path: Path) -> None:
    paths = other_cluster.build.paths
    old_seed = paths.seed(other_cluster.thin)
    old_boot = paths.boot_iso("amd64")
    new_boot = tmp_path / "boot.iso"
    record_os(other_cluster.build, "second").write_iso(new_boot)
    assert other_cluster.verify(new_boot) == ["boot.iso (amd64) for the cluster ha, intact"]
    assert other_cluster.verify(paths.seed(other_cluster.full))
    assert other_cluster.verify(old_seed, old_boot)
    assert "from another build" in other_cluster.error(old_boot)
    with pytest.raises(BakeError, match="from another build"):
        other_cluster.verify(old_seed, new_boot)


def test_an_iso_without_an_operating_system_is_intact(built: BuiltCluster, tmp_path: Path) -> None:
    build = built.build
    tarball = built.tarball(built.full)
    sha256 = nodes.read(tarball, build.secrets).packed.sha256
    documents = seed.documents(build.cluster, built.full, build.secrets, sha256=sha256)
    assert built.verify(seed.write(documents, tarball, tmp_path / "plain.iso", mtime=artifacts.MTIME))


def test_an_artifact_of_another_cluster_is_refused(built: BuiltCluster, other_cluster: BuiltCluster) -> None:
    error = built.error(other_cluster.tarball(other_cluster.full))
    assert "another cluster" in error
    key = other_cluster.build.secrets.signing.public_pem
    command = ["openssl", "pkey", "-pubin", "-outform", "DER"]
    der = subprocess.run(command, input=key, capture_output=True, check=True).stdout
    digest = subprocess.run(["sha256sum"], input=der, capture_output=True, check=True).stdout.decode().split()[0]
    assert digest in error
    assert "another cluster" in built.error(other_cluster.build.paths.seed(other_cluster.full))


# ---- tarballs -------------------------------------------------------------------------------------------------------


def header(name: str, size: int = 0) -> bytes:
    return targz.header(name, tarfile.REGTYPE, 0o600, mtime=artifacts.MTIME, size=size)


@pytest.mark.parametrize(
    "change",
    [
        lambda data: header("etc") + data,
        lambda data: data[:-TRAILER] + header("etc") + data[-TRAILER:],
        lambda data: data[:-2048] + b"more" + data[-2048:],
        lambda data: data[: len(data) // 2],
        lambda data: data[: len(data) // 2] + data[-TRAILER:],
        lambda data: data + bytes(512),
        lambda data: data + b"more",
    ],
    ids=[
        "member before",
        "member after",
        "longer",
        "half",
        "half with end",
        "zeros after",
        "text after",
    ],
)
def test_a_tarball_with_more_or_less_data_is_refused(
    built: BuiltCluster, tmp_path: Path, change: Callable[[bytes], bytes]
) -> None:
    path = tmp_path / "node.tar"
    for node in (built.full, built.thin):
        path.write_bytes(change(built.tarball(node).read_bytes()))
        assert "cannot accept" in built.error(path)


def test_parts_of_two_machines_are_refused(built: BuiltCluster, tmp_path: Path) -> None:
    """This cluster has signed both parts, but not together."""
    path = tmp_path / "node.tar"
    full, thin = (nodes.read(built.tarball(node), built.build.secrets) for node in (built.full, built.thin))
    path.write_bytes(manifests.archive_of(full.signed, [thin.packed.blob]))
    assert "node-files.tar.gz: it is damaged" in built.error(path)


def test_nothing_is_parsed_before_the_signature_is_checked(
    built: BuiltCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = bytearray(built.tarball(built.full).read_bytes())
    data[data.index(b"# size ") + 8] ^= 1
    path = tmp_path / "node.tar"
    path.write_bytes(data)
    monkeypatch.setattr(media, "Archive", lambda *_: pytest.fail("the content was read"))
    assert "its signature is not valid" in built.error(path)


def test_other_files_are_refused(built: BuiltCluster, tmp_path: Path) -> None:
    for number, data in enumerate((b"", b"text", bytes(1 << 20), gzip.compress(b"no tar"), b"\x1f\x8b\x08")):
        path = tmp_path / str(number)
        path.write_bytes(data)
        assert built.error(path)
    assert "cannot read this file: No such file" in built.error(tmp_path / "missing")
    assert "cannot read this file: Is a directory" in built.error(tmp_path)


# ---- ISOs and disks -------------------------------------------------------------------------------------------------


def parts(image: Path) -> Iterator[tuple[str, int, int]]:
    """Yield name, first byte and end of each part of an ISO. The space between two parts is a part too."""
    iso = pycdlib.PyCdlib()
    iso.open(str(image))
    extents = {17 + number: (f"descriptor {number}", SECTOR) for number in range(-1, 2)}  # sector -> name, length
    for kind, descriptor in (("ISO", iso.pvd), ("Joliet", iso.joliet_vd)):
        assert descriptor is not None
        extents[descriptor.path_table_location_le] = (f"{kind} path table", descriptor.path_tbl_size)
        extents[descriptor.path_table_location_be] = (f"{kind} path table (big-endian)", descriptor.path_tbl_size)
        root = descriptor.root_directory_record()
        extents[root.extent_location()] = (f"{kind} root folder", root.get_data_length())
        for child in root.children:
            if child.is_file():
                extents[child.extent_location()] = (str(child.file_identifier()), child.get_data_length())
    if iso.eltorito_boot_catalog is not None:
        config = iso.get_record(rr_path="/EFI/debian/grub.cfg")
        extents[config.extent_location()] = ("grub.cfg", config.get_data_length())
    iso.close()
    end = 0
    for start, (name, length) in sorted(extents.items()):
        yield f"before {name}", end, start * SECTOR
        end = start * SECTOR + length
        yield name, start * SECTOR, end
    yield "after the last part", end, image.stat().st_size


def ignored_by_gzip(data: bytes) -> Iterator[int]:
    """Yield the positions of time, level and system in gzip headers. Changing them does not change the content."""
    for match in re.finditer(b"\x1f\x8b\x08\0", data):
        yield from range(match.start() + 4, match.start() + 10)


def changed_bytes(data: bytes, positions: Iterable[int], path: Path) -> Iterator[int]:
    """Yield each position, after writing a copy of the data to path in which one bit is changed there."""
    for position in sorted(set(positions)):
        path.write_bytes(data[:position] + bytes([data[position] ^ 1]) + data[position + 1 :])
        yield position


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["seeds/worker-1", "seeds/worker-2", "payloads/payloads", "boot-amd64/boot", "update-7"]
)
def test_a_changed_byte_anywhere_in_an_iso_is_refused(built: BuiltCluster, tmp_path: Path, name: str) -> None:
    """Change the first, middle and last byte of each part, and the bytes that gzip ignores."""
    iso = built.build.paths.folder / f"{name}.iso"
    assert built.verify(iso)
    data = iso.read_bytes()
    path = tmp_path / "changed.iso"
    extents = [(start, end) for _, start, end in parts(iso) if start < end]
    assert sum(end - start for start, end in extents) == len(data)
    positions = [position for start, end in extents for position in (start, (start + end) // 2, end - 1)]
    accepted = []
    for position in changed_bytes(data, [*positions, *ignored_by_gzip(data)], path):
        with suppress(BakeError):
            built.verify(path)
            accepted.append(position)
    assert accepted == []
    path.write_bytes(data + bytes(SECTOR))
    assert built.error(path)


def test_a_changed_byte_anywhere_in_a_tarball_is_refused(built: BuiltCluster, tmp_path: Path) -> None:
    for tarball in (built.tarball(built.full), built.tarball(built.thin)):
        data = tarball.read_bytes()
        positions = [*ignored_by_gzip(data), *range(0, len(data), len(data) // 40), *range(len(data) - 20, len(data))]
        for position in changed_bytes(data, positions, tmp_path / "changed.tar"):
            assert built.error(tmp_path / "changed.tar"), position


def test_an_iso_with_another_machines_seed_is_refused(built: BuiltCluster, tmp_path: Path) -> None:
    """Each file is signed by this cluster, but cloud-init would configure the machine as another one."""
    path = tmp_path / "mixed.iso"
    cluster = built.build.cluster
    secrets = built.build.secrets
    other = cluster.control_planes[0]
    documents = seed.documents(cluster, other, secrets, sha256="0" * 64)
    seed.write(documents, built.tarball(built.full), path, mtime=artifacts.MTIME)
    assert "node.tar: it belongs to another machine" in built.error(path)


def test_a_changed_disk_image_is_refused(built: BuiltCluster, other_cluster: BuiltCluster, tmp_path: Path) -> None:
    image = tmp_path / "worker.raw.gz"
    image.write_bytes(gzip.compress(b"a disk"))
    with image.open("r+b") as file:
        about = nodes.read(built.tarball(built.full), built.build.secrets).packed.about()
        disk.append_manifest(file, {"machine": json.dumps(about)}, built.build.secrets)
    assert built.verify(image) == built.verify(built.tarball(built.full))
    assert "another cluster" in other_cluster.error(image)
    data = image.read_bytes()
    assert gzip.decompress(data) == b"a disk"
    positions = [*range(40), *range(40, len(data), 41), len(data) - 1]
    for position in changed_bytes(data, positions, image):
        assert built.error(image), position
    for other in (data[:-1], data + gzip.compress(b"more"), data + data):
        image.write_bytes(other)
        assert built.error(image)


def test_an_update_bundle_is_checked_with_its_headers_and_padding(
    built: BuiltCluster, other_cluster: BuiltCluster, tmp_path: Path
) -> None:
    iso, archive = built.build.paths.updates
    for path in (iso, archive):
        assert built.verify(path) == ["update to generation 7 of the cluster ha, intact"]
        assert "another cluster" in other_cluster.error(path)
    data = archive.read_bytes()
    with tarfile.open(archive) as tar:
        edges = [edge for part in tar for edge in (part.offset + 1, part.offset_data, part.offset_data + part.size)]
    positions = [*edges, *(edge - 1 for edge in edges), len(data) - 1]
    path = tmp_path / "changed.tar"
    for position in changed_bytes(data, positions, path):
        assert built.error(path), position
    for other in (data[:100], data[: len(data) // 2], data[:-1], data + b"\0"):
        path.write_bytes(other)
        assert built.error(path)


# ---- the command ----------------------------------------------------------------------------------------------------


def test_doit_verify_checks_each_file(rebaking: Project, tmp_path: Path) -> None:
    names = [f"build/ha/{name}" for name in ("nodes/worker-1.tar", "seeds/control-1.iso", "nodes/worker-2.tar")]
    lines = rebaking.doit("verify", *names).stdout.splitlines()
    assert [line.partition(": ")[0] for line in lines] == names
    damaged = tmp_path / "damaged.tar"
    data = bytearray((rebaking.root / names[0]).read_bytes())
    data[len(data) // 2] ^= 1
    damaged.write_bytes(data)
    output = rebaking.doit("verify", str(damaged), names[2], fails=True).stdout
    assert output.count("ERROR") == 1 and str(damaged) in output and "Traceback" not in output
    assert f"{names[2]}: worker-2" in output, "an error must not prevent the check of other files"
    assert "no file was specified" in rebaking.doit("verify", fails=True).stdout
