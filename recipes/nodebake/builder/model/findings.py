"""Errors and warnings about the cluster file."""

from typing import NamedTuple

from nodebake.builder.util.errors import BakeError
from nodebake.builder.util.warning_kinds import Kind

Loc = tuple[str | int, ...]  # the keys and indices that lead to a value


class Finding(NamedTuple):
    """An error or a warning about the cluster file.

    Attributes:
        problem: The text of the message.
        remedy: The correction, as an imperative.
        loc: Keys and indices that lead to the value.
        warning: The kind of the warning. None for an error, with which the cluster cannot work.
        subject: The subject of the warning.
        key: True if an error is about the key of the value.
    """

    problem: str
    remedy: str
    loc: Loc
    warning: Kind | None = None
    subject: str = ""
    key: bool = False

    @classmethod
    def of(cls, error: BakeError, loc: Loc) -> Finding:
        """Return the finding for an error in the file that the value at loc names."""
        return cls(f"{error.where}: {error.problem}", error.remedy or "", loc)
