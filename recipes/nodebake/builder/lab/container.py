"""A lab machine that is a systemd-nspawn container with systemd as its first process."""

import os
import shutil
import signal
import subprocess
from contextlib import suppress
from pathlib import Path

from nodebake.builder.lab import cgroups, host
from nodebake.builder.lab.host import PATH, Argument, LabError, wait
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
_BACKUP_DISK = "/run/lab/backup-disk"  # on the machines that can mount it
# systemd prefers this folder to /etc/systemd/system, so the lab's unit replaces the site's unit for the same path.
_WRITE_MOUNT_UNIT = f"""
unit=$(systemd-escape --path --suffix=mount "$1")
mkdir -p /etc/systemd/system.control/local-fs.target.wants
cd /etc/systemd/system.control
printf '%s\\n' [Mount] What={_BACKUP_DISK} "Where=$1" Options=bind [Install] WantedBy=local-fs.target >"$unit"
ln -sf "../$unit" local-fs.target.wants/
"""
_OFF_S = 60


def mount_image(namespaces: Namespaces, image: Path) -> None:
    """Mount the operating system image that all containers of a lab share."""
    namespaces.run(["mount", "-t", "squashfs", "-o", "loop,ro,X-mount.mkdir", image, OS_ROOT])


class Container:
    """A container as a machine. Its disk is an overlay on the operating system image, so no installer runs.

    Args:
        node: The cluster's node that runs on this machine.
        folder: A new folder for the machine's disk and drives.
        namespaces: The lab's namespaces.
        switch: The lab's network switch.
    """

    def __init__(self, node: Node, folder: Path, namespaces: Namespaces, switch: Switch) -> None:
        self.node = node
        self.name = node.name
        self._folder = folder
        self._namespaces = namespaces
        self._switch = switch
        self._console = folder / "console.log"
        self._disk = folder / "disk"
        self._backup_disk = folder.with_name(".backup-disk")  # one folder for all machines of the lab
        self._backup_disk.mkdir(parents=True, exist_ok=True)
        self._process: subprocess.Popen[bytes] | None = None
        for name in ("upper", "work", "disk", *_WITHOUT_OVERLAY):
            (folder / name).mkdir(parents=True)
        self.drives = Drives(folder / "drives")
        for link in node.network.links:
            # cloud-init passes `link-local` on to netplan, but not to systemd-networkd.
            drop_ins = folder / "upper/etc/systemd/network" / f"10-cloud-init-{card_name(link)}.network.d"
            drop_ins.mkdir(parents=True)
            link_local = "ipv6" if node.ipv6 else "no"
            (drop_ins / "90-lab.conf").write_text(f"[Network]\nLinkLocalAddressing={link_local}\nIPv6AcceptRA=no\n")
        if node.serial is not None:
            (folder / "serial").write_text(f"{node.serial}\n")
        shutil.copytree(SHIMS, folder / "upper", dirs_exist_ok=True)
        wanted = folder / "upper/etc/systemd/system/sysinit.target.wants"  # not in shims/: a wheel cannot have links
        wanted.mkdir()
        (wanted / "lab-stand-ins.service").symlink_to("../lab-stand-ins.service")
        (folder / "upper/etc/tmpfiles.d").mkdir()
        (folder / "upper/etc/tmpfiles.d/90-lab.conf").write_text(_LOOP_DEVICES)
        for path in (
            folder / "upper",
            *(folder / "upper").rglob("*"),
        ):  # the shims have the umask of their installation
            path.chmod(0o755 if path.stat().st_mode & 0o100 else 0o644)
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

    def power_on(self) -> None:
        """Power the machine on, and return at once."""
        with self._console.open("ab") as console:
            self._process = self._namespaces.start(self._boot(), stdout=console)

    def _boot(self) -> list[Argument]:
        network_namespace = self._switch.create_cards(self.node)
        groups = cgroups.create(self._folder.parent.name, self.name)
        enter_groups = "".join(f"echo 0 >{group}/cgroup.procs; " for group in groups)
        return ["sh", "-ec", f'{enter_groups}exec "$@"', "power", *self._nspawn(network_namespace)]

    def crash(self) -> None:
        """Cut the power. All processes on the machine end at once, without a signal that they could handle."""

        def is_off() -> bool:
            if pid := self.find_init():
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            return not self.is_on

        wait(is_off, _OFF_S, f"{self.name} is off", interval=0.02)
        self._switch.remove_cards(self.node)

    def delete_disk(self) -> None:
        """Delete the machine's disk and drives. Raise LabError if the machine is on."""
        if self.is_on:
            raise LabError("cannot delete the disk: the machine is on", where=self.name)
        self._namespaces.run(["umount", "--recursive", self._disk])
        shutil.rmtree(self._folder)

    @property
    def takes_backup_disk(self) -> bool:
        return self.node.role in ("control-plane", "etcd")

    def attach_backup_disk(self, path: str) -> None:
        """Mount the lab's backup disk, now and at each boot."""
        self._namespaces.run(["chroot", self._disk, "sh", "-ec", _WRITE_MOUNT_UNIT, "sh", path])
        if pid := self.find_init():
            script = 'systemctl daemon-reload && systemctl start "$1"'
            host.run(["nsenter", f"--target={pid}", "--mount", "--pid", "--root", "sh", "-c", script, "sh", path])

    @property
    def is_on(self) -> bool:
        return self._process is not None and self._process.poll() is None

    @property
    def wants_reboot(self) -> bool:
        """Return whether the machine went off for a reboot. systemd-nspawn then ends with exit code 133."""
        return self._process is not None and self._process.poll() == 133

    @property
    def console_file(self) -> Path:
        return self._console

    @property
    def console(self) -> str:
        return self._console.read_text(errors="replace") if self._console.exists() else ""

    @property
    def journal(self) -> str:
        """The system journal of all boots, which can also be read while the machine is off."""
        command: list[Argument] = ["chroot", self._disk, "journalctl", "--output=short-precise", "--merge"]
        return self._namespaces.run(command, check=False, timeout=120).stdout

    def find_init(self) -> int | None:
        """Return the host's PID of the container's init process; None if the machine is off or about to start."""
        if self._process is None or not self.is_on:
            return None
        pids = [self._process.pid]
        for pid in pids:
            if _is_init(pid):
                return pid
            pids += children(pid)
        return None

    def _nspawn(self, namespace: str) -> list[Argument]:
        binds = [f"--bind={self._folder / name}:/var/lib/{name}" for name in _WITHOUT_OVERLAY]
        binds += [f"--bind-ro={self.drives.volumes}:/dev/disk/by-label", "--bind=/dev/kmsg"]
        binds += [f"--bind-ro={self.drives.seed}:/var/lib/cloud/seed/nocloud", "--bind=/dev/loop-control"]
        if self.takes_backup_disk:
            binds.append(f"--bind={self._backup_disk}:{_BACKUP_DISK}")
        if self.node.serial is not None:
            binds.append(f"--bind-ro={self._folder / 'serial'}:/run/lab/serial")
        return [
            "nsenter",
            f"--net=/run/netns/{namespace}",
            "--",
            "env",
            "--ignore-environment",
            f"PATH={PATH}",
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
            "--settings=no",
            "--timezone=off",
            "--resolv-conf=off",
            "--link-journal=no",
            "--capability=all",
            "--system-call-filter=@keyring bpf",
            "--system-call-filter=~@module @swap clock_settime settimeofday",  # these would change the host
            f"--network-namespace-path=/run/netns/{namespace}",
            *binds,
        ]


def _is_init(pid: int) -> bool:
    try:
        status = Path(f"/proc/{pid}/status").read_text()
        program = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")[0]
    except FileNotFoundError, ProcessLookupError:
        return False
    ids = next(line for line in status.splitlines() if line.startswith("NSpid:")).split()
    return ids[-1] == "1" and b"nspawn" not in program
