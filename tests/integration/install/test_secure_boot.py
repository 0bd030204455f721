"""Check Debian's signed shim and GRUB against the variables of Debian's OVMF."""

import hashlib
import struct
import subprocess
from pathlib import Path
from uuid import UUID

import pytest
from cryptography import x509

from nodebake.agent.host import authenticode, secure_boot
from nodebake.agent.host.system import System
from nodebake.builder.sources.records import read_fetched
from nodebake.protocol import os_image, paths
from tests.conftest import Project
from tests.support.needs import unavailable

VENDOR = UUID("d719b2cb-3d3a-4596-a3bc-dad00e67656f")
DB = f"db-{VENDOR}"
DBX = f"dbx-{VENDOR}"
SECURE_BOOT = "SecureBoot-8be4df61-93ca-11d2-aa0d-00e098032b8c"
SBAT_LEVEL = "SbatLevelRT-605dab50-e046-4300-abb6-3dd810dd8b23"
SHA256 = "c1c41626-504c-4092-aca9-41f936934328"
X509 = "a5c059a1-94e4-4aa7-87b5-ab155c2bf072"
X509_SHA256 = "3bd2a492-96c0-4079-b420-fcf98ef103ed"


def loader(baked: Project, unsquashfs: list[str], name: str) -> bytes:
    [image] = [file for file in read_fetched(baked.root / "build/ha/os/amd64.json") if file.name == os_image.IMAGE]
    return subprocess.check_output([*unsquashfs, "-cat", image.path, f"{os_image.ESP_TEMPLATE}/EFI/BOOT/{name}"])


@pytest.fixture
def shim(baked: Project, unsquashfs: list[str]) -> bytes:
    return loader(baked, unsquashfs, "BOOTX64.EFI")


@pytest.fixture
def grub(baked: Project, unsquashfs: list[str]) -> bytes:
    return loader(baked, unsquashfs, "grubx64.efi")


def ovmf(keys: str, name: str) -> bytes:
    """Return the last value of db or dbx in a variable store. Size and vendor precede each name there."""
    file = Path(f"/usr/share/OVMF/OVMF_VARS_4M.{keys}.fd")
    if not file.exists():
        unavailable(f"{file} not found: apt install ovmf")
    before, _, after = file.read_bytes().rpartition(VENDOR.bytes_le + f"{name}\0".encode("utf-16-le"))
    return after[: int.from_bytes(before[-4:], "little")]


def signature_list(kind: str, entry: bytes) -> bytes:
    return UUID(kind).bytes_le + struct.pack("<III", 44 + len(entry), 0, 16 + len(entry)) + bytes(16) + entry


def refusal(root: Path, binary: bytes, changes: dict[str, bytes], *, is_shim: bool = True, old: bytes = b"") -> str:
    """Ask a machine that has Microsoft's keys, except for the changes."""
    folder = System(root).path(paths.EFI_VARIABLES)
    folder.mkdir(parents=True, exist_ok=True)
    variables = {SECURE_BOOT: b"\1", DB: ovmf("ms", "db"), DBX: ovmf("ms", "dbx"), SBAT_LEVEL: b"sbat,1,2\nshim,4\n"}
    for name, value in (variables | changes).items():
        (folder / name).write_bytes(b"\7\0\0\0" + value)
    return secure_boot.refusal(System(root), binary, is_shim=is_shim, installed=old)


def test_only_firmware_with_the_signers_ca_takes_the_shim(tmp_path: Path, shim: bytes, grub: bytes) -> None:
    other_keys = {DB: ovmf("snakeoil", "db")}
    assert refusal(tmp_path, shim, {}) == ""
    assert "does not trust" in refusal(tmp_path, shim, other_keys)
    assert refusal(tmp_path, shim, other_keys | {SECURE_BOOT: b"\0"}, old=shim) == ""
    assert "does not trust" in refusal(tmp_path, grub, {SECURE_BOOT: b"\0"}, old=shim)
    assert "does not trust" in refusal(tmp_path, grub, {})
    assert refusal(tmp_path, grub, {}, is_shim=False) == ""
    assert "does not trust" in refusal(tmp_path, shim.replace(b"UEFI shim", b"UEFI sham"), {})


def test_each_signer_and_the_digest_can_be_trusted_or_revoked(tmp_path: Path, shim: bytes) -> None:
    digest, signatures = authenticode.parse(shim)
    assert signatures
    entries = [signature_list(X509, signature.certificates[-1]) for signature in signatures]
    for entry in (*entries, signature_list(SHA256, digest)):
        assert refusal(tmp_path, shim, {DB: entry}) == ""
        assert "dbx revokes" in refusal(tmp_path, shim, {DBX: ovmf("ms", "dbx") + entry})
    signer = x509.load_der_x509_certificate(signatures[0].certificates[0])
    by_digest = signature_list(X509_SHA256, hashlib.sha256(signer.tbs_certificate_bytes).digest() + bytes(16))
    assert "dbx revokes" in refusal(tmp_path, shim, {DBX: by_digest})


def test_loaders_below_the_sbat_level_are_refused(tmp_path: Path, shim: bytes, grub: bytes) -> None:
    assert "SBAT" in refusal(tmp_path, shim, {SBAT_LEVEL: b"sbat,1,2\nshim,99\n"})
    assert "SBAT" in refusal(tmp_path, grub, {SBAT_LEVEL: b"sbat,1,2\ngrub,99\n"}, is_shim=False)


def test_a_failed_check_is_a_refusal(tmp_path: Path, shim: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    assert "the check failed" in secure_boot.refusal(System(tmp_path), shim, is_shim=True, installed=shim)
    assert "malformed" in refusal(tmp_path, shim, {DBX: bytes(28)})
    assert "the check failed" in refusal(tmp_path, shim[:99], {})
    monkeypatch.setenv("PATH", "/nowhere")
    assert "openssl is not installed" in refusal(tmp_path, shim, {})
