"""Test that the deadlines of a rollout count from the last progress, and that repeated work does not count."""

import os
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.kube.client import ApiError
from nodebake.agent.update.coordinator import key_rotation
from nodebake.agent.update.coordinator.main import Coordinator
from nodebake.agent.update.coordinator.scheduler import HelmProgress, Observation, advance
from nodebake.agent.update.machine.follower import Follower
from nodebake.protocol import paths
from nodebake.protocol.updates.rollout import MachineReport, Phase, Rollout, RolloutState
from nodebake.protocol.updates.rotation import ENCRYPTION, RotationStep
from tests.support.updates.coordinator import STARTED, Cluster, overwrite
from tests.support.updates.follower import Clock

OFFER = Rollout("digest", 2, 1.0, batch_percent=10, timeout=600)
READY = MachineReport(phase=Phase.READY)
QUEUED = MachineReport()


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr("time.monotonic", clock.monotonic)
    monkeypatch.setattr("time.sleep", clock.sleep)
    return clock


def minutes_until_the_end(rollout: Rollout, reports_at: Callable[[int], list[MachineReport]]) -> int:
    for minute in range(1, 1000):
        reports = {f"worker-{number}": report for number, report in enumerate(reports_at(minute))}
        rollout = advance(rollout, Observation(dict.fromkeys(reports, "worker"), reports, elapsed=60))
        if not rollout.is_active:
            return minute
    raise AssertionError("the wait never ends")


@pytest.mark.slow
def test_an_offer_lasts_while_5000_machines_become_ready() -> None:
    def reports_at(minute: int) -> list[MachineReport]:
        return ([READY] * 50 * minute + [QUEUED] * 5000)[:5000]

    assert minutes_until_the_end(OFFER, reports_at) == 100 + 71


@pytest.mark.parametrize("state", [RolloutState.OFFERED, RolloutState.UPDATING])
def test_downloads_that_share_the_network_count_before_any_is_complete(state: RolloutState) -> None:
    def reports_at(minute: int) -> list[MachineReport]:
        return [replace(QUEUED, is_downloading=minute <= 213)] * 150  # 150 times 10 GB at 1 Gbit/s

    assert minutes_until_the_end(replace(OFFER, state=state), reports_at) == 213 + 71


def test_a_flapping_machine_does_not_extend_an_offer() -> None:
    assert minutes_until_the_end(OFFER, lambda minute: [READY if minute % 2 else QUEUED]) == 1 + 71


@pytest.mark.parametrize("path", [f"{paths.BLOBS}/digest.part", f"{paths.UPDATE_FOLDER}/digest.os"])
def test_a_machine_reports_new_bytes_but_no_repeated_download(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, clock: Clock, path: str
) -> None:
    system = System(tmp_path)
    follower = Follower(system, Mock(role="worker"), Mock())
    monkeypatch.setattr(follower, "_round", Mock())
    monkeypatch.setattr(follower, "act", Mock(return_value=QUEUED))
    write_atomic(system.path(path), "")
    for mebibytes, is_progress in ((1, False), (3, True), (3, False), (0, False), (2, False), (4, True)):
        os.truncate(system.path(path), mebibytes << 20)
        clock.sleep(100)
        follower._follow(OFFER, [])
        assert follower._report.is_downloading == is_progress


def test_each_helm_release_has_the_whole_timeout(cluster: Cluster, clock: Clock) -> None:
    cluster.reports["worker-1"] = MachineReport(phase=Phase.DONE)
    cluster.commit.unapplied_objects.return_value = "waiting for Helm"
    coordinator = Coordinator(cluster.system, "control-1", cluster.content)
    for finished in (*range(37), 36, 36):
        assert cluster.rollout.is_active
        cluster.commit.helm_progress.return_value = HelmProgress(finished)
        clock.sleep(40)
        coordinator.reconcile()
    assert cluster.rollout.state == RolloutState.PAUSED


@pytest.mark.parametrize("is_refused", [False, True])
def test_encrypting_secrets_may_take_hours_but_retrying_may_not(
    cluster: Cluster, tmp_path: Path, clock: Clock, is_refused: bool
) -> None:
    def patch(*_: object, **__: object) -> None:
        clock.sleep(50)
        if is_refused:
            raise ApiError(500, f"the webhook failed at {clock.now}")

    def run(*_: object) -> Iterator[str]:
        secrets = [{"metadata": {"namespace": "shop", "name": str(number)}} for number in range(100)]
        api = Mock(items=Mock(return_value=secrets), call=patch)
        return key_rotation.update_objects(cluster.system, api, Mock(step=RotationStep.USE, kinds=[ENCRYPTION]))

    cluster.reports["worker-1"] = MachineReport(phase=Phase.DONE)
    cluster.commit.run.side_effect = run
    overwrite(tmp_path, replace(STARTED, state=RolloutState.COMMITTING))
    coordinator = Coordinator(cluster.system, "control-1", cluster.content)
    for _ in range(102):
        coordinator.reconcile()
    assert cluster.rollout.state == (RolloutState.PAUSED if is_refused else RolloutState.FINISHED)


def test_only_a_machine_that_is_named_as_busy_extends_an_offer() -> None:
    assert minutes_until_the_end(OFFER, lambda _: [MachineReport(phase=Phase.DONE, is_downloading=True)]) == 71
