"""Pass errors that the user can correct to doit, so that it prints them without a traceback."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from doit.exceptions import InvalidCommand

from nodebake.builder.util.errors import BakeError, BakeErrors


@contextmanager
def without_traceback() -> Iterator[None]:
    """Replace a BakeError by doit's InvalidCommand, which doit prints without a traceback."""
    try:
        yield
    except BakeError as error:
        raise InvalidCommand(error_message(error)) from error


def error_message(error: BakeError) -> str:
    """Return the message of an error for doit, which prints "ERROR: " before it.

    BakeErrors hold several errors: each one after the first gets an "ERROR: " of its own.
    """
    return "\nERROR: ".join(map(str, error.errors)) if isinstance(error, BakeErrors) else str(error)
