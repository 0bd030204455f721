"""The Linux namespaces of a lab: PID, mount, network and IPC.

The first process in the namespaces reads from a pipe that only this Python process holds open. When this process ends,
even by SIGKILL, the pipe closes and the first process ends too. The kernel then ends all other processes in the
namespaces and removes their mounts.
"""

import subprocess
import time
from collections.abc import Sequence
from pathlib import Path
from typing import IO

from nodebake.builder.lab import host
from nodebake.builder.lab.host import Argument, LabError

# The lab has its own /run, so that its network namespaces' names and systemd-nspawn's locks do not mix with the host's.
_INIT = """
set -e
mount -t tmpfs -o mode=0755 lab /run
mkdir -p /run/netns /run/systemd/nspawn
echo 1 >/proc/sys/net/ipv6/conf/all/disable_ipv6
echo 1 >/proc/sys/net/ipv6/conf/default/disable_ipv6
ip link set lo up
trap '' CHLD # the kernel then removes orphaned processes that end, instead of keeping them as zombies
echo ready
exec cat >/dev/null
"""
_KINDS = ("--pid", "--mount", "--net", "--ipc")


class Namespaces:
    def __init__(self) -> None:
        self._process = subprocess.Popen(
            ["unshare", *_KINDS, "--fork", "--kill-child=KILL", "--mount-proc", "sh", "-c", _INIT],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            start_new_session=True,  # Ctrl-C must reach only the parent process, which then ends the lab cleanly
            text=True,
        )
        assert self._process.stdout is not None
        if self._process.stdout.readline() != "ready\n":
            errors = self._process.communicate()[1].strip()
            raise LabError(
                f"cannot create the lab's namespaces: {errors}", remedy="run the lab as root, and not in a container"
            )
        (self.pid,) = children(self._process.pid)  # the first process in the namespaces; its PID on the host

    @property
    def is_running(self) -> bool:
        return self._process.poll() is None

    def path(self, path: str | Path) -> Path:
        """Return the path by which this process can open a path of the lab's mount namespace."""
        return Path(f"/proc/{self.pid}/root{path}")

    def command(self, command: Sequence[Argument]) -> list[Argument]:
        """Return the command line that runs a command in the namespaces."""
        return ["nsenter", f"--target={self.pid}", *_KINDS, "--", *command]

    def run(
        self, command: Sequence[Argument], *, check: bool = True, stdin: str | None = None, timeout: float = 60
    ) -> subprocess.CompletedProcess[str]:
        return host.run(self.command(command), check=check, stdin=stdin, timeout=timeout)

    def start(
        self, command: Sequence[Argument], stdout: IO[bytes] | int = subprocess.DEVNULL
    ) -> subprocess.Popen[bytes]:
        """Start a process in the namespaces and return at once. The process ends with the lab at the latest.

        Args:
            command: The program and its arguments.
            stdout: Receives both the standard output and the standard error of the process.
        """
        return subprocess.Popen(
            self.command(command),
            stdin=subprocess.DEVNULL,
            stdout=stdout,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )

    def close(self) -> None:
        """End all processes in the namespaces."""
        self._process.kill()  # unshare's --kill-child then kills the first process
        self._process.communicate()
        deadline = time.monotonic() + 10
        while Path(f"/proc/{self.pid}").exists() and time.monotonic() < deadline:
            time.sleep(0.01)


def children(pid: int) -> list[int]:
    """Return the host's PIDs of a process's children; none if the process has ended."""
    try:
        return [
            int(word)
            for path in Path(f"/proc/{pid}/task").iterdir()
            for word in (path / "children").read_text().split()
        ]
    except FileNotFoundError, ProcessLookupError:
        return []
