import base64
import json
import shutil
import time
from contextlib import nullcontext, suppress
from dataclasses import replace
from itertools import count
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.cli import main as cli
from nodebake.agent.content.client import NotFoundError
from nodebake.agent.content.index import FINISHED, OFFERED, PREVIOUS, Entry, bundles_for_catch_up
from nodebake.agent.host import generations
from nodebake.agent.install import generation_record, main, move_from_0_3
from nodebake.agent.install.artifact import Artifact, Reason
from nodebake.agent.install.store import generation_store
from nodebake.agent.kube import masters
from nodebake.agent.volumes import directory
from nodebake.protocol import paths
from nodebake.protocol.artifacts import manifest
from nodebake.protocol.errors import InstallError, UpdateError
from nodebake.protocol.exit_codes import ExitCode
from nodebake.protocol.updates.ancestry import Head
from nodebake.protocol.updates.generation_record import Finished
from nodebake.protocol.updates.rollout import Rollout, RolloutState
from nodebake.protocol.updates.rotation import Keys, RotationStep
from nodebake.protocol.updates.target import latest
from tests.support.machines.machine import Killed, Machine, power_failure
from tests.support.updates.generations import FIRST, NEWEST, REKEYED, build, child, target_after

MOVED = child(NEWEST, 4)
ALL_MOVED = Finished(MOVED.generation, Keys(), {})
OLD_TARGET = "/var/lib/nodebake/target.json"
TIME_SERVERS = "/etc/systemd/timesyncd.conf.d/50-cluster.conf"
KEPT_OBJECTS = f"{paths.UPDATE_FOLDER}/objects/id.zip"


def artifact(machine: Machine, release: str, head: Head) -> Artifact:
    return machine.artifact(release, {paths.GENERATION: head.lineage.to_json()})


@pytest.fixture
def old(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> Machine:
    """Return a worker that Nodebake 0.3 has installed and updated twice."""
    with monkeypatch.context() as patch:
        patch.setattr(manifest, "FORMAT_SINCE", "0.1.0")
        patch.setattr(move_from_0_3, "is_needed", lambda _: False)
        for release, head in zip("abc", (FIRST, REKEYED, NEWEST), strict=True):
            assert machine.install(artifact(machine, release, head)) == 0
    assert len(generation_store.earlier(machine.system)) == 2
    machine.write("/var/lib/nodebake/cluster-generation.json", NEWEST.to_json())
    machine.write(OLD_TARGET, target_after("2 3").to_json())
    machine.write(TIME_SERVERS, "[Time]\n")
    machine.write(KEPT_OBJECTS, "values")
    return machine


def is_unconverted(machine: Machine) -> bool:
    return len(generation_store.earlier(machine.system)) == 2 and not machine.system.exists(paths.GENERATION_RECORD)


def as_control_plane(machine: Machine) -> Artifact:
    """Change the machine's role, and return the artifact for its move."""
    keys = json.dumps(Keys()._asdict())
    machine.write(paths.NODE_JSON, '{"role": "control-plane"}')
    machine.write(paths.KEY_STATE, keys)
    return machine.artifact("d", {paths.GENERATION: MOVED.lineage.to_json(), paths.KEY_STATE: keys})


def test_a_moved_machine_keeps_its_history_and_cannot_go_back(old: Machine, capsys: pytest.CaptureFixture[str]) -> None:
    assert old.install(artifact(old, "d", MOVED)) == 0

    assert generations.record(old.system).newest == NEWEST, "with the revoked credentials"
    assert not any(map(old.system.exists, (TIME_SERVERS, OLD_TARGET, KEPT_OBJECTS)))
    assert len(list(old.path(paths.GENERATIONS).iterdir())) == 1
    assert cli.main(["install", "--reason=rollback"]) == ExitCode.UNSAFE_VERSION
    assert "generation 4 has replaced Nodebake 0.3, and that move is one way" in capsys.readouterr().err

    assert old.install(artifact(old, "e", child(MOVED, 5))) == 0
    assert cli.main(["install", "--reason=rollback"]) == 0 and old.release == "d"
    move_from_0_3.check_rollback(old.system, 4)
    with pytest.raises(InstallError, match="one way"):
        move_from_0_3.check_rollback(old.system, 3)


@pytest.mark.parametrize("plans", ["", "2 3", "2 3?", "2 3 2"])
def test_no_plan_makes_a_generation_of_0_3_the_rollback_generation(old: Machine, plans: str) -> None:
    unmoved = replace(target_after(plans), etcd_cluster="etcd", keys_begun=3)
    old.write(OLD_TARGET, unmoved.to_json())
    old.install(artifact(old, "d", MOVED))

    target = latest([unmoved, generations.record(old.system).target])

    assert target and target.build == unmoved.build._replace(bundle="")
    assert (target.etcd_cluster, target.keys_begun) == ("etcd", 3)
    assert target.rollback_build is None and target.moved_to(build(4), 0).rollback_build is None


def test_a_dry_run_converts_nothing(old: Machine) -> None:
    new = artifact(old, "d", MOVED)
    assert cli.main(["install", f"--reason={Reason.APPLY}", "--check", str(new.folder)]) == 0
    assert is_unconverted(old)


@pytest.mark.slow
def test_a_move_can_be_interrupted_at_every_step(old: Machine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    states = []
    for step in count():
        machine = Machine(shutil.copytree(old.root, tmp_path / "copy", symlinks=True))
        monkeypatch.setattr(main, "System", lambda machine=machine: machine.system)
        new = artifact(machine, "d", MOVED)
        is_complete = False
        with suppress(Killed), power_failure(step):
            is_complete = machine.install(new) == 0
        if machine.path(paths.PENDING_ARTIFACT).is_symlink():
            assert machine.install() == 0, step
        assert machine.install(artifact(machine, "d", MOVED)) == 0, step
        assert generation_store.earlier(machine.system) == [], step
        states.append((generations.record(machine.system), machine.release, machine.path(TIME_SERVERS).exists()))
        shutil.rmtree(machine.root)
        if is_complete:
            break
    assert len(states) > 20 and all(state == states[-1] for state in states)


@pytest.mark.needs("root")
def test_an_empty_data_disk_does_not_count_as_replaced(old: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    disk = old.path("/srv/data")
    disk.mkdir(parents=True)
    old.write(paths.DECLARED_VOLUMES, "RequiresMountsFor=/srv/data\n")
    monkeypatch.setattr(directory, "_mount_points", lambda: [str(disk)])
    monkeypatch.setattr(directory, "run_checked", Mock())
    old.install(artifact(old, "d", MOVED))

    volume = directory.Directory(old.system, "/srv/data")
    with volume.locked():
        volume.hold_if_new()

    assert not volume.is_lost(bound_at=1000)


def test_a_machine_does_not_move_during_its_activation(old: Machine, capsys: pytest.CaptureFixture[str]) -> None:
    old.write(paths.ACTIVATION_UNIT, "")
    assert old.install(artifact(old, "d", MOVED)) == ExitCode.UNSAFE_VERSION
    assert "an update has not finished" in capsys.readouterr().err and is_unconverted(old)


@pytest.mark.parametrize("state", list(RolloutState))
def test_a_control_plane_moves_only_after_the_last_rollout_has_ended(old: Machine, state: RolloutState) -> None:
    new = as_control_plane(old)
    old.write(paths.LAST_ROLLOUT, json.dumps(Rollout("", 3, 0, 10, 600, state=state).document()))
    has_ended = state in (RolloutState.FINISHED, RolloutState.ABORTED)
    with nullcontext() if has_ended else pytest.raises(InstallError, match="an update has not finished"):
        move_from_0_3.check(old.system, new)


@pytest.mark.parametrize(
    ("plans", "is_refused"), [("", False), ("2 3", False), ("2 3 3?", False), ("2 3?", True), ("2 3 2", True)]
)
def test_the_move_repeats_no_withdrawn_update(old: Machine, plans: str, is_refused: bool) -> None:
    new = as_control_plane(old)
    old.write(OLD_TARGET, target_after(plans).to_json())
    with pytest.raises(InstallError, match="rolled back or aborted") if is_refused else nullcontext():
        move_from_0_3.check(old.system, new)


def test_the_target_from_a_moved_control_plane_does_not_stop_the_next_one(old: Machine) -> None:
    old.install(artifact(old, "d", MOVED))
    shared = generations.record(old.system).target
    assert shared and not shared.is_finished
    old.write(OLD_TARGET, shared.to_json())
    move_from_0_3.check(old.system, as_control_plane(old))


def test_a_move_that_is_repeated_right_after_its_commit_has_no_rollback_generation(
    old: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch, suppress(Killed):
        patch.setattr(main, "_finish", Mock(side_effect=Killed))
        old.install(artifact(old, "d", MOVED))
    assert old.install(artifact(old, "d", MOVED)) == 0
    assert generation_store.earlier(old.system) == []


@pytest.mark.parametrize("role", ["control-plane", "etcd"])
def test_no_machine_skips_a_round_of_a_key_rotation(old: Machine, role: str) -> None:
    new = as_control_plane(old)
    old.write(paths.NODE_JSON, json.dumps({"role": role}))
    old.write(paths.KEY_STATE, json.dumps(Keys(["id"], ["ca"], RotationStep.TRUST)._asdict()))
    with pytest.raises(InstallError, match="unfinished key rotation"):
        move_from_0_3.check(old.system, new)


class Cluster:
    """The shared records: a content store, the rollout's ConfigMap, and etcd."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, rollout: dict[str, object]) -> None:
        names = {FINISHED: "old", PREVIOUS: "lost", OFFERED: "new", "update/objects/id": "zip", "image/app": "old"}
        self.entries = {name: Entry(1, top, {}) for name, top in names.items()}
        self.api = Mock()
        self.etcd = Mock()
        config_map = {"metadata": {"resourceVersion": "7"}, "data": {"rollout": json.dumps(rollout)}}
        monkeypatch.setattr(move_from_0_3, "get_object", lambda *_: config_map)
        monkeypatch.setattr(move_from_0_3, "local_client", lambda _: self)
        monkeypatch.setattr(masters, "connect", lambda _: nullcontext(self.api))
        monkeypatch.setattr(generation_record, "ask_etcd", lambda _: Mock(member=self.etcd))
        monkeypatch.setattr(time, "sleep", Mock())

    def send(self, method: str, path: str) -> bytes:
        if path == "/blobs/lost":
            raise NotFoundError(path)
        return {
            "/entries": json.dumps(self.entries).encode(),
            "/blobs/old": b"# nodebake 1 update\n# needs 0.1.0\n",
            "/blobs/new": b"# nodebake 2 update\n# needs 0.4.0\n",
        }[path]

    def call(self, method: str, path: str, digests: list[str]) -> None:
        self.entries[path.removeprefix("/entries/")] = Entry(2, "".join(digests), {})


def test_the_shared_records_of_0_3_stay_until_all_control_planes_have_moved(
    old: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = Cluster(monkeypatch, {"most_ready_pods": -1})
    move_from_0_3.convert(old.system, as_control_plane(old))

    move_from_0_3.finish(old.system, None)

    assert not cluster.etcd.mock_calls and not cluster.api.mock_calls and all(e.top for e in cluster.entries.values())
    with pytest.raises(UpdateError, match="not all control planes have moved"):
        move_from_0_3.require_finished(old.system)

    for _ in range(2):
        move_from_0_3.finish(old.system, ALL_MOVED)

    move_from_0_3.require_finished(old.system)
    assert [name for name, entry in cluster.entries.items() if entry.top] == [OFFERED, "image/app"]
    assert bundles_for_catch_up(cluster.entries) == {OFFERED: "new"}
    assert [call.args[0] for call in cluster.api.call.mock_calls] == ["DELETE"]
    [generation, *_] = json.loads(base64.b64decode(cluster.etcd.call.call_args.args[1]["value"]))
    assert generation == [4, "Nodebake 0.4 refuses ISOs of 0.3: install a new ISO"]


def test_a_late_control_plane_keeps_a_rollout_of_0_4(old: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster(monkeypatch, Rollout("", 4, 0, 10, 600).document())
    move_from_0_3.convert(old.system, as_control_plane(old))
    move_from_0_3.finish(old.system, ALL_MOVED)
    assert not cluster.api.mock_calls
