"""Read the requested tasks from the command line, and return files after sudo."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from nodebake.builder.commands.arguments import _return_to_user, command_line, is_update
from nodebake.builder.commands.new import create_site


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
    Path("build/downloads").symlink_to(tmp_path)
    Path("ha.lock").touch()
    _return_to_user(Path("build"), Path("ha.lock"), Path("missing.id"))
    assert {path.name for path in tmp_path.rglob("*") if path.lstat().st_uid == 0} == {"1234", "control-1"}


@pytest.mark.needs("root")
@pytest.mark.parametrize("is_valid", [True, False])
def test_the_first_command_under_sudo_leaves_nothing_to_root(tmp_path: Path, is_valid: bool) -> None:
    site = tmp_path / "fra1"
    create_site(site, {"subnet": "192.168.10.0/24"})
    if not is_valid:
        (site / "fra1.yaml").write_text("name: [")
    for path in (tmp_path, *tmp_path.rglob("*")):
        os.chown(path, 4711, 4712)
    homes = {f"XDG_{kind}_HOME": str(tmp_path / kind) for kind in ("CACHE", "DATA", "STATE")}
    environment = {**os.environ, **homes, "SUDO_UID": "4711", "SUDO_GID": "4712"}
    result = subprocess.run([sys.executable, "-m", "doit", "admin"], cwd=site, env=environment, capture_output=True)
    assert (result.returncode == 0) == is_valid, result.stderr
    assert (site / "build/.lock").exists() and (site / "fra1.id").exists() == is_valid
    assert [path for path in tmp_path.rglob("*") if path.lstat().st_uid != 4711] == []


@pytest.mark.needs("root")
def test_a_users_mount_point_keeps_the_files_of_root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SUDO_UID", "4711")
    (tmp_path / "disk/lost+found").mkdir(parents=True)
    os.chown(tmp_path / "disk", 4711, 4711)
    _return_to_user(tmp_path / "disk")
    assert (tmp_path / "disk/lost+found").stat().st_uid == 0
