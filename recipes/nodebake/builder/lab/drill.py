"""The lab's side of `doit lab:lose`, `doit lab:start` and `doit lab:attach`."""

import os
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from pathlib import Path

from nodebake.builder.clusterfile import validation
from nodebake.builder.lab import control, relay
from nodebake.builder.lab.container import Container
from nodebake.builder.lab.host import LabError, wait
from nodebake.builder.lab.machines import Machines
from nodebake.builder.model.cluster import Cluster

_INIT_S = 60  # until a container has its first process


class Drill:
    """Each action reads the cluster file again, because the operator adds machines and the backup target there.

    Args:
        folder: The folder with the lab's commands, build/<cluster>/lab.
        supervise: Updates the file in which the lab's commands find machines.
    """

    def __init__(self, folder: Path, cluster_file: Path, machines: Machines, supervise: Callable[[], None]) -> None:
        self._folder = folder
        self._cluster_file = cluster_file
        self._machines = machines
        self._supervise = supervise

    @property
    def actions(self) -> dict[str, control.Action]:
        return {"lose": self.lose, "start": self.start, "attach": lambda _: self.attach()}

    def lose(self, names: Sequence[str]) -> str:
        lost = self._machines.lose(names)
        self.publish()
        lines = [f"{name} is off, and its disk is deleted." for name in lost] or ["No machine has a disk."]
        return "\n".join([*lines, "To power on with empty disks: doit lab:start"])

    def start(self, names: Sequence[str]) -> str:
        had_disk = {machine.name for machine in self._machines}
        started = self._machines.start(self._cluster(), names)
        for machine in started:
            wait(machine.find_init, _INIT_S, f"{machine.name} boots")
        self.publish()
        lines = []
        for machine in started:
            source = "its disk" if machine.name in had_disk else os.path.relpath(self._machines.iso(machine.name))
            lines.append(
                f"{machine.name} boots from {source}. To watch: tail -F {os.path.relpath(self._console(machine))}"
            )
        return "\n".join(lines) or "All machines are running."

    def attach(self) -> str:
        target = self._cluster().backup_target
        if target is None or target.path is None:
            raise LabError(
                "cannot attach the backup disk: the cluster file has no backup target that is a file system",
                where=os.path.relpath(self._cluster_file),
                remedy="set kubernetes: {etcd: {backupTarget: {disk: LABEL=backups}}}",
            )
        self._machines.attach_backup_disk(target.path)
        return f"The backup disk is mounted at {target.path} on each control plane and etcd machine."

    def publish(self) -> None:
        """Bring the lab's folder up to date with the machines: their processes, consoles and API servers."""
        self._supervise()
        relay.set_machines(self._folder, [machine.node for machine in self._machines])
        for link in self._folder.glob("*.console"):
            link.unlink()
        for machine in self._machines:
            self._console(machine).symlink_to(machine.console_file)

    def _console(self, machine: Container) -> Path:
        return self._folder / f"{machine.name}.console"

    def _cluster(self) -> Cluster:
        return validation.load(self._cluster_file, now=datetime.now(UTC), skips_secrets=True)
