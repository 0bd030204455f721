"""Test how the first-boot program checks artifacts: a real shell runs its command `verify` on real tarballs."""

from __future__ import annotations

import shutil
import subprocess
import tarfile
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest

from nodebake.builder.artifacts.seed import FIRST_BOOT
from nodebake.builder.credentials import store
from nodebake.builder.formats import signed_tarball
from nodebake.builder.render import overlays
from tests.support import artifacts, samples

PROGRAM = overlays.OVERLAYS / "common" / FIRST_BOOT
DAMAGED = 65
MISSING = 66
FORGED = 67
USAGE = 64


class Tarballs(NamedTuple):
    """The payload of worker-1, its node tarballs with and without this payload, and the secrets that signed them."""

    payload: Path
    full: Path
    thin: Path
    secrets: store.Secrets


@pytest.fixture(scope="module")
def tarballs(tmp_path_factory: pytest.TempPathFactory) -> Tarballs:
    folder = tmp_path_factory.mktemp("baked")
    cluster = samples.ha()
    secrets = artifacts.secrets(folder, cluster)
    parts = artifacts.Parts(folder / "cache")
    payload, full = artifacts.bake(folder, cluster, cluster.workers[0], parts, secrets)
    thin_node = cluster.workers[0]._replace(media="thin")
    _, thin = artifacts.bake(folder / "thin", cluster, thin_node, parts, secrets)
    return Tarballs(payload, full, thin, secrets)


@pytest.fixture(scope="module")
def stranger(tmp_path_factory: pytest.TempPathFactory) -> store.Secrets:
    """Return secrets with another signing key."""
    return artifacts.secrets(tmp_path_factory.mktemp("stranger"), samples.ha())


def run(*arguments: object, shell: str = "sh") -> subprocess.CompletedProcess[str]:
    command = [shell, str(PROGRAM), *map(str, arguments)]
    return subprocess.run(command, capture_output=True, text=True, timeout=60)


@pytest.mark.parametrize("shell", ["sh", "dash", "bash"])
def test_an_intact_tarball_is_accepted(
    tarballs: Tarballs, tmp_path: Path, shell: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    fingerprint = store.fingerprint_of(tarballs.secrets.signing.public_pem)
    for tarball in (tarballs.full, tarballs.thin):
        done = run("verify", "--fingerprint", fingerprint, tarball, shell=shell)
        assert (done.returncode, done.stderr) == (0, ""), done.stderr
        assert f"signed with the key {fingerprint}" in done.stdout and f"{tarball} is intact" in done.stdout
        assert ("does not contain the payload, which was not checked" in done.stdout) == (tarball == tarballs.thin)
    assert not list(tmp_path.iterdir()), "checking must leave nothing behind"


def test_a_folder_is_checked_like_an_iso(tarballs: Tarballs, tmp_path: Path) -> None:
    shutil.copy(tarballs.full, tmp_path / "node.tar")
    assert run("verify", tmp_path).returncode == 0


def test_only_the_payload_of_the_same_build_belongs_to_a_thin_tarball(tarballs: Tarballs, tmp_path: Path) -> None:
    done = run("verify", tarballs.thin, tarballs.payload)
    assert done.returncode == 0 and "not checked" not in done.stdout, done.stderr
    cluster = samples.ha(network_policy=True)  # one more program
    other = artifacts.fake_payload(tmp_path, cluster, cluster.workers[0], artifacts.Parts(tmp_path / "cache"))
    done = run("verify", tarballs.thin, other.path)
    assert done.returncode == DAMAGED and "or not the payload of" in done.stderr, done.stderr


SIGNATURE_PARTS = (b"Nodebake seal", b"payload ", b"node ", b"BEGIN PUBLIC", b"\nMFkw", b"END PUBLIC", b"\nsignature ")


@pytest.mark.parametrize("part", [b"hsqs", b"\x1f\x8b\x08", *SIGNATURE_PARTS], ids=repr)
def test_a_changed_byte_is_found(tarballs: Tarballs, tmp_path: Path, part: bytes) -> None:
    """The byte is in the payload, in the node files, or in any part of the signature block."""
    data = bytearray(tarballs.full.read_bytes())
    start = data.rindex(part) if part in SIGNATURE_PARTS else data.index(part)
    for place in (start + 1, start + len(part) + 6):
        changed = data.copy()
        changed[place] ^= 1
        (tmp_path / "node.tar").write_bytes(changed)
        done = run("verify", tmp_path)
        assert done.returncode in (DAMAGED, FORGED) and "\n  -> " in done.stderr, (place, done.stdout, done.stderr)
        assert "is intact" not in done.stdout


def signed_again(tarball: Path, folder: Path, key: bytes, signer: store.Secrets) -> Path:
    """Copy a full node tarball with a new signature block."""
    old = signed_tarball.read_signature_block(tarball)
    assert old is not None
    with tarfile.open(tarball) as tar:
        node_files = tar.extractfile(signed_tarball.NODE)
        payload = tar.extractfile(signed_tarball.PAYLOAD)
        assert node_files is not None and payload is not None
        text = signed_tarball.signature_block(old.payload, old.node, key, partial(store.sign, signer))
        (folder / "payload.img").write_bytes(payload.read())
        target = folder / "signed-again.tar"
        signed_tarball.write(text, node_files.read(), target, mtime=artifacts.MTIME, payload=folder / "payload.img")
    return target


def test_a_forged_signature_is_refused(tarballs: Tarballs, stranger: store.Secrets, tmp_path: Path) -> None:
    """The signature block names the cluster's key, but another key signed it."""
    forged = signed_again(tarballs.full, tmp_path, tarballs.secrets.signing.public_pem, stranger)
    done = run("verify", forged)
    assert done.returncode == FORGED and f"the signature of {forged} is not valid" in done.stderr, done.stderr


def test_another_key_is_refused_if_the_fingerprint_is_known(
    tarballs: Tarballs, stranger: store.Secrets, tmp_path: Path
) -> None:
    """Without a fingerprint, this computer has nothing to compare the key with, and only prints it."""
    key = stranger.signing.public_pem
    copied = signed_again(tarballs.full, tmp_path, key, stranger)
    done = run("verify", copied)
    assert done.returncode == 0 and f"signed with the key {store.fingerprint_of(key)}" in done.stdout, done.stderr
    done = run("verify", "--fingerprint", store.fingerprint_of(tarballs.secrets.signing.public_pem), copied)
    assert done.returncode == FORGED and f"signed with the key {store.fingerprint_of(key)}, not" in done.stderr


def test_a_truncated_or_extended_tarball_is_refused(tarballs: Tarballs, tmp_path: Path) -> None:
    data = tarballs.full.read_bytes()
    for changed in (data[:-100], data[:-1024], data[: len(data) // 2], data[512:], data[1:], data + bytes(512)):
        (tmp_path / "node.tar").write_bytes(changed)
        assert run("verify", tmp_path).returncode == DAMAGED


def test_other_files_are_refused(tarballs: Tarballs, tmp_path: Path) -> None:
    with tarfile.open(tmp_path / "other.tar", "w") as tar:
        tar.add(PROGRAM)
    (tmp_path / "empty").write_bytes(b"")
    for file in (tmp_path / "other.tar", tmp_path / "empty", tarballs.payload):
        done = run("verify", file)
        assert done.returncode == DAMAGED and "not a Nodebake tarball" in done.stderr
    assert run("verify", tmp_path / "missing.tar").returncode == MISSING
    assert run("verify", tmp_path).returncode == MISSING, "the folder has no node.tar"


@pytest.mark.parametrize(
    "arguments",
    [
        "",
        "help",
        "verify",
        "verify --unknown x",
        "verify a b c",
        "verify --fingerprint",
        "install x",
        "install --media",
    ],
)
def test_wrong_usage_is_reported(arguments: str) -> None:
    done = run(*arguments.split())
    assert done.returncode == USAGE and "first-boot verify" in done.stderr
