"""Modules and AppArmor profiles of extra packages are checked with Debian's kernel, kmod and AppArmor."""

import lzma
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from nodebake.builder.artifacts.operating_system import image, modules, tree
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.debian import packages
from nodebake.builder.sources.debian.tools import Tools
from nodebake.builder.util.progress import Lines
from nodebake.builder.util.statefile import StateFile
from tests.conftest import REMEMBERED
from tests.support import samples
from tests.support.builder.cluster_files import cluster, load
from tests.support.cache import TEST_CACHE
from tests.support.dependencies import debs

pytestmark = pytest.mark.built


@pytest.fixture(scope="module")
def host(warm_cache: None, module_path: Path) -> BuildHost:
    lock = StateFile(module_path / "lock")
    lock.update({packages.SECTION: StateFile(REMEMBERED).section(packages.SECTION)})
    return BuildHost(build=TEST_CACHE, progress=Lines(), choices=lock)


@pytest.fixture(scope="module")
def tools(host: BuildHost) -> Iterator[Tools]:
    with packages.unpacked(image.TOOLS, "whole", "amd64", samples.ha(), host) as folder:
        yield Tools(folder, 0)


def test_modules_are_checked_and_completed(host: BuildHost, tools: Tools, tmp_path: Path) -> None:
    definition = tree.Definition.read("amd64", "standard")
    kernel = max(packages.obtain(definition.packages, "amd64", samples.ha(), host), key=lambda deb: deb.size)
    site = load(tmp_path, cluster("operatingSystem: {kernelModules: [nbd, snd-dummy]}"))
    assert image.requested_modules(site, "amd64", image.left_out_modules(site, "amd64", host)) == ["snd_dummy"]
    root = tmp_path / "root"
    left_out = tmp_path / "left-out"
    tree.unpack([kernel], definition, root, tmp_path / "vmlinuz", left_out)
    module = lzma.decompress(next(left_out.rglob("vgem.ko.xz")).read_bytes())
    file = tree.modules_folder(root) / "vendor.ko"
    for path, content, reason in (
        (file, module.replace(b"vermagic=6", b"vermagic=5"), 'built for "5.* not for "6'),
        (file, module.replace(b"depends=drm", b"depends=xyz"), "needs xyz"),
        (file, b"text", "no known kernel"),
        (root / "usr/lib/modules/vendor.ko", module, "where modprobe looks"),
    ):
        path.write_bytes(content)
        with pytest.raises(tree.UnusablePackage, match=reason):
            modules.complete(root, left_out, [], {path: "driver.deb"}, tools)
    file.write_bytes(module)
    modules.complete(root, left_out, ["snd_dummy"], {file: "driver.deb"}, tools)
    names = set(map(modules.name_of, root.rglob("*.ko.xz")))
    assert names >= {"drm", "snd_dummy", "soundcore"} and "i915" not in names


def test_a_profile_must_compile(tools: Tools, tmp_path: Path) -> None:
    def add(include: str) -> None:
        deb = debs.build(tmp_path / "agent.deb", {"etc/apparmor.d/a": f"/usr/bin/a {{\n#include <{include}>\n}}\n"})
        tree.check_profiles(root, dict.fromkeys(tree.add_package(deb, root), deb.name), tools)

    root = tmp_path / "root"
    shutil.copytree(tools.folder / "etc/apparmor.d", root / "etc/apparmor.d")
    add("local/a")
    with pytest.raises(tree.UnusablePackage, match=r"agent.deb .* would not load: .*abstractions/absent"):
        add("abstractions/absent")
