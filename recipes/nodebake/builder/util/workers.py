"""Run a function in several processes, because a single Python process uses only one core."""

import ctypes
import os
import signal
from collections.abc import Callable
from concurrent.futures import FIRST_COMPLETED, BrokenExecutor, Future, ProcessPoolExecutor, wait
from multiprocessing import active_children, get_context
from types import TracebackType
from typing import Any, Self

from nodebake.builder.util.errors import BakeError

_work: Callable[[str], object]

CORES = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else 1  # macOS lacks it, and builds nothing
_PR_SET_PDEATHSIG = 1  # prctl(2)
_AHEAD = 2  # names submitted for each process, so that none is idle


class WorkerPool[T]:
    """Calls work(name) for many names, in as many processes as there are cores.

    The first begin() forks the processes. `work` can therefore use all data that exists by then, and only names and
    results are sent between processes.

    Use the pool as a context manager: on exit it waits for calls that are running. If this process is killed, the
    kernel kills the others too.
    """

    def __init__(self, work: Callable[[str], T]) -> None:
        self._work = work
        self._pool: ProcessPoolExecutor | None = None
        self._running: dict[Future[T], str] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        if self._pool is not None:
            self._pool.shutdown(cancel_futures=True)

    def __len__(self) -> int:
        """Return the number of calls whose results next() has not returned yet."""
        return len(self._running)

    @property
    def busy(self) -> bool:
        return len(self._running) >= _AHEAD * CORES

    def begin(self, name: str) -> None:
        if self._pool is None:
            self._pool = ProcessPoolExecutor(CORES, get_context("fork"), _begin, (os.getpid(), self._work))
        self._running[self._pool.submit(_do, name)] = name

    def next(self) -> tuple[str, T]:
        """Wait for a call to finish, and return its name and its result.

        Raises:
            BakeError: A process was killed.
        """
        finished, _ = wait(self._running, return_when=FIRST_COMPLETED)
        future = next(iter(finished))
        name = self._running.pop(future)
        try:
            return name, future.result()
        except BrokenExecutor:
            # The executor ends the other processes with SIGTERM and waits for them. They ignore SIGTERM.
            for process in active_children():
                process.kill()
            raise BakeError(
                f"a process that built {name} or another machine was killed",
                remedy="check whether the build host ran out of memory (dmesg), then run doit again",
            ) from None


def end_with_parent(parent: int) -> None:
    """Let the kernel kill this new process when its parent ends. Otherwise it would keep the parent's locks."""
    ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:
        os._exit(1)


def _begin(parent: int, work: Callable[[str], object]) -> None:
    global _work
    _work = work
    end_with_parent(parent)
    for number in (signal.SIGINT, signal.SIGTERM):  # the parent handles them, and waits for calls that are running
        signal.signal(number, signal.SIG_IGN)


def _do(name: str) -> Any:
    return _work(name)
