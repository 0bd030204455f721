"""The history names the Nodebake that built a site. Plans show that version, and an older Nodebake stops."""

from contextlib import nullcontext
from pathlib import Path
from unittest.mock import patch

import pytest

from nodebake.builder.site import facts, history, site_version
from nodebake.builder.site.context import Build
from nodebake.builder.util.errors import BakeError
from nodebake.protocol import descent
from tests.conftest import copy_project
from tests.support.build_host import FILE, Host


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
    old, new = (descent.Head(recorded.lineage, recorded.facts) for recorded in histories)
    plan = descent.describe(new, old)
    assert plan[0] == "built with Nodebake 1.3.0"
    assert "changed programs: nodebake (1.2.0 -> 1.3.0)" in plan
