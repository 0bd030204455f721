"""Pause control groups for a limited time, with the freezer of cgroup v2 (the kernel's admin-guide/cgroup-v2).

A small process of its own, the guard, pauses and resumes them. It resumes them when the time is up, or when its input
ends. So nothing stays paused if this process is killed, or hangs on a disk. A reboot ends the containers in any case.

The guard can be killed too. So each pause has a file that lists its control groups, and that is locked for as long as
the guard lives. The node's daemon resumes the groups in the unlocked files, and no others.
"""

from __future__ import annotations

import fcntl
import os
import shlex
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, cast

from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError

from ...host.system import System

# One line, because `read` then waits on the input from which bash has taken the script.
_GUARD = (
    "trap '' HUP INT PIPE TERM; switches=({switches}); "
    'for switch in "${{switches[@]}}"; do echo 1 >"$switch"; done; '
    "echo paused; read -r -t {seconds:.3f}; "
    'for switch in "${{switches[@]}}"; do echo 0 >"$switch"; done; rm -f {record}; exit\n'
)
_OWN_UNIT = ("systemd-run", "--scope", "--quiet", "--collect")  # systemd may kill all processes of this one's unit
_RECORDS = f"{paths.VOLUME_RUNTIME}/pauses"
_POLL_S = 0.002
_SWEEP_S = 2


class TimeIsUp(AgentError):
    """The work has not fitted into the pause."""


class Pause:
    """A pause that has just begun, and lasts at most `seconds`, and no longer than its guard."""

    def __init__(self, seconds: float, guard: subprocess.Popen[bytes] | None = None) -> None:
        self._seconds = seconds
        self._guard = guard
        self._began_at = time.monotonic()

    @property
    def elapsed_s(self) -> float:
        """The time since the beginning."""
        return time.monotonic() - self._began_at

    def check(self) -> None:
        """Raise TimeIsUp if the pause has ended."""
        if self.elapsed_s > self._seconds or (self._guard and self._guard.poll() is not None):
            raise TimeIsUp(f"a clone has not finished within {self._seconds:.1f} s")


@contextmanager
def paused(system: System, cgroups: Sequence[Path], seconds: float) -> Iterator[Pause]:
    """Pause control groups until the block ends, or for `seconds` if that is earlier. Raise AgentError or OSError."""
    resume_abandoned(system)  # otherwise the daemon would resume these groups in the middle of this pause
    running = [cgroup for cgroup in cgroups if _text(cgroup / "cgroup.freeze") == "0\n"]  # the others stay paused
    if not running:
        yield Pause(seconds)
        return
    switches = [str(cgroup / "cgroup.freeze") for cgroup in running]
    command = [*_OWN_UNIT, "bash"] if system.exists("/run/systemd/system") else ["bash"]
    pipe = subprocess.PIPE
    with _records(system) as directory:
        record = directory / f"pause-{os.urandom(8).hex()}"
        record.write_text("\n".join(switches))
        with record.open() as lock:  # as its standard error, which it cannot write to, the guard inherits the lock
            fcntl.flock(lock, fcntl.LOCK_EX)
            guard = subprocess.Popen(command, bufsize=0, stdin=pipe, stdout=pipe, stderr=lock, start_new_session=True)
    with guard:
        try:
            script = _GUARD.format(switches=shlex.join(switches), seconds=seconds, record=shlex.quote(str(record)))
            cast(IO[bytes], guard.stdin).write(script.encode())
            if not cast(IO[bytes], guard.stdout).readline():
                raise AgentError(f"{command[0]} cannot pause the containers")
            pause = Pause(seconds, guard)
            while any("frozen 0" in _text(cgroup / "cgroup.events") for cgroup in running):
                pause.check()  # a process stops only when its system call has ended
                time.sleep(_POLL_S)
            yield pause
        finally:
            _resume(record)  # somebody may have killed the guard


def resume_abandoned(system: System) -> float:
    """Resume the control groups whose guard was killed. Return the seconds until the next call."""
    with _records(system):
        for record in _abandoned(system):
            _resume(record)
    return _SWEEP_S


def problems(system: System) -> list[str]:
    """Return a line if a container is still paused although its guard has ended."""
    if not any(_text(switch) == "1\n" for record in _abandoned(system) for switch in _switches(record)):
        return []
    return ["an interrupted copy has left containers paused. To resume them: sudo systemctl restart nodebake-update"]


@contextmanager
def _records(system: System) -> Iterator[Path]:
    """Yield the locked directory of the records. A new record would otherwise look abandoned for a moment."""
    directory = system.path(_RECORDS)
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    with (directory / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield directory


def _abandoned(system: System) -> Iterator[Path]:
    for record in system.path(_RECORDS).glob("pause-*"):
        with suppress(BlockingIOError, FileNotFoundError), record.open() as lock:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
            yield record


def _switches(record: Path) -> list[Path]:
    return list(map(Path, _text(record).splitlines()))


def _resume(record: Path) -> None:
    for switch in _switches(record):
        with suppress(OSError):  # the container has ended
            switch.write_text("0")
    record.unlink(missing_ok=True)


def _text(path: Path) -> str:
    """Return a file's text, or "" if its container or its pause has ended."""
    try:
        return path.read_text()
    except OSError:
        return ""
