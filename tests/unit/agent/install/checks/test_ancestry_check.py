"""Test which generations an installation takes, on a machine that reaches no control plane."""

import io
import json
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.cli import apply
from nodebake.agent.cli import main as cli
from nodebake.agent.host import generations
from nodebake.agent.install.artifact import Artifact
from nodebake.protocol import paths
from nodebake.protocol.exit_codes import ExitCode
from nodebake.protocol.updates.ancestry import Head
from nodebake.protocol.updates.generation_record import GenerationRecord
from tests.support.machines.machine import Machine
from tests.support.updates.follower import VERSIONS
from tests.support.updates.generations import ADOPTION, FIRST, FORK, NEWEST, REKEYED


def artifact(machine: Machine, head: Head) -> Artifact:
    files = {
        paths.GENERATION: head.lineage.to_json(),
        paths.FACTS: json.dumps(head.facts),
        paths.VERSIONS: json.dumps(VERSIONS),
    }
    return machine.artifact(head.generation.digest, files)


@pytest.mark.parametrize("head", [REKEYED, FORK], ids=["ancestor", "fork"])
def test_a_machine_only_moves_forward_even_after_a_rollback(machine: Machine, head: Head) -> None:
    for installed in (FIRST, NEWEST):
        assert machine.install(artifact(machine, installed)) == 0
    assert cli.main(["install", "--reason=rollback"]) == 0
    assert machine.install(artifact(machine, head)) == ExitCode.REFUSED_GENERATION
    assert generations.running(machine.system) == FIRST.generation
    assert machine.install(artifact(machine, NEWEST)) == 0


def test_a_machine_with_a_fork_is_repaired_once_it_has_met_the_cluster(machine: Machine) -> None:
    assert machine.install(artifact(machine, FORK)) == 0
    assert generations.record(machine.system).newest is None
    generations.remember(machine.system, GenerationRecord(NEWEST))
    assert machine.install(artifact(machine, REKEYED)) == 0
    assert cli.main(["install", "--reason=rollback"]) == ExitCode.NO_MEDIA
    assert machine.install(artifact(machine, FORK)) == ExitCode.REFUSED_GENERATION


@pytest.mark.parametrize(("answer", "expected"), [("y", NEWEST), (NEWEST.generation.digest, ADOPTION)])
def test_apply_shows_an_adoption_and_asks_for_the_id(
    machine: Machine,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    answer: str,
    expected: Head,
) -> None:
    def run(command: list[str]) -> Mock:
        return Mock(
            returncode="check" in command
            and cli.main(["install", "--reason=apply", "--check", str(artifact(machine, ADOPTION).folder)])
        )

    assert machine.install(artifact(machine, NEWEST)) == 0
    generations.remember(machine.system, GenerationRecord(NEWEST))
    monkeypatch.setattr(apply, "_change", lambda *_: machine.install(artifact(machine, ADOPTION)))
    monkeypatch.setattr(apply, "subprocess", Mock(run=run))
    monkeypatch.setattr(apply, "Path", machine.path)
    monkeypatch.setattr("sys.stdin", io.StringIO(answer))
    apply.apply([tmp_path], dry_run=False)
    assert "may undo its changes\nreplaced credentials: admin.conf" in capsys.readouterr().out
    cluster = generations.record(machine.system).newest
    assert cluster and cluster.generation == generations.running(machine.system) == expected.generation
    assert not machine.path(paths.TYPED_ID).exists()
