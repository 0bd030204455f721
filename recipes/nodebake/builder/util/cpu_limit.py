"""End Python code that computes for too long."""

import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def cpu_limit(seconds: float) -> Iterator[None]:
    """Raise TimeoutError in a block that has used this much processor time. Only the main thread can be limited."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return

    deadline = time.thread_time() + seconds

    def check(*_: object) -> None:
        if time.thread_time() >= deadline:  # the timer also counts the time of other threads
            raise TimeoutError(f"it did not finish within {seconds:g} seconds of processor time")

    previous = signal.signal(signal.SIGPROF, check)
    signal.setitimer(signal.ITIMER_PROF, seconds, 0.1)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)
        signal.signal(signal.SIGPROF, previous)
