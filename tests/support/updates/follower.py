"""A worker with the real follower and a fake installer, and an update for that worker."""

import json
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

from nodebake.agent.host import identity
from nodebake.agent.host.identity import Machine
from nodebake.agent.host.system import System
from nodebake.agent.install.artifact import Reason
from nodebake.agent.update.machine.follower import Follower
from nodebake.protocol import paths
from nodebake.protocol.machine.restarts import Impact
from nodebake.protocol.updates.generation import Generation, Lineage
from nodebake.protocol.updates.rollout import Assignment, MachineReport, Rollout, RolloutState
from nodebake.protocol.updates.rotation import Keys
from nodebake.protocol.updates.target import Build, ClusterTarget
from nodebake.protocol.updates.update_round import MachineEntry, UpdateRound

VERSIONS = {"kubernetes": "v1.37.1", "etcd": "v3.6.5", "runc": "v1.5.1"}
TARGET = MachineEntry("worker", "amd64", "10.0.0.2", "new-files")
MANIFEST = UpdateRound(Lineage(Generation(7)), VERSIONS, Keys(), {"worker-1": TARGET})
UPDATE = ClusterTarget.first(Build(Generation(6))).moved_to(Build(Generation(7, "new"), "digest"), 1000)
WAITING = Rollout("digest", 7, started=1000.0, batch_percent=10, timeout=60, state=RolloutState.UPDATING, target=UPDATE)
ASSIGNED = replace(WAITING, assignments={"worker-1": Assignment.ACTIVATE})
ROLLBACK = replace(ASSIGNED, started=2000.0, is_rollback=True, target=UPDATE.moved_to(Build(Generation(6)), 2000))


class Worker:
    """A worker with the payload "old", and a fake installer.

    Attributes:
        unhealthy_release: The payload with which the worker is not healthy.
        new_release: The payload that the update installs. The update always changes the settings.
        impact: The result of the preparation.
        installations: The reason of each activation.
    """

    def __init__(self, root: Path) -> None:
        self.system = System(root)
        self.write(paths.VERSIONS, json.dumps(VERSIONS))
        self.write(paths.KUBELET_CERTIFICATE, "")
        self.follower = Follower(self.system, Machine(node="worker-1", role="worker"), Mock(problems=[]))
        self.unhealthy_release = ""
        self.new_release = "new"
        self.impact = Impact(["kubelet.service"])
        self.clock = Clock()
        self.probe = Mock(check=Mock(return_value=None))
        self.installations: list[Reason] = []
        self.set_installed("old")

    def act(self, rollout: Rollout, manifest: UpdateRound = MANIFEST) -> MachineReport:
        return self.follower.act(rollout, manifest, [])

    def write(self, name: str, text: str) -> None:
        self.system.path(name).parent.mkdir(parents=True, exist_ok=True)
        self.system.path(name).write_text(text)

    def set_installed(self, build: str) -> None:
        self.write(paths.NODE_JSON, json.dumps({"release": self.new_release if build == "new" else build}))
        self.write(paths.SETTINGS, f"{build}-settings\n")
        self.write(paths.INSTALLED, f"{build}-files\n")
        self.write(paths.GENERATION, Lineage(Generation(7 if build == "new" else 6)).to_json())
        self.system.path(paths.CREDENTIALS_SOURCE).unlink(missing_ok=True)

    def install(self, system: System, reason: Reason, title: str, *, seconds: int) -> None:
        self.installations.append(reason)
        self.set_installed("new" if reason == Reason.UPDATE else "old")
        if reason == Reason.ROLLBACK:
            self.write(paths.CREDENTIALS_SOURCE, json.dumps(MANIFEST.lineage.document() | {"digest": "new-files"}))

    def health_problems(self, *arguments: object) -> list[str]:
        return ["the kubelet is down"] if identity.release(self.system) == self.unhealthy_release else []


class Clock:
    """A replacement for the module `time`, in which sleeping takes no real time."""

    now = 0.0

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds
