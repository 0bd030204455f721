"""ISOs with the real installer and a fake payload, and fixtures for an emulated server that starts them."""

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from nodebake.builder.artifacts import seed
from nodebake.builder.artifacts.operating_system.image import OsImage
from nodebake.builder.artifacts.operating_system.media import BootFiles
from nodebake.builder.clusterfile import validation
from nodebake.builder.lab import host
from nodebake.builder.model.cluster import Arch
from nodebake.builder.sources import records
from nodebake.protocol.artifacts.disk_layout import ROOT_START
from tests.lab.harness.lab import Lab
from tests.lab.harness.scenario import Baker, temporary_baker
from tests.lab.harness.server import FAILURES, Server, server
from tests.support.builder import artifacts
from tests.support.install.installer import seed_documents

NAME = "worker-1"
STARTED = "Nodebake: starting slot a"
REFUSALS = (*FAILURES, "  -> ")
# With the fake payload, first boot would try again forever, and cloud-init would delay each start.
END_FIRST_BOOT = """set -e
systemctl is-active cloud-final
systemctl disable --now --no-reload nodebake-first-boot
touch /etc/cloud/cloud-init.disabled
touch /var/lib/nodebake/accounts.json  # without this file, sshd starts only after ten minutes
"""


class Media:
    """Writes ISOs with the real operating system and the real installer."""

    def __init__(self, bake: Baker, arch: Arch = "amd64", cluster: str = "worker", *lines: str) -> None:
        file = bake.write(cluster, *lines)
        file.write_text(file.read_text().replace("role: worker\n", f"role: worker\n    arch: {arch}\n"))
        self.cluster = validation.load(file, now=datetime.now(UTC))
        bake.run(cluster, "os")
        bake.project.share_choices(cluster)
        self.folder = bake.project.root / "build" / cluster
        self.system = OsImage.from_record(records.read_fetched(self.folder / f"os/{arch}.json"))
        self.iso = self.folder / "seeds" / f"{NAME}.iso"
        self._secrets = artifacts.secrets(self.folder, self.cluster)

    def write(self, **changes: Any) -> Path:
        """Write the machine's ISO, with these changes to its Node."""
        node = self.cluster.node(NAME)._replace(**changes)
        tarball = self.folder / "node.tar"
        boot = BootFiles.from_image(self.system)
        contents = {**seed_documents(self.cluster, node, self._secrets, boot.parts, tarball), **boot.contents}
        return seed.write(contents, tarball, self.iso, mtime=artifacts.MTIME)


@pytest.fixture(scope="module")
def media(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Media]:
    with temporary_baker(tmp_path_factory.mktemp("installer") / "project") as bake:
        yield Media(bake)


@pytest.fixture
def machine(media: Media) -> Iterator[Server]:
    media.write()
    with Lab(media.folder, media.cluster, Server) as lab:
        yield server(lab, NAME)


def power_cycle(machine: Server) -> None:
    machine.crash()
    machine.power_on()


def wait_for_login(machine: Server) -> str:
    """Wait until SSH works. Return the console's output up to the login prompt."""
    output = machine.expect("login:")
    machine.wait(lambda: machine.run("true"), 200, "SSH works")
    return output


def check_quotas(machine: Server, mount_point: str) -> None:
    """Assert that a file system is XFS, and enforces project quotas."""
    state = machine.run("xfs_quota", "-x", "-c", "state -p", mount_point).stdout
    assert "Enforcement: ON" in state, state


@contextmanager
def root_partition(machine: Server) -> Iterator[str]:
    """Yield a device on the host for the root partition of a machine that is off."""
    device = host.run(["losetup", "--find", "--show", f"--offset={ROOT_START}", machine.disks[0].path]).stdout.strip()
    try:
        yield device
    finally:
        host.run(["losetup", "--detach", device])
