"""Test the decisions of the follower and the activation, on a worker whose files are in a temporary folder."""

from __future__ import annotations

import json
import os
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from recipes.agent.host.identity import Machine
from recipes.agent.protocol import paths
from recipes.agent.protocol.generation import Generation
from recipes.agent.protocol.manifest import Manifest, Target
from recipes.agent.protocol.rollout import MachineReport, Rollout
from recipes.agent.protocol.rotation import CA, Keys, RotationStep
from recipes.agent.update import activation
from recipes.agent.update.follower import Follower

VERSIONS = {"kubernetes": "v1.37.1", "etcd": "v3.6.5", "runc": "v1.5.1"}
TARGET = Target("worker", "amd64", "10.0.0.2", "new-files", "tarball", "payload", "new", 0, 9, "")
MANIFEST = Manifest(Generation(7), VERSIONS, Keys(), [], "blob", {}, [], {"worker-1": TARGET})
WAITING = Rollout("digest", 7, started=1000.0, batch_percent=10, timeout=60, mode="forward")
ASSIGNED = replace(WAITING, assignments={"worker-1": "activate"})


class Worker:
    """A worker with the payload "old", and a fake installer.

    Attributes:
        unhealthy_release: The payload with which the worker is not healthy.
        installations: The option with which the installer was called, for each call.
    """

    def __init__(self) -> None:
        self.follower = Follower(Machine(node="worker-1", role="worker"))
        self.unhealthy_release = ""
        self.installations: list[str] = []
        self.set_installed("old")
        os.utime(paths.INSTALLED, (0, 0))

    def act(self, rollout: Rollout, manifest: Manifest = MANIFEST) -> MachineReport:
        return self.follower.act(rollout, manifest, [])

    def set_installed(self, release: str) -> None:
        Path(paths.CURRENT_PAYLOAD).unlink(missing_ok=True)
        Path(paths.CURRENT_PAYLOAD).symlink_to(release)
        Path(paths.INSTALLED).write_text(f"{release}-files\n")

    def install(self, system: object, command: list[str], *arguments: object, **options: object) -> int:
        option = command[command.index("install") + 1]
        self.installations.append(option)
        self.set_installed("new" if option == "--media" else "old")
        return 0

    def health_problems(self, *arguments: object) -> list[str]:
        return ["the kubelet is down"] if activation.installed_release() == self.unhealthy_release else []


class Clock:
    """A replacement for the module `time`, in which sleeping takes no real time."""

    now = 0.0

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds


@pytest.fixture
def worker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Worker:
    for name, value in list(vars(paths).items()):
        if name.isupper() and isinstance(value, str):
            Path(f"{tmp_path}{value}").parent.mkdir(parents=True, exist_ok=True)
            monkeypatch.setattr(paths, name, f"{tmp_path}{value}")
    Path(paths.VERSIONS).write_text(json.dumps(VERSIONS))
    Path(paths.UPDATE_ARTIFACT).touch()
    worker = Worker()
    package = "recipes.agent.update"
    monkeypatch.setattr(f"{package}.follower.prepare", Mock())
    monkeypatch.setattr(f"{package}.activation.start_unit", Mock())
    monkeypatch.setattr(f"{package}.activation.rollback", Mock())
    monkeypatch.setattr(f"{package}.activation.files.sync", Mock())
    monkeypatch.setattr(f"{package}.activation.transient_unit.run_in_unit", worker.install)
    monkeypatch.setattr(f"{package}.activation._health_problems", worker.health_problems)
    monkeypatch.setattr(f"{package}.activation.time", Clock())
    return worker


@pytest.mark.parametrize("rollout", [WAITING, replace(WAITING, assignments={"worker-1": "drain"})])
def test_a_prepared_machine_waits_for_its_assignment(worker: Worker, rollout: Rollout) -> None:
    assert worker.act(rollout) == MachineReport(phase="ready")
    assert activation.load() == activation.Activation()


def test_an_assigned_machine_is_updated_and_can_be_rolled_back(worker: Worker) -> None:
    assert worker.act(ASSIGNED).phase == "activating"
    stored = activation.load()
    assert (stored.target_node_files_digest, stored.previous_release) == ("new-files", "old")
    activation.main()
    assert worker.act(ASSIGNED).phase == "done"
    rollback = replace(ASSIGNED, mode="rollback", attempt=1)
    assert worker.act(rollback).phase == "activating"
    activation.main()
    assert worker.act(rollback).phase == "done"
    assert worker.installations == ["--media", "--previous"]


def test_an_unhealthy_machine_rolls_back_by_itself_and_tries_again_only_in_the_next_attempt(worker: Worker) -> None:
    worker.unhealthy_release = "new"
    worker.act(ASSIGNED)
    activation.main()
    report = worker.act(ASSIGNED)
    assert report.phase == "failed" and "the kubelet is down. The machine was rolled back" in report.reason
    assert worker.installations == ["--media", "--saved"]
    assert worker.act(replace(ASSIGNED, attempt=1)).phase == "activating"


def test_a_machine_that_was_installed_after_the_start_is_skipped(worker: Worker) -> None:
    worker.set_installed("other")
    assert worker.act(ASSIGNED).phase == "skipped"


def test_a_new_runc_needs_a_drain(worker: Worker) -> None:
    assert worker.act(WAITING, replace(MANIFEST, versions={**VERSIONS, "runc": "v1.5.2"})).needs_drain


def test_a_node_renews_its_credentials_when_new_keys_are_in_use(worker: Worker) -> None:
    worker.set_installed("new")
    Path(paths.KUBELET_CERTIFICATE).touch()
    manifest = replace(MANIFEST, keys=Keys(["first"], [CA], RotationStep.USE))
    assert worker.act(WAITING, manifest).phase == "stale"
    assert worker.act(replace(WAITING, assignments={"worker-1": "renew"}), manifest).phase == "activating"
    assert (activation.load().action, activation.load().renewed_keys) == ("renew", manifest.keys.number)
