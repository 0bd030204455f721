"""`nodebake apply --dry-run` names the Kubernetes objects that an artifact deletes."""

from __future__ import annotations

import hashlib
import json
from pathlib import Path

import pytest

from recipes.agent.cli import main as cli
from recipes.agent.controller import inventory
from recipes.agent.install.artifact import Artifact
from recipes.agent.protocol import paths
from recipes.agent.protocol.exit_codes import ExitCode
from recipes.render.resources import resource
from recipes.util.compact_json import Object
from tests.support.machine import Machine


def artifact(machine: Machine, release: str, *objects: Object) -> Artifact:
    """Return an artifact with the operator's objects, and with one of Nodebake that is never deleted."""
    cluster = {
        "items": [resource("v1", "ConfigMap", f"own-{release}"), *objects],
        "digests": dict.fromkeys(map(inventory.title, objects), ""),
    }
    files = {"10-cluster.yaml": json.dumps(cluster)}
    files |= dict.fromkeys((inventory._RBAC_FILE, inventory._TOKENS_FILE), '{"items": []}')
    digests = {name: hashlib.sha256(text.encode()).hexdigest() for name, text in files.items()}
    files = {f"/etc/nodebake/objects/{name}": text for name, text in files.items()}
    return machine.artifact(release, {**files, paths.INVENTORY: json.dumps({"objects": digests})})


def test_the_check_names_what_is_deleted(
    machine: Machine, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(inventory, "parse", bytes)  # the machines do not matter here
    staying = resource("v1", "Secret", "staying")
    removed = [resource("v1", "Secret", "moved"), resource("v1", "PersistentVolumeClaim", "data")]
    assert machine.install(artifact(machine, "a", staying, *removed)) == 0
    new = artifact(machine, "b", staying, resource("v1", "Secret", "moved", namespace="shop"))
    assert cli.main(["install", "--check", str(new.folder)]) == 0
    assert "deletes these Kubernetes objects at once: Secret moved\n" in capsys.readouterr().out


@pytest.mark.parametrize("code", [ExitCode.OK, ExitCode.UNUSABLE_DISK])
def test_a_dry_run_only_checks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: ExitCode) -> None:
    program = tmp_path / "first-boot"
    program.write_text(f'#!/bin/sh\necho "$@" >{tmp_path}/arguments\nexit {code:d}\n')
    program.chmod(0o755)
    monkeypatch.setattr(paths, "FIRST_BOOT", str(program))
    assert cli.main(["apply", "--dry-run", str(tmp_path)]) == code
    assert (tmp_path / "arguments").read_text() == f"check --media {tmp_path}\n"
