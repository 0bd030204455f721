"""The control groups of a lab: one for each machine, in every hierarchy that systemd-nspawn uses.

Their names contain the name of the lab's run, by which the cleanup after a killed run finds its processes and groups.
"""

import re
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from nodebake.builder.lab.host import LabError


def _hierarchies() -> Iterator[Path]:
    """Yield the mount points of cgroup v2 and, on hosts that still use cgroup v1, of systemd's own hierarchy."""
    for line in Path("/proc/self/mountinfo").read_text().splitlines():
        head, _, tail = line.partition(" - ")
        kind, _, options = tail.split(" ", 2)
        if kind == "cgroup2" or (kind == "cgroup" and "name=systemd" in options):
            yield Path(re.sub(r"\\040", " ", head.split(" ")[4]))


def folders(run: str) -> list[Path]:
    """Return the paths of the run's groups, which need not exist.

    Raises:
        LabError: No cgroup2 file system is mounted.
    """
    groups = [hierarchy / f"nodebake-lab-{run}" for hierarchy in _hierarchies()]
    if not groups:
        raise LabError(
            "cannot create control groups: no cgroup2 file system is mounted",
            remedy="run mount -t cgroup2 none /sys/fs/cgroup",
        )
    return groups


def create(run: str, machine: str) -> list[Path]:
    """Create new groups for a machine and return their paths. A process joins one by writing 0 to its cgroup.procs."""
    groups = []
    for folder in folders(run):
        _remove(folder / machine)  # left from before a power cut
        (folder / machine).mkdir(parents=True)
        _delegate(folder.parent)
        _delegate(folder)
        groups.append(folder / machine)
    return groups


def remove(run: str) -> None:
    """End all processes in the run's groups, and remove the groups.

    Raises:
        LabError: The processes do not end within 20 s.
    """
    for folder in folders(run):
        _remove(folder)


def _delegate(folder: Path) -> None:
    """Enable all available controllers for the groups below. There are none if cgroup v1 uses the controllers."""
    controllers = folder / "cgroup.controllers"
    for controller in controllers.read_text().split() if controllers.exists() else ():
        with suppress(OSError):  # refused for a group that has processes, such as a container's root group
            (folder / "cgroup.subtree_control").write_text(f"+{controller}")


def _remove(folder: Path) -> None:
    deadline = time.monotonic() + 20
    while folder.exists():
        with suppress(OSError):  # cgroup v1 has no such file; its processes are in a v2 group too
            (folder / "cgroup.kill").write_text("1")
        for path in sorted(folder.rglob("*"), key=lambda path: len(path.parts), reverse=True):
            with suppress(OSError):
                if path.is_dir():
                    path.rmdir()
        with suppress(OSError):
            folder.rmdir()
            return
        if time.monotonic() > deadline:
            raise LabError(
                "cannot remove this control group: its processes do not exit",
                where=folder,
                remedy="cgroup.procs in this directory lists their PIDs",
            )
        time.sleep(0.05)
