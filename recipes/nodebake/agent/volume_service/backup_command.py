"""Run a pod's backup command on the pod's node.

`kubectl exec`, `crictl exec` and `ctr task exec` close their streams when the command has ended, and so lose what a
slow reader has not taken yet. runc ends only when it has passed on the last byte.
"""

from __future__ import annotations

import json
import os
import re
import select
import signal
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import IO

from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError

from ..host.system import System
from ..volumes.program import Program
from .containers import BUNDLES

_RUNC_STATE = "/run/containerd/runc/k8s.io"
_END_S = 60  # for the command, after its reader has finished
_PADDING_BYTES = 1 << 20  # that a reader of tar archives may leave


@contextmanager
def output(container_id: str, words: Sequence[str], system: System | None = None) -> Iterator[IO[bytes]]:
    """Yield a pipe with the output of a command. The command is killed if the block ends with an error.

    Args:
        container_id: The container, as the pod's status names it. The command gets its user, rights and environment.
        words: The program and its arguments.
        system: This machine.

    Raises:
        AgentError: The container does not run, or the command has failed.
    """
    system = system or System()
    name = container_id.removeprefix("containerd://")
    if not re.fullmatch(r"[0-9a-f]{64}", name) or not system.exists(f"{BUNDLES}/{name}/config.json"):
        raise AgentError("the container of the backup command does not run")
    if not system.exists(f"{_RUNC_STATE}/{name}"):
        raise AgentError("a backup command needs a container that runs with runc", "Remove the pod's runtimeClassName")
    process = json.loads(system.path(f"{BUNDLES}/{name}/config.json").read_bytes())["process"]
    with TemporaryDirectory(dir=system.path("/run"), prefix="nodebake-command-") as directory:  # it has secrets
        settings = Path(directory, "process.json")
        settings.write_text(json.dumps({**process, "args": list(words), "terminal": False}))
        pid_file = Path(directory, "pid")
        command = [str(system.path(f"{paths.PROGRAMS}/runc")), f"--root={system.path(_RUNC_STATE)}", "exec"]
        # The copy of another claim may be pausing the container.
        command += ["--ignore-paused", f"--process={settings}", f"--pid-file={pid_file}", name]
        with closing(Program(command)) as runc:
            try:
                yield runc.output
            except BaseException:
                if _has_ended(runc.output):  # the command's reason is then the better one
                    _check(runc, pid_file)
                else:
                    _wait_for_start(runc.output, pid_file)
                    _kill(pid_file)
                raise
            _check(runc, pid_file)


def _has_ended(pipe: IO[bytes]) -> bool:
    """Return whether the writer has closed a pipe."""
    if pipe.closed:
        return False
    poll = select.poll()
    poll.register(pipe, select.POLLHUP)
    return bool(poll.poll(0))


def _wait_for_start(pipe: IO[bytes], pid_file: Path) -> None:
    """Wait until runc has recorded the command's PID, which may be after the command's first output."""
    deadline = time.monotonic() + _END_S
    while not pid_file.exists() and not _has_ended(pipe) and time.monotonic() < deadline:
        time.sleep(0.01)


def _check(runc: Program, pid_file: Path) -> None:
    """Wait for the command, and raise AgentError unless it succeeds."""

    def give_up() -> None:
        _kill(pid_file)
        runc.kill()

    alarm = threading.Timer(_END_S, give_up)
    alarm.start()
    try:
        if not runc.output.closed and len(runc.output.read(_PADDING_BYTES)) == _PADDING_BYTES:
            give_up()
            raise AgentError("the command has failed: its output continues after the archive")
        if code := runc.wait():
            raise AgentError(f"the command has failed: {runc.last_errors() or f'exit code {code}'}")
    finally:
        alarm.cancel()


def _kill(pid_file: Path) -> None:
    """Kill the command and its children. runc has made the command the leader of a process group."""
    with suppress(OSError, ValueError):  # it has not started, or has ended
        os.killpg(int(pid_file.read_text()), signal.SIGKILL)
