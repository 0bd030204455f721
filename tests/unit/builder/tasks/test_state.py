"""A task counts as finished only after its outputs are on the disk."""

import sqlite3
import threading
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest
from doit.dependency import JSONCodec

from nodebake.builder.tasks.doit_plugin.state import State
from nodebake.builder.util import atomic


@pytest.fixture
def state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> State:
    monkeypatch.setattr("nodebake.builder.tasks.doit_plugin.state.COMMIT_INTERVAL", -1)
    atomic.pending_syncs()  # those of other tests
    return State(str(tmp_path / "state.db"), JSONCodec())


def stored_tasks(state: State) -> set[str]:
    with closing(sqlite3.connect(state.name)) as connection:
        return {name for (name,) in connection.execute("select task_id from doit")}


def test_the_build_continues_while_outputs_are_synced(state: State, monkeypatch: pytest.MonkeyPatch) -> None:
    has_continued = threading.Event()
    syncs = []

    def sync(outputs: Sequence[Path]) -> None:
        assert has_continued.wait(60)
        syncs.append((outputs, stored_tasks(state)))

    monkeypatch.setattr(atomic, "sync", sync)
    for name in ("first", "second"):
        atomic.defer_syncs([Path(name)])
        state.set(name, "deps:", [])
    has_continued.set()
    state.dump()
    assert syncs == [([Path("first")], set()), ([Path("second")], {"first"})]
    assert stored_tasks(state) == {"first", "second"}


def test_a_failed_sync_is_raised_and_stores_nothing(state: State, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(atomic, "sync", Mock(side_effect=[OSError("broken disk"), None]))
    state.set("first", "deps:", [])
    with pytest.raises(OSError, match="broken disk"):
        state.dump()
    assert stored_tasks(state) == set()


def test_all_tasks_can_be_forgotten(state: State) -> None:
    state.set("first", "deps:", [])
    state.dump()
    reopened = State(state.name, JSONCodec())
    reopened.remove_all()
    reopened.dump()
    assert stored_tasks(state) == set()


@pytest.mark.slow
def test_a_task_begins_after_a_slow_commit(state: State) -> None:
    with closing(sqlite3.connect(state.name, check_same_thread=False)) as committer:
        committer.execute("insert into doit values ('first', '{}')")
        slow_disk = threading.Timer(6, committer.commit)  # by default, a connection waits for 5 s
        slow_disk.start()
        try:
            state.remove("first")
        finally:
            slow_disk.join()
    state.dump()
    assert stored_tasks(state) == set()
