"""The output of `doit info` for a cluster that is not built completely."""

from __future__ import annotations

from pathlib import Path

from recipes.sources.build_host import BuildHost
from recipes.tasks.commands import report
from recipes.tasks.context import Build
from recipes.util.progress import Lines
from recipes.util.statefile import StateFile
from tests.support import artifacts, samples


def test_the_report_estimates_the_load_of_the_server(tmp_path: Path) -> None:
    """The estimate needs the size of the payloads. Only machines with thin media download them."""
    workers = [samples.node(f"worker-{i}", "worker", 1)._replace(media="thin") for i in range(500)]
    cluster = samples.ha(nodes=(*samples.ha().control_planes, *workers), payload_server="https://files.test/a")
    build_host = BuildHost(build=tmp_path / "build", progress=Lines(), choices=StateFile(tmp_path / "choices.json"))
    build = Build(cluster, build_host, tmp_path / "secrets", artifacts.NOW, generates=False)
    assert "payloads from" not in report.cluster(build)
    path = build.paths.payload("worker", "amd64")
    path.parent.mkdir(parents=True)
    with path.open("wb") as file:
        file.truncate(181_000_000)
    output = " ".join(report.cluster(build).split())
    assert "payloads from https://files.test/a: 90 GB to 500 machines" in output
    assert (
        "13 min at 1 Gbit/s, 77 s at 10 Gbit/s; to finish within an hour: 1 server with 1 Gbit/s; "
        "workers start within 15 min" in output
    )
