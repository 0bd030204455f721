"""Read files and run programs on this machine."""

from __future__ import annotations

import logging
import os
import re
import signal
import stat
import subprocess
import threading
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO

from nodebake.protocol.errors import AgentError
from nodebake.protocol.typed_json import Reader, parse_cached

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class CommandResult:
    """The output of a program.

    Attributes:
        text: Standard output.
        code: Exit code, or None if the program could not be started.
        error: Why the output is missing or incomplete, otherwise "".
    """

    text: str
    code: int | None = None
    error: str = ""


@dataclass
class System:
    """A machine.

    Attributes:
        root: The folder that contains the machine's files: /, or the unpacked node files of an artifact.
        unreadable: One line for each thing that could not be read, with the reason.
    """

    root: Path = Path("/")
    unreadable: list[str] = field(default_factory=list)

    def path(self, name: str) -> Path:
        """Return the location below `root` of a path on the machine."""
        return self.root / name.lstrip("/")

    def record_unreadable(
        self, subject: str, reason: str = "only root may read it (run this command with sudo)"
    ) -> None:
        """Add a line to `unreadable`, unless it is there already."""
        line = f"{subject}: {reason}"
        if line not in self.unreadable:
            self.unreadable.append(line)

    def exists(self, name: str) -> bool | None:
        """Return whether a file exists, or None if this user may not see it."""
        try:
            self.path(name).stat()
        except PermissionError:
            self.record_unreadable(name)
            return None
        except OSError:
            return False
        return True

    def read(self, name: str, limit: int = 4 << 20, *, tail: bool = False) -> bytes | None:
        """Return the content of a regular file, or None if the file does not exist or cannot be read.

        Args:
            name: Path of the file on the machine.
            limit: Maximum number of bytes.
            tail: Return the end of a longer file instead of its beginning.
        """
        path = self.path(name)
        name = f"/{name.lstrip('/')}"
        try:
            mode = path.stat().st_mode
            if not stat.S_ISREG(mode):
                if not stat.S_ISDIR(mode):
                    self.record_unreadable(name, "not a regular file")
                return None
            with path.open("rb") as file:
                if tail:
                    file.seek(max(0, path.stat().st_size - limit))
                return _read(file, limit)
        except FileNotFoundError:
            return None
        except PermissionError:
            self.record_unreadable(name)
        except OSError as error:
            self.record_unreadable(name, error.strerror or str(error))
        return None

    def text(self, name: str, limit: int = 4 << 20, *, tail: bool = False) -> str | None:
        """Return the result of read() as text. Invalid UTF-8 is replaced."""
        data = self.read(name, limit, tail=tail)
        return None if data is None else data.decode(errors="replace")

    def load[T](self, name: str, reader: Reader[T], limit: int = 4 << 20) -> T | None:
        """Return the record in a file, or None if the file is missing or hidden from this user.

        Raises:
            UnreadableRecord: The file exists, but is damaged or cannot be opened.
        """
        data = self.read(name, limit)
        if data is None and self.exists(name) and os.access(self.path(name), os.R_OK):
            data = self.read(name, limit)  # the file may have been created just now
            if data is None:
                raise reader.error("the file cannot be opened")
        return None if data is None else parse_cached(reader, data)

    def glob(self, pattern: str) -> list[str]:
        """Return the paths of all matching files on the machine, sorted. Record an unreadable folder."""
        folder = re.split(r"[*?]", pattern.strip("/"), maxsplit=1)[0].rpartition("/")[0]
        try:
            self.path(folder).stat()
            if not os.access(self.path(folder), os.R_OK | os.X_OK):
                raise PermissionError
            paths = sorted(str(path.relative_to(self.root)) for path in self.root.glob(pattern.strip("/")))
        except PermissionError:
            self.record_unreadable(f"/{folder}")
            return []
        except (OSError, RuntimeError):
            return []
        return [f"/{name}" for name in paths]


def _read(file: BinaryIO, limit: int) -> bytes:
    """Read at most limit bytes, in small pieces.

    For a file in /proc, the kernel allocates as much memory as one read requests.
    """
    content = b""
    while chunk := file.read(min(1 << 16, limit - len(content))):
        content += chunk
    return content


def run(
    command: Sequence[str],
    *,
    data: bytes | Iterable[bytes] | None = None,
    seconds: float = 20,
    limit: int = 4 << 20,
    errors: bool = False,
) -> CommandResult:
    """Run a program, and return its output.

    Args:
        command: The program and its arguments, which must contain no secrets.
        data: Standard input, whole or in chunks.
        seconds: Time after which the program is killed.
        limit: Maximum bytes of output, after which the program is killed.
        errors: Include standard error in the output.
    """
    log.debug("running %s", " ".join(map(str, command)))
    environment = {**os.environ, "LC_ALL": "C", "SYSTEMD_PAGER": "", "SYSTEMD_COLORS": "0", "NO_COLOR": "1"}
    try:
        process = subprocess.Popen(
            command,
            stdin=subprocess.PIPE if data is not None else subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT if errors else subprocess.DEVNULL,
            env=environment,
            start_new_session=True,
        )
    except OSError as error:
        if isinstance(error, FileNotFoundError):
            return CommandResult("", None, f"{command[0]} is not installed")
        return CommandResult("", None, f"cannot run {command[0]}: {error.strerror}")
    timed_out = threading.Event()

    def on_timeout() -> None:
        timed_out.set()
        kill(process)

    timer = threading.Timer(seconds, on_timeout)
    timer.start()
    try:
        if process.stdin is not None and data is not None:
            with suppress(BrokenPipeError), process.stdin:
                process.stdin.writelines([data] if isinstance(data, bytes) else data)
        stdout = process.stdout
        output = stdout.read(limit + 1) if stdout is not None else b""
        if len(output) > limit:
            kill(process)
        code = process.wait()
    except Exception:  # from the chunks
        kill(process)
        process.wait()
        raise
    finally:
        timer.cancel()
        if process.stdout is not None:
            process.stdout.close()
    problem = ""
    if timed_out.is_set():
        problem = f"{command[0]} did not finish within {seconds:.0f} s"
    elif len(output) > limit:
        problem = f"{command[0]} printed more than {limit} bytes, and the rest is missing"
    return CommandResult(output[:limit].decode(errors="replace"), code, problem)


def run_checked(*command: str) -> str:
    """Run a program that may take minutes. Return its output, or raise AgentError."""
    result = run(command, seconds=900, errors=True)
    if result.code != 0:
        raise AgentError(f"{' '.join(command)} failed: {result.error or result.text.strip()}")
    return result.text


def kill(process: subprocess.Popen[bytes]) -> None:
    """Kill a process and its process group."""
    try:
        os.killpg(process.pid, signal.SIGKILL)
    except (ProcessLookupError, PermissionError):
        process.kill()
