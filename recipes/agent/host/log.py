"""Configure the standard module `logging` for the terminal and for systemd's journal.

Each module logs through `logging.getLogger(__name__)`. Log lines go to standard error. Only the result of a command,
such as a status or a table, goes to standard output.
"""

from __future__ import annotations

import logging
import os
import sys

from ..protocol.errors import AgentError

DEBUG_VARIABLE = "NODEBAKE_DEBUG"
_MAX_LINE = 2000  # characters
_SYSLOG_PRIORITIES = {logging.DEBUG: 7, logging.INFO: 6, logging.WARNING: 4, logging.ERROR: 3}


def configure(*, debug: bool = False) -> None:
    """Send all log lines to standard error.

    Args:
        debug: Also log debug messages. Setting the environment variable NODEBAKE_DEBUG has the same effect.
    """
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(_Formatter(for_journal=_is_stderr_the_journal()))
    level = logging.DEBUG if debug or os.environ.get(DEBUG_VARIABLE) else logging.INFO
    logging.basicConfig(level=level, handlers=[handler], force=True)


def printable(text: object, limit: int = 200) -> str:
    """Return untrusted text as one line without control characters, cut after `limit` characters."""
    line = "".join(character if character.isprintable() else "?" for character in str(text)[: limit + 1])
    return line if len(line) <= limit else f"{line[:limit]}..."


def describe(error: Exception) -> str:
    """Return the message of an exception. If the exception is unexpected, add its type and the line that raised it."""
    message = str(error) or type(error).__name__
    if isinstance(error, OSError | AgentError):
        return message
    trace = error.__traceback__
    while trace is not None and trace.tb_next is not None:
        trace = trace.tb_next
    location = f" ({trace.tb_frame.f_code.co_filename}:{trace.tb_lineno})" if trace is not None else ""
    return f"{type(error).__name__}: {message}{location}"


class _Formatter(logging.Formatter):
    """Format each message as one line, so that untrusted text in a message cannot forge another log line."""

    def __init__(self, *, for_journal: bool) -> None:
        super().__init__()
        self._for_journal = for_journal

    def format(self, record: logging.LogRecord) -> str:
        lines = [record.getMessage()]
        if record.exc_info:
            lines += self.formatException(record.exc_info).splitlines()
        prefix = ""
        if self._for_journal:  # the journal stores this prefix as the priority of the line, see sd-daemon(3)
            prefix = f"<{_SYSLOG_PRIORITIES.get(record.levelno, 3)}>"
        return "\n".join(prefix + printable(line, _MAX_LINE) for line in lines)


def _is_stderr_the_journal() -> bool:
    """Return whether systemd has connected standard error to the journal. See $JOURNAL_STREAM in systemd.exec(5)."""
    try:
        status = os.fstat(sys.stderr.fileno())
    except (OSError, ValueError):
        return False
    return os.environ.get("JOURNAL_STREAM") == f"{status.st_dev}:{status.st_ino}"
