"""The arguments, the throwaway build and the output of `doit rehearse`."""

from __future__ import annotations

from pathlib import Path

import pytest

from nodebake.builder.commands import cli, rehearse
from nodebake.builder.commands.arguments import command_line
from nodebake.builder.lab.rehearsal import miniature
from nodebake.builder.lab.rehearsal.verdicts import Status, Verdict
from nodebake.builder.site import lock_file
from nodebake.builder.site.context import Build
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.tasks.prepare import prepare_build
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.progress import Lines
from tests.support.cluster_files import NOW, SMALL, load


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Build:
    monkeypatch.setattr(command_line, "options", {})
    cluster = load(tmp_path, SMALL)
    host = BuildHost(build=tmp_path / "build", progress=Lines(), choices=lock_file.beside(cluster.file))
    return Build(cluster, host, tmp_path / "c.yaml.secrets", NOW)


def test_a_clone_without_the_store_gets_throwaway_keys(site: Build, tmp_path: Path) -> None:
    site.ownership.id_path.write_text("an existing cluster")
    site.host.choices.remember("tags", "app:1", "locked")
    before = {path: path.read_bytes() for path in tmp_path.iterdir()}
    build = site.throwaway(miniature.derive(site.cluster), tmp_path / "scratch")
    prepare_build(build)
    build.host.choices.remember("tags", "app:2", "new")
    assert build.host.choices.get("tags", "app:1") == "locked" and build.ownership.history_path.exists()
    assert {path: path.read_bytes() for path in tmp_path.iterdir() if path.name != "scratch"} == before


@pytest.mark.parametrize(
    ("manifest", "options", "problem"),
    [
        ("none.yaml", {}, "no such file"),
        (".", {}, "contains the cluster file"),
        ("c.yaml", {"timeout": "5m"}, "not a number"),
        ("c.yaml", {"images": "none"}, "does not exist"),
    ],
)
def test_bad_arguments_start_nothing(site: Build, manifest: str, options: dict[str, str], problem: str) -> None:
    command_line.options |= options
    with pytest.raises(BakeError, match=problem):
        rehearse.rehearse(site, [str(site.cluster.file.parent / manifest)])
    assert not site.host.build.exists()


def test_only_failures_fail_and_missing_images_can_be_pasted(site: Build, tmp_path: Path) -> None:
    rows = {"Pod a": Verdict(Status.READY), "Pod gpu": Verdict(Status.UNTESTABLE)}
    assert cli._report(rehearse.describe([], rows), as_json=True) == 0
    rows["Pod db"] = Verdict(Status.FAILED, "missing", ["quay.io/team/db:1"], log=["\x1b[2Jpanic"])
    result = rehearse.describe([], rows)
    assert cli._report(result, as_json=False) == 1
    assert "| \\x1b[2Jpanic" in result.text and "1 ready, 1 not testable, 1 failed" in result.text
    assert load(tmp_path, SMALL + result.text.rpartition("\n\n")[2]).images == ("quay.io/team/db:1",)
