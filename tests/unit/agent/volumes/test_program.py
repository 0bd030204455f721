"""Run a program whose output is a stream."""

import signal
from contextlib import closing

import pytest

from nodebake.agent.etcd import watchdog
from nodebake.agent.volumes import program


@pytest.mark.slow
def test_a_program_is_ended_only_without_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watchdog, "_STALL_S", 1.5)
    script = "for n in $(seq 35); do head -c 1M /dev/zero >/dev/null; sleep 0.1; done; echo done; exec sleep 60"
    with closing(program.Program(["sh", "-c", script], must_progress=True)) as hanging:
        assert hanging.output.read() == b"done\n"
        assert hanging.wait() == -signal.SIGKILL and "no progress" in hanging.last_errors()
