"""A damaged or oversized chart is refused before Helm gets its skeleton."""

from pathlib import Path

import pytest

from nodebake.builder.formats import chart_skeleton
from tests.support.applications.charts import package


def test_damaged_and_oversized_charts_are_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    chart = package(tmp_path / "a.tgz", files={"charts/b.tgz": "text"}).read_bytes()
    for damaged in (chart, chart[:40], b""):
        with pytest.raises(ValueError, match="not a valid"):
            chart_skeleton.ChartSkeleton(damaged)
    monkeypatch.setattr(chart_skeleton, "_MAX_BYTES", 1000)
    with pytest.raises(ValueError, match="unpacks to more than"):
        chart_skeleton.ChartSkeleton(chart)
