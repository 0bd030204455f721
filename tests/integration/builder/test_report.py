"""The report of a real build, and reports in a real browser."""

import itertools
import re
from pathlib import Path

import pytest

from tests.conftest import ROOT, Project
from tests.support.builder import browser, reports

REPORT = "build/ha/report.html"


def test_the_report_has_the_real_components(baked: Project) -> None:
    rows = "\n".join(reports.texts(baked.root / REPORT, "components"))
    for row in (r"kubelet v1\.\d+\.\d+ .* Apache-2\.0", r"libc6 \S+ debian .*LGPL", r"golang.org/x/net v.* BSD-3"):
        assert re.search(row, rows), row
    assert "linux-image" in rows
    assert str(baked.root) not in (baked.root / REPORT).read_text()


def test_the_report_is_signed_and_written_only_when_needed(rebaking: Project) -> None:
    report = rebaking.root / REPORT
    content = report.read_bytes()
    report.unlink()
    assert "report" in rebaking.doit().stdout.splitlines()
    assert report.read_bytes() == content
    assert "report" not in rebaking.doit().stdout.splitlines()
    assert "intact" in rebaking.doit("verify", REPORT).stdout


@pytest.mark.needs("chromium")
def test_reports_are_readable_in_a_browser(baked: Project, tmp_path: Path) -> None:
    pages = [baked.root / REPORT]
    for name in ("external-etcd", "large"):
        (tmp_path / name).mkdir()
        pages.append(reports.write(tmp_path / name, (ROOT / f"recipes/clusters/{name}.yaml").read_text()).paths.report)
    windows = list(itertools.product(pages, (360, 1600), ("light", "dark")))
    for (page, width, mode), view in zip(windows, browser.views(windows), strict=True):
        assert view.width == width, f"{page} scrolls sideways"
        assert view.height < 10_000, page
        assert view.is_dark == (mode == "dark")
        assert view.contrast >= 4.5, "WCAG 2.2, level AA"
