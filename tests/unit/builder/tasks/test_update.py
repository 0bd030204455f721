"""An update never overwrites a different bundle."""

from __future__ import annotations

from pathlib import Path

from nodebake.builder.tasks.steps.update import keeping_other_bundles
from tests.support.build_host import FILE, Host


def test_only_a_bundle_of_the_same_generation_and_base_is_overwritten(tmp_path: Path) -> None:
    host = Host(tmp_path)
    first, other = (host.record(host.file("ha.yaml", FILE + line)) for line in ("", "kubelet: {maxPods: 90}"))
    tar = host.file("build/ha/update-3.tar", "unknown")
    for build, base, content in ((first, 1, "first"), (first, 1, "again"), (first, 2, "smaller"), (other, 2, "fork")):
        with keeping_other_bundles(build, [tar], base):
            tar.write_text(content)
    assert {file.read_text() for file in tar.parent.glob("replaced/*")} == {"unknown", "again", "smaller"}
