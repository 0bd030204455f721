"""Build and update three sites from one base file, with real components."""

import json
import re
from pathlib import Path

import pytest

from nodebake.builder.checks.trial_install.helm import Release
from nodebake.builder.checks.trial_install.notes import Notes
from nodebake.builder.site.context import SharedWork
from nodebake.builder.tasks.steps.charts import examine, obtain_materials
from nodebake.builder.util.errors import BakeErrors
from tests.conftest import copy_project
from tests.support.applications.chart_site import Site, item
from tests.support.applications.charts import package
from tests.support.builder.build_host import Host
from tests.support.builder.doit_runs import edited, tasks_in
from tests.support.sites import many_sites

pytestmark = pytest.mark.built
NAMES = ("ams1", "fra1", "lon1")
WORKER = "pools: [{name: worker, role: worker, count: 1, firstAddress: 10.0.2.21}]"


def rows(output: str) -> list[list[str]]:
    """Return the table at the end of the output, without its head."""
    return [re.split("  +", line) for line in output.splitlines()[-len(NAMES) :]]


@pytest.mark.gate
def test_three_sites_are_built_and_updated_from_one_base(warm_cache: None, module_path: Path) -> None:
    project = copy_project(module_path)
    root = project.clusters
    many_sites.write(root, "extraObjects: [shop.yaml]\n", ams1="", fra1=WORKER, lon1="")
    (root / "shop.yaml").write_text(item("Namespace", "shop"))
    project.remember("sites")

    def doit(*words: str) -> str:
        return project.doit(*words, f"cluster={root / 'sites'}").stdout

    output = doit()
    assert [(row[:3], row[-1]) for row in rows(output)] == [([name, "built", "1"], f"build/{name}") for name in NAMES]
    assert output.count("Checking the objects with kube-apiserver") == 1
    builds = [project.root / "build" / name for name in NAMES]
    assert [len(list(build.glob("seeds/*.iso"))) for build in builds] == [1, 2, 1]
    assert len({(root / f"sites/{name}.id").read_text() for name in NAMES}) == len(NAMES)
    assert not list(root.glob("sites/*.lock"))
    assert len({(build / "os/amd64.json").read_text() for build in builds}) == 1
    payloads = [json.loads((build / "payloads/control-plane-amd64.json").read_text()) for build in builds]
    assert payloads[0]["blobs"] == payloads[1]["blobs"] == payloads[2]["blobs"]

    lock = (root / "sites.lock").read_bytes()
    assert tasks_in(doit()) == set()

    with edited(root / "base.yaml", lambda text: text + "kubelet: {maxPods: 90}\n"):
        table = rows(doit("update"))
    assert [row[:3] for row in table] == [[name, "built", "2"] for name in NAMES]
    assert len({row[-1] for row in table if (project.root / row[-1]).is_file()}) == len(NAMES)
    assert (root / "sites.lock").read_bytes() == lock


def test_only_the_release_with_a_sites_own_values_is_checked_again(
    binaries: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    installed: list[str] = []
    install = Release.install

    def watch(release: Release) -> None:
        installed.append(release.chart.name + (" reused" if release.is_reused else ""))
        install(release)

    monkeypatch.setattr(Release, "install", watch)
    package(tmp_path / "app.tgz", item("ConfigMap", "{{ .Release.Name }}", 'data: {a: {{ .Values.a | default "a" }} }'))
    (tmp_path / "good.yaml").write_text("a: b")
    (tmp_path / "bad.yaml").write_text("a: 1")
    base = "helmCharts: [{name: db, chart: app.tgz}, {name: shop, chart: app.tgz}]"
    own = "helmCharts: [{{name: shop, valuesFile: ../{}.yaml}}]".format
    *files, bad = many_sites.write(tmp_path, base, ams1="", fra1="", lon1=own("good"), par1=own("bad"))
    shared = SharedWork()
    programs = Site(tmp_path, binaries).programs

    def check(file: Path) -> list[str]:
        installed.clear()
        build = Host(tmp_path).create_build(file, shared=shared)
        notes = Notes()
        examine(build, obtain_materials(build, programs)._replace(notes=notes))
        assert notes.used, "the next build of this site needs them"
        return installed.copy()

    assert list(map(check, files)) == [["db", "shop"], [], ["db reused", "shop"]]
    with pytest.raises(BakeErrors, match="release default/shop"):
        check(bad)
