import io
import subprocess
from functools import cache
from pathlib import Path

import pytest

from nodebake.builder.artifacts import seed
from nodebake.builder.credentials import pki
from nodebake.builder.formats.archive import Blob
from nodebake.protocol.artifacts.archive import Archive, BadPartError, header, read_manifest, read_part
from nodebake.protocol.artifacts.manifest import ManifestKind, Part, parse
from nodebake.protocol.artifacts.media import check_archive
from nodebake.protocol.errors import InstallError
from tests.support.install.manifests import archive_of, each_byte_flipped, signed, signer
from tests.support.manual import runbook

FILES = Blob.of("node-files.tar.gz", b"n" * 500)
LAYER = Blob.of("layers/a.img", b"a" * 512)
IMAGE = Blob.of("images/b", b"b" * 512)
BLOBS = [FILES, LAYER, IMAGE]
is_valid = cache(pki.is_valid_signature)


def tarball(blobs: list[Blob], kind: ManifestKind = ManifestKind.MACHINE) -> bytes:
    return archive_of(signed(kind, BLOBS, signer()), blobs)


def check(folder: Path, content: bytes, kind: ManifestKind = ManifestKind.MACHINE) -> list[Part]:
    path = folder / "node.tar"
    path.unlink(missing_ok=True)  # ext4 flushes a file that is overwritten
    path.write_bytes(content)
    return list(check_archive(path, kind, signer().signing.public_pem, is_valid)[1])


def test_only_a_node_tarball_may_be_thin(tmp_path: Path) -> None:
    assert check(tmp_path, tarball(BLOBS)) == [blob.part for blob in BLOBS]
    assert check(tmp_path, tarball([FILES])) == [FILES.part]
    with pytest.raises(BadPartError, match="missing"):
        check(tmp_path, tarball([FILES], ManifestKind.VOLUME), ManifestKind.VOLUME)


@pytest.mark.slow
def test_every_changed_or_added_byte_is_refused(tmp_path: Path) -> None:
    content = archive_of(signed(ManifestKind.MACHINE, [FILES], signer()), [FILES])
    assert check(tmp_path, content)
    prefixes = (bytes(2048), content[:512].ljust(2048, b"x"))
    for changed in (*each_byte_flipped(content), content + b"\0", *(prefix + content for prefix in prefixes)):
        with pytest.raises(InstallError):
            check(tmp_path, changed)


@pytest.mark.parametrize(
    ("blobs", "message"),
    [
        ([FILES, IMAGE], "layers/a.img: it is missing"),
        ([LAYER], "node-files.tar.gz: it is missing"),
        ([FILES, Blob.of("layers/a.img", b"a" * 511), IMAGE], "layers/a.img: .* signed size of 512"),
        ([FILES, Blob.of("layers/a.img", b"a" * 513), IMAGE], "layers/a.img: .* signed size of 512"),
        ([FILES, Blob(LAYER.part, IMAGE.source), Blob(IMAGE.part, LAYER.source)], "layers/a.img: it is damaged"),
        ([FILES, IMAGE, LAYER], "images/b: .* unexpected data"),
        ([*BLOBS, IMAGE], "images/b: .* unexpected data"),
    ],
)
def test_a_bad_part_is_named(tmp_path: Path, blobs: list[Blob], message: str) -> None:
    with pytest.raises(BadPartError, match=f"{message}.*Copy the file"):
        check(tmp_path, tarball(blobs))


def test_a_truncated_archive_names_the_part(tmp_path: Path) -> None:
    with pytest.raises(BadPartError, match="images/b: the archive is truncated"):
        check(tmp_path, tarball(BLOBS)[:-1100])


def test_a_reader_never_gets_all_of_a_damaged_part() -> None:
    with pytest.raises(BadPartError, match="damaged"):
        next(read_part(io.BytesIO(b"b" * 512), LAYER.part))


def test_a_very_large_part_has_a_header_of_one_block() -> None:
    assert len(header(f"images/{'0' * 64}", 1 << 40)) == 512


def test_the_volume_has_each_part_once_and_needs_no_mount(tmp_path: Path) -> None:
    volume = seed.write_payloads([LAYER, IMAGE, LAYER], tmp_path / "payloads.iso", signer(), mtime=1)
    with volume.open("rb") as file:
        manifest = parse(read_manifest(file))
        archive = Archive(file, manifest)
        assert [b"".join(archive.read(part)) for part in manifest.parts] == [LAYER.source, IMAGE.source]


def failing_step(folder: Path, content: bytes, fingerprint: str) -> int | None:
    (folder / "node.tar").write_bytes(content)
    for step in runbook.steps("check-a-tarball-by-hand"):
        done = subprocess.run(["sh", "-c", step.commands], cwd=folder, capture_output=True, text=True)
        if (done.stdout + done.stderr).strip() != "".join(step.promised).replace("FINGERPRINT", f"{fingerprint}  -"):
            return step.number
    return None


@pytest.mark.needs("openssl")
def test_the_runbook_checks_a_tarball_with_standard_tools(tmp_path: Path) -> None:
    intact = tarball(BLOBS)
    fingerprint = signer().cluster_id
    assert failing_step(tmp_path, intact, fingerprint) is None
    subprocess.run(["sh", "-ec", "tar -xf node.tar; sha256sum --check --strict manifest"], cwd=tmp_path, check=True)
    assert failing_step(tmp_path, tarball(BLOBS, ManifestKind.VOLUME), fingerprint) == 1
    assert failing_step(tmp_path, intact, "0" * 64) == 2
    assert failing_step(tmp_path, intact.replace(b"size 500", b"size 501"), fingerprint) == 3
    assert failing_step(tmp_path, intact.replace(b"a" * 512, b"b" * 512), fingerprint) == 4
    assert failing_step(tmp_path, tarball([FILES, IMAGE]), fingerprint) == 4
