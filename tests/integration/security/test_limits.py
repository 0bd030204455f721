"""Input beyond a limit gets one error, quickly. Each case runs in a process with little memory and processor time."""

import re
import subprocess
import sys

import pytest

from nodebake.builder.checks.trial_install import helm
from nodebake.builder.util.errors import BakeError
from tests.support.applications.chart_site import Site
from tests.support.applications.charts import package
from tests.support.builder.build_host import FILE

CAPPED = ["prlimit", f"--data={512 << 20}", "--cpu=20", sys.executable, "-c"]
PROGRAM = """\
from pathlib import Path
from nodebake.builder.commands.validate import run_checks
from nodebake.builder.render import overlays
from nodebake.builder.util.errors import BakeError
from tests.support.builder.build_host import Host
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
    if name == "c.yaml" and not text.startswith("{"):  # otherwise it counts as another installer's, and is not parsed
        text += "\n# nodebake/v1\n"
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
@pytest.mark.parametrize("line", ["images: [%s]", "access: {machineUsers: [{sshAuthorizedKeys: [ssh-rsa %s]}]}"])
def test_a_long_value_in_the_cluster_file(tmp_path, line):
    assert "longer than 8,192 characters" in refusal(tmp_path, "c.yaml", line % LONG)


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


ON_A_SMALL_DISK = 'mount -t tmpfs -o size=256k tmpfs "$0" && cd "$0" && exec "$@"'
FULL_DISK = """\
import subprocess
from pathlib import Path
from nodebake.builder.commands import cli
from nodebake.builder.sources.cache import Cache
from nodebake.builder.tasks.doit_plugin import runner, tasks
def fill(folder):
    return subprocess.run(["dd", "if=/dev/zero", f"of={{folder}}/zeros"], capture_output=True)
def command(_):
    {}
cli._execute = command
raise SystemExit(cli.main([]))
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "statement",
    [
        "Path('file').write_bytes(bytes(1 << 20))",
        "raise SystemExit(tasks.action(Path('file').write_bytes, bytes(1 << 20))().message)",
        "fill('.'); runner.run([], [], Path.cwd(), always=False, keep_going=False)",
        "with Cache(Path.cwd()).temporary_folder() as folder: fill(folder).check_returncode()",
    ],
    ids=["command", "task", "build state", "another program"],
)
def test_a_full_disk_is_named(tmp_path, statement):
    namespace = ["unshare", "--map-root-user", "--mount", "sh", "-c", ON_A_SMALL_DISK, tmp_path]
    done = subprocess.run([*namespace, *CAPPED, FULL_DISK.format(statement)], capture_output=True, text=True)
    if "unshare:" in done.stderr:
        pytest.skip(f"this build host does not let a process have a namespace of its own: {done.stderr}")
    assert done.returncode and "the disk is full\n  -> free some" in done.stderr and "Traceback" not in done.stderr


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
