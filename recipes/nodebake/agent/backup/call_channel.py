"""The control plane's end of the connection to a node's volume service. The node's lines are untrusted input."""

from __future__ import annotations

import itertools
import logging
import os
import select
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress

from nodebake.protocol.errors import AgentError
from nodebake.protocol.types import Json

from ..host.log import printable
from ..volumes import messages
from ..volumes.calls import Call
from ..volumes.messages import RESPONSE, Request, Response
from ..volumes.program import Program

log = logging.getLogger(__name__)

QUICK_S = 120.0
STALL_S = 1200.0  # without progress. restic repeats a request for 15 minutes
_PROGRESS_S = 10
_CLEANUP_S = 10
_MAX_LINE = 4 << 20  # bytes

Vote = Callable[[bool], bool]  # instant.Barrier.vote()


class UnknownProgram(AgentError):
    """The node's version of Nodebake lacks the program."""

    def __init__(self, node_name: str) -> None:
        remedy = "Finish the cluster's update first. To see its state, run: kubectl nodebake update"
        super().__init__(f"{node_name} still runs an older version of Nodebake", remedy)


class Channel:
    """A running program on a node. Several threads may have calls on it at the same time. close() ends it.

    Args:
        command: Starts the program.
        node_name: The node.
    """

    def __init__(self, command: Sequence[str], node_name: str) -> None:
        self._node_name = node_name
        self._program = Program(command, has_input=True)
        os.set_blocking(self._program.input.fileno(), False)
        self._numbers = itertools.count(1)
        self._changed = threading.Condition()
        self._unsent = b""
        self._has_begun = False  # version 0.5 takes the first line for the request
        self._newest: dict[int, Response | None] = {}  # for each running call, until its thread has taken the line
        self._heard_at = time.monotonic()
        self._fault: AgentError | None = None
        self._receiver = threading.Thread(target=self._receive, daemon=True)
        self._receiver.start()

    @property
    def is_open(self) -> bool:
        """False if the program has ended, is silent, or has sent something unreadable."""
        return self._fault is None

    def call(self, request: Call[object], check: Callable[[], int], vote: Vote = bool) -> Json:
        """Let the node carry out a call, and return the fields of its answer.

        Args:
            request: The call, which may contain passwords.
            check: Is called every second. It returns the bytes that the call has moved, or raises an error to end it.
            vote: Gets each vote of the node, and returns the verdict.

        Raises:
            AgentError: The call has failed, or makes no progress, or the channel is no longer open.
        """
        number = next(self._numbers)
        record = Request(number, type(request).__name__, messages.fields(request))
        try:
            return self.exchange(number, record, check, vote, is_quick=request.is_quick)
        except BaseException:
            self._cancel(number)
            raise
        finally:
            with self._changed:
                self._newest.pop(number, None)

    def exchange(
        self, number: int, record: object, check: Callable[[], int], vote: Vote = bool, *, is_quick: bool = False
    ) -> Json:
        """Send a record, and follow the responses with this number. See call()."""
        with self._changed:
            self._newest[number] = None
            self._send(messages.line(record))
        return _follow(self._responses(number, vote), self._node_name, check, is_quick=is_quick)

    def close(self) -> None:
        """End the program. It gets a moment to clean up."""
        self._end_input()
        self._receiver.join(_CLEANUP_S)
        self._fail(AgentError(f"the connection to {self._node_name} is closed"))
        self._receiver.join()
        self._program.close()

    def _responses(self, number: int, vote: Vote) -> Iterator[Response]:
        """Yield a call's newest response at least every second, even if it is not new."""
        response = Response()
        verdicts = 0
        heard_at = time.monotonic()
        while not response.is_final:
            with self._changed:
                self._changed.wait_for(lambda: self._newest[number] or self._fault, messages.BEAT_S)
                if newest := self._newest[number]:
                    response = newest
                    heard_at = time.monotonic()
                    self._newest[number] = newest if newest.is_final else None
                elif self._fault:
                    raise self._fault
            if time.monotonic() - heard_at > messages.SILENCE_S:
                self._fail(self._silence())
            yield response
            if response.votes > verdicts:
                verdicts = response.votes
                self._send(messages.line(Request(number, verdict=vote(response.vote))))

    def _cancel(self, number: int) -> None:
        """End a call, and give it a moment to clean up. Otherwise the next call could find its volume locked."""

        def has_ended() -> bool:
            newest = self._newest.get(number)
            return bool(self._fault or (newest and newest.is_final))

        with self._changed:
            if not has_ended():
                self._send(messages.line(Request(number)))
                self._changed.wait_for(has_ended, _CLEANUP_S)
            if not has_ended() and time.monotonic() - self._heard_at > QUICK_S:  # the next call needs a new program
                self._fail(self._silence())

    def _silence(self) -> AgentError:
        return AgentError(f"{self._node_name} has not answered for minutes", "Check its network and its load")

    def _send(self, line: bytes = b"") -> None:
        """Write as much as the pipe takes, or else a heartbeat. The receiver reports a broken connection."""
        with self._changed:
            self._unsent += line
            self._has_begun |= bool(line)
            if self._has_begun and not self._program.input.closed:
                with suppress(BlockingIOError, BrokenPipeError):
                    self._unsent = self._unsent[os.write(self._program.input.fileno(), self._unsent or b"\n") :]

    def _receive(self) -> None:
        poller = select.poll()
        poller.register(self._program.output, select.POLLIN)
        received = b""
        try:
            while self.is_open:
                self._send()
                if not poller.poll(messages.BEAT_S * 1000):
                    continue
                if not (chunk := os.read(self._program.output.fileno(), 1 << 20)):
                    raise self._reason_for_end()
                *lines, received = (received + chunk).split(b"\n")
                if len(received) > _MAX_LINE:
                    raise RESPONSE.error("it is too long")
                for response in map(RESPONSE.parse, lines):
                    self._deliver(response)
        except AgentError as error:
            self._fail(error)

    def _deliver(self, response: Response) -> None:
        with self._changed:
            self._heard_at = time.monotonic()
            if response.call in self._newest:
                self._newest[response.call] = response
                self._changed.notify_all()

    def _fail(self, error: AgentError) -> None:
        with self._changed:
            self._fault = self._fault or error
            self._changed.notify_all()

    def _end_input(self) -> None:
        with self._changed:
            self._program.input.close()

    def _reason_for_end(self) -> AgentError:
        self._end_input()
        self._program.wait_for_errors(_CLEANUP_S)
        if "invalid choice" in self._program.last_errors(2000):
            return UnknownProgram(self._node_name)
        return AgentError(f"on {self._node_name}: {self._program.last_errors() or 'the connection has ended'}")


def _follow(responses: Iterator[Response], node_name: str, check: Callable[[], int], *, is_quick: bool) -> Json:
    stall_s = QUICK_S if is_quick else STALL_S
    shown_at = time.monotonic()
    progressed_at = shown_at
    progress = (0, 0)
    while (response := next(responses)).result is None:
        if response.error:
            raise AgentError(f"on {node_name}: {printable(response.error, 1000)}")
        now = time.monotonic()
        if (current := (response.work, check())) != progress and not is_quick:
            progress = current
            progressed_at = now
        if now - progressed_at > stall_s:
            remedy = "Check the disks of its volumes, and the backup target"
            raise AgentError(f"{node_name} has made no progress for {stall_s / 60:.0f} minutes", remedy)
        if response.note and now - shown_at > _PROGRESS_S:
            log.info("%s", printable(response.note, 400))
            shown_at = now
    return response.result
