"""`doit clean --cache` is the only command that deletes from the download cache."""

import pytest

from nodebake.builder.model.files import Fetched, Image, Origin
from nodebake.builder.sources import replaced_layers
from nodebake.builder.sources.cache import Cache
from tests.conftest import copy_project


@pytest.mark.slow
def test_only_replaced_layers_are_removed(tmp_path):
    project = copy_project(tmp_path)
    (tmp_path / "build/downloads").unlink()
    cache = Cache(tmp_path / "build/downloads")
    old, new, download = (cache.store([content * 2_000_000]) for content in (b"a", b"b", b"c"))
    for path in (old, new):
        layer = Fetched(path.name, path, path.name, 2_000_000, Origin("model", "1", "operator"))
        replaced_layers.note(cache, "another-site", [Image("model", "model:1", (layer,), {})])

    assert "This would free 2 MB" in project.doit("clean", "--cache", "--dry-run").stdout
    assert "cannot use --cache with a task" in project.doit("clean", "--cache", "node", fails=True).stdout
    assert old.exists()

    assert "Freed 2 MB" in project.doit("clean", "--cache").stdout
    assert [path.exists() for path in (old, new, download)] == [False, True, True]
