"""The control channel between a control plane and a node's program, with one line of JSON for each message.

`kubectl exec` can lose the end of a stream, and a node may never learn that its reader is gone. So both sides send
heartbeats, and the program waits after its result until its input ends. No data of a volume passes through here.
"""

from __future__ import annotations

import json
import logging
import os
import select
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import asdict, dataclass
from typing import Any, TypeVar

from nodebake.protocol.errors import AgentError
from nodebake.protocol.typed_json import Reader
from nodebake.protocol.types import Json

from ..host.log import printable
from .program import Program

log = logging.getLogger(__name__)

_T = TypeVar("_T")

SILENCE_S = 180.0  # without a heartbeat, after which each side gives up
STALL_S = 1200.0  # without progress. restic repeats a request for 15 minutes
_BEAT_S = 1.0
_PROGRESS_S = 10
_CLEANUP_S = 10
_MAX_LINE = 4 << 20  # bytes


class OutdatedNode(AgentError):
    """The node runs a version of Nodebake that lacks the program."""


@dataclass(frozen=True)
class _Message:
    """A line of the program. `work` changes while the program makes progress."""

    work: int = 0
    note: str = ""
    result: Json | None = None
    error: str = ""


_MESSAGE = Reader(_Message, "the node's answer", "Check that all machines run the same version")


def call(command: Sequence[str], node_name: str, request: Any, check: Callable[[], int]) -> Json:
    """On a control plane, run a node's program and return its result, which is untrusted.

    Args:
        command: The result of node.started().
        node_name: The node.
        request: A dataclass for the program, which may contain passwords.
        check: Is called every second. It returns the bytes that the job has moved, or raises an error to end the job.

    Raises:
        AgentError: The program has failed, is silent, or makes no progress.
    """
    with closing(Program(command, has_input=True)) as program:
        try:
            return _follow(_messages(program, node_name, json.dumps(asdict(request))), node_name, check)
        finally:
            program.end_input(_CLEANUP_S)


def _follow(messages: Iterator[_Message], node_name: str, check: Callable[[], int]) -> Json:
    shown_at = time.monotonic()
    progressed_at = shown_at
    progress = (0, 0)
    while (message := next(messages)).result is None:
        if message.error:
            raise AgentError(f"on {node_name}: {printable(message.error, 1000)}")
        now = time.monotonic()
        if (current := (message.work, check())) != progress:
            progress = current
            progressed_at = now
        if now - progressed_at > STALL_S:
            remedy = "Check the disks of its volumes, and the backup target"
            raise AgentError(f"{node_name} has made no progress for {STALL_S / 60:.0f} minutes", remedy)
        if message.note and now - shown_at > _PROGRESS_S:
            log.info("%s", printable(message.note, 400))
            shown_at = now
    return message.result


def _messages(program: Program, node_name: str, request: str) -> Iterator[_Message]:
    """Send the request and heartbeats. Yield the newest message at least every second, even if it is not new."""
    os.set_blocking(program.input.fileno(), False)
    poller = select.poll()
    poller.register(program.output, select.POLLIN)
    unsent = f"{request}\n".encode()
    received = b""
    message = _Message()
    heard_at = time.monotonic()
    while time.monotonic() - heard_at < SILENCE_S:
        with suppress(BlockingIOError, BrokenPipeError):
            unsent = unsent[os.write(program.input.fileno(), unsent or b"\n") :]
        if poller.poll(_BEAT_S * 1000):
            if not (chunk := os.read(program.output.fileno(), 1 << 20)):
                raise _ended(program, node_name)
            *lines, received = (received + chunk).split(b"\n")
            if len(received) > _MAX_LINE:
                raise _MESSAGE.error("it is too long")
            if lines:
                message = _MESSAGE.parse(lines[-1])
                heard_at = time.monotonic()
        yield message
    raise AgentError(f"{node_name} has not answered for {SILENCE_S / 60:.0f} minutes", "Check its network and its load")


def _ended(program: Program, node_name: str) -> AgentError:
    program.end_input(_CLEANUP_S)
    if "invalid choice" in program.last_errors(2000):
        remedy = "Finish the cluster's update first. To see its state, run: kubectl nodebake update"
        return OutdatedNode(f"{node_name} still runs an older version of Nodebake", remedy)
    return AgentError(f"on {node_name}: {program.last_errors() or 'the connection has ended'}")


class Link:
    """The node's end of the channel."""

    def __init__(self) -> None:
        self._note = ""
        self._steps = 0
        self._last: _Message | None = None
        self._is_finished = threading.Event()
        self._is_abandoned = threading.Event()
        self._is_interruptible = False

    @classmethod
    def serve(cls, reader: Reader[_T], work: Callable[[Link, _T], Json]) -> None:
        """Read the request from standard input, and send the result of `work` or its error."""
        link = cls()
        signal.signal(signal.SIGTERM, link._on_signal)
        request = b""
        while b"\n" not in request:
            if not (chunk := _receive()):
                raise AgentError("the control plane has sent no request")
            request += chunk
        logging.getLogger(__package__).addHandler(_Notes(link))
        listener = threading.Thread(target=link._listen, daemon=True)
        listener.start()
        threading.Thread(target=link._send, daemon=True).start()
        try:
            link._last = _Message(result=work(link, reader.parse(request.partition(b"\n")[0])))
        except (AgentError, OSError) as error:
            link._last = _Message(error=str(error) or type(error).__name__)
        link._is_finished.set()
        with link.interruptible():
            listener.join()  # its signal is not enough: one that arrives just before a wait does not end that wait

    def report(self, note: str) -> None:
        """Describe the current step for the operator. Each new text counts as progress."""
        self._steps += note != self._note
        self._note = note

    def advance(self) -> None:
        """Report that the program waits for something with its own time limit."""
        self._steps += 1

    @contextmanager
    def interruptible(self) -> Iterator[None]:
        """Raise SystemExit in the main thread when the control plane is gone, or when systemd stops the program."""
        self._is_interruptible = True
        try:
            if self._is_abandoned.is_set():
                sys.exit(0)
            yield
        finally:
            self._is_interruptible = False

    def _on_signal(self, *_: object) -> None:
        if self._is_interruptible:
            self._is_interruptible = False  # a second signal must not interrupt the cleanup
            sys.exit(0)
        self._is_abandoned.set()

    def _listen(self) -> None:
        while _receive():
            pass
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGTERM)

    def _send(self) -> None:
        with suppress(OSError), open(sys.stdout.fileno(), "w", buffering=1, closefd=False) as output:
            while not self._is_finished.wait(_BEAT_S):
                # Listing millions of files is progress too. The heartbeats need hours for one processor second.
                print(json.dumps(asdict(_Message(self._steps + int(time.process_time()), self._note))), file=output)
            print(json.dumps(asdict(self._last or _Message())), file=output)


class _Notes(logging.Handler):
    """Passes the program's log messages on to the operator."""

    def __init__(self, link: Link) -> None:
        super().__init__(logging.INFO)
        self._link = link

    def emit(self, record: logging.LogRecord) -> None:
        self._link.report(record.getMessage())


def _receive() -> bytes:
    """Return the next bytes of the control plane, or nothing if it is gone."""
    with suppress(OSError):
        if select.select([sys.stdin], [], [], SILENCE_S)[0]:
            return os.read(sys.stdin.fileno(), 1 << 16)
    return b""
