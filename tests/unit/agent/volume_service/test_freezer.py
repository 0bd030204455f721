"""No container stays paused if the processes of a copy are killed. The control groups are real."""

import os
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import Mock

import pytest

from nodebake.agent.host.files import write_atomic
from nodebake.agent.host.system import System
from nodebake.agent.status import collect
from nodebake.agent.update import service
from nodebake.agent.volume_service.cloner import freezer
from nodebake.protocol import paths
from tests.support.backup.local_volumes import cgroups, is_frozen, wait

pytestmark = [pytest.mark.slow, pytest.mark.needs("root")]

COPIER = """
import sys, time
from pathlib import Path
from nodebake.agent.host.system import System
from nodebake.agent.volume_service.cloner import freezer
with freezer.paused(System(Path(sys.argv[1])), list(map(Path, sys.argv[2:])), 300) as pause:
    print(pause._guard.pid, flush=True)
    time.sleep(300)
"""


@pytest.fixture
def system(tmp_path):
    system = System(tmp_path)
    write_atomic(system.path(paths.NODE_JSON), '{"cluster": "shop", "node": "worker-1", "role": "worker"}')
    return system


@pytest.fixture
def groups():
    groups = [cgroups() / f"nodebake-test-{os.urandom(8).hex()}.scope" for _ in range(2)]
    for group in groups:
        group.mkdir()
    yield groups
    for group in filter(Path.exists, groups):
        group.rmdir()


@contextmanager
def copier(system, groups):
    """Pause the groups. At the end, kill the guard and the copier, so that neither can react."""
    with subprocess.Popen([sys.executable, "-c", COPIER, system.root, *groups], stdout=subprocess.PIPE) as process:
        guard = int(process.stdout.readline())
        try:
            yield
        finally:
            os.kill(guard, signal.SIGKILL)
            wait(lambda: ") Z " in Path(f"/proc/{guard}/stat").read_text())
            process.kill()


def run_the_daemons_loop(system, monkeypatch):
    """Run the loop once, and return the seconds until its next run."""
    threads = Mock(return_value=Mock(is_alive=lambda: False))
    monkeypatch.setattr(service, "System", lambda: system)
    monkeypatch.setattr(service, "Thread", threads)
    monkeypatch.setattr(service, "Follower", Mock())
    system.path(paths.UPDATE_FOLDER).mkdir(parents=True, exist_ok=True)
    service.main()
    [loop] = [call.kwargs["args"][1] for call in threads.call_args_list if "paused" in call.kwargs["args"][0]]
    return loop()


def is_reported(system, monkeypatch):
    monkeypatch.setattr(collect.systemd, "names", lambda _: ["kubelet.service"])
    monkeypatch.setattr(collect, "_check_health", Mock())
    return any("has left containers paused" in problem for problem in collect.gather(system).problems)


def test_the_node_resumes_only_its_own_pause_after_the_copier_and_the_guard_were_killed(system, groups, monkeypatch):
    own, foreign = groups
    (foreign / "cgroup.freeze").write_text("1")
    with copier(system, groups):
        run_the_daemons_loop(system, monkeypatch)
        assert is_frozen(own) and not is_reported(system, monkeypatch)
    assert is_frozen(own) and is_reported(system, monkeypatch)
    assert run_the_daemons_loop(system, monkeypatch) <= 2
    assert not is_frozen(own) and is_frozen(foreign) and not is_reported(system, monkeypatch)


def test_a_pause_that_has_ended_gives_no_right_to_resume_a_later_one(system, groups):
    with freezer.paused(system, groups, 0.1):
        wait(lambda: not any(system.path(freezer._RECORDS).glob("pause-*")))
        (groups[0] / "cgroup.freeze").write_text("1")
    freezer.resume_abandoned(system)
    assert is_frozen(groups[0]) and not is_frozen(groups[1])


def test_the_next_copy_takes_over_an_abandoned_pause(system, groups):
    with copier(system, groups):
        groups[1].rmdir()
    with freezer.paused(system, groups, 20):
        freezer.resume_abandoned(system)
        assert is_frozen(groups[0])
    assert not is_frozen(groups[0])


def test_a_pause_is_over_when_its_guard_is_killed(system, groups):
    with pytest.raises(freezer.TimeIsUp), freezer.paused(system, groups, 300) as pause:
        pause._guard.kill()
        wait(pause.check)
    assert not is_frozen(groups[0])
