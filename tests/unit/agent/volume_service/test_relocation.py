"""A node's part in moving a volume."""

import os
import time
import uuid
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.volume_service import holds, relocation, replacement
from nodebake.agent.volume_service.caller import Caller
from nodebake.agent.volumes import set_aside
from nodebake.agent.volumes.directory import LocalVolume
from nodebake.protocol.errors import AgentError

VOLUME = LocalVolume("moving", "a", f"/srv/claims/pvc-{uuid.UUID(int=1)}_shop_db", 1)


@pytest.fixture
def system(tmp_path: Path) -> System:
    system = System(tmp_path)
    write_atomic(system.path(VOLUME.path) / "file", "data")
    (system.path(VOLUME.path) / "link").symlink_to("file")
    return system


@pytest.mark.parametrize(
    ("change", "matters"),
    [
        (lambda top: (top / "file").write_text("dAta"), True),
        (lambda top: (top / "file").rename(top / "other"), True),
        (lambda top: (top / "file").chmod(0o400), True),
        (lambda top: (top / "link").unlink(), True),
        (lambda top: (top / "empty").mkdir(), True),
        (lambda top: os.utime(top / "file", (1, 1)), False),
        (lambda top: os.mkfifo(top / "pipe"), False),
    ],
)
def test_the_digest_covers_what_a_move_keeps(system: System, change: Callable[[Path], object], matters: bool) -> None:
    before = relocation.digest(system, Caller(0), VOLUME)
    change(system.path(VOLUME.path))
    assert (relocation.digest(system, Caller(0), VOLUME) != before) == matters


def test_a_vacated_volume_cannot_be_released_and_its_data_is_listed(system: System) -> None:
    holds.hold(system, VOLUME)
    [aside] = relocation.vacate(system, VOLUME).replaced
    assert not relocation.vacate(system, VOLUME).replaced
    holds.release(system, VOLUME)
    assert not system.path(VOLUME.path).exists() and Path(aside, "file").read_text() == "data"
    assert [entry.name for entry in set_aside.scan(system)] == [Path(aside).name]


@pytest.mark.parametrize(
    "put_aside",
    [
        relocation.vacate,
        replacement.set_clone_aside,
        pytest.param(partial(replacement.replace_data, subdirectory="", fill=None), marks=pytest.mark.needs("root")),
    ],
)
def test_the_replaced_data_of_two_volumes_has_different_names(system: System, put_aside, monkeypatch) -> None:
    """The reports advise `nodebake free NAME`, which deletes the data of all volumes that have this name."""
    monkeypatch.setattr(replacement.headroom, "is_short", lambda *_: False)
    time.sleep(1 - time.time() % 1)  # the names have only seconds
    other = LocalVolume("other", "a", f"/srv/claims/pvc-{uuid.UUID(int=2)}_shop_wal", 1)
    write_atomic(system.path(other.path) / "file", "data")
    for volume in (VOLUME, other):
        holds.hold(system, volume)
        put_aside(system, volume)
    assert len({entry.name for entry in set_aside.scan(system)}) == 2


def test_only_a_held_volume_is_sent_and_only_a_provisioned_one_vacated(system: System) -> None:
    with pytest.raises(AgentError, match="is not held"), relocation.held_data(system, VOLUME.path):
        pass
    with pytest.raises(AgentError, match="was not provisioned"):
        relocation.vacate(system, LocalVolume("own", "a", "/srv/own", 1))
