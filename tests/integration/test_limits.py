"""Input beyond a limit gets one error, quickly. Each case runs in a process with little memory and processor time."""

import re
import subprocess
import sys

import pytest

from nodebake.builder.checks import helm
from nodebake.builder.util.errors import BakeError
from tests.support.build_host import FILE
from tests.support.chart_site import Site
from tests.support.charts import package

CAPPED = ["prlimit", f"--data={512 << 20}", "--cpu=20", sys.executable, "-c"]
PROGRAM = """\
from pathlib import Path
from nodebake.builder.commands.validate import run_checks
from nodebake.builder.render import overlays
from nodebake.builder.util.errors import BakeError
from tests.support.build_host import Host
overlays.MAX_CPU_S = 0.5
try:
    print(*run_checks(Host(Path.cwd()).create_build(Path.cwd() / "c.yaml")).errors)
    overlays.render(Path("overlay"), {})
except BakeError as error:
    print(error)
"""
LONG = "k" * 2_000_000
YAML = {
    "deep": (lambda: "a: " + "[" * 2000 + "]" * 2000, "nested deeper than|maximum nesting depth"),
    "deep lines": (lambda: "".join(f"{' ' * level}a:\n" for level in range(2000)), "nested deeper than"),
    "deep JSON": (lambda: '{"a": ' * 500 + "1" + "}" * 500, "nested deeper than"),
    "deeper JSON": (lambda: '{"a": ' * 200_000 + "1" + "}" * 200_000, "nested deeper than"),
    "long key": (lambda: f"? {LONG}\n: 1\n", "longer than"),
    "long key in JSON": (lambda: f'{{"{LONG}": 1}}', "longer than|invalid YAML"),
    "deep aliases": (
        lambda: "a0: &a0 []\n" + "".join(f"a{at + 1}: &a{at + 1} [*a{at}]\n" for at in range(2000)),
        "nested deeper than|aliases and tags are not allowed",
    ),
    "aliases of a large string": (lambda: f"a: &a {LONG}\nb: [{'*a, ' * 1150}]\n", "aliases"),
    "aliases in many documents": (lambda: f"a: &a {'k' * 1000}\nb: [{'*a, ' * 1000}]\n---\n" * 1000, "aliases"),
    "large": (lambda: "#" * (65 << 20), "larger than"),
}


def refusal(folder, name, text):
    """Return the only error for a site in which one file has this text."""
    (folder / "overlay").mkdir()
    (folder / "c.yaml").write_text(
        f"{FILE}extraObjects: [objects.yaml]\nhelmCharts: [{{name: a, chart: a.tgz, valuesFile: values.yaml}}]\n"
    )
    (folder / "objects.yaml").write_text("{apiVersion: v1, kind: Namespace, metadata: {name: a}}\n")
    (folder / "values.yaml").write_text("a: 1\n")
    package(folder / "a.tgz")
    (folder / name).write_text(text)
    done = subprocess.run([*CAPPED, PROGRAM], cwd=folder, capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")
    assert name in done.stdout and len(done.stdout) < 100_000
    return done.stdout


@pytest.mark.slow
@pytest.mark.parametrize("name", ["c.yaml", "values.yaml", "objects.yaml"])
@pytest.mark.parametrize("case", YAML)
def test_yaml_beyond_a_limit(tmp_path, name, case):
    text, problem = YAML[case]
    output = refusal(tmp_path, name, text())
    assert re.search(problem, output) and output.count("->") == 1


@pytest.mark.slow
def test_a_long_value_in_the_cluster_file(tmp_path):
    assert "longer than 8,192 characters" in refusal(tmp_path, "c.yaml", f"{FILE}images: [{LONG}]\n")


@pytest.mark.slow
def test_a_file_with_many_unknown_keys(tmp_path):
    assert "49,900 more errors" in refusal(tmp_path, "c.yaml", FILE + "".join(f"key{at}: 1\n" for at in range(50_000)))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("{% for _ in range(10**12) %}{% endfor %}", "did not finish within"),
        ("{% macro again() %}{{ again() }}{% endmacro %}{{ again() }}", "recursion"),
        ("{{ 'a' * range(10**10) | length }}", "MemoryError"),
    ],
)
def test_an_endless_overlay(tmp_path, text, problem):
    output = refusal(tmp_path, "overlay/motd.j2", f"first line\n{text}")
    assert "motd.j2:2: cannot render this template" in output and problem in output


@pytest.mark.built
@pytest.mark.parametrize(
    ("template", "problem"),
    [
        (
            "{{ $l := until 99999 }}{{ range $l }}{{ range $l }}{{ range $l }}{{ end }}{{ end }}{{ end }}",
            "processor time",
        ),
        ('{{ repeat 9000000000 "a" }}', "ran out of memory"),
    ],
)
def test_an_endless_chart(tmp_path, binaries, monkeypatch, template, problem):
    monkeypatch.setattr(helm, "MAX_CPU_S", 3)
    site = Site(tmp_path, binaries)
    site.objects = ["{apiVersion: v1, kind: Namespace, metadata: {name: a}}"]
    site.chart("endless", template)
    with pytest.raises(BakeError, match=f"app/endless: .*{problem}"):
        site.check()
