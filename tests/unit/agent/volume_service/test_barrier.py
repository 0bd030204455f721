"""Two nodes read their volumes in step, on real disks, with real writers in real control groups."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from nodebake.agent.backup.instant import Barrier
from nodebake.agent.volume_service import consistent_read
from nodebake.agent.volume_service.cloner import cloning, freezer
from nodebake.protocol.backups.claims import Kind
from nodebake.protocol.errors import AgentError
from tests.support.backup.local_volumes import container, is_frozen
from tests.support.backup.reading_node import COUNTER, IDLE, new_node

pytestmark = [pytest.mark.slow, pytest.mark.needs("root")]


@pytest.fixture
def nodes(tmp_path, monkeypatch):
    with ExitStack() as stack:
        yield [stack.enter_context(new_node(tmp_path / name, monkeypatch, "ext4")) for name in ("first", "second")]


def read_in_step(nodes, limits_s=(20, 20), parents=(None, None)):
    """Return each node's reading, or its error."""
    barrier = Barrier(len(nodes))

    def read(node, limit_s, parent):
        try:
            volumes = [node.volume(parent=parent)]
            return consistent_read.read_all(
                node.system, volumes, cloning.Pauses(limit_s, lambda is_ready, _: barrier.vote(is_ready)), node.read
            )[0]
        except AgentError as error:
            return error
        finally:
            barrier.leave()

    with ThreadPoolExecutor() as pool:
        return list(pool.map(read, nodes, limits_s, parents))


def before_pause_of(node, monkeypatch, action):
    """Call `action` when the node is about to pause its containers."""
    paused = freezer.paused

    @contextmanager
    def later(system, *arguments):
        if system is node.system:
            action()
        with paused(system, *arguments) as pause:
            yield pause

    monkeypatch.setattr(freezer, "paused", later)


def test_no_node_resumes_before_all_have_paused(nodes, monkeypatch):
    first, second = nodes
    seen = []
    with (
        container(first.system, first.disk / "data", COUNTER) as group,
        container(second.system, second.disk / "data", COUNTER),
    ):
        before_pause_of(second, monkeypatch, lambda: (time.sleep(2), seen.append(is_frozen(group))))
        assert [reading.kind for reading in read_in_step(nodes)] == [Kind.PAUSED_FILES] * 2
    assert seen == [True]


def test_all_nodes_try_again_if_one_pause_has_ended_before_the_last_one_began(nodes, monkeypatch):
    first, second = nodes
    delays = [0, 3]
    with (
        container(first.system, first.disk / "data", COUNTER),
        container(second.system, second.disk / "data", COUNTER),
    ):
        before_pause_of(second, monkeypatch, lambda: time.sleep(delays.pop()))
        assert [reading.kind for reading in read_in_step(nodes, (2, 20))] == [Kind.PAUSED_FILES] * 2
    assert not delays


def test_a_write_after_the_barrier_by_an_unknown_process_repeats_the_attempt(nodes, monkeypatch):
    first, _ = nodes
    file = first.disk / "data/late"
    file.write_text("before")
    attempts = []
    update = cloning._Job._update

    def write_once(job, positions, pause=None):
        if pause and positions and pause not in attempts:
            attempts.append(pause)
            if len(attempts) == 1:
                file.write_text("after")
        return update(job, positions, pause)

    monkeypatch.setattr(cloning._Job, "_update", write_once)
    with container(first.system, first.disk / "data", IDLE):
        reading, _ = read_in_step(nodes)
    assert len(attempts) == 2 and (Path(reading.result) / "late").read_text() == "after"


def test_all_nodes_begin_again_if_a_quiet_volume_changes_while_it_is_read(nodes):
    busy, quiet = nodes
    quiet.during_read = lambda _: len(quiet.views) == 1 and (quiet.disk / "data/new").touch()
    with container(busy.system, busy.disk / "data", COUNTER):
        readings = read_in_step(nodes)
    assert [reading.kind for reading in readings] == [Kind.PAUSED_FILES] * 2
    assert [reading.result for reading in readings] == [str(node.copies[1]) for node in nodes]


def test_an_unchanged_volume_counts_only_if_it_is_still_unchanged_after_the_barrier(nodes, monkeypatch):
    busy, quiet = nodes
    parent = quiet.copy()
    before_pause_of(busy, monkeypatch, lambda: (quiet.disk / "data/new").mkdir(exist_ok=True))
    with container(busy.system, busy.disk / "data", COUNTER):
        _, reading = read_in_step(nodes, parents=(None, parent))
    assert (Path(reading.result) / "new").exists()


def test_a_node_that_cannot_clone_fails_instead_of_reading_live_files_and_the_other_goes_on(nodes):
    first, second = nodes
    with (
        container(first.system, first.disk / "data", COUNTER),
        container(second.system, second.disk / "data", COUNTER),
    ):
        error, reading = read_in_step(nodes, (0, 20))
    assert "0.0 s are allowed" in str(error) and not first.views
    assert reading.kind == Kind.PAUSED_FILES
