"""`doit info` and `doit diff` for sites that have a history and receipts."""

import json
import re
import shutil
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import pytest

from nodebake.builder.commands import installed, main
from nodebake.builder.commands.arguments import command_line
from nodebake.builder.commands.result import Result
from nodebake.builder.commands.sites import Directory
from nodebake.builder.site import receipts
from nodebake.builder.site.context import Build
from nodebake.protocol.updates.deadlines import ROTATE, Deadline
from nodebake.protocol.updates.receipt import Machines, Receipt, Release
from tests.support.builder.build_host import NOW, Host
from tests.support.sites import many_sites


@pytest.fixture
def builds(tmp_path: Path) -> list[Build]:
    """Three sites with two generations. Only the first has a receipt, from a rollback."""
    host = Host(tmp_path)
    for base in ("", "kubelet: {maxPods: 90}\n"):
        files = many_sites.write(tmp_path, base, ams1="", fra1="", lon1="")
        builds = [host.record(file) for file in files]
    first = builds[0].ownership.history().records[0].generation
    receipt = Receipt(
        "ams1",
        builds[0].secrets.cluster_id,
        NOW - timedelta(days=12),
        first,
        is_finished=True,
        is_rollback=True,
        base=first,
        kubernetes="v1.37.1",
        machines=Machines(5, 4, 5),
        problems={"machine": 1},
        last_backup=NOW - timedelta(days=13),
        next_expiry=Deadline(NOW + timedelta(days=31), ROTATE),
        releases=[Release("shop/web", "nginx", "1.2.3", "deployed")],
    )
    receipts.path(builds[0]).parent.mkdir()
    receipts.path(builds[0]).write_text(receipt.to_json())
    return [host.create_build(file) for file in files]


def rows(result: Result) -> list[list[str]]:
    return [re.split("  +", line) for line in result.text.splitlines()[1:4]]


def test_the_table_needs_no_secret_store(builds: list[Build]) -> None:
    for build in builds:
        shutil.rmtree(build.store_dir)
    result = installed.overview(Directory(builds, {}))
    ams1, fra1, _ = rows(result)
    assert ams1[1].startswith("2 v1.") and not result.errors
    assert ams1[2:] == ["1 v1.37.1", "12 d", "unhealthy", "2026-11-18", "2027-01-01 CAs"]
    assert fra1[2:6] == ["unknown", "-", "-", "-"] and fra1[6].endswith(" certs")
    assert "ams1:  rolled back to generation 1; problems: machine (1)" in result.text
    site = json.loads(json.dumps(result.document))["sites"]["ams1"]
    assert (site["generation"]["number"], site["receipt"]["generation"]["number"]) == (2, 1)
    assert site["receipt"]["age_seconds"] == 12 * 86400 and site["next_expiry"]["action"] == ROTATE


def test_a_damaged_history_or_a_foreign_receipt_fails_only_its_site(builds: list[Build]) -> None:
    builds[1].ownership.history_path.write_text("edited")
    shutil.copy(receipts.path(builds[0]), receipts.path(builds[2]))
    result = installed.overview(Directory(builds, {}))
    assert [row[2] for row in rows(result)] == ["1 v1.37.1", "-", "unknown"] and rows(result)[1][1] == "error"
    history, receipt, summary = map(str, result.errors)
    assert "cannot verify the history" in history and "another cluster" in receipt and summary.endswith("fra1, lon1")


def test_a_receipt_from_the_future_has_no_age(builds: list[Build]) -> None:
    result = installed.overview(Directory([replace(builds[0], now=NOW - timedelta(days=20))], {}))
    assert rows(result)[0][3] == "unknown" and "a clock is wrong" in result.text


def test_one_site_shows_its_receipt(builds: list[Build]) -> None:
    lines = [line.split() for line in main.info(builds[0], []).text.splitlines()]
    assert ["shop/web", "nginx", "1.2.3", "deployed"] in lines
    assert ["next", "expiry", "rotate", "the", "CAs", "before", "2027-01-01"] in lines
    assert "The installed generation is unknown" in main.info(builds[1], []).text


@pytest.mark.parametrize("changed", [(), ("fra1",)])
def test_a_directory_differs_if_any_site_does(
    builds: list[Build], monkeypatch: pytest.MonkeyPatch, changed: tuple[str, ...]
) -> None:
    monkeypatch.setattr(main, "_diff", lambda site, _: Result("", {"changed": site.cluster.name in changed}))
    monkeypatch.setattr(command_line, "directory", Directory(builds, {}))
    assert main.diff(builds[0], None).document["changed"] is bool(changed)
