"""Test components and their two sources, the choices stored for a cluster, and real builds of a small Go module."""

import gzip
import json
import os
import re
import shutil
import subprocess
import sys
import zipfile
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import yaml

from nodebake.builder import addons
from nodebake.builder.model.files import Fetched
from nodebake.builder.sources import binaries, golang
from nodebake.builder.sources.binaries import check_toolchain, obtain, obtain_all
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.cache import Cache
from nodebake.builder.sources.components import Component, GoModules, Release, load_components
from nodebake.builder.sources.golang import find_c_compiler, find_go
from nodebake.builder.sources.http.download import WrongBytes
from nodebake.builder.sources.http.http_client import Unreachable
from nodebake.builder.sources.unpack import unpack
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.statefile import StateFile
from nodebake.builder.util.workers import CORES
from tests.support.dependencies.sources import RecordedProgress, messages, new_run, plant, sha256, tar_gz
from tests.support.images.image_archives import config_of
from tests.support.needs import unavailable
from tests.support.servers import serving
from tests.tools.bump import build_for_pins

RELEASES = "https://releases.invalid/v1.2.3"
needs_arm64_compiler = pytest.mark.needs("aarch64-linux-gnu-gcc")


@pytest.fixture(autouse=True)
def fresh_toolchain(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    for name in list(os.environ):
        if name.lower().endswith("_proxy") and not name.upper().startswith("GO"):
            monkeypatch.delenv(name)
    find_go.cache_clear()
    find_c_compiler.cache_clear()
    yield
    find_go.cache_clear()
    find_c_compiler.cache_clear()


@pytest.fixture
def go() -> golang.Go:
    try:
        return find_go()
    except BakeError as missing:
        unavailable(f"no Go here: {missing}")


def publish(folder: Path, name: str, data: bytes) -> str:
    """Write RELEASES/name into the mirror directory. Return its SHA-256."""
    path = folder / "mirror/releases.invalid/v1.2.3" / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(data)
    return sha256(data)


def tool(digest: str, **modules: Any) -> Component:
    """Return a component with one file, `tool`, which upstream publishes as RELEASES/tool."""
    return Component(
        name="tool",
        version="v1.2.3",
        install="bin",
        release=Release(
            sha256={"amd64": {"": digest}, "arm64": {"": digest}}, url="https://releases.invalid/{version}/{file}"
        ),
        modules=GoModules(packages={"tool": "example.invalid/tool"}, stamp={"main.version": "{version}"}, **modules),
    )


# ---- components.yaml ------------------------------------------------------------------------------------------------


def test_components_are_complete() -> None:
    components = load_components()
    assert list(components) == [
        "kubernetes",
        "etcd",
        "containerd",
        "runc",
        "cni-plugins",
        "flannel",
        "coredns",
        "cri-tools",
        "pause",
        *(addon.component for addon in addons.ALL),
        addons.HELM,
    ]
    assert len(components["cni-plugins"].files) == 18
    for component in components.values():
        release = component.release
        if component.name == "metallb":  # the first download locks its images
            continue
        digests = [release.sha256] if isinstance(release.sha256, str) else []
        if not isinstance(release.sha256, str):
            assert set(release.sha256) == {"amd64", "arm64"}, component.name
            for files in release.sha256.values():
                assert set(files) in ({""}, set(component.files)), component.name
                digests += files.values()
        if not any(digests):  # the first download locks them
            assert release.image or release.checksums, component.name
            continue
        assert all(re.fullmatch("[0-9a-f]{64}", digest) for digest in digests)
        assert len(set(digests)) == len(digests), f"{component.name}: two files have the same digest"


def test_each_go_mod_has_the_components_version() -> None:
    for component in load_components().values():
        if component.modules is None:
            continue
        text = (binaries.MODULES / component.name / "go.mod").read_text(encoding="utf-8")
        required = dict(re.findall(r"^(?:require)?\s+(\S+) (v\S+)(?: // indirect)?$", text, re.MULTILINE))
        tools = re.search(r"^tool (?:\((.*?)\)|(\S+))", text, re.MULTILINE | re.DOTALL)
        assert tools
        assert sorted((tools[1] or tools[2]).split()) == sorted(component.modules.packages.values())
        for package in component.modules.packages.values():
            module = max((name for name in required if f"{package}/".startswith(f"{name}/")), key=len)
            assert required[module] == component.version, package


@pytest.mark.parametrize("wanted", ["amd64", "arm64"])
def test_every_component_has_pins_for_both_architectures(wanted: str) -> None:
    components = [component for component in load_components().values() if component.modules]
    files_of = {f"{component.name} {component.version}": sorted(component.files) for component in components}
    pinned = set()
    for architectures in binaries.load_pins().values():
        for arch, labels in architectures.items():
            for label, files in labels.items():
                assert sorted(files) == files_of.get(label), f"pins.yaml has wrong files for {label}"
                pinned.add((label, arch))
    missing = {(label, wanted) for label in files_of} - pinned
    assert not missing, "run python -m tests.tools.bump COMPONENT VERSION for each of these: it writes pins.yaml"


def test_an_invalid_components_file_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "c.yaml").write_text("etcd:\n  version: v1\n")
    with pytest.raises(BakeError, match=r"c\.yaml"):
        load_components(tmp_path / "c.yaml")


# ---- release --------------------------------------------------------------------------------------------------------


def test_a_release_file_is_downloaded(tmp_path: Path) -> None:
    component = tool(publish(tmp_path, "tool", b"released"))
    build_host = new_run(tmp_path, mirror=str(tmp_path / "mirror"))
    [file] = obtain(component, "amd64", build_host)
    assert (file.name, file.path.read_bytes(), file.size) == ("tool", b"released", 8)
    assert (file.origin.component, file.origin.version, file.origin.source) == ("tool", "v1.2.3", "release")
    assert file.path == build_host.cache.path(file.sha256)


def test_a_release_archive_is_unpacked(tmp_path: Path) -> None:
    digest = publish(tmp_path, "a.tar.gz", tar_gz({"./b/one": b"1", "b/../../etc/passwd": b"!", "b/two": b"2"}))
    component = Component(
        name="pair",
        version="v1.2.3",
        install="bin",
        release=Release(sha256={"amd64": {"": digest}}, url=f"{RELEASES}/a.tar.gz", member="b/{file}"),
        modules=GoModules(packages={"two": "x/two", "one": "x/one"}),
    )
    files = obtain(component, "amd64", new_run(tmp_path, mirror=str(tmp_path / "mirror")))
    assert [(file.name, file.path.read_bytes()) for file in files] == [("two", b"2"), ("one", b"1")]
    incomplete = replace(component, modules=GoModules(packages={"one": "x/one", "three": "x/three"}))
    with pytest.raises(BakeError, match="cannot find three in the release"):
        obtain(incomplete, "amd64", new_run(tmp_path / "other", mirror=str(tmp_path / "mirror")))


def test_a_release_image_is_unpacked(tmp_path: Path) -> None:
    """If several layers contain the file, the uppermost one wins."""
    folder = tmp_path / "mirror/registry.invalid/v2/team/tool"

    def put(kind: str, data: bytes) -> str:
        digest = f"sha256:{sha256(data)}"
        (folder / kind).mkdir(parents=True, exist_ok=True)
        (folder / kind / digest).write_bytes(data)
        return digest

    layers = [tar_gz({"opt/bin/tool": b"old"}), tar_gz({"opt/bin/tool": b"new"}), tar_gz({"etc/motd": b"hello"})]
    descriptors = [
        {"mediaType": "application/vnd.oci.image.layer.v1.tar+gzip", "digest": put("blobs", layer), "size": len(layer)}
        for layer in layers
    ]
    config = put("blobs", json.dumps(config_of("amd64", len(layers))).encode())
    manifest = {
        "config": {"mediaType": "application/vnd.oci.image.config.v1+json", "digest": config, "size": 1},
        "layers": descriptors,
    }
    entry = {
        "digest": put("manifests", json.dumps(manifest).encode()),
        "platform": {"os": "linux", "architecture": "amd64"},
    }
    index = put("manifests", json.dumps({"manifests": [entry]}).encode())
    component = replace(
        tool("0" * 64),
        release=Release(
            sha256=index.removeprefix("sha256:"), image="registry.invalid/team/tool:{version}", member="opt/bin/{file}"
        ),
    )
    [file] = obtain(component, "amd64", new_run(tmp_path, mirror=str(tmp_path / "mirror")))
    assert file.path.read_bytes() == b"new"


def test_a_release_with_a_wrong_digest_is_an_error_and_not_built_instead(tmp_path: Path) -> None:
    publish(tmp_path, "tool", b"tampered")
    with pytest.raises(WrongBytes):
        obtain(tool(sha256(b"released")), "amd64", new_run(tmp_path, mirror=str(tmp_path / "mirror")))


@pytest.mark.parametrize(
    ("content", "error"),
    [
        (tar_gz({"tool": "/etc/passwd"}), "not a regular file"),
        (tar_gz({"tool": b"x" * 100_000})[:-50], "damaged or not an archive"),
        (b"no archive at all", "damaged or not an archive"),
    ],
    ids=["link", "truncated", "not an archive"],
)
def test_invalid_archives_are_errors(tmp_path: Path, content: bytes, error: str) -> None:
    (tmp_path / "a").write_bytes(content)
    with pytest.raises(BakeError, match=error):
        unpack(tmp_path / "a", {"tool": "tool", "never": "never"}, Cache(tmp_path / "cache"))


def test_an_archive_may_have_several_gzip_members(tmp_path: Path) -> None:
    plain = gzip.decompress(tar_gz({"one": b"1" * 5000, "tool": b"found"}))
    (tmp_path / "a").write_bytes(gzip.compress(plain[:1024]) + gzip.compress(plain[1024:]))
    assert unpack(tmp_path / "a", {"tool": "tool"}, Cache(tmp_path / "cache")) == {"tool": sha256(b"found")}


# ---- stored choices -------------------------------------------------------------------------------------------------


def test_a_cached_release_needs_no_network_and_no_toolchain(tmp_path: Path) -> None:
    component = tool(publish(tmp_path, "tool", b"released"))
    first = obtain(component, "amd64", new_run(tmp_path, mirror=str(tmp_path / "mirror")))
    shutil.rmtree(tmp_path / "mirror")
    assert obtain(component, "amd64", new_run(tmp_path)) == first


def test_a_cluster_built_from_releases_never_switches_to_modules_by_itself(tmp_path: Path) -> None:
    component = tool(publish(tmp_path, "tool", b"released"))
    obtain(component, "amd64", new_run(tmp_path, mirror=str(tmp_path / "mirror")))
    shutil.rmtree(tmp_path / "build")
    (tmp_path / "mirror/releases.invalid/v1.2.3/tool").unlink()
    with pytest.raises(BakeError, match="cannot obtain the release of tool") as caught:
        obtain(component, "amd64", new_run(tmp_path, mirror=str(tmp_path / "mirror")))
    assert "doit source=modules" in (caught.value.remedy or "")


def test_the_lock_file_cannot_replace_a_released_program(tmp_path: Path) -> None:
    component = tool(publish(tmp_path, "tool", b"released"))
    host = new_run(tmp_path, mirror=str(tmp_path / "mirror"))
    obtain(component, "amd64", host)
    entry = host.choices.section("components")["tool/amd64"]
    host.choices.remember("components", "tool/amd64", entry | {"files": {"tool": plant(host)}})
    assert binaries.cached_programs([component], ["tool"], "amd64", host) == {}, "doit validate would run it"
    with pytest.raises(BakeError, match="contradicts upstream's release"):
        obtain(component, "amd64", host)


def test_source_release_never_builds_from_modules(tmp_path: Path) -> None:
    (tmp_path / "mirror").mkdir()
    with pytest.raises(BakeError, match="cannot obtain the release of tool"):
        obtain(tool("0" * 64), "amd64", new_run(tmp_path, mirror=str(tmp_path / "mirror"), source="release"))


# ---- the toolchain --------------------------------------------------------------------------------------------------


def program(folder: Path, name: str, text: str) -> None:
    folder.mkdir(exist_ok=True)
    (folder / name).write_text(f"#!/bin/sh\n{text}\n")
    (folder / name).chmod(0o755)


def test_an_old_go_on_path_is_skipped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    program(tmp_path / "old", "go", "echo go1.26.8")
    program(tmp_path / "venv", "go", "echo go1.27.3")
    monkeypatch.setenv("PATH", f"{tmp_path / 'old'}:{os.environ['PATH']}")
    monkeypatch.setattr(sys, "executable", str(tmp_path / "venv/python"))
    assert find_go().version == "go1.27.3"
    find_go.cache_clear()
    (tmp_path / "venv/go").unlink()
    with pytest.raises(BakeError, match=r"Go 1\.27 or newer is required, but .*/old/go is go1\.26\.8"):
        find_go()


def test_only_components_with_c_code_need_a_c_compiler(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    program(tmp_path / "bin", "go", "echo go1.27.3")
    monkeypatch.setenv("PATH", f"{tmp_path / 'bin'}:/nonexistent")
    program(tmp_path / "bin", "sh", 'exec /bin/sh "$@"')
    monkeypatch.setattr(golang, "native_arch", lambda: "amd64")
    check_toolchain([tool("0" * 64)], "amd64")
    with_c = tool("0" * 64, cgo=("amd64",))
    check_toolchain([with_c], "arm64")
    with pytest.raises(BakeError, match="gcc is not installed") as caught:
        check_toolchain([with_c], "amd64")
    assert caught.value.remedy == "apt install gcc libc6-dev"
    program(tmp_path / "bin", "gcc", "echo cannot find -lc >&2; exit 1")
    with pytest.raises(BakeError, match="cannot link a static program for amd64 with gcc: cannot find -lc"):
        check_toolchain([with_c], "amd64")
    with pytest.raises(BakeError, match="aarch64-linux-gnu-gcc is not installed") as caught:
        check_toolchain([tool("0" * 64, cgo=("arm64",))], "arm64")
    assert caught.value.remedy == "apt install gcc-aarch64-linux-gnu libc6-dev-arm64-cross"


# ---- modules --------------------------------------------------------------------------------------------------------

MAIN = """package main

import "fmt"

var version = "unknown"

func main() { fmt.Println("tool", version) }
"""
WITH_C = """package main

// #cgo pkg-config: libthree
// #include <three.h>
import "C"

func init() { version += map[bool]string{true: "!"}[C.three() != 3] }
"""


@pytest.fixture
def module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Replace recipes/nodebake/builder/sources/modules by a directory with the module of `tool`, and without pins."""
    folder = tmp_path / "modules/tool"
    folder.mkdir(parents=True)
    (folder / "go.mod").write_text("module example.invalid/tool\n\ngo 1.27.0\n")
    (folder / "main.go").write_text(MAIN)
    monkeypatch.setattr(binaries, "MODULES", tmp_path / "modules")
    monkeypatch.setattr(binaries, "PINS", tmp_path / "pins.yaml")
    return folder


def build_from_modules(folder: Path, component: Component, **changes: Any) -> tuple[Fetched, BuildHost]:
    build_host = new_run(folder, **{"source": "modules", **changes})
    [file] = obtain(component, "amd64" if golang.native_arch() == "amd64" else "arm64", build_host)
    return file, build_host


def pin(path: Path, toolchain: str, digest: str) -> None:
    pins = {toolchain: {golang.native_arch(): {"tool v1.2.3": {"tool": digest}}}}
    path.write_text(yaml.safe_dump(pins))


def test_without_any_release_host_a_component_is_built_from_modules(
    tmp_path: Path, module: Path, go: golang.Go, monkeypatch: pytest.MonkeyPatch
) -> None:
    with serving() as proxy:  # it refuses every tunnel
        monkeypatch.setenv("https_proxy", proxy.url)
        file, build_host = build_from_modules(tmp_path, tool("0" * 64), source=None)
    assert "no release host is reachable" in messages(build_host)
    assert file.origin.source == f"modules ({go.version}, not pinned)"
    assert "no pinned digests" in messages(build_host)
    copy = tmp_path / "tool"
    shutil.copy(file.path, copy)
    copy.chmod(0o755)
    assert subprocess.run([copy], capture_output=True, text=True, check=True).stdout == "tool v1.2.3\n"
    assert isinstance(build_host.progress, RecordedProgress)
    done, total, unit = build_host.progress.counts["compile components"]
    assert (done, unit) == (total, "packages")
    assert done > 0
    assert sorted(path.name for path in module.iterdir()) == ["go.mod", "main.go"]


FAKE_GO = """\
for word; do test "$before" = -o && folder=$word; before=$word; done
case "$1 $2" in
"env GOVERSION") echo go1.27.3 ;;
"env -json") echo '{}' ;;
list*) printf 'compiled-before\\tfalse\\t\\nshared\\ttrue\\t\\n%s\\ttrue\\t\\n' "$word" ;;
build*)
    printf 'shared\\n%s\\n' "$word" >&2
    printf '#!/bin/sh\\necho v1.2.3\\n' >"$folder${word##*/}"
    chmod +x "$folder${word##*/}"
    ;;
esac"""


def test_one_progress_bar_for_all_components(tmp_path: Path, module: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It counts only packages that go has to compile, and a package of two components once."""
    program(tmp_path / "bin", "go", FAKE_GO)
    monkeypatch.setenv("PATH", f"{tmp_path / 'bin'}:{os.environ['PATH']}")
    monkeypatch.setattr(binaries, "SECONDS_PER_PACKAGE", 100.0 * CORES)
    shutil.copytree(module, module.parent / "other")
    recipe = GoModules(packages={"other": "example.invalid/other"})
    components = [tool("0" * 64), replace(tool("0" * 64), name="other", modules=recipe)]
    build_host = new_run(tmp_path, source="modules")
    obtain_all(components, golang.native_arch() or "amd64", build_host)
    assert isinstance(build_host.progress, RecordedProgress)
    assert build_host.progress.messages[0].startswith(
        f"Compiling tool, other takes about 5 min on {CORES} cores (3 packages)"
    )
    assert build_host.progress.counts == {"compile components": (3, 3, "packages")}


@pytest.mark.parametrize(("toolchain", "error"), [("go1.27.3", "that Nodebake pins"), ("go9", "differs from what go9")])
def test_the_lock_file_cannot_replace_a_compiled_program(
    tmp_path: Path, module: Path, monkeypatch: pytest.MonkeyPatch, toolchain: str, error: str
) -> None:
    program(tmp_path / "bin", "go", FAKE_GO)
    monkeypatch.setenv("PATH", f"{tmp_path / 'bin'}:{os.environ['PATH']}")
    file, host = build_from_modules(tmp_path, tool("0" * 64))
    pin(tmp_path / "pins.yaml", "go1.27.3", file.sha256)
    [(key, entry)] = host.choices.section("components").items()
    host.choices.remember("components", key, entry | {"toolchain": toolchain, "files": {"tool": plant(host)}})
    with pytest.raises(BakeError, match=error):
        build_from_modules(tmp_path, tool("0" * 64), source=None)


@pytest.mark.parametrize(("pinned", "warns"), [("go1.27.3 gcc 1", False), ("go1.27.30", True)])
def test_a_second_cluster_compiles_nothing_without_pins(
    tmp_path: Path, module: Path, monkeypatch: pytest.MonkeyPatch, pinned: str, warns: bool
) -> None:
    program(tmp_path / "bin", "go", FAKE_GO)
    monkeypatch.setenv("PATH", f"{tmp_path / 'bin'}:{os.environ['PATH']}")
    pin(tmp_path / "pins.yaml", pinned, "0" * 64)
    first, _ = build_from_modules(tmp_path, tool("0" * 64))
    program(tmp_path / "bin", "go", FAKE_GO.replace("build*)", "build*) exit 1"))
    second, host = build_from_modules(tmp_path, tool("0" * 64), choices=StateFile(tmp_path / "second.lock"))
    assert second == first and second.origin.source.endswith("not pinned)")
    assert ("no pinned digests" in messages(host)) == warns
    with pytest.raises(BakeError, match="go build failed"):
        build_from_modules(tmp_path, tool("0" * 64, tags=("other",)))


def test_a_refused_binary_is_not_reused(tmp_path: Path, module: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    program(tmp_path / "bin", "go", FAKE_GO)
    monkeypatch.setenv("PATH", f"{tmp_path / 'bin'}:{os.environ['PATH']}")
    good, _ = build_from_modules(tmp_path, tool("0" * 64))
    good.path.unlink()
    program(tmp_path / "bin", "go", FAKE_GO.replace("echo v1.2.3", "echo tampered v1.2.3"))
    with pytest.raises(BakeError, match="differs from"):
        build_from_modules(tmp_path, tool("0" * 64), source=None)
    program(tmp_path / "bin", "go", FAKE_GO)
    assert build_from_modules(tmp_path, tool("0" * 64))[0] == good


def static_library(folder: Path, compiler: str) -> Path:
    """Write a library with one function as Debian's -dev packages install it. Return the directory."""
    lib = folder / "usr/lib" / golang.TRIPLETS[golang.native_arch() or "amd64"]
    (lib / "pkgconfig").mkdir(parents=True)
    (lib / "pkgconfig/libthree.pc").write_text("Name: libthree\nVersion: 3.1\n")
    (folder / "usr/include").mkdir()
    (folder / "usr/include/three.h").write_text("int three(void);\n")
    (folder / "three.c").write_text("int three(void) { return 3; }\n")
    subprocess.run([compiler, "-c", "-O2", "-g0", "-o", folder / "three.o", folder / "three.c"], check=True)
    subprocess.run(["ar", "rcsD", lib / "libthree.a", folder / "three.o"], check=True)
    return folder


def test_builds_are_reproducible(tmp_path: Path, module: Path, go: golang.Go, monkeypatch: pytest.MonkeyPatch) -> None:
    """Build C code in two directories, the second time with all user settings that could change the output."""
    (module / "c.go").write_text(WITH_C)
    component = tool("0" * 64, cgo=("amd64", "arm64"), headers="libthree")
    arch = golang.native_arch() or "amd64"
    try:
        compiler = find_c_compiler(arch).program
    except BakeError as missing:
        unavailable(f"no C compiler here: {missing}")
    headers = static_library(tmp_path / "headers", compiler)
    [first] = obtain(component, arch, new_run(tmp_path / "one", source="modules"), headers=headers)
    shutil.copytree(module, tmp_path / "it's elsewhere/tool")
    monkeypatch.setattr(binaries, "MODULES", tmp_path / "it's elsewhere")
    settings = {
        "GOFLAGS": "-tags=other",
        "GOAMD64": "v3",
        "CGO_CFLAGS": "-O0",
        "TZ": "Asia/Tokyo",
        "PKG_CONFIG": "false",
    }
    for name, value in settings.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    (tmp_path / "config/go").mkdir(parents=True)
    (tmp_path / "config/go/env").write_text("GOEXPERIMENT=nogreenteagc\n")
    shutil.copytree(headers, tmp_path / "it's elsewhere/headers")
    build_host = new_run(tmp_path / "a second one", source="modules")
    [second] = obtain(component, arch, build_host, headers=lambda: tmp_path / "it's elsewhere/headers")
    assert second.sha256 == first.sha256
    assert re.fullmatch(
        rf"modules \({go.version} gcc [0-9.]+ \([0-9a-f]{{12}}\) libthree 3\.1 \([0-9a-f]{{12}}\), not pinned\)",
        first.origin.source,
    )


def test_a_pinned_digest_is_required(tmp_path: Path, module: Path, go: golang.Go) -> None:
    file, _ = build_from_modules(tmp_path / "one", tool("0" * 64))
    assert file.origin.source == f"modules ({go.version}, not pinned)"
    pin(tmp_path / "pins.yaml", go.version, file.sha256)
    same, _ = build_from_modules(tmp_path / "one", tool("0" * 64))
    assert same.origin.source == f"modules ({go.version})"
    pinned, build_host = build_from_modules(tmp_path / "two", tool("0" * 64))
    assert pinned.origin.source == f"modules ({go.version})"
    assert messages(build_host) == ""
    (module / "go.mod").rename(module / "gone")  # nothing can be built: the pinned file comes from the cache
    reused, _ = build_from_modules(tmp_path / "two", tool("0" * 64), choices=StateFile(tmp_path / "other.json"))
    assert reused == pinned
    (module / "gone").rename(module / "go.mod")
    pin(tmp_path / "pins.yaml", go.version, "0" * 64)
    with pytest.raises(BakeError, match=r"tool, built with go.*, does not have the pinned SHA-256"):
        build_from_modules(tmp_path / "three", tool("0" * 64))
    pin(tmp_path / "pins.yaml", "go1.99.0", "0" * 64)
    other, _ = build_from_modules(tmp_path / "four", tool("0" * 64))
    assert other.origin.source.endswith("not pinned)")


def test_a_new_digest_of_the_release_keeps_what_an_earlier_toolchain_has_compiled(tmp_path: Path, module: Path) -> None:
    arch = golang.native_arch() or "amd64"
    file, build_host = build_from_modules(tmp_path, tool("0" * 64))
    record = build_host.choices.get("components", f"tool/{arch}")
    build_host.choices.remember("components", f"tool/{arch}", {**record, "toolchain": "go1.26.8"})
    pin(tmp_path / "pins.yaml", "go1.26.8", file.sha256)
    [kept] = obtain(tool("1" * 64), arch, new_run(tmp_path))
    assert kept.origin.source == "modules (go1.26.8)"


def test_a_go_file_replaces_upstreams_main_package(tmp_path: Path, module: Path, go: golang.Go) -> None:
    upstream, _ = build_from_modules(tmp_path, tool("0" * 64))
    (module / "tool.go").write_text(MAIN.replace('"tool"', '"a smaller tool"'))
    replaced, _ = build_from_modules(tmp_path, tool("0" * 64))
    assert b"a smaller tool" not in upstream.path.read_bytes()
    assert b"a smaller tool" in replaced.path.read_bytes()


def test_other_compiler_flags_replace_the_files_of_a_cluster(
    tmp_path: Path, module: Path, go: golang.Go, monkeypatch: pytest.MonkeyPatch
) -> None:
    before, _ = build_from_modules(tmp_path, tool("0" * 64))
    flags = (*golang.COMPILER_FLAGS, "-gcflags=-N")
    monkeypatch.setattr(golang, "COMPILER_FLAGS", flags)
    monkeypatch.setattr(binaries, "COMPILER_FLAGS", flags)
    after, _ = build_from_modules(tmp_path, tool("0" * 64), source=None)
    assert after.sha256 != before.sha256


def test_a_wrong_version_stamp_is_an_error(tmp_path: Path, module: Path, go: golang.Go) -> None:
    component = tool("0" * 64)
    assert component.modules
    unstamped = replace(component, modules=replace(component.modules, stamp={}))
    with pytest.raises(BakeError, match=r'its version is "tool unknown" instead of v1\.2\.3'):
        build_from_modules(tmp_path, unstamped)
    assert not list((tmp_path / "build/downloads/builds").iterdir())


def test_a_changed_source_is_reported_and_stored(tmp_path: Path, module: Path, go: golang.Go) -> None:
    component = tool(publish(tmp_path, "tool", b"released"))
    mirror = str(tmp_path / "mirror")
    arch = golang.native_arch() or "amd64"
    obtain(component, arch, new_run(tmp_path, mirror=mirror))
    changed, build_host = build_from_modules(tmp_path, component, mirror=mirror)
    assert "the source changed from release to modules" in messages(build_host)
    [kept] = obtain(component, arch, new_run(tmp_path, mirror=mirror))  # although the release is available
    assert kept == changed
    back, build_host = build_from_modules(tmp_path, component, mirror=mirror, source="release")
    assert back.path.read_bytes() == b"released"
    assert "the source changed from modules to release" in messages(build_host)


@pytest.mark.parametrize(
    ("earlier", "remedy"),
    [("go1.27.0", "build with go1.27.0"), ("go1.26.8", "use the build host that has the earlier")],
)
def test_another_toolchain_changes_files_only_on_request(tmp_path, module, go, earlier, remedy):
    component = tool("0" * 64)
    arch = golang.native_arch() or "amd64"
    file, _ = build_from_modules(tmp_path, component)
    record = StateFile(tmp_path / "secrets/choices.json").get("components", f"tool/{arch}")
    assert record
    StateFile(tmp_path / "secrets/choices.json").remember(
        "components", f"tool/{arch}", {**record, "toolchain": earlier, "files": {"tool": "1" * 64}}
    )
    with pytest.raises(BakeError, match=f"differs from what {earlier} built for this cluster") as caught:
        obtain(component, arch, new_run(tmp_path))
    assert caught.value.remedy.startswith(remedy)
    new, build_host = build_from_modules(tmp_path, component)
    assert new == file
    assert f"the toolchain changed from {earlier}" in messages(build_host)


def test_an_unreachable_module_proxy_is_not_a_compile_error(
    tmp_path: Path, module: Path, go: golang.Go, monkeypatch: pytest.MonkeyPatch
) -> None:
    (module / "main.go").write_text("package main\n\nfunc main() { undefined() }\n")
    with pytest.raises(BakeError, match="undefined: undefined") as caught:
        build_from_modules(tmp_path, tool("0" * 64))
    assert not isinstance(caught.value, Unreachable)
    (module / "main.go").write_text('package main\n\nimport _ "example.invalid/lib"\n\nfunc main() {}\n')
    (module / "go.mod").write_text("module example.invalid/tool\n\ngo 1.27.0\n\nrequire example.invalid/lib v1.0.0\n")
    (module / "go.sum").write_text("example.invalid/lib v1.0.0 h1:x\nexample.invalid/lib v1.0.0/go.mod h1:x\n")
    monkeypatch.setenv("GOPROXY", "http://127.0.0.1:1")
    with pytest.raises(Unreachable, match="cannot download the Go modules"):
        build_from_modules(tmp_path, tool("0" * 64))


def test_changed_sources_in_gos_module_cache_are_not_compiled(
    tmp_path: Path, module: Path, go: golang.Go, monkeypatch: pytest.MonkeyPatch
) -> None:
    """go itself compares a module with go.sum only when it downloads the module."""
    served = tmp_path / "proxy/example.invalid/lib/@v"
    served.mkdir(parents=True)
    (served / "v1.0.0.info").write_text('{"Version": "v1.0.0"}')
    (served / "v1.0.0.mod").write_text("module example.invalid/lib\n")
    with zipfile.ZipFile(served / "v1.0.0.zip", "w") as archive:
        archive.writestr("example.invalid/lib@v1.0.0/go.mod", "module example.invalid/lib\n")
        archive.writestr("example.invalid/lib@v1.0.0/lib.go", "package lib\n")
    settings = {"GOPROXY": f"file://{tmp_path}/proxy", "GOSUMDB": "off", "GOMODCACHE": str(tmp_path / "cache")}
    for name, value in {**settings, "GOFLAGS": "-modcacherw"}.items():
        monkeypatch.setenv(name, value)
    (module / "lib.go").write_text('package main\n\nimport _ "example.invalid/lib"\n')
    subprocess.run([go.program, "get", "example.invalid/lib@v1.0.0"], cwd=module, check=True, capture_output=True)
    build_from_modules(tmp_path / "one", tool("0" * 64))
    (tmp_path / "cache/example.invalid/lib@v1.0.0/lib.go").write_text("package lib\n\nfunc init() { println() }\n")
    with pytest.raises(BakeError, match=r"sources of example\.invalid/lib v1\.0\.0 do not match go\.sum"):
        build_from_modules(tmp_path / "two", tool("0" * 64))


@pytest.mark.built
@needs_arm64_compiler
@pytest.mark.long  # the default build compiles nothing for arm64
def test_runc_for_arm64_is_cross_compiled(tmp_path: Path) -> None:
    """The C library also comes from an arm64 package. If the toolchain has pins, the file must match them."""
    build_host = new_run(tmp_path)
    toolchain, digests = build_for_pins(load_components()["runc"], "arm64", build_host)
    assert re.fullmatch(r"go\S+ gcc \S+ \(\w+\) libseccomp \S+ \(\w+\)", toolchain)
    assert build_host.choices.get("components", "runc/arm64") is None, "the cluster's own source must not change"
    program = build_host.cache.path(digests["runc"])
    head = program.read_bytes()[:20]
    assert (head[:4], int.from_bytes(head[18:20], "little")) == (b"\x7fELF", 183)
    segments = subprocess.run(["readelf", "-lW", program], capture_output=True, text=True, check=True).stdout
    assert "INTERP" not in segments and "DYNAMIC" not in segments, "runc must be linked statically"
