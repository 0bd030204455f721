"""`doit diff` names the parts that only a build reveals, and then never says that nothing changes."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from nodebake.builder.artifacts import layers
from nodebake.builder.commands import diff
from nodebake.builder.commands.result import Result
from nodebake.builder.render import overlays
from nodebake.builder.site import last_build
from nodebake.builder.site.outline import listing_of, outline
from nodebake.builder.sources.debian.packages import Request
from nodebake.builder.sources.golang import native_arch
from nodebake.protocol.paths import PROGRAM_DIGESTS
from tests.support.applications.charts import package
from tests.support.builder.artifacts import Parts
from tests.support.builder.build_host import FILE, Host
from tests.support.builder.cluster_files import merged
from tests.support.dependencies import debs

CHART = "helmCharts: [{name: app, chart: app.tgz}]"


def compare(folder: Path, *changes: str, debian: str | None = "locked") -> Result:
    host = Host(folder)
    package(folder / "app.tgz")
    host.file("values.yaml", "image: other")
    old = host.record(host.file("ha.yaml", merged(FILE, CHART)))
    old.host.choices.remember("tags", "example.test/locked:1", f"sha256:{'1' * 64}")
    new = host.create_build(host.file("ha.yaml", merged(FILE, CHART, *changes)))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(overlays, "agent_modules", list)  # saves time
        return diff.describe(replace(new, debian=debian), old.cluster)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "debian", "part"),
    [
        ("helmCharts: [{name: app, chart: app.tgz, valuesFile: values.yaml}]", "locked", "images of helmCharts"),
        ("images: ['example.test/new:1']", "locked", "digest of example.test/new:1"),
        ("kubernetes: {version: v1.37.0}", "locked", "binaries of kubernetes"),
        ("helmCharts: [{name: app, chart: app.tgz, skipCrds: true}]", "locked", "objects in crds/ of helmCharts"),
        (CHART, "current", "Debian's packages"),
    ],
)
def test_a_part_that_needs_a_download_is_unknown(tmp_path: Path, change: str, debian: str, part: str) -> None:
    result = compare(tmp_path, change, debian=debian)
    assert f"? {part}: unknown" in result.text
    assert "the same" not in result.text and "nothing" not in result.text
    groups = result.document["groups"]
    assert result.document["changed"] and isinstance(groups, list)
    assert part in groups[0]["unknown"] and groups[0]["new_payload"] is not False and groups[0]["restarts"] != ()


def test_a_locked_image_restarts_nothing_unless_debian_has_updates(tmp_path: Path) -> None:
    result = compare(tmp_path, "images: ['example.test/locked:1']\ndownloads: {debianVersions: current}", debian=None)
    *lines, warning = map(str.strip, result.text.splitlines())
    assert lines[-4:] == ["+ image example.test/locked:1", "payload: new", "restarts nothing", "drain: no"]
    assert "os=locked" in warning and result.document["warnings"] == [warning]


def test_a_clone_without_the_kernel_knows_the_left_out_modules(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(last_build, "read", lambda _: last_build.LastBuild(left_out={"amd64": ["i915"]}))
    text = compare(tmp_path, "operatingSystem: {kernelModules: [i915, nbd]}").text
    assert "+ operating system: module i915" in text and "reboot: yes" in text and "module nbd" not in text


@pytest.mark.slow
def test_the_folder_of_a_deb_file_changes_no_outline(tmp_path: Path) -> None:
    host = Host(tmp_path)
    (tmp_path / "clone").symlink_to(".")
    debs.build(tmp_path / "agent.deb", {})
    outlines = []
    for path in ("agent.deb", "clone/agent.deb"):
        file = host.file("ha.yaml", merged(FILE, f"operatingSystem: {{extraPackages: [{path}]}}"))
        outlines.append(outline(host.create_build(file), "worker", "amd64"))
    assert outlines[0] == outlines[1]


def test_an_outline_changes_with_each_archive_and_with_the_packing_tools(tmp_path: Path) -> None:
    host = Host(tmp_path)
    for arch in ("amd64", "arm64"):
        (tmp_path / arch).mkdir()
        host.file(f"{arch}/app.tar", arch)
    build = host.create_build(host.file("ha.yaml", merged(FILE, "images: [amd64/app.tar, arm64/app.tar]")))
    before = outline(build, "worker", "amd64")
    host.file("amd64/app.tar", "changed")
    Request.of(layers.TOOLS, "whole", native_arch() or "amd64").entry(build.host).replace([])
    changed = {name for name, _ in outline(build, "worker", "amd64").items() - before.items()}
    assert changed == {"image archive app.tar", "? Debian's packages"}


@pytest.mark.slow
@pytest.mark.parametrize(("images", "is_new"), [("[]", False), ("[arm.tar]", None), ("[team/arm:1]", None)])
def test_another_architecture_changes_only_control_planes_for_sure(
    tmp_path: Path, images: str, is_new: bool | None
) -> None:
    host = Host(tmp_path)
    host.file("arm.tar")
    text = FILE + "  - {name: amd, role: worker, address: 192.168.10.21}\n"
    old = host.record(host.file("ha.yaml", text))
    text += "  - {name: arm, role: worker, address: 192.168.10.22, arch: arm64}\n"
    new = host.create_build(host.file("ha.yaml", merged(text, f"images: {images}")))
    groups = diff.describe(new, old.cluster).document["groups"]
    assert isinstance(groups, list)
    new_payload = {group["machines"][0]: group["new_payload"] for group in groups}
    assert (new_payload["control-1"], new_payload["amd"]) == (True, is_new)


def test_an_outline_has_the_files_and_the_programs_of_the_payload(tmp_path: Path) -> None:
    host = Host(tmp_path)
    build = host.create_build(host.file("ha.yaml"))
    [node] = build.cluster.nodes
    built = diff._on_disk(listing_of(Parts(tmp_path / "cache", addons=True).payload(build.cluster, node)))
    predicted = diff._on_disk(outline(build, node.role, node.arch))
    assert {path for path, _ in built.items() ^ predicted.items()} == {PROGRAM_DIGESTS}
    assert json.loads(built[PROGRAM_DIGESTS].text).keys() <= json.loads(predicted[PROGRAM_DIGESTS].text).keys()


def test_a_change_that_only_the_iso_has_is_not_denied(tmp_path: Path) -> None:
    text = compare(tmp_path, "operatingSystem: {installDisk: {minSize: 100G}}").text
    assert text == "changed machines: control-1\nNo file on a running machine changes."
