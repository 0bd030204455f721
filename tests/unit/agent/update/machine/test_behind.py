"""Test when a control plane is behind, and which bundles it may install outside of a rollout."""

import json
from dataclasses import replace
from pathlib import Path
from unittest.mock import MagicMock, Mock

import pytest

from nodebake.agent.content.client import Client, ContentError
from nodebake.agent.content.index import FINISHED, OFFERED, STARTED
from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.identity import Machine
from nodebake.agent.host.system import System
from nodebake.agent.install import generation_record
from nodebake.agent.update.machine import behind, early_keys, offers
from nodebake.agent.update.machine.behind import Installed, reason
from nodebake.agent.update.machine.catch_up import CatchUp, is_suitable
from nodebake.protocol import paths
from nodebake.protocol.updates.ancestry import Head
from nodebake.protocol.updates.generation import Generation, Lineage
from nodebake.protocol.updates.generation_record import Finished, GenerationRecord
from nodebake.protocol.updates.rotation import ENCRYPTION, Keys, RotationStep
from nodebake.protocol.updates.target import Build, ClusterTarget
from nodebake.protocol.updates.update_round import UpdateRound
from tests.support.updates.follower import TARGET, VERSIONS, Worker

KEYS = Keys(["first"], [ENCRYPTION], RotationStep.USE)
CLUSTER = Finished(Generation(7), KEYS, {"kubernetes": "v1.37.1"})
MANIFEST = UpdateRound(Lineage(CLUSTER.generation), CLUSTER.versions, KEYS, {})
FORKED = replace(MANIFEST, lineage=Lineage(Generation(9, "fork")))
LATER = replace(MANIFEST, lineage=Lineage(Generation(8)))


@pytest.mark.parametrize(
    ("highest", "keys", "is_behind"),
    [
        (7, KEYS, False),
        (8, KEYS._replace(step=RotationStep.RETIRE), False),
        (6, KEYS, True),
        (9, KEYS._replace(step=RotationStep.TRUST), True),  # an ISO from `doit round=1`
        (9, KEYS._replace(rotations=["of another copy of the secret store"]), True),
    ],
)
def test_a_lower_generation_or_retired_keys_are_behind(highest: int, keys: Keys, is_behind: bool) -> None:
    local = Installed(Head(Lineage(Generation(highest))), keys)
    assert bool(reason(local, CLUSTER)) == is_behind
    assert reason(local, None) == "", "a new cluster has no record"


@pytest.mark.parametrize(
    ("entry", "manifest", "cluster", "expected"),
    [
        (OFFERED, MANIFEST, CLUSTER, True),
        (FINISHED, replace(MANIFEST, lineage=Lineage(Generation(6))), CLUSTER, False),
        (FINISHED, replace(MANIFEST, lineage=Lineage(Generation(7, "other"))), CLUSTER, False),
        (STARTED, LATER, CLUSTER, True),
        (OFFERED, LATER, CLUSTER, False),  # a dry run
        (STARTED, replace(LATER, keys=KEYS._replace(step=RotationStep.RETIRE)), CLUSTER, False),
        (STARTED, replace(LATER, versions={"kubernetes": "v1.38.0"}), CLUSTER, False),
        (STARTED, FORKED, CLUSTER, False),
        (FINISHED, FORKED, None, False),
        (FINISHED, MANIFEST, None, True),
        (STARTED, MANIFEST, None, False),
        (FINISHED, replace(MANIFEST, lineage=Lineage(Generation(2))), None, False),
    ],
)
def test_only_the_clusters_own_state_is_installed(
    entry: str, manifest: UpdateRound, cluster: Finished | None, expected: bool
) -> None:
    assert (
        is_suitable(entry, manifest, Installed(Head(Lineage(Generation(3))), Keys()), cluster, Head(LATER.lineage))
        == expected
    )


@pytest.mark.parametrize(
    ("is_new", "peer_round", "peer_serves", "may_serve"),
    [
        pytest.param(True, 3, True, False, id="an early ISO"),
        pytest.param(True, 3, False, False, id="an early ISO while the other API server restarts"),
        pytest.param(True, 0, False, True, id="a peer that is held back for its retired keys"),
        pytest.param(True, ContentError("no answer"), True, False, id="a serving peer with unknown keys"),
        pytest.param(True, 6, True, True, id="an old backup"),
        pytest.param(True, ContentError("no answer"), False, False, id="a peer that is off"),
        pytest.param(False, ContentError("no answer"), False, True, id="the first machine after a power cut"),
        pytest.param(False, 3, True, True, id="a survivor beside an old ISO"),
    ],
)
def test_a_new_control_plane_serves_only_with_keys_that_its_peers_accept(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    is_new: bool,
    peer_round: object,
    peer_serves: bool,
    may_serve: bool,
) -> None:
    system = System(tmp_path)
    write_atomic(system.path(paths.KEY_STATE), json.dumps(Keys(["first", "second"], [ENCRYPTION])._asdict()))
    write_atomic(system.path(paths.API_SERVERS), "control-2 192.0.2.2\n")
    if is_new:
        write_atomic(system.path(paths.NEW_MACHINE), "")
    record = GenerationRecord(
        None, ClusterTarget.first(Build(Generation(0))), Finished(Generation(0), Keys(["first"]), {})
    )
    monkeypatch.setattr(generation_record, "synchronize", Mock(return_value=record))
    monkeypatch.setattr("ssl.create_default_context", Mock())
    monkeypatch.setattr("socket.create_connection", MagicMock(side_effect=None if peer_serves else OSError))
    monkeypatch.setattr(Client, "call", Mock(side_effect=[peer_round] * 2))
    monkeypatch.setattr("nodebake.agent.update.machine.catch_up.run", Mock())
    monkeypatch.setattr(behind, "System", lambda: system)
    monkeypatch.setattr(behind, "time", Mock(sleep=Mock(side_effect=TimeoutError)))
    if may_serve:
        behind.wait_until_current()
    else:
        with pytest.raises(TimeoutError):
            behind.wait_until_current()
    catch_up = CatchUp(system, Machine(node="control-1", role="control-plane"), Mock())
    catch_up.reconcile()
    assert ("round=" in catch_up.problem) == system.exists(paths.NEW_MACHINE) == (not may_serve)


@pytest.mark.parametrize(
    ("peer_count", "cluster"),
    [
        pytest.param(0, Finished(Generation(1), Keys(), {}), id="the only control plane, with an old backup"),
        pytest.param(2, Finished(Generation(4), Keys(["first"]), {}), id="a backup with the current keys"),
        pytest.param(2, None, id="a new cluster"),
    ],
)
def test_a_new_control_plane_may_start_alone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, peer_count: int, cluster: Finished | None
) -> None:
    system = System(tmp_path)
    write_atomic(system.path(paths.NEW_MACHINE), "")
    peers = [Mock(call=Mock(side_effect=ContentError("no answer")))] * peer_count
    monkeypatch.setattr("nodebake.agent.update.machine.offers.control_planes", Mock(return_value=peers))
    monkeypatch.setattr("ssl.create_default_context", Mock())
    monkeypatch.setattr("socket.create_connection", Mock(side_effect=OSError))
    assert early_keys.problem(system, Keys(["first"]), cluster) == ""


def problem_of(worker: Worker, patch: pytest.MonkeyPatch, finished: UpdateRound) -> str:
    """Let the machine compare itself, as a control plane, with a cluster that has finished a bundle."""
    worker.write(paths.NODE_JSON, json.dumps({"node": "control-1", "role": "control-plane", "arch": "amd64"}))
    worker.write(paths.KEY_STATE, json.dumps(KEYS._asdict()))
    target = ClusterTarget.first(Build(finished.generation, kubernetes=finished.versions["kubernetes"]))
    record = GenerationRecord(Head(finished.lineage), target, Finished(finished.generation, KEYS, finished.versions))
    patch.setattr(generation_record, "synchronize", Mock(return_value=record))
    patch.setattr(offers, "find", Mock(return_value=[offers.Offer(FINISHED, finished, Mock())]))
    for name in ("run", "record_installation"):
        patch.setattr(f"nodebake.agent.update.machine.catch_up.{name}", Mock())
    catch_up = CatchUp(worker.system, Machine(node="control-1", role="control-plane"), Mock())
    catch_up.reconcile()
    return catch_up.problem


@pytest.mark.parametrize(
    ("role", "arch", "kubernetes", "problem"),
    [
        ("etcd", "amd64", "v1.37.1", "etcd on amd64"),
        ("control-plane", "arm64", "v1.37.1", "control-plane on arm64"),
        ("control-plane", "amd64", "v1.39.0", "v1.37.1 to v1.39.0"),
    ],
)
def test_catching_up_checks_role_and_versions_like_a_rollout(
    worker: Worker, monkeypatch: pytest.MonkeyPatch, role: str, arch: str, kubernetes: str, problem: str
) -> None:
    machines = {"control-1": TARGET._replace(role=role, arch=arch)}
    finished = replace(MANIFEST, machines=machines, versions=VERSIONS | {"kubernetes": kubernetes})
    assert problem in problem_of(worker, monkeypatch, finished)


@pytest.mark.parametrize(("kubernetes", "may_serve"), [("v1.37.0", True), ("v1.36.4", False)])
def test_a_later_iso_serves_unless_it_would_upgrade_kubernetes(
    worker: Worker, monkeypatch: pytest.MonkeyPatch, kubernetes: str, may_serve: bool
) -> None:
    worker.write(paths.NEW_MACHINE, "")
    finished = replace(MANIFEST, lineage=Lineage(Generation(5)), versions=VERSIONS | {"kubernetes": kubernetes})
    assert ("ISO has Kubernetes v1.37.1" in problem_of(worker, monkeypatch, finished)) != may_serve
    assert worker.system.exists(paths.NEW_MACHINE) != may_serve


@pytest.mark.parametrize(
    ("kubernetes", "is_new", "may_serve"),
    [
        pytest.param("v1.36.4", True, False, id="a withdrawn minor version"),
        pytest.param("v1.37.0", True, True, id="the cluster's minor version"),
        pytest.param("v1.36.4", False, True, id="a running control plane that waits for its turn to go back"),
    ],
)
def test_a_new_machine_does_not_serve_a_withdrawn_minor_version(
    worker: Worker, kubernetes: str, is_new: bool, may_serve: bool
) -> None:
    if is_new:
        worker.write(paths.NEW_MACHINE, "")
    before = Build(Generation(6), kubernetes=kubernetes)
    update = ClusterTarget.first(before).moved_to(Build(CLUSTER.generation, kubernetes="v1.37.1"), 1000)
    problem = behind.too_far_ahead(worker.system, update.moved_to(before, 2000), CLUSTER)
    assert (problem == "") == may_serve
