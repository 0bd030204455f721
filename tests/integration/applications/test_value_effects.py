"""Few runs of the real Helm find the values without effect among many."""

import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from nodebake.builder.checks.trial_install.value_effects import without_effect
from tests.support import upstream
from tests.support.applications.chart_site import item
from tests.support.applications.charts import package

pytestmark = pytest.mark.built  # they need helm

RANDOM = "random: {{ randAlpha 20 }}\n  time: {{ now | quote }}"


class Chart:
    """A chart with one ConfigMap, and values with the keys group.key0, group.key1 and so on."""

    def __init__(self, folder: Path, data: str, keys: int) -> None:
        self.paths = [("group", f"key{number}") for number in range(keys)]
        self.outputs: dict[str, str] = {}
        self._archive = package(folder / "a.tgz", item("ConfigMap", "a", f"data:\n  {data}"))
        self._values = "group:\n" + "".join(f"  {name}: text\n" for _, name in self.paths)

    def render(self, document: str) -> str:
        if document not in self.outputs:
            command = [upstream.helm(), "template", self._archive, "--values=-"]
            values = f"{self._values}---\n{document}\n"
            self.outputs[document] = subprocess.run(command, input=values, capture_output=True, text=True).stdout
        return self.outputs[document]

    def used(self, render: Callable[[str], str] | None = None) -> list[str]:
        ignored = without_effect(self.paths, (render or self.render)("{}"), render or self.render)
        return [path[-1] for path in self.paths if path not in ignored]


@pytest.mark.parametrize(
    ("data", "keys", "used", "runs"),
    [
        pytest.param("a: b", 2000, [], 1, id="unused"),
        pytest.param(RANDOM, 2000, [], 2, id="random"),
        pytest.param("all: {{ toJson .Values | quote }}", 200, range(200), 3, id="copied"),
        pytest.param(f"{RANDOM}\n  a: {{{{ .Values.group.key7 }}}}", 200, [7], 4, id="one copied"),
        pytest.param(f"{RANDOM}\n  {{{{ if .Values.group.key21 }}}}a: b{{{{ end }}}}", 64, [21], 22, id="condition"),
        pytest.param('{{ $_ := required "no" .Values.group.key3 }}a: b', 8, [3], 14, id="required"),
        pytest.param("sum: {{ toJson .Values | sha256sum }}", 8, range(8), 14, id="hashed"),
    ],
)
def test_only_keys_with_an_effect_remain(tmp_path: Path, data: str, keys: int, used: list[int], runs: int) -> None:
    chart = Chart(tmp_path, data, keys)
    assert chart.used() == [f"key{number}" for number in used]
    assert len(chart.outputs) - 1 <= runs


def test_a_date_that_changes_during_the_search_hides_no_key(tmp_path: Path) -> None:
    chart = Chart(tmp_path, "date: DATE\n  {{ if .Values.group.key0 }}a: b{{ end }}", 4)

    def render(document: str) -> str:
        output = chart.render(document)
        return output.replace("DATE", "today" if list(chart.outputs).index(document) < 4 else "tomorrow")

    assert chart.used(render) == ["key0"]
