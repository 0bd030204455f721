"""Pack chart directories. integration/applications/test_chart_checks.py compares the result with Helm's."""

import os
from pathlib import Path

import pytest

from nodebake.builder.formats import helm
from nodebake.builder.util.errors import BakeError


def test_a_clone_is_packed_without_its_git_directory(tmp_path: Path) -> None:
    (tmp_path / "Chart.yaml").touch()
    plain = helm.archive(tmp_path)
    (tmp_path / ".git").mkdir()
    (tmp_path / ".git/config").write_text("url = https://user:token@git.example.internal/chart")
    assert helm.archive(tmp_path) == plain


@pytest.fixture
def chart(tmp_path: Path) -> Path:
    for name in ("secrets/key", "chart/Chart.yaml", "chart/.git/config", "chart/charts/sub/Chart.yaml"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text("*")
    return tmp_path / "chart"


@pytest.mark.parametrize(
    ("name", "target", "reason"),
    [
        ("key", "../secrets/key", "leaves the directory"),
        ("files", "../secrets", "leaves the directory"),
        (".helmignore", "../secrets/key", "leaves the directory"),
        ("charts/sub/values.yaml", "/proc/self/environ", "leaves the directory"),
        ("key", "key", "is broken"),
        ("login", ".git/config", "the chart leaves out"),
        ("charts/sub/loop", "..", "could form a loop"),
    ],
)
def test_a_link_cannot_add_a_file_of_the_site(chart: Path, name: str, target: str, reason: str) -> None:
    (chart / name).symlink_to(target)
    with pytest.raises(BakeError, match=f"{name}.*{reason}"):
        helm.archive(chart)


def test_hard_links_and_pipes_are_refused_unless_they_are_ignored(chart: Path) -> None:
    (chart / "key").hardlink_to(chart / "../secrets/key")
    with pytest.raises(BakeError, match="key is a hard link"):
        helm.archive(chart)
    (chart / ".helmignore").write_text("key")
    assert helm.archive(chart)
    os.mkfifo(chart / "pipe")
    with pytest.raises(BakeError, match="pipe is not a regular file"):
        helm.archive(chart)
