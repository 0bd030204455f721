"""An operating system that trusts a cluster's key refuses installation media that another key signed."""

import io
import os
import shutil
import subprocess
import tarfile
from collections.abc import Callable
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

import pytest

from nodebake.builder.artifacts import seed, trust
from nodebake.builder.credentials import store
from nodebake.builder.credentials.store import Life
from nodebake.builder.formats.archive import Blob
from nodebake.builder.model.cluster import Cluster, Node
from nodebake.builder.render import overlays
from nodebake.protocol.artifacts.manifest import parse
from nodebake.protocol.artifacts.payload import NODE_FILES, Payload
from nodebake.protocol.exit_codes import ExitCode
from tests.support import samples
from tests.support.builder import artifacts
from tests.support.install import manifests

PROGRAM = overlays.OVERLAYS / "common" / seed.FIRST_BOOT
CHECK = "usr/local/lib/nodebake-trust/check-seed"
READ = "var/lib/cloud/seed/nocloud"
DOCUMENTS = ("user-data", "meta-data", "network-config")
DAMAGED = 65
FORGED = 67
USAGE = 64
OTHER_CARD = 80
OTHER_SERIAL = 81
TOO_EARLY = 85
EXPIRED = 86
CANNOT_MOUNT = 94
LIFE = Life(datetime.now(UTC) - timedelta(days=1), datetime.now(UTC) + timedelta(days=1))


@dataclass(frozen=True)
class Baked:
    """A cluster with its secrets, and the unpacked installation media of its worker-1."""

    cluster: Cluster
    secrets: store.Secrets
    media: Path

    @property
    def fingerprint(self) -> str:
        return self.secrets.cluster_id


def documents_of(cluster: Cluster, node: Node, secrets: store.Secrets, life: Life = LIFE) -> dict[str, bytes]:
    boot = [Blob.of("vmlinuz", b"on boot.iso").part]
    return seed.documents(cluster, node, replace(secrets, later={node.name: life}), sha256="5" * 64, boot=boot)


def baked(folder: Path) -> Baked:
    cluster = samples.ha()
    secrets = artifacts.secrets(folder, cluster)
    _, tarball = artifacts.bake(folder, cluster, cluster.workers[0], artifacts.Parts(folder / "parts"), secrets)
    documents = documents_of(cluster, cluster.workers[0], secrets)
    iso = seed.write(documents, tarball, folder / "seed.iso", mtime=artifacts.MTIME)
    (folder / "media").mkdir()
    subprocess.run(["bsdtar", "-xf", iso, "-C", folder / "media"], check=True)
    subprocess.run(["chmod", "-R", "u+w", folder / "media"], check=True)
    return Baked(cluster, secrets, folder / "media")


@pytest.fixture(scope="module")
def ours(tmp_path_factory: pytest.TempPathFactory) -> Baked:
    return baked(tmp_path_factory.mktemp("ours"))


@pytest.fixture(scope="module")
def theirs(tmp_path_factory: pytest.TempPathFactory) -> Baked:
    """Media of the same cluster file with another secret store. They are complete, and signed with the other key."""
    return baked(tmp_path_factory.mktemp("theirs"))


@pytest.fixture
def system(ours: Baked, tmp_path: Path) -> Path:
    """Return the root folder of worker-1's operating system with the cluster's trust tarball."""
    root = tmp_path / "system"
    (root / "run").mkdir(parents=True)
    write(root / "sys/class/net/lo/address", "00:00:00:00:00:00\n")
    write(root / "sys/class/net/eth0/address", f"{ours.cluster.workers[0].network.links[0].mac}\n")
    write(root / "sys/class/dmi/id/product_serial", "CZ1900AA01\n")
    trust.write(ours.cluster, ours.secrets, tmp_path / "trust.tar.gz", mtime=artifacts.MTIME)
    subprocess.run(["tar", "-xzf", tmp_path / "trust.tar.gz", "-C", root], check=True)
    return root


def write(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


@pytest.fixture
def media(ours: Baked, tmp_path: Path) -> Path:
    """Return a copy of the media that a test may change."""
    return Path(shutil.copytree(ours.media, tmp_path / "media"))


def check(system: Path, media: Path, shell: str = "sh") -> subprocess.CompletedProcess[str]:
    command: list[str | Path] = [shell, system / CHECK, "--root", system, "--media", media]
    return subprocess.run(command, capture_output=True, text=True, timeout=60)


def read(system: Path) -> dict[str, bytes]:
    """Return the files that cloud-init will read."""
    return {path.name: path.read_bytes() for path in (system / READ).rglob("*") if path.is_file()}


# ---- the seed, before cloud-init reads it ---------------------------------------------------------------------------


@pytest.mark.parametrize("shell", ["sh", "dash", "bash"])
def test_a_seed_of_this_cluster_is_accepted(ours: Baked, system: Path, shell: str) -> None:
    for _ in range(2):  # the check runs at each boot until first boot is complete
        done = check(system, ours.media, shell)
        assert done.returncode == 0, done.stderr
        assert f"signed with the key {ours.fingerprint}, which this system trusts" in done.stdout
        assert read(system) == {name: (ours.media / name).read_bytes() for name in DOCUMENTS}
    assert [*(system / "run").iterdir()] == [], "nothing is left behind"


def flip(path: Path) -> None:
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)


def link(path: Path) -> None:
    path.unlink()
    path.symlink_to("/etc/passwd")


def pipe(path: Path) -> None:
    path.unlink()
    os.mkfifo(path)


@pytest.mark.parametrize("change", [flip, Path.unlink, link, pipe, partial(Path.write_bytes, data=b"")])
@pytest.mark.parametrize("name", ["user-data", "network-config", "manifest"])
def test_a_changed_seed_is_refused(system: Path, media: Path, name: str, change: Callable[[Path], object]) -> None:
    change(media / name)
    done = check(system, media)
    assert done.returncode == FORGED and "->" in done.stderr, done.stdout + done.stderr
    assert read(system) == {}
    assert [*(system / "run").iterdir()] == []


def test_a_seed_signed_with_another_key_is_refused(ours: Baked, theirs: Baked, system: Path, media: Path) -> None:
    done = check(system, theirs.media)
    assert done.returncode == FORGED and "not signed by a key that this system trusts" in done.stderr
    forged = parse((media / "manifest").read_bytes())._replace(cluster="forged")
    for signer, code in ((theirs, FORGED), (ours, 0)):
        signed = forged.signed(ours.secrets.signing.public_pem, partial(store.sign, signer.secrets))
        (media / "manifest").write_bytes(signed)
        assert check(system, media).returncode == code, "only the private key matters"


def test_a_newer_seed_names_the_version(ours: Baked, system: Path, media: Path) -> None:
    (media / "manifest").write_bytes(manifests.newer_format(ours.secrets))
    (media / "node.tar").write_bytes(manifests.archive_of(manifests.newer_format(ours.secrets)))
    for done in (check(system, media), first_boot(system, "check", "--media", media)):
        assert done.returncode == ExitCode.UNKNOWN_FORMAT and "needs Nodebake 7.0.0" in done.stderr, done.stderr


def valid_for(ours: Baked, media: Path, node: Node, life: Life = LIFE) -> Path:
    """Replace the seed on the media by a genuine one of this cluster, for another machine or another time."""
    documents = documents_of(ours.cluster, node, ours.secrets, life)
    for name, data in documents.items():
        (media / name).write_bytes(data)
    return media


def test_a_seed_of_another_machine_is_refused(ours: Baked, system: Path, media: Path) -> None:
    """Otherwise an old seed would create an account for a former administrator on every machine."""
    worker, other = ours.cluster.workers[:2]
    card = replace(worker.network.links[0], mac=None)
    for node, code, message in (
        (worker._replace(network=worker.network._replace(links=(card,))), OTHER_CARD, "the seed names no machine"),
        (other, OTHER_CARD, f"no network interface has the MAC address {other.network.links[0].mac}"),
        (worker._replace(serial="CZ1900AA02"), OTHER_SERIAL, "does not have the serial number CZ1900AA02"),
    ):
        done = check(system, valid_for(ours, media, node))
        assert done.returncode == code and message in done.stderr, done.stderr
        assert read(system) == {}
    assert check(system, valid_for(ours, media, worker._replace(serial="CZ1900AA01"))).returncode == 0


def test_a_machine_with_a_bond_is_recognized(ours: Baked, system: Path) -> None:
    """All cards in a bond show the address of the first one."""
    card = system / "sys/class/net/eth0"
    write(card / "bonding_slave/perm_hwaddr", (card / "address").read_text().upper())
    write(card / "address", "52:54:00:00:99:99\n")
    assert check(system, ours.media).returncode == 0


def test_a_seed_is_valid_from_the_build_until_install_by(ours: Baked, system: Path, media: Path) -> None:
    worker = ours.cluster.workers[0]
    now = datetime.now(UTC)
    day = timedelta(days=1)
    for life, code in (
        (Life(now - 2 * day, now - day), EXPIRED),
        (Life(now + day, now + 2 * day), TOO_EARLY),
    ):
        done = check(system, valid_for(ours, media, worker, life))
        assert done.returncode == code and "->" in done.stderr, done.stderr
        assert read(system) == {}


def test_a_refused_seed_does_not_replace_an_accepted_one(ours: Baked, theirs: Baked, system: Path) -> None:
    assert check(system, ours.media).returncode == 0
    before = read(system)
    assert check(system, theirs.media).returncode == FORGED
    assert read(system) == before


def test_seeds_without_signatures_are_refused(system: Path, tmp_path: Path) -> None:
    plain = tmp_path / "plain"
    plain.mkdir()
    for name in DOCUMENTS:
        (plain / name).write_text("#cloud-config\n")
    assert "manifest: the file is missing" in check(system, plain).stderr
    empty = tmp_path / "empty"
    empty.mkdir()
    assert check(system, empty).returncode == FORGED


def test_a_system_trusts_exactly_the_installed_keys(ours: Baked, theirs: Baked, system: Path) -> None:
    (system / "etc/nodebake-trust/another.pub").write_bytes(theirs.secrets.signing.public_pem)
    for trusted in (ours, theirs):
        assert f"signed with the key {trusted.fingerprint}" in check(system, trusted.media).stdout
    for key in (system / "etc/nodebake-trust").iterdir():
        key.unlink()
    assert check(system, ours.media).returncode == FORGED
    assert first_boot(system, "check", "--media", ours.media).returncode == FORGED


def test_wrong_usage_is_reported(system: Path) -> None:
    done = subprocess.run(["sh", system / CHECK, "more"], capture_output=True, text=True)
    assert done.returncode == USAGE and done.stderr.startswith("check-seed [--root DIR")


def test_the_trust_tarball_is_reproducible_and_enables_its_unit(ours: Baked, system: Path, tmp_path: Path) -> None:
    for name in ("one", "two"):
        trust.write(ours.cluster, ours.secrets, tmp_path / name, mtime=artifacts.MTIME)
    assert (tmp_path / "one").read_bytes() == (tmp_path / "two").read_bytes()
    units = system / "etc/systemd/system"
    for name in ("local", "main"):
        drop_in = (units / f"cloud-init-{name}.service.d/nodebake-trust.conf").read_text().splitlines()
        assert {f"{word}=nodebake-trust.service" for word in ("Requires", "After")} <= {*drop_in}
    assert f"ExecStart=/{CHECK}" in (units / "nodebake-trust.service").read_text().splitlines()
    assert os.access(system / CHECK, os.X_OK)


# ---- the artifact, by first boot ------------------------------------------------------------------------------------


def first_boot(system: Path, *arguments: str | Path) -> subprocess.CompletedProcess[str]:
    """Run first boot with the trusted keys and the state of a system below a folder.

    If it accepts an artifact by mistake, it ends later, because it cannot mount a layer.
    """
    text = PROGRAM.read_text()
    for old, new in (
        ("/etc/nodebake-trust", f"{system}/etc/nodebake-trust"),
        ("STATE=/var", f"STATE={system}/var"),
        ("RUN=/run", f"RUN={system}/run"),
        ("$(id -u)", "0"),
        ("mount -t tmpfs", "true"),
        ("mount -t squashfs", "false"),
    ):
        assert old in text
        text = text.replace(old, new)
    program = system.parent / "first-boot"
    program.write_text(text)
    return subprocess.run(["sh", program, *arguments], capture_output=True, text=True, timeout=60)


def changed(system: Path, before: list[Path]) -> set[str]:
    """Return the paths that are new in a system, except for first boot's lock and mount points in memory."""
    expected = {f"run/nodebake{name}" for name in ("", "/lock", "/blobs", "/media", "/media/cidata", "/media/nodebake")}
    return {str(path.relative_to(system)) for path in {*system.rglob("*")} - {*before}} - expected


def test_first_boot_refuses_an_artifact_with_an_untrusted_key(ours: Baked, theirs: Baked, system: Path) -> None:
    assert first_boot(system, "check", "--media", ours.media).returncode == CANNOT_MOUNT
    before = sorted(system.rglob("*"))
    for command in (("check", "--media", theirs.media), ("install", "--media", theirs.media)):
        done = first_boot(system, *command)
        assert done.returncode == FORGED, done.stdout + done.stderr
        assert f"the key {theirs.fingerprint}, which this system does not trust" in done.stderr
    assert changed(system, before) == set()
    shutil.rmtree(system / "etc/nodebake-trust")
    assert first_boot(system, "check", "--media", theirs.media).returncode == CANNOT_MOUNT, "the key is accepted"


def test_swapped_payload_and_node_tarball_change_nothing(ours: Baked, system: Path, tmp_path: Path) -> None:
    """The seed is genuine, but the payload has the name of the node's tarball, and the other way round."""
    node = ours.cluster.workers[0]._replace(media="thin")
    payload, thin = artifacts.bake(tmp_path, ours.cluster, node, artifacts.Parts(tmp_path / "parts"), ours.secrets)
    (tmp_path / "node.tar").write_bytes(artifacts.content_of(payload.blobs[0]))
    shutil.copy(thin, tmp_path / "payloads.tar")
    before = sorted(system.rglob("*"))
    for command in (("check", "--media", tmp_path), ("install", "--media", tmp_path)):
        done = first_boot(system, *command)
        assert done.returncode == DAMAGED and "manifest" in done.stderr, done.stderr
    assert changed(system, before) == set()


def test_an_untrusted_archive_is_not_unpacked(theirs: Baked, system: Path, tmp_path: Path) -> None:
    """The archive would add a trusted key to the system, through a link to its /etc."""
    link = tarfile.TarInfo("etc")
    key = tarfile.TarInfo("etc/nodebake-trust/theirs.pub")
    link.type = tarfile.SYMTYPE
    link.linkname = str(system / "etc")
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w:gz") as tar:
        tar.addfile(link)
        tar.addfile(key)
    blob = Blob.of(NODE_FILES, archive.getvalue())
    signed = store.sign_manifest(theirs.secrets, Payload([], "true").manifest(theirs.fingerprint, blob.part, 10_240))
    before = sorted(system.rglob("*"))
    for written, code in ((signed, FORGED), (bytes(1024), DAMAGED)):
        (tmp_path / "node.tar").write_bytes(manifests.archive_of(written, [blob]))
        done = first_boot(system, "install", "--media", tmp_path)
        assert done.returncode == code, done.stdout + done.stderr
        assert changed(system, before) == set()
