"""Read the requested tasks from the command line, and return files after sudo."""

import os
from pathlib import Path

import pytest

from nodebake.builder.commands.arguments import _return_to_user, command_line, is_update


@pytest.mark.parametrize(("tasks", "expected"), [("update node:worker-*", True), ("up*", True), ("node:*", False)])
def test_an_update_is_recognized_among_patterns(monkeypatch: pytest.MonkeyPatch, tasks: str, expected: bool) -> None:
    monkeypatch.setattr(command_line, "tasks", tasks.split())
    assert is_update() == expected


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can change owners")
def test_after_sudo_root_keeps_only_the_disks_of_a_lab(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SUDO_UID", "4711")
    os.chown(tmp_path, 4711, 4711)
    Path("build/lab/runs/1234/control-1").mkdir(parents=True)
    _return_to_user(Path("ha.yaml.secrets"), Path("ha.yaml"), Path("ha.lock"))
    assert {path.name for path in tmp_path.rglob("*") if path.stat().st_uid == 0} == {"1234", "control-1"}
