"""Sites share the system image through the cache. Stand-ins replace Debian's packages and tools."""

from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.builder.artifacts.operating_system import image
from nodebake.builder.formats.iso import EFI_IMAGE
from nodebake.builder.sources import cache_key
from nodebake.builder.sources.build_host import BuildHost
from nodebake.builder.sources.debian import packages
from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.progress import Lines
from nodebake.builder.util.statefile import StateFile
from nodebake.protocol import os_image
from tests.support import samples


class Sites:
    """Sites with one cache, and each with its own lock file."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.package = Mock(sha256="1")
        self.tool = Mock(sha256="2")
        self.builds = 0

    def build(self, _definition: object, _debs: object, key: str, folder: Path, *_: object) -> str:
        self.builds += 1
        for name in (*os_image.SLOT_FILES, EFI_IMAGE):
            (folder / name).write_text(name + key)
        return "a version"

    def lock(self, site: str) -> StateFile:
        return StateFile(self.folder / f"{site}.lock")

    def obtain(self, site: str) -> image.OsImage:
        host = BuildHost(build=self.folder, progress=Lines(), choices=self.lock(site))
        return image.obtain(samples.ha(), "amd64", host)


@pytest.fixture
def sites(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Sites:
    sites = Sites(tmp_path)
    monkeypatch.setattr(image, "_packages", lambda *_: image._Packages([sites.package], [], [], []))
    monkeypatch.setattr(image, "_build", sites.build)
    monkeypatch.setattr(packages, "obtain", lambda *_: [sites.tool])
    monkeypatch.setattr(packages, "unpacked", lambda *_: nullcontext(tmp_path))
    return sites


def test_a_second_site_locks_the_image_of_the_first(sites: Sites) -> None:
    assert sites.obtain("first") == sites.obtain("second")
    assert sites.builds == 1 and sites.lock("second").read() == sites.lock("first").read()


@pytest.mark.parametrize("change", ["package", "tool", "file", "cache key"])
def test_only_an_intact_image_of_this_user_with_the_same_inputs_is_shared(
    sites: Sites, monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    first = sites.obtain("first")
    if change == "file":
        first.files[os_image.IMAGE].path.write_text("damaged")
    elif change == "cache key":
        monkeypatch.setattr(cache_key, "load", lambda _: b"another user's key")
    else:
        getattr(sites, change).sha256 = "3"
    sites.obtain("second")
    assert sites.builds == 2


def test_a_lock_file_that_contradicts_the_shared_image_is_refused(sites: Sites) -> None:
    sites.obtain("first")
    [(key, built)] = sites.lock("first").section(image.SECTION).items()
    sites.lock("second").remember(image.SECTION, key, built | {"version": "forged"})
    with pytest.raises(BakeError, match="contradicts the image that was built"):
        sites.obtain("second")
