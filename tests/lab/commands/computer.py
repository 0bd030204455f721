"""An operator's computer in QEMU: Debian 13 with its standard kernel, systemd, AppArmor, cgroup v2 and swap.

Builds would take hours there, so this host puts the built project and its Python environment on the disk.
That includes Python itself, which must have a directory of its own, because Debian 13 has an older one.
"""

import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.metadata import requires, version
from pathlib import Path

from nodebake.builder.lab import host
from nodebake.builder.lab.host import LAB, Argument
from nodebake.builder.site.fingerprint import LIBRARIES, digest
from tests.conftest import Project
from tests.lab.harness import rootfs
from tests.lab.harness.virtual import USER, SlowClock, access, key

PYTHON = "/opt/venv/bin/python"
_SET_UP = f"""
useradd --create-home {USER}
echo '{USER} ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/{USER}
mkdir /home/{USER}/.ssh
cat >/home/{USER}/.ssh/authorized_keys
ssh-keygen -A
systemd-machine-id-setup
printf '[Match]\\nName=en*\\n[Network]\\nAddress=%s/24\\n' "$1" >/etc/systemd/network/50-wired.network
fallocate --length 256M /swap
chmod 600 /swap
mkswap /swap
echo '/swap none swap sw 0 0' >/etc/fstab
ln -sf /dev/null /etc/tmpfiles.d/tmp.conf # the project may be below /tmp
systemctl mask tmp.mount
/opt/python/bin/python3 -m venv /opt/venv
{PYTHON} -m pip install --no-index /wheels/*
"""


class Computer(SlowClock):
    """Call install() and add() before power_on()."""

    def install(self) -> None:
        """Create the disk, with Debian and Nodebake's dependencies. A copy is kept for later tests."""
        self.memory = 4096
        root = rootfs.obtain(rootfs.COMPUTER)
        dependencies = [requirement for requirement in requires("nodebake") or () if "extra ==" not in requirement]
        dependencies += [f"{name}=={version(name)}" for name in LIBRARIES]  # other versions would build again
        inputs = [root, sys.version, dependencies, _SET_UP, self.node.address, access()]
        kept = LAB / "disks" / f"{digest({'computer': inputs})[:16]}.raw"
        if not kept.exists():
            self._create(root, dependencies)
            kept.parent.mkdir(exist_ok=True)
            (self._folder / "disk.raw").rename(kept)
        host.run(["cp", kept, self._folder / "disk.raw"])

    def _create(self, root: Path, dependencies: list[str]) -> None:
        host.run(["mkfs.ext4", "-q", "-d", root, self._folder / "disk.raw", "20G"])
        wheels = self._folder / "wheels"
        download = [sys.executable, "-m", "pip", "download", "--only-binary=:all:"]
        host.run([*download, f"--dest={wheels}", *dependencies])
        with self._mounted() as disk:
            self._namespaces.run(["mv", wheels, disk])
            self._namespaces.run(["cp", "--archive", Path(sys.base_prefix).resolve(), disk / "opt/python"])
            command: list[Argument] = ["chroot", disk, "sh", "-ec", _SET_UP, "sh", str(self.node.address)]
            self._namespaces.run(command, stdin=key().with_suffix(".pub").read_text(), timeout=900)

    def add(self, project: Project) -> None:
        """Copy a project to the same path on the disk, with the cached files that its records name."""
        cache = project.root / "build/downloads"
        records = [*project.root.glob("build/*/*/*.json"), *project.clusters.glob("*.lock")]
        digests = {digest for record in records for digest in re.findall("[0-9a-f]{64}", record.read_text())}
        cached = [file for file in (cache / "sha256").resolve().iterdir() if file.name in digests]
        with self._mounted() as disk:
            self._namespaces.run(["cp", "--archive", "--parents", project.root, *cached, disk], timeout=600)
            commands: list[list[Argument]] = [
                ["ln", "-sfn", cache.resolve(), cache],
                [PYTHON, "-m", "compileall", project.root / "recipes/nodebake"],
                ["chown", "-R", f"{USER}:", project.root, cache.resolve()],
                ["chmod", "a+x", *project.root.parents],
            ]
            for command in commands:
                self._namespaces.run(["chroot", disk, *command], timeout=300)

    @contextmanager
    def _mounted(self) -> Iterator[Path]:
        disk = self._folder / "disk"
        self._namespaces.run(["mount", "-o", "loop,nobarrier,X-mount.mkdir", self._folder / "disk.raw", disk])
        yield disk
        self._namespaces.run(["umount", disk], timeout=600)

    def _hardware(self) -> list[Argument]:
        root = rootfs.obtain(rootfs.COMPUTER)
        boot: list[Argument] = ["-kernel", root / "vmlinuz", "-initrd", root / "initrd.img"]
        drive = f"if=virtio,format=raw,cache=unsafe,discard=unmap,file={self._folder / 'disk.raw'}"
        return [*boot, "-append", "root=/dev/vda rw console=ttyS0 quiet", "-drive", drive]
