"""Keep the control plane informed about the call that this process carries out, and notice when it cancels that."""

from __future__ import annotations

import logging
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from multiprocessing.connection import Connection

from nodebake.protocol.errors import AgentError

from ..host.log import AGENT_LOGGER
from ..volumes import messages
from ..volumes.messages import Response

_CHECK_S = 0.01


class Caller:
    """The control plane that waits for the call with this number."""

    _pipe: Connection

    def __init__(self, number: int) -> None:
        self._number = number
        self._note = ""
        self._steps = 0
        self._votes = 0
        self._vote = False
        self._lacks_verdict = False
        self._sending = threading.Lock()
        self._has_cancelled = False
        self._is_interruptible = False

    def answer(self, work: Callable[[Caller], object], pipe: Connection) -> None:
        """Send heartbeats while `work` runs, and then its result or its error. SIGTERM cancels the call."""
        self._pipe = pipe
        signal.signal(signal.SIGTERM, self._on_signal)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
        logging.getLogger(AGENT_LOGGER).addHandler(_Notes(self))
        is_finished = threading.Event()
        heartbeats = threading.Thread(target=self._beat, args=(is_finished,), daemon=True)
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
            pipe.send(response)

    def report(self, note: str) -> None:
        """Describe the current step for the operator. Each new text counts as progress."""
        self._steps += note != self._note
        self._note = note

    def advance(self) -> None:
        """Report that the call waits for something with its own time limit."""
        self._steps += 1

    def vote(self, is_ready: bool, check: Callable[[], None]) -> bool:
        """Wait until all nodes have come to the barrier, and return whether all are ready.

        `check` may end the wait with an error. The next vote then waits for that verdict first. If it is False, the
        other nodes have already given up their attempt, so no further vote is sent.
        """
        if self._lacks_verdict and not self._verdict(check):
            return False
        with self._sending:
            self._votes += 1
            self._vote = is_ready
        self._lacks_verdict = True
        self._send_state()
        return self._verdict(check)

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

    def _verdict(self, check: Callable[[], None]) -> bool:
        while not self._pipe.poll(_CHECK_S):
            check()
            self.advance()
        self._lacks_verdict = False
        return bool(self._pipe.recv())

    def _beat(self, is_finished: threading.Event) -> None:
        with suppress(OSError):
            while not is_finished.wait(messages.BEAT_S):
                self._send_state()

    def _send_state(self) -> None:
        with self._sending:
            # Listing millions of files is progress too. The heartbeats need hours for one processor second.
            work = self._steps + int(time.process_time())
            self._pipe.send(Response(self._number, work, self._note, votes=self._votes, vote=self._vote))


class _Notes(logging.Handler):
    """Passes the call's log messages on to the operator."""

    def __init__(self, caller: Caller) -> None:
        super().__init__(logging.INFO)
        self._caller = caller

    def emit(self, record: logging.LogRecord) -> None:
        self._caller.report(record.getMessage())
