"""The result of checking a file."""

from typing import NamedTuple

from nodebake.builder.util.warning_kinds import Kind


class Objection(NamedTuple):
    """A mistake in a file.

    Attributes:
        path: Path of the file on the machine.
        line: Counts from 1. None if the mistake has no single line.
        problem: The text of the message.
        remedy: The correction, as an imperative.
        warning: The kind of the warning. None for an error.
    """

    path: str
    line: int | None
    problem: str
    remedy: str = "Correct the file."
    warning: Kind | None = None
