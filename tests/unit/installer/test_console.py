from __future__ import annotations

from pathlib import Path

from nodebake.installer.console import Console, progress_line
from nodebake.protocol.errors import AgentError


def test_each_console_shows_an_error_once_and_without_control_characters(tmp_path: Path) -> None:
    devices = [tmp_path / "screen", tmp_path / "serial"]
    for device in devices:
        device.touch()
    console = Console([tmp_path / "missing", *devices])
    for _ in range(2):
        console.report(AgentError("label \x1b[2J", "remedy"))
    assert {device.read_text() for device in devices} == {"\nNodebake: label ?[2J\n  -> remedy\n"}


def test_progress_has_the_time_left() -> None:
    assert progress_line(0, 0, 1).endswith("0% of 0 MB")
    assert progress_line(10**8, 4 * 10**8, 60) == "  [#####               ] 25% of 400 MB, about 3 min left"
    assert "99%" in progress_line(2, 1, 1)
