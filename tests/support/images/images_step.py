"""Run the build step that obtains images, without building Nodebake's own images."""

from pathlib import Path

import pytest

from nodebake.builder.model.cluster import Arch
from nodebake.builder.model.files import Image
from nodebake.builder.site.context import Build
from nodebake.builder.sources import images, records
from nodebake.builder.tasks.steps import sources
from tests.support.builder.artifacts import Parts


@pytest.fixture(autouse=True)
def without_own_images(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pause = Parts(tmp_path / "parts").images[0]
    monkeypatch.setattr(images, "_pause", lambda *_: pause)
    monkeypatch.setattr(images, "_with_shell", lambda *_: pause)


def obtain(build: Build, arch: Arch) -> list[Image]:
    """Run the build step, and return the operator's images."""
    records.write(build.paths.record("binaries", arch), [], build.record_digests)
    sources.Images(build).run(arch)
    return records.read_images(build.record("images", arch))[1:]
