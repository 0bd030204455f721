"""One machine: its disk, its faults, and the memory of its agent."""

import json
from dataclasses import dataclass, field, replace
from types import SimpleNamespace
from typing import cast

from nodebake.agent.host.system import System
from nodebake.agent.update.machine.activation import Action, Activation
from nodebake.agent.update.machine.convergence import LocalState, Step
from nodebake.protocol import paths
from nodebake.protocol.updates.generation_record import GenerationRecord
from nodebake.protocol.updates.rollout import MachineReport
from nodebake.protocol.updates.target import ClusterTarget, latest

from .media import Edition


@dataclass(frozen=True)
class Disk:
    """The state that a reinstallation replaces.

    Attributes:
        highest: The newest node files that the machine has had, also in an activation that has failed.
        os: The running slot, or "" if the machine has its own Linux.
        previous: The destination of `nodebake rollback`.
        rollback_build: The software with which the machine last left a target.
        finished: The last generation that was finished while this control plane had it.
    """

    software: Edition
    credentials: Edition
    highest: Edition
    os: str
    other_slot: str = ""
    previous: Edition | None = None
    rollback_build: Edition | None = None
    finished: Edition | None = None
    held_under: int | None = None
    is_emulating: bool = False
    is_new: bool = False
    target: ClusterTarget | None = field(default=None, repr=False)
    last: Activation = field(default_factory=Activation, repr=False)

    @property
    def record(self) -> GenerationRecord:
        return GenerationRecord(target=self.target, finished=self.finished.as_finished if self.finished else None)


@dataclass
class Machine:
    """One machine.

    Attributes:
        is_incompatible: Whether activations fail on this machine.
        has_budget: Whether a disruption budget refuses the eviction of the machine's pod.
        problem: Why this control plane is out of service, or "".
        prepared: The attempt and the step that the machine has staged.
        remaining_ticks: Time until the running activation ends.
        touched_at: When an operator last reinstalled the machine, or changed it by hand.
        reboots: Rollout.started for each restart that has succeeded.
    """

    name: str
    role: str
    zone: str
    iso: Edition
    disk: Disk
    highest_sequence: int = 0
    is_on: bool = True
    is_healthy: bool = True
    is_incompatible: bool = False
    has_pod: bool = True
    has_budget: bool = False
    problem: str = ""
    prepared: tuple[str, Step] | None = None
    remaining_ticks: int = 0
    report: MachineReport = field(default_factory=MachineReport)
    reported_at: float = 0
    touched_at: float = 0
    reboots: list[float] = field(default_factory=list)

    @property
    def has_kubelet(self) -> bool:
        return self.role in ("control-plane", "worker")

    @property
    def is_restarting(self) -> bool:
        last = self.disk.last
        return self.remaining_ticks > 0 and (bool(last.os_version) or last.action == Action.REBOOT)

    @property
    def local(self) -> LocalState:
        disk = self.disk
        return LocalState(
            name=self.name,
            role=self.role,
            software=disk.software.as_software,
            credentials=disk.credentials.digest,
            last=disk.last,
            kept=[edition.as_software for edition in (disk.rollback_build, disk.previous) if edition],
            highest_generation=disk.highest.number,
            has_reverted=disk.credentials.number < disk.highest.number,
            held_under=disk.held_under,
            is_emulating=disk.is_emulating,
            has_kubelet=self.has_kubelet,
            os_version=disk.os,
        )

    @property
    def system(self) -> System:
        """The few files that the checks of a plan read, in memory."""
        documents = {
            paths.KEY_STATE: self.disk.credentials.manifest.keys._asdict(),
            paths.VERSIONS: self.disk.software.manifest.versions,
        }
        files = SimpleNamespace(
            path=lambda name: SimpleNamespace(
                read_bytes=lambda: json.dumps(documents[name]).encode(),
                is_symlink=lambda: {paths.HEALTHY_ARTIFACT: not self.disk.is_new}[name],
            ),
            load=lambda name, reader, limit: {paths.GENERATION_RECORD: self.disk.record}[name],
            exists={paths.NEW_MACHINE: self.disk.is_new}.__getitem__,
        )
        return cast(System, files)

    def remember(self, target: ClusterTarget | None) -> None:
        if target != self.disk.target:
            self.disk = replace(self.disk, target=latest([target, self.disk.target]))

    def install(self, software: Edition, credentials: Edition, *, goes_back: bool = False) -> None:
        """Replace the node files, and keep the same earlier files as generation_store.commit()."""
        disk = self.disk
        assert credentials.number >= disk.credentials.number, f"credentials go back on {self.name}"
        # An ISO can have the keys of a round that has not finished. A new worker then starts like the other workers.
        if not (disk.is_new and self.role == "worker"):
            keys = credentials.manifest.keys
            assert keys.number >= disk.credentials.manifest.keys.number, f"keys go back on {self.name}"
        if not disk.is_new and software.settings != disk.software.settings:
            disk = replace(disk, previous=disk.software)
        builds = (disk.target.build, disk.target.previous) if disk.target else (disk.software.as_build,)
        if not goes_back and any(build and disk.software.number <= build.number < software.number for build in builds):
            disk = replace(disk, rollback_build=disk.software)
        if credentials.number > disk.highest.number:
            disk = replace(disk, highest=credentials)
        is_emulating = disk.is_emulating and software.kubernetes == disk.software.kubernetes
        self.disk = replace(disk, software=software, credentials=credentials, is_emulating=is_emulating)

    def hold(self, now: float) -> None:
        self.touched_at = now
        self.disk = replace(self.disk, held_under=self.disk.target.sequence if self.disk.target else 0)
