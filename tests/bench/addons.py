"""Compare full builds of the sample cluster with its default add-ons and without any."""

from __future__ import annotations

import shutil
import tempfile
import time
from pathlib import Path
from statistics import median

from tests.bench import measure
from tests.bench.boot import NO_ADDONS
from tests.conftest import ROOT, copy_project
from tests.support.cluster_files import merged

ROUNDS = 3


def main(build_host: str) -> None:
    """Print the ratios of build time and of the size of all ISOs. The two builds take turns."""
    seconds: dict[str, list[float]] = {"": [], NO_ADDONS: []}
    megabytes: dict[str, float] = {}
    (ROOT / "build" / "bench").mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="project-", dir=ROOT / "build" / "bench") as folder:
        project = copy_project(Path(folder))
        project.remember("ha")
        file = project.clusters / "ha.yaml"
        build = project.root / "build" / "ha"
        sample = file.read_text()
        project.doit()  # fills the caches
        for lines in [*seconds] * ROUNDS:
            file.write_text(merged(sample, lines))
            shutil.rmtree(build)
            measure.sync_pending()
            started = time.monotonic()
            project.doit()
            seconds[lines].append(time.monotonic() - started)
            megabytes[lines] = sum(seed.stat().st_size for seed in build.glob("seeds/*.iso")) / 1e6
    for unit, (default, without) in (("s", map(median, seconds.values())), ("MB", megabytes.values())):
        print(f"{default:.1f} {unit} with add-ons, {without:.1f} {unit} without: {default / without:.2f}x (goal: 1.3x)")
    print(f"Medians of {ROUNDS} rounds; {build_host}.")
