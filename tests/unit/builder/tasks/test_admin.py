"""The step that writes the administrators' files."""

from __future__ import annotations

from pathlib import Path

import pytest

from nodebake.builder.commands import main
from nodebake.builder.tasks.steps.admin import AdminFiles
from tests.support.build_host import Host


@pytest.mark.slow
def test_each_replaced_kubeconfig_is_kept(tmp_path: Path) -> None:
    host = Host(tmp_path)
    file = host.file("ha.yaml")
    build = host.record(file)
    AdminFiles(build).run(None)
    earlier = set()
    for name, expected in (("control-1", 0), ("admin.conf", 1), ("ca", 2)):
        earlier.add(build.paths.kubeconfigs["admin"].read_bytes())
        main.rekey(host.create_build(file), [name])
        AdminFiles(host.create_build(file)).run(None)
        kept = list(build.paths.replaced.glob("*"))
        assert len(kept) == expected
    assert {path.read_bytes() for path in kept} == earlier
    assert all(path.stat().st_mode & 0o777 == 0o600 and path in build.paths.artifacts for path in kept)
