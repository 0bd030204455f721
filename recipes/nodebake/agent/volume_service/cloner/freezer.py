"""Pause control groups for a limited time, with the freezer of cgroup v2 (the kernel's admin-guide/cgroup-v2).

A small process of its own pauses and resumes them. It resumes them when the time is up, or when its input ends. So
nothing stays paused if this process is killed, or hangs on a disk. A reboot ends the containers in any case.
"""

from __future__ import annotations

import shlex
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, cast

from nodebake.protocol.errors import AgentError

from ...host.system import System

# One line, because `read` then waits on the input from which bash has taken the script.
_GUARD = (
    "trap '' HUP INT PIPE TERM; switches=({switches}); "
    'for switch in "${{switches[@]}}"; do echo 1 >"$switch"; done; '
    "echo paused; read -r -t {seconds:.3f}; "
    'for switch in "${{switches[@]}}"; do echo 0 >"$switch"; done; exit\n'
)
_OWN_UNIT = ("systemd-run", "--scope", "--quiet", "--collect")  # systemd may kill all processes of this one's unit
_POLL_S = 0.002


class TimeIsUp(AgentError):
    """The work has not fitted into the pause."""


class Pause:
    """A pause that has just begun, and lasts at most `seconds`."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._began_at = time.monotonic()

    @property
    def elapsed_s(self) -> float:
        """The time since the beginning."""
        return time.monotonic() - self._began_at

    def check(self) -> None:
        """Raise TimeIsUp if the pause has ended."""
        if self.elapsed_s > self._seconds:
            raise TimeIsUp(f"a clone has not finished within {self._seconds:.1f} s")


@contextmanager
def paused(system: System, cgroups: Sequence[Path], seconds: float) -> Iterator[Pause]:
    """Pause control groups until the block ends, or for `seconds` if that is earlier. Raise AgentError or OSError."""
    running = [cgroup for cgroup in cgroups if _text(cgroup / "cgroup.freeze") == "0\n"]  # the others stay paused
    if not running:
        yield Pause(seconds)
        return
    switches = [cgroup / "cgroup.freeze" for cgroup in running]
    command = [*_OWN_UNIT, "bash"] if system.exists("/run/systemd/system") else ["bash"]
    pipe = subprocess.PIPE
    with subprocess.Popen(
        command, bufsize=0, stdin=pipe, stdout=pipe, stderr=subprocess.DEVNULL, start_new_session=True
    ) as guard:
        try:
            script = _GUARD.format(switches=shlex.join(map(str, switches)), seconds=seconds)
            cast(IO[bytes], guard.stdin).write(script.encode())
            if not cast(IO[bytes], guard.stdout).readline():
                raise AgentError(f"{command[0]} cannot pause the containers")
            pause = Pause(seconds)
            while any("frozen 0" in _text(cgroup / "cgroup.events") for cgroup in running):
                pause.check()  # a process stops only when its system call has ended
                time.sleep(_POLL_S)
            yield pause
        finally:
            for switch in switches:  # somebody may have killed the guard
                with suppress(OSError):
                    switch.write_text("0")


def _text(path: Path) -> str:
    """Return a control group's file, or "" if the container has ended."""
    try:
        return path.read_text()
    except OSError:
        return ""
