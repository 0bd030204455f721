"""Test `nodebake apply BUNDLE` with the real activation. test_catch_up.py reads real bundles."""

import json
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.cli import apply
from nodebake.agent.cli import main as cli
from nodebake.agent.install import transient_unit
from nodebake.agent.install.artifact import files_below
from nodebake.agent.update.machine import apply_bundle
from nodebake.builder.formats import targz
from nodebake.builder.formats.archive import Blob
from nodebake.builder.model.files import File
from nodebake.protocol import paths
from nodebake.protocol.artifacts.payload import NODE_FILES
from nodebake.protocol.exit_codes import ExitCode
from tests.support.machines.machine import Machine


def test_a_member_without_data_gets_its_files_and_is_left_for_the_recovery(
    machine: Machine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert machine.install(machine.artifact("a")) == 0
    staged = machine.artifact("b")
    sources = files_below(staged.node_files.root).items()
    packed, size = targz.pack([File(path, data=file.read_bytes()) for path, file in sources], mtime=1)
    bundle = Mock(packed_node_files=Mock(return_value=packed), carried=())
    bundle.manifest.machines = ["worker-1"]
    bundle.manifest.manifest_of.return_value = staged.payload.manifest("c", Blob.of(NODE_FILES, packed).part, size)

    def run_in_unit(system: object, command: list[str], title: str, detach_if: Callable[[], bool]) -> int:
        assert not detach_if(), "the old files are still in place"
        return cli.main(command[1:])

    monkeypatch.setattr(transient_unit, "run_in_unit", run_in_unit)
    monkeypatch.setattr(apply_bundle, "subprocess", Mock(run=lambda command: Mock(returncode=cli.main(command[1:]))))
    monkeypatch.setattr("nodebake.agent.update.bundle.Bundle", lambda *_: bundle)
    monkeypatch.setattr(apply, "require_root", Mock())
    for module in (apply, apply_bundle):
        monkeypatch.setattr(module, "System", lambda: machine.system)
    file = tmp_path / "update.tar"
    file.touch()
    assert cli.main(["apply", str(file)]) == ExitCode.USAGE, "a worker has no key"

    machine.write(paths.NODE_JSON, json.dumps({"clusterId": "c", "node": "worker-1", "role": "etcd"}))
    machine.write(paths.ETCD_ROSTER, "{}")
    machine.write(f"{paths.ETCD_MEMBER_DATA}/record.json", "{}")
    assert cli.main(["apply", str(file)]) == ExitCode.OK
    assert machine.release == "b" and not machine.system.exists(paths.STAGED_ARTIFACT)
    assert "sudo nodebake recover" in capsys.readouterr().out


def test_the_client_of_a_unit_ends_early_only_on_request() -> None:
    assert transient_unit._run_until(["sleep", "600"], lambda: True) == ExitCode.OK
    assert transient_unit._run_until(["false"], lambda: False) == ExitCode.FAILURE
