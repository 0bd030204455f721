"""Test that a machine with the cluster's public key runs nothing from installation media that others have signed."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from nodebake.builder.artifacts import seed
from nodebake.builder.lab import media
from nodebake.builder.lab.host import Argument
from nodebake.builder.lab.namespaces import Namespaces
from nodebake.builder.model.cluster import Node
from tests.conftest import Project
from tests.lab.harness.checks import wait_machine_installed
from tests.lab.harness.container import Container
from tests.lab.harness.lab import Lab
from tests.lab.harness.machine import Machine
from tests.lab.harness.network import Switch
from tests.lab.harness.scenario import BOOT, Baker, Debian13, shorten_wait_for_network, switched_on

NAME = "trust"
REFUSED = "the seed on the volume cidata is not signed by a key that this system trusts"


def trusting(tarball: Path) -> type[Container]:
    """Return a class of machines with this tarball unpacked on the disk.

    Their cloud-init finds the seed only on the volume "cidata". Other containers also have its files in a folder.
    """

    class Trusting(Debian13):
        def __init__(self, node: Node, folder: Path, inside: Namespaces, switch: Switch) -> None:
            super().__init__(node, folder, inside, switch)
            inside.run(["tar", "-xzf", tarball, "-C", self._disk])

        def _nspawn(self, namespace: str) -> list[Argument]:
            words = super()._nspawn(namespace)
            return [word for word in words if not str(word).endswith(":/var/lib/cloud/seed/nocloud")]

    return Trusting


@pytest.fixture
def project(bake: Baker) -> Project:
    """A project with a baked cluster, and `other.iso`: the same cluster file baked with another cluster's keys."""
    copy = bake.project
    bake.write(NAME)
    bake.run(NAME, "secrets=other-store")
    shutil.copy(copy.root / f"build/{NAME}/seeds/only.iso", copy.root / "other.iso")
    shutil.rmtree(copy.root / "build" / NAME)  # it was baked with the other keys
    copy.forget(NAME)
    copy.remember(NAME)
    bake.run(NAME)
    return copy


@pytest.fixture
def lab(bake: Baker, project: Project) -> Iterator[Lab]:
    with switched_on(bake, NAME, trusting(project.root / "build" / NAME / "trust.tar.gz")) as lab:
        shorten_wait_for_network(lab.machine("only"))  # a machine that refuses its ISO gets no network
        yield lab


def unpack(iso: Path, folder: Path) -> Path:
    media.unpack(iso, folder)
    return folder


def assert_refused(machine: Machine, iso: Path, message: str) -> None:
    """Boot the machine from this ISO, and assert that it is refused before cloud-init reads it."""
    machine.insert(iso)
    machine.power_on()
    machine.wait(lambda: message in machine.console, 60, "the console says that the ISO is refused")
    up = ("systemctl", "is-active", "multi-user.target")
    machine.wait(lambda: machine.run(*up).returncode == 0, 240, "the machine has booted")
    for path in ("/pwned", "/var/lib/nodebake", "/etc/systemd/system/nodebake-first-boot.service"):
        machine.run(f"test ! -e {path}")
    machine.run("test ! -e /var/lib/cloud/instance")
    assert machine.run("systemctl", "is-active", "cloud-init-local.service", check=False).stdout.strip() == "inactive"
    machine.crash()


def test_a_system_with_the_clusters_key_refuses_foreign_media(project: Project, lab: Lab, tmp_path: Path) -> None:
    machine = lab.machine("only")
    own_iso = lab.build / "seeds" / "only.iso"
    assert_refused(machine, project.root / "other.iso", REFUSED)

    documents = {"user-data": b"#cloud-config\nbootcmd: [[touch, /pwned]]\n", "meta-data": b"instance-id: x\n"}
    documents["network-config"] = b"version: 2\n"
    (tmp_path / "note").write_text("of a stranger")
    plain = seed.write_iso(
        {**documents, "note": tmp_path / "note"}, tmp_path / "plain.iso", label=seed.LABEL, mtime=1_790_000_000
    )
    assert_refused(machine, plain, "manifest: the file is missing")

    # The seed's documents are from the right cluster, but the artifact is not. First boot refuses the artifact.
    own_seed = unpack(own_iso, tmp_path / "own-seed")
    other_seed = unpack(project.root / "other.iso", tmp_path / "other-seed")
    shutil.copy(other_seed / "node.tar", own_seed)
    contents = {path.name: path if path.suffix == ".tar" else path.read_bytes() for path in own_seed.iterdir()}
    machine.insert(seed.write_iso(contents, tmp_path / "mixed.iso", label=seed.LABEL, mtime=1_790_000_000))
    machine.power_on()
    machine.wait(lambda: "which this system does not trust" in machine.console, 120, "first boot refuses the artifact")
    machine.run("test ! -e /opt/nodebake -a ! -e /etc/nodebake")

    machine.insert(own_iso)
    wait_machine_installed(machine, BOOT)
    assert "which this system trusts" in machine.console
