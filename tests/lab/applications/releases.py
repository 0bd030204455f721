"""Put the charts of tests/lab/charts into a cluster file, and ask their web servers."""

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

from tests.lab.harness.lab import Lab

CHARTS = Path(__file__).parents[1] / "charts"


@dataclass(frozen=True)
class Release:
    """An entry of `helmCharts`.

    Attributes:
        chart: The name of a directory in CHARTS. Its values.yaml explains the values.
    """

    name: str
    chart: str
    values: Mapping[str, object] = field(default_factory=dict)
    namespace: str = "default"

    def with_values(self, **values: object) -> Release:
        """Return a copy with additional or changed values."""
        return replace(self, values={**self.values, **values})

    def answer(self, lab: Lab) -> str:
        """Return the answer of the Service of a `web` or `vault` release, or kubectl's error."""
        url = f"/api/v1/namespaces/{self.namespace}/services/{self.name}:8080/proxy/"
        result = lab.kubectl("get", "--raw", url, check=False)
        return (result.stdout + result.stderr).strip()


def helm_charts(folder: Path, releases: Iterable[Release]) -> str:
    """Write the releases' values into a folder, and return the cluster file's line with `helmCharts`."""
    entries = []
    for release in releases:
        values_file = folder / f"{release.name}-values.json"
        values_file.write_text(json.dumps(dict(release.values)))
        entries.append(
            {
                "name": release.name,
                "namespace": release.namespace,
                "chart": str(CHARTS / release.chart),
                "valuesFile": str(values_file),
            }
        )
    return f"helmCharts: {json.dumps(entries)}"
