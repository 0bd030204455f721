import shutil
import time
from pathlib import Path
from typing import Any

import pytest

from nodebake.builder.formats.archive import Blob
from nodebake.installer import seed
from nodebake.installer.machine import Machine
from nodebake.protocol.artifacts.archive import read_manifest
from nodebake.protocol.artifacts.installer_settings import BOOT_FILES
from nodebake.protocol.artifacts.manifest import ManifestKind, parse
from nodebake.protocol.artifacts.media import DOCUMENTS
from nodebake.protocol.errors import AgentError
from nodebake.protocol.machine.interfaces import Interface
from tests.support.builder.cluster_files import cluster, load, node
from tests.support.install import manifests
from tests.support.install.installer import seed_documents

pytestmark = pytest.mark.needs("openssl")

MAC = "52:54:00:00:10:ab"


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("seed")
    loaded = load(folder, cluster(node(f'mac: "{MAC}", serial: S1'), planes=1))
    secrets = manifests.signer()
    boot = [Blob.of(name, b"boot").part for name in BOOT_FILES]
    seed_documents(loaded, loaded.node("w1"), secrets, boot, folder / "other.tar")
    documents = seed_documents(loaded, loaded.node("x"), secrets, boot, folder / "node.tar")
    for name, content in (documents | dict.fromkeys(BOOT_FILES, b"boot")).items():
        (folder / name).write_bytes(content)
    return folder


@pytest.fixture
def folder(original: Path, tmp_path: Path) -> Path:
    return shutil.copytree(original, tmp_path / "seed")


def flip_a_bit(file: Path) -> None:
    content = bytearray(file.read_bytes())
    content[len(content) // 3] ^= 1
    file.write_bytes(content)


@pytest.mark.parametrize("name", [*DOCUMENTS, "manifest", *BOOT_FILES])
def test_a_changed_file_is_refused(folder: Path, name: str) -> None:
    seed.read(folder).verify_boot_files(folder)
    flip_a_bit(folder / name)
    with pytest.raises(AgentError, match="cannot use the ISO"):
        seed.read(folder).verify_boot_files(folder)


def test_only_the_intact_tarball_of_this_machine_is_accepted(folder: Path) -> None:
    verified = seed.read(folder)
    verified.verify_tarball(verified.tarball)
    (folder / "short.tar").write_bytes(verified.tarball.read_bytes()[:-512])
    flip_a_bit(verified.tarball)
    for name, reason in {"other.tar": "another machine", "short.tar": "truncated", "node.tar": "SHA-256"}.items():
        with pytest.raises(AgentError, match=reason):
            verified.verify_tarball(folder / name)


def test_a_full_seed_needs_its_payload_in_or_beside_the_tarball(folder: Path) -> None:
    verified = seed.read(folder)
    with verified.tarball.open("rb") as file:
        signed = read_manifest(file)
    files, layer = (Blob(part, b"x" * part.size) for part in parse(signed).parts)
    verified.tarball.write_bytes(manifests.archive_of(signed, [files]))
    with pytest.raises(AgentError, match=f"{layer.part.name}: it is missing"):
        verified.verify_tarball(verified.tarball)
    volume = folder / "payloads.tar"
    volume.write_bytes(
        manifests.archive_of(manifests.signed(ManifestKind.VOLUME, [layer], manifests.signer()), [layer])
    )
    verified.verify_tarball(verified.tarball, volume)
    flip_a_bit(volume)
    with pytest.raises(AgentError, match=f"{layer.part.name}: it is damaged"):
        verified.verify_tarball(verified.tarball, volume)


def test_a_newer_seed_is_not_reported_as_damaged(folder: Path) -> None:
    (folder / "manifest").write_bytes(manifests.newer_format(manifests.signer()))
    with pytest.raises(AgentError, match="needs Nodebake 7") as caught:
        seed.read(folder)
    assert "damaged" not in str(caught.value)


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"arch": "arm64"}, "x has the arch amd64"),
        ({"interfaces": []}, f"x has the mac {MAC}"),
        ({"serial": "S12"}, "x has the serial S1. This machine has: S12"),
        ({"clock": 0}, "earlier than the build"),
    ],
)
def test_another_machine_or_time_is_refused(original: Path, change: dict[str, Any], reason: str) -> None:
    verified = seed.read(original)
    machine = Machine("amd64", [Interface("eno1", MAC, has_link=True)], "S1", time.time(), 4096)

    def check(machine: Machine) -> None:
        machine.check_architecture(verified)
        for problem in (*machine.identity_problems(verified).values(), *machine.clock_problems(verified)):
            raise problem

    check(machine)
    with pytest.raises(AgentError, match=reason):
        check(machine._replace(**change))


def test_an_expired_iso_is_refused_unless_the_cluster_can_admit_the_machine(original: Path) -> None:
    worker = seed.read(original)
    machine = Machine("amd64", [], "S1", 1 << 40, 4096)
    assert worker.settings.is_worker and not machine.clock_problems(worker)
    [problem] = machine.clock_problems(worker._replace(settings=worker.settings._replace(expires=True)))
    assert "doit rekey x" in str(problem)
