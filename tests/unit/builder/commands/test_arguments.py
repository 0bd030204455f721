"""Read the requested tasks from the command line."""

from __future__ import annotations

import pytest

from nodebake.builder.commands.arguments import command_line, is_update


@pytest.mark.parametrize(("tasks", "expected"), [("update node:worker-*", True), ("up*", True), ("node:*", False)])
def test_an_update_is_recognized_among_patterns(monkeypatch: pytest.MonkeyPatch, tasks: str, expected: bool) -> None:
    monkeypatch.setattr(command_line, "tasks", tasks.split())
    assert is_update() == expected
