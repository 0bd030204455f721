"""`doit validate` and `doit export` repeat only the checks whose inputs have changed."""

import os
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.builder.checks.objects import controller_images
from nodebake.builder.checks.trial_install.charts import Examination
from nodebake.builder.checks.trial_install.helm import Release
from nodebake.builder.model.files import NamedImage
from nodebake.builder.model.site_files import StoredFile, StoredPath
from nodebake.builder.site.context import Build
from nodebake.builder.sources import cache_key
from nodebake.builder.tasks import kept_checks
from nodebake.builder.tasks.steps.charts import obtain_materials
from nodebake.builder.util.errors import BakeErrors
from nodebake.builder.util.warning_kinds import Kind
from nodebake.builder.util.warnings import BakeWarning
from tests.support.applications.chart_site import Site, item
from tests.support.applications.charts import package
from tests.support.builder.build_host import FILE, Host

SETTINGS = """\
images: [app.tar]
extraObjects: [objects.yaml]
helmCharts: [{name: db, chart: app.tgz}, {name: shop, chart: app.tgz, valuesFile: values.yaml}]
"""
TEMPLATE = item("Secret", "{{ .Release.Name }}", 'stringData: {a: {{ .Values.a | default "a" }} }')
RESULT = Examination(
    {"default/shop": [NamedImage("app:1", "a place", False)]},
    [BakeWarning(Kind.REJECTED, "a text", "a subject")],
    {"default/shop": [{"kind": "A"}]},
    ["a controller"],
)
PROGRAMS = {"helm": Path("0123")}


@pytest.fixture
def host(tmp_path: Path) -> Host:
    host = Host(tmp_path)
    package(tmp_path / "app.tgz", TEMPLATE)
    host.file("app.tar", "an archive")
    host.file("values.yaml", "a: hunter2")
    host.file("objects.yaml", item("Namespace", "shop"))
    host.file("ha.yaml", FILE + SETTINGS)
    return host


@pytest.fixture
def examine(monkeypatch: pytest.MonkeyPatch) -> Mock:
    monkeypatch.setattr(kept_checks, "examine", stand_in := Mock(return_value=RESULT))
    return stand_in


def build_of(host: Host, accept: str = "") -> Build:
    return host.create_build(host.root / "ha.yaml", accept=accept)


def check(build: Build, programs: dict[str, Path] = PROGRAMS) -> Examination:
    return kept_checks.recall_or_examine(build, obtain_materials(build, programs))


def overwrite(path: Path, old: str, new: str) -> None:
    """Edit a file, and keep its modification time."""
    before = path.stat()
    path.write_text(path.read_text().replace(old, new))
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def test_an_unchanged_site_gets_the_same_result_and_says_so(
    host: Host, examine: Mock, capsys: pytest.CaptureFixture[str]
) -> None:
    assert check(build_of(host)) == check(build_of(host)) == RESULT
    assert examine.call_count == 1
    output = "".join(capsys.readouterr())
    assert "unchanged since their last check" in output and "app:1" in output
    assert [path.name for path in (host.root / "build").iterdir()] == ["ha.checks"]
    assert host.root / "build/ha.checks" in build_of(host).paths.artifacts


CHANGES: dict[str, Callable[[Host], object]] = {
    "values": lambda host: overwrite(host.root / "values.yaml", "hunter2", "hunter3"),
    "object": lambda host: overwrite(host.root / "objects.yaml", "shop", "shoe"),
    "archive": lambda host: host.file("app.tar", "another archive"),
    "chart": lambda host: package(host.root / "app.tgz", TEMPLATE, version="2.0.0"),
    "setting": lambda host: host.file("ha.yaml", FILE + SETTINGS + "networking: {dnsDomain: other.local}"),
    "line of a chart": lambda host: host.file("ha.yaml", f"{FILE}\n{SETTINGS}"),
    "rehearsal": lambda host: build_of(host).host.choices.remember(controller_images.SECTION, "a controller", []),
    "damaged notes": lambda host: host.file("build/ha.checks", "{}"),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_changed_file_is_checked_again(host: Host, examine: Mock, change: str) -> None:
    check(build_of(host))
    CHANGES[change](host)
    check(build_of(host))
    assert examine.call_count == 2


def test_other_permissions_programs_code_or_keys_check_again(
    host: Host, examine: Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    check(build_of(host, accept="dataHooks"))
    check(build_of(host))
    check(build_of(host), {"helm": Path("4567")})
    check(build_of(host))
    monkeypatch.setattr(Build, "code", "other code")
    check(build_of(host))
    monkeypatch.setattr(cache_key, "load", lambda _: b"another user's key")
    check(build_of(host))
    assert examine.call_count == 6


def test_the_key_of_the_notes_needs_the_files_that_only_the_store_has(host: Host) -> None:
    def key(content: str) -> bytes:
        build = build_of(host)
        file = build.cluster.named_files[0]
        stored = file._replace(path=StoredPath(file.path, StoredFile(content=content)))
        materials = obtain_materials(build, PROGRAMS)
        return kept_checks._key(replace(build, cluster=replace(build.cluster, named_files=(stored,))), materials)

    assert key("YQ==") == key("YQ==") != key("Yg==")


def test_an_edit_during_the_check_keeps_no_result(host: Host, examine: Mock) -> None:
    examine.side_effect = lambda *_: CHANGES["object"](host) or RESULT
    check(build_of(host))
    assert not (host.root / "build/ha.checks").exists()


def test_notes_that_cannot_be_written_fail_no_check(host: Host, examine: Mock) -> None:
    (host.root / "build/ha.checks").mkdir(parents=True)
    assert check(build_of(host)) == RESULT


def test_helm_installs_only_the_changed_release(host: Host, binaries: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def watch(release: Release) -> None:
        installed.extend([] if release.is_reused else [release.chart.name])
        install(release)

    installed: list[str] = []
    install = Release.install
    monkeypatch.setattr(Release, "install", watch)
    programs = Site(host.root, binaries).programs
    assert check(build_of(host), programs) == check(build_of(host), programs)
    assert installed == ["db", "shop"]
    assert not any(b"hunter2" in path.read_bytes() for path in host.root.glob("build/**/*") if path.is_file())
    host.file("values.yaml", "a: 1")
    with pytest.raises(BakeErrors, match="release default/shop"):
        check(build_of(host), programs)
    assert installed[2:] == ["shop"]
