"""Run functions in copies of this process, and keep their output until they have ended."""

import atexit
import os
import pickle
import selectors
import signal
import sys
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import BinaryIO, NoReturn

from nodebake.builder.util.workers import end_with_parent
from nodebake.protocol import linux

_STDOUT = 1
_STDERR = 2


@dataclass(frozen=True)
class Ended[T]:
    """A function that has ended.

    Attributes:
        result: None if the function was interrupted or killed, or has raised an exception.
        is_killed: Whether a signal has ended the process before it could clean up.
        output: File descriptor -> the bytes that the function and its programs have written there.
    """

    name: str
    result: T | None
    is_killed: bool
    output: Mapping[int, bytes]

    def print_output(self) -> None:
        for descriptor, data in self.output.items():
            stream = sys.stdout if descriptor == _STDOUT else sys.stderr
            stream.flush()
            stream.buffer.write(data)
            stream.flush()


@dataclass(frozen=True)
class _Process:
    name: str
    pid: int
    result: BinaryIO
    logs: Mapping[int, BinaryIO]  # standard file descriptor -> the file in memory that replaces it


class Background[T]:
    """Forks one process for each function, which therefore has all that this process has computed so far.

    Use it within safe_interrupts(). That handler never interrupts the module multiprocessing, so this class uses none.
    If this process is killed, the kernel kills the others too.
    """

    def __init__(self) -> None:
        self._running: list[_Process] = []

    @property
    def names(self) -> list[str]:
        """The names of the functions that collect() has not returned yet."""
        return [process.name for process in self._running]

    def start(self, name: str, work: Callable[[], T]) -> None:
        sys.stdout.flush()
        sys.stderr.flush()
        # One log keeps the order of the lines if both streams go to the same place.
        descriptors = [_STDOUT] if os.path.sameopenfile(_STDOUT, _STDERR) else [_STDOUT, _STDERR]
        logs = {descriptor: linux.memory_file() for descriptor in descriptors}
        reader, writer = os.pipe()
        parent = os.getpid()
        with _deferred_interrupts():
            if (pid := os.fork()) == 0:
                _run(work, parent, logs, writer)
            os.close(writer)
            self._running.append(_Process(name, pid, os.fdopen(reader, "rb"), logs))

    def wait(self, seconds: float) -> bool:
        """Wait at most so long for a function to end. Return whether one has ended."""
        return bool(self._ended(seconds))

    def collect(self) -> Iterator[Ended[T]]:
        """Yield the functions that have ended, without waiting for the others."""
        for process in self._ended(0):
            with _deferred_interrupts(), process.result:
                self._running.remove(process)
                result = process.result.read()
                _, status = os.waitpid(process.pid, 0)
                output = {descriptor: _read_log(log) for descriptor, log in process.logs.items()}
            value = pickle.loads(result) if result and status == 0 else None  # noqa: S301 - from a copy of this process
            yield Ended(process.name, value, os.WIFSIGNALED(status), output)

    def interrupt(self) -> None:
        """Raise KeyboardInterrupt in all functions."""
        for process in self._running:
            os.kill(process.pid, signal.SIGTERM)

    def _ended(self, seconds: float) -> list[_Process]:
        with selectors.DefaultSelector() as selector:
            for process in self._running:
                selector.register(process.result, selectors.EVENT_READ)
            ready = {key.fileobj for key, _ in selector.select(seconds)}
        return [process for process in self._running if process.result in ready]


@contextmanager
def _deferred_interrupts() -> Iterator[None]:
    previous = signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGINT, signal.SIGTERM))
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous)


def _run(work: Callable[[], object], parent: int, logs: Mapping[int, BinaryIO], result: int) -> NoReturn:
    """Run a function in the new process, which must never return to the parent's code."""
    status = 1
    try:
        end_with_parent(parent)
        atexit._clear()  # the parent still needs what these functions remove
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        os.dup2(logs[_STDOUT].fileno(), _STDOUT)
        os.dup2(logs.get(_STDERR, logs[_STDOUT]).fileno(), _STDERR)
        signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent passes Ctrl-C on, and a second one would end cleanups
        signal.pthread_sigmask(signal.SIG_UNBLOCK, (signal.SIGINT, signal.SIGTERM))
        try:
            value = work()
        finally:
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
            atexit._run_exitfuncs()
        with os.fdopen(result, "wb") as pipe:
            pickle.dump(value, pipe)
        status = 0
    except Exception:
        traceback.print_exc()
    finally:
        with suppress(BaseException):
            sys.stdout.flush()
            sys.stderr.flush()
        os._exit(status)


def _read_log(log: BinaryIO) -> bytes:
    with log:
        log.seek(0)
        return log.read()
