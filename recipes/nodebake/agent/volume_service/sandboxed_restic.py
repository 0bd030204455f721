"""Run restic on a node, in a sandbox that has only one directory of the node and the socket of the job's gateway."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import tempfile
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from enum import IntEnum
from pathlib import Path
from typing import IO, cast

from nodebake.protocol import paths
from nodebake.protocol.errors import AgentError
from nodebake.protocol.types import Json

from ..host.log import printable
from ..host.system import System
from ..volumes import tar_stream, tunnel
from ..volumes.calls import Access
from ..volumes.tunnel import Tunnel

VOLUME = "/volume"  # the path of the files in a snapshot
RESTORED = "/restored"  # the target of a restore, which has the directory at VOLUME

_VARIABLES = {
    "PATH": "/usr/bin:/bin",
    "HOME": "/tmp",  # noqa: S108 - the sandbox has its own
    "TZ": "UTC",
    "RESTIC_REPOSITORY": "rest:http+unix:///gateway:/",
    "RESTIC_PROGRESS_FPS": "2",
    "GOMEMLIMIT": "280MiB",
}
_MAX_THREADS = 4  # restic's memory grows with their number
# The control plane decides when a job hangs. A slow target can take longer for one file than restic's five minutes.
_OPTIONS = ("--json", "--stuck-request-timeout=1h")
_CACHE_ROOM = 2 << 30  # bytes
_REFUSAL = re.compile(r"unexpected HTTP response \(403\)")  # restic 0.18.0 can hang after it
_MAX_LINE = 1 << 16  # bytes
_INCOMPLETE = {"backup": 3, "restore": 1}  # the exit code after errors with single files


class _Capability(IntEnum):
    """The numbers in linux/capability.h."""

    CHOWN = 0
    DAC_OVERRIDE = 1
    FOWNER = 3
    FSETID = 4
    MKNOD = 27  # no device can be opened in the sandbox


def program(system: System) -> Path:
    """Return restic in its layer, or raise AgentError."""
    path = system.path(f"{paths.PROGRAMS}/restic")
    if not path.exists():
        raise AgentError("the node lacks restic", "Update the node with a cluster file that has a backup target")
    return path.resolve()


def run(
    system: System,
    access: Access,
    arguments: Sequence[str],
    observe: Callable[[Json], None],
    *,
    directory: Path | None = None,
    chunks: Iterable[bytes] = (),
) -> Json:
    """Run `restic backup` or `restic restore`, and return its summary.

    Args:
        system: This node.
        access: The repository.
        arguments: The command and its arguments.
        observe: Gets restic's messages of the types `status` and `error`, in another thread. It raises AgentError to
            end restic, and so must raise for each error that is not harmless.
        directory: The only directory that restic sees. A backup cannot write to it.
        chunks: Standard input. If it raises an error, restic is killed before it sees the end.

    Raises:
        AgentError: restic has failed.
    """
    with _sandboxed(system, access.tunnel, arguments, has_directory=directory is not None) as command:
        threads = min(len(os.sched_getaffinity(0)), _MAX_THREADS)
        variables = {**_VARIABLES, "GOMAXPROCS": str(threads), "RESTIC_PASSWORD": access.password}
        pipe = subprocess.PIPE
        process = subprocess.Popen(
            command, bufsize=0, cwd=directory, env=variables, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT
        )
        output = _Output(process, observe)
        with cast(IO[bytes], process.stdin) as stdin:
            try:
                with suppress(BrokenPipeError):  # restic has failed, and says why
                    _write(stdin, chunks)
                stdin.close()
                process.wait()
            finally:
                process.kill()
                process.wait()
                output.join()  # only now restic itself is gone
    if output.failure:
        raise output.failure
    is_tolerated = output.errors and process.returncode == _INCOMPLETE[arguments[0]]
    if not output.summary or (process.returncode and not is_tolerated):
        reason = printable(" ".join(output.lines), 400) or f"exit code {process.returncode}"
        raise AgentError(f"restic {arguments[0]} has failed: {reason.removesuffix('.')}")
    return output.summary


def name_of(message: Json) -> str:
    """Return the file in a message of the type `error`, relative to the volume."""
    return str(message.get("item", "")).removeprefix(VOLUME).removeprefix("/") or "."


def error_text(message: Json) -> str:
    """Return the file and the reason in a message of the type `error`."""
    return f"{name_of(message)}: {message['error'].get('message', '')}"


def _write(pipe: IO[bytes], chunks: Iterable[bytes]) -> None:
    for chunk in chunks:
        rest = memoryview(chunk)
        while rest:
            rest = rest[pipe.write(rest) :]


@contextmanager
def _sandboxed(system: System, route: Tunnel, arguments: Sequence[str], *, has_directory: bool) -> Iterator[list[str]]:
    """Yield the command line. Its working directory becomes the sandbox's volume."""
    restic = program(system)
    layer = str(restic.parents[1])  # has the libraries
    is_restore = arguments[0] == "restore"
    caches = system.path(paths.RESTIC_CACHES)
    with ExitStack() as cleanup:
        gateway = cleanup.enter_context(tunnel.as_socket(system, route))
        mounts = [(layer, layer, False), (str(gateway), "/gateway", False)]
        cache_option = "--no-cache"
        if has_directory:
            mounts.append((".", RESTORED + VOLUME if is_restore else VOLUME, is_restore))
        if has_directory and caches.is_dir() and tar_stream.usable_bytes(caches) > _CACHE_ROOM:
            # Without a cache, restic sends one request for each directory. No cache outlasts its job, because the
            # next job may have another disk as its target.
            mounts.append((cleanup.enter_context(tempfile.TemporaryDirectory(dir=caches)), "/cache", True))
            cache_option = "--cache-dir=/cache"
        capabilities = list(_Capability) if is_restore else [_Capability.DAC_OVERRIDE]
        script = [sys.executable, "-BIS", str(Path(__file__).with_name("sandbox.py"))]
        script += [json.dumps(mounts), json.dumps(capabilities)]
        yield [*script, str(restic), cache_option, *_OPTIONS, *arguments]


class _Output(threading.Thread):
    """Reads the messages of restic.

    Attributes:
        summary: The final message, or {}.
        errors: The number of errors that the observer has tolerated.
        failure: The reason why restic was killed, or None.
        lines: The last other lines.
    """

    def __init__(self, process: subprocess.Popen[bytes], observe: Callable[[Json], None]) -> None:
        super().__init__(daemon=True)
        self._process = process
        self._observe = observe
        self.summary: Json = {}
        self.errors = 0
        self.failure: AgentError | OSError | None = None
        self.lines: deque[str] = deque(maxlen=3)
        self.start()

    def run(self) -> None:
        with cast(IO[bytes], self._process.stdout) as pipe, open(pipe.fileno(), "rb", closefd=False) as stream:
            while line := stream.readline(_MAX_LINE):
                try:
                    self._take(line.decode(errors="replace").strip())
                except (AgentError, OSError) as error:
                    self.failure = self.failure or error
                    self._process.kill()

    def _take(self, line: str) -> None:
        try:
            message = dict(json.loads(line))
        except (ValueError, TypeError):
            message = {"message": line}
        match message.get("message_type"):
            case "summary":
                self.summary = message
            case "status":
                self._observe(message)
            case "error":
                self._observe(message)
                self.errors += 1
            case _:
                self.lines.append(" ".join(str(message.get("message", "")).split()))
                if _REFUSAL.search(line):
                    raise AgentError("the control plane has refused a request of restic")
