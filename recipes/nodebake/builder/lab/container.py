"""A lab machine that is a systemd-nspawn container with systemd as its first process."""

from __future__ import annotations

import os
import shutil
import signal
from pathlib import Path

from nodebake.builder.lab import cgroups
from nodebake.builder.lab.host import PATH, Argument, LabError
from nodebake.builder.lab.machine import Machine
from nodebake.builder.lab.media import Drives
from nodebake.builder.lab.namespaces import Namespaces, children
from nodebake.builder.lab.network import Switch, card_name
from nodebake.builder.model.cluster import Node

SHIMS = Path(__file__).parent / "shims"
OS_ROOT = Path("/run/os")  # the mounted operating system image, in the lab's namespaces
# Folders below /var/lib that must not be on overlayfs: etcd's fsync and containerd's overlays need a real file system.
_WITHOUT_OVERLAY = ("containerd", "kubelet", "etcd")
# Device files for mounting layers, see tmpfiles.d(5). All machines share the devices, and each needs up to thirty.
# Bind mounts would slow down every start of a service with a sandbox.
_LOOP_DEVICES = "".join(f"b /dev/loop{number} 0660 - - - 7:{number}\n" for number in range(512))


class Container(Machine):
    """A container as a machine.

    Its disk is an overlay on the operating system image, so no installer runs. read(), write() and journal also work
    while the machine is off.
    """

    def __init__(self, node: Node, folder: Path, namespaces: Namespaces, switch: Switch) -> None:
        super().__init__(node, folder, namespaces, switch)
        self._disk = folder / "disk"
        self._pid: int | None = None
        for name in ("upper", "work", "disk", *_WITHOUT_OVERLAY):
            (folder / name).mkdir(parents=True)
        self._drives = Drives(folder / "drives")
        for link in node.network.links:
            # cloud-init passes `link-local: []` on to netplan, but not to systemd-networkd.
            drop_ins = folder / "upper/etc/systemd/network" / f"10-cloud-init-{card_name(link)}.network.d"
            drop_ins.mkdir(parents=True)
            (drop_ins / "90-lab.conf").write_text("[Network]\nLinkLocalAddressing=no\n")
        if node.serial is not None:
            (folder / "serial").write_text(f"{node.serial}\n")
        shutil.copytree(SHIMS, folder / "upper", dirs_exist_ok=True)
        wanted = folder / "upper/etc/systemd/system/sysinit.target.wants"  # not in shims/: a wheel cannot have links
        wanted.mkdir()
        (wanted / "lab-stand-ins.service").symlink_to("../lab-stand-ins.service")
        (folder / "upper/etc/tmpfiles.d").mkdir()
        (folder / "upper/etc/tmpfiles.d/90-lab.conf").write_text(_LOOP_DEVICES)
        for path in (folder / "upper").rglob("*"):
            if path.is_dir():
                path.chmod(0o755)  # the umask may have removed permissions; files keep the mode they have in Git
        self._mount_disk()

    def _mount_disk(self) -> None:
        """Mount the disk as an installed machine has it: /usr is read-only, except for /usr/local."""
        self._mount_overlay(OS_ROOT)
        self._namespaces.run(["cp", "--archive", self._disk / "usr/local", self._disk / "var/usrlocal"])
        self._namespaces.run(["mount", "--bind", OS_ROOT / "usr", self._disk / "usr"])
        self._namespaces.run(["mount", "--bind", self._disk / "var/usrlocal", self._disk / "usr/local"])

    def _mount_overlay(self, system: Path) -> None:
        layers = f"lowerdir={system},upperdir={self._folder / 'upper'},workdir={self._folder / 'work'}"
        self._namespaces.run(["mount", "-t", "overlay", "-o", layers, "lab", self._disk])

    # -- power --------------------------------------------------------------------------------------------------------

    def _boot(self) -> list[Argument]:
        network_namespace = self._switch.create_cards(self.node)
        groups = cgroups.create(self._folder.parent.name, self.name)
        enter_groups = "".join(f"echo 0 >{group}/cgroup.procs; " for group in groups)
        self._pid = None
        return ["sh", "-ec", f'{enter_groups}exec "$@"', "power", *self._nspawn(network_namespace)]

    def crash(self) -> None:
        os.kill(self.pid, signal.SIGKILL)
        self._wait_until_off(20)

    def shutdown(self, seconds: float = 120) -> None:
        os.kill(self.pid, signal.SIGRTMIN + 4)  # systemd's signal for poweroff, see systemd(1)
        self._wait_until_off(seconds)

    @property
    def pid(self) -> int:
        """The PID, on the host, of the container's init process.

        Raises:
            LabError: The machine is off.
        """
        if not self.is_on:
            raise LabError("the machine is off", where=self.name, remedy="call power_on() first")
        if self._pid is None:
            self._pid = self.wait(self._find_init, 20, "systemd starts")
        return self._pid

    def _find_init(self) -> int:
        assert self._process is not None
        pids = [self._process.pid]
        for pid in pids:
            pids += children(pid)
        return next((pid for pid in pids[1:] if _is_init(pid)), 0)

    def _nspawn(self, namespace: str) -> list[Argument]:
        binds = [f"--bind={self._folder / name}:/var/lib/{name}" for name in _WITHOUT_OVERLAY]
        binds += [f"--bind-ro={self._drives.volumes}:/dev/disk/by-label", "--bind=/dev/kmsg"]
        binds += [f"--bind-ro={self._drives.seed}:/var/lib/cloud/seed/nocloud", "--bind=/dev/loop-control"]
        if self.node.serial is not None:
            binds.append(f"--bind-ro={self._folder / 'serial'}:/run/lab/serial")
        return [
            "nsenter",
            f"--net=/run/netns/{namespace}",
            "--",
            "env",
            "SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1",
            "SYSTEMD_NSPAWN_API_VFS_WRITABLE=network",
            "systemd-nspawn",
            f"--directory={self._disk}",
            f"--machine={self.name}",
            f"--hostname={self.name}",
            "--boot",
            "--register=no",
            "--keep-unit",
            "--console=read-only",
            "--resolv-conf=off",
            "--link-journal=no",
            "--capability=all",
            "--system-call-filter=@keyring bpf",
            f"--network-namespace-path=/run/netns/{namespace}",
            *binds,
        ]

    def delete_disk(self) -> None:
        if not self.is_on:
            self._namespaces.run(["umount", "--recursive", self._disk])
        super().delete_disk()

    # -- drives --------------------------------------------------------------------------------------------------------

    def insert(self, iso: Path) -> None:
        self._drives.insert(iso)

    def add_tarball(self, tarball: Path) -> None:
        self._drives.add_tarball(tarball)

    def eject(self, label: str) -> None:
        self._drives.eject(label)

    # -- programs and files --------------------------------------------------------------------------------------------

    def _command(self, command: tuple[Argument, ...]) -> list[Argument]:
        words = ("sh", "-c", *command) if len(command) == 1 else command
        namespaces = ("--mount", "--uts", "--ipc", "--net", "--pid", "--cgroup", "--root", "--wd")
        environment = ("env", "-i", f"PATH={PATH}", "HOME=/root", "TERM=dumb", "LANG=C.UTF-8")
        return ["nsenter", f"--target={self.pid}", *namespaces, "--", *environment, *words]

    def write(self, path: str, text: str) -> None:
        command: list[Argument] = ["chroot", self._disk, "sh", "-c", 'mkdir -p "${1%/*}" && cat >"$1"', "write", path]
        self._namespaces.run(command, stdin=text)

    def read(self, path: str) -> str:
        return self._run_in_chroot("cat", path)

    @property
    def journal(self) -> str:
        return self._run_in_chroot("journalctl", "--no-pager", "--output=short-precise", "--merge")

    def _run_in_chroot(self, *command: str) -> str:
        return self._namespaces.run(["chroot", self._disk, *command], timeout=120).stdout

    def keep_logs(self, target: Path) -> None:
        super().keep_logs(target)
        for folder in ("cloud-init.log", "cloud-init-output.log", "pods", "kubernetes"):
            self._namespaces.run(["cp", "-rT", self._disk / "var/log" / folder, target / folder], check=False)


def _is_init(pid: int) -> bool:
    try:
        status = Path(f"/proc/{pid}/status").read_text()
        program = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")[0]
    except (FileNotFoundError, ProcessLookupError):
        return False
    ids = next(line for line in status.splitlines() if line.startswith("NSpid:")).split()
    return ids[-1] == "1" and b"nspawn" not in program
