"""Run a program whose output is a stream."""

import signal
import sys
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


def test_a_program_that_is_slowed_down_gets_only_a_part_of_the_time() -> None:
    code = "from time import *\nstart = monotonic()\nwhile process_time() < 0.2: pass\nprint(monotonic() - start)"
    with closing(program.Program([sys.executable, "-Sc", code])) as busy:
        busy.slow_down(8)
        assert busy.wait() == 0 and float(busy.output.read()) > 0.3
