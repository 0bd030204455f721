"""`nodebake apply --dry-run` only checks an artifact."""

from pathlib import Path

import pytest

from nodebake.agent.cli import main as cli
from nodebake.protocol import paths
from nodebake.protocol.exit_codes import ExitCode


@pytest.mark.parametrize("code", [ExitCode.OK, ExitCode.UNUSABLE_DISK])
def test_a_dry_run_only_checks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: ExitCode) -> None:
    program = tmp_path / "first-boot"
    program.write_text(f'#!/bin/sh\necho "$@" >{tmp_path}/arguments\nexit {code:d}\n')
    program.chmod(0o755)
    monkeypatch.setattr(paths, "FIRST_BOOT", str(program))
    assert cli.main(["apply", "--dry-run", str(tmp_path)]) == code
    assert (tmp_path / "arguments").read_text() == f"check --media {tmp_path}\n"
