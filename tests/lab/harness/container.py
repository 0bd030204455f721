"""The containers of `doit lab`, with the instruments that tests need."""

import os
import shutil
import signal
from pathlib import Path

from nodebake.builder.lab import container, media
from nodebake.builder.lab.host import PATH, Argument, LabError
from tests.lab.harness.machine import Machine
from tests.lab.harness.network import Switch


class Container(container.Container, Machine):
    """A container as a test's machine. read(), write() and journal also work while the machine is off."""

    _switch: Switch
    _pid = 0

    def power_on(self) -> None:
        Machine.power_on(self)
        self._pid = 0

    def shutdown(self, seconds: float = 120) -> None:
        os.kill(self.pid, signal.SIGRTMIN + 4)  # systemd's signal for poweroff, see systemd(1)
        self._wait_until_off(seconds)

    @property
    def pid(self) -> int:
        """The PID, on the host, of the container's init process. Raises LabError if the machine is off."""
        if not self.is_on:
            raise LabError("the machine is off", where=self.name, remedy="call power_on() first")
        if not self._pid:
            self._pid = self.wait(lambda: self.find_init() or 0, 20, "systemd starts")
        return self._pid

    def insert(self, iso: Path) -> None:
        if (self.drives.volumes / media.label(iso)).exists():
            self.eject(media.label(iso))
        self.drives.insert(iso)

    def eject(self, label: str) -> None:
        (self.drives.volumes / label).unlink()
        shutil.rmtree(self.drives.contents / label, ignore_errors=True)  # a damaged volume has no contents
        if label == "cidata":
            for document in self.drives.seed.iterdir():
                document.unlink()

    def _command(self, command: tuple[Argument, ...]) -> list[Argument]:
        words = ("sh", "-c", *command) if len(command) == 1 else command
        namespaces = ("--mount", "--uts", "--ipc", "--net", "--pid", "--cgroup", "--root", "--wd")
        environment = ("env", "-i", f"PATH={PATH}", "HOME=/root", "TERM=dumb", "LANG=C.UTF-8")
        parent = ("timeout", "--foreground", "0")  # see the lab's command `shell`
        return ["nsenter", "--no-fork", f"--target={self.pid}", *namespaces, "--", *environment, *parent, *words]

    def write(self, path: str, text: str) -> None:
        command: list[Argument] = ["chroot", self._disk, "sh", "-c", 'mkdir -p "${1%/*}" && cat >"$1"', "write", path]
        self._namespaces.run(command, stdin=text)

    def read(self, path: str) -> str:
        return self._namespaces.run(["chroot", self._disk, "cat", path], timeout=120).stdout

    def keep_logs(self, target: Path) -> None:
        super().keep_logs(target)
        for folder in ("cloud-init.log", "cloud-init-output.log", "pods", "kubernetes"):
            self._namespaces.run(["cp", "-rT", self._disk / "var/log" / folder, target / folder], check=False)
