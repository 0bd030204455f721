"""The machines of a running lab, and what a drill does to them: lose disks, start machines, attach a backup disk."""

import os
from collections.abc import Iterator, Sequence
from pathlib import Path

from nodebake.builder.lab.container import Container
from nodebake.builder.lab.host import LabError
from nodebake.builder.lab.namespaces import Namespaces
from nodebake.builder.lab.network import Switch
from nodebake.builder.model.cluster import Cluster, Node


class Machines:
    """The machines that have a disk, on a new switch.

    Methods that take a Cluster expect today's cluster file, which may have changed since the lab has started.

    Args:
        build: The folder of the built cluster, build/<cluster>.
        disks: The lab's folder, from runs.isolated().
    """

    def __init__(self, build: Path, cluster: Cluster, disks: Path, namespaces: Namespaces) -> None:
        self._build = build
        self._disks = disks
        self._namespaces = namespaces
        self._switch = Switch(cluster, namespaces)
        self._machines: dict[str, Container] = {}
        self._backup_path: str | None = None

    def __iter__(self) -> Iterator[Container]:
        return iter(self._machines.values())

    def start(self, cluster: Cluster, names: Sequence[str] = ()) -> list[Container]:
        """Power machines on, and return them at once. A machine without a disk gets an empty one, and its ISO.

        Args:
            names: Machines of the cluster file. Without names, start all machines that are off.

        Raises:
            BakeError: A machine is unknown or on, has no ISO, or does not fit the lab's network. None was started.
        """
        running = [machine.name for machine in self if machine.is_on or machine.wants_reboot]
        if already_on := [name for name in names if name in running]:
            raise LabError(
                f"cannot start {', '.join(already_on)}: already running",
                remedy=f"to reinstall, first run doit lab:lose {' '.join(already_on)}",
            )
        nodes = [cluster.node(name) for name in dict.fromkeys(names)] or cluster.nodes
        nodes = [node for node in nodes if node.name not in running]
        empty = [node for node in nodes if node.name not in self._machines]
        for node in empty:
            self._check_media(cluster, node)
            self._switch.add(node)
        for node in empty:
            self._machines[node.name] = self._create(cluster, node)
        started = [self._machines[node.name] for node in nodes]
        for machine in started:
            machine.power_on()
        return started

    def lose(self, names: Sequence[str] = ()) -> list[str]:
        """Cut the power of machines, and delete their disks. Return their names.

        Args:
            names: Without names, all machines lose their disks.

        Raises:
            LabError: The lab has no disk of such a machine. No disk was deleted.
        """
        if unknown := [name for name in names if name not in self._machines]:
            others = ", ".join(self._machines)
            raise LabError(
                f"cannot delete the disk of {', '.join(unknown)}: the lab has no such disk",
                remedy=f"use one of: {others}" if others else "start the machines with doit lab:start",
            )
        lost = [self._machines[name] for name in dict.fromkeys(names or self._machines)]
        for machine in lost:  # all at once, so that no machine reacts to the loss of another
            machine.crash()
        for machine in lost:
            machine.delete_disk()
            del self._machines[machine.name]
        return [machine.name for machine in lost]

    def attach_backup_disk(self, path: str) -> None:
        """Mount the lab's backup disk on the control planes and etcd machines, also on those that start later."""
        for machine in self:
            if machine.takes_backup_disk:
                machine.attach_backup_disk(path)
        self._backup_path = path

    def iso(self, name: str) -> Path:
        return self._build / "seeds" / f"{name}.iso"

    def _media(self, node: Node) -> list[Path]:
        payloads = [self._build / "payloads" / "payloads.iso"] if node.media == "thin" else []
        return [self.iso(node.name), *payloads]

    def _tarball(self, node: Node) -> Path:
        return self._build / "nodes" / f"{node.name}.tar"

    def _check_media(self, cluster: Cluster, node: Node) -> None:
        tarballs = [self._tarball(node)] if cluster.needs_passphrase(node) else []
        for file in (*self._media(node), *tarballs):
            if not file.exists():
                raise LabError(
                    f"cannot install {node.name}: this file does not exist",
                    where=os.path.relpath(file),
                    remedy=f"build it with doit node:{node.name} volume",
                )

    def _create(self, cluster: Cluster, node: Node) -> Container:
        machine = Container(node, self._disks / node.name, self._namespaces, self._switch)
        try:
            for iso in self._media(node):
                machine.drives.insert(iso)
            if cluster.needs_passphrase(node):
                machine.drives.add_tarball(self._tarball(node))
            if self._backup_path and machine.takes_backup_disk:
                machine.attach_backup_disk(self._backup_path)
        except LabError, OSError:
            machine.delete_disk()  # so that another attempt can create the disk again
            raise
        return machine
