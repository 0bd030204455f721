"""Run a program whose output is a stream of any length."""

from __future__ import annotations

import logging
import re
import subprocess
import threading
from collections.abc import Mapping, Sequence
from typing import IO, cast

from ..etcd.watchdog import Activity
from ..host.log import printable

log = logging.getLogger(__name__)

_KEPT_ERRORS = 2000  # bytes


class Program:
    """A running program. close() ends it.

    Args:
        command: The program and its arguments, which must contain no secrets.
        environment: All variables, or None for those of this process.
        descriptors: Open files that the program inherits.
        fatal: The program is ended when its standard error matches.
        has_input: Standard input is a pipe.
        must_progress: The program is ended when it has read and written almost nothing for ten minutes.

    Attributes:
        input: Standard input, with `has_input`.
        output: Standard output.
    """

    def __init__(
        self,
        command: Sequence[str],
        environment: Mapping[str, str] | None = None,
        *,
        descriptors: Sequence[int] = (),
        fatal: re.Pattern[bytes] | None = None,
        has_input: bool = False,
        must_progress: bool = False,
    ) -> None:
        log.debug("running %s", " ".join(command))
        self._process = subprocess.Popen(
            command,
            stdin=subprocess.PIPE if has_input else subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env=environment,
            pass_fds=descriptors,
        )
        self.input = cast(IO[bytes], self._process.stdin)
        self.output = cast(IO[bytes], self._process.stdout)
        self._errors = b""
        self._reader = threading.Thread(target=self._read_errors, args=(fatal,), daemon=True)
        self._reader.start()
        self._is_closed = threading.Event()
        if must_progress:
            threading.Thread(target=self._watch, daemon=True).start()

    def wait(self) -> int:
        """Wait until the program has ended, and return its exit code."""
        code = self._process.wait()
        self._reader.join(5)  # a child of the program may keep the pipe open
        return code

    def wait_for_errors(self, seconds: float) -> None:
        """Give a program that is ending time to write the rest of standard error."""
        self._reader.join(seconds)

    def last_errors(self, limit: int = 400) -> str:
        """Return the end of standard error as one line that is safe for a terminal."""
        text = " ".join(self._errors.decode(errors="replace").split()).removesuffix(".")
        return printable(text if len(text) <= limit else f"...{text[-limit:]}", limit + 3)

    def kill(self) -> None:
        """End the program at once. Any thread may call this."""
        self._process.kill()

    def close(self) -> None:
        """End the program if it still runs. It gets a moment to clean up."""
        self._is_closed.set()
        self.output.close()
        if self._process.stdin:
            self._process.stdin.close()
        self._process.terminate()
        try:
            self._process.wait(10)
        except subprocess.TimeoutExpired:
            self.kill()
        self.wait()

    def _watch(self) -> None:
        activity = Activity(self._process.pid)
        try:
            while not self._is_closed.wait(1) and self._process.poll() is None:
                activity.check()
        except TimeoutError as error:
            self._errors += f" ({error})".encode()
            self.kill()

    def _read_errors(self, fatal: re.Pattern[bytes] | None) -> None:
        with cast(IO[bytes], self._process.stderr) as errors:
            while line := errors.readline(_KEPT_ERRORS):
                self._errors = (self._errors + line)[-_KEPT_ERRORS:]
                if fatal and fatal.search(line):
                    self._errors = line
                    self.kill()
                    return
