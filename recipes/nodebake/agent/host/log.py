"""Configure the standard module `logging` for the terminal and for systemd's journal.

Each module logs through `logging.getLogger(__name__)`. Log lines go to standard error. Only the result of a command,
such as a status or a table, goes to standard output. A message is one line. To add lines below a message, pass
`extra={"details": LINES}`.
"""

from __future__ import annotations

import logging
import os
import re
import sys
from collections.abc import Collection

from nodebake.protocol.errors import AgentError

AGENT_LOGGER = __name__.removesuffix(".host.log")  # the parent of the loggers of all modules
DEBUG_VARIABLE = "NODEBAKE_DEBUG"
NOTICE = 25  # the level for routine messages of units with LogLevelMax=notice
_MAX_LINE = 2000  # characters
_SYSLOG_PRIORITIES = {logging.DEBUG: 7, logging.INFO: 6, NOTICE: 5, logging.WARNING: 4, logging.ERROR: 3}
_MAX_NAMES = 5


def configure(*, debug: bool = False, prefix: str = "") -> None:
    """Send the agent's log lines to standard error.

    Args:
        debug: Also log debug messages. Setting the environment variable NODEBAKE_DEBUG has the same effect.
        prefix: Text before each message, such as "first-boot: ".
    """
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(_Formatter(prefix, for_journal=_is_stderr_the_journal()))
    logger = logging.getLogger(AGENT_LOGGER)
    logger.handlers = [handler]
    logger.setLevel(logging.DEBUG if debug or os.environ.get(DEBUG_VARIABLE) else logging.INFO)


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

    def __init__(self, prefix: str, *, for_journal: bool) -> None:
        super().__init__()
        self._prefix = prefix
        self._for_journal = for_journal

    def format(self, record: logging.LogRecord) -> str:
        message = record.getMessage()
        if record.levelno == logging.DEBUG:
            message = f"debug: {record.name.removeprefix(f'{AGENT_LOGGER}.')}: {message}"
        lines = [self._prefix + message, *getattr(record, "details", ())]
        if record.exc_info:
            lines += self.formatException(record.exc_info).splitlines()
        priority = ""
        if self._for_journal:  # the journal stores this prefix as the priority of the line, see sd-daemon(3)
            priority = f"<{_SYSLOG_PRIORITIES.get(record.levelno, 3)}>"
        return "\n".join(priority + printable(line, _MAX_LINE) for line in lines)


def _is_stderr_the_journal() -> bool:
    """Return whether systemd has connected standard error to the journal. See $JOURNAL_STREAM in systemd.exec(5)."""
    try:
        status = os.fstat(sys.stderr.fileno())
    except (OSError, ValueError):
        return False
    return os.environ.get("JOURNAL_STREAM") == f"{status.st_dev}:{status.st_ino}"


def abbreviate(names: Collection[str]) -> str:
    """Return the first few names, and the number of the others."""
    text = ", ".join(list(names)[:_MAX_NAMES])
    return f"{text} and {len(names) - _MAX_NAMES} more" if len(names) > _MAX_NAMES else text


def short_reason(error: Exception) -> str:
    """Return why an object was refused, without long values. The API server may quote a pod with all its secrets."""
    first_line = str(error).partition("\n")[0]
    return printable(re.sub(r"(Invalid value: ).{80,}(: )", r"\1...\2", first_line), 300)
