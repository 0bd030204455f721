from __future__ import annotations

import hashlib
import shutil
import time
from pathlib import Path
from typing import Any

import pytest

from nodebake.builder.artifacts.seed import FIRST_BOOT
from nodebake.builder.render import overlays
from nodebake.installer import seed
from nodebake.installer.machine import Machine
from nodebake.protocol.errors import AgentError
from nodebake.protocol.installer_settings import BOOT_FILES
from tests.support import artifacts
from tests.support.cluster_files import cluster, load, node
from tests.support.installer import seed_documents

pytestmark = pytest.mark.needs("openssl")

MAC = "52:54:00:00:10:ab"


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("seed")
    loaded = load(folder, cluster(node(f'mac: "{MAC}", serial: S1'), planes=1))
    secrets = artifacts.secrets(tmp_path_factory.mktemp("secrets"), loaded)
    digests = dict.fromkeys(BOOT_FILES, hashlib.sha256(b"boot").hexdigest())
    seed_documents(loaded, loaded.node("w1"), secrets, digests, folder / "other.tar")
    documents = seed_documents(loaded, loaded.node("x"), secrets, digests, folder / "node.tar")
    for name, content in (documents | dict.fromkeys(BOOT_FILES, b"boot")).items():
        (folder / name).write_bytes(content)
    return folder


@pytest.fixture
def folder(original: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(seed, "VERIFIER", overlays.OVERLAYS / "common" / FIRST_BOOT)
    return shutil.copytree(original, tmp_path / "seed")


def flip_a_bit(file: Path) -> None:
    content = bytearray(file.read_bytes())
    content[len(content) // 3] ^= 1
    file.write_bytes(content)


@pytest.mark.parametrize(
    "name", ["user-data", "meta-data", "network-config", "valid-for", "SHA256SUMS", "SHA256SUMS.sig", *BOOT_FILES]
)
def test_a_changed_file_is_refused(folder: Path, name: str) -> None:
    seed.read(folder).verify_boot_files(folder)
    flip_a_bit(folder / name)
    with pytest.raises(AgentError, match="cannot use the ISO"):
        seed.read(folder).verify_boot_files(folder)


def test_only_the_intact_tarball_of_this_machine_is_accepted(folder: Path) -> None:
    verified = seed.read(folder)
    assert verified.is_own_tarball(verified.tarball)
    assert not verified.is_own_tarball(folder / "other.tar")
    (folder / "short.tar").write_bytes(verified.tarball.read_bytes()[:-512])
    assert not verified.is_own_tarball(folder / "short.tar")
    flip_a_bit(verified.tarball)
    assert not verified.is_own_tarball(verified.tarball)


def test_a_silent_verifier_accepts_nothing(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(seed, "VERIFIER", Path("/dev/null"))
    assert not seed.read(folder).is_own_tarball(folder / "node.tar")


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"arch": "arm64"}, "x has the arch amd64"),
        ({"macs": []}, f"x has the mac {MAC}"),
        ({"serial": "S12"}, "x has the serial S1. This machine has: S12"),
        ({"clock": 0}, "earlier than the build"),
        ({"clock": 1 << 40}, "doit rekey x"),
    ],
)
def test_another_machine_or_time_is_refused(original: Path, change: dict[str, Any], reason: str) -> None:
    verified = seed.read(original)
    machine = Machine("amd64", ["52:54:00:00:00:01", MAC], "S1", time.time())
    check = Machine.check_clock if "clock" in change else Machine.check_identity
    check(machine, verified)
    with pytest.raises(AgentError, match=reason):
        check(machine._replace(**change), verified)
