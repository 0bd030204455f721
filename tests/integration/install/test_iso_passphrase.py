"""The build host and the installer agree on passphrases of ISOs and on recovery keys, with the real age."""

import os
import re
import termios
import zlib
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pyrage
import pytest

from nodebake.builder.artifacts import node as nodes
from nodebake.builder.artifacts import seed
from nodebake.builder.artifacts.seed import installer_settings
from nodebake.builder.commands.reveal import reveal
from nodebake.builder.credentials import passphrases, recovery, store
from nodebake.builder.site.context import Build
from nodebake.builder.util.errors import BakeError
from nodebake.installer import encryption, passphrase
from nodebake.installer.console import Console
from nodebake.installer.seed import Seed
from nodebake.protocol.artifacts.manifest import Manifest, ManifestKind
from nodebake.protocol.errors import AgentError
from nodebake.protocol.updates.rotation import KINDS
from tests.support import samples
from tests.support.builder import artifacts, cluster_files
from tests.support.builder.build_host import FILE, NOW, Host
from tests.support.builder.cluster_files import merged

SEED = bytes(range(32))


@pytest.fixture
def build(tmp_path: Path) -> Build:
    host = Host(tmp_path)
    worker = "  - {name: worker-1, role: worker, address: 192.168.10.21}\n"
    return host.create_build(
        host.file(
            "c.yaml", merged(FILE + worker, "operatingSystem: {diskEncryption: true}\nmedia: {isoPassphrase: true}")
        )
    )


@pytest.mark.parametrize("size", [0, 65536, 65537])
def test_a_library_for_age_decrypts_the_file(size: int) -> None:
    content = os.urandom(size)
    assert pyrage.passphrase.decrypt(passphrases.encrypt(content, b"word", SEED), "word") == content


def test_only_equal_inputs_share_any_random_bytes() -> None:
    def random_pieces(content: bytes, word: bytes, secret: bytes) -> set[bytes]:
        _, stanza, rest = passphrases.encrypt(content, word, secret).split(b"\n", 2)
        return {stanza, *(rest[start : start + 12] for start in range(len(rest) - 12))}

    inputs = (bytes(100), b"word", SEED)
    assert passphrases.encrypt(*inputs) == passphrases.encrypt(*inputs)
    for other in ((bytes(99) + b"x", b"word", SEED), (bytes(100), b"other", SEED), (bytes(100), b"word", bytes(32))):
        assert random_pieces(*inputs).isdisjoint(random_pieces(*other))


def test_the_installer_asks_until_the_passphrase_is_right(build: Build, tmp_path: Path) -> None:
    word = build.secrets.iso_passphrases["control-1"]
    encrypted = tmp_path / "node.tar.age"
    encrypted.write_bytes(passphrases.encrypt(b"tarball", word, SEED))
    settings = installer_settings(build.cluster, build.cluster.nodes[0], build.secrets)
    locked = Seed(Manifest(ManifestKind.SEED, "", {}, []), b"", {}, settings, tmp_path / "node.tar")
    (screen, screen_device), (serial, serial_device) = (os.openpty() for _ in range(2))
    console = Console([Path(os.ttyname(device)) for device in (screen_device, serial_device)])

    os.write(serial, b"wrong\r\r123\r" + word.upper().replace(b"-", b" ") + b"\r")
    assert passphrase.unlock(console, locked, tmp_path / "plain").tarball.read_bytes() == b"tarball"
    assert os.read(screen, 4096).count(b"wrong passphrase") == 2
    assert not termios.tcgetattr(serial_device)[3] & termios.ECHO

    encrypted.write_bytes(encrypted.read_bytes()[:-1])
    os.write(screen, word + b"\r")
    with pytest.raises(AgentError, match="is damaged or cut off"):
        passphrase.unlock(console, locked, tmp_path / "plain")
    for descriptor in (screen, screen_device, serial, serial_device):
        os.close(descriptor)


def test_rekey_replaces_the_passphrase_and_keeps_recovery_keys_readable(
    build: Build, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    before = build.secrets
    key, encrypted = encryption.new_recovery_key(recovery.recipient(before.recovery_identity))
    log = tmp_path / "console.log"
    log.write_bytes(b"other text\r\n" + encrypted.replace(b"\n", b" \r\n") + b"a prompt:")
    after = store.rekey(build.store_dir, build.cluster, ["control-1"], now=NOW, kinds=KINDS, key=build.key)
    assert after.iso_passphrases["control-1"] != before.iso_passphrases["control-1"]

    capsys.readouterr()
    reveal(build, str(log))
    reveal(build, "control-1")
    assert capsys.readouterr().out.encode().split() == [key, after.iso_passphrases["control-1"]]

    log.write_bytes(encryption.new_recovery_key(recovery.recipient(before.backup_key))[1])
    for name, message in {str(log): "another cluster", "x": "cannot read"}.items():
        with pytest.raises(BakeError, match=message):
            reveal(build, name)


def scan(build: Build, image: Path) -> None:
    """Run the build's secret scan on an ISO and on each gzip stream in it, both as binary data and as text."""
    parts = [image.read_bytes()]
    for match in re.finditer(b"\x1f\x8b", parts[0]):
        with suppress(zlib.error):
            parts.append(zlib.decompressobj(wbits=31).decompress(parts[0][match.start() :]))
    parts += [re.sub(rb"[^ -~]+", b"\n", part) for part in parts]
    build.audit.seed({str(number): part for number, part in enumerate(parts)}, build.cluster.nodes[0])


def test_an_iso_with_a_passphrase_has_no_plain_secret(build: Build, tmp_path: Path) -> None:
    build = replace(build, cluster=replace(samples.external_etcd(), iso_passphrase=True, file=build.cluster.file))
    node = build.cluster.node("etcd-1")
    secrets = build.secrets
    payload, tarball = artifacts.bake(
        tmp_path / "out", build.cluster, node, artifacts.Parts(tmp_path / "parts"), secrets
    )
    verified = nodes.read(tarball, secrets)
    documents = seed.documents(build.cluster, node, secrets, sha256=verified.packed.sha256)
    image = seed.write(documents, tarball, tmp_path / "seed.iso", mtime=artifacts.MTIME)
    with pytest.raises(BakeError, match="must not contain the etcd-"):
        scan(build, image)

    encrypted = seed.encrypted_files(node, secrets, verified.thin(), payload.blobs)
    seed.write_iso({**documents, **encrypted}, image, label=seed.LABEL, mtime=artifacts.MTIME)
    scan(build, image)


def test_a_machine_without_a_tpm_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(encryption, "_TPM", tmp_path / "tpmrm0")
    with pytest.raises(AgentError, match="has no TPM"):
        encryption.check_tpm()


def test_no_machine_may_have_these_secrets(build: Build) -> None:
    for secret in (build.secrets.recovery_identity, build.secrets.iso_passphrases["control-1"]):
        with pytest.raises(BakeError, match="must not contain"):
            build.audit.seed({"manifest": secret}, build.cluster.nodes[0])


@pytest.mark.parametrize(("group", "key"), [("operatingSystem", "diskEncryption"), ("media", "isoPassphrase")])
def test_encryption_needs_the_installer(tmp_path: Path, group: str, key: str) -> None:
    text = merged(FILE, f"{group}: {{{key}: true}}", "operatingSystem: {type: none}")
    [(line, _, problem, _)] = cluster_files.errors(tmp_path, text)
    assert line == 7 and f"cannot use {key}" in problem
