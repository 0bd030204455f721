"""Node tarballs: written, read without unpacking, and rejected if any byte around their parts is another one."""

from __future__ import annotations

import hashlib
import os
import subprocess
import tarfile
from pathlib import Path

import pytest

from nodebake.builder.credentials import pki
from nodebake.builder.formats import signed_tarball
from nodebake.builder.formats.signed_tarball import Layout, NodeFiles, Payload
from nodebake.builder.util.errors import BakeError

MTIME = 1_700_000_000
RELEASE = "0123456789abcdef"
NODE = b"node files" * 70  # neither the payload nor the node files fill whole blocks of 512 bytes
PAYLOAD = b"hsqs" + bytes(range(256)) * 20
SIGNING = pki.new_key("ecdsa-p256")
KEY = pki.public_pem(SIGNING)


def described(data: bytes) -> Payload:
    return Payload(len(data), hashlib.sha256(data).hexdigest(), RELEASE)


def text(payload: bytes = PAYLOAD, node: bytes = NODE, unpacked: int = 10_000) -> bytes:
    files = NodeFiles(len(node), hashlib.sha256(node).hexdigest(), unpacked)
    return signed_tarball.signature_block(described(payload), files, KEY, lambda data: pki.sign(SIGNING, data))


def write(target: Path, *, full: bool = True, payload: bytes = PAYLOAD, node: bytes = NODE) -> Path:
    source = target.with_suffix(".img")
    source.write_bytes(payload)
    signed_tarball.write(text(payload, node), node, target, mtime=MTIME, payload=source if full else None)
    return target


def layout(tarball: Path) -> Layout | None:
    """Return the layout of a tarball, or None if it has no signature block or is not as write() writes it."""
    read = signed_tarball.read_signature_block(tarball)
    if read is None:
        return None
    with tarball.open("rb") as file:
        return signed_tarball.layout(file, read)


@pytest.mark.parametrize("full", [True, False], ids=["full", "thin"])
def test_a_signature_block_and_its_parts_are_read_back(full: bool, tmp_path: Path) -> None:
    tarball = write(tmp_path / "n.tar", full=full)
    assert tarball.stat().st_mode & 0o777 == 0o600
    read = signed_tarball.read_signature_block(tarball)
    assert read is not None and read.key == KEY
    assert read.payload == described(PAYLOAD)
    assert read.node == NodeFiles(len(NODE), hashlib.sha256(NODE).hexdigest(), 10_000)
    assert pki.is_valid_signature(KEY, read.signature, read.signed)
    data = tarball.read_bytes()
    places = layout(tarball)
    assert places is not None and places.mtime == MTIME
    assert data[places.node :].startswith(NODE)
    assert (places.payload is not None) == full
    if places.payload is not None:
        assert data[places.payload :].startswith(PAYLOAD)


@pytest.mark.parametrize("full", [True, False], ids=["full", "thin"])
def test_tar_unpacks_a_node_tarball(full: bool, tmp_path: Path) -> None:
    tarball = write(tmp_path / "n.tar", full=full)
    contents = {"payload.img": PAYLOAD} if full else {}
    contents |= {"node-files.tar.gz": NODE, "seal": text()}
    listing = subprocess.run(["tar", "-tf", tarball], capture_output=True, text=True, check=True)
    assert (listing.stdout.split(), listing.stderr) == (list(contents), "")
    for name in [*contents][:-1]:
        assert subprocess.run(["tar", "-xOf", tarball, name], capture_output=True, check=True).stdout == contents[name]
    shown = subprocess.run(["tar", "-xOf", tarball, "seal"], capture_output=True, check=True).stdout
    assert shown.startswith(b"Nodebake seal 2\npayload ") and len(shown) == signed_tarball.SIGNATURE_SIZE


@pytest.mark.parametrize("full", [True, False], ids=["full", "thin"])
def test_every_changed_byte_around_the_parts_is_noticed(full: bool, tmp_path: Path) -> None:
    """Digests protect the parts, and the signature protects the signature block. So no byte can be changed."""
    tarball = write(tmp_path / "n.tar", full=full)
    data = tarball.read_bytes()
    places = layout(tarball)
    assert places is not None
    protected = {*range(places.node, places.node + len(NODE))}
    protected |= {*range(data.index(b"Nodebake seal"), data.index(b"\n\n", data.index(b"\nsignature")))}
    if places.payload is not None:
        protected |= {*range(places.payload, places.payload + len(PAYLOAD))}
    unnoticed = []
    with tarball.open("r+b", buffering=0) as file:
        for place in {*range(len(data))} - protected:
            os.pwrite(file.fileno(), bytes([data[place] ^ 1]), place)
            if layout(tarball) is not None:
                unnoticed.append(place)
            os.pwrite(file.fileno(), data[place : place + 1], place)
    assert unnoticed == []


@pytest.mark.parametrize("change", [b"\0", bytes(512), bytes(10_240)], ids=len)
def test_missing_and_additional_bytes_are_noticed(change: bytes, tmp_path: Path) -> None:
    tarball = write(tmp_path / "n.tar")
    data = tarball.read_bytes()
    for other in (data[: -len(change)], data + change, change + data, data[len(change) :]):
        tarball.write_bytes(other)
        assert layout(tarball) is None


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (b"Nodebake seal 2", b"Nodebake seal 1"),
        (b"\nnode 7", b"\nnode 0"),
        (RELEASE.encode(), b"../../../../../x"),
        (b"\nsignature ", b"\nsignature =="),
        (b"\nsignature ", b"\n\nsignature "),
        (b"PUBLIC KEY-----\n", b"PUBLIC KEY-----\n!"),
    ],
)
def test_a_signature_block_in_another_form_is_not_read(old: bytes, new: bytes, tmp_path: Path) -> None:
    changed = text().replace(old, new)[: signed_tarball.SIGNATURE_SIZE].ljust(signed_tarball.SIGNATURE_SIZE, b"\n")
    assert changed != text()
    signed_tarball.write(changed, NODE, tmp_path / "n.tar", mtime=MTIME)
    assert signed_tarball.read_signature_block(tmp_path / "n.tar") is None


@pytest.mark.parametrize("data", [b"", b"x", bytes(5000), text()], ids=["empty", "short", "zeros", "only the text"])
def test_other_files_have_no_signature_block(data: bytes, tmp_path: Path) -> None:
    (tmp_path / "other").write_bytes(data)
    assert signed_tarball.read_signature_block(tmp_path / "other") is None


def test_node_files_that_machines_would_refuse_are_not_signed() -> None:
    limit = len(NODE) * signed_tarball.LARGEST_RATIO + signed_tarball.ALWAYS_ALLOWED
    assert text(unpacked=limit)
    with pytest.raises(BakeError, match="which machines refuse"):
        text(unpacked=limit + 1)


def test_payloads_over_8_gib_have_a_header_that_tar_reads() -> None:
    """The size field of a tar header has eleven octal digits."""
    size = (8 << 30) + 5
    header = tarfile.TarInfo.frombuf(signed_tarball._header(signed_tarball.PAYLOAD, size, MTIME), "utf-8", "strict")
    assert (header.name, header.size) == (signed_tarball.PAYLOAD, size)
