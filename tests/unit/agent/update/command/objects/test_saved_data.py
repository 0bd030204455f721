"""Only an application that has certainly left no data is installed from scratch without a decision."""

from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from nodebake.agent.backup_store import catalog
from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.kube.resources import NODES, VOLUMES
from nodebake.agent.update.command.objects import saved_data
from nodebake.agent.volumes import set_aside_list
from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from nodebake.protocol.types import Json


def find(folder: Path, objects: dict[str, list[Json]]) -> str:
    return saved_data.find(System(folder), Mock(items=lambda path, **_: objects.get(path, [])), "shop")


def test_a_released_volume_counts_as_data(tmp_path: Path) -> None:
    def volume(namespace: str) -> Json:
        return {"metadata": {"name": namespace}, "spec": {"claimRef": {"namespace": namespace}}}

    assert not find(tmp_path, {VOLUMES: [volume("blog")]})
    assert find(tmp_path, {VOLUMES: [volume("blog"), volume("shop")]}) == "the volume shop still exists"


@pytest.mark.parametrize("published", ['{"count": 101}', "damaged"])
def test_an_incomplete_list_of_a_node_counts_as_data(tmp_path: Path, published: str) -> None:
    node = {"metadata": {"name": "worker-1", "annotations": {set_aside_list.ANNOTATION: published}}}
    assert find(tmp_path, {NODES: [node]}) == "worker-1 may have set aside its data"


def test_a_copy_or_an_unreadable_target_counts_as_data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_atomic(System(tmp_path).path(paths.BACKUP_TARGET), "target")
    found = SimpleNamespace(copies=[SimpleNamespace(name="shopping/data")], problems=[])
    monkeypatch.setattr(catalog, "opened", lambda _: nullcontext(found))
    assert not find(tmp_path, {})
    found.problems.append("damaged")
    assert "may have copies" in find(tmp_path, {})
    found.copies.append(SimpleNamespace(name="shop/data"))
    assert find(tmp_path, {}) == "the backup target has a copy of shop/data"
    monkeypatch.setattr(catalog, "opened", Mock(side_effect=AgentError("it is not mounted")))
    assert "it is not mounted" in find(tmp_path, {})
