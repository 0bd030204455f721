"""Read a control plane's requests from standard input, and carry out each one in a process of its own.

So a call that hangs, or that the kernel ends for its memory, does not stop the calls of other namespaces.
"""

from __future__ import annotations

import multiprocessing
import os
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from multiprocessing.connection import Connection, wait
from multiprocessing.process import BaseProcess

from ..volumes import messages
from ..volumes.messages import Request, Response
from .caller import Caller

_INPUT = 0
_OUTPUT = 1
_ERRORS = 2


@dataclass
class _Running:
    """A call, with its process and its newest response."""

    process: BaseProcess
    response: Response


class Dispatcher:
    """Runs until the control plane is gone, or systemd stops it. It has no threads, so it can fork.

    Args:
        parse: Returns the request in a line.
        carry_out: Returns the answer to a request.
    """

    def __init__(self, parse: Callable[[bytes], Request], carry_out: Callable[[Request, Caller], object]) -> None:
        self._parse = parse
        self._carry_out = carry_out
        self._received = b""
        self._running: dict[Connection, _Running] = {}

    def run(self) -> None:
        """Answer requests. At the end, cancel the calls that still run, and wait until they have cleaned up."""
        try:
            _on_ending_signals(lambda *_: sys.exit(0))
            signal.setitimer(signal.ITIMER_REAL, messages.SILENCE_S)  # it also ends a write that nobody reads
            while True:
                for source in wait([_INPUT, *self._running]):
                    if isinstance(source, Connection):
                        self._forward(source)
                    elif not self._read():
                        return
        finally:
            _on_ending_signals(lambda *_: None)
            for pipe, call in self._running.items():
                pipe.close()
                call.process.terminate()
            for call in self._running.values():
                call.process.join()

    def _read(self) -> bool:
        """Handle the next requests. Return False if the input has ended."""
        chunk = os.read(_INPUT, 1 << 16)
        signal.setitimer(signal.ITIMER_REAL, messages.SILENCE_S)
        *lines, self._received = (self._received + chunk).split(b"\n")
        for request in map(self._parse, filter(None, lines)):
            if request.name:
                self._start(request)
            else:
                self._pass_on(request)
        return bool(chunk)

    def _start(self, request: Request) -> None:
        source, sink = multiprocessing.Pipe()
        process = multiprocessing.get_context("fork").Process(target=self._work, args=(request, source, sink))
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])  # until the new process has its own handler
        try:
            with sink:
                process.start()
            self._running[source] = _Running(process, Response(request.call))
        finally:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])

    def _work(self, request: Request, source: Connection, sink: Connection) -> None:
        """Carry out a request in the new process. All calls share the standard streams, so it must not use them."""
        for pipe in (source, *self._running):
            pipe.close()
        nothing = os.open(os.devnull, os.O_RDWR)
        for descriptor in (_INPUT, _OUTPUT, _ERRORS):
            os.dup2(nothing, descriptor)
        Caller(request.call).answer(partial(self._carry_out, request), sink)

    def _pass_on(self, request: Request) -> None:
        """Cancel a running call, or give it the verdict."""
        for pipe, call in self._running.items():
            if call.response.call != request.call:
                continue
            if request.verdict is None:
                call.process.terminate()
            else:
                with suppress(OSError):  # _forward() reports the end of the process
                    pipe.send(request.verdict)

    def _forward(self, pipe: Connection) -> None:
        call = self._running[pipe]
        try:
            call.response = pipe.recv()
        except (EOFError, OSError):
            call.process.join()
            pipe.close()
            del self._running[pipe]
            if call.response.is_final:
                return
            reason = "was killed, perhaps for lack of memory" if call.process.exitcode else "was stopped"
            call.response = Response(call.response.call, error=f"the process that did the work {reason}")
        line = messages.line(call.response)
        while line:  # without a buffer, which would block again at the exit
            line = line[os.write(_OUTPUT, line) :]


def _on_ending_signals(handler: Callable[..., None]) -> None:
    for number in (signal.SIGTERM, signal.SIGALRM):
        signal.signal(number, handler)
