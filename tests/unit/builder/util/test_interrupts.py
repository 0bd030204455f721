"""SIGINT and SIGTERM at any moment."""

import subprocess
import sys

import pytest

SCRIPT = """
import os, signal, sys
from types import FrameType
from nodebake.builder.util.interrupts import safe_interrupts
from nodebake.builder.util.workers import WorkerPool

def build_with_an_interrupt_after(calls: int) -> int:
    def count(frame: FrameType, event: str, value: object) -> None:
        nonlocal calls
        calls -= 1
        if calls == 0:
            sys.setprofile(None)
            signal.raise_signal(signal.SIGINT)

    try:
        with safe_interrupts(), WorkerPool(str.upper) as pool:
            pool.begin("first")
            pool.next()
            sys.setprofile(count)
            for number in range(20):
                pool.begin(str(number))
                if pool.busy:
                    pool.next()
            sys.setprofile(None)
            while True:
                pass
    except KeyboardInterrupt:
        return 130

for calls in range(1, 400, 7):
    if (pid := os.fork()) == 0:
        os._exit(build_with_an_interrupt_after(calls))
    if (status := os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])) != 130:
        sys.exit(f"interrupted after {calls} calls: status {status}")
"""


@pytest.mark.slow
def test_a_pool_of_processes_ends_after_an_interrupt_at_any_moment() -> None:
    limited = ["timeout", "--signal=KILL", "60", sys.executable, "-c", SCRIPT]  # seconds; it kills all processes
    done = subprocess.run(limited, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
