"""Test how the first-boot program verifies artifacts. A real shell runs it, with all paths below a temporary folder."""

import io
import re
import shutil
import subprocess
import tarfile
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest

from nodebake.builder.artifacts import node
from nodebake.builder.artifacts.payload import BuiltPayload
from nodebake.builder.artifacts.seed import FIRST_BOOT
from nodebake.builder.credentials import store
from nodebake.builder.formats import archive
from nodebake.builder.model.cluster import User
from nodebake.builder.render import overlays
from nodebake.protocol import os_image, paths
from nodebake.protocol.artifacts import manifest
from nodebake.protocol.artifacts.manifest import ManifestKind, fingerprint_of
from nodebake.protocol.artifacts.payload import mount_point
from nodebake.protocol.exit_codes import ExitCode
from tests.support import samples
from tests.support.builder import artifacts

PROGRAM = overlays.OVERLAYS / "common" / FIRST_BOOT
DAMAGED = 65
MISSING = 66
FORGED = 67
USAGE = 64
STAND_INS = """
id() { echo 0; }
uname() { echo x86_64; }
tar() { command tar "$@" --no-same-owner; }
mountpoint() { false; }
mount() { echo "mount $*"; }
umount() { true; }
chpasswd() { echo "chpasswd $* $(cat)"; }
pwconv() { echo pwconv; }
"""


class Tarballs(NamedTuple):
    """The payload of worker-1, its node tarballs with and without this payload, and the secrets that signed them."""

    payload: BuiltPayload
    full: Path
    thin: Path
    secrets: store.Secrets


@pytest.fixture(scope="module")
def tarballs(tmp_path_factory: pytest.TempPathFactory) -> Tarballs:
    folder = tmp_path_factory.mktemp("baked")
    users = (User("a", (samples.SSH_KEY,), "$6$a$b/."), User("b", (samples.SSH_KEY,)), User("c", (), "$y$c"))
    cluster = replace(samples.ha(), users=users)
    secrets = artifacts.secrets(folder, cluster)
    parts = artifacts.Parts(folder / "cache")
    payload, full = artifacts.bake(folder, cluster, cluster.workers[0], parts, secrets)
    thin = folder / "thin.tar"
    thin.write_bytes(node.read(full, secrets).thin())
    return Tarballs(payload, full, thin, secrets)


@pytest.fixture(scope="module")
def stranger(tmp_path_factory: pytest.TempPathFactory) -> store.Secrets:
    """Return secrets with another signing key."""
    return artifacts.secrets(tmp_path_factory.mktemp("stranger"), samples.ha())


def run(folder: Path, *arguments: object, shell: str = "sh") -> subprocess.CompletedProcess[str]:
    """Run the program. It only prints the commands that mount layers and start the agent."""
    text = re.sub(r"(?<=[= ])/(?=run/|var/|etc/|dev/disk|usr/lib/nodebake)", f"{folder}/", PROGRAM.read_text())
    text = text.replace("set -eu\n", f"set -eu\n{STAND_INS}").replace("$(field entry)", "echo $(field entry)")
    (folder / "program").write_text(text)
    return subprocess.run([shell, folder / "program", *map(str, arguments)], capture_output=True, text=True, timeout=60)


def check(folder: Path, tarball: bytes, *options: str, shell: str = "sh") -> subprocess.CompletedProcess[str]:
    (folder / "node.tar").write_bytes(tarball)
    shutil.rmtree(folder / "run", ignore_errors=True)
    return run(folder, "check", "--media", folder, *options, shell=shell)


def signed_again(
    tarballs: Tarballs, key: bytes, signer: store.Secrets, kind: ManifestKind = ManifestKind.MACHINE
) -> bytes:
    """Return the full node tarball with a new envelope."""
    old = node.read(tarballs.full, tarballs.secrets)
    signed = old.manifest._replace(kind=kind).signed(key, partial(store.sign, signer))
    out = io.BytesIO()
    blobs = [archive.Blob(blob.part, artifacts.content_of(blob)) for blob in tarballs.payload.blobs]
    archive.write(out, signed, [old.packed.blob, *blobs])
    return out.getvalue()


@pytest.mark.parametrize("shell", ["dash", "bash"])
def test_an_intact_tarball_is_accepted(tarballs: Tarballs, tmp_path: Path, shell: str) -> None:
    fingerprint = fingerprint_of(tarballs.secrets.signing.public_pem)
    done = check(tmp_path, tarballs.full.read_bytes(), "--fingerprint", fingerprint, shell=shell)
    assert (done.returncode, done.stderr) == (0, ""), done.stderr
    payload = tarballs.payload.payload
    for layer in payload.layers[:2]:
        assert f"{tmp_path}{paths.MEMORY_BLOBS}/{layer.digest} {tmp_path}{mount_point(layer)}\n" in done.stdout
    assert done.stdout.endswith(f"{payload.entry} install --check --reason apply {tmp_path}/run/nodebake/stage\n")
    assert not (tmp_path / "run/nodebake/stage").exists() and not (tmp_path / "var").exists()


def test_an_installation_sets_the_passwords_before_it_needs_the_payload(tarballs: Tarballs, tmp_path: Path) -> None:
    assert "chpasswd" not in check(tmp_path, tarballs.thin.read_bytes()).stdout
    folder = tmp_path / paths.INSTALLER_SEED.lstrip("/")
    folder.mkdir(parents=True)
    shutil.copy(tarballs.thin, folder / "node.tar")
    done = run(tmp_path, "install")
    assert done.returncode == MISSING
    assert re.findall("chpasswd --encrypted (.*)", done.stdout) == ["a:$6$a$b/.", "c:$y$c"], "the site's own Linux"
    version_file = tmp_path / os_image.VERSION_FILE.lstrip("/")
    version_file.parent.mkdir(parents=True)
    version_file.touch()
    assert "pwconv\nchpasswd --encrypted root:$7$" in run(tmp_path, "install").stdout
    assert (tmp_path / paths.MANAGED_ROOT_PASSWORD.lstrip("/")).exists()


def test_only_the_payload_of_the_same_build_belongs_to_a_thin_tarball(tarballs: Tarballs, tmp_path: Path) -> None:
    data = tarballs.full.read_bytes()
    (tmp_path / "payloads.tar").write_bytes(data)
    assert check(tmp_path, tarballs.thin.read_bytes()).returncode == 0
    debian, agent = tarballs.payload.blobs[:2]
    (tmp_path / "payloads.tar").write_bytes(data.replace(artifacts.content_of(agent), artifacts.content_of(debian)))
    done = check(tmp_path, tarballs.thin.read_bytes())
    assert done.returncode == MISSING and f"cannot find {agent.part.name}" in done.stderr, done.stderr


PLACES = (b"hsqs", b"\x1f\x8b\x08", b"# nodebake", b"# entry ", b"# size ", b"# key ", b"# signature ")


@pytest.mark.parametrize("text", PLACES, ids=repr)
def test_a_changed_byte_is_found(tarballs: Tarballs, tmp_path: Path, text: bytes) -> None:
    """The byte is in the first layer, in the node files, or in any part of the manifest."""
    data = bytearray(tarballs.full.read_bytes())
    start = data.index(text)
    for place in (start + 1, start + len(text) + 6):
        changed = data.copy()
        changed[place] ^= 1
        done = check(tmp_path, bytes(changed))
        assert done.returncode in (DAMAGED, FORGED) and "\n  -> " in done.stderr, (place, done.stdout, done.stderr)
        assert "squashfs" not in done.stdout


def test_a_forged_signature_is_refused(tarballs: Tarballs, stranger: store.Secrets, tmp_path: Path) -> None:
    """The manifest names the cluster's key, but another key signed it."""
    done = check(tmp_path, signed_again(tarballs, tarballs.secrets.signing.public_pem, stranger))
    assert done.returncode == FORGED and "node.tar is not valid" in done.stderr, done.stderr


def test_another_key_is_refused_if_the_fingerprint_is_known(
    tarballs: Tarballs, stranger: store.Secrets, tmp_path: Path
) -> None:
    """Without a fingerprint, this computer has nothing to compare the key with, and only prints it."""
    key = stranger.signing.public_pem
    copied = signed_again(tarballs, key, stranger)
    done = check(tmp_path, copied)
    assert done.returncode == 0 and f"signed with the key {fingerprint_of(key)}" in done.stdout, done.stderr
    done = check(tmp_path, copied, "--fingerprint", fingerprint_of(tarballs.secrets.signing.public_pem))
    assert done.returncode == FORGED and f"signed with the key {fingerprint_of(key)}, not" in done.stderr


@pytest.mark.parametrize(
    ("header", "code", "message"),
    [
        ((2, "7.1.0"), ExitCode.UNKNOWN_FORMAT, "needs Nodebake 7.1.0"),
        ((1, "0.1.0"), ExitCode.REFUSED_GENERATION, "Nodebake 0.3 has built it"),
    ],
)
def test_an_artifact_of_another_version_names_that_version(
    tarballs: Tarballs,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    header: tuple[int, str],
    code: ExitCode,
    message: str,
) -> None:
    old = node.read(tarballs.full, tarballs.secrets)
    monkeypatch.setattr(manifest, "FORMAT", header[0])
    monkeypatch.setattr(manifest, "FORMAT_SINCE", header[1])
    out = io.BytesIO()
    archive.write(out, store.sign_manifest(tarballs.secrets, old.manifest), [])
    done = check(tmp_path, out.getvalue())
    assert done.returncode == code and message in done.stderr, done.stderr


def test_a_manifest_of_another_kind_is_refused(tarballs: Tarballs, tmp_path: Path) -> None:
    secrets = tarballs.secrets
    done = check(tmp_path, signed_again(tarballs, secrets.signing.public_pem, secrets, ManifestKind.UPDATE))
    assert done.returncode == DAMAGED and "its kind is update, not machine" in done.stderr


def test_a_truncated_tarball_is_refused(tarballs: Tarballs, tmp_path: Path) -> None:
    data = tarballs.full.read_bytes()
    for changed in (data[: data.index(b"hsqs") + 9], data[:5000], data[:600], data[512:], data[1:]):
        assert check(tmp_path, changed).returncode == DAMAGED


def test_other_files_are_refused(tmp_path: Path) -> None:
    assert run(tmp_path, "check", "--media", tmp_path).returncode == MISSING
    with tarfile.open(tmp_path / "other.tar", "w") as tar:
        tar.add(PROGRAM)
    for content in ((tmp_path / "other.tar").read_bytes(), b"", b"hsqs" * 500):
        done = check(tmp_path, content)
        assert done.returncode == DAMAGED and "not a Nodebake tarball" in done.stderr


@pytest.mark.parametrize("arguments", ["", "help", "check", "install --unknown x", "install x", "install --media"])
def test_wrong_usage_is_reported(tmp_path: Path, arguments: str) -> None:
    done = run(tmp_path, *arguments.split())
    assert done.returncode == USAGE and "first-boot check" in done.stderr
