"""Keep the control plane informed about the call that this process carries out, and notice when it cancels that."""

from __future__ import annotations

import logging
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from nodebake.protocol.errors import AgentError

from ..host.log import AGENT_LOGGER
from ..volumes import messages
from ..volumes.messages import Response


class Caller:
    """The control plane that waits for the call with this number."""

    def __init__(self, number: int) -> None:
        self._number = number
        self._note = ""
        self._steps = 0
        self._has_cancelled = False
        self._is_interruptible = False

    def answer(self, work: Callable[[Caller], object], send: Callable[[Response], None]) -> None:
        """Send heartbeats while `work` runs, and then its result or its error. SIGTERM cancels the call."""
        signal.signal(signal.SIGTERM, self._on_signal)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
        logging.getLogger(AGENT_LOGGER).addHandler(_Notes(self))
        is_finished = threading.Event()
        heartbeats = threading.Thread(target=self._beat, args=(send, is_finished), daemon=True)
        heartbeats.start()
        try:
            response = Response(self._number, result=messages.fields(work(self)))
        except (AgentError, OSError) as error:
            response = Response(self._number, error=str(error) or type(error).__name__)
        except Exception as error:  # a fault in Nodebake. Only the control plane has somebody who reads this
            response = Response(self._number, error=f"{type(error).__name__}: {error}")
        is_finished.set()
        heartbeats.join()
        with suppress(OSError):
            send(response)

    def report(self, note: str) -> None:
        """Describe the current step for the operator. Each new text counts as progress."""
        self._steps += note != self._note
        self._note = note

    def advance(self) -> None:
        """Report that the call waits for something with its own time limit."""
        self._steps += 1

    @contextmanager
    def interruptible(self) -> Iterator[None]:
        """Raise SystemExit in the main thread if the call is cancelled. Outside of such a block, the work goes on."""
        self._is_interruptible = True
        try:
            if self._has_cancelled:
                sys.exit(0)
            yield
        finally:
            self._is_interruptible = False

    def _on_signal(self, *_: object) -> None:
        self._has_cancelled = True
        if self._is_interruptible:
            self._is_interruptible = False  # a second signal must not interrupt the cleanup
            sys.exit(0)

    def _beat(self, send: Callable[[Response], None], is_finished: threading.Event) -> None:
        with suppress(OSError):
            while not is_finished.wait(messages.BEAT_S):
                # Listing millions of files is progress too. The heartbeats need hours for one processor second.
                send(Response(self._number, self._steps + int(time.process_time()), self._note))


class _Notes(logging.Handler):
    """Passes the call's log messages on to the operator."""

    def __init__(self, caller: Caller) -> None:
        super().__init__(logging.INFO)
        self._caller = caller

    def emit(self, record: logging.LogRecord) -> None:
        self._caller.report(record.getMessage())
