"""Give up work that hangs on the backup target. rclone has timeouts for a bucket, but none for a mounted path."""

from __future__ import annotations

import logging
import re
import selectors
import subprocess
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from pathlib import Path
from typing import IO

from nodebake.protocol import linux

log = logging.getLogger(__name__)

_STALL_S = 600  # NFS may need minutes to close a large file
_LEAST_PROGRESS = 100_000  # bytes in that time; an idle program also reads and writes a little
_MAX_OUTPUT = 64 << 20  # bytes
_KEPT_ERRORS = 4000  # bytes


class Activity:
    """The progress of a process, judged by the bytes that it reads and writes."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._moved = 0
        self._progressed_at = time.monotonic()

    def check(self) -> None:
        """Raise TimeoutError if the process hangs. Call this regularly."""
        total = _moved_bytes(self._pid)
        if total is None or total - self._moved >= _LEAST_PROGRESS:
            self._moved = total or 0
            self._progressed_at = time.monotonic()
        if time.monotonic() - self._progressed_at > _STALL_S:
            raise TimeoutError(f"no progress for {_STALL_S} s")


def call[T](function: Callable[[], T], seconds: float) -> T:
    """Return the result of a function, or raise TimeoutError. A system call that hangs stays behind in its thread."""
    future: Future[T] = Future()

    def work() -> None:
        try:
            future.set_result(function())
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=work, daemon=True).start()
    try:
        return future.result(seconds)
    except TimeoutError:
        raise TimeoutError(f"no answer within {seconds:.0f} s") from None


def run(command: Sequence[str]) -> str:
    """Run a program for as long as it moves data, and return its output. Raise OSError, with its errors if it fails."""
    log.debug("running %s", " ".join(command))
    with linux.memory_file() as output, linux.memory_file() as errors:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=errors)
        try:
            _watch(process, (output, errors))
        finally:
            process.kill()
            with suppress(subprocess.TimeoutExpired):  # a failing disk can delay even a kill
                process.wait(10)
        if process.returncode:
            errors.seek(max(0, errors.tell() - _KEPT_ERRORS))
            raise OSError(errors.read().decode(errors="replace") or f"exit code {process.returncode}")
        output.seek(0)
        return output.read().decode(errors="replace")


def _watch(process: subprocess.Popen[bytes], files: Sequence[IO[bytes]]) -> None:
    """Return when the process has ended."""
    activity = Activity(process.pid)
    # Popen.wait() with a timeout polls, and would notice the end up to 50 ms late.
    with linux.open_process(process.pid) as descriptor, selectors.DefaultSelector() as ended:
        ended.register(descriptor, selectors.EVENT_READ)
        while True:
            ended.select(0.5)
            has_ended = process.poll() is not None
            if any(file.tell() > _MAX_OUTPUT for file in files):
                raise OSError(f"the answer has more than {_MAX_OUTPUT >> 20} MiB")
            if has_ended:
                return
            activity.check()


def _moved_bytes(pid: int) -> int | None:
    """Return the bytes that a process has read and written, or None if the kernel does not count them."""
    try:
        return sum(map(int, re.findall(r"^[rw]char: (\d+)$", Path(f"/proc/{pid}/io").read_text(), re.MULTILINE)))
    except OSError:
        return None
