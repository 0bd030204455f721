"""Handle Ctrl-C and SIGTERM at a safe moment."""

import signal
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType

_HOLD_LOCKS = {"concurrent", "multiprocessing", "queue", "threading"}
_RETRY_AFTER = 0.01  # seconds


@contextmanager
def safe_interrupts() -> Iterator[None]:
    """Raise KeyboardInterrupt on SIGINT and SIGTERM, but not inside Python's modules for threads, processes and queues.

    These modules do not release their locks if an exception is raised just after they took one. The cleanup would then
    wait for such a lock forever. The signal is therefore handled as soon as the main thread has left these modules.
    SIGINT stays ignored if it was, as in a job that a shell script started in the background.
    """
    signals = [signal.SIGTERM, signal.SIGALRM]
    if signal.getsignal(signal.SIGINT) != signal.SIG_IGN:
        signals.append(signal.SIGINT)
    previous = {number: signal.signal(number, _interrupt) for number in signals}
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        for number, handler in previous.items():
            signal.signal(number, handler)


def _interrupt(_number: int, frame: FrameType | None) -> None:
    while frame is not None:
        if str(frame.f_globals.get("__name__")).partition(".")[0] in _HOLD_LOCKS:
            signal.setitimer(signal.ITIMER_REAL, _RETRY_AFTER)
            return
        frame = frame.f_back
    raise KeyboardInterrupt
