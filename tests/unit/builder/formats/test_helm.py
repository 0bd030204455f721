"""Pack chart directories. integration/test_chart_checks.py compares the result with Helm's."""

from __future__ import annotations

from pathlib import Path

from nodebake.builder.formats import helm


def test_a_clone_is_packed_without_its_git_directory(tmp_path: Path) -> None:
    (tmp_path / "Chart.yaml").touch()
    plain = helm.archive(tmp_path)
    (tmp_path / ".git").mkdir()
    (tmp_path / ".git/config").write_text("url = https://user:token@git.example.internal/chart")
    assert helm.archive(tmp_path) == plain
