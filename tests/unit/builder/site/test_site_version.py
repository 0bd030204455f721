"""The history names the Nodebake that built a site. Plans show that version, and an older Nodebake stops."""

from contextlib import nullcontext
from pathlib import Path
from unittest.mock import patch

import pytest

from nodebake.builder.commands.validate import run_checks
from nodebake.builder.site import facts, history, site_version
from nodebake.builder.site.context import Build
from nodebake.builder.util.errors import BakeError
from nodebake.protocol.updates import ancestry
from tests.conftest import copy_project
from tests.support.builder.build_host import FILE, Host


def build_with(version: str, folder: Path) -> Build:
    host = Host(folder)
    with patch.object(facts, "NODEBAKE_VERSION", version), patch.object(Build, "code", version):
        return host.record(host.file("ha.yaml"))


@pytest.mark.parametrize(
    ("built", "running", "is_refused"),
    [
        ("1.2.0", "1.2.0", False),
        ("1.2.0.dev0", "1.2.0", False),
        ("0.9.0", "0.10.0", False),
        ("1.2.0", "1.2.0.dev0", True),
        ("1.2.1", "1.2.0", True),
        ("another scheme", "1.2.0", True),
    ],
)
def test_only_an_older_nodebake_refuses_a_site(built: str, running: str, is_refused: bool, tmp_path: Path) -> None:
    file = build_with(built, tmp_path).cluster.file
    with patch.object(site_version, "NODEBAKE_VERSION", running):
        site_version.check(file, {"nodebake"})
        with pytest.raises(BakeError, match="accept=libc6,nodebake") if is_refused else nullcontext():
            site_version.check(file, {"libc6"})


@pytest.mark.parametrize(
    ("earlier", "since", "warns"),
    [
        ("0.4.0", None, True),
        ("0.3.0 0.4.1", None, True),
        ("0.4.0 0.6.0", None, True),
        ("0.4.0 0.6.0", 2, False),
        ("0.4.0 0.5.0", None, False),
        ("0.3.0", None, False),
    ],
)
def test_a_build_and_validate_warn_about_a_skipped_release(
    earlier: str, since: int | None, warns: bool, tmp_path: Path
) -> None:
    for version in earlier.split():
        file = build_with(version, tmp_path).cluster.file
    host = Host(tmp_path)
    assert ("[skipped-release]" in run_checks(host.create_build(file, since=since)).text) == warns
    entries = host.update(file, since=since).host.progress.warning_log.entries
    assert any("Update to Nodebake 0.5.0 first" in warning.text for warning in entries) == warns


@pytest.mark.slow
def test_the_refusal_precedes_changes_of_the_site_and_errors_about_new_keys(tmp_path: Path) -> None:
    project = copy_project(tmp_path)
    build = build_with("99.0", project.clusters)
    before = build.ownership.history()
    assert "install Nodebake 99.0" in project.doit("rekey", "admin.conf", fails=True).stdout
    assert build.ownership.history() == before
    build.cluster.file.write_text(f"{FILE}laterFeature: true\n")
    assert "install Nodebake 99.0" in project.doit("validate", fails=True).stdout


def test_the_plan_names_the_version(tmp_path: Path) -> None:
    histories = [history.recorded(build_with(version, tmp_path)) for version in ("1.2.0", "1.3.0")]
    old, new = (ancestry.Head(recorded.lineage, recorded.facts) for recorded in histories)
    plan = ancestry.describe(new, old)
    assert plan[0] == "built with Nodebake 1.3.0"
    assert "changed programs: nodebake (1.2.0 -> 1.3.0)" in plan
